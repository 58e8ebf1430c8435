//! The requests of a worker that is a rank of a `torch.distributed` job.

use windlass_common::wire::{Body, CallWork, ControlRequest, ModelVariable, RankNotice};

use super::Client;
use super::control_stream::COORDINATOR;
use super::error::ClientError;

impl Client {
    /// Reports an optimizer step of an averaging run, without waiting for the servers.
    ///
    /// # Errors
    /// If the run has ended or rolled back.
    pub async fn report_step(&mut self, work: CallWork) -> Result<(), ClientError> {
        self.world.step = self.world.step.next();
        self.session.set_step(self.world.step);
        self.timeline.record_step(self.world.step);
        self.notify(RankNotice::Stepped { steps: self.world.step, work }).await
    }

    /// Announces that this worker will make no more calls in any [`Group`](super::Group), so that other
    /// workers' calls fail instead of waiting for it. The worker may still push.
    ///
    /// # Errors
    /// If the run has ended or rolled back.
    pub async fn leave_groups(&mut self) -> Result<(), ClientError> {
        self.notify(RankNotice::Exiting).await
    }

    /// Restarts the run with these variables, initialized to zero. Every client's session then ends as it
    /// would after a rollback, and each worker must join again.
    ///
    /// # Errors
    /// If the servers cannot hold such a model, or the run has ended.
    pub async fn define_model(&mut self, variables: Vec<ModelVariable>) -> Result<(), ClientError> {
        match self
            .session
            .request(ControlRequest::DefineModel(variables))
            .await
            .map_err(|e| self.watch.explain(e))
        {
            Err(ClientError::RolledBack) => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Err(ClientError::protocol(COORDINATOR, "it did not replace the model")),
        }
    }

    async fn notify(&mut self, notice: RankNotice) -> Result<(), ClientError> {
        self.session.notify(Body::Rank(notice)).await.map_err(|error| self.watch.explain(error))
    }
}
