//! Handles the requests of workers that are the ranks of a `torch.distributed` job.

use windlass_common::ids::{ShardId, WorkerId};
use windlass_common::wire::{ModelVariable, Phase, RankNotice, Reject, ShardCommand};

use super::{Coordinator, Effect};
use crate::SessionId;

impl Coordinator {
    pub(super) fn on_rank_notice(&mut self, session: SessionId, notice: RankNotice, out: &mut Vec<Effect>) {
        let Some(worker) = self.worker_for_session(session).filter(|_| self.plan.is_process_group()) else {
            return;
        };
        match notice {
            RankNotice::Stepped { steps, work } => {
                out.push(Effect::Command {
                    shard: ShardId(0),
                    command: ShardCommand::CountWork { worker, steps, work },
                });
            }
            RankNotice::Exiting => {
                self.is_rank_exiting = true;
                self.broadcast_command(&ShardCommand::LeftGroups { worker }, out);
            }
        }
    }

    /// Restarts the run with a different model. The worker receives a response only if the model is rejected.
    pub(super) fn define_model(
        &mut self,
        (worker, request): (WorkerId, u64),
        variables: Vec<ModelVariable>,
        out: &mut Vec<Effect>,
    ) {
        match self.plan.with_model(variables) {
            Ok(plan) if self.phase == Phase::Training && !self.is_rolling_back() => {
                self.phase = Phase::Failed;
                out.push(Effect::RestartWithPlan(Box::new(plan)));
            }
            // The worker is about to lose its connection anyway.
            Ok(_) => {}
            Err(error) => {
                self.send_answer(
                    worker,
                    request,
                    Err(Reject::InvalidCall { reason: error.to_string() }),
                    out,
                );
            }
        }
    }
}
