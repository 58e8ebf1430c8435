//! Sends the buckets of a push one after another, so that replies are downloaded while later buckets are
//! still being uploaded.
//!
//! The last bucket goes first, because a backward pass computes it first. Writing the buckets in order is not
//! enough: quinn accepts a whole send window at once, and would interleave the streams. Each bucket therefore
//! also has a lower priority than the one sent before it.

use tokio::sync::oneshot;
use windlass_transport::Priority;

/// A shard's position in the send order of its server's shards. Dropping it lets the next shard's push be
/// written.
#[derive(Debug, Default)]
pub(super) struct PushTurn {
    /// The stream priority of this shard's push, or `None` if there is only one bucket.
    priority: Option<Priority>,
    /// Resolves once the preceding shard's push has been written.
    previous: Option<oneshot::Receiver<()>>,
    /// Wakes the following shard's turn when it is dropped.
    next: Option<oneshot::Sender<()>>,
}

impl PushTurn {
    /// Creates a turn for each shard, for one push.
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

    /// Waits until the previous bucket has been written. Returns this bucket's stream priority, or `None` if
    /// there is only one bucket.
    pub(super) async fn wait(&mut self) -> Option<Priority> {
        if let Some(previous) = self.previous.take() {
            let _ = previous.await;
        }
        self.priority
    }
}
