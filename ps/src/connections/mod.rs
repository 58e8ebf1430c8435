//! Serves the connections of workers, observers and other servers.
//!
//! `accept` dispatches each stream based on its first frame. `shard_stream` handles pushes and pulls,
//! `call_stream` handles collective calls, uploads and lookups, and `node_sums` handles per-node sums.
//! Messages are checked against the peer's certified role before they reach a shard, and replies are written
//! in the order in which the shard produced them.

pub(crate) mod accept;
pub(crate) mod call_stream;
mod chunk_targets;
mod constants;
pub(crate) mod error;
pub(crate) mod flow_control;
mod lent_push;
pub(crate) mod meter;
pub(crate) mod node_sums;
pub(crate) mod permissions;
pub(crate) mod push_payload;
pub(crate) mod reply_payload;
pub(crate) mod secure_stream;
mod shard_route;
pub(crate) mod shard_stream;
pub(crate) mod table_blocks;

/// Returns the result of `reading`, and lets `writing` finish in the background. Until then, both share one task, so
/// a reply is sent before other tasks run, and quinn acknowledges the bytes that were read in the same packet.
async fn read_while_writing<T>(
    reading: impl Future<Output = T>,
    writing: impl Future<Output = ()> + Send + 'static,
) -> T {
    let (mut reading, mut writing) = (std::pin::pin!(reading), Box::pin(writing));
    tokio::select! {
        biased;
        result = &mut reading => {
            tokio::spawn(writing);
            result
        }
        () = &mut writing => reading.await,
    }
}
