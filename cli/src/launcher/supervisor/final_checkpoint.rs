//! Saves one last checkpoint when a run is interrupted.

use std::time::Duration;

use tokio::time::Instant;
use windlass_common::plan::{Cadence, Plan};
use windlass_common::wire::CheckpointStatus;

use super::monitor::RunMonitor;
use crate::launcher::checkpoint_request::CheckpointRequest;
use crate::launcher::children::Children;
use crate::launcher::processes::COORDINATOR;

/// The state of the final checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) enum FinalCheckpoint {
    NotRequested,
    /// It must be complete by this time.
    Pending(CheckpointRequest, Instant),
    /// A second interrupt has arrived, so nothing is waited for.
    Abandoned,
}

impl FinalCheckpoint {
    /// Requests the checkpoint on the first interrupt, if the run is training and could resume from it. Returns
    /// whether the run should wait for it.
    pub(super) async fn on_interrupt(
        &mut self,
        plan: &Plan,
        monitor: &mut RunMonitor,
        children: &Children,
    ) -> bool {
        if self.is_pending() {
            *self = Self::Abandoned;
            return false;
        }
        if !monitor.can_recover()
            || !monitor.is_training()
            || plan.is_process_group()
            || plan.clients.driven_by_app
            || plan.heterogeneity.simulation.is_some()
        {
            return false;
        }
        let request = if plan.training.share.is_some() && plan.checkpoints.every != Cadence::Never {
            // Server 0 then ends the run with a checkpoint, and tells the scripts of other nodes to stay for it. After
            // a request, the scripts would keep training until it is stopped, and then save another.
            children.interrupt(COORDINATOR);
            monitor.status.as_ref().map(|status| CheckpointRequest::now(&status.checkpoints))
        } else {
            monitor.request_checkpoint().await.and_then(Result::ok)
        };
        if let Some(request) = request {
            *self = Self::Pending(
                request,
                Instant::now() + Duration::from_secs(plan.final_checkpoint_timeout_s()),
            );
        }
        self.is_pending()
    }

    pub(super) fn is_pending(self) -> bool {
        self.deadline().is_some()
    }

    pub(super) fn deadline(self) -> Option<Instant> {
        if let Self::Pending(_, deadline) = self { Some(deadline) } else { None }
    }

    /// The message for the user, once the checkpoint has been saved or has failed.
    pub(super) fn result(self, status: &CheckpointStatus) -> Option<String> {
        let Self::Pending(request, _) = self else { return None };
        Some(match request.outcome(status)? {
            // Server 0 may save one more while it stops, so the number is left out.
            Ok(_) => "saved a final checkpoint".to_owned(),
            Err(reason) => format!("no final checkpoint was saved: {reason}"),
        })
    }
}
