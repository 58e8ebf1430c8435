//! Trains and evaluates the built-in models with hashed features.
//!
//! Each step reads a batch from the files, looks up the rows of its features, and pushes their gradients together
//! with that of the bias. In the federated modes, the rows are a dense variable that `clients` trains locally.

mod clients;
mod evaluation;

use std::path::Path;
use std::time::Instant;

use windlass_common::exit::Exit;
use windlass_common::ids::Step;
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::{Membership, Mode, Partition, Plan};
use windlass_common::wire::{RowGradients, WorkerReport};
use windlass_process::{Failure, OrExit};

use crate::client::{BlockingClient, Next};
use crate::data::hashed::{ExampleSequence, TrainingExamples};
use crate::emulation::Emulation;
use crate::federated;
use crate::models::{BatchParameters, HashedModel, SparseBatch};
use crate::progress::Progress;
use crate::training::{check_loss, client_failure};
use clients::HashedClients;
pub use evaluation::Totals;

/// The number of parts into which a run divides its examples. Clients that are iid matter only if they train
/// separately, or move between workers.
pub fn part_count(plan: &Plan) -> u32 {
    if has_part_per_worker(plan) { plan.cluster.workers } else { plan.clients.count }
}

fn has_part_per_worker(plan: &Plan) -> bool {
    plan.mode.local().is_none()
        && plan.cluster.membership == Membership::Fixed
        && plan.clients.partition == Partition::Iid
}

/// Trains until the run is complete. `path` is the location of the data on this node.
pub(crate) fn train(client: &mut BlockingClient, path: &Path) -> Result<WorkerReport, Failure> {
    let plan = client.plan().clone();
    let model = HashedModel::of_plan(&plan).or_exit(Exit::Input)?;
    let examples = &TrainingExamples::open(&plan, path).or_exit(Exit::Input)?;
    match plan.mode.local() {
        Some(&work) => federated::train(client, HashedClients::new(&plan, model, examples), work),
        None => run_steps(client, &plan, &model, examples),
    }
}

fn run_steps(
    client: &mut BlockingClient,
    plan: &Plan,
    model: &HashedModel,
    examples: &TrainingExamples<'_>,
) -> Result<WorkerReport, Failure> {
    let (mut bias, mut progress) = (client.values(), Progress::new(client.worker()));
    let mut loader = BatchLoader::new(plan, model, examples);
    let mut next = client.pull(&mut bias).map_err(client_failure)?;
    let mut emulation = Emulation::of_worker(client, next);
    let started = Instant::now();
    while let Next::Step(step) = next {
        let parts = own_parts(client, plan)?;
        loader.load(&parts, step)?;
        let (ids, size) = (loader.ids.clone(), loader.batch.len() as u64);
        let rows = client.lookup(&[(HashedModel::TABLE, &ids)]).map_err(client_failure)?;
        let timer = emulation.begin();
        let parameters = BatchParameters { bias: &bias, ids: &ids, rows: &rows[0] };
        let gradients = model.gradients(parameters, &loader.batch, gradient_scale(plan, size));
        // Loading the next batch here counts it as computation, without the lookup.
        loader.load(&parts, Step(step.0 + 1))?;
        emulation.finish(timer);
        check_loss(gradients.loss, step)?;
        let rows =
            RowGradients { table: HashedModel::TABLE, learning_rate: None, ids, gradients: gradients.rows };
        client.attach_rows(vec![rows]).map_err(client_failure)?;
        let (mut dense, work) =
            (client.gradient(), client.batch(size as u32, reported_loss(plan, gradients.loss)));
        dense.copy_from_slice(&gradients.bias);
        progress.add(size, work.loss);
        next = client.push_pull(dense, work, &mut bias).map_err(client_failure)?;
    }
    Ok(progress.finish(emulation.computing(), started.elapsed()))
}

/// Reads the batch of each step.
struct BatchLoader<'a> {
    plan: &'a Plan,
    model: &'a HashedModel,
    examples: &'a TrainingExamples<'a>,
    /// The parts that the worker trains on, their stream, and the step that was read from it last.
    source: Option<(Vec<u32>, ExampleSequence<'a>, Option<Step>)>,
    /// That step's examples, and the ids of their rows.
    batch: SparseBatch,
    ids: Vec<u64>,
}

impl<'a> BatchLoader<'a> {
    fn new(plan: &'a Plan, model: &'a HashedModel, examples: &'a TrainingExamples<'a>) -> Self {
        Self { plan, model, examples, source: None, batch: SparseBatch::default(), ids: Vec::new() }
    }

    fn load(&mut self, parts: &[u32], step: Step) -> Result<(), Failure> {
        self.source.take_if(|(before, ..)| before != parts);
        let (_, stream, loaded) = self.source.get_or_insert_with(|| {
            (parts.to_vec(), self.examples.sequence(parts, part_count(self.plan)), None)
        });
        if loaded.replace(step) != Some(step) {
            let size = stream.epoch_len().min(self.plan.training.batch.into());
            stream.read(step.0 * size..(step.0 + 1) * size, &mut self.batch).or_exit(Exit::Input)?;
            self.ids = self.model.index(&mut self.batch);
        }
        Ok(())
    }
}

fn own_parts(client: &BlockingClient, plan: &Plan) -> Result<Vec<u32>, Failure> {
    match &client.assigned()[..] {
        _ if has_part_per_worker(plan) => Ok(vec![client.worker().0]),
        [] => Err(Failure::new(Exit::Run, "this worker was assigned no examples")),
        clients => Ok(clients.iter().map(|client| client.0).collect()),
    }
}

/// Optimizers get the mean gradient of a step. FTRL gets the sum, so that its settings mean the same as in its
/// paper, for any batch size and any number of workers.
fn gradient_scale(plan: &Plan, batch_size: u64) -> f32 {
    match (plan.optimizer, &plan.mode) {
        (Optimizer::Ftrl(_), Mode::Sync { backup }) => (plan.cluster.workers - backup) as f32,
        (Optimizer::Ftrl(_), _) => 1.0,
        _ => 1.0 / batch_size as f32,
    }
}

/// Converts the squared error of a regression to the units of its labels.
fn reported_loss(plan: &Plan, loss: f32) -> f32 {
    let deviation = plan.hashed().and_then(|hashed| hashed.target).map_or(1.0, |[_, deviation]| deviation);
    (f64::from(loss) * deviation * deviation) as f32
}
