//! Drives the coordinator's core on a thread of its own: sends its orders, and logs its decisions.

mod telemetry;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use tokio::sync::{mpsc, oneshot};
use windlass_checkpoint::Manifest;
use windlass_common::ids::{RunId, ServerId, ShardId, Step, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::records::{COMPLETED, Event as LoggedEvent, EventLine, RoundRecord};
use windlass_common::wire::{Begins, Body, Envelope, Order, Record, Report, Stop, Task};
use windlass_ps_core::SessionId;
use windlass_ps_core::coordinator::{Complete, Coordinator, Effect, Event, Placed};
use windlass_ps_core::store::SliceValues;
use windlass_transport::{Connection, Role};

use crate::checkpoint::writer::{CheckpointWriter, ManifestState, WrittenPart};
use crate::clock;
use crate::connections::meter::Meters;
use crate::coordinator::counted::Counted;
use crate::coordinator::curve::Curve;
use crate::coordinator::decisions::{DECISIONS_FILE, Decisions};
use crate::coordinator::evaluation_points::EvaluationPoints;
use crate::coordinator::event_log::EventLog;
use crate::coordinator::final_model::FinalModel;
use crate::coordinator::message::{Input, LineageEnd, Outgoing, PlacedShards, PlacementOnce};
use crate::coordinator::profiles::Profiles;
use crate::coordinator::start::LineageStart;
use crate::coordinator::study_link::{Reporter, StudyReport};
use crate::coordinator::summary::Tally;
use crate::run::directory::RunDirectory;
use crate::shard::ShardHandle;

const TICK: Duration = Duration::from_millis(200);
/// Time between two syncs of the log in a run with standbys. Shards are then told which records it holds.
const LOGGED_EVERY: Duration = Duration::from_secs(1);
/// Time between two messages that tell servers and workers that the coordinator is alive.
const ALIVE_EVERY: Duration = Duration::from_secs(2);

/// A control stream.
struct Session {
    outgoing: mpsc::Sender<Outgoing>,
    connection: Connection,
    /// Whether its peer takes part.
    is_welcome: bool,
    wants_profiles: bool,
}

/// The checkpoint writer, and the location that it writes to.
pub(crate) struct CheckpointTarget {
    pub(crate) checkpoint_writer: CheckpointWriter,
    pub(crate) location: String,
}

/// Starts the coordinator's thread. It receives messages by `inputs`, and sends to `ended` how this lineage
/// of the run ended.
///
/// # Errors
/// If the system gives no thread, or the log cannot be written.
pub(crate) fn spawn(
    plan: Plan,
    start: LineageStart,
    (directory, final_model): (RunDirectory, Arc<FinalModel>),
    checkpoints: CheckpointTarget,
    (meters, study): (Arc<Meters>, Option<Reporter>),
    (to_itself, inputs): (Sender<Input>, Receiver<Input>),
    (settle, placement, ended): (mpsc::Sender<PlacedShards>, PlacementOnce, oneshot::Sender<LineageEnd>),
) -> std::io::Result<()> {
    let LineageStart { run, lineage, restore, counted, decisions } = start;
    let now = clock::now();
    let mut log = EventLog::open(&directory, plan.log, restore.is_some())?;
    let core = match restore {
        Some(restore) => {
            if restore.placed.is_none() {
                let checkpoint = restore.checkpoint;
                log.write(&EventLine { at_us: now.0, event: LoggedEvent::Restored { lineage, checkpoint } });
                if plan.cluster.replicas > 0 {
                    // After a failover, the run counts on from here, and the checkpoint may be deleted by then.
                    log.write(&EventLine { at_us: now.0, event: counted.event() });
                }
            }
            // Shards are about to be told which records the log holds, and a restarted coordinator counts by
            // it.
            log.sync();
            Coordinator::restored(plan.clone(), lineage, restore, now)
        }
        None => Coordinator::new(plan.clone(), now),
    };
    let Counted { mut tally, logged } = counted;
    tally.open_again();
    let thread = Thread {
        at_restart_point: tally.clone(),
        tally,
        told: logged.clone(),
        told_at: Instant::now(),
        logged,
        settle,
        placement,
        links: BTreeMap::new(),
        early: Vec::new(),
        at_cut: AtCut::default(),
        plan,
        run,
        core,
        directory,
        log,
        decisions,
        checkpoints,
        to_itself,
        sessions: HashMap::new(),
        final_model,
        results: BTreeMap::new(),
        effects: Vec::new(),
        undecided: String::new(),
        unwritten: String::new(),
        meters,
        study,
        profiles: Profiles::default(),
        curve: Curve::default(),
        evaluation_points: EvaluationPoints::default(),
        next_alive: Instant::now() + ALIVE_EVERY,
        ended: Some(ended),
    };
    std::thread::Builder::new().name("coordinator".into()).spawn(move || thread.run(&inputs))?;
    Ok(())
}

/// The counts of the run at the cut of the checkpoint that is being taken: the coordinator's decisions until
/// then, and the pushes settled on shard 0.
#[derive(Default)]
struct AtCut {
    decided: Tally,
    settled: Tally,
}

struct Thread {
    plan: Plan,
    run: RunId,
    core: Coordinator,
    directory: RunDirectory,
    log: EventLog,
    decisions: Decisions,
    checkpoints: CheckpointTarget,
    /// For messages of the checkpoint writer.
    to_itself: Sender<Input>,
    tally: Tally,
    at_cut: AtCut,
    /// The counts at the last restart point of an averaging run, which is what its checkpoints hold.
    at_restart_point: Tally,
    sessions: HashMap<SessionId, Session>,
    /// The shards of this process, and orders for them that came before they were started.
    links: BTreeMap<ShardId, ShardHandle>,
    early: Vec<(ShardId, Order)>,
    /// Sends the replica placement to the task that starts the shards.
    settle: mpsc::Sender<PlacedShards>,
    placement: PlacementOnce,
    /// For each shard the last record that is in the log, and the last one that the shard was told is there.
    logged: BTreeMap<ShardId, u64>,
    told: BTreeMap<ShardId, u64>,
    told_at: Instant,
    final_model: Arc<FinalModel>,
    /// The final parameters of the shards of this process.
    results: BTreeMap<ShardId, Vec<SliceValues>>,
    effects: Vec<Effect>,
    /// Why the last decision is not written down; empty if it is.
    undecided: String,
    /// What those who watch the run were told of logs that cannot be written.
    unwritten: String,
    /// What the shards of this process measure.
    meters: Arc<Meters>,
    study: Option<Reporter>,
    profiles: Profiles,
    curve: Curve,
    evaluation_points: EvaluationPoints,
    next_alive: Instant,
    /// Taken when this lineage of the run ends.
    ended: Option<oneshot::Sender<LineageEnd>>,
}

impl Thread {
    fn run(mut self, inputs: &Receiver<Input>) {
        let mut next_tick = Instant::now() + TICK;
        while self.ended.is_some() {
            match inputs.recv_deadline(next_tick.min(self.deadline(next_tick))) {
                Ok(input) => self.take(input),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let now = Instant::now();
            if now >= next_tick || now >= self.deadline(next_tick) {
                next_tick = now + TICK;
                self.handle(Event::Tick);
                if self.ended.is_some() {
                    self.tick_telemetry();
                }
                self.log.flush();
                self.shorten_log();
                self.tell_unwritten();
                self.tell_logged();
            }
            if now >= self.next_alive {
                self.next_alive = now + ALIVE_EVERY;
                self.tell_alive();
            }
        }
    }

    /// When the core wants to be told the time; `usual` if it has no wish.
    fn deadline(&self, usual: Instant) -> Instant {
        let Some(deadline) = self.core.deadline() else { return usual };
        Instant::now() + Duration::from_micros(deadline.0.saturating_sub(clock::now().0))
    }

    /// Ends this lineage, and makes every process join the next.
    fn hand_over(&mut self, end: LineageEnd) {
        self.log.flush();
        self.log.take_shortened(true);
        for (_, session) in self.sessions.drain() {
            session.connection.close(0, end.reason());
        }
        if let Some(ended) = self.ended.take() {
            let _ = ended.send(end);
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Attach { session, outgoing, connection } => {
                let attached = Session { outgoing, connection, is_welcome: false, wants_profiles: false };
                self.sessions.insert(session, attached);
            }
            Input::Send { session, body } => self.send(session, body),
            Input::WantsProfiles(session) => {
                self.sessions.entry(session).and_modify(|session| session.wants_profiles = true);
                self.next_alive = Instant::now();
            }
            Input::Profiles(profiles) => self.take_profiles(profiles),
            Input::Overruns(overruns) => self.tally.add_overruns(overruns),
            Input::Event(Event::Report {
                shard,
                report: Report::EvaluationPoint { point, at_us, meter },
            }) => {
                self.log_evaluation_point(shard, point, at_us, meter);
            }
            Input::Event(event) => {
                if let Event::Report { shard, report: Report::Records(records) } = &event {
                    self.note(*shard, records);
                }
                match &event {
                    Event::Report { shard: ShardId(0), report: Report::Taken { .. } }
                        if !self.plan.is_averaging() =>
                    {
                        self.at_cut.settled = self.tally.clone();
                    }
                    Event::Report { report: Report::RestartPoint { .. }, .. } => {
                        self.at_restart_point = self.tally.clone();
                    }
                    _ => {}
                }
                let lost = if let Event::Lost { session, .. } = &event { Some(*session) } else { None };
                self.handle(event);
                if let Some(session) = lost {
                    self.sessions.remove(&session);
                }
            }
            Input::Result { shard, report, values, tables } => {
                self.final_model.tables.lock().add_local(shard, &tables);
                if let Report::Final { partial, .. } = report {
                    self.tally.partial(partial);
                }
                self.results.insert(shard, values);
                self.handle(Event::Report { shard, report });
            }
            Input::Export { shard, what, pieces } => {
                if let Some(study) = &mut self.study {
                    study.add_part(&self.plan, shard, what, pieces);
                }
            }
            Input::LocalShard { shard, link } => {
                for (_, order) in self.early.extract_if(.., |(of, _)| *of == shard) {
                    link.order(order);
                }
                self.links.insert(shard, link);
            }
        }
    }

    fn note(&mut self, shard: ShardId, records: &[Record]) {
        for record in records {
            // A record that is sent again after a process died may be in the log already.
            let last = self.logged.entry(shard).or_default();
            if record.number <= *last {
                continue;
            }
            *last = record.number;
            if shard == ShardId(0) {
                self.curve.add(record);
            }
            let line = EventLine::of_push(shard, record);
            self.tally.take(&line);
            self.log.write(&line);
        }
    }

    /// Logs and counts what has happened.
    fn log_event(&mut self, event: LoggedEvent) {
        let line = EventLine { at_us: clock::now().0, event };
        self.tally.take(&line);
        self.log.write(&line);
        self.report(StudyReport::Event { line, examples: self.tally.examples() });
    }

    fn report(&self, report: StudyReport) {
        if let Some(study) = &self.study {
            study.send(report);
        }
    }

    fn handle(&mut self, event: Event) {
        let mut effects = std::mem::take(&mut self.effects);
        self.core.handle(clock::now(), event, &mut effects);
        effects.drain(..).for_each(|effect| self.act(effect));
        self.effects = effects;
    }

    fn act(&mut self, effect: Effect) {
        match effect {
            Effect::Order { shard, order } => self.order(shard, order),
            Effect::Placed(placed) => {
                let written = self.place(&placed);
                self.handle(Event::Placed(written.map(|()| placed)));
            }
            Effect::Replicated { shard, standby } => {
                tracing::info!(%shard, %standby, "the standby is in sync");
                self.log_event(LoggedEvent::Replicated { shard, server: standby });
            }
            Effect::Send { session, body } => self.send(session, body),
            Effect::Membership { worker, what } => {
                tracing::info!(%worker, what, membership = self.core.membership().0, "membership");
                self.log_event(LoggedEvent::Membership { worker, what });
            }
            Effect::Metrics { worker, step, metrics } => {
                let metrics = metrics.into_iter().collect();
                self.log_event(LoggedEvent::Metrics { worker, step, metrics });
            }
            Effect::Rejection { worker, client, step, why } => {
                tracing::info!(%worker, %client, %step, why, "rejected an update");
                self.log_event(LoggedEvent::Rejection { worker, client, step, why });
            }
            Effect::Sites(sites) => self.log_event(LoggedEvent::Sites { sites }),
            Effect::Validation { worker, validation } => {
                self.log_event(LoggedEvent::Validation { worker, validation })
            }
            Effect::Validated { mean, sites, has_quorum } => {
                self.log_event(LoggedEvent::Validated { sites, has_quorum, mean })
            }
            Effect::Readiness(readiness) => self.report(StudyReport::Readiness(readiness)),
            Effect::Started => self.log_event(LoggedEvent::Started),
            Effect::Members { membership, members, moved } => {
                // The decision must be durable before the shards are told, whose orders come after this
                // effect.
                self.undecided.clear();
                if let Err(error) = self.decisions.membership(clock::now(), membership, &members) {
                    tracing::error!(%error, "could not record a membership change");
                    self.undecided = format!("{DECISIONS_FILE} cannot be written: {error}");
                }
                let (members, incarnations) = members.iter().map(|m| (m.worker, m.incarnation)).unzip();
                let (moved_clients, moved_to) = moved.iter().map(|t| (t.client, t.worker)).unzip();
                self.log_event(LoggedEvent::Term {
                    membership,
                    members,
                    incarnations,
                    moved_clients,
                    moved_to,
                });
            }
            Effect::CheckpointCut { .. } => {
                self.at_cut = AtCut { decided: self.tally.clone(), settled: self.at_restart_point.clone() };
            }
            Effect::KeepCheckpoint(complete) => self.keep(*complete),
            Effect::Checkpointed { number, failure } => {
                self.log_event(match failure {
                    None => {
                        tracing::info!(number, "checkpoint saved");
                        LoggedEvent::Checkpoint { number }
                    }
                    Some(reason) => {
                        tracing::warn!(number, why = reason, "checkpoint failed");
                        LoggedEvent::NoCheckpoint { number, reason }
                    }
                });
            }
            Effect::RollBack { why, keeps } => {
                match keeps {
                    true => {
                        tracing::warn!(why, "failing over to the remaining replicas");
                        self.log_event(LoggedEvent::Interrupted { reason: why });
                    }
                    false => {
                        tracing::warn!(why, "rolling back to the last checkpoint");
                        self.log_event(LoggedEvent::RolledBack { reason: why });
                    }
                }
                let counted = || Counted { tally: self.tally.clone(), logged: self.logged.clone() };
                self.hand_over(LineageEnd::RollBack(keeps.then(|| Box::new(counted()))));
            }
            Effect::Redefine(plan) => self.hand_over(LineageEnd::Redefine(plan)),
            Effect::Dealt { step, tasks } => self.log_event(LoggedEvent::Dealt(round_of(step, &tasks))),
            Effect::Opened { step, tasks } => self.log_event(LoggedEvent::Opened(round_of(step, &tasks))),
            Effect::Dropped { step, client } => self.log_event(LoggedEvent::Dropped { step, client }),
            Effect::Closed { step, cohort } => {
                let round = RoundRecord::new(step, cohort.iter().map(|entry| (entry.client, entry.worker)));
                let is_abandoned = cohort.is_empty();
                self.log_event(if is_abandoned {
                    LoggedEvent::Abandoned(round)
                } else {
                    LoggedEvent::Closed(round)
                });
                if self.plan.cluster.replicas > 0 {
                    // A restarted coordinator counts by the log.
                    self.log.flush();
                }
            }
            Effect::Store => {
                let result = self.store();
                self.handle(Event::Stored(result));
            }
            Effect::End(stop) => {
                let reason = match &stop {
                    Stop::Completed => COMPLETED.to_owned(),
                    Stop::Failed { reason, .. } => reason.clone(),
                };
                self.end_telemetry();
                self.log_event(LoggedEvent::Ended { reason });
                // That of a complete run is written with its result.
                if stop != Stop::Completed
                    && let Err(error) = self.write_summary(&stop)
                {
                    tracing::error!(%error, "could not write the summary");
                }
                self.log.flush();
                self.log.take_shortened(true);
                // Sessions end when their senders are dropped, after their last message.
                self.sessions.clear();
                if let Some(ended) = self.ended.take() {
                    let _ = ended.send(LineageEnd::Stop(stop));
                }
            }
        }
    }

    fn order(&mut self, shard: ShardId, order: Order) {
        match self.core.primary(shard) {
            ServerId(0) => match self.links.get(&shard) {
                Some(link) => link.order(order),
                None => self.early.push((shard, order)),
            },
            server => match self.core.session_of(server) {
                Some(session) => self.send(session, Body::Order { shard, order }),
                None => {
                    tracing::error!(%shard, %server, "dropping an order for a shard whose server is not connected")
                }
            },
        }
    }

    /// Writes down the replica placement, before any server is told.
    fn place(&mut self, placed: &Placed) -> Result<(), String> {
        if let Err(error) = self.decisions.placed(clock::now(), placed) {
            let why = format!("{DECISIONS_FILE} cannot be written: {error}");
            tracing::warn!("the shard placement is on hold: {why}");
            return Err(why);
        }
        if placed.from.iter().any(Option::is_some) {
            let (primaries, standbys) =
                placed.placement.iter().map(|replicas| (replicas.primary, replicas.standby)).unzip();
            self.log_event(LoggedEvent::WentOn { lineage: placed.lineage, primaries, standbys });
            self.log.flush();
        }
        if self.placement.set(placed.placement.clone()).is_err() {
            // Servers are told of this placement in the next lineage.
            return Ok(());
        }
        let begins = with_logged(self.core.begins(), &self.told, &self.plan);
        let addresses = self.core.addresses();
        let _ = self.settle.try_send(PlacedShards { placement: placed.placement.clone(), begins, addresses });
        Ok(())
    }

    fn shorten_log(&mut self) {
        self.log.take_shortened(false);
        if self.log.is_long() {
            let counted = Counted { tally: self.tally.clone(), logged: self.logged.clone() };
            self.log_event(counted.event());
            self.log.shorten();
        }
    }

    /// Tells those who watch the run which of its logs cannot be written.
    fn tell_unwritten(&mut self) {
        let unwritten = if self.undecided.is_empty() { self.log.failure() } else { &self.undecided };
        if *unwritten != self.unwritten {
            self.unwritten = unwritten.to_owned();
            self.handle(Event::Unwritten(self.unwritten.clone()));
        }
    }

    /// Tells shards which of their records are durable in the log, so that they can forget them.
    fn tell_logged(&mut self) {
        let is_due = self.plan.cluster.replicas > 0 && self.told_at.elapsed() >= LOGGED_EVERY;
        if !is_due || self.told == self.logged || self.ended.is_none() {
            return;
        }
        self.told_at = Instant::now();
        if !self.log.sync() {
            return;
        }
        for (&shard, &records) in &self.logged.clone() {
            if self.told.insert(shard, records) != Some(records) {
                self.order(shard, Order::Logged { records });
            }
        }
    }

    /// Writes the manifest of a checkpoint, since every shard's part is stored.
    fn keep(&mut self, Complete { number, parts, state }: Complete) {
        let parts: Result<Vec<WrittenPart>, _> =
            parts.iter().map(|part| serde_json::from_str(part)).collect();
        let to_itself = self.to_itself.clone();
        let done = Box::new(move |kept| {
            let _ = to_itself.send(Input::Event(Event::CheckpointKept { number, kept }));
        });
        let parts = match parts {
            Ok(parts) => parts,
            Err(error) => {
                let why = format!("could not parse a shard's description of its checkpoint file: {error}");
                self.handle(Event::CheckpointKept { number, kept: Err(why) });
                return;
            }
        };
        let (files, shards): (Vec<_>, Vec<_>) = parts.into_iter().map(|p| (p.file, p.state)).unzip();
        let first = shards.first().cloned().unwrap_or_default();
        let AtCut { decided, settled } = std::mem::take(&mut self.at_cut);
        let tally = serde_json::to_value(settled.with_decisions_of(&decided)).unwrap_or_default();
        let rounds = state.rounds;
        let remembered = ManifestState { run: state, shards, tally };
        let manifest = Manifest {
            number,
            run: self.run.to_string(),
            lineage: u64::from(self.core.lineage().0),
            at_us: clock::now().0,
            plan: self.plan.to_text(),
            examples: first.examples.0,
            steps: first.steps(),
            rounds,
            files,
            state: serde_json::to_value(remembered).expect("what is remembered can be written as JSON"),
        };
        self.checkpoints.checkpoint_writer.manifest(
            manifest,
            self.plan.checkpoints.keep,
            self.log.for_sync(),
            done,
        );
    }

    fn send(&mut self, session: SessionId, mut body: Body) {
        let Some(Session { outgoing, connection, is_welcome, .. }) = self.sessions.get_mut(&session) else {
            return;
        };
        *is_welcome |= matches!(body, Body::Welcome(_));
        if let (Body::Welcome(welcome), Role::Server(_)) = (&mut body, connection.peer()) {
            welcome.checkpoints.clone_from(&self.checkpoints.location);
            welcome.begins = with_logged(welcome.begins.clone(), &self.told, &self.plan);
        }
        let worker = if let Role::Worker(worker) = connection.peer() { worker } else { WorkerId(0) };
        let envelope = Envelope {
            run: self.run,
            lineage: self.core.lineage(),
            membership: self.core.membership(),
            worker,
            incarnation: self.core.incarnation(worker),
        };
        if let Err(error) = outgoing.try_send((envelope, body)) {
            tracing::warn!(peer = %connection.peer(), %error, "closing a connection whose peer is not reading messages");
            connection.close(1, "messages were not read");
            self.sessions.remove(&session);
        }
    }

    /// Writes the result. The model comes last, since a run that has one is complete.
    fn store(&mut self) -> Result<(), String> {
        self.write_summary(&Stop::Completed).map_err(|error| error.to_string())?;
        let (model, results) = (Arc::clone(&self.final_model), self.results.clone());
        let (done, written) = crossbeam::channel::bounded(1);
        std::thread::spawn(move || done.send(model.finish(&results)));
        // A large model takes longer to write than the other processes wait for a silent coordinator.
        loop {
            match written.recv_timeout(ALIVE_EVERY) {
                Ok(written) => break written.map_err(|error| format!("{error:#}"))?,
                Err(RecvTimeoutError::Timeout) => self.broadcast(&Body::Alive, |_| true),
                Err(RecvTimeoutError::Disconnected) => {
                    panic!("the thread that writes the model has panicked")
                }
            }
        }
        self.results.clear();
        Ok(())
    }

    fn write_summary(&self, stop: &Stop) -> std::io::Result<()> {
        let reports: Vec<_> = self.core.worker_reports().collect();
        let summary = self.tally.summary(&self.plan, self.run, stop, &self.core.status(), &reports);
        self.directory.write_summary(&summary)
    }
}

fn round_of(step: Step, tasks: &[Task]) -> RoundRecord {
    RoundRecord::new(step, tasks.iter().map(|task| (task.client, task.worker)))
}

fn with_logged(begins: Begins, logged: &BTreeMap<ShardId, u64>, plan: &Plan) -> Begins {
    let of = |shard| logged.get(&ShardId(shard)).copied().unwrap_or_default();
    match begins {
        Begins::Copies { .. } => Begins::Copies { logged: (0..plan.cluster.shards()).map(of).collect() },
        begins => begins,
    }
}
