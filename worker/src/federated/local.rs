//! Trains one client on its own data with local SGD, starting from the pulled parameters.

use windlass_common::ids::ClientId;
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::plan::LocalWork;
use windlass_common::rng::{Rng, RngPurpose};

use crate::data::{BatchBuffer, PartitionedDataset};
use crate::emulation::Emulation;
use crate::models::Model;

/// Statistics of one client's local training in one round.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LocalTrainingStats {
    /// The number of local steps taken.
    pub steps: u64,
    /// The number of examples processed, counting repetitions.
    pub work: u64,
    /// The mean loss over the processed examples, each measured at the parameters on which its gradient was
    /// computed.
    pub loss: f32,
}

/// Runs local training for one client at a time, reusing its buffers across clients.
#[derive(Debug, Default)]
pub struct LocalTraining {
    /// The client's example indices, shuffled for the current epoch.
    order: Vec<u32>,
    batch_buffer: BatchBuffer,
    /// The client's copy of the parameters, which local steps update.
    parameters: AlignedFloats,
    gradient: AlignedFloats,
    /// The SGD momentum buffer, which is zeroed for each client and round. Empty without momentum.
    velocity: AlignedFloats,
}

impl LocalTraining {
    /// Trains a client for one round, and writes its pseudo-gradient (the initial minus the final parameters)
    /// into `push`.
    ///
    /// The example order is determined by `(seed, client, round)`: one random stream yields a permutation for
    /// each epoch. The result therefore depends neither on the worker nor on the clients that the worker
    /// trained before.
    ///
    /// ```text
    /// g = clipped gradient of the batch + weight_decay * w + proximal * (w - start)
    /// v = momentum * v + g, where v = 0 at the start of the round
    /// w = w - learning_rate * v
    /// ```
    #[allow(clippy::too_many_arguments, reason = "each is one thing that the result depends on")]
    pub fn train(
        &mut self,
        model: &mut dyn Model,
        data: &PartitionedDataset,
        (seed, client, round): (u64, ClientId, u64),
        work: &LocalWork,
        start: &[f32],
        push: &mut [f32],
        emulation: &mut Emulation,
    ) -> LocalTrainingStats {
        let examples = data.of(client);
        let batch = work.batch.map_or(examples.len(), |b| (b as usize).min(examples.len()));
        let epochs = local_epochs(work, seed, client, round);
        let limit = work.steps.unwrap_or(u64::MAX);
        let learning_rate = work.rate_in(round);
        let mut rng = Rng::new(seed, RngPurpose::ClientShuffle { client: client.0, round });
        self.parameters.make(start.len());
        self.parameters.copy_from_slice(start);
        self.velocity.make(if work.momentum == 0.0 { 0 } else { start.len() });
        self.velocity.fill(0.0);
        let (mut stats, mut loss_sum) = (LocalTrainingStats::default(), 0.0_f64);
        for _ in 0..epochs {
            self.order.clear();
            self.order.extend_from_slice(examples);
            rng.shuffle(&mut self.order);
            for indices in self.order.chunks(batch) {
                if stats.steps == limit {
                    break;
                }
                let step = emulation.begin();
                data.gather(indices, &mut self.batch_buffer);
                let batch = self.batch_buffer.batch();
                let loss = if is_plain_sgd(work) {
                    model.descend(&mut self.parameters, batch, learning_rate, &mut self.gradient)
                } else {
                    self.gradient.make(start.len());
                    let loss = model.gradient(&self.parameters, batch, &mut self.gradient);
                    clip_gradient_norm(&mut self.gradient, work.clip_norm);
                    let velocity = (work.momentum != 0.0).then_some(&mut *self.velocity);
                    sgd_step(&mut self.parameters, &self.gradient, start, velocity, learning_rate, work);
                    loss
                };
                stats.steps += 1;
                stats.work += indices.len() as u64;
                loss_sum += f64::from(loss) * indices.len() as f64;
                emulation.finish(step);
            }
            if stats.steps == limit {
                break;
            }
        }
        for ((push, &start), &end) in push.iter_mut().zip(start).zip(&self.parameters) {
            *push = start - end;
        }
        stats.loss = (loss_sum / stats.work as f64) as f32;
        stats
    }
}

/// Returns the number of examples, counting repetitions, that [`LocalTraining::train`] processes for a client
/// with `size` examples.
pub fn planned_work(work: &LocalWork, size: u64, (seed, client, round): (u64, ClientId, u64)) -> u64 {
    let Some(steps) = work.steps.filter(|_| size > 0) else {
        return size * local_epochs(work, seed, client, round);
    };
    let batch = work.batch.map_or(size, |batch| size.min(batch.into()));
    let steps_per_epoch = size.div_ceil(batch);
    steps / steps_per_epoch * size + steps % steps_per_epoch * batch
}

/// Returns a client's number of epochs in a round, or `u64::MAX` if local training is limited by steps
/// instead.
fn local_epochs(work: &LocalWork, seed: u64, client: ClientId, round: u64) -> u64 {
    match work.steps {
        Some(_) => u64::MAX,
        None => u64::from(straggler_epochs(work, seed, client, round).unwrap_or(work.passes)),
    }
}

/// Returns the client's reduced number of epochs if it is a straggler in this round. The number is between 1
/// and E - 1, where E is the planned number of epochs (Li et al. 2020, section 5.2).
pub fn straggler_epochs(work: &LocalWork, seed: u64, client: ClientId, round: u64) -> Option<u32> {
    if work.stragglers == 0.0 {
        return None;
    }
    let mut rng = Rng::new(seed, RngPurpose::Straggler { client: client.0, round });
    let is_straggler = rng.unit() < work.stragglers;
    is_straggler.then(|| 1 + rng.below(u64::from(work.passes) - 1) as u32)
}

/// Clips a gradient to an L2 norm of at most `norm_max` (Pascanu et al. 2013, "On the difficulty of training
/// recurrent neural networks", algorithm 1).
pub(crate) fn clip_gradient_norm(gradient: &mut [f32], norm_max: Option<f64>) {
    let Some(norm_max) = norm_max else { return };
    let norm = gradient.iter().map(|&g| f64::from(g) * f64::from(g)).sum::<f64>().sqrt();
    if norm > norm_max {
        let factor = (norm_max / norm) as f32;
        gradient.iter_mut().for_each(|g| *g *= factor);
    }
}

/// Whether local steps use no momentum, weight decay, proximal term or clipping.
pub(crate) fn is_plain_sgd(work: &LocalWork) -> bool {
    let others = [work.momentum, work.weight_decay, work.proximal];
    work.clip_norm.is_none() && others == [0.0; 3]
}

/// Takes one local SGD step. Disabled terms are skipped instead of being added as zero.
pub(crate) fn sgd_step(
    parameters: &mut [f32],
    gradient: &[f32],
    start: &[f32],
    velocity: Option<&mut [f32]>,
    learning_rate: f32,
    work: &LocalWork,
) {
    let (decay, proximal, momentum) = (work.weight_decay as f32, work.proximal as f32, work.momentum as f32);
    let regularized_gradient = |w: f32, g: f32, start: f32| {
        let g = if decay == 0.0 { g } else { g + decay * w };
        if proximal == 0.0 { g } else { g + proximal * (w - start) }
    };
    match velocity {
        None => {
            for ((w, &g), &start) in parameters.iter_mut().zip(gradient).zip(start) {
                *w -= learning_rate * regularized_gradient(*w, g, start);
            }
        }
        Some(velocity) => {
            for (((w, &g), &start), v) in parameters.iter_mut().zip(gradient).zip(start).zip(velocity) {
                *v = momentum * *v + regularized_gradient(*w, g, start);
                *w -= learning_rate * *v;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::plan::StragglerWork;

    use super::*;
    use crate::data::{Dataset, Features};
    use crate::models::Mlp;

    fn data() -> PartitionedDataset {
        let features = (0..30).map(|i| ((i * 7 % 11) as f32 - 5.0) * 0.2).collect();
        let train = Dataset::new(Features::Floats(features), (0..10).map(|i| i % 4).collect(), 4);
        PartitionedDataset::new(train, vec![(0..6).collect(), (6..10).collect()], 1, 0.0)
    }

    fn train_client(
        work: LocalWork,
        client: u32,
        round: u64,
        start: &[f32],
    ) -> (LocalTrainingStats, Vec<f32>) {
        let mut push = vec![f32::NAN; start.len()];
        let mut training = LocalTraining::default();
        let mut model = Mlp::new(&[3, 4]);
        let stats = training.train(
            &mut model,
            &data(),
            (1, ClientId(client), round),
            &work,
            start,
            &mut push,
            &mut Emulation::none(),
        );
        (stats, push)
    }

    const WORK: LocalWork = LocalWork {
        passes: 1,
        steps: None,
        batch: Some(4),
        rate: 0.5,
        rate_decay: 1.0,
        momentum: 0.0,
        weight_decay: 0.0,
        clip_norm: None,
        proximal: 0.0,
        stragglers: 0.0,
        straggler_work: StragglerWork::Kept,
    };

    #[test]
    fn work_is_counted_in_epochs_or_steps() {
        let start = vec![0.1; 16];
        let counted = |work, client| {
            let (stats, _) = train_client(work, client, 0, &start);
            assert_eq!(stats.work, planned_work(&work, [6, 4][client as usize], (1, ClientId(client), 0)));
            (stats.steps, stats.work)
        };
        assert_eq!(counted(WORK, 0), (2, 6), "a batch of 4 and what is left");
        assert_eq!(counted(LocalWork { passes: 3, ..WORK }, 1), (3, 12));
        assert_eq!(counted(LocalWork { batch: None, ..WORK }, 0), (1, 6));
        assert_eq!(counted(LocalWork { steps: Some(5), ..WORK }, 0), (5, 4 + 2 + 4 + 2 + 4));
    }

    #[test]
    fn full_batch_step_is_gradient_times_learning_rate() {
        let start: Vec<f32> = (0..16).map(|i| (i as f32).sin()).collect();
        let (_, push) = train_client(LocalWork { batch: None, ..WORK }, 0, 0, &start);
        let mut gathered = BatchBuffer::default();
        data().gather(&[0, 1, 2, 3, 4, 5], &mut gathered);
        let mut gradient = vec![0.0; 16];
        Mlp::new(&[3, 4]).gradient(&start, gathered.batch(), &mut gradient);
        for (push, gradient) in push.iter().zip(&gradient) {
            assert!((push - 0.5 * gradient).abs() < 1e-6);
        }
    }

    #[test]
    fn update_depends_only_on_client_and_round() {
        let start = vec![0.1; 16];
        let batch_of_two = LocalWork { batch: Some(2), passes: 2, ..WORK };
        let push = |client, round| train_client(batch_of_two, client, round, &start).1;
        assert_eq!(push(0, 3), push(0, 3));
        assert_ne!(push(0, 3), push(0, 4));
        assert_ne!(push(0, 3), push(1, 3));
    }

    #[test]
    fn each_setting_matches_its_formula() {
        let start = vec![0.5; 16];
        let two_steps = LocalWork { batch: None, steps: Some(2), ..WORK };
        let reference = |work: LocalWork| -> Vec<f32> {
            let (mut w, mut v) = (start.clone(), vec![0.0; 16]);
            let (mut gathered, mut g) = (BatchBuffer::default(), vec![0.0; 16]);
            data().gather(&[0, 1, 2, 3, 4, 5], &mut gathered);
            for _ in 0..2 {
                Mlp::new(&[3, 4]).gradient(&w, gathered.batch(), &mut g);
                let norm = g.iter().map(|g| g * g).sum::<f32>().sqrt();
                let norm_max = work.clip_norm.unwrap_or(f64::MAX) as f32;
                for i in 0..16 {
                    let g = if norm > norm_max { g[i] * (norm_max / norm) } else { g[i] };
                    let g = g + work.weight_decay as f32 * w[i] + work.proximal as f32 * (w[i] - start[i]);
                    v[i] = work.momentum as f32 * v[i] + g;
                    w[i] -= work.rate as f32 * v[i];
                }
            }
            start.iter().zip(&w).map(|(s, w)| s - w).collect()
        };
        for work in [
            two_steps,
            LocalWork { momentum: 0.9, ..two_steps },
            LocalWork { weight_decay: 0.1, ..two_steps },
            LocalWork { proximal: 1.0, ..two_steps },
            LocalWork { clip_norm: Some(0.01), ..two_steps },
            LocalWork { momentum: 0.5, proximal: 0.3, weight_decay: 0.2, ..two_steps },
        ] {
            let (_, push) = train_client(work, 0, 0, &start);
            for (found, expected) in push.iter().zip(reference(work)) {
                assert!((found - expected).abs() < 1e-6, "{work:?}: {found} is not {expected}");
            }
        }
    }

    #[test]
    fn stragglers_complete_some_of_their_epochs() {
        let work = LocalWork { passes: 5, stragglers: 0.5, ..WORK };
        let found: Vec<Option<u32>> =
            (0..1_000).map(|round| straggler_epochs(&work, 1, ClientId(0), round)).collect();
        let some = found.iter().flatten().count();
        assert!((430..570).contains(&some), "{some}");
        for passes in 1..=4 {
            assert!(found.contains(&Some(passes)));
        }
        assert!(found.iter().flatten().all(|p| (1..5).contains(p)));
        assert_eq!(straggler_epochs(&WORK, 1, ClientId(0), 0), None);
    }
}
