//! Admits workers and settles their pushes.
//!
//! Each time that a worker joins, it gets a new incarnation. When the set of workers changes, all shards are
//! told under a new membership version. For every worker that is new, came back or has left, each shard
//! answers with the worker's next push there. Then all shards are told at which push the worker is settled.
//! Only after that may a worker that joins begin.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{Incarnation, Sequence, ShardId, Stage, Step, WorkerId};
use windlass_common::plan::Membership;
use windlass_common::wire::{
    Body, Member, Order, Phase, Reject, Resume, Task, Traffic, WorkerReport, WorkerState,
};

use super::publishing::Publishing;
use super::{Coordinator, Effect};
use crate::rules::{self, Apply, Rejoin};
use crate::{SessionId, Time};

/// This many bytes between two heartbeats are a transfer in progress, which no timeout interrupts.
const TRANSFER_BYTES_MIN: u64 = 128 << 10;

/// A worker, as the coordinator knows it.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(super) state: WorkerState,
    pub(super) session: Option<SessionId>,
    /// Its process id, by its own account.
    pub(super) process: u32,
    pub(super) incarnation: Incarnation,
    /// Whether steps and rounds count on it.
    pub(super) member: bool,
    /// Whether it has yet to load its data.
    pub(super) is_loading: bool,
    /// Whether it makes no further push.
    pub(super) is_done: bool,
    /// Once it has finished the current stage: the flush after which all its pushes have been reported.
    pub(super) finished: Option<u64>,
    /// The stage after the last barrier that this incarnation has reached.
    pub(super) reached: Stage,
    /// The number of its request to pass a barrier, and the stage that ends there.
    pub(super) barrier: Option<(u64, Stage)>,
    pub(super) publishing: Option<Publishing>,
    /// Whether it has reported that it cannot take part.
    has_withdrawn: bool,
    /// The answers of the shards, until all of them know this incarnation.
    pub(super) pending: Option<Pending>,
    /// The push at which all shards have settled this incarnation.
    pub(super) settled_at: Option<Sequence>,
    /// When it was last heard of, once it has been welcomed.
    pub(super) heard: Option<Time>,
    /// The step that it says it is at, and since when.
    pub(super) step: Step,
    pub(super) stepped: Time,
    /// Steps that it says it has made by itself between pushes.
    local_steps: u64,
    /// What it has measured on its connections, and when they last carried a transfer.
    pub(super) traffic: Option<Traffic>,
    pub(super) transferred: Time,
    /// What its script measures, by name.
    pub(super) metrics: BTreeMap<String, f64>,
    pub(super) lost_at: Time,
    /// The last time at which its next process was known to be loading.
    pub(super) starting_at: Time,
    pub(super) why_lost: String,
    pub(super) report: WorkerReport,
}

/// The answers of the shards about an incarnation that is new to them.
#[derive(Debug, Default)]
pub(super) struct Pending {
    /// The worker's next push on each shard.
    admitted: BTreeMap<ShardId, Resume>,
    /// The lowest clock of the other workers, on the shard where that is largest.
    slowest: Option<Step>,
    next: Option<Resume>,
    settled: BTreeSet<ShardId>,
    void: u64,
}

impl Worker {
    pub(super) fn expected(now: Time) -> Self {
        Self {
            state: WorkerState::Expected,
            session: None,
            process: 0,
            incarnation: Incarnation(0),
            member: false,
            is_loading: false,
            is_done: false,
            finished: None,
            reached: Stage(0),
            barrier: None,
            publishing: None,
            has_withdrawn: false,
            pending: None,
            settled_at: None,
            heard: None,
            step: Step(0),
            stepped: now,
            local_steps: 0,
            traffic: None,
            transferred: Time(0),
            metrics: BTreeMap::new(),
            lost_at: now,
            starting_at: Time(0),
            why_lost: String::new(),
            report: WorkerReport::default(),
        }
    }

    /// A worker that had incarnations before the run was restored.
    pub(super) fn expected_again(now: Time, incarnation: Incarnation) -> Self {
        Self { incarnation, ..Self::expected(now) }
    }

    /// When the rejoin timeout of a lost worker began.
    pub(super) fn awaited_since(&self) -> Time {
        self.lost_at.max(self.starting_at)
    }

    pub(super) fn is_active(&self) -> bool {
        self.state == WorkerState::Active
    }

    pub(super) fn is_lost(&self) -> bool {
        matches!(self.state, WorkerState::Silent | WorkerState::Dead)
    }

    /// Whether it takes part and every shard knows it.
    pub(super) fn is_ready(&self) -> bool {
        self.is_active() && self.pending.is_none()
    }

    /// Whether it takes part, every shard knows it, and it is yet to push.
    fn is_training(&self) -> bool {
        self.is_ready() && !self.is_done && !self.has_finished()
    }

    /// Gives the worker an incarnation that nobody has, so that whatever its last one has sent is refused
    /// from now on.
    pub(super) fn fence(&mut self) {
        self.incarnation = self.incarnation.next();
        self.pending = Some(Pending::default());
        self.settled_at = None;
        (self.barrier, self.publishing) = (None, None);
    }
}

impl Coordinator {
    pub(super) fn worker_at(&self, session: SessionId) -> Option<WorkerId> {
        self.workers.iter().find(|(_, w)| w.session == Some(session)).map(|(&id, _)| id)
    }

    pub(super) fn is_elastic(&self) -> bool {
        self.plan.cluster.membership != Membership::Fixed
    }

    /// The workers that steps and rounds count on, in order of rank. With fixed membership these are all
    /// planned workers.
    pub(super) fn members(&self) -> Vec<WorkerId> {
        match self.is_elastic() {
            true => self.workers.iter().filter(|(_, w)| w.member).map(|(&id, _)| id).collect(),
            false => self.plan.cluster.worker_ids().collect(),
        }
    }

    /// The workers that take part, that every shard knows and that are yet to push, in order of rank.
    pub(super) fn ready(&self) -> Vec<WorkerId> {
        let is_idle = self.stages.is_idle();
        self.workers.iter().filter(|(_, w)| w.is_training() && !is_idle).map(|(&id, _)| id).collect()
    }

    /// The number of workers that training needs to begin: those planned, minus any that are excused.
    pub(super) fn workers_to_begin(&self) -> usize {
        let excused = self.workers.values().filter(|w| self.is_excused(w)).count();
        let planned = (self.plan.cluster.workers as usize).saturating_sub(excused);
        self.federated.awaited_of(planned).max(1)
    }

    /// Whether training may begin without a worker that has joined and has gone again of its own accord. A worker
    /// that crashed is still awaited, since it may be restarted.
    pub(super) fn is_excused(&self, worker: &Worker) -> bool {
        let is_optional = self.is_elastic() || self.plan.goes_on_without_workers();
        worker.state == WorkerState::Left || (worker.has_withdrawn && is_optional)
    }

    /// Handles a worker that has closed its connection because it cannot take part.
    pub(super) fn withdrew(&mut self, now: Time, session: SessionId, why: &str, out: &mut Vec<Effect>) {
        if let Some(id) = self.worker_at(session) {
            self.withdraw(now, id, why, out);
        }
    }

    /// Takes out a worker that is not expected to come back soon.
    pub(super) fn withdraw(&mut self, now: Time, id: WorkerId, why: &str, out: &mut Vec<Effect>) {
        self.workers.entry(id).and_modify(|worker| worker.has_withdrawn = true);
        self.give_up_sites(|worker| worker.has_withdrawn);
        self.gone(now, id, WorkerState::Dead, why, out);
        if self.phase == Phase::Gathering {
            self.start_if_ready(now, out);
        }
    }

    pub(super) fn worker_joined(
        &mut self,
        now: Time,
        session: SessionId,
        id: WorkerId,
        (process, is_loading): (u32, bool),
        out: &mut Vec<Effect>,
    ) {
        if self.is_over() {
            out.push(Effect::Send { session, body: Body::Refused(Reject::Ended) });
            return;
        }
        if self.federated.is_revoked(id) {
            out.push(Effect::Send { session, body: Body::Refused(Reject::Revoked) });
            return;
        }
        if self.is_irreplaceable(id) || self.is_rolling_back() {
            // The rollback closes this connection, and the worker then joins the next lineage.
            self.roll_back_soon(now, format!("{id} has restarted"));
            return;
        }
        let Some(worker) = self.workers.get_mut(&id) else {
            out.push(Effect::Send { session, body: Body::Refused(Reject::UnknownWorker { worker: id }) });
            return;
        };
        self.startup.worker_joined(id);
        let incarnation = worker.incarnation.next();
        if let Some(earlier) = worker.session.take() {
            let found = worker.incarnation;
            let reason = Reject::StaleIncarnation { worker: id, found, current: incarnation };
            out.push(Effect::Send { session: earlier, body: Body::Refused(reason) });
        }
        *worker = Worker {
            state: WorkerState::Active,
            session: Some(session),
            process,
            incarnation,
            member: true,
            is_loading,
            is_done: worker.is_done,
            finished: worker.finished,
            pending: Some(Pending::default()),
            report: worker.report,
            traffic: worker.traffic,
            ..Worker::expected(now)
        };
        let is_done = worker.is_done || worker.has_finished();
        self.leave_open_step(id);
        if is_done {
            self.closing.done(id);
        }
        if let Some(rounds) = &mut self.rounds {
            rounds.take_back(id);
            if self.plan.is_federation() {
                rounds.ask_again(id);
            }
        }
        // The organizer of a study reads these events in the terminal.
        let what = match self.plan.study {
            Some(_) if is_done && !self.is_study_over() => {
                "joined, but counts as out of epochs until this server restarts".into()
            }
            Some(_) => "joined".into(),
            None => format!("joined as incarnation {incarnation}"),
        };
        out.push(Effect::Membership { worker: id, what });
        let moved = self.deal_hosts();
        if self.is_placed() {
            self.admit(&moved, out);
        }
        self.tell_hosts(&moved, Some(id), out);
        self.deal_tasks(out);
    }

    /// Tells every shard which workers take part now. Each shard answers for the workers that it did not
    /// know. `moved` are the clients that are assigned to another worker from now on.
    pub(super) fn admit(&mut self, moved: &[Task], out: &mut Vec<Effect>) {
        let known = self.workers.iter().filter(|(_, w)| w.incarnation > Incarnation(0));
        let (members, departed): (Vec<_>, Vec<_>) = match self.is_elastic() {
            true => known.partition(|(_, w)| w.member),
            false => known.filter(|(_, w)| w.state != WorkerState::Left).partition(|_| true),
        };
        if members.is_empty() && departed.is_empty() {
            return;
        }
        let named = |workers: Vec<(&WorkerId, &Worker)>| -> Vec<Member> {
            let member = |(&worker, w): (&WorkerId, &Worker)| Member { worker, incarnation: w.incarnation };
            workers.into_iter().map(member).collect()
        };
        let (members, departed) = (named(members), named(departed));
        self.membership = self.membership.next();
        let membership = self.membership;
        out.push(Effect::Members { membership, members: members.clone(), moved: moved.to_vec() });
        self.to_all_shards(&Order::Membership { membership, members, departed }, out);
    }

    pub(super) fn admitted(
        &mut self,
        shard: ShardId,
        (id, incarnation): (WorkerId, Incarnation),
        next: Resume,
        slowest: Option<Step>,
        out: &mut Vec<Effect>,
    ) {
        let shards = self.plan.cluster.shards() as usize;
        let is_open = self.phase == Phase::Training;
        // A worker that did not take part at the checkpoint begins with the slowest of those that did.
        let slowest_then = self.restore.as_ref().filter(|r| !r.members.contains(&id)).map(|r| r.slowest);
        let (step, apply) = (self.closing.open(), rules::rules(&self.plan).0);
        let is_elastic = self.is_elastic();
        let Some(worker) = self.workers.get_mut(&id).filter(|w| w.incarnation == incarnation) else { return };
        let Some(pending) = &mut worker.pending else { return };
        pending.admitted.insert(shard, next);
        pending.slowest = pending.slowest.max(slowest);
        if pending.admitted.len() < shards || pending.next.is_some() {
            return;
        }
        let resumes = pending.admitted.values().copied();
        let is_first = self.rejoin == Rejoin::AtFirst;
        let mut next = if is_first { resumes.min() } else { resumes.max() }.expect("there is a shard");
        if is_elastic && worker.member && is_open {
            next.step = match apply {
                // The open step has its cohort already.
                Apply::Hold { .. } => step.next(),
                // The worker begins with the others: nobody waits for steps at which it was not there.
                Apply::Immediate { .. } | Apply::Mix { .. } => {
                    next.step.max(pending.slowest.unwrap_or_default())
                }
                Apply::HoldAll | Apply::Round { .. } | Apply::Buffer { .. } => next.step,
            };
        }
        if let (Phase::Gathering, Apply::Hold { .. }) = (self.phase, apply) {
            // This worker had joined for a step that was yet to come, in a run that has been restored since.
            // It is there when the open step goes on, and takes part in it.
            next.step = step;
        }
        if let (Some(slowest), Apply::Immediate { .. } | Apply::Mix { .. }) = (slowest_then, apply) {
            next.step = next.step.max(slowest);
        }
        if let (true, Apply::Hold { .. }) = (self.stages.is_idle(), apply) {
            // The open step is the first of the next training.
            next.step = step;
        }
        pending.next = Some(next);
        let order = Order::Settle { worker: id, incarnation, next, void_missing: !is_first };
        self.to_all_shards(&order, out);
    }

    pub(super) fn settled(
        &mut self,
        now: Time,
        shard: ShardId,
        (id, incarnation): (WorkerId, Incarnation),
        void: u64,
        out: &mut Vec<Effect>,
    ) {
        let shards = self.plan.cluster.shards() as usize;
        let Some(worker) = self.workers.get_mut(&id).filter(|w| w.incarnation == incarnation) else { return };
        let Some(pending) = &mut worker.pending else { return };
        let (Some(next), true) = (pending.next, pending.settled.insert(shard)) else { return };
        pending.void += void;
        if pending.settled.len() < shards {
            return;
        }
        let void = pending.void;
        worker.pending = None;
        worker.settled_at = Some(next.sequence);
        if !worker.is_active() {
            let what =
                format!("settled at push {}; {void} of its pushes are void on some shard", next.sequence);
            out.extend(self.plan.study.is_none().then_some(Effect::Membership { worker: id, what }));
        } else if let Some(session) = worker.session {
            (worker.heard, worker.step, worker.stepped) = (Some(now), next.step, now);
            let clients = self.hosts.clients_of(id);
            out.push(Effect::Send { session, body: self.welcome(Some(id), next, clients) });
        }
        match self.phase {
            Phase::Gathering => self.start_if_ready(now, out),
            Phase::Training => {
                self.open_round_if_none(now, out);
                self.close_if_due(now, out);
            }
            Phase::Finishing => self.finalize_if_settled(out),
            Phase::Done | Phase::Failed => {}
        }
    }

    pub(super) fn open_round_if_none(&mut self, now: Time, out: &mut Vec<Effect>) {
        if self.rounds.as_ref().is_some_and(|rounds| rounds.is_none_open()) {
            self.open_round(now, out);
        }
    }

    /// Assigns the clients anew among the workers that take part, once the training has begun. Returns the
    /// clients that have moved.
    pub(super) fn deal_hosts(&mut self) -> Vec<Task> {
        match self.is_elastic() && self.phase == Phase::Training {
            true => self.hosts.deal_anew(&self.members()),
            false => Vec::new(),
        }
    }

    /// If clients have moved, tells each worker its own, except `beside`, which is about to be welcomed.
    pub(super) fn tell_hosts(&self, moved: &[Task], beside: Option<WorkerId>, out: &mut Vec<Effect>) {
        if moved.is_empty() {
            return;
        }
        let mut clients = self.hosts.by_worker();
        for (&id, worker) in self.workers.iter().filter(|(id, w)| w.is_ready() && Some(**id) != beside) {
            if let Some(session) = worker.session {
                let clients = clients.get_mut(id.index()).map(std::mem::take).unwrap_or_default();
                out.push(Effect::Send { session, body: Body::AssignClients { clients } });
            }
        }
    }

    /// Assigns the clients of the open round that no worker trains any more to workers that take part.
    pub(super) fn deal_tasks(&mut self, out: &mut Vec<Effect>) {
        if !self.is_elastic() || self.phase != Phase::Training {
            return;
        }
        self.retire_from_round(self.now, out);
        self.ask_arrivals(out);
        let members = self.members();
        let Some(rounds) = &mut self.rounds else { return };
        if let Some((step, tasks)) = rounds.deal_anew(&self.hosts, &members) {
            out.push(Effect::Dealt { step, tasks: tasks.clone() });
            self.to_all_shards(&Order::Open { step, tasks }, out);
        }
    }

    /// Notes that a worker has pushed. In a round it may be at one step for long, and is not stalled.
    pub(super) fn has_moved(&mut self, now: Time, worker: WorkerId) {
        if let Some(worker) = self.workers.get_mut(&worker) {
            worker.stepped = now;
        }
    }

    /// Notes that a worker is alive. One that was silent takes part again if it has not been given up.
    pub(super) fn heard(
        &mut self,
        now: Time,
        session: SessionId,
        (step, local_steps): (Step, u64),
        traffic: Traffic,
        out: &mut Vec<Effect>,
    ) {
        let Some(id) = self.worker_at(session) else { return };
        let Some(worker) = self.workers.get_mut(&id) else { return };
        if worker.state == WorkerState::Silent {
            worker.state = WorkerState::Active;
            if let Some(rounds) = self.rounds.as_mut().filter(|_| self.plan.is_federation()) {
                rounds.take_back(id);
                rounds.ask_again(id);
            }
            out.push(Effect::Membership { worker: id, what: "is responding again".into() });
        }
        worker.heard = Some(now);
        let total = |traffic: Traffic| traffic.bytes_up.saturating_add(traffic.bytes_down);
        if total(traffic).saturating_sub(worker.traffic.replace(traffic).map_or(0, total))
            >= TRANSFER_BYTES_MIN
        {
            worker.transferred = now;
        }
        if (worker.step, worker.local_steps) != (step, local_steps) {
            (worker.step, worker.local_steps, worker.stepped) = (step, local_steps, now);
        }
    }
}
