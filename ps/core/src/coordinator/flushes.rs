//! Tracks which of the coordinator's orders every shard has executed.

use windlass_common::ids::ShardId;
use windlass_common::wire::Order;

use super::{Coordinator, Effect};

/// The flushes that have been ordered, and the last one that each shard has reported.
#[derive(Debug)]
pub(super) struct Flushes {
    ordered: u64,
    reported: Vec<u64>,
}

impl Flushes {
    pub(super) fn new(shards: u32) -> Self {
        Self { ordered: 0, reported: vec![0; shards as usize] }
    }

    pub(super) fn report(&mut self, shard: ShardId, number: u64) {
        if let Some(reported) = self.reported.get_mut(shard.index()) {
            *reported = number.max(*reported);
        }
    }

    /// Whether every shard has executed the orders before this flush, and its reports until then have arrived.
    pub(super) fn is_done(&self, number: u64) -> bool {
        self.reported.iter().all(|&reported| reported >= number)
    }
}

impl Coordinator {
    /// Asks every shard to confirm the orders so far. Returns the number of this flush.
    pub(super) fn flush(&mut self, out: &mut Vec<Effect>) -> u64 {
        self.flushes.ordered += 1;
        self.to_all_shards(&Order::Flush { number: self.flushes.ordered }, out);
        self.flushes.ordered
    }
}
