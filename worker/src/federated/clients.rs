//! Defines what the federated loops need from a model and its data.

use windlass_common::ids::ClientId;
use windlass_common::plan::LocalWork;
use windlass_process::Failure;

use super::{LocalTraining, LocalTrainingStats};
use crate::data::PartitionedDataset;
use crate::emulation::Emulation;
use crate::models::Model;

/// A model with the data of all clients.
pub(crate) trait ClientTrainer {
    /// The number of a client's examples.
    fn examples(&self, client: ClientId) -> usize;

    /// Trains a client for one round, as [`LocalTraining::train`] describes. `key` is the seed, the client and
    /// the round.
    fn train(
        &mut self,
        key: (u64, ClientId, u64),
        work: &LocalWork,
        start: &[f32],
        push: &mut [f32],
        emulation: &mut Emulation,
    ) -> Result<LocalTrainingStats, Failure>;
}

/// A dense model whose data is in memory.
pub(crate) struct DenseClients {
    pub(crate) model: Box<dyn Model>,
    pub(crate) data: PartitionedDataset,
    pub(crate) training: LocalTraining,
}

impl ClientTrainer for DenseClients {
    fn examples(&self, client: ClientId) -> usize {
        self.data.of(client).len()
    }

    fn train(
        &mut self,
        key: (u64, ClientId, u64),
        work: &LocalWork,
        start: &[f32],
        push: &mut [f32],
        emulation: &mut Emulation,
    ) -> Result<LocalTrainingStats, Failure> {
        Ok(self.training.train(&mut *self.model, &self.data, key, work, start, push, emulation))
    }
}
