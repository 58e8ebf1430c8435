//! The built-in training loop: pull the parameters, take a batch, compute its gradient, and push it.
//!
//! `train_as_site` and `train_with` join a run as `TrainingOptions` specifies, check the model and the data
//! against the plan, and run the loop for the plan's mode. The calling thread computes while another thread
//! performs the network I/O.
//!
//! `BatchLoader` derives each batch from the seed, the worker, its assigned clients and the step, so a
//! repeated step gets the same batch. A gradient whose loss is not finite is never pushed.

use std::future::Future;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use windlass_common::exit::{Exit, FailureKind};
use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::plan::{Membership, Mode, Plan, RatingSchema};
use windlass_common::wire::WorkerReport;
use windlass_process::{Failure, OrExit};

use crate::client::{BlockingClient, ClientError, JoinOptions, MomentsFn, Next, PushInput};
use crate::data::{self, BatchBuffer, ExampleStream, PartitionedDataset, Preload, SiteDataOptions};
use crate::emulation::Emulation;
use crate::federated::{self, DenseClients, LocalTraining, Validator};
use crate::models::{self, Batch, Model};
use crate::overlap::{OverlapState, OverlappedStep, StepGradient, would_stream_parts};
use crate::own_optimizer::OwnOptimizer;
use crate::progress::Progress;
use crate::{hashed, pipelined, recommender};

/// The startup options of a training worker. All other settings come from the plan.
#[derive(Debug)]
pub struct TrainingOptions {
    /// The options for connecting to the run.
    pub join: JoinOptions,
    /// The path of the data on this node, which overrides the plan's path. IDX files at this path are loaded
    /// while the worker joins the run.
    pub data: Option<PathBuf>,
}

/// Trains the built-in model that the plan specifies, in the same way as [`train_with`], with a site's own rules for its
/// data.
///
/// # Errors
/// In the same cases as [`train_with`].
pub fn train_as_site(
    options: TrainingOptions,
    site: &SiteDataOptions,
    interrupted: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Failure> {
    run_worker(options, site, interrupted, built_in_task, |_| Ok(()))
}

/// Trains like [`train_as_site`] in a fedavg run, and returns the plan and the final parameters. Returns
/// `None` if this worker left the run early.
///
/// # Errors
/// In the same cases as [`train_as_site`], and if the run's mode is not fedavg.
pub fn train_and_fetch(
    options: TrainingOptions,
    interrupted: impl Future<Output = ()> + Send + 'static,
) -> Result<Option<(Plan, AlignedFloats)>, Failure> {
    let model = |plan: &Plan| {
        ensure!(
            matches!(plan.mode, Mode::Fedavg(_)),
            "a worker can save the final model only with `--mode fedavg`"
        );
        built_in_task(plan)
    };
    let mut result = None;
    run_worker(options, &SiteDataOptions::default(), interrupted, model, |client| {
        let mut parameters = client.values();
        client.fetch(Some(&mut parameters), false)?;
        result = Some((client.plan().clone(), parameters));
        Ok(())
    })?;
    Ok(result)
}

/// The kind of model that a worker trains.
enum TrainingTask {
    Classifier(Box<dyn Model>),
    Recommender(RatingSchema),
    Hashed,
}

fn built_in_task(plan: &Plan) -> anyhow::Result<TrainingTask> {
    if let Some(schema) = plan.ratings() {
        return Ok(TrainingTask::Recommender(schema.clone()));
    }
    if plan.hashed().is_some() {
        return Ok(TrainingTask::Hashed);
    }
    let threads = usize::try_from(plan.training.compute_threads).ok().and_then(NonZeroUsize::new);
    Ok(TrainingTask::Classifier(models::with_threads(
        &plan.model.name,
        threads.unwrap_or(NonZeroUsize::MIN),
    )?))
}

/// Trains the model that `model` builds, until the run has processed all its examples or `interrupted`
/// resolves. The calling thread computes while another thread performs the network I/O.
///
/// # Errors
/// If the run cannot be joined or ends prematurely, the data or the model does not match the plan, or the
/// loss is not finite.
pub fn train_with(
    options: TrainingOptions,
    interrupted: impl Future<Output = ()> + Send + 'static,
    model: impl FnOnce(&Plan) -> anyhow::Result<Box<dyn Model>>,
) -> Result<(), Failure> {
    let task = |plan: &Plan| model(plan).map(TrainingTask::Classifier);
    run_worker(options, &SiteDataOptions::default(), interrupted, task, |_| Ok(()))
}

/// Trains like [`train_with`], and calls `finish` before the worker leaves a completed run.
fn run_worker(
    options: TrainingOptions,
    site: &SiteDataOptions,
    interrupted: impl Future<Output = ()> + Send + 'static,
    task: impl FnOnce(&Plan) -> anyhow::Result<TrainingTask>,
    finish: impl FnOnce(&mut BlockingClient) -> Result<(), ClientError>,
) -> Result<(), Failure> {
    let preload = options.data.as_deref().and_then(Preload::start);
    let (data_path, rules) = (options.data.clone(), site.clone());
    let describe: MomentsFn = Arc::new(move |plan| {
        let path = data_path.clone().unwrap_or_else(|| PathBuf::from(&plan.data.path));
        // Errors in the data are reported later, when it is loaded for training.
        rules.moments(plan, &path).unwrap_or_default()
    });
    let joined = BlockingClient::join_with_moments(options.join, Some(describe), interrupted);
    let mut client = joined.map_err(client_failure)?;
    let trained = task(client.plan()).or_exit(Exit::Input).and_then(|task| {
        let path = options.data.unwrap_or_else(|| PathBuf::from(&client.plan().data.path));
        let model = match task {
            TrainingTask::Classifier(model) => model,
            TrainingTask::Hashed => return hashed::train(&mut client, &path),
            TrainingTask::Recommender(schema) => return recommender::train(&mut client, &schema, &path),
        };
        let plan = site.local_plan(client.plan(), &path).or_exit(Exit::Input)?;
        if client.validates_only() {
            return validate_only(&mut client, model, &plan, &path, site.rows_min);
        }
        let data = load_checked(&*model, &plan, &path, preload)?;
        let validator = plan.study.map(|_| Validator::new(&plan, data.test.clone(), site.rows_min));
        let data = data::partition_for_worker(&plan, data, client.worker()).or_exit(Exit::Input)?;
        run_training_loop(&mut client, model, data, validator)
    });
    match trained.and_then(|report| finish(&mut client).map(|()| report).map_err(client_failure)) {
        Ok(report) => client.leave(report).map_err(client_failure),
        Err(failure) if failure.exit == Exit::Interrupted && is_elastic(client.plan()) => {
            tracing::info!("leaving the run, which continues without this worker");
            client.leave(WorkerReport::default()).map_err(self::client_failure)
        }
        Err(failure) if failure.error.is::<ClientError>() => {
            client.withdraw(failure.to_string());
            Err(failure)
        }
        // The message may quote the site's data, so only the kind of the error is sent.
        Err(failure) if failure.exit == Exit::Input && client.plan().is_federation() => {
            client.withdraw("its data or its model cannot be used".into());
            Err(failure)
        }
        Err(failure) => {
            // The failure is local to this worker. Abort the run, so that the other workers do not keep
            // waiting for it.
            let _ = client.abort_as(failure.to_string(), failure.kind);
            Err(failure)
        }
    }
}

/// Evaluates the models of a study on all examples of a CSV file, or on the test examples of a directory.
fn validate_only(
    client: &mut BlockingClient,
    mut model: Box<dyn Model>,
    plan: &Plan,
    path: &Path,
    rows_min: u64,
) -> Result<WorkerReport, Failure> {
    let examples =
        data::load_test_examples(plan, path).context("could not load the data").or_exit(Exit::Input)?;
    if examples.feature_count() != model.input().features {
        let (found, expected) = (examples.feature_count(), model.input().features);
        let reason = anyhow!("{} has {found} features, but the model takes {expected}", path.display());
        return Err(reason).or_exit(Exit::Input);
    }
    Validator::new(plan, examples, rows_min).validate_only(client, &mut *model).map_err(client_failure)
}

/// Whether a worker may leave without ending the run.
fn is_elastic(plan: &Plan) -> bool {
    matches!(plan.cluster.membership, Membership::Elastic { .. })
}

/// Runs the training loop that matches the plan's mode. There is a `validator` if this worker is a site in a study.
fn run_training_loop(
    client: &mut BlockingClient,
    mut model: Box<dyn Model>,
    data: PartitionedDataset,
    validator: Option<Validator>,
) -> Result<WorkerReport, Failure> {
    if client.plan().has_optimizer_on_workers() {
        model = Box::new(OwnOptimizer::new(model, client.plan()));
    }
    match client.plan().mode.local().copied() {
        Some(work) => {
            let clients = DenseClients { model, data, training: LocalTraining::default() };
            match validator {
                Some(validator) => federated::train_site(client, clients, work, &validator),
                None => federated::train(client, clients, work),
            }
        }
        None if client.plan().mode.in_flight() > 1 => {
            let batches = BatchLoader::new(client, &data)?;
            pipelined::train(client, model, batches)
        }
        None => run_steps(client, model, &data),
    }
}

/// Trains on this worker's batches, with one gradient in flight, until the run is complete.
fn run_steps(
    client: &mut BlockingClient,
    mut model: Box<dyn Model>,
    data: &PartitionedDataset,
) -> Result<WorkerReport, Failure> {
    let mut batches = BatchLoader::new(client, data)?;
    let mut parameters = client.values();
    let mut overlap = OverlapState::new(client.plan(), parameters.len());
    let mut progress = Progress::new(client.worker());
    let mut next = client.pull(&mut parameters).map_err(client_failure)?;
    let mut incoming = None;
    let mut emulation = Emulation::of_worker(client, next);
    let started = Instant::now();
    while let Next::Step(step) = next {
        let timer = emulation.begin();
        let (batch, examples) = batches.batch_for_step(step, client.assigned())?;
        let step_info = (step, timer, examples);
        let mut overlapped_step =
            OverlappedStep::new(&mut overlap, client, &mut parameters, step_info, incoming.take());
        let Some(loss) = model.gradient_with(&mut overlapped_step, batch) else {
            next = overlapped_step.abandon().map_err(client_failure)?;
            continue;
        };
        let (timer, computed) = overlapped_step.finish();
        overlap.record_compute_time(emulation.finish(timer));
        check_loss(loss, step)?;
        progress.add(examples.into(), loss);
        let work = client.batch(examples, loss);
        if would_stream_parts(client.plan()) {
            client.timeline().stamps().mark_streamed();
        }
        let pushed = match computed {
            StepGradient::Streaming(pushing, gradient) => {
                overlap.push(pushing, gradient, client, &mut parameters)
            }
            StepGradient::Whole(gradient) => {
                client.push_pull(gradient, work, &mut parameters).map(|next| (next, None))
            }
            StepGradient::Encoded => {
                client.push_pull_input(PushInput::Encoded, work, &mut parameters).map(|next| (next, None))
            }
        };
        (next, incoming) = pushed.map_err(client_failure)?;
    }
    let mut report = progress.finish(emulation.computing(), started.elapsed());
    // The client adds its own measurements to these times.
    report.encode_us = microseconds(overlap.times().copying);
    report.exchange_us = microseconds(overlap.times().exchange);
    report.held_us = microseconds(overlap.times().held.min(overlap.times().exchange));
    let (in_parts, given_up) = overlap.gradient_counts();
    let computing_s = emulation.computing().as_secs_f64();
    tracing::info!(in_parts, given_up, computing_s, "overlap");
    Ok(report)
}

/// Loads a worker's batches from the data of the clients that are currently assigned to it.
#[derive(Debug)]
pub(crate) struct BatchLoader<'a> {
    data: &'a PartitionedDataset,
    seed: u64,
    worker: WorkerId,
    batch_size: usize,
    /// The clients whose examples `stream` draws from.
    assigned: Arc<[ClientId]>,
    /// The shuffled sequence of the assigned clients' example indices.
    stream: ExampleStream,
    /// The dataset indices of the current batch's examples.
    indices: Vec<u32>,
    batch_buffer: BatchBuffer,
}

impl<'a> BatchLoader<'a> {
    fn new(client: &BlockingClient, data: &'a PartitionedDataset) -> Result<Self, Failure> {
        let plan = client.plan();
        let (seed, worker, assigned) = (plan.seed, client.worker(), Arc::clone(client.assigned()));
        let stream = ExampleStream::new(seed, worker, data.union(&assigned)).or_exit(Exit::Input)?;
        let batch_size = plan.training.batch as usize;
        let (indices, batch_buffer) = Default::default();
        Ok(Self { data, seed, worker, batch_size, assigned, stream, indices, batch_buffer })
    }

    /// Returns the clients whose data the batches are drawn from.
    pub(crate) fn assigned(&self) -> &Arc<[ClientId]> {
        &self.assigned
    }

    /// Returns the batch at `step` and its size, for a worker with the `assigned` clients.
    pub(crate) fn batch_for_step(
        &mut self,
        step: Step,
        assigned: &Arc<[ClientId]>,
    ) -> Result<(Batch<'_>, u32), Failure> {
        if *assigned != self.assigned {
            self.assigned = Arc::clone(assigned);
            let data = self.data.union(assigned);
            self.stream = ExampleStream::new(self.seed, self.worker, data).or_exit(Exit::Input)?;
        }
        // A worker with fewer examples than the batch size uses all of them in every step.
        let size = self.batch_size.min(self.stream.pass_len());
        self.stream.batch(step.0, size, &mut self.indices);
        self.data.gather(&self.indices, &mut self.batch_buffer);
        let examples =
            u32::try_from(self.indices.len()).expect("a validated plan has a batch size below 2^24");
        Ok((self.batch_buffer.batch(), examples))
    }
}

/// Checks that the loss is finite.
///
/// # Errors
/// If training has diverged.
pub(crate) fn check_loss(loss: f32, step: Step) -> Result<(), Failure> {
    if loss.is_finite() {
        return Ok(());
    }
    Err(divergence_failure(&format!("the loss is {loss} at step {step}"), "--lr"))
}

/// Creates the failure for a loss or update that is not finite. `flag` is the learning rate flag that the
/// hint suggests lowering.
pub(crate) fn divergence_failure(symptom: &str, flag: &str) -> Failure {
    Failure::new(Exit::Run, format!("training diverged: {symptom}"))
        .with_kind(FailureKind::Diverged)
        .with_hint(format!("lower `{flag}`"))
}

pub(crate) fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Loads the data, and checks the data and the model against the plan.
fn load_checked(
    model: &dyn Model,
    plan: &Plan,
    path: &Path,
    preload: Option<Preload>,
) -> Result<data::Data, Failure> {
    if model.variables() != plan.model.variables {
        let reason =
            anyhow!("the variables of this program's model {} do not match the plan", plan.model.name);
        return Err(reason).or_exit(Exit::Input);
    }
    let data = data::load_with_preload(plan, path, preload)
        .context("could not load the data")
        .or_exit(Exit::Input)?;
    data::check_input_shape(&plan.model.name, model.input(), &data).or_exit(Exit::Input)?;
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
    Ok(data)
}

pub(crate) fn client_failure(error: ClientError) -> Failure {
    Failure::of(error.exit(), error)
}
