//! Tracks a requested checkpoint until it is complete or has failed.

use windlass_common::wire::{CheckpointStatus, CompletedCheckpoint};

use crate::ui::format::{pluralize, with_commas};

/// The latest checkpoint and the number of failures at the time of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CheckpointRequest {
    newest: Option<u64>,
    failed: u64,
}

impl CheckpointRequest {
    /// Call this when requesting a checkpoint.
    pub(crate) fn now(status: &CheckpointStatus) -> Self {
        Self { newest: status.newest.map(|c| c.number), failed: status.failed }
    }

    /// The checkpoint that was written, or why it failed. `None` while neither is known.
    pub(crate) fn outcome(self, status: &CheckpointStatus) -> Option<Result<CompletedCheckpoint, String>> {
        if let Some(newest) = status.newest.filter(|c| Some(c.number) > self.newest) {
            return Some(Ok(newest));
        }
        (status.failed > self.failed).then(|| Err(status.failure.clone()))
    }
}

/// The number of a checkpoint and its progress.
pub(crate) fn describe(checkpoint: &CompletedCheckpoint) -> String {
    let CompletedCheckpoint { number, examples, rounds, .. } = checkpoint;
    let rounds = if *rounds > 0 { format!(", {}", pluralize(*rounds, "round")) } else { String::new() };
    format!("checkpoint {number}: {} examples{rounds}", with_commas(examples.0))
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::kept;

    #[test]
    fn a_newer_checkpoint_or_a_new_failure_settles_the_request() {
        let mut status = CheckpointStatus::default();
        let request = CheckpointRequest::now(&status);
        assert_eq!(request.outcome(&status), None);
        (status.failed, status.failure) = (1, "the disk is full".into());
        assert_eq!(request.outcome(&status), Some(Err("the disk is full".into())));
        let again = CheckpointRequest::now(&status);
        assert_eq!(again.outcome(&status), None, "an earlier failure does not count");
        status.newest = Some(kept(2, 640));
        assert_eq!(again.outcome(&status), Some(Ok(kept(2, 640))));
        assert_eq!(CheckpointRequest::now(&status).outcome(&status), None);
    }

    #[test]
    fn a_checkpoint_is_described_by_its_progress() {
        assert_eq!(describe(&kept(3, 76_800)), "checkpoint 3: 76,800 examples");
        let rounds = CompletedCheckpoint { rounds: 12, ..kept(3, 76_800) };
        assert_eq!(describe(&rounds), "checkpoint 3: 76,800 examples, 12 rounds");
    }
}
