//! Sends the buckets of a push one after another, so that replies come down while later buckets still go up.
//!
//! The last bucket goes first, because a backward pass computes it first. Writing in turn is not enough: quinn accepts a
//! whole send window at once, and would interleave the streams. So each bucket also has a lower priority than the one
//! before it.

use tokio::sync::oneshot;
use windlass_transport::Priority;

/// A shard's place among the shards of its server. Dropping it lets the next one write.
#[derive(Debug, Default)]
pub(super) struct PushTurn {
    priority: Option<Priority>,
    previous: Option<oneshot::Receiver<()>>,
    next: Option<oneshot::Sender<()>>,
}

impl PushTurn {
    /// The turn of each shard in one push.
    pub(super) fn for_shards(shards: usize, buckets: u32) -> Vec<Self> {
        let mut turns: Vec<Self> = (0..shards).map(|_| Self::default()).collect();
        for server_turns in turns.chunks_mut(buckets as usize).filter(|_| buckets > 1) {
            let mut previous = None;
            for (rank, turn) in (0..).zip(server_turns.iter_mut().rev()) {
                let (sender, receiver) = oneshot::channel();
                turn.priority = Some(Priority::Low(rank));
                (turn.previous, turn.next) = (previous.replace(receiver), Some(sender));
            }
        }
        turns
    }

    /// Waits until the previous bucket has been written. Returns the priority of this one, if there are several.
    pub(super) async fn wait(&mut self) -> Option<Priority> {
        if let Some(previous) = self.previous.take() {
            let _ = previous.await;
        }
        self.priority
    }
}
