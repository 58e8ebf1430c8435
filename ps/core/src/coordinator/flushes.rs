//! Tracks which of the coordinator's commands every shard has executed.

use windlass_common::ids::ShardId;
use windlass_common::wire::ShardCommand;

use super::{Coordinator, Effect};

/// Tracks flushes, the numbered markers that each shard acknowledges after executing all earlier commands.
#[derive(Debug)]
pub(super) struct FlushTracker {
    /// The number of the latest flush sent to the shards.
    last_issued: u64,
    /// The highest flush number that each shard has acknowledged, indexed by shard.
    acknowledged: Vec<u64>,
}

impl FlushTracker {
    pub(super) fn new(shards: u32) -> Self {
        Self { last_issued: 0, acknowledged: vec![0; shards as usize] }
    }

    pub(super) fn acknowledge(&mut self, shard: ShardId, number: u64) {
        if let Some(reported) = self.acknowledged.get_mut(shard.index()) {
            *reported = number.max(*reported);
        }
    }

    /// Whether every shard has executed the commands sent before this flush, and all of its earlier reports
    /// have arrived.
    pub(super) fn is_done(&self, number: u64) -> bool {
        self.acknowledged.iter().all(|&reported| reported >= number)
    }
}

impl Coordinator {
    /// Asks every shard to acknowledge the commands sent so far. Returns the number of this flush.
    pub(super) fn flush(&mut self, out: &mut Vec<Effect>) -> u64 {
        self.flushes.last_issued += 1;
        self.broadcast_command(&ShardCommand::Flush { number: self.flushes.last_issued }, out);
        self.flushes.last_issued
    }
}
