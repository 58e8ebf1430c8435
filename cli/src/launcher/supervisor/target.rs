//! Stops a run when an evaluation reaches the target.

use windlass_common::plan::{Goal, Plan};
use windlass_common::records::Metrics;
use windlass_common::wire::Status;
use windlass_report::metric_label;

use super::monitor::RunMonitor;
use crate::launcher::checkpoint_request::CheckpointRequest;

/// The progress toward `--target`. Both methods may return a message for the user.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Target {
    /// The run ends on its own.
    None,
    /// The plan's ranking metric has yet to reach this value.
    Pending(f64),
    /// The target is reached, and the requested checkpoint will be the final model.
    Saving(f64, CheckpointRequest),
    Saved,
    /// The target is reached, and the scripts have been told to stop training and run to their end.
    Concluded(f64),
}

impl Target {
    /// A run with rounds ends after the current one. In other modes the workers are at different steps, so a
    /// checkpoint is needed to get the same pushes on every shard. A script with a strategy is never terminated,
    /// because it may still have to save its model.
    pub(super) async fn on_evaluation(
        &mut self,
        metrics: &Metrics,
        plan: &Plan,
        monitor: &mut RunMonitor,
        has_other_launchers: bool,
    ) -> Option<String> {
        // A rollback may undo the conclusion, so every evaluation that reaches the target repeats it.
        let (Self::Pending(target) | Self::Concluded(target)) = *self else { return None };
        let metric = plan.ranking_metric();
        metric.value_in(metrics).filter(|&value| metric.reaches(value, target))?;
        let next = match plan.goal() {
            _ if plan.training.share.is_some() => {
                monitor.statuses()?.conclude().await.map(|()| Self::Concluded(target))
            }
            Goal::Rounds(_) => monitor.statuses()?.conclude().await.map(|()| Self::None),
            Goal::Examples(_) => {
                if has_other_launchers {
                    // They learn from this that the interruption is no failure. An error recurs in the next request.
                    let _ = monitor.statuses()?.conclude().await;
                }
                monitor.request_checkpoint().await?.map(|request| Self::Saving(target, request))
            }
        };
        match (next, *self) {
            (_, Self::Concluded(_)) => None,
            (Ok(next), _) => {
                *self = next;
                matches!(next, Self::Concluded(_))
                    .then(|| format!("the target {} is reached; stopping", metric_label(&metric)))
            }
            (Err(error), _) => Some(format!("the run continues past its target: {error}")),
        }
    }

    /// If the checkpoint has failed, the next evaluation that reaches the target requests another.
    pub(super) fn on_status(&mut self, status: &Status) -> Option<String> {
        let Self::Saving(target, request) = *self else { return None };
        let outcome = request.outcome(&status.checkpoints)?;
        *self = if outcome.is_ok() { Self::Saved } else { Self::Pending(target) };
        outcome.err().map(|reason| format!("the run continues past its target: {reason}"))
    }
}
