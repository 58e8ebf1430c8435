//! Trains the built-in matrix factorization recommender.
//!
//! Each step looks up the user and item embedding rows of a batch, computes their gradients, and pushes them
//! together with the gradient of the global bias. `RatingBatches` draws the batches of all workers from one
//! shared order, and `RowPenalty` adds L2 regularization.

use std::collections::HashMap;
use std::path::Path;
use std::time::Instant;

use anyhow::Context;
use windlass_common::exit::Exit;
use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::plan::{Plan, RatingSchema};
use windlass_common::wire::{RowGradients, WorkerReport};
use windlass_process::{Failure, OrExit};

use crate::client::{BlockingClient, Next};
use crate::data::ExampleStream;
use crate::data::ratings::{RatingData, Ratings};
use crate::emulation::Emulation;
use crate::models::MatrixFactorization as Mf;
use crate::progress::Progress;
use crate::training::{check_loss, client_failure};

/// Trains until the run is complete. `path` is the location of the data on this node.
pub(crate) fn train(
    client: &mut BlockingClient,
    schema: &RatingSchema,
    path: &Path,
) -> Result<WorkerReport, Failure> {
    let plan = client.plan().clone();
    let model = Mf::of_plan(&plan).or_exit(Exit::Input)?;
    let data =
        RatingData::load(&plan, schema, path).context("could not load the data").or_exit(Exit::Input)?;
    let [user_penalty, item_penalty] =
        [&data.train.users, &data.train.items].map(|ids| RowPenalty::new(schema.row_penalty, ids));
    let mut batches = RatingBatches::new(&plan, data.train)?;
    let (mut bias, mut progress) = (client.values(), Progress::new(client.worker()));
    let mut next = client.pull(&mut bias).map_err(client_failure)?;
    let mut emulation = Emulation::of_worker(client, next);
    let started = Instant::now();
    while let Next::Step(step) = next {
        let Ratings { users, items, values } = batches.batch_for_step(step, client.assigned())?;
        let rows = client.lookup(&[(Mf::USERS, &users), (Mf::ITEMS, &items)]).map_err(client_failure)?;
        let timer = emulation.begin();
        let targets = Vec::from_iter(values.iter().map(|&rating| schema.scale.score(rating)));
        let mut gradients = model.gradients(bias[0], &rows[0], &rows[1], &targets);
        user_penalty.add_gradients(&users, &rows[0], &mut gradients.users, model.dim());
        item_penalty.add_gradients(&items, &rows[1], &mut gradients.items, model.dim());
        emulation.finish(timer);
        let loss = gradients.squared_error * schema.scale.deviation.powi(2) as f32;
        check_loss(loss, step)?;
        let row_gradients = vec![
            RowGradients { table: Mf::USERS, learning_rate: None, ids: users, gradients: gradients.users },
            RowGradients { table: Mf::ITEMS, learning_rate: None, ids: items, gradients: gradients.items },
        ];
        client.attach_rows(row_gradients).map_err(client_failure)?;
        let (mut dense, work) = (client.gradient(), client.batch(targets.len() as u32, loss));
        dense[0] = gradients.bias;
        progress.add(work.work, loss);
        next = client.push_pull(dense, work, &mut bias).map_err(client_failure)?;
    }
    Ok(progress.finish(emulation.computing(), started.elapsed()))
}

/// An L2 penalty of equal strength on every embedding row, which shrinks rows with few ratings the most. A
/// row is updated only through its ratings, so each rating contributes an equal fraction of the row's
/// penalty.
struct RowPenalty(HashMap<u64, f32>);

impl RowPenalty {
    /// Creates the penalty for one table. `ids` contains the row id of each training rating.
    fn new(strength: f64, ids: &[u64]) -> Self {
        let mut counts = HashMap::<u64, u32>::new();
        if strength > 0.0 {
            ids.iter().for_each(|&id| *counts.entry(id).or_default() += 1);
        }
        Self(counts.into_iter().map(|(id, count)| (id, (strength / f64::from(count)) as f32)).collect())
    }

    /// Adds the penalty's gradient to `gradients`. `rows` and `gradients` have `dim` elements for each id.
    fn add_gradients(&self, ids: &[u64], rows: &[f32], gradients: &mut [f32], dim: usize) {
        for ((id, row), gradient) in
            ids.iter().zip(rows.chunks_exact(dim)).zip(gradients.chunks_exact_mut(dim))
        {
            if let Some(part) = self.0.get(id) {
                gradient.iter_mut().zip(row).for_each(|(gradient, element)| *gradient += part * element);
            }
        }
    }
}

/// Produces batches of ratings. Clients take turns drawing from one shared order of all ratings, which is
/// reshuffled every epoch.
///
/// With fixed partitions, a fast worker overfits its own partition: two stragglers in async raised the RMSE
/// on MovieLens 100K from 0.908 to 0.916.
struct RatingBatches {
    ratings: Ratings,
    /// The shuffled sequence of indices into `ratings`, which is the same on all workers.
    stream: ExampleStream,
    /// The number of clients in the run, which take turns drawing batches.
    clients: u64,
    batch_size: usize,
    /// The positions in `ratings` of the current batch.
    indices: Vec<u32>,
}

impl RatingBatches {
    fn new(plan: &Plan, ratings: Ratings) -> Result<Self, Failure> {
        let (count, clients) = (ratings.values.len() as u32, plan.clients.count);
        let stream = ExampleStream::new(plan.seed, WorkerId(0), (0..count).collect()).or_exit(Exit::Input)?;
        let batch_size = plan.training.batch.min(count.div_ceil(clients)) as usize;
        Ok(Self { ratings, stream, clients: clients.into(), batch_size, indices: Vec::new() })
    }

    /// Returns the batch at `step` for a worker with the `assigned` clients.
    fn batch_for_step(&mut self, step: Step, assigned: &[ClientId]) -> Result<Ratings, Failure> {
        let count = assigned.len() as u64;
        let turn = step
            .0
            .checked_div(count)
            .ok_or_else(|| Failure::new(Exit::Run, "this worker was assigned no ratings"))?;
        let client = assigned[(step.0 % count) as usize];
        self.stream.batch(turn * self.clients + u64::from(client.0), self.batch_size, &mut self.indices);
        Ok(self.ratings.subset(&self.indices))
    }
}
