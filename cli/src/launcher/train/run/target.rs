//! Ends a run when an evaluation has reached its target.

use windlass_common::plan::Goal;

use super::{Happening, Run};
use crate::evaluation::evaluator::Scored;
use crate::launcher::checkpoint_request::CheckpointRequest;
use crate::launcher::train::run_monitor::RunEvent;

/// Whether the run is to end at a test accuracy, and what it waits for then.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Target {
    /// It goes on to its last example or round.
    None,
    Accuracy(f64),
    /// The accuracy is reached. The result is the checkpoint that was asked for.
    Reached(f64, CheckpointRequest),
    /// The checkpoint is complete.
    Kept,
}

impl Run {
    /// Ends the run if this is an evaluation that reaches the target. Rounds end with the open one. Workers that
    /// push gradients are at different steps, and a checkpoint holds the same ones on every shard.
    pub(super) async fn look_at_target(&mut self, happening: &Happening) {
        let Happening::Seen(RunEvent::Scored(Some(Scored::Evaluated(evaluation, _)))) = happening else {
            return;
        };
        let Target::Accuracy(target) = self.target else { return };
        if evaluation.metrics.accuracy.is_none_or(|accuracy| accuracy < target) || self.is_over {
            return;
        }
        let has_rounds = matches!(self.plan.goal(), Goal::Rounds(_));
        let asked = self.monitor.status.as_ref().map(|status| CheckpointRequest::now(&status.checkpoints));
        let (Some(asked), Some(statuses)) = (asked, self.monitor.statuses()) else { return };
        let told = if has_rounds { statuses.conclude().await } else { statuses.checkpoint().await };
        match told {
            Ok(()) => self.target = if has_rounds { Target::None } else { Target::Reached(target, asked) },
            Err(error) => self.show.notice(&format!("the run goes on beyond its target: {error}")),
        }
    }

    /// Whether the checkpoint that is to be the result is complete. If it has failed, the next evaluation that
    /// reaches the target asks for another.
    pub(super) fn is_kept_at_target(&mut self) -> bool {
        let (Target::Reached(target, asked), Some(status)) = (self.target, &self.monitor.status) else {
            return false;
        };
        match asked.outcome(&status.checkpoints) {
            _ if self.is_over => return false,
            None => return false,
            Some(Ok(_)) => self.target = Target::Kept,
            Some(Err(why)) => {
                self.target = Target::Accuracy(target);
                self.show.notice(&format!("the run goes on beyond its target: {why}"));
            }
        }
        self.target == Target::Kept
    }
}
