//! Drives the coordinator core on a dedicated thread, sending its commands and logging its decisions.

mod aggregation;
mod effects;
mod privacy;
mod saving;
mod simulation;
mod telemetry;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use tokio::sync::{mpsc, oneshot};
use windlass_common::ids::{RunId, ServerId, ShardId, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::records::{Event as LoggedEvent, EventLine};
use windlass_common::wire::{
    Body, Envelope, InitialState, Report, ServerMeter, SettledPushRecord, ShardCommand,
};
use windlass_ps_core::SessionId;
use windlass_ps_core::coordinator::{Coordinator, Effect, Event, LineagePlacement};
use windlass_ps_core::shard::Event as ShardEvent;
use windlass_ps_core::store::SharedSlice;
use windlass_transport::{Connection, Role};

use crate::aggregator::AggregatorThread;
use crate::checkpoint::writer::CheckpointWriter;
use crate::clock;
use crate::connections::meter::Meters;
use crate::connections::push_payload::Gradient;
use crate::coordinator::aggregator_link::AggregatorLink;
use crate::coordinator::curve::CurveAccumulator;
use crate::coordinator::decisions::{DECISIONS_FILE, DecisionLog};
use crate::coordinator::evaluation_points::EvaluationPoints;
use crate::coordinator::event_log::EventLog;
use crate::coordinator::final_model::FinalModel;
use crate::coordinator::gate::Gate;
use crate::coordinator::message::{
    CoordinatorInput, LineageEnd, OutgoingMessage, PlacedShards, SharedPlacement,
};
use crate::coordinator::profiles::ProfileCollector;
use crate::coordinator::run_counters::RunCounters;
use crate::coordinator::start::LineageStart;
use crate::coordinator::study_link::{StudyReport, StudyReporter};
use crate::coordinator::summary::RunTally;
use crate::coordinator::traffic_readings::TrafficReadings;
use crate::run::directory::RunDirectory;
use crate::shard::ShardHandle;
use crate::shard::message::ReplyNote;

/// How often the coordinator checks its timeouts and flushes the event log.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between event log syncs in a run with standbys. After each sync, shards are notified of which
/// records are durable.
const LOG_SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between the coordinator's keepalive messages to servers and workers.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// The coordinator thread's state for one control stream.
struct ControlSession {
    /// The queue of messages to send to the peer.
    outgoing: mpsc::Sender<OutgoingMessage>,
    connection: Connection,
    /// Whether the peer has been admitted to the run with a `Welcome` message.
    is_admitted: bool,
    /// Whether the peer has subscribed to timing profiles.
    wants_profiles: bool,
}

/// Starts the coordinator thread. It receives messages on `inputs`, and reports on `ended` how this lineage
/// ended.
///
/// # Errors
/// If the thread cannot be spawned, or the event log cannot be opened for writing.
pub(crate) fn spawn(
    plan: Plan,
    start: LineageStart,
    (directory, final_model): (RunDirectory, Arc<FinalModel>),
    (checkpoint_writer, checkpoint_location): (CheckpointWriter, String),
    (meters, study, aggregator): (Arc<Meters>, Option<StudyReporter>, Option<AggregatorThread>),
    (input_sender, inputs): (Sender<CoordinatorInput>, Receiver<CoordinatorInput>),
    (placement_sender, placement, ended): (
        mpsc::Sender<PlacedShards>,
        SharedPlacement,
        oneshot::Sender<LineageEnd>,
    ),
) -> std::io::Result<JoinHandle<()>> {
    let LineageStart { run, lineage, restore, counters, decisions, aggregator_state } = start;
    let now = clock::now();
    let mut log = EventLog::open(&directory, plan.log, restore.is_some())?;
    let core = match restore {
        Some(restore) => {
            if restore.previous_placement.is_none() {
                let (checkpoint, examples) = (restore.checkpoint, Some(counters.tally.examples()));
                log.write(&EventLine {
                    at_us: now.0,
                    event: LoggedEvent::Restored { lineage, checkpoint, examples },
                });
                if plan.cluster.replicas > 0 {
                    // Log the counters, because a failover recounts from here and the checkpoint may have
                    // been deleted by then.
                    log.write(&EventLine { at_us: now.0, event: counters.to_event() });
                }
            }
            // Sync first: shards are about to learn which records the log holds, and a restarted coordinator
            // rebuilds its counters from the log.
            log.sync();
            Coordinator::restored(plan.clone(), lineage, restore, now)
        }
        None => Coordinator::new(plan.clone(), now),
    };
    let RunCounters { mut tally, logged } = counters;
    tally.reset_open_round();
    let thread = CoordinatorThread {
        at_restart_point: tally.clone(),
        tally,
        acknowledged_records: logged.clone(),
        last_log_sync: Instant::now(),
        logged,
        placement_sender,
        placement,
        local_shards: BTreeMap::new(),
        pending_commands: Vec::new(),
        at_cut: TalliesAtCut::default(),
        gate: plan.is_simulated().then(|| Gate::new(&plan, now)),
        shard_events: VecDeque::new(),
        plan,
        run,
        core,
        directory,
        log,
        decisions,
        checkpoint_writer,
        checkpoint_location,
        input_sender,
        sessions: HashMap::new(),
        final_model,
        final_parameters: BTreeMap::new(),
        effects: Vec::new(),
        decision_log_error: String::new(),
        reported_log_error: String::new(),
        meters,
        study,
        aggregator: AggregatorLink {
            thread: aggregator,
            state: aggregator_state,
            ..AggregatorLink::default()
        },
        profiles: ProfileCollector::default(),
        curve: CurveAccumulator::default(),
        last_progress: None,
        evaluation_points: EvaluationPoints::default(),
        traffic: TrafficReadings::default(),
        next_keepalive: Instant::now() + KEEPALIVE_INTERVAL,
        end_sender: Some(ended),
    };
    std::thread::Builder::new().name("coordinator".into()).spawn(move || thread.run(&inputs))
}

/// The run's statistics at the cut of the checkpoint in progress. `decided` counts the coordinator's
/// decisions up to the cut, and `settled` counts the pushes settled on shard 0.
#[derive(Default)]
struct TalliesAtCut {
    /// The statistics when the coordinator ordered the cut.
    decided: RunTally,
    /// The statistics when shard 0 captured its part, or at the restart point of an averaging run.
    settled: RunTally,
}

struct CoordinatorThread {
    plan: Plan,
    run: RunId,
    /// The state machine that makes the decisions, without performing I/O.
    core: Coordinator,
    directory: RunDirectory,
    /// The run's event log.
    log: EventLog,
    /// The write-ahead log of lineages, membership changes and placements.
    decisions: DecisionLog,
    checkpoint_writer: CheckpointWriter,
    /// The location that the checkpoint writer writes to.
    checkpoint_location: String,
    /// The sender through which the checkpoint writer reports back to this thread.
    input_sender: Sender<CoordinatorInput>,
    /// The cumulative statistics from which the run's summary is built.
    tally: RunTally,
    /// The statistics to save with the checkpoint in progress.
    at_cut: TalliesAtCut,
    /// The statistics at the last restart point of an averaging run, which is the state that its checkpoints
    /// save.
    at_restart_point: RunTally,
    /// The open control streams of workers, servers and observers.
    sessions: HashMap<SessionId, ControlSession>,
    /// The shards in this process. Commands for a shard that has not started yet wait in `pending_commands`.
    local_shards: BTreeMap<ShardId, ShardHandle>,
    /// The commands for local shards that have not started yet.
    pending_commands: Vec<(ShardId, ShardCommand)>,
    /// Holds the workers' requests, if the run is simulated.
    gate: Option<Gate>,
    /// The events that the shard of a simulated run has yet to handle.
    shard_events: VecDeque<ShardEvent<Gradient>>,
    /// Sends the replica placement to the task that starts the shards.
    placement_sender: mpsc::Sender<PlacedShards>,
    /// The primary and standby server of each shard, shared with the control streams.
    placement: SharedPlacement,
    /// The number of each shard's last record in the event log. `acknowledged_records` has the last one
    /// confirmed to the shard.
    logged: BTreeMap<ShardId, u64>,
    /// For each shard, the number of the last push record confirmed to it as durable.
    acknowledged_records: BTreeMap<ShardId, u64>,
    last_log_sync: Instant,
    final_model: Arc<FinalModel>,
    /// The final parameters of the shards of this process.
    final_parameters: BTreeMap<ShardId, Vec<SharedSlice>>,
    /// A reusable buffer for the effects that `core` produces.
    effects: Vec<Effect>,
    /// The error from logging the last membership decision, or an empty string if that succeeded.
    decision_log_error: String,
    /// The log write error that was last reported to observers.
    reported_log_error: String,
    /// The measurements of the shards in this process.
    meters: Arc<Meters>,
    /// Sends reports to the program that hosts the study, if there is one.
    study: Option<StudyReporter>,
    aggregator: AggregatorLink,
    /// The newest timing profile of each worker, shard and standby.
    profiles: ProfileCollector,
    /// Accumulates loss and staleness for the next point of the training curves.
    curve: CurveAccumulator,
    /// When the progress was last printed.
    last_progress: Option<Instant>,
    /// The evaluation points that some shards have reached, but not yet all.
    evaluation_points: EvaluationPoints,
    traffic: TrafficReadings,
    next_keepalive: Instant,
    /// Reports how this lineage ended. `None` once it has ended.
    end_sender: Option<oneshot::Sender<LineageEnd>>,
}

impl CoordinatorThread {
    fn run(mut self, inputs: &Receiver<CoordinatorInput>) {
        let mut next_tick = Instant::now() + TICK_INTERVAL;
        self.enforce_budget();
        while self.end_sender.is_some() {
            self.supply_sample();
            self.advance_traffic_reading();
            let next_reading = self.traffic.due(Instant::now()).unwrap_or(next_tick);
            match inputs.recv_deadline(next_tick.min(next_reading).min(self.deadline(next_tick))) {
                // The host of a study is stopping. The connections that it closes must not count as sites that have
                // left, or the open round would close without them.
                _ if self.study.is_some()
                    && self.end_sender.as_ref().is_some_and(oneshot::Sender::is_closed) =>
                {
                    return self.log.flush();
                }
                Ok(input) => self.handle_input(input),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.advance_simulation();
            let now = Instant::now();
            if now >= next_tick || now >= self.deadline(next_tick) {
                next_tick = now + TICK_INTERVAL;
                self.handle_event(Event::Tick);
                self.gate.iter_mut().for_each(|gate| gate.clock.repeat_polls_if_stalled());
                if self.end_sender.is_some() {
                    self.tick_telemetry();
                }
                self.log.flush();
                self.compact_log();
                self.report_log_errors();
                self.acknowledge_logged_records();
                self.advance_simulation();
            }
            if now >= self.next_keepalive {
                self.next_keepalive = now + KEEPALIVE_INTERVAL;
                self.send_keepalive();
            }
        }
    }

    /// Returns when the core needs its next tick, or `fallback` if it has no deadline.
    fn deadline(&self, fallback: Instant) -> Instant {
        let Some(deadline) = self.core.deadline() else { return fallback };
        Instant::now() + Duration::from_micros(deadline.0.saturating_sub(clock::now().0))
    }

    /// Ends this lineage, and makes every process join the next.
    fn end_lineage(&mut self, end: LineageEnd) {
        self.log.flush();
        self.log.finish_compaction(true);
        for (_, session) in self.sessions.drain() {
            session.connection.close(0, end.reason());
        }
        if let Some(ended) = self.end_sender.take() {
            let _ = ended.send(end);
        }
    }

    fn handle_input(&mut self, input: CoordinatorInput) {
        match input {
            CoordinatorInput::Attach { session, outgoing, connection } => {
                let attached =
                    ControlSession { outgoing, connection, is_admitted: false, wants_profiles: false };
                self.sessions.insert(session, attached);
            }
            CoordinatorInput::Send { session, body } => self.send(session, body),
            CoordinatorInput::SubscribeProfiles(session) => {
                self.sessions.entry(session).and_modify(|session| session.wants_profiles = true);
                self.next_keepalive = Instant::now();
            }
            CoordinatorInput::Profiles(profiles) => self.record_profiles(profiles),
            CoordinatorInput::Overruns(overruns) => {
                self.tally.step_time += overruns;
                self.end_if_measured();
            }
            CoordinatorInput::Held { worker, stamp, input } => self.hold(worker, stamp, input),
            CoordinatorInput::Replied { session, note } => {
                if let Some(gate) = &mut self.gate {
                    gate.note_reply(session, note);
                }
            }
            // These depend on the real clock.
            CoordinatorInput::ReadTraffic | CoordinatorInput::Event(Event::ServerMetrics { .. })
                if self.gate.is_some() => {}
            CoordinatorInput::Milestone(worker, milestone) => {
                self.log_event(LoggedEvent::Milestone { worker, milestone });
                self.traffic.request();
            }
            CoordinatorInput::ReadTraffic => self.traffic.request(),
            CoordinatorInput::TrafficRead { session, meter } => self.traffic.add(session, &meter),
            CoordinatorInput::Event(Event::Report {
                shard,
                report: Report::EvaluationPoint { point, at_us, meter },
            }) => {
                self.log_evaluation_point(shard, point, at_us, self.gate.as_ref().map_or(meter, Gate::meter));
            }
            CoordinatorInput::Event(event) => {
                if let Some(event) = self.order_membership(event) {
                    self.handle_peer_event(event);
                }
            }
            CoordinatorInput::FinalParameters { shard, report, values, tables } => {
                self.final_model.tables.lock().add_local(shard, &tables);
                if let Report::Final { partial, .. } = report {
                    self.tally.add_partial_pushes(partial);
                }
                self.final_parameters.insert(shard, values);
                self.handle_event(Event::Report { shard, report });
            }
            CoordinatorInput::Export { shard, what, pieces } => {
                if let Some(study) = &mut self.study {
                    study.add_part(&self.plan, shard, what, pieces);
                }
            }
            CoordinatorInput::RoundPart { shard, part } => self.add_round_part(shard, part),
            CoordinatorInput::Release { round, sum, done } => {
                drop(done.send(self.record_release(round, sum)));
                self.enforce_budget();
            }
            CoordinatorInput::Aggregated { result, state } => self.on_aggregated(result, state),
            CoordinatorInput::LocalShard { shard, handle } => {
                for (_, command) in self.pending_commands.extract_if(.., |(target, _)| *target == shard) {
                    handle.send_command(command);
                }
                self.local_shards.insert(shard, handle);
            }
        }
    }

    /// Updates the logs and statistics with an event from a peer or a shard, and passes it to the core.
    fn handle_peer_event(&mut self, event: Event) {
        if let Event::Report { shard, report: Report::Records(records) } = &event {
            self.log_push_records(*shard, records);
        }
        match &event {
            Event::Report { shard: ShardId(0), report: Report::CheckpointTaken { .. } }
                if !self.plan.is_averaging() =>
            {
                self.at_cut.settled = self.tally.clone();
            }
            Event::ServerMetrics { meter, .. } => self.tally.measured.add_meter(meter),
            Event::Report { report: Report::RestartPoint { .. }, .. } => {
                self.at_restart_point = self.tally.clone();
            }
            _ => {}
        }
        let lost = if let Event::SessionLost { session, .. } = &event { Some(*session) } else { None };
        self.handle_event(event);
        if let Some(session) = lost {
            self.traffic.on_session_lost(session);
            self.sessions.remove(&session);
        }
    }

    /// The traffic of this server so far.
    fn meter(&self) -> ServerMeter {
        self.gate.as_ref().map_or_else(|| self.meters.total(), Gate::meter)
    }

    fn log_push_records(&mut self, shard: ShardId, records: &[SettledPushRecord]) {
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
            let line = EventLine::from_push(shard, record);
            self.tally.record(&line);
            self.log.write(&line);
        }
    }

    /// Logs an event, adds it to the statistics, and reports it to the study's host, if any.
    fn log_event(&mut self, event: LoggedEvent) {
        let line = EventLine { at_us: self.log_time().0, event };
        self.tally.record(&line);
        self.log.write(&line);
        self.report_to_study(StudyReport::Event { line, examples: self.tally.examples() });
    }

    fn counters(&self) -> RunCounters {
        RunCounters { tally: self.tally.clone(), logged: self.logged.clone() }
    }

    fn report_to_study(&self, report: StudyReport) {
        if let Some(study) = &self.study {
            study.send(report);
        }
    }

    fn handle_event(&mut self, event: Event) {
        let mut effects = std::mem::take(&mut self.effects);
        self.core.handle(clock::now(), event, &mut effects);
        effects.drain(..).for_each(|effect| self.execute_effect(effect));
        self.effects = effects;
    }

    fn send_command(&mut self, shard: ShardId, command: ShardCommand) {
        match self.core.primary(shard) {
            _ if self.gate.is_some() => self.shard_events.push_back(ShardEvent::Command(command)),
            ServerId(0) => match self.local_shards.get(&shard) {
                Some(handle) => handle.send_command(command),
                None => self.pending_commands.push((shard, command)),
            },
            server => match self.core.session_of(server) {
                Some(session) => self.send(session, Body::Command { shard, command }),
                None => {
                    tracing::error!(%shard, %server, "dropping a command for a shard whose server is not connected")
                }
            },
        }
    }

    /// Persists the replica placement before it is announced to any server.
    fn commit_placement(&mut self, placed: &LineagePlacement) -> Result<(), String> {
        if let Err(error) = self.decisions.record_placement(clock::now(), placed) {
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
            // Servers receive this placement in the next lineage.
            return Ok(());
        }
        let initial_state =
            with_logged_records(self.core.initial_state(), &self.acknowledged_records, &self.plan);
        let addresses = self.core.addresses();
        let _ = self.placement_sender.try_send(PlacedShards {
            placement: placed.placement.clone(),
            initial_state,
            addresses,
        });
        Ok(())
    }

    fn compact_log(&mut self) {
        self.log.finish_compaction(false);
        if self.log.needs_compaction() {
            self.log_event(self.counters().to_event());
            self.log.start_compaction();
        }
    }

    /// Notifies observers when a log becomes unwritable or recovers.
    fn report_log_errors(&mut self) {
        let error =
            if self.decision_log_error.is_empty() { self.log.failure() } else { &self.decision_log_error };
        if *error != self.reported_log_error {
            self.reported_log_error = error.to_owned();
            self.handle_event(Event::LogWriteError(self.reported_log_error.clone()));
        }
    }

    /// Notifies shards of which of their records are durable in the log, so that they can discard them.
    fn acknowledge_logged_records(&mut self) {
        let is_due = self.plan.cluster.replicas > 0 && self.last_log_sync.elapsed() >= LOG_SYNC_INTERVAL;
        if !is_due || self.acknowledged_records == self.logged || self.end_sender.is_none() {
            return;
        }
        self.last_log_sync = Instant::now();
        if !self.log.sync() {
            return;
        }
        for (&shard, &records) in &self.logged.clone() {
            if self.acknowledged_records.insert(shard, records) != Some(records) {
                self.send_command(shard, ShardCommand::Logged { records });
            }
        }
    }

    fn send(&mut self, session: SessionId, mut body: Body) {
        if let (Some(gate), Body::Answer { .. }) = (&mut self.gate, &body) {
            gate.note_reply(session, ReplyNote::Last { bytes: 0, is_payload: false });
        }
        let Some(ControlSession { outgoing, connection, is_admitted, .. }) = self.sessions.get_mut(&session)
        else {
            return;
        };
        *is_admitted |= matches!(body, Body::Welcome(_));
        if let (Body::Welcome(welcome), Role::Server(_)) = (&mut body, connection.peer()) {
            welcome.checkpoints.clone_from(&self.checkpoint_location);
            welcome.initial_state =
                with_logged_records(welcome.initial_state.clone(), &self.acknowledged_records, &self.plan);
        }
        if let Body::Status(status) = &mut body {
            self.tally.measured.complete(status);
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
}

fn with_logged_records(begins: InitialState, logged: &BTreeMap<ShardId, u64>, plan: &Plan) -> InitialState {
    let last_logged = |shard| logged.get(&ShardId(shard)).copied().unwrap_or_default();
    match begins {
        InitialState::Copies { .. } => {
            InitialState::Copies { logged: (0..plan.cluster.shards()).map(last_logged).collect() }
        }
        begins => begins,
    }
}
