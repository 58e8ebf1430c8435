//! Decides which workers take part in a run, when steps close on all shards, and when the run ends.
//!
//! `Coordinator` is a state machine that performs no I/O. The shell passes it each `Event` with the current
//! time, and executes the `Effect`s that it produces. A run moves through the phases `Gathering`, `Training`
//! and `Finishing`, and ends as `Done` or `Failed`.
//!
//! When the coordinator closes a step, it sends the same cohort to every shard, so all shards apply the same
//! pushes. Each coordinator serves exactly one lineage. After a rollback or failover, the shell creates a new
//! coordinator from a `RestorePoint`, and every process rejoins.

mod attendance;
mod averaging;
mod checkpoints;
mod completion;
mod departures;
mod epochs;
mod event;
mod explain;
mod federated;
mod flushes;
mod members;
mod observers;
mod posts;
mod process_group;
mod progress;
mod publishing;
mod replica_placement;
mod rounds;
mod stages;
mod start;
mod status;
mod step_tracker;

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::cohort::ClientAssignment;
use windlass_common::exit::FailureKind;
use windlass_common::ids::{
    ClientId, Incarnation, Lineage, MembershipVersion, ServerId, ShardId, Stage, Step, WorkerId,
};
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{
    Body, CohortEntry, Phase, Report, ResumePoint, ShardCommand, StopReason, Welcome, WorkerReport,
};

pub use averaging::ROLLBACK_DELAY_MAX_S;
pub use checkpoints::{
    CHECKPOINT_CUT_TIMEOUT_S, CHECKPOINT_INTERVAL_FACTOR, CHECKPOINT_RETRY_S, CheckpointParts, RunState,
};
pub use event::{Effect, Event};
pub use federated::{
    Aggregated, CombinerReadiness, GlobalModel, STUDY_RESIDUAL_TIMEOUT_S, StudySize, waiting_for_sites,
};
pub use replica_placement::{FAILOVER_JOIN_TIMEOUT_S, PLACEMENT_RETRY_S, ReplicaInfo};
pub use windlass_common::records::LineagePlacement;

use crate::coordinator::attendance::Attendance;
use crate::coordinator::averaging::RestartPointTracker;
use crate::coordinator::checkpoints::CheckpointScheduler;
use crate::coordinator::completion::Completion;
use crate::coordinator::federated::FederationState;
use crate::coordinator::flushes::FlushTracker;
use crate::coordinator::members::Worker;
use crate::coordinator::observers::Observers;
use crate::coordinator::posts::PostStore;
use crate::coordinator::progress::ProgressTracker;
use crate::coordinator::replica_placement::ReplicaPlacement;
use crate::coordinator::rounds::Rounds;
use crate::coordinator::stages::StageTracker;
use crate::coordinator::start::Startup;
use crate::coordinator::status::ShardReports;
use crate::coordinator::step_tracker::StepTracker;
use crate::rules::{self, RejoinRule};
use crate::shard::ShardState;
use crate::{SessionId, Time};

/// The maximum number of observers that may be connected at the same time.
pub const OBSERVERS_MAX: usize = 64;
/// After a worker leaves because training has reached its goal, the shards must confirm within this many
/// seconds that the goal was reached.
pub const FINISH_CONFIRMATION_TIMEOUT_S: u64 = 10;
/// The timeout in seconds for the shards to deliver the final parameters. It restarts whenever a piece
/// arrives.
pub const RESULT_TIMEOUT_S: u64 = 120;
/// The number of seconds between attempts to write the final model.
pub const RESULT_SAVE_RETRY_S: u64 = 1;
/// The timeout in seconds for a step to close, counted from when a pull is blocked only by that. If the held
/// pushes are not complete by then, they never will be, and the step is abandoned.
pub const STEP_CLOSE_TIMEOUT_S: u64 = 3;
/// The number of seconds between the startup notices that inform connected workers of what the run is still
/// waiting for.
pub const STARTUP_NOTICE_INTERVAL_S: u64 = 2;

/// The state machine that makes run-wide decisions about membership, steps, checkpoints and recovery.
#[derive(Debug)]
pub struct Coordinator {
    plan: Plan,
    /// The number of times that the run has been restored.
    lineage: Lineage,
    /// The state to resume from, or `None` for a new run.
    restore: Option<RestorePoint>,
    phase: Phase,
    /// The version of the set of workers, which increases with every change.
    membership: MembershipVersion,
    /// The time of the last event.
    now: Time,
    /// The timers for processes to join and load their data.
    startup: Startup,
    servers: BTreeMap<ServerId, Server>,
    /// The primary and standby server of each shard.
    placement: ReplicaPlacement,
    workers: BTreeMap<WorkerId, Worker>,
    attendance: Attendance,
    /// The handling of a worker's unfinished pushes when it leaves or rejoins.
    rejoin_rule: RejoinRule,
    /// The worker that trains each client.
    client_assignment: ClientAssignment,
    /// The connected processes that watch the run without training.
    observers: Observers,
    step_tracker: StepTracker,
    /// The state of the federated rounds. `None` unless the mode is fedavg.
    rounds: Option<Rounds>,
    /// The state that is specific to federations, studies and combiners.
    federated: FederationState,
    /// The run's counts of examples, steps and pushes, and its average loss.
    progress: ProgressTracker,
    shard_reports: ShardReports,
    /// Schedules checkpoints, and tracks the one in progress.
    checkpoints: CheckpointScheduler,
    /// The progress from the end of training to the saved final model.
    completion: Completion,
    /// The reason why this lineage failed, if it has.
    failure: Option<String>,
    /// Whether the run failed because of an error in a worker, which would recur after a restart.
    is_failure_permanent: bool,
    /// The reason why one of the run's logs cannot be written. Empty if there is no error.
    log_write_error: String,
    /// Tracks the current stage, which alternates between training and idle.
    stages: StageTracker,
    /// Tracks which of the coordinator's commands every shard has executed.
    flushes: FlushTracker,
    /// The key-value pairs that each worker has posted.
    posts: PostStore,
    /// The number of publications in this lineage.
    publication_count: u64,
    /// The restart point state of an averaging run. `None` if workers push their updates to the servers
    /// instead.
    averaging: Option<RestartPointTracker>,
    /// The reason for a scheduled rollback, and the time at which it was scheduled.
    pending_rollback: Option<(String, Time)>,
    /// Whether a rank of a process group has reached the end of its script.
    is_rank_exiting: bool,
}

/// The coordinator's record of a connected server.
#[derive(Debug)]
struct Server {
    /// The server's control stream.
    session: SessionId,
    address: String,
    /// The shard replicas that the server holds from earlier lineages.
    copies: Vec<ReplicaInfo>,
}

/// The reason and time of a failure of an operation that will be retried.
#[derive(Debug)]
struct TimedError {
    at: Time,
    reason: String,
}

/// The state from which a run resumes.
#[derive(Clone, Debug, PartialEq)]
pub struct RestorePoint {
    /// The replica placement of the previous lineage, if the run resumes from the servers' replicas.
    pub previous_placement: Option<LineagePlacement>,
    /// The checkpoint to resume from or, in a failover, the latest checkpoint. `None` if there is no
    /// checkpoint.
    pub checkpoint: Option<u64>,
    /// When the checkpoint was written, in microseconds since the Unix epoch, or 0 if unknown.
    pub saved_at_us: u64,
    /// The saved coordinator state.
    pub state: RunState,
    /// The workers that were members when the state was saved.
    pub members: BTreeSet<WorkerId>,
    /// The lowest clock among `members`.
    pub slowest_clock: Step,
    /// The number of the next checkpoint, which is higher than that of any checkpoint ever started.
    pub next_checkpoint: u64,
    /// A human-readable description of any newer checkpoints that are damaged. Empty if there are none.
    pub damaged_checkpoints: String,
    /// The stage of the run.
    pub stage: Stage,
}

impl RestorePoint {
    /// Creates a restore point from a checkpoint. `shards` holds each shard's saved state, including its
    /// records of the workers.
    pub fn new(checkpoint: u64, mut state: RunState, shards: &[ShardState], next: u64) -> Self {
        let mut members = BTreeSet::new();
        // A shard may have learned of a newer incarnation after the coordinator's state was captured.
        for row in shards.iter().flat_map(|shard| &shard.workers) {
            let incarnation = state.incarnations.entry(row.worker).or_default();
            *incarnation = row.incarnation.max(*incarnation);
            if row.member {
                members.insert(row.worker);
            }
        }
        let member_rows =
            shards.first().into_iter().flat_map(|shard| &shard.workers).filter(|row| row.member);
        let slowest_clock = member_rows.map(|row| row.clock).min().unwrap_or_default();
        for shard in shards {
            state.examples = state.examples.max(shard.examples);
        }
        if let Some(first) = shards.first() {
            state.steps = first.steps();
        }
        // Shards that have reached the goal ignore a step that the coordinator still closes.
        if let Some(open) = shards.iter().map(|shard| shard.open).max() {
            state.open = state.open.min(open);
        }
        let checkpoint = Some(checkpoint);
        // A failover may catch the shards in different stages. In that case, no worker has passed the barrier
        // between those stages.
        let stage = shards.iter().map(|shard| shard.stage).min().unwrap_or_default();
        Self { checkpoint, members, slowest_clock, stage, ..Self::from_scratch(state, next) }
    }

    /// Creates a restore point that restarts from the initial parameters, for a run without a complete
    /// checkpoint.
    pub fn from_scratch(state: RunState, next_checkpoint: u64) -> Self {
        Self {
            previous_placement: None,
            checkpoint: None,
            saved_at_us: 0,
            state,
            members: BTreeSet::new(),
            slowest_clock: Step(0),
            next_checkpoint,
            damaged_checkpoints: String::new(),
            stage: Stage(0),
        }
    }

    /// Creates a restore point that resumes from the servers' replicas. Their progress becomes known once the
    /// servers have joined.
    pub fn from_replicas(placed: LineagePlacement, state: RunState, next: u64) -> Self {
        Self { previous_placement: Some(placed), ..Self::from_scratch(state, next) }
    }
}

impl Coordinator {
    /// Creates a coordinator for a new run, which waits for the planned servers and workers.
    pub fn new(plan: Plan, now: Time) -> Self {
        Self::in_lineage(plan, Lineage(0), None, now)
    }

    /// Creates a coordinator that waits for the planned servers and workers, and then resumes a run in a new
    /// lineage.
    pub fn restored(plan: Plan, lineage: Lineage, restore: RestorePoint, now: Time) -> Self {
        Self::in_lineage(plan, lineage, Some(restore), now)
    }

    fn in_lineage(plan: Plan, lineage: Lineage, restore: Option<RestorePoint>, now: Time) -> Self {
        let mut state = restore.as_ref().map(|r| r.state.clone()).unwrap_or_default();
        // A study that has ended continues if it has been given more rounds.
        state.concluded &= plan.study_rounds() <= state.study_rounds;
        let rounds = match &plan.mode {
            Mode::Fedavg(fedavg) => Some(Rounds::new(&plan, fedavg, state.rounds, state.concluded)),
            _ => None,
        };
        let planned: Vec<WorkerId> = plan.cluster.worker_ids().collect();
        let worker = |id: WorkerId| {
            let incarnation = state.incarnations.get(&id).copied().unwrap_or_default();
            (id, Worker::restored(now, incarnation))
        };
        let checkpoints = CheckpointScheduler::new(&plan, lineage, restore.as_ref(), now);
        Self {
            lineage,
            phase: Phase::Gathering,
            membership: state.membership,
            now,
            startup: Startup::new(now),
            servers: BTreeMap::new(),
            placement: ReplicaPlacement::default(),
            workers: plan.cluster.possible_workers().map(worker).collect(),
            attendance: Attendance::default(),
            rejoin_rule: rules::rejoin_rule(&plan),
            client_assignment: plan.hosts(&planned),
            observers: Observers::default(),
            step_tracker: StepTracker::new(&plan, state.open),
            rounds,
            federated: FederationState::new(&plan, &state),
            progress: ProgressTracker::restored(state.examples, state.steps),
            shard_reports: ShardReports::default(),
            stages: StageTracker::new(&plan, restore.as_ref().map_or(Stage(0), |restore| restore.stage)),
            flushes: FlushTracker::new(plan.cluster.shards()),
            posts: PostStore::default(),
            publication_count: 0,
            averaging: RestartPointTracker::new(&plan, &state),
            pending_rollback: None,
            is_rank_exiting: false,
            checkpoints,
            restore,
            completion: Completion::default(),
            failure: None,
            is_failure_permanent: false,
            log_write_error: String::new(),
            plan,
        }
    }

    /// The current lineage, which counts how many times the run has been restored.
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// The current membership version.
    pub fn membership(&self) -> MembershipVersion {
        self.membership
    }

    /// The incarnation of a worker.
    pub fn incarnation(&self, worker: WorkerId) -> Incarnation {
        self.workers.get(&worker).map_or(Incarnation(0), |w| w.incarnation)
    }

    /// The measurements that each worker reported when it left or reached a barrier. They are zero until
    /// then.
    pub fn worker_reports(&self) -> impl Iterator<Item = (WorkerId, WorkerReport)> + '_ {
        self.workers.iter().map(|(&id, w)| (id, w.report))
    }

    /// The time by which the coordinator must be called again, in addition to its regular ticks.
    pub fn deadline(&self) -> Option<Time> {
        self.rounds.as_ref()?.deadline().filter(|_| !self.is_aggregating())
    }

    /// Handles an event, and appends the resulting effects to `out`.
    pub fn handle(&mut self, now: Time, event: Event, out: &mut Vec<Effect>) {
        self.now = now;
        let first_effect = out.len();
        // These events are frequent (the reports come with every push), and cannot complete a barrier or a
        // publication.
        let is_routine = matches!(
            event,
            Event::Heartbeat { .. }
                | Event::Report { report: Report::Arrived { .. } | Report::Records(_), .. }
        );
        match event {
            Event::Roster(sites) => self.on_roster_changed(now, sites, out),
            Event::StatisticsPooled { sites } => self.federated.limit_awaited_sites(sites),
            Event::InstallModel(model) => self.install_global_model(now, &model, out),
            Event::Aggregated { lineage, result } => self.on_aggregated(now, lineage, result, out),
            Event::Sampled(clients) => self.on_sampled(now, clients, out),
            Event::BudgetSpent => self.rounds.iter_mut().for_each(Rounds::conclude),
            Event::WorkerRequest { session, number, question } => {
                self.on_worker_request(session, number, question, out)
            }
            Event::ServerJoined { session, server, address, copies } => {
                self.on_server_joined(session, server, (address, copies), out)
            }
            Event::WorkerJoined { session, worker, process, is_loading } => {
                self.on_worker_joined(now, session, worker, (process, is_loading), out)
            }
            Event::WorkerStarting { session, worker } => self.on_worker_starting(now, session, worker),
            Event::ServerLoading => self.on_server_loading(now),
            Event::WorkerLoaded { session } => self.on_worker_loaded(now, session, out),
            Event::ObserverJoined { session } => self.on_observer_joined(session, self.is_placed(), out),
            Event::WatcherJoined { session } => self.on_observer_joined(session, true, out),
            Event::RankNotice { session, notice } => self.on_rank_notice(session, notice, out),
            Event::WorkerDone { session } => self.on_worker_done(now, session, out),
            Event::WorkerLeft { session, report } => self.on_worker_left(now, session, report, out),
            Event::Heartbeat { session, step, local_steps, traffic } => {
                self.on_heartbeat(now, session, (step, local_steps), traffic, out)
            }
            Event::ResultArriving => self.completion.extend_collection(now),
            Event::Metrics { session, step, local_examples, metrics } => {
                self.on_worker_metrics(session, step, local_examples, metrics, out)
            }
            Event::WorkerExited { session, worker, process, exit_reason } => {
                self.on_worker_exited(now, session, worker, process, &exit_reason, out)
            }
            Event::WorkerWithdrew { session, reason: why } => {
                self.on_worker_withdrew(now, session, &why, out)
            }
            Event::SessionLost { session, reason: why, is_timeout } => {
                self.on_session_lost(now, session, &why, is_timeout, out)
            }
            Event::Abort { session, reason, kind } => self.on_abort(now, session, (reason, kind), out),
            Event::ShutDown { reason } => self.shut_down(now, reason, out),
            Event::ServerShutDown { session, server } => self.on_server_shutdown(now, session, server, out),
            Event::CheckpointRequested { session } => self.on_checkpoint_requested(now, session, out),
            Event::Drain { session, server } => self.drain(session, server, out),
            Event::CheckpointSaved { number, result } => self.on_checkpoint_saved(now, number, result, out),
            Event::ClientDropped { session, client, step } => {
                self.on_client_dropped(now, session, client, step, out)
            }
            Event::NonFiniteUpdate { session, client, step } => {
                self.on_non_finite_update(now, session, (client, step), out)
            }
            Event::EarlyStopRequested { session } => self.on_early_stop_requested(now, session, out),
            Event::Report { shard, report } => self.on_shard_report(now, shard, report, out),
            Event::ServerMetrics { server, meter } => self.progress.record_server_metrics(server, meter),
            Event::PlacementSaved(placed) => self.on_placement_saved(now, placed, out),
            // A run that has failed in the meantime stays failed.
            Event::ResultSaved(Ok(())) if self.phase == Phase::Finishing => {
                self.end(Phase::Done, StopReason::Completed, out)
            }
            Event::ResultSaved(Ok(())) => {}
            Event::ResultSaved(Err(why)) => self.on_result_save_failed(now, why),
            Event::LogWriteError(why) => self.log_write_error = why,
            Event::Tick => self.tick(now, out),
        }
        if !is_routine {
            self.advance(now, out);
        }
        if !is_routine || self.attendance.is_waiting() {
            self.await_missing_workers(now, out);
        }
        self.track_study_progress(&out[first_effect..]);
    }

    fn on_shard_report(&mut self, now: Time, shard: ShardId, report: Report, out: &mut Vec<Effect>) {
        match report {
            Report::Admitted { worker, incarnation, next, slowest } => {
                self.on_worker_admitted(shard, (worker, incarnation), next, slowest, out)
            }
            Report::Settled { worker, incarnation, void } => {
                self.on_worker_settled(now, shard, (worker, incarnation), void, out)
            }
            Report::Arrived { entry, incarnation, step, squared_norm } => {
                // In modes where a rejoining worker recomputes its pushes, those from an earlier incarnation
                // are already void.
                let is_void =
                    self.rejoin_rule == RejoinRule::Redo && self.incarnation(entry.worker) != incarnation;
                if !is_void {
                    if self.plan.mode.local().is_some() {
                        self.federated.guard.record_arrival(shard, entry, squared_norm);
                    }
                    let is_complete = self.step_tracker.record_arrival(shard, entry, step)
                        && self.validate_update(entry, out);
                    if let Some(rounds) = &mut self.rounds {
                        rounds.start_deadline(now);
                        if is_complete {
                            rounds.record_push(entry);
                        }
                    }
                    self.record_worker_progress(now, entry.worker);
                    self.close_if_due(now, out);
                }
            }
            Report::Records(records) => {
                self.progress.add_records(shard, &records);
                if shard == ShardId(0) {
                    records.iter().for_each(|record| self.record_sign_of_life(record.worker));
                }
                self.track_rejections(shard, &records, out);
            }
            Report::Paused { checkpoint, next } => self.on_shard_paused(shard, checkpoint, next, out),
            Report::CheckpointTaken { checkpoint } => self.on_part_captured(shard, checkpoint),
            Report::CheckpointSaved { checkpoint, part } => {
                self.on_part_saved(now, shard, checkpoint, part, out)
            }
            Report::Shard(report) => {
                let report = self.with_barrier_waits(shard, report);
                self.shard_reports.record(now, shard, report);
            }
            Report::Flushed { number } => self.flushes.acknowledge(shard, number),
            Report::RestartPoint { is_requested } => self.on_restart_point(is_requested),
            // Evaluation points are only logged.
            Report::EvaluationPoint { .. } => {}
            Report::Replicated => self.on_standby_synced(shard, out),
            Report::ReplicationFailed { reason } => self.on_standby_sync_failed(now, shard, reason),
            Report::StandbyLost { reason } => self.on_standby_lost(shard, &reason, out),
            Report::Final { .. } => self.on_result_delivered(shard, out),
        }
    }

    /// Opens the next round, if the run has rounds.
    fn open_round(&mut self, now: Time, out: &mut Vec<Effect>) {
        if self.rounds.is_none() || self.stages.is_idle() || self.stop_if_exhausted(out) {
            return;
        }
        if self.awaits_upstream() || self.awaits_checkpoint(now, out) {
            return;
        }
        let members = self.members();
        let retired = self.retired_workers();
        let Some(rounds) = &mut self.rounds else { return };
        if let Some((step, tasks)) = rounds.open_next(now, &self.client_assignment, &members, &retired) {
            out.push(Effect::RoundOpened { step, tasks: tasks.clone() });
            self.broadcast_command(&ShardCommand::Open { step, tasks }, out);
        } else if rounds.ended_early() {
            // Only an early end needs a command, because the shards detect the planned end themselves.
            self.broadcast_command(&ShardCommand::Conclude, out);
        }
    }

    /// Closes the open step if its cohort is complete, or if the round has ended without a complete cohort.
    fn close_if_due(&mut self, now: Time, out: &mut Vec<Effect>) {
        let cohort = match &self.rounds {
            Some(_) if self.is_aggregating() => None,
            Some(rounds) => {
                rounds.ready_cohort(now, |id| self.workers.get(&id).is_none_or(|w| !w.is_active()))
            }
            // The shards have been notified that training is over, or are about to be.
            None if self.completion.is_concluded() || self.federated.is_concluded() => None,
            None => self.step_tracker.ready_cohort(|| !self.ready_workers().is_empty()),
        };
        let cohort = cohort.and_then(|cohort| self.enforce_quorum(now, cohort));
        if let Some(cohort) = cohort.and_then(|cohort| self.reject_outliers(cohort, out)) {
            self.close_or_aggregate(now, cohort, out);
        } else {
            self.fold_if_due(out);
        }
    }

    fn fold_if_due(&mut self, out: &mut Vec<Effect>) {
        let is_lost = |id| self.workers.get(&id).is_none_or(|w| !w.is_active());
        let rounds = self.rounds.as_mut().filter(|_| self.phase == Phase::Training);
        if let Some(command) = rounds.and_then(|rounds| rounds.next_fold(is_lost)) {
            self.broadcast_command(&command, out);
        }
    }

    /// Closes the open step with an empty cohort if pulls have waited too long for it to close.
    fn abandon_if_stuck(&mut self, now: Time, out: &mut Vec<Effect>) {
        let since = self.shard_reports.awaiting_close_since(self.step_tracker.open_step());
        let is_stuck = since.is_some_and(|since| now >= since.plus_seconds(STEP_CLOSE_TIMEOUT_S));
        if is_stuck && self.phase == Phase::Training && self.step_tracker.may_be_abandoned() {
            self.close_step(now, Vec::new(), out);
        }
    }

    fn close_step(&mut self, now: Time, cohort: Vec<CohortEntry>, out: &mut Vec<Effect>) {
        let step = self.step_tracker.open_step();
        self.close_step_by(now, &cohort, |_| ShardCommand::Close { step, cohort: cohort.clone() }, out);
    }

    /// Closes the open step by sending each shard its `command`.
    fn close_step_by(
        &mut self,
        now: Time,
        cohort: &[CohortEntry],
        command: impl Fn(ShardId) -> ShardCommand,
        out: &mut Vec<Effect>,
    ) {
        // Workers keep pushing until they learn that the run has failed.
        if self.has_ended() {
            return;
        }
        let (step, ready) = (self.step_tracker.open_step(), self.ready_workers());
        let has_reached_target = self.summarize_validations(out);
        self.step_tracker.close(cohort, &ready);
        let norms = self.federated.guard.accept(cohort);
        if let Some(rounds) = &mut self.rounds {
            rounds.close();
            if has_reached_target {
                self.conclude_study();
            }
        }
        out.push(Effect::StepClosed { step, cohort: cohort.to_vec(), norms });
        let shards = (0..self.plan.cluster.shards()).map(ShardId);
        out.extend(shards.map(|shard| Effect::Command { shard, command: command(shard) }));
        self.open_round(now, out);
        self.check_round_divergence(cohort, out);
        if self.rounds.is_none() {
            self.advance_study(now, out);
        }
    }

    fn on_client_dropped(
        &mut self,
        now: Time,
        session: SessionId,
        client: ClientId,
        step: Step,
        out: &mut Vec<Effect>,
    ) {
        let Some(worker) = self.worker_for_session(session) else { return };
        let Some(rounds) = &mut self.rounds else {
            // Without rounds nothing waits for the client, so the dropout is only counted.
            if self.plan.mode.local().is_some() && client.0 < self.plan.clients.count {
                out.push(Effect::ClientDropped { step, client });
            }
            return;
        };
        if rounds.record_dropout(client, worker, step) {
            rounds.start_deadline(now);
            out.push(Effect::ClientDropped { step, client });
            self.close_if_due(now, out);
        }
    }

    fn on_early_stop_requested(&mut self, now: Time, session: SessionId, out: &mut Vec<Effect>) {
        if self.phase != Phase::Training || !self.observers.contains(&session) {
            return;
        }
        let Some(rounds) = self.rounds.as_mut().filter(|_| self.plan.training.share.is_none()) else {
            self.stop_training(out);
            return;
        };
        if rounds.is_finished() {
            return;
        }
        rounds.conclude();
        match rounds.is_finished() {
            // There are no members, so there is no open round whose closing would notify the shards of the
            // stop.
            true => self.open_round(now, out),
            false => self.close_if_due(now, out),
        }
    }

    fn welcome_message(&self, worker: Option<WorkerId>, next: ResumePoint, clients: Vec<ClientId>) -> Body {
        Body::Welcome(Welcome {
            plan: self.plan.to_text(),
            plan_hash: self.plan.hash(),
            servers: if self.is_placed() { self.addresses() } else { Vec::new() },
            placement: self.placement.shards().to_vec(),
            next,
            clients,
            checkpoints: String::new(),
            initial_state: self.initial_state(),
            stage: self.stages.info(),
            validates_only: worker.is_some_and(|id| self.federated.is_validator(id)),
        })
    }

    /// Welcomes a server or an observer, which has no pushes to resume and no clients.
    fn welcome_non_worker(&self, session: SessionId, out: &mut Vec<Effect>) {
        let body = self.welcome_message(None, ResumePoint::default(), Vec::new());
        out.push(Effect::Send { session, body });
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Effect>) {
        self.extend_join_timeouts(now, out);
        match self.phase {
            Phase::Gathering if self.startup.is_loading() => self.tick_loading(now, out),
            Phase::Gathering => self.tick_gathering(now, out),
            Phase::Training => {
                self.expire_leases(now, out);
                self.check_worker_timeouts(now, out);
                self.ping_quiet_workers(now, out);
                if self.rounds.is_some() && self.phase == Phase::Training {
                    self.close_if_due(now, out);
                }
                self.abandon_if_stuck(now, out);
                self.checkpoint_if_due(now, out);
            }
            Phase::Finishing => self.tick_finishing(now, out),
            Phase::Done | Phase::Failed => {}
        }
        self.send_status(out);
    }

    /// Handles a fatal error in a process. This ends the run, unless the process is a site of a federation.
    fn on_abort(
        &mut self,
        now: Time,
        session: Option<SessionId>,
        (reason, kind): (String, Option<FailureKind>),
        out: &mut Vec<Effect>,
    ) {
        let worker = session.and_then(|session| self.worker_for_session(session));
        if let Some(id) = worker.filter(|_| self.plan.is_federation()) {
            let summary = match kind {
                Some(FailureKind::Diverged) => "its training diverged",
                _ => "it reported an error, whose message is in its own log",
            };
            self.withdraw(now, id, summary, out);
        } else if session.is_none_or(|s| self.is_current_session(s)) {
            self.is_failure_permanent |= worker.is_some() && !self.has_ended();
            self.fail_with_kind(reason, kind, out);
        }
    }

    /// Whether a session belongs to a current participant, as opposed to an earlier incarnation.
    fn is_current_session(&self, session: SessionId) -> bool {
        self.workers.values().any(|w| w.session == Some(session))
            || self.servers.values().any(|s| s.session == session)
            || self.observers.contains(&session)
    }

    fn is_past_training(&self) -> bool {
        matches!(self.phase, Phase::Finishing | Phase::Done | Phase::Failed)
    }

    fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Done | Phase::Failed)
    }

    fn fail(&mut self, reason: String, out: &mut Vec<Effect>) {
        self.fail_with_kind(reason, None, out);
    }

    fn fail_with_kind(&mut self, reason: String, kind: Option<FailureKind>, out: &mut Vec<Effect>) {
        if self.has_ended() {
            return;
        }
        self.failure = Some(reason.clone());
        self.end(Phase::Failed, StopReason::Failed { reason, kind }, out);
    }

    fn end(&mut self, phase: Phase, stop: StopReason, out: &mut Vec<Effect>) {
        self.phase = phase;
        self.send_status(out);
        let sessions = self.workers.values().filter_map(|w| w.session).chain(self.observers.sessions());
        out.extend(sessions.map(|session| Effect::Send { session, body: Body::Stop(stop.clone()) }));
        // Without a strategy, a run that has reached its target is interrupted, and its checkpoint is the result.
        let has_result = self.stages.is_stopping() && self.plan.training.share.is_none();
        let body = || Body::Stop(if has_result { StopReason::Completed } else { stop.clone() });
        out.extend(
            self.servers.values().map(|server| Effect::Send { session: server.session, body: body() }),
        );
        out.push(Effect::End(stop));
    }

    fn broadcast_command(&self, command: &ShardCommand, out: &mut Vec<Effect>) {
        let shards = (0..self.plan.cluster.shards()).map(ShardId);
        out.extend(shards.map(|shard| Effect::Command { shard, command: command.clone() }));
    }
}
