//! Decides, for one shard of the model, when a push is applied and when a pull is answered.
//!
//! `Shard` is a state machine that consumes `Event`s and produces `Effect`s. It holds its parameters in a
//! `ParameterStore`, and each worker's progress in a `Ledger`. The mode's `ApplyRule` determines whether a
//! push is applied immediately or *held* until its step closes. The `ReleaseRule` determines whether a pull
//! is answered immediately or *parked*.
//!
//! A worker's request is accepted only if its run, lineage and incarnation are current. A push takes effect
//! at most once, and each worker has at most one parked pull.

mod apply;
mod averaging;
mod base_snapshots;
mod calls;
mod collect_residuals;
mod commands;
mod cut;
mod event;
mod exports;
mod publications;
mod pull;
mod push;
mod replication_log;
mod report;
mod rows;
mod running_sum;
mod snapshots;
mod stages;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use std::sync::Arc;

use windlass_common::codec::{Codec, Patch};
use windlass_common::embedding::Tables;
use windlass_common::ids::{
    GroupId, Incarnation, Lineage, MembershipVersion, RunId, ShardId, Stage, Step, Version, WorkerId,
};
use windlass_common::kernels::reduce::Contribution;
use windlass_common::plan::{Aggregation, ClientWeighting, Folding, Goal, Membership, Plan, PlanError};
use windlass_common::schedule::Schedule;
use windlass_common::wire::{ClientTask, CohortEntry, LoggedPush, Pull, Push, Reject};

use averaging::AveragingState;
use base_snapshots::BaseSnapshots;
pub use calls::GROUPS_MAX;
pub use collect_residuals::RESIDUAL_TIMEOUT_S;
use collect_residuals::ResidualCollector;
use cut::CutState;
pub use cut::{ShardImage, ShardState};
pub use event::{
    ChunkPayload, Effect, Event, Reply, Request, ResidualsMessage, ResidualsPart, ScriptRequest,
    ScriptRequestKind,
};
pub use exports::{ExportKind, RoundPart};
use publications::Publications;
pub use publications::{ScriptState, Upload};
use replication_log::ReplicationLog;
pub use replication_log::{DIGEST_INTERVAL_VERSIONS, LogPayload, ReplicationError};
pub use report::{REPORTED_WAITS_MAX, SHARD_REPORT_INTERVAL_S};
use running_sum::RunningSum;
use snapshots::EvaluationSnapshots;
pub use snapshots::{SNAPSHOT_WAITERS_MAX, SNAPSHOTS_MAX, SNAPSHOTS_MIN};

use crate::collective::GroupCalls;
use crate::ledger::Ledger;
use crate::residuals::Residuals;
use crate::rules::{self, ApplyRule, RejoinRule, ReleaseRule};
use crate::store::{
    ForkJoin, GradientSource, ParameterStore, PushedGradient, ShardShape, SharedSlice, SliceState, Snapshot,
    UpdateCounters,
};
use crate::{SessionId, Time};

/// The memory budget for parameter snapshots at evaluation points, in bytes. There is always room for
/// [`SNAPSHOTS_MIN`] snapshots, even if they exceed the budget.
pub const SNAPSHOT_BUDGET_BYTES: u64 = 256 << 20;

/// The number of seconds between notices to a waiting peer. A worker with a parked pull receives the reason
/// for the wait, and an observer is notified that its evaluation point has not been reached.
pub const WAITING_NOTICE_INTERVAL_S: u64 = 2;

/// One shard of the model: its parameters, the state of each worker, and the pending requests.
#[derive(Debug)]
pub struct Shard<B> {
    run: RunId,
    /// The number of times that the run has been restored.
    lineage: Lineage,
    /// The slice lengths and codecs against which requests are validated.
    shape: ShardShape,
    /// Determines whether a push is applied immediately or held until its step closes.
    apply_rule: ApplyRule,
    /// Determines whether a pull is answered immediately or parked.
    release_rule: ReleaseRule,
    /// The handling of a worker's unfinished pushes when it leaves or rejoins.
    rejoin_rule: RejoinRule,
    is_elastic: bool,
    /// Whether pushes are made on behalf of federated clients. Otherwise each worker pushes for itself.
    is_federated: bool,
    /// Whether a worker may push only for the client whose ID equals its rank.
    has_one_client_per_worker: bool,
    /// Whether buffered pushes are weighted by their number of examples.
    is_weighted_by_examples: bool,
    /// The settings that protect the model from faulty clients.
    aggregation: Aggregation,
    /// Whether the mean of a round is exported instead of applied.
    is_combiner: bool,
    /// Whether the run has client-level differential privacy.
    is_private: bool,
    /// The learning rate schedule.
    schedule: Schedule,
    /// The number of examples or rounds after which training ends.
    goal: Goal,
    /// The parameters and optimizer state.
    store: ParameterStore,
    /// Each worker's membership, clock and recent push outcomes.
    ledger: Ledger,
    /// This shard's part of the embedding tables.
    tables: Tables,
    has_started: bool,
    /// The missing workers that all pulls wait for.
    awaited_workers: Vec<WorkerId>,
    /// The first step that has not been applied.
    open_step: Step,
    /// The examples and pushes processed so far, and the time of the last update.
    counters: UpdateCounters,
    /// The pushes held for the open step, in the order in which they are reduced.
    held: BTreeMap<CohortEntry, HeldPush<B>>,
    /// The limits of the running sum, if the run's rounds have one.
    folding: Option<Folding>,
    running_sum: RunningSum,
    /// The clients selected for the open round, with their workers.
    tasks: Vec<ClientTask>,
    /// Tasks not yet announced to their workers: they were assigned after the worker had begun the round.
    unannounced_tasks: BTreeSet<ClientTask>,
    /// Whether the coordinator has announced the end of training.
    is_concluded: bool,
    /// The parameters last sent to each worker, in modes that need the parameters that a push was computed
    /// on.
    base_snapshots: BaseSnapshots,
    /// The pulls that cannot be answered yet, at most one per worker.
    parked: BTreeMap<WorkerId, ParkedPull>,
    /// The parameters that the previous step was computed on, for a worker that must recompute that step.
    previous_snapshot: Option<Snapshot>,
    /// The parameters at recent evaluation points, retained for observers.
    snapshots: EvaluationSnapshots,
    /// The number of pushes that reached another shard but never this one, and are void here.
    partial_pushes: u64,
    /// The shard's progress toward capturing its part of a checkpoint.
    cut: CutState,
    /// The requests whose pushes come after the cut of the checkpoint in progress, at most one per worker.
    deferred_requests: BTreeMap<WorkerId, Request<B>>,
    /// The log of changes that is replicated to the standby.
    log: ReplicationLog<B>,
    /// The residual state, if the push codec is biased and therefore needs error feedback.
    residuals: Option<ResidualCollector>,
    /// The time of the shard's last status report.
    last_report_at: Time,
    /// The number of shards in the run.
    shard_count: u32,
    /// The run's current stage, which alternates between training and idle.
    stage: Stage,
    /// The collective calls of this stage.
    groups: BTreeMap<GroupId, GroupCalls>,
    /// The node of each worker, if collective calls first sum the contributions within each node. Otherwise
    /// empty.
    worker_nodes: Arc<[u32]>,
    /// The last time that keep-alives were sent to workers blocked in collective calls.
    last_keep_alive_at: Time,
    /// The time that records and versions get in a simulated run. Timeouts stay on the real clock.
    simulated_time: Option<Time>,
    /// The record of the parameters that a worker last published, with pending uploads and fetches.
    publications: Publications,
    /// The state of an averaging run. `None` if workers push their updates to the servers instead.
    averaging: Option<AveragingState>,
    /// The workers that have left their groups.
    exiting_workers: BTreeSet<WorkerId>,
}

/// A placeholder session, whose replies are discarded.
const NO_SESSION: SessionId = SessionId(u64::MAX);

/// A push that has been received, but not yet settled.
#[derive(Debug)]
struct HeldPush<B> {
    /// The stream on which to report the outcome, or `NO_SESSION` for a replicated push.
    session: SessionId,
    worker: WorkerId,
    /// The membership version in the worker's request.
    membership: MembershipVersion,
    incarnation: Incarnation,
    /// The header of the push.
    push: Push,
    /// The gradient, or `None` if it is in the running sum, or a standby has received only the step's mean.
    gradient: Option<B>,
}

impl<B: PushedGradient> HeldPush<B> {
    fn entry(&self) -> CohortEntry {
        CohortEntry { client: self.push.client, worker: self.worker, sequence: self.push.sequence }
    }

    fn contribution(&self, weights: ClientWeighting) -> Contribution<'_> {
        let count = match weights {
            ClientWeighting::Examples => self.push.examples.into(),
            ClientWeighting::Uniform => 1,
        };
        Contribution { values: self.elements(), count }
    }

    fn elements(&self) -> &[f32] {
        self.gradient.as_ref().map(PushedGradient::floats).unwrap_or_default()
    }

    fn source(&self) -> Option<&dyn GradientSource> {
        self.gradient.as_ref().and_then(PushedGradient::source)
    }

    fn from_logged(logged: LoggedPush, gradient: Option<B>) -> Self {
        let LoggedPush { worker, membership, incarnation, push } = logged;
        Self { session: NO_SESSION, worker, membership, incarnation, push, gradient }
    }

    fn to_logged(&self) -> LoggedPush {
        let Self { worker, membership, incarnation, .. } = *self;
        LoggedPush { worker, membership, incarnation, push: self.push.clone() }
    }
}

/// A pull that waits until the release rule allows a reply.
#[derive(Debug)]
struct ParkedPull {
    session: SessionId,
    pull: Pull,
    /// When the pull was parked, or its worker was last sent the reason for the wait.
    notified_at: Time,
}

impl<B: PushedGradient> Shard<B> {
    /// Creates a shard with its initial parameters.
    ///
    /// # Errors
    /// If the plan's variables cannot be placed on shards. This cannot happen with a validated plan.
    pub fn new(plan: &Plan, run: RunId, lineage: Lineage, id: ShardId) -> Result<Self, PlanError> {
        let (layout, placement) = (plan.layout()?, plan.placement()?);
        let store = ParameterStore::new(
            &layout,
            &placement,
            id,
            plan.server_optimizer(),
            plan.seed,
            plan.checkpoints.every,
        );
        let mut shard = Self::with_store(plan, (run, lineage, id), store, None)?;
        shard.retain_snapshot_if_due(&mut Vec::new());
        Ok(shard)
    }

    /// Creates a shard from these slices instead of its initial parameters. This takes no snapshot, because
    /// the store would cache it with counters that the caller has yet to restore.
    fn with_slices(
        plan: &Plan,
        (run, lineage, id): (RunId, Lineage, ShardId),
        version: Version,
        slices: Vec<SliceState>,
    ) -> Result<Self, PlanError> {
        let references = slices.iter().map(|slice| slice.reference.clone()).collect();
        let store =
            ParameterStore::restored(&plan.placement()?, id, plan.server_optimizer(), version, slices);
        Self::with_store(plan, (run, lineage, id), store, references)
    }

    fn with_store(
        plan: &Plan,
        (run, lineage, id): (RunId, Lineage, ShardId),
        store: ParameterStore,
        references: Option<Vec<SharedSlice>>,
    ) -> Result<Self, PlanError> {
        let (layout, placement) = (plan.layout()?, plan.placement()?);
        let (apply_rule, release_rule) = rules::mode_rules(plan);
        let mut shard = Self {
            run,
            lineage,
            shape: ShardShape::new(&placement, id, plan.codecs),
            apply_rule,
            release_rule,
            rejoin_rule: rules::rejoin_rule(plan),
            is_elastic: plan.cluster.membership != Membership::Fixed,
            is_federated: plan.mode.local().is_some(),
            has_one_client_per_worker: plan.mode.local().is_none() || plan.has_own_clients(),
            is_weighted_by_examples: plan.training.interval.is_some(),
            aggregation: plan.aggregation,
            is_combiner: plan.is_combiner(),
            is_private: plan.aggregator.privacy.is_some(),
            schedule: plan.schedule.clone(),
            goal: plan.goal(),
            store,
            tables: Tables::new(plan, id),
            ledger: Ledger::new(rules::outcomes_max(plan)),
            has_started: false,
            awaited_workers: Vec::new(),
            open_step: Step(0),
            counters: UpdateCounters::default(),
            held: BTreeMap::new(),
            folding: Folding::of(plan),
            running_sum: RunningSum::default(),
            tasks: Vec::new(),
            unannounced_tasks: BTreeSet::new(),
            is_concluded: false,
            base_snapshots: BaseSnapshots::new(plan.mode.in_flight()),
            parked: BTreeMap::new(),
            previous_snapshot: None,
            snapshots: EvaluationSnapshots::new(plan, SNAPSHOT_BUDGET_BYTES / (4 * layout.total()).max(1)),
            partial_pushes: 0,
            cut: CutState::None,
            deferred_requests: BTreeMap::new(),
            log: ReplicationLog::new(plan),
            residuals: ResidualCollector::new(plan, Residuals::new()),
            last_report_at: Time(0),
            shard_count: placement.shards(),
            stage: Stage(0),
            groups: BTreeMap::new(),
            worker_nodes: plan.summed_nodes().unwrap_or_default().into(),
            last_keep_alive_at: Time(0),
            simulated_time: None,
            publications: Publications::default(),
            averaging: None,
            exiting_workers: BTreeSet::new(),
        };
        shard.store.set_retained_versions_max(rules::retained_versions_max(plan));
        shard.store.set_update_rules(&placement, &plan.model.updates);
        shard.set_pull_codec(plan.codecs.pull, references);
        shard.averaging = AveragingState::new(plan, || shard.image());
        Ok(shard)
    }

    /// Sets the codec in which parameters are sent to workers.
    fn set_pull_codec(&mut self, codec: Codec, references: Option<Vec<SharedSlice>>) {
        match Patch::for_codec(codec) {
            Some(patch) => self.store.enable_patches(patch, references),
            None if self.apply_rule.encodes_during_update(codec) => self.store.set_pull_codec(codec),
            None => {}
        }
    }

    /// Sets the thread pool that updates large slices in parallel.
    pub fn set_thread_pool(&mut self, thread_pool: Arc<dyn ForkJoin>) {
        self.store.set_thread_pool(thread_pool);
    }

    /// The layout of the shard's slices.
    pub fn shape(&self) -> &ShardShape {
        &self.shape
    }

    /// The maximum number of pushes that may be held for one worker at the same time.
    pub fn held_max(&self) -> usize {
        self.ledger.outcomes_max()
    }

    /// Returns a snapshot of the current parameters.
    pub fn snapshot(&mut self) -> Snapshot {
        self.store.snapshot(self.open_step, self.counters)
    }

    /// The evaluation points after `point` that the shard has reached, newest first, with their times.
    pub fn evaluation_points_after(&self, point: u64) -> impl Iterator<Item = (u64, Time)> {
        self.snapshots.points_after(point)
    }

    /// Handles an event, and appends the resulting effects to `out`.
    pub fn handle(&mut self, now: Time, event: Event<B>, out: &mut Vec<Effect>) {
        match event {
            Event::Request(request) => self.handle_request(now, request, out),
            Event::Residuals(message) => self.handle_residuals(now, message, out),
            Event::Script(request) => self.handle_script_request(now, request, out),
            Event::PullSnapshot { session, point } => self.snapshots.handle_request(now, session, point, out),
            Event::LookupSnapshot { session, point, request } => {
                self.lookup_snapshot(session, point, &request, out)
            }
            Event::SessionClosed { session } => {
                self.parked.retain(|_, p| p.session != session);
                self.deferred_requests.retain(|_, r| r.session != session);
                self.snapshots.remove_waiter(session);
                self.groups.values_mut().for_each(|calls| calls.on_session_closed(session));
                self.publications.on_session_closed(session);
            }
            Event::Command(command) => self.handle_command(now, command, out),
            Event::Tick => self.tick(now, out),
        }
    }

    fn handle_request(&mut self, now: Time, request: Request<B>, out: &mut Vec<Effect>) {
        let accepted = self.check_sender(request.run, request.lineage, request.worker, request.incarnation);
        let must_defer = |(push, _): &(Push, B)| self.must_defer(request.worker, push.sequence);
        if accepted.is_ok() && request.push.as_ref().is_some_and(must_defer) {
            self.defer(request);
            return;
        }
        let Request { session, worker, membership, incarnation, push, pull, .. } = request;
        if accepted.is_ok() {
            self.request_residuals(worker, session, out);
        }
        let sequence = push.as_ref().map(|(p, _)| p.sequence);
        let accepted = accepted.and_then(|()| match push {
            Some((push, gradient)) => {
                let held =
                    HeldPush { session, worker, membership, incarnation, push, gradient: Some(gradient) };
                self.handle_push(now, held, out)
            }
            None => Ok(()),
        });
        let answered = accepted.and_then(|()| match pull {
            Some(pull) => self.handle_pull(now, session, worker, pull, out),
            None => Ok(()),
        });
        if let Err(reason) = answered {
            out.push(Effect::Reply { session, reply: Reply::Rejected { sequence, reason } });
        }
        self.take_cut_if_due(now, out);
    }

    fn check_sender(
        &self,
        run: RunId,
        lineage: Lineage,
        worker: WorkerId,
        incarnation: Incarnation,
    ) -> Result<(), Reject> {
        if run != self.run {
            return Err(Reject::WrongRun { expected: self.run, found: run });
        }
        if lineage != self.lineage {
            return Err(Reject::WrongLineage { expected: self.lineage, found: lineage });
        }
        self.ledger.check_incarnation(worker, incarnation)
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Effect>) {
        let mut parked = std::mem::take(&mut self.parked);
        // All pulls that wait for pushes have the same wait reason, so it is computed only once.
        let missing = OnceCell::new();
        for (&worker, p) in
            parked.iter_mut().filter(|(_, p)| now.seconds_since(p.notified_at) >= WAITING_NOTICE_INTERVAL_S)
        {
            p.notified_at = now;
            let step = p.pull.step;
            let missing = || missing.get_or_init(|| self.missing_pushes()).clone();
            let wait = self.wait_reason(worker, step, missing).expect("a parked pull has a wait reason");
            out.push(Effect::Reply { session: p.session, reply: Reply::Waiting { step, wait } });
        }
        self.parked = parked;
        let position = self.position();
        self.snapshots.notify_waiters(now, position, out);
        self.expire_collection(now, out);
        self.report_if_due(now, out);
        self.expire_calls(now, out);
        if now.seconds_since(self.last_keep_alive_at) >= WAITING_NOTICE_INTERVAL_S {
            self.last_keep_alive_at = now;
            self.notify_waiting_calls(out);
            self.notify_waits_for_receipts(out);
        }
    }

    fn position(&self) -> u64 {
        self.goal.position(self.open_step, self.counters.examples)
    }

    fn is_finished(&self) -> bool {
        self.is_concluded || self.position() >= self.goal.total()
    }

    fn learning_rate(&self) -> f32 {
        self.schedule.rate(self.position(), self.goal.total())
    }
}
