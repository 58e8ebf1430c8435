//! The built-in training loop: pull, take a batch, compute its gradient, push.

use std::future::Future;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use windlass_common::exit::{Exit, FailureKind};
use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::kernels::floats::Floats;
use windlass_common::plan::{Membership, Mode, Plan, RatingSchema};
use windlass_common::wire::WorkerReport;
use windlass_process::{Failure, OrExit};

use crate::client::{BlockingClient, ClientError, Describe, JoinOptions, Next, Pushed};
use crate::data::{self, Early, ExampleStream, Gathered, Owned};
use crate::emulation::Emulation;
use crate::federated::{self, Validator};
use crate::models::{self, Batch, Model};
use crate::overlap::{Computed, Overlap, Passing};
use crate::{ahead, recommender};

/// What a training worker is told at its start. Everything else is in the plan.
#[derive(Debug)]
pub struct TrainingOptions {
    /// How to reach the run.
    pub join: JoinOptions,
    /// Where the data is on this machine, if not where the plan says. Data at this path is read while the
    /// worker joins the run.
    pub data: Option<PathBuf>,
}

/// Trains the built-in model that the plan names, in the same way as [`train_with`].
///
/// # Errors
/// As [`train_with`].
pub fn train(
    options: TrainingOptions,
    interrupted: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Failure> {
    train_then(options, interrupted, built_in, |_| Ok(()))
}

/// As [`train`] in fedavg, and returns the plan and the final parameters. Returns `None` if this worker has left early.
///
/// # Errors
/// As [`train`], and if the run has another mode.
pub fn train_and_fetch(
    options: TrainingOptions,
    interrupted: impl Future<Output = ()> + Send + 'static,
) -> Result<Option<(Plan, Floats)>, Failure> {
    let model = |plan: &Plan| {
        ensure!(
            matches!(plan.mode, Mode::Fedavg(_)),
            "a worker can save the final model only with `--mode fedavg`"
        );
        built_in(plan)
    };
    let mut result = None;
    train_then(options, interrupted, model, |client| {
        let mut parameters = client.values();
        client.fetch(Some(&mut parameters), false)?;
        result = Some((client.plan().clone(), parameters));
        Ok(())
    })?;
    Ok(result)
}

/// What a worker trains.
enum Task {
    Classifier(Box<dyn Model>),
    Recommender(RatingSchema),
}

fn built_in(plan: &Plan) -> anyhow::Result<Task> {
    if let Some(schema) = plan.ratings() {
        return Ok(Task::Recommender(schema.clone()));
    }
    let threads = usize::try_from(plan.training.compute_threads).ok().and_then(NonZeroUsize::new);
    Ok(Task::Classifier(models::with_threads(&plan.model.name, threads.unwrap_or(NonZeroUsize::MIN))?))
}

/// Trains the model that `model` makes, until the run has all its examples or `interrupted` resolves. Another
/// thread moves the bytes while the calling one computes.
///
/// # Errors
/// If the run cannot be joined or ends before it is complete, the data or the model do not fit the plan, or
/// the loss is no longer a number.
pub fn train_with(
    options: TrainingOptions,
    interrupted: impl Future<Output = ()> + Send + 'static,
    model: impl FnOnce(&Plan) -> anyhow::Result<Box<dyn Model>>,
) -> Result<(), Failure> {
    train_then(options, interrupted, |plan| model(plan).map(Task::Classifier), |_| Ok(()))
}

/// As [`train_with`], and calls `finish` before the worker leaves a complete run.
fn train_then(
    options: TrainingOptions,
    interrupted: impl Future<Output = ()> + Send + 'static,
    task: impl FnOnce(&Plan) -> anyhow::Result<Task>,
    finish: impl FnOnce(&mut BlockingClient) -> Result<(), ClientError>,
) -> Result<(), Failure> {
    let begun = options.data.as_deref().and_then(Early::begin);
    let place = options.data.clone();
    let describe: Describe = Arc::new(move |plan| {
        let path = place.clone().unwrap_or_else(|| PathBuf::from(&plan.data.path));
        // What is wrong with the data is said when they are loaded to train on.
        data::moments(plan, &path).unwrap_or_default()
    });
    let joined = BlockingClient::join_describing(options.join, Some(describe), interrupted);
    let mut client = joined.map_err(failure)?;
    let trained = task(client.plan()).or_exit(Exit::Input).and_then(|task| {
        let model = match task {
            Task::Classifier(model) => model,
            Task::Recommender(schema) => return recommender::train(&mut client, &schema, options.data),
        };
        if client.validates_only() {
            return validate_only(&mut client, model, options.data);
        }
        let prepared = prepare(model, client.plan(), client.worker(), (options.data, begun))?;
        train_as_planned(&mut client, prepared)
    });
    match trained.and_then(|report| finish(&mut client).map(|()| report).map_err(failure)) {
        Ok(report) => client.leave(report).map_err(failure),
        Err(failure) if failure.exit == Exit::Interrupted && is_elastic(client.plan()) => {
            tracing::info!("leaving the run, which continues without this worker");
            client.leave(WorkerReport::default()).map_err(self::failure)
        }
        Err(failure) if failure.error.is::<ClientError>() => {
            client.give_up(failure.to_string());
            Err(failure)
        }
        // The message may quote the site's data, so only the kind of the error is sent.
        Err(failure) if failure.exit == Exit::Input && client.plan().is_federation() => {
            client.give_up("its data or its model cannot be used".into());
            Err(failure)
        }
        Err(failure) => {
            // The fault is this worker's own. Unless it aborts the run, the others wait for it in vain.
            let _ = client.abort_as(failure.to_string(), failure.kind);
            Err(failure)
        }
    }
}

/// Evaluates the models of a study on all examples of a CSV file, or on the test examples of a directory.
fn validate_only(
    client: &mut BlockingClient,
    mut model: Box<dyn Model>,
    path: Option<PathBuf>,
) -> Result<WorkerReport, Failure> {
    let (plan, path) = (client.plan(), path.unwrap_or_default());
    let examples =
        data::test_examples(plan, &path).context("could not load the data").or_exit(Exit::Input)?;
    if examples.feature_count() != model.input().features {
        let (found, expected) = (examples.feature_count(), model.input().features);
        let reason = anyhow!("{} has {found} features, but the model takes {expected}", path.display());
        return Err(reason).or_exit(Exit::Input);
    }
    Validator::new(plan, examples).validate_only(client, &mut *model).map_err(failure)
}

/// Whether a worker may leave without ending the run.
fn is_elastic(plan: &Plan) -> bool {
    matches!(plan.cluster.membership, Membership::Elastic { .. })
}

/// Trains in the loop of the plan's mode.
fn train_as_planned(client: &mut BlockingClient, prepared: Prepared) -> Result<WorkerReport, Failure> {
    let Prepared { model, data, validator } = prepared;
    match client.plan().mode.local().copied() {
        Some(work) => federated::train(client, model, data, work, validator),
        None if client.plan().mode.in_flight() > 1 => {
            let batches = Batches::new(&client.plan().clone(), client, &data)?;
            ahead::steps(client, model, batches)
        }
        None => steps(client, model, &data),
    }
}

/// Trains on one batch of this worker's own data after the other.
fn steps(
    client: &mut BlockingClient,
    mut model: Box<dyn Model>,
    data: &Owned,
) -> Result<WorkerReport, Failure> {
    let plan = client.plan().clone();
    let mut batches = Batches::new(&plan, client, data)?;
    let mut values = client.values();
    let mut overlap = Overlap::new(&plan, values.len());
    let mut report = WorkerReport::default();
    let mut next = client.pull(&mut values).map_err(failure)?;
    let mut coming = None;
    let first = if let Next::Step(step) = next { step } else { Step(0) };
    let mut emulation = Emulation::new(&plan, client.worker(), first).reporting_to(client.timeline());
    let began = Instant::now();
    while let Next::Step(step) = next {
        let begun = emulation.begin();
        let (batch, examples) = batches.of(step, client.assigned())?;
        let of = (step, begun, examples);
        let mut passing = Passing::new(&mut overlap, client, &mut values, of, coming.take());
        let Some(loss) = model.gradient_with(&mut passing, batch) else {
            next = passing.give_up().map_err(failure)?;
            continue;
        };
        let (begun, computed) = passing.done();
        overlap.computed(emulation.finish(begun));
        check_loss(loss, step)?;
        report.steps += 1;
        report.work += u64::from(examples);
        let work = client.batch(examples, loss);
        let pushed = match computed {
            Computed::Pushing(pushing, gradient) => overlap.push(pushing, gradient, client, &mut values),
            Computed::Whole(gradient) => {
                client.push_pull(gradient, work, &mut values).map(|next| (next, None))
            }
            Computed::Encoded => {
                client.push_pull_to(Pushed::Encoded, work, &mut values).map(|next| (next, None))
            }
        };
        (next, coming) = pushed.map_err(failure)?;
    }
    report.finished = true;
    report.compute_us = microseconds(emulation.computing());
    report.active_us = microseconds(began.elapsed());
    // The client adds what it has measured itself.
    report.encode_us = microseconds(overlap.times().copying);
    report.exchange_us = microseconds(overlap.times().exchange);
    report.held_us = microseconds(overlap.times().held.min(overlap.times().exchange));
    let (in_parts, given_up) = overlap.counts();
    let computing_s = emulation.computing().as_secs_f64();
    tracing::info!(steps = report.steps, in_parts, given_up, computing_s, "finished");
    Ok(report)
}

/// The batches of one worker. Its data changes with the clients that are assigned to it.
#[derive(Debug)]
pub(crate) struct Batches<'a> {
    data: &'a Owned,
    seed: u64,
    worker: WorkerId,
    size: usize,
    assigned: Arc<[ClientId]>,
    stream: ExampleStream,
    indices: Vec<u32>,
    gathered: Gathered,
}

impl<'a> Batches<'a> {
    fn new(plan: &Plan, client: &BlockingClient, data: &'a Owned) -> Result<Self, Failure> {
        let (seed, worker, assigned) = (plan.seed, client.worker(), Arc::clone(client.assigned()));
        let stream = ExampleStream::new(seed, worker, data.union(&assigned)).or_exit(Exit::Input)?;
        let size = plan.training.batch as usize;
        let (indices, gathered) = Default::default();
        Ok(Self { data, seed, worker, size, assigned, stream, indices, gathered })
    }

    /// The clients whose data the batches are of.
    pub(crate) fn assigned(&self) -> &Arc<[ClientId]> {
        &self.assigned
    }

    /// The batch of a step and its number of examples, for a worker with these clients.
    pub(crate) fn of(&mut self, step: Step, assigned: &Arc<[ClientId]>) -> Result<(Batch<'_>, u32), Failure> {
        if *assigned != self.assigned {
            self.assigned = Arc::clone(assigned);
            let data = self.data.union(assigned);
            self.stream = ExampleStream::new(self.seed, self.worker, data).or_exit(Exit::Input)?;
        }
        // Who has fewer examples than a batch takes all of them in each step.
        let size = self.size.min(self.stream.pass_len());
        self.stream.batch(step.0, size, &mut self.indices);
        self.data.gather(&self.indices, &mut self.gathered);
        let examples = u32::try_from(self.indices.len()).expect("a checked plan has a batch below 2^24");
        Ok((self.gathered.batch(), examples))
    }
}

/// Part of the message when the loss is not finite. To detect that failure, use [`FailureKind::Diverged`].
pub const DIVERGED: &str = "training diverged";

/// # Errors
/// If the training has diverged.
pub(crate) fn check_loss(loss: f32, step: Step) -> Result<(), Failure> {
    if loss.is_finite() {
        return Ok(());
    }
    Err(diverged(&format!("the loss is {loss} at step {step}"), "--lr"))
}

/// The failure for a loss or update that is not finite. `flag` sets the learning rate that led to it.
pub(crate) fn diverged(symptom: &str, flag: &str) -> Failure {
    Failure::new(Exit::Run, format!("{DIVERGED}: {symptom}"))
        .with_kind(FailureKind::Diverged)
        .with_hint(format!("lower `{flag}`"))
}

pub(crate) fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

struct Prepared {
    model: Box<dyn Model>,
    data: Owned,
    /// The held-out examples of a site.
    validator: Option<Validator>,
}

/// Loads the data, and checks it and the model against the plan. The worker gets its part of the data.
fn prepare(
    model: Box<dyn Model>,
    plan: &Plan,
    worker: WorkerId,
    (path, begun): (Option<PathBuf>, Option<Early>),
) -> Result<Prepared, Failure> {
    if model.variables() != plan.model.variables {
        let reason =
            anyhow!("the variables of this program's model {} do not match the plan", plan.model.name);
        return Err(reason).or_exit(Exit::Input);
    }
    let path = path.unwrap_or_else(|| PathBuf::from(&plan.data.path));
    let data =
        data::load_begun(plan, &path, begun).context("could not load the data").or_exit(Exit::Input)?;
    data::check_fit(&plan.model.name, model.input(), &data).or_exit(Exit::Input)?;
    let fingerprint = format!("{:016x}", data.fingerprint());
    if !plan.data.fingerprint.is_empty() && fingerprint != plan.data.fingerprint {
        let reason = anyhow!(
            "{} does not contain the data that the run was planned with (fingerprint {fingerprint}, \
             expected {})",
            path.display(),
            plan.data.fingerprint
        );
        return Err(reason).or_exit(Exit::Input);
    }
    for warning in data.train.warnings().iter().chain(data.test.warnings()) {
        tracing::warn!("{warning}");
    }
    let validator = plan.study.map(|_| Validator::new(plan, data.test.clone()));
    let data = data::owned(plan, data, worker).or_exit(Exit::Input)?;
    Ok(Prepared { model, data, validator })
}

pub(crate) fn failure(error: ClientError) -> Failure {
    Failure::of(error.exit(), error)
}
