//! Decides which workers take part in a run, when steps close for all shards, and when the run is over.

mod averaging;
mod checkpoints;
mod closing;
mod departures;
mod ending;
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

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::cohort::ClientAssignment;
use windlass_common::exit::FailureKind;
use windlass_common::ids::{
    ClientId, Incarnation, Lineage, MembershipVersion, ServerId, ShardId, Stage, Step, WorkerId,
};
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{Body, Entry, Order, Phase, Report, Resume, Stop, Welcome, WorkerReport};

pub use averaging::ROLLBACK_WITHIN_S;
pub use checkpoints::{AGAIN_AFTER_S, Complete, INTERVAL_PER_COST, RunState, TAKEN_WITHIN_S};
pub use event::{Effect, Event};
pub use federated::{GlobalModel, RESIDUALS_AWAITED_S, Readiness, StudySize, waiting_for_sites};
pub use replica_placement::{FAILOVER_JOIN_TIMEOUT_S, PLACEMENT_RETRY_S, ReplicaInfo};
pub use windlass_common::records::Placed;

use crate::coordinator::averaging::Averaging;
use crate::coordinator::checkpoints::Checkpoints;
use crate::coordinator::closing::Closing;
use crate::coordinator::ending::Completion;
use crate::coordinator::federated::Federated;
use crate::coordinator::flushes::Flushes;
use crate::coordinator::members::Worker;
use crate::coordinator::observers::Observers;
use crate::coordinator::posts::Posts;
use crate::coordinator::progress::Progress;
use crate::coordinator::replica_placement::ReplicaPlacement;
use crate::coordinator::rounds::Rounds;
use crate::coordinator::stages::Stages;
use crate::coordinator::start::Startup;
use crate::coordinator::status::ShardReports;
use crate::rules::{self, Rejoin};
use crate::shard::ShardState;
use crate::{SessionId, Time};

/// Observers that may be connected at once.
pub const OBSERVERS_MAX: usize = 64;
/// After a worker has left because the training reached its goal, the coordinator must hear from the shards
/// that it did within this many seconds.
pub const FINISHED_WITHIN_S: u64 = 10;
/// Seconds within which the shards deliver the result.
pub const RESULT_WITHIN_S: u64 = 120;
/// Seconds between two attempts to write the result.
pub const STORE_RETRY_S: u64 = 1;
/// The pushes held for a step are complete within this many seconds after a pull has begun to wait for
/// nothing else. Otherwise they never will be, and the step is abandoned.
pub const CLOSED_WITHIN_S: u64 = 3;
/// Seconds between two notices of what is still missing, to the workers that have joined.
pub const NOT_YET_NOTICE_S: u64 = 2;

/// Makes the decisions that concern the whole run.
#[derive(Debug)]
pub struct Coordinator {
    plan: Plan,
    lineage: Lineage,
    /// The state to resume from, or `None` for a new run.
    restore: Option<Restore>,
    phase: Phase,
    membership: MembershipVersion,
    /// The time of the last event.
    now: Time,
    startup: Startup,
    servers: BTreeMap<ServerId, Server>,
    placement: ReplicaPlacement,
    workers: BTreeMap<WorkerId, Worker>,
    rejoin: Rejoin,
    /// The client assignment.
    hosts: ClientAssignment,
    observers: Observers,
    closing: Closing,
    rounds: Option<Rounds>,
    federated: Federated,
    progress: Progress,
    shard_reports: ShardReports,
    checkpoints: Checkpoints,
    completion: Completion,
    failure: Option<String>,
    /// Whether it has failed by a worker's own fault, and would again.
    repeats: bool,
    /// Why a log of the run cannot be written; empty while it can.
    unwritten_log: String,
    stages: Stages,
    flushes: Flushes,
    posts: Posts,
    /// The number of publications in this lineage.
    publications: u64,
    /// `None` in a pushing run.
    averaging: Option<Averaging>,
    /// Why the run is about to roll back, and since when.
    rollback: Option<(String, Time)>,
    /// Whether a rank of a process group has reached the end of its script.
    is_rank_exiting: bool,
}

#[derive(Debug)]
struct Server {
    session: SessionId,
    address: String,
    /// The copies of shards that it has from earlier lineages.
    copies: Vec<ReplicaInfo>,
}

/// Why an operation that will be retried has failed, and when.
#[derive(Debug)]
struct TimedError {
    at: Time,
    reason: String,
}

/// The state that a run goes on from.
#[derive(Clone, Debug, PartialEq)]
pub struct Restore {
    /// The replica placement of the earlier lineage, if the run goes on from the copies on servers.
    pub placed: Option<Placed>,
    /// The checkpoint, or the last one before the copies; `None` if there is none.
    pub checkpoint: Option<u64>,
    /// When the checkpoint was written, in microseconds since 1970, if that is known.
    pub at_us: u64,
    /// What the coordinator remembers of the run.
    pub state: RunState,
    /// The workers that took part then.
    pub members: BTreeSet<WorkerId>,
    /// The lowest clock of those workers.
    pub slowest: Step,
    /// The number of the next checkpoint, above that of any that was begun.
    pub next: u64,
    /// The newer checkpoints that are damaged, in words; empty if there are none.
    pub damaged: String,
    /// The stage of the run.
    pub stage: Stage,
}

impl Restore {
    /// Goes on from this checkpoint. `shards` is what each of its shards knew of the workers.
    pub fn new(checkpoint: u64, mut state: RunState, shards: &[ShardState], next: u64) -> Self {
        let mut members = BTreeSet::new();
        // A shard may have heard of an incarnation after the coordinator's part was taken.
        for row in shards.iter().flat_map(|shard| &shard.workers) {
            let incarnation = state.incarnations.entry(row.worker).or_default();
            *incarnation = row.incarnation.max(*incarnation);
            if row.member {
                members.insert(row.worker);
            }
        }
        let then = shards.first().into_iter().flat_map(|shard| &shard.workers).filter(|row| row.member);
        let slowest = then.map(|row| row.clock).min().unwrap_or_default();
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
        // A failover may catch the shards in different stages. No worker has passed that barrier then.
        let stage = shards.iter().map(|shard| shard.stage).min().unwrap_or_default();
        Self { checkpoint, members, slowest, stage, ..Self::from_the_beginning(state, next) }
    }

    /// Goes on from the initial values, if no checkpoint was complete.
    pub fn from_the_beginning(state: RunState, next: u64) -> Self {
        Self {
            placed: None,
            checkpoint: None,
            at_us: 0,
            state,
            members: BTreeSet::new(),
            slowest: Step(0),
            next,
            damaged: String::new(),
            stage: Stage(0),
        }
    }

    /// Goes on from the copies on servers. How far they are is known when the servers have joined.
    pub fn from_copies(placed: Placed, lives: RunState, next: u64) -> Self {
        Self { placed: Some(placed), ..Self::from_the_beginning(lives, next) }
    }
}

impl Coordinator {
    /// Makes a coordinator that waits for the planned servers and workers.
    pub fn new(plan: Plan, now: Time) -> Self {
        Self::in_lineage(plan, Lineage(0), None, now)
    }

    /// Makes a coordinator that waits for the planned servers and workers, and then goes on with a run in a
    /// new lineage.
    pub fn restored(plan: Plan, lineage: Lineage, restore: Restore, now: Time) -> Self {
        Self::in_lineage(plan, lineage, Some(restore), now)
    }

    fn in_lineage(plan: Plan, lineage: Lineage, restore: Option<Restore>, now: Time) -> Self {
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
            (id, Worker::expected_again(now, incarnation))
        };
        let checkpoints = Checkpoints::new(&plan, lineage, restore.as_ref(), now);
        Self {
            lineage,
            phase: Phase::Gathering,
            membership: state.membership,
            now,
            startup: Startup::new(now),
            servers: BTreeMap::new(),
            placement: ReplicaPlacement::default(),
            workers: plan.cluster.possible_workers().map(worker).collect(),
            rejoin: rules::rejoin(&plan),
            hosts: plan.hosts(&planned),
            observers: Observers::default(),
            closing: Closing::new(&plan, state.open),
            rounds,
            federated: Federated::new(&plan, &state),
            progress: Progress::from(state.examples, state.steps),
            shard_reports: ShardReports::default(),
            stages: Stages::new(&plan, restore.as_ref().map_or(Stage(0), |restore| restore.stage)),
            flushes: Flushes::new(plan.cluster.shards()),
            posts: Posts::default(),
            publications: 0,
            averaging: Averaging::new(&plan, &state),
            rollback: None,
            is_rank_exiting: false,
            checkpoints,
            restore,
            completion: Completion::default(),
            failure: None,
            repeats: false,
            unwritten_log: String::new(),
            plan,
        }
    }

    /// How often the run has been restored.
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// The present membership version.
    pub fn membership(&self) -> MembershipVersion {
        self.membership
    }

    /// The incarnation of a worker.
    pub fn incarnation(&self, worker: WorkerId) -> Incarnation {
        self.workers.get(&worker).map_or(Incarnation(0), |w| w.incarnation)
    }

    /// The measurements of each worker; zero for one that has not left.
    pub fn worker_reports(&self) -> impl Iterator<Item = (WorkerId, WorkerReport)> + '_ {
        self.workers.iter().map(|(&id, w)| (id, w.report))
    }

    /// The latest time at which the coordinator must be called again, besides its usual ticks.
    pub fn deadline(&self) -> Option<Time> {
        self.rounds.as_ref()?.deadline()
    }

    /// Handles an event, and adds what is to be done to `out`.
    pub fn handle(&mut self, now: Time, event: Event, out: &mut Vec<Effect>) {
        self.now = now;
        // These come with every push, and cannot complete a barrier or a publication.
        let is_routine = matches!(
            event,
            Event::Heartbeat { .. }
                | Event::Report { report: Report::Arrived { .. } | Report::Records(_), .. }
        );
        match event {
            Event::Roster(sites) => self.roster_changed(now, sites, out),
            Event::Pooled { sites } => self.federated.await_at_most(sites),
            Event::Install(model) => self.install(now, &model, out),
            Event::Asked { session, number, question } => self.asked(session, number, question, out),
            Event::ServerJoined { session, server, address, copies } => {
                self.server_joined(session, server, (address, copies), out)
            }
            Event::WorkerJoined { session, worker, process, is_loading } => {
                self.worker_joined(now, session, worker, (process, is_loading), out)
            }
            Event::WorkerStarting { session, worker } => self.worker_starting(now, session, worker),
            Event::ServerLoading => self.server_loading(now),
            Event::WorkerLoaded { session } => self.worker_loaded(now, session, out),
            Event::ObserverJoined { session } => self.observer_joined(session, self.is_placed(), out),
            Event::WatcherJoined { session } => self.observer_joined(session, true, out),
            Event::Rank { session, notice } => self.rank_noticed(session, notice, out),
            Event::WorkerDone { session } => self.worker_done(now, session, out),
            Event::WorkerLeft { session, report } => self.worker_left(now, session, report, out),
            Event::Heartbeat { session, step, local_steps, traffic } => {
                self.heard(now, session, (step, local_steps), traffic, out)
            }
            Event::ResultArriving => self.completion.extend_collection(now),
            Event::Metrics { session, metrics } => self.measured(session, metrics, out),
            Event::Exited { session, worker, process, how } => {
                self.exited(now, session, worker, process, &how, out)
            }
            Event::Withdrew { session, why } => self.withdrew(now, session, &why, out),
            Event::Lost { session, why, silent } => self.lost(now, session, &why, silent, out),
            Event::Abort { session, reason, kind } => self.aborted(now, session, (reason, kind), out),
            Event::ShutDown { reason } => self.shut_down(now, reason, out),
            Event::ServerShutDown { session, server } => self.server_shut_down(now, session, server, out),
            Event::Checkpoint { session } => self.checkpoint_asked(now, session, out),
            Event::Drain { session, server } => self.drain(session, server, out),
            Event::CheckpointKept { number, kept } => self.checkpoint_kept(now, number, kept, out),
            Event::Dropped { session, client, step } => self.dropped(now, session, client, step, out),
            Event::NonFinite { session, client, step } => self.non_finite(now, session, (client, step), out),
            Event::Conclude { session } => self.conclude(now, session, out),
            Event::Report { shard, report } => self.report(now, shard, report, out),
            Event::Measured { server, meter } => self.progress.measured(server, meter),
            Event::Placed(placed) => self.placed(now, placed, out),
            // A run that has failed meanwhile stays failed.
            Event::Stored(Ok(())) if self.phase == Phase::Finishing => {
                self.end(Phase::Done, Stop::Completed, out)
            }
            Event::Stored(Ok(())) => {}
            Event::Stored(Err(why)) => self.not_stored(now, why),
            Event::Unwritten(why) => self.unwritten_log = why,
            Event::Tick => self.tick(now, out),
        }
        if !is_routine {
            self.advance(now, out);
        }
    }

    fn report(&mut self, now: Time, shard: ShardId, report: Report, out: &mut Vec<Effect>) {
        match report {
            Report::Admitted { worker, incarnation, next, slowest } => {
                self.admitted(shard, (worker, incarnation), next, slowest, out)
            }
            Report::Settled { worker, incarnation, void } => {
                self.settled(now, shard, (worker, incarnation), void, out)
            }
            Report::Arrived { entry, incarnation, step, squares } => {
                // If a worker makes its pushes again, those of an earlier incarnation are void by now.
                let is_void = self.rejoin == Rejoin::Redo && self.incarnation(entry.worker) != incarnation;
                if !is_void {
                    if self.plan.mode.local().is_some() {
                        self.federated.guard.arrived(shard, entry, squares);
                    }
                    let is_complete = self.closing.arrived(shard, entry, step) && self.admits(entry, out);
                    if let Some(rounds) = &mut self.rounds {
                        rounds.heard(now);
                        if is_complete {
                            rounds.pushed(entry);
                        }
                    }
                    self.has_moved(now, entry.worker);
                    self.close_if_due(now, out);
                }
            }
            Report::Records(records) => {
                self.progress.records(shard, &records);
                self.guard_records(shard, &records, out);
            }
            Report::Paused { checkpoint, next } => self.paused(shard, checkpoint, next, out),
            Report::Taken { checkpoint } => self.taken(shard, checkpoint),
            Report::Kept { checkpoint, part } => self.kept(now, shard, checkpoint, part, out),
            Report::Shard(report) => {
                let report = self.with_barrier_waits(shard, report);
                self.shard_reports.report(now, shard, report);
            }
            Report::Flushed { number } => self.flushes.report(shard, number),
            Report::RestartPoint { is_wanted } => self.restart_point_reported(is_wanted),
            // It is only logged.
            Report::EvaluationPoint { .. } => {}
            Report::Replicated => self.replicated(shard, out),
            Report::NotReplicated { why } => self.not_replicated(now, shard, why),
            Report::StandbyLost { why } => self.standby_lost(shard, &why, out),
            Report::Final { .. } => self.result_delivered(shard, out),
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
        let retired = self.retired();
        let Some(rounds) = &mut self.rounds else { return };
        if let Some((step, tasks)) = rounds.open(now, &self.hosts, &members, &retired) {
            out.push(Effect::Opened { step, tasks: tasks.clone() });
            self.to_all_shards(&Order::Open { step, tasks }, out);
        } else if rounds.ended_early() {
            // Shards notice the planned end by themselves.
            self.to_all_shards(&Order::Conclude, out);
        }
    }

    /// Closes the open step if its cohort is complete, or if the round is over without that.
    fn close_if_due(&mut self, now: Time, out: &mut Vec<Effect>) {
        let cohort = match &self.rounds {
            Some(rounds) => rounds.verdict(now, |id| self.workers.get(&id).is_none_or(|w| !w.is_active())),
            // The shards have been told that the training is over, or are about to be.
            None if self.completion.all_done() || self.federated.is_concluded() => None,
            None => self.closing.verdict(|| !self.ready().is_empty()),
        };
        let cohort = cohort.and_then(|cohort| self.unless_waiting(now, cohort));
        if let Some(cohort) = cohort.and_then(|cohort| self.without_outliers(cohort, out)) {
            self.close(now, cohort, out);
        }
    }

    /// Closes the open step with no push if the pulls that wait for it have waited in vain.
    fn abandon_if_stuck(&mut self, now: Time, out: &mut Vec<Effect>) {
        let since = self.shard_reports.closing_since(self.closing.open());
        let is_stuck = since.is_some_and(|since| now >= since.plus_seconds(CLOSED_WITHIN_S));
        if is_stuck && self.phase == Phase::Training && self.closing.may_be_abandoned() {
            self.close(now, Vec::new(), out);
        }
    }

    fn close(&mut self, now: Time, cohort: Vec<Entry>, out: &mut Vec<Effect>) {
        // Workers keep pushing until they learn that the run has failed.
        if self.has_ended() {
            return;
        }
        let (step, ready) = (self.closing.open(), self.ready());
        let has_reached_target = self.summarize_validations(out);
        self.closing.close(&cohort, &ready);
        self.federated.guard.accept(&cohort);
        if let Some(rounds) = &mut self.rounds {
            rounds.close();
            if has_reached_target {
                self.conclude_study();
            }
        }
        out.push(Effect::Closed { step, cohort: cohort.clone() });
        self.to_all_shards(&Order::Close { step, cohort: cohort.clone() }, out);
        self.open_round(now, out);
        self.guard_closed(&cohort, out);
        if self.rounds.is_none() {
            self.advance_study(now, out);
        }
    }

    fn dropped(
        &mut self,
        now: Time,
        session: SessionId,
        client: ClientId,
        step: Step,
        out: &mut Vec<Effect>,
    ) {
        let Some(worker) = self.worker_at(session) else { return };
        let Some(rounds) = &mut self.rounds else {
            // Without rounds nothing waits for the client, so the dropout is only counted.
            if self.plan.mode.local().is_some() && client.0 < self.plan.clients.count {
                out.push(Effect::Dropped { step, client });
            }
            return;
        };
        if rounds.dropped(client, worker, step) {
            rounds.heard(now);
            out.push(Effect::Dropped { step, client });
            self.close_if_due(now, out);
        }
    }

    fn conclude(&mut self, now: Time, session: SessionId, out: &mut Vec<Effect>) {
        if self.phase != Phase::Training || !self.observers.contains(&session) {
            return;
        }
        let Some(rounds) = self.rounds.as_mut().filter(|_| self.plan.training.share.is_none()) else {
            self.stop_training(out);
            return;
        };
        if rounds.are_over() {
            return;
        }
        rounds.conclude();
        match rounds.are_over() {
            // Nobody takes part, so that no round is open by whose end the shards would hear of it.
            true => self.open_round(now, out),
            false => self.close_if_due(now, out),
        }
    }

    fn welcome(&self, worker: Option<WorkerId>, next: Resume, clients: Vec<ClientId>) -> Body {
        Body::Welcome(Welcome {
            plan: self.plan.to_text(),
            plan_hash: self.plan.hash(),
            servers: if self.is_placed() { self.addresses() } else { Vec::new() },
            placement: self.placement.shards().to_vec(),
            next,
            clients,
            checkpoints: String::new(),
            begins: self.begins(),
            stage: self.stages.info(),
            validates_only: worker.is_some_and(|id| self.federated.is_validator(id)),
        })
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Effect>) {
        self.await_starting(now, out);
        match self.phase {
            Phase::Gathering if self.startup.is_loading() => self.await_loading(now, out),
            Phase::Gathering => self.gather(now, out),
            Phase::Training => {
                self.expire_leases(now, out);
                self.watch(now, out);
                if self.rounds.is_some() && self.phase == Phase::Training {
                    self.close_if_due(now, out);
                }
                self.abandon_if_stuck(now, out);
                self.checkpoint_if_due(now, out);
            }
            Phase::Finishing => self.finish(now, out),
            Phase::Done | Phase::Failed => {}
        }
        self.send_status(out);
    }

    /// A process has failed. That ends the run, unless it is a site of a federation.
    fn aborted(
        &mut self,
        now: Time,
        session: Option<SessionId>,
        (reason, kind): (String, Option<FailureKind>),
        out: &mut Vec<Effect>,
    ) {
        let worker = session.and_then(|session| self.worker_at(session));
        if let Some(id) = worker.filter(|_| self.plan.is_federation()) {
            let why = match kind {
                Some(FailureKind::Diverged) => "its training diverged",
                _ => "it reported an error, whose message is in its own log",
            };
            self.withdraw(now, id, why, out);
        } else if session.is_none_or(|s| self.is_current(s)) {
            self.repeats |= worker.is_some() && !self.has_ended();
            self.fail_as(reason, kind, out);
        }
    }

    /// Whether a session belongs to a process that takes part now, and not to an earlier incarnation.
    fn is_current(&self, session: SessionId) -> bool {
        self.workers.values().any(|w| w.session == Some(session))
            || self.servers.values().any(|s| s.session == session)
            || self.observers.contains(&session)
    }

    fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Finishing | Phase::Done | Phase::Failed)
    }

    fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Done | Phase::Failed)
    }

    fn fail(&mut self, reason: String, out: &mut Vec<Effect>) {
        self.fail_as(reason, None, out);
    }

    fn fail_as(&mut self, reason: String, kind: Option<FailureKind>, out: &mut Vec<Effect>) {
        if self.has_ended() {
            return;
        }
        self.failure = Some(reason.clone());
        self.end(Phase::Failed, Stop::Failed { reason, kind }, out);
    }

    fn end(&mut self, phase: Phase, stop: Stop, out: &mut Vec<Effect>) {
        self.phase = phase;
        self.send_status(out);
        let sessions = self.workers.values().filter_map(|w| w.session).chain(self.observers.sessions());
        out.extend(sessions.map(|session| Effect::Send { session, body: Body::Stop(stop.clone()) }));
        // Without a strategy, a run that has reached its target is interrupted, and its checkpoint is the result.
        let has_result = self.stages.is_stopping() && self.plan.training.share.is_none();
        let body = || Body::Stop(if has_result { Stop::Completed } else { stop.clone() });
        out.extend(
            self.servers.values().map(|server| Effect::Send { session: server.session, body: body() }),
        );
        out.push(Effect::End(stop));
    }

    fn to_all_shards(&self, order: &Order, out: &mut Vec<Effect>) {
        let shards = (0..self.plan.cluster.shards()).map(ShardId);
        out.extend(shards.map(|shard| Effect::Order { shard, order: order.clone() }));
    }
}
