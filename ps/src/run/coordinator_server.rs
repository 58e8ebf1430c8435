//! Runs server 0, with the coordinator and its own shards, through all lineages of the run.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use crossbeam::channel;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use windlass_checkpoint::{Store, create_directory};
use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, ShardId};
use windlass_common::plan::Plan;
use windlass_common::wire::{Envelope, InitialState, StopReason};
use windlass_process::{Failure, OrExit};
use windlass_ps_core::SessionId;
use windlass_ps_core::coordinator::Event;

use crate::aggregator::privacy::PrivateMean;
use crate::aggregator::{Aggregator, AggregatorThread, SecureAggregator};
use crate::checkpoint::location::claim_checkpoint_location;
use crate::checkpoint::writer::CheckpointWriter;
use crate::connections::accept::serve_connection;
use crate::connections::flow_control::enable_network_threads;
use crate::connections::meter::Meters;
use crate::connections::secure_stream::Lobby;
use crate::coordinator::control::ControlContext;
use crate::coordinator::decisions::{self, DECISIONS_FILE, DecisionLock};
use crate::coordinator::final_model::FinalModel;
use crate::coordinator::message::{
    CoordinatorInput, LineageEnd, PlacedShards, QUEUED_INPUTS_MAX, SharedPlacement, send_input,
};
use crate::coordinator::start::{LineageStart, ResumeFrom};
use crate::coordinator::study_link::{StudyLink, StudyReporter};
use crate::coordinator::thread;
use crate::run::directory::{self, CHECKPOINTS_DIRECTORY, MODEL_FILE, RunDirectory};
use crate::run::feature_statistics::pool_feature_statistics;
use crate::run::loading::while_loading;
use crate::run::local_shards::LineageSetup;
use crate::run::process::ProcessState;
use crate::runtime::{METER_REPORT_INTERVAL, SHUTDOWN_TIMEOUT, run_blocking};
use crate::shard::message::ShardMessage;

/// The options that only server 0 has.
#[derive(Debug)]
pub(crate) struct CoordinatorOptions<'a> {
    pub(crate) plan: Plan,
    pub(crate) run_directory: &'a Path,
    /// Whether to resume the run in `run_directory`.
    pub(crate) resume: bool,
    /// The checkpoint location, if it is not in the run directory.
    pub(crate) checkpoints: Option<String>,
    /// The address at which other servers reach this one. If empty, they use the address at which they
    /// joined.
    pub(crate) advertise: String,
    /// The aggregator that the plan calls for, if any.
    pub(crate) aggregator: Option<AggregatorThread>,
}

/// The delay before retrying a failed write.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs server 0 until the run ends.
///
/// # Errors
/// If the run cannot start or continue.
pub(crate) async fn run_coordinator(
    mut process: ProcessState<'_>,
    mut options: CoordinatorOptions<'_>,
    mut study: Option<StudyLink>,
) -> Result<StopReason, Failure> {
    let endpoint = process.endpoint;
    let mut resume = options.resume.then_some(ResumeFrom::Replicas(None));
    let lobby = options.plan.aggregator.secure.then(Arc::<Lobby>::default);
    let built_in: Option<Box<dyn Aggregator>> =
        match (lobby.as_ref().zip(study.as_ref()), options.plan.aggregator.privacy) {
            (Some((lobby, study)), _) => {
                Some(Box::new(SecureAggregator::new(Arc::clone(lobby), study.sites.clone())))
            }
            (None, Some(privacy)) => Some(Box::new(PrivateMean(privacy))),
            (None, None) => None,
        };
    if let Some(aggregator) = built_in {
        options.aggregator = Some(AggregatorThread::spawn(aggregator).or_exit(Exit::System)?);
    }
    if let (Some(flag), None) = (options.plan.aggregator.flag(), &options.aggregator) {
        return Err(anyhow!("the plan has `{flag}`, but this server was started without it"))
            .or_exit(Exit::Usage);
    }
    let lock = lock_run_directory(&options)?;
    if options.plan.data.schema.to_be_pooled {
        options.plan = match options.resume {
            true => directory::read_plan(options.run_directory).or_exit(Exit::Input)?,
            false => pool_feature_statistics(endpoint, options.plan, &mut process.interrupted).await?,
        };
    }
    enable_network_threads(endpoint, &options.plan).or_exit(Exit::Usage)?;
    let checkpoints = match &options.checkpoints {
        Some(place) => {
            run_blocking(|| claim_checkpoint_location(options.run_directory, &options.plan.name, place))
                .or_exit(Exit::Usage)?
        }
        None => std::path::absolute(options.run_directory.join(CHECKPOINTS_DIRECTORY))
            .or_exit(Exit::System)?
            .display()
            .to_string(),
    };
    let store = windlass_checkpoint::open(&checkpoints).or_exit(Exit::Usage)?;
    let directory = RunDirectory::begin(options.run_directory, &options.plan).or_exit(Exit::System)?;
    let mut has_started = false;
    loop {
        let start =
            || LineageStart::new((options.run_directory, &lock), &options.plan, &store, resume.take());
        let start = while_loading(endpoint, &options.plan, async || {}, start);
        let mut start = start.with_context(|| start_error_context(&options)).or_exit(Exit::Input)?;
        persist_with_retry(&mut start, &options, has_started, &mut process).await?;
        has_started = true;
        match run_lineage(
            &options,
            &directory,
            (&store, &checkpoints),
            start,
            &mut process,
            &mut study,
            lobby.clone(),
        )
        .await?
        {
            LineageEnd::Stop(stop) => return Ok(stop),
            LineageEnd::RollBack(counters) => {
                let copies = |counters| ResumeFrom::Replicas(Some(counters));
                resume = Some(counters.map_or(ResumeFrom::Checkpoint, copies));
            }
            LineageEnd::Redefine(plan) => {
                run_blocking(|| directory.write_plan(&plan)).or_exit(Exit::System)?;
                (options.plan, resume) = (*plan, Some(ResumeFrom::Checkpoint));
            }
        }
    }
}

/// Takes the run directory for as long as this server runs. If that fails, nothing in it has changed.
fn lock_run_directory(options: &CoordinatorOptions<'_>) -> Result<DecisionLock, Failure> {
    let path = options.run_directory;
    // Locking creates files, so check first. Then check again, because another server 0 may have come between.
    check_run_directory(options)?;
    create_directory(path).or_fail(Exit::System, format!("could not create {}", path.display()))?;
    let lock = run_blocking(|| DecisionLock::acquire(path));
    let lock = lock.with_context(|| start_error_context(options)).or_exit(Exit::Input)?;
    check_run_directory(options)?;
    Ok(lock)
}

fn check_run_directory(options: &CoordinatorOptions<'_>) -> Result<(), Failure> {
    let (path, has_started) =
        (options.run_directory.display(), decisions::has_run_started(options.run_directory));
    if options.run_directory.join(MODEL_FILE).exists() {
        return Err(anyhow!("{path} contains a finished run; hint: choose another `--run-dir`"))
            .or_exit(Exit::Usage);
    }
    if !options.resume && has_started {
        let reason = anyhow!(
            "{path} already contains a run; hint: pass `--resume` to resume it, or choose another \
             `--run-dir`"
        );
        return Err(reason).or_exit(Exit::Usage);
    }
    if options.resume && !has_started {
        let reason = anyhow!("{path} contains no run to resume; hint: omit `--resume` to start a new run");
        return Err(reason).or_exit(Exit::Input);
    }
    Ok(())
}

fn start_error_context(options: &CoordinatorOptions<'_>) -> String {
    format!("could not start the run in {}", options.run_directory.display())
}

/// Persists the start of a lineage. If other processes are waiting for the run to resume, retries until the
/// rejoin timeout, so that a full disk ends the run only if no space is freed in time.
async fn persist_with_retry(
    start: &mut LineageStart,
    options: &CoordinatorOptions<'_>,
    are_peers_waiting: bool,
    process: &mut ProcessState<'_>,
) -> Result<(), Failure> {
    let timeout_s = if are_peers_waiting { options.plan.cluster.rejoin_deadline_s } else { 0 };
    let deadline = Instant::now() + Duration::from_secs(timeout_s);
    loop {
        let Err(error) = run_blocking(|| start.persist()) else { return Ok(()) };
        if Instant::now() >= deadline || process.is_interrupted {
            return Err(error).with_context(|| start_error_context(options)).or_exit(Exit::System);
        }
        tracing::warn!(
            lineage = start.lineage.0,
            "cannot resume yet: {} cannot be written: {error}; retrying for up to {timeout_s} s",
            options.run_directory.join(DECISIONS_FILE).display()
        );
        tokio::select! {
            () = sleep(WRITE_RETRY_DELAY) => {}
            () = &mut process.interrupted, if !process.is_interrupted => process.is_interrupted = true,
        }
    }
}

/// Runs one lineage to its end.
async fn run_lineage(
    options: &CoordinatorOptions<'_>,
    directory: &RunDirectory,
    (store, checkpoints): (&Arc<dyn Store>, &str),
    start: LineageStart,
    process: &mut ProcessState<'_>,
    study: &mut Option<StudyLink>,
    lobby: Option<Arc<Lobby>>,
) -> Result<LineageEnd, Failure> {
    let plan = &options.plan;
    let envelope = Envelope { run: start.run, lineage: start.lineage, ..Envelope::default() };
    let checkpoint_writer = CheckpointWriter::start(Arc::clone(store), plan, plan.cluster.shards() as usize)
        .or_exit(Exit::System)?;
    let (inputs, receiver) = channel::bounded(QUEUED_INPUTS_MAX);
    let (ended, mut end) = oneshot::channel();
    let (placement_sender, mut placed) = mpsc::channel::<PlacedShards>(1);
    let placement = SharedPlacement::default();
    let from_checkpoint = start.restore.as_ref().and_then(|restore| restore.checkpoint);
    let final_model = Arc::new(FinalModel::new(directory, plan).or_exit(Exit::Input)?);
    let coordinator_thread = thread::spawn(
        plan.clone(),
        start,
        (directory.clone(), Arc::clone(&final_model)),
        (checkpoint_writer.clone(), checkpoints.to_owned()),
        (
            Arc::clone(&process.local_shards.meters),
            study.as_ref().map(StudyReporter::new),
            options.aggregator.clone(),
        ),
        (inputs.clone(), receiver),
        (placement_sender.clone(), Arc::clone(&placement), ended),
    )
    .or_exit(Exit::System)?;
    for event in study.as_mut().map(StudyLink::initial_events).into_iter().flatten() {
        send_input(&inputs, event).await;
    }
    let (flush_guard, mut all_written) = mpsc::channel(1);
    let control = Arc::new(ControlContext {
        plan: plan.clone(),
        inputs: inputs.clone(),
        flush_guard: Mutex::new(Some(flush_guard)),
        placement,
        final_model,
        store: Arc::clone(store),
        lobby,
    });
    let shared = process.connection_context(plan, envelope, Some(Arc::clone(&control)));
    let (to_coordinator, meters) = (inputs.clone(), Arc::clone(&shared.meters));
    let report_shard = move |shard: ShardId, message| {
        if let ShardMessage::Final { .. } = message {
            let _ = to_coordinator.send(meter_report(&meters));
        }
        let _ = to_coordinator.send(CoordinatorInput::from_shard(shard, message));
    };
    // Without standbys the placement is known before the servers have joined.
    let is_placement_static = plan.cluster.replicas == 0;
    if is_placement_static {
        let initial_state = from_checkpoint.map_or(InitialState::Fresh, InitialState::Checkpoint);
        let _ = placement_sender.try_send(PlacedShards {
            placement: plan.cluster.replica_placement(),
            initial_state,
            addresses: Vec::new(),
        });
    }
    // Server 0 joins too, with the shard replicas that it holds from earlier lineages. It sends this request once its
    // shards can accept commands.
    let copies = process.local_shards.replicas();
    let join_request = || {
        let (session, address, copies) = (SessionId(0), options.advertise.clone(), copies.clone());
        Event::ServerJoined { session, server: ServerId(0), address, copies }
    };
    if !is_placement_static {
        send_input(&inputs, join_request()).await;
    }

    let mut meter_interval = tokio::time::interval(METER_REPORT_INTERVAL);
    let thread_exited = || LineageEnd::Stop(StopReason::failed("the coordinator thread has exited"));
    let end = loop {
        tokio::select! {
            Some(placed) = placed.recv() => {
                let PlacedShards { placement, initial_state, addresses } = placed;
                let (initial_state, checkpoint_writer) = (&initial_state, &checkpoint_writer);
                let setup = LineageSetup { plan, envelope, placement, initial_state, store, checkpoint_writer };
                let report = async || send_input(&inputs, Event::ServerLoading).await;
                let load = || process.local_shards.start(&setup, &report_shard);
                let served = while_loading(process.endpoint, plan, report, load)?;
                // Make the shards reachable first, because workers connect to them as soon as the coordinator
                // knows of them.
                let served = shared.served.get_or_init(|| served);
                for (shard, handle) in &served.shards {
                    let (shard, handle) = (*shard, handle.clone());
                    send_input(&inputs, CoordinatorInput::LocalShard { shard, handle }).await;
                }
                process.local_shards.start_replication(served, &addresses, (process.endpoint, envelope), process.idle_timeout)?;
                if is_placement_static {
                    send_input(&inputs, join_request()).await;
                }
            }
            end = &mut end => break end.unwrap_or_else(|_| thread_exited()),
            () = &mut process.interrupted, if !process.is_interrupted => {
                process.is_interrupted = true;
                let reason = "server 0 was interrupted".into();
                send_input(&inputs, Event::ShutDown { reason }).await;
            }
            incoming = process.endpoint.accept() => match incoming {
                Some(incoming) => {
                    incoming.spawn(|incoming| serve_connection(incoming, Arc::clone(&shared)));
                }
                None => break LineageEnd::Stop(StopReason::failed("the socket of server 0 was closed")),
            },
            event = StudyLink::next_event(study) => send_input(&inputs, event).await,
            _ = meter_interval.tick() => send_input(&inputs, meter_report(&shared.meters)).await,
        }
    };
    process.stop_shards(&shared, matches!(end, LineageEnd::Stop(StopReason::Completed))).await;
    if !matches!(end, LineageEnd::Stop(_)) {
        shared.connections.close(end.reason());
        // The next lineage reads the logs that this thread writes.
        let _ = run_blocking(|| coordinator_thread.join());
        return Ok(match process.is_interrupted {
            true => LineageEnd::Stop(StopReason::failed("server 0 was interrupted")),
            false => end,
        });
    }
    // Wait for the final messages. Each control stream holds a flush guard until its peer has received them.
    control.flush_guard.lock().take();
    let _ = timeout(SHUTDOWN_TIMEOUT, async { while all_written.recv().await.is_some() {} }).await;
    Ok(end)
}

fn meter_report(meters: &Meters) -> CoordinatorInput {
    CoordinatorInput::Event(Event::ServerMetrics { server: ServerId(0), meter: meters.total() })
}
