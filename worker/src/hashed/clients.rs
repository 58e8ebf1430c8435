//! Trains the clients of a federated run with local SGD, streaming each one's examples.

use windlass_common::exit::Exit;
use windlass_common::ids::ClientId;
use windlass_common::plan::{LocalWork, Plan};
use windlass_process::{Failure, OrExit};

use super::reported_loss;
use crate::data::hashed::{ExampleSequence, TrainingExamples};
use crate::emulation::Emulation;
use crate::federated::local::{clip_gradient_norm, is_plain_sgd, sgd_step};
use crate::federated::{ClientTrainer, LocalTrainingStats, planned_work};
use crate::models::{BatchParameters, HashedModel, SparseBatch};

pub(super) struct HashedClients<'a> {
    plan: &'a Plan,
    model: HashedModel,
    examples: &'a TrainingExamples<'a>,
    /// The stream of the client that was trained last, which is often the next one too.
    latest: Option<(ClientId, ExampleSequence<'a>)>,
}

impl<'a> HashedClients<'a> {
    pub(super) fn new(plan: &'a Plan, model: HashedModel, examples: &'a TrainingExamples<'a>) -> Self {
        Self { plan, model, examples, latest: None }
    }
}

impl ClientTrainer for HashedClients<'_> {
    fn examples(&self, client: ClientId) -> usize {
        self.examples.size(client.0) as usize
    }

    fn train(
        &mut self,
        key @ (_, client, round): (u64, ClientId, u64),
        work: &LocalWork,
        start: &[f32],
        push: &mut [f32],
        emulation: &mut Emulation,
    ) -> Result<LocalTrainingStats, Failure> {
        let Self { plan, model, examples, latest } = self;
        latest.take_if(|(other, _)| *other != client);
        let (_, stream) =
            latest.get_or_insert_with(|| (client, examples.sequence(&[client.0], plan.clients.count)));
        let (size, learning_rate) = (stream.epoch_len(), work.rate_in(round));
        let total = planned_work(work, size, key);
        let (mut stats, mut loss_sum, mut batch) =
            (LocalTrainingStats::default(), 0.0, SparseBatch::default());
        // Momentum and penalties change every parameter, so their steps need dense buffers.
        let [mut dense, mut velocity] =
            [(); 2].map(|()| vec![0.0; if is_plain_sgd(work) { 0 } else { start.len() }]);
        let parameters = &mut *push;
        parameters.copy_from_slice(start);
        while stats.work < total {
            let timer = emulation.begin();
            let count = work.batch.map_or(size, u64::from).min(size - stats.work % size);
            let position = round * total + stats.work;
            stream.read(position..position + count, &mut batch).or_exit(Exit::Input)?;
            let ids = &model.index(&mut batch);
            let rows = &model.dense_rows(parameters, ids);
            let gradients =
                model.gradients(BatchParameters { bias: parameters, ids, rows }, &batch, 1.0 / count as f32);
            if is_plain_sgd(work) {
                model.add_to_dense(parameters, ids, &gradients, -learning_rate);
            } else {
                dense.fill(0.0);
                model.add_to_dense(&mut dense, ids, &gradients, 1.0);
                clip_gradient_norm(&mut dense, work.clip_norm);
                let velocity = (work.momentum != 0.0).then_some(&mut velocity[..]);
                sgd_step(parameters, &dense, start, velocity, learning_rate, work);
            }
            stats.steps += 1;
            stats.work += count;
            loss_sum += f64::from(gradients.loss) * count as f64;
            emulation.finish(timer);
        }
        push.iter_mut().zip(start).for_each(|(end, start)| *end = start - *end);
        stats.loss = reported_loss(plan, (loss_sum / stats.work as f64) as f32);
        Ok(stats)
    }
}
