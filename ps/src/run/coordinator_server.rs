//! Runs server 0, with the coordinator and its own shards, through all lineages of the run.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use crossbeam::channel::{self, Sender};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use windlass_checkpoint::Store;
use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, ShardId};
use windlass_common::plan::Plan;
use windlass_common::wire::{Begins, Envelope, Stop};
use windlass_process::{Failure, OrExit};
use windlass_ps_core::SessionId;
use windlass_ps_core::coordinator::{Event, ReplicaInfo};
use windlass_transport::Endpoint;

use crate::checkpoint::place::claim_checkpoint_location;
use crate::checkpoint::writer::CheckpointWriter;
use crate::connections::accept::connection;
use crate::connections::flow_control::open_peer_sockets;
use crate::connections::meter::Meters;
use crate::coordinator::control::Control;
use crate::coordinator::decisions::{self, DECISIONS_FILE};
use crate::coordinator::final_model::FinalModel;
use crate::coordinator::message::{Input, LineageEnd, MESSAGES_MAX, PlacedShards, PlacementOnce, tell};
use crate::coordinator::start::{LineageStart, ResumeFrom};
use crate::coordinator::study_link::{Reporter, StudyLink};
use crate::coordinator::thread::{self, CheckpointTarget};
use crate::run::directory::{self, CHECKPOINTS, RunDirectory};
use crate::run::loading::while_loading;
use crate::run::local_shards::{LineageShards, LocalShards, result};
use crate::run::pooled_scale::pooled;
use crate::run::process::Lasting;
use crate::runtime::{FAREWELL, Interrupted, METER_EVERY, at_length};
use crate::shard::message::ShardMessage;

/// The options that only server 0 has.
#[derive(Debug)]
pub(crate) struct CoordinatorOptions<'a> {
    pub(crate) plan: Plan,
    pub(crate) run_directory: &'a Path,
    /// Whether the run in the directory is to go on.
    pub(crate) resume: bool,
    /// The place for checkpoints, if not the run directory.
    pub(crate) checkpoints: Option<String>,
    /// The address at which other servers reach this one; empty if that is where they have joined.
    pub(crate) advertise: String,
    pub(crate) silence: Duration,
}

/// Pause before a failed write is repeated.
const WRITE_AGAIN: Duration = Duration::from_secs(1);

/// Serves until the run has ended.
///
/// # Errors
/// Says why the run could not begin or go on.
pub(crate) async fn coordinate(
    endpoint: &Endpoint,
    host: LocalShards,
    (mut options, mut study): (CoordinatorOptions<'_>, Option<StudyLink>),
    mut interrupted: Interrupted<'_>,
) -> Result<Stop, Failure> {
    let mut resume = options.resume.then_some(ResumeFrom::Copies(None));
    ensure_directory(&options)?;
    if options.plan.data.schema.to_be_pooled {
        options.plan = match options.resume {
            true => directory::plan(options.run_directory).or_exit(Exit::Input)?,
            false => pooled(endpoint, options.plan, &mut interrupted).await?,
        };
    }
    open_peer_sockets(endpoint, &options.plan);
    let directory = RunDirectory::create(options.run_directory, &options.plan).or_exit(Exit::System)?;
    let checkpoints = match &options.checkpoints {
        Some(place) => {
            at_length(|| claim_checkpoint_location(options.run_directory, &options.plan.name, place))
                .or_exit(Exit::Usage)?
        }
        None => std::path::absolute(options.run_directory.join(CHECKPOINTS))
            .or_exit(Exit::System)?
            .display()
            .to_string(),
    };
    let store = windlass_checkpoint::open(&checkpoints).or_exit(Exit::Usage)?;
    let mut process = Lasting::new(endpoint, host, options.silence, interrupted);
    let mut has_begun = false;
    loop {
        let start = || LineageStart::new(options.run_directory, &options.plan, &store, resume.take());
        let start = while_loading(endpoint, &options.plan, async || {}, start);
        let mut start = start.with_context(|| cannot_begin(&options)).or_exit(Exit::Input)?;
        write_down(&mut start, &options, has_begun, &mut process).await?;
        has_begun = true;
        match lineage(&options, &directory, (&store, &checkpoints), start, &mut process, &mut study).await? {
            LineageEnd::Stop(stop) => return Ok(stop),
            LineageEnd::RollBack(counted) => {
                let copies = |counted| ResumeFrom::Copies(Some(counted));
                resume = Some(counted.map_or(ResumeFrom::Checkpoint, copies));
            }
            LineageEnd::Redefine(plan) => {
                at_length(|| directory.write_plan(&plan)).or_exit(Exit::System)?;
                (options.plan, resume) = (*plan, Some(ResumeFrom::Checkpoint));
            }
        }
    }
}

fn ensure_directory(options: &CoordinatorOptions<'_>) -> Result<(), Failure> {
    let (path, has_begun) = (options.run_directory.display(), decisions::has_begun(options.run_directory));
    if !options.resume && has_begun {
        let reason = anyhow!(
            "{path} already contains a run; hint: pass `--resume` to resume it, or choose another \
             `--run-dir`"
        );
        return Err(reason).or_exit(Exit::Usage);
    }
    if options.resume && !has_begun {
        let reason = anyhow!("{path} contains no run to resume; hint: omit `--resume` to start a new run");
        return Err(reason).or_exit(Exit::Input);
    }
    Ok(())
}

fn cannot_begin(options: &CoordinatorOptions<'_>) -> String {
    format!("could not start the run in {}", options.run_directory.display())
}

/// Writes down how a lineage begins. If other processes wait for the run to go on, a full disk ends it only
/// if no room is made in time.
async fn write_down(
    start: &mut LineageStart,
    options: &CoordinatorOptions<'_>,
    others_wait: bool,
    process: &mut Lasting<'_>,
) -> Result<(), Failure> {
    let patience = if others_wait { options.plan.cluster.rejoin_deadline_s } else { 0 };
    let give_up = Instant::now() + Duration::from_secs(patience);
    loop {
        let Err(error) = at_length(|| start.write_down()) else { return Ok(()) };
        if Instant::now() >= give_up || process.is_interrupted {
            return Err(error).with_context(|| cannot_begin(options)).or_exit(Exit::System);
        }
        tracing::warn!(
            lineage = start.lineage.0,
            "cannot resume yet: {} cannot be written: {error}; retrying for up to {patience} s",
            options.run_directory.join(DECISIONS_FILE).display()
        );
        tokio::select! {
            () = sleep(WRITE_AGAIN) => {}
            () = &mut process.interrupted, if !process.is_interrupted => process.is_interrupted = true,
        }
    }
}

/// Runs one lineage to its end.
async fn lineage(
    options: &CoordinatorOptions<'_>,
    directory: &RunDirectory,
    (store, checkpoints): (&Arc<dyn Store>, &str),
    start: LineageStart,
    process: &mut Lasting<'_>,
    study: &mut Option<StudyLink>,
) -> Result<LineageEnd, Failure> {
    let plan = &options.plan;
    let envelope = Envelope { run: start.run, lineage: start.lineage, ..Envelope::default() };
    let checkpoint_writer = CheckpointWriter::start(Arc::clone(store), plan, plan.cluster.shards() as usize)
        .or_exit(Exit::System)?;
    let (inputs, receiver) = channel::bounded(MESSAGES_MAX);
    let (ended, mut end) = oneshot::channel();
    let (settle, mut settled) = mpsc::channel::<PlacedShards>(1);
    let placement = PlacementOnce::default();
    let from_checkpoint = start.restore.as_ref().and_then(|restore| restore.checkpoint);
    let final_model = Arc::new(FinalModel::new(directory, plan).or_exit(Exit::Input)?);
    thread::spawn(
        plan.clone(),
        start,
        (directory.clone(), Arc::clone(&final_model)),
        CheckpointTarget { checkpoint_writer: checkpoint_writer.clone(), location: checkpoints.to_owned() },
        (Arc::clone(&process.host.meters), study.as_ref().map(Reporter::new)),
        (inputs.clone(), receiver),
        (settle.clone(), Arc::clone(&placement), ended),
    )
    .or_exit(Exit::System)?;
    for event in study.as_mut().map(StudyLink::first_events).into_iter().flatten() {
        tell(&inputs, Input::Event(event)).await;
    }
    let (alive, mut all_written) = mpsc::channel(1);
    let control = Arc::new(Control {
        plan: plan.clone(),
        inputs: inputs.clone(),
        alive: Mutex::new(Some(alive)),
        sessions: Arc::clone(&process.sessions),
        placement,
        final_model,
        store: Arc::clone(store),
    });
    let shared = process.shared(plan, envelope, Some(Arc::clone(&control)));
    let report_of = |shard: ShardId| {
        let (to_coordinator, meters, checkpoint_writer) =
            (inputs.clone(), Arc::clone(&shared.meters), checkpoint_writer.clone());
        move |message| {
            let input = match message {
                ShardMessage::Report(report) => Input::Event(Event::Report { shard, report }),
                ShardMessage::Image { checkpoint, image } => {
                    let to_coordinator = to_coordinator.clone();
                    let done = Box::new(move |report| {
                        let _ = to_coordinator.send(Input::Event(Event::Report { shard, report }));
                    });
                    return checkpoint_writer.part(checkpoint, shard, image, done);
                }
                ShardMessage::Export { what, pieces } => Input::Export { shard, what, pieces },
                ShardMessage::Final { snapshot, tables, partial } => {
                    let _ = to_coordinator.send(measured(&meters));
                    let (report, values) = result(&snapshot, partial);
                    Input::Result { shard, report, values, tables }
                }
            };
            let _ = to_coordinator.send(input);
        }
    };
    // Without standbys the placement is known before the servers have joined.
    let is_settled_now = plan.cluster.replicas == 0;
    if is_settled_now {
        let begins = from_checkpoint.map_or(Begins::Anew, Begins::Checkpoint);
        let _ = settle.try_send(PlacedShards {
            placement: plan.cluster.replica_placement(),
            begins,
            addresses: Vec::new(),
        });
    }
    let joining = Joins { address: options.advertise.clone(), copies: process.host.copies() };
    if !is_settled_now {
        joining.join(&inputs).await;
    }

    let mut every = tokio::time::interval(METER_EVERY);
    let gone = || LineageEnd::Stop(Stop::failed("the coordinator thread has exited"));
    let end = loop {
        tokio::select! {
            Some(settled) = settled.recv() => {
                let PlacedShards { placement, begins, addresses } = settled;
                let begins = LineageShards { plan, envelope, placement, begins: &begins, store };
                let report = async || tell(&inputs, Input::Event(Event::ServerLoading)).await;
                let load = || process.host.start(&begins, &report_of);
                let served = while_loading(process.endpoint, plan, report, load)?;
                // Workers ask for these shards as soon as the coordinator has them.
                let served = shared.served.get_or_init(|| served);
                for (shard, link) in &served.shards {
                    let (shard, link) = (*shard, link.clone());
                    tell(&inputs, Input::LocalShard { shard, link }).await;
                }
                process.host.replicate(served, &addresses, (process.endpoint, envelope), options.silence)?;
                if is_settled_now {
                    joining.join(&inputs).await;
                }
            }
            end = &mut end => break end.unwrap_or_else(|_| gone()),
            () = &mut process.interrupted, if !process.is_interrupted => {
                process.is_interrupted = true;
                let reason = "server 0 was interrupted".into();
                tell(&inputs, Input::Event(Event::ShutDown { reason })).await;
            }
            incoming = process.endpoint.accept() => match incoming {
                Some(incoming) => {
                    incoming.spawn(|incoming| connection(incoming, Arc::clone(&shared)));
                }
                None => break LineageEnd::Stop(Stop::failed("the socket of server 0 was closed")),
            },
            event = StudyLink::next(study) => tell(&inputs, Input::Event(event)).await,
            _ = every.tick() => tell(&inputs, measured(&shared.meters)).await,
        }
    };
    process.stop(&shared, matches!(end, LineageEnd::Stop(Stop::Completed))).await;
    if !matches!(end, LineageEnd::Stop(_)) {
        shared.connections.close(end.reason());
        return Ok(match process.is_interrupted {
            true => LineageEnd::Stop(Stop::failed("server 0 was interrupted")),
            false => end,
        });
    }
    // The last messages are being sent. Each control stream holds a token until its peer has them.
    control.alive.lock().take();
    let _ = timeout(FAREWELL, async { while all_written.recv().await.is_some() {} }).await;
    Ok(end)
}

/// The address and copies of server 0. The coordinator gets them when the shards of server 0 can take orders.
struct Joins {
    address: String,
    copies: Vec<ReplicaInfo>,
}

impl Joins {
    async fn join(&self, inputs: &Sender<Input>) {
        let (session, address, copies) = (SessionId(0), self.address.clone(), self.copies.clone());
        let joined = Event::ServerJoined { session, server: ServerId(0), address, copies };
        tell(inputs, Input::Event(joined)).await;
    }
}

fn measured(meters: &Meters) -> Input {
    Input::Event(Event::Measured { server: ServerId(0), meter: meters.total() })
}
