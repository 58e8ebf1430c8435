//! Decides, for one shard, when a push counts and when a pull is answered.

mod apply;
mod averaging;
mod base_snapshots;
mod calls;
mod collect_residuals;
mod cut;
mod event;
mod exports;
mod orders;
mod publications;
mod pull;
mod push;
mod replication_log;
mod report;
mod rows;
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
use windlass_common::plan::{Aggregation, ClientWeighting, Goal, Membership, Plan, PlanError};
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
    Effect, Event, Reply, Request, ResidualsMessage, ResidualsPart, ScriptRequest, ScriptRequestKind,
};
pub use exports::ExportKind;
use publications::Publications;
pub use publications::{ScriptState, Upload};
use replication_log::ReplicationLog;
pub use replication_log::{DIGEST_INTERVAL_VERSIONS, LogPayload, ReplicationError};
pub use report::{REPORTED_WAITS_MAX, SHARD_REPORT_INTERVAL_S};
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

/// Memory for the values at evaluation points, in bytes. There is always room for [`SNAPSHOTS_MIN`] of them.
pub const SNAPSHOT_BUDGET_BYTES: u64 = 256 << 20;

/// Seconds between two notices: a parked pull is told what it waits for, and an observer that its evaluation
/// point has not been reached.
pub const WAITING_NOTICE_INTERVAL_S: u64 = 2;

/// One shard: its values, the state of each worker, and the requests that wait.
#[derive(Debug)]
pub struct Shard<B> {
    run: RunId,
    lineage: Lineage,
    shape: ShardShape,
    apply_rule: ApplyRule,
    release_rule: ReleaseRule,
    rejoin_rule: RejoinRule,
    is_elastic: bool,
    /// Whether clients push. Otherwise each worker pushes for itself.
    is_federated: bool,
    /// Whether a worker may push only for the client with its own number.
    has_one_client_per_worker: bool,
    /// Whether pushes in a buffer count by their examples.
    is_weighted_by_examples: bool,
    aggregation: Aggregation,
    /// Whether the mean of a round is exported instead of applied.
    is_combiner: bool,
    schedule: Schedule,
    goal: Goal,
    store: ParameterStore,
    ledger: Ledger,
    tables: Tables,
    has_started: bool,
    /// The first step that has not been applied.
    open_step: Step,
    counters: UpdateCounters,
    /// Pushes for the open step, in the order of their reduction.
    held: BTreeMap<CohortEntry, HeldPush<B>>,
    /// The clients asked in the open round, with their workers.
    tasks: Vec<ClientTask>,
    /// Tasks not yet announced to their workers: they were assigned after the worker had begun the round.
    unannounced_tasks: BTreeSet<ClientTask>,
    /// Whether the coordinator has said that the training is over.
    is_concluded: bool,
    /// The values that workers were sent last, if a push is applied with those that it was computed on.
    base_snapshots: BaseSnapshots,
    /// At most one pull per worker.
    parked: BTreeMap<WorkerId, ParkedPull>,
    /// The values that the step before was computed on, for a worker that computes it again.
    previous_snapshot: Option<Snapshot>,
    snapshots: EvaluationSnapshots,
    partial_pushes: u64,
    cut: CutState,
    /// Requests whose pushes do not belong to the checkpoint that is being taken. At most one per worker.
    deferred_requests: BTreeMap<WorkerId, Request<B>>,
    log: ReplicationLog<B>,
    /// The residuals, if the codec leaves something out of pushes for good.
    residuals: Option<ResidualCollector>,
    /// When the shard has last reported its state.
    last_report_at: Time,
    /// The number of shards in the run.
    shard_count: u32,
    stage: Stage,
    /// The collective calls of this stage.
    groups: BTreeMap<GroupId, GroupCalls>,
    /// The node of each worker, if those calls add up each node's contributions first.
    worker_nodes: Arc<[u32]>,
    /// When the workers that wait in calls were last notified.
    last_keep_alive_at: Time,
    publications: Publications,
    /// `None` in a pushing run.
    averaging: Option<AveragingState>,
    /// The workers that have left their groups.
    exiting_workers: BTreeSet<WorkerId>,
}

/// Answers to this session go nowhere.
const NO_SESSION: SessionId = SessionId(u64::MAX);

#[derive(Debug)]
struct HeldPush<B> {
    session: SessionId,
    membership: MembershipVersion,
    incarnation: Incarnation,
    push: Push,
    /// `None` on a standby that was told only the mean of several pushes.
    gradient: Option<B>,
}

impl<B: PushedGradient> HeldPush<B> {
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
        let LoggedPush { membership, incarnation, push, .. } = logged;
        Self { session: NO_SESSION, membership, incarnation, push, gradient }
    }

    fn to_logged(&self, worker: WorkerId) -> LoggedPush {
        LoggedPush {
            worker,
            membership: self.membership,
            incarnation: self.incarnation,
            push: self.push.clone(),
        }
    }
}

#[derive(Debug)]
struct ParkedPull {
    session: SessionId,
    pull: Pull,
    notified_at: Time,
}

impl<B: PushedGradient> Shard<B> {
    /// Makes a shard of a run, with its initial values.
    ///
    /// # Errors
    /// If the plan cannot be placed; a checked plan can.
    pub fn new(plan: &Plan, run: RunId, lineage: Lineage, id: ShardId) -> Result<Self, PlanError> {
        let (layout, placement) = (plan.layout()?, plan.placement()?);
        let store =
            ParameterStore::new(&layout, &placement, id, plan.optimizer, plan.seed, plan.checkpoints.every);
        let mut shard = Self::with_store(plan, (run, lineage, id), store, None)?;
        shard.retain_snapshot_if_due(&mut Vec::new());
        Ok(shard)
    }

    /// Makes a shard that has these slices instead of its initial values. It takes no snapshot, because the store
    /// would cache it with counts that the caller has yet to restore.
    fn with_slices(
        plan: &Plan,
        (run, lineage, id): (RunId, Lineage, ShardId),
        version: Version,
        slices: Vec<SliceState>,
    ) -> Result<Self, PlanError> {
        let references = slices.iter().map(|slice| slice.reference.clone()).collect();
        let store = ParameterStore::restored(&plan.placement()?, id, plan.optimizer, version, slices);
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
            schedule: plan.schedule.clone(),
            goal: plan.goal(),
            store,
            tables: Tables::new(plan, id),
            ledger: Ledger::new(rules::outcomes_max(plan)),
            has_started: false,
            open_step: Step(0),
            counters: UpdateCounters::default(),
            held: BTreeMap::new(),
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

    /// Sets the codec in which workers are sent values.
    fn set_pull_codec(&mut self, codec: Codec, references: Option<Vec<SharedSlice>>) {
        match Patch::for_codec(codec) {
            Some(patch) => self.store.enable_patches(patch, references),
            None if self.apply_rule.encodes_during_update(codec) => self.store.set_pull_codec(codec),
            None => {}
        }
    }

    /// From now on these threads help to update large slices.
    pub fn set_thread_pool(&mut self, thread_pool: Arc<dyn ForkJoin>) {
        self.store.set_thread_pool(thread_pool);
    }

    /// The slices of the shard.
    pub fn shape(&self) -> &ShardShape {
        &self.shape
    }

    /// Most pushes of one worker that may be held at once.
    pub fn held_max(&self) -> usize {
        self.ledger.outcomes_max()
    }

    /// The present values.
    pub fn snapshot(&mut self) -> Snapshot {
        self.store.snapshot(self.open_step, self.counters)
    }

    /// The evaluation points after `point` that the shard has reached, newest first, with their times.
    pub fn evaluation_points_after(&self, point: u64) -> impl Iterator<Item = (u64, Time)> {
        self.snapshots.points_after(point)
    }

    /// Handles an event, and adds what is to be done to `out`.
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
            Event::Order(order) => self.handle_order(now, order, out),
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
            Some((push, gradient)) => self.handle_push(
                now,
                HeldPush { session, membership, incarnation, push, gradient: Some(gradient) },
                worker,
                out,
            ),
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
        // It is the same for all pulls that wait for pushes.
        let missing = OnceCell::new();
        for (&worker, p) in
            parked.iter_mut().filter(|(_, p)| now.seconds_since(p.notified_at) >= WAITING_NOTICE_INTERVAL_S)
        {
            p.notified_at = now;
            let step = p.pull.step;
            let missing = || missing.get_or_init(|| self.missing_pushes()).clone();
            let wait = self.wait_reason(worker, step, missing).expect("a parked pull waits for something");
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
