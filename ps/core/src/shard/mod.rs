//! Decides, for one shard, when a push counts and when a pull is answered.

mod apply;
mod averaging;
mod bases;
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
use windlass_common::plan::{Aggregation, Goal, Membership, Plan, PlanError, Weights};
use windlass_common::schedule::Schedule;
use windlass_common::wire::{Entry, LoggedPush, Pull, Push, Reject, Task};

use averaging::Averaging;
use bases::Bases;
pub use calls::GROUPS_MAX;
pub use collect_residuals::GIVEN_WITHIN_S;
use collect_residuals::ResidualCollector;
use cut::Cut;
pub use cut::{Image, ShardState};
pub use event::{
    Effect, Event, Reply, Request, ResidualsPart, ResidualsSent, ScriptRequest, ScriptRequestKind,
};
pub use exports::Exported;
use publications::Publications;
pub use publications::{ScriptState, Upload};
use replication_log::ReplicationLog;
pub use replication_log::{DIGEST_EVERY, LoggedFloats, ReplicationError};
pub use report::{BLOCKED_MAX, STANDING_EVERY_S};
use snapshots::Snapshots;
pub use snapshots::{SNAPSHOTS_MAX, SNAPSHOTS_MIN, WAITERS_MAX};

use crate::collective::GroupCalls;
use crate::ledger::Ledger;
use crate::residuals::Residuals;
use crate::rules::{self, Apply, Rejoin, Release};
use crate::store::{
    ForkJoin, GradientSource, Made, PushedGradient, Shape, SliceState, SliceValues, Snapshot, Store,
};
use crate::{SessionId, Time};

/// Memory for the values at evaluation points, in bytes. There is always room for [`SNAPSHOTS_MIN`] of them.
pub const SNAPSHOT_BYTES: u64 = 256 << 20;

/// Seconds between two notices: a parked pull is told what it waits for, and an observer that its evaluation
/// point has not been reached.
pub const WAITING_NOTICE_S: u64 = 2;

/// One shard: its values, the state of each worker, and the requests that wait.
#[derive(Debug)]
pub struct Shard<B> {
    run: RunId,
    lineage: Lineage,
    shape: Shape,
    apply: Apply,
    release: Release,
    rejoin: Rejoin,
    is_elastic: bool,
    /// Whether clients push. Otherwise each worker pushes for itself.
    by_client: bool,
    /// Whether a worker may push only for the client with its own number.
    is_own_client: bool,
    /// Whether pushes in a buffer count by their examples.
    by_work: bool,
    aggregation: Aggregation,
    /// Whether the mean of a round is exported instead of applied.
    is_combiner: bool,
    schedule: Schedule,
    goal: Goal,
    store: Store,
    ledger: Ledger,
    tables: Tables,
    started: bool,
    /// The first step that has not been applied.
    open: Step,
    made: Made,
    /// Pushes for the open step, in the order of their reduction.
    held: BTreeMap<Entry, Held<B>>,
    /// The clients asked in the open round, with their workers.
    tasks: Vec<Task>,
    /// Tasks not yet announced to their workers: they were assigned after the worker had begun the round.
    anew: BTreeSet<Task>,
    /// Whether the coordinator has said that the training is over.
    concluded: bool,
    /// The values that workers were sent last, if a push is applied with those that it was computed on.
    bases: Bases,
    /// At most one pull per worker.
    parked: BTreeMap<WorkerId, Parked>,
    /// The values that the step before was computed on, for a worker that computes it again.
    previous: Option<Snapshot>,
    snapshots: Snapshots,
    partial: u64,
    cut: Cut,
    /// Requests whose pushes do not belong to the checkpoint that is being taken. At most one per worker.
    aside: BTreeMap<WorkerId, Request<B>>,
    log: ReplicationLog<B>,
    /// The residuals, if the codec leaves something out of pushes for good.
    left: Option<ResidualCollector>,
    /// When the shard has last reported its state.
    told: Time,
    /// The number of shards in the run.
    shards: u32,
    stage: Stage,
    /// The collective calls of this stage.
    groups: BTreeMap<GroupId, GroupCalls>,
    /// The node of each worker, if those calls add up each node's contributions first.
    summed_nodes: Arc<[u32]>,
    /// When the workers that wait in calls were last notified.
    notified: Time,
    publications: Publications,
    /// `None` in a pushing run.
    averaging: Option<Averaging>,
    /// The workers that have left their groups.
    exiting: BTreeSet<WorkerId>,
}

/// Answers to this session go nowhere.
const NOBODY: SessionId = SessionId(u64::MAX);

#[derive(Debug)]
struct Held<B> {
    session: SessionId,
    membership: MembershipVersion,
    incarnation: Incarnation,
    push: Push,
    /// `None` on a standby that was told only the mean of several pushes.
    gradient: Option<B>,
}

impl<B: PushedGradient> Held<B> {
    fn contribution(&self, weights: Weights) -> Contribution<'_> {
        let count = match weights {
            Weights::Examples => self.push.examples.into(),
            Weights::Uniform => 1,
        };
        Contribution { values: self.values(), count }
    }

    fn values(&self) -> &[f32] {
        self.gradient.as_ref().map(PushedGradient::floats).unwrap_or_default()
    }

    fn source(&self) -> Option<&dyn GradientSource> {
        self.gradient.as_ref().and_then(PushedGradient::source)
    }

    fn of(logged: LoggedPush, gradient: Option<B>) -> Self {
        let LoggedPush { membership, incarnation, push, .. } = logged;
        Self { session: NOBODY, membership, incarnation, push, gradient }
    }

    fn logged(&self, worker: WorkerId) -> LoggedPush {
        LoggedPush {
            worker,
            membership: self.membership,
            incarnation: self.incarnation,
            push: self.push.clone(),
        }
    }
}

#[derive(Debug)]
struct Parked {
    session: SessionId,
    pull: Pull,
    told: Time,
}

impl<B: PushedGradient> Shard<B> {
    /// Makes a shard of a run, with its initial values.
    ///
    /// # Errors
    /// If the plan cannot be placed; a checked plan can.
    pub fn new(plan: &Plan, run: RunId, lineage: Lineage, id: ShardId) -> Result<Self, PlanError> {
        let (layout, placement) = (plan.layout()?, plan.placement()?);
        let store = Store::new(&layout, &placement, id, plan.optimizer, plan.seed, plan.checkpoints.every);
        let mut shard = Self::with_store(plan, (run, lineage, id), store, None)?;
        shard.keep_snapshot_if_due(&mut Vec::new());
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
        let store = Store::restored(&plan.placement()?, id, plan.optimizer, version, slices);
        Self::with_store(plan, (run, lineage, id), store, references)
    }

    fn with_store(
        plan: &Plan,
        (run, lineage, id): (RunId, Lineage, ShardId),
        store: Store,
        references: Option<Vec<SliceValues>>,
    ) -> Result<Self, PlanError> {
        let (layout, placement) = (plan.layout()?, plan.placement()?);
        let (apply, release) = rules::rules(plan);
        let mut shard = Self {
            run,
            lineage,
            shape: Shape::new(&placement, id, plan.codecs),
            apply,
            release,
            rejoin: rules::rejoin(plan),
            is_elastic: plan.cluster.membership != Membership::Fixed,
            by_client: plan.mode.local().is_some(),
            is_own_client: plan.mode.local().is_none() || plan.has_own_clients(),
            by_work: plan.training.interval.is_some(),
            aggregation: plan.aggregation,
            is_combiner: plan.is_combiner(),
            schedule: plan.schedule.clone(),
            goal: plan.goal(),
            store,
            tables: Tables::new(plan, id),
            ledger: Ledger::new(rules::outcomes_max(plan)),
            started: false,
            open: Step(0),
            made: Made::default(),
            held: BTreeMap::new(),
            tasks: Vec::new(),
            anew: BTreeSet::new(),
            concluded: false,
            bases: Bases::new(plan.mode.in_flight()),
            parked: BTreeMap::new(),
            previous: None,
            snapshots: Snapshots::new(plan, SNAPSHOT_BYTES / (4 * layout.total()).max(1)),
            partial: 0,
            cut: Cut::None,
            aside: BTreeMap::new(),
            log: ReplicationLog::new(plan),
            left: ResidualCollector::new(plan, Residuals::new()),
            told: Time(0),
            shards: placement.shards(),
            stage: Stage(0),
            groups: BTreeMap::new(),
            summed_nodes: plan.summed_nodes().unwrap_or_default().into(),
            notified: Time(0),
            publications: Publications::default(),
            averaging: None,
            exiting: BTreeSet::new(),
        };
        shard.store.expect_kept(rules::versions_kept(plan));
        shard.store.update_by(&placement, &plan.model.updates);
        shard.send_in(plan.codecs.pull, references);
        shard.averaging = Averaging::new(plan, || shard.image());
        Ok(shard)
    }

    /// Sets the codec in which workers are sent values.
    fn send_in(&mut self, codec: Codec, references: Option<Vec<SliceValues>>) {
        match Patch::of(codec) {
            Some(patch) => self.store.refer(patch, references),
            None if self.apply.writes(codec) => self.store.send_in(codec),
            None => {}
        }
    }

    /// From now on these threads help to update large slices.
    pub fn lend(&mut self, hands: Arc<dyn ForkJoin>) {
        self.store.lend(hands);
    }

    /// The slices of the shard.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Most pushes of one worker that may be held at once.
    pub fn held_max(&self) -> usize {
        self.ledger.outcomes_max()
    }

    /// The present values.
    pub fn snapshot(&mut self) -> Snapshot {
        self.store.snapshot(self.open, self.made)
    }

    /// The evaluation points after `point` that the shard has reached, newest first, with their times.
    pub fn evaluation_points_after(&self, point: u64) -> impl Iterator<Item = (u64, Time)> {
        self.snapshots.after(point)
    }

    /// Handles an event, and adds what is to be done to `out`.
    pub fn handle(&mut self, now: Time, event: Event<B>, out: &mut Vec<Effect>) {
        match event {
            Event::Request(request) => self.request(now, request, out),
            Event::ResidualsSent(given) => self.given(now, given, out),
            Event::Script(request) => self.script_request(now, request, out),
            Event::PullSnapshot { session, point } => self.snapshots.ask(now, session, point, out),
            Event::LookupSnapshot { session, point, request } => {
                self.lookup_snapshot(session, point, &request, out)
            }
            Event::Closed { session } => {
                self.parked.retain(|_, p| p.session != session);
                self.aside.retain(|_, r| r.session != session);
                self.snapshots.forget(session);
                self.groups.values_mut().for_each(|calls| calls.closed(session));
                self.publications.closed(session);
            }
            Event::Order(order) => self.order(now, order, out),
            Event::Tick => self.tick(now, out),
        }
    }

    fn request(&mut self, now: Time, request: Request<B>, out: &mut Vec<Effect>) {
        let heard = self.hear(request.run, request.lineage, request.worker, request.incarnation);
        let is_aside = |(push, _): &(Push, B)| self.is_aside(request.worker, push.sequence);
        if heard.is_ok() && request.push.as_ref().is_some_and(is_aside) {
            self.set_aside(request);
            return;
        }
        let Request { session, worker, membership, incarnation, push, pull, .. } = request;
        if heard.is_ok() {
            self.ask_to_give(worker, session, out);
        }
        let sequence = push.as_ref().map(|(p, _)| p.sequence);
        let heard = heard.and_then(|()| match push {
            Some((push, gradient)) => self.push(
                now,
                Held { session, membership, incarnation, push, gradient: Some(gradient) },
                worker,
                out,
            ),
            None => Ok(()),
        });
        let answered = heard.and_then(|()| match pull {
            Some(pull) => self.pull(now, session, worker, pull, out),
            None => Ok(()),
        });
        if let Err(reason) = answered {
            out.push(Effect::Reply { session, reply: Reply::Rejected { sequence, reason } });
        }
        self.take_cut_if_due(now, out);
    }

    fn hear(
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
        self.ledger.hear(worker, incarnation)
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Effect>) {
        let mut parked = std::mem::take(&mut self.parked);
        // It is the same for all pulls that wait for pushes.
        let missing = OnceCell::new();
        for (&worker, p) in parked.iter_mut().filter(|(_, p)| now.seconds_since(p.told) >= WAITING_NOTICE_S) {
            p.told = now;
            let step = p.pull.step;
            let missing = || missing.get_or_init(|| self.missing()).clone();
            let wait = self.wait(worker, step, missing).expect("a parked pull waits for something");
            out.push(Effect::Reply { session: p.session, reply: Reply::Waiting { step, wait } });
        }
        self.parked = parked;
        let position = self.position();
        self.snapshots.tell_waiters(now, position, out);
        self.look_who_owes(now, out);
        self.tell_standing_if_due(now, out);
        self.expire_calls(now, out);
        if now.seconds_since(self.notified) >= WAITING_NOTICE_S {
            self.notified = now;
            self.notify_waiting_calls(out);
        }
    }

    fn position(&self) -> u64 {
        self.goal.position(self.open, self.made.examples)
    }

    fn is_finished(&self) -> bool {
        self.concluded || self.position() >= self.goal.total()
    }

    fn rate(&self) -> f32 {
        self.schedule.rate(self.position(), self.goal.total())
    }
}
