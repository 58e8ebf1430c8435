//! Sends copies of embedding tables one block at a time, ahead of the message that they belong to.

use rkyv::util::AlignedVec;
use windlass_common::embedding::Tables;
use windlass_common::ids::ShardId;
use windlass_common::wire::{Body, Envelope};
use windlass_transport::FrameSender;

/// Sends a shard's part of these tables.
pub(crate) async fn send_tables(
    sender: &mut FrameSender,
    envelope: Envelope,
    shard: ShardId,
    tables: &Tables,
) -> anyhow::Result<()> {
    let mut buffer = AlignedVec::new();
    for (table, block) in tables.blocks() {
        envelope.header(Body::TableBlock { shard, table, block }).encode(&mut buffer)?;
        sender.send(&buffer, []).await?;
        // A block takes milliseconds to assemble, and other streams share this thread.
        tokio::task::yield_now().await;
    }
    Ok(())
}
