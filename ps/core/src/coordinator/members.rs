//! Admits workers to the run, and settles their earlier pushes.
//!
//! The coordinator keeps a `Worker` record for each worker, which gets a new incarnation every time it joins.
//! A change to the set of workers takes three steps, which `PendingAdmission` tracks:
//!
//! - The coordinator sends the new set to all shards under a new membership version.
//! - For every worker that has joined, rejoined or left, each shard replies with the next push that it
//!   expects from that worker.
//! - The coordinator chooses one resume point, and all shards settle the worker's pushes up to that point.
//!
//! A joining worker may start only after every shard has confirmed the last step.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{Incarnation, Sequence, ShardId, Stage, Step, WorkerId};
use windlass_common::plan::Membership;
use windlass_common::wire::{
    Body, ClientTask, Member, Phase, Reject, ResumePoint, ShardCommand, Traffic, WorkerReport, WorkerState,
};

use super::epochs::EpochEnd;
use super::publishing::PendingPublish;
use super::{Coordinator, Effect};
use crate::rules::{self, ApplyRule, RejoinRule};
use crate::{SessionId, Time};

/// A worker that transfers at least this many bytes between two heartbeats counts as having a transfer in
/// progress, which timeouts do not interrupt.
const TRANSFER_BYTES_MIN: u64 = 128 << 10;

/// The coordinator's record of one worker.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(super) state: WorkerState,
    /// The worker's control stream, while it is connected.
    pub(super) session: Option<SessionId>,
    /// The process ID that the worker reported.
    pub(super) pid: u32,
    /// Increases whenever the worker joins or is fenced, so that stale messages are rejected.
    pub(super) incarnation: Incarnation,
    /// Whether steps and rounds wait for this worker's pushes.
    pub(super) is_member: bool,
    /// Whether the worker has yet to load its data.
    pub(super) is_loading: bool,
    /// Whether the worker has reported that it will not push again.
    pub(super) is_done: bool,
    /// The flush after which all of the worker's pushes have been reported. Set once the worker has finished
    /// the current stage.
    pub(super) finish_flush: Option<u64>,
    /// The stage after the last barrier that this incarnation has reached.
    pub(super) reached_stage: Stage,
    /// The worker's pending barrier request: the request number, and the stage that ends at the barrier.
    pub(super) barrier: Option<(u64, Stage)>,
    /// The latest epoch that the worker's script has ended.
    pub(super) epoch_end: Option<EpochEnd>,
    /// The worker's unanswered request to publish its uploaded parameters.
    pub(super) pending_publish: Option<PendingPublish>,
    /// Whether the worker has reported that it cannot take part.
    has_withdrawn: bool,
    /// The shards' replies about this incarnation, retained until every shard has settled it.
    pub(super) pending_admission: Option<PendingAdmission>,
    /// The push sequence number at which all shards have settled this incarnation.
    pub(super) settled_sequence: Option<Sequence>,
    /// The time of the worker's last heartbeat. Initialized when the worker is welcomed.
    pub(super) last_heartbeat_at: Option<Time>,
    /// The step that the worker last reported. `last_step_at` is the time of its last progress.
    pub(super) step: Step,
    pub(super) last_step_at: Time,
    /// The number of local steps that the worker reports having taken between pushes.
    local_steps: u64,
    /// The traffic that the worker has measured on its connections. `last_transfer_at` is when they last
    /// carried a transfer.
    pub(super) traffic: Option<Traffic>,
    /// The time of the last heartbeat that reported at least `TRANSFER_BYTES_MIN` of new traffic.
    pub(super) last_transfer_at: Time,
    /// The metrics reported by the worker's script, by name.
    pub(super) metrics: BTreeMap<String, f64>,
    pub(super) lost_at: Time,
    /// The last time at which the worker's next process was known to be loading.
    pub(super) last_loading_at: Time,
    pub(super) lost_reason: String,
    /// The measurements that the worker sent when it left or last reached a barrier.
    pub(super) report: WorkerReport,
}

/// The replies collected from the shards while they admit a worker's new incarnation.
#[derive(Debug, Default)]
pub(super) struct PendingAdmission {
    /// The next push that each shard expects from the worker.
    next_push_by_shard: BTreeMap<ShardId, ResumePoint>,
    /// The clock of the slowest other worker, taking the maximum over the shards' replies.
    slowest_clock: Option<Step>,
    /// The push and step at which the worker resumes, chosen once all shards have replied.
    resume_point: Option<ResumePoint>,
    /// The shards that have settled the worker's pushes up to `resume_point`.
    settled_shards: BTreeSet<ShardId>,
    /// The number of the worker's pushes that were settled as void, summed over the shards.
    void_count: u64,
}

impl Worker {
    pub(super) fn expected(now: Time) -> Self {
        Self {
            state: WorkerState::Expected,
            session: None,
            pid: 0,
            incarnation: Incarnation(0),
            is_member: false,
            is_loading: false,
            is_done: false,
            finish_flush: None,
            reached_stage: Stage(0),
            barrier: None,
            epoch_end: None,
            pending_publish: None,
            has_withdrawn: false,
            pending_admission: None,
            settled_sequence: None,
            last_heartbeat_at: None,
            step: Step(0),
            last_step_at: now,
            local_steps: 0,
            traffic: None,
            last_transfer_at: Time(0),
            metrics: BTreeMap::new(),
            lost_at: now,
            last_loading_at: Time(0),
            lost_reason: String::new(),
            report: WorkerReport::default(),
        }
    }

    /// Creates the record of a worker whose last incarnation before the run was restored was `incarnation`.
    pub(super) fn restored(now: Time, incarnation: Incarnation) -> Self {
        Self { incarnation, ..Self::expected(now) }
    }

    /// When the rejoin timeout of a lost worker began.
    pub(super) fn awaited_since(&self) -> Time {
        self.lost_at.max(self.last_loading_at)
    }

    pub(super) fn is_active(&self) -> bool {
        self.state == WorkerState::Active
    }

    pub(super) fn is_lost(&self) -> bool {
        matches!(self.state, WorkerState::Silent | WorkerState::Dead)
    }

    /// Whether the worker is active and every shard has admitted it.
    pub(super) fn is_ready(&self) -> bool {
        self.is_active() && self.pending_admission.is_none()
    }

    /// Whether the worker is active, has been admitted by every shard, and has not finished pushing.
    fn is_training(&self) -> bool {
        self.is_ready() && !self.is_done && !self.has_finished()
    }

    /// Advances the worker to an incarnation that no process uses, so that all messages from its previous
    /// incarnation are rejected from now on.
    pub(super) fn fence(&mut self) {
        self.incarnation = self.incarnation.next();
        self.pending_admission = Some(PendingAdmission::default());
        self.settled_sequence = None;
        (self.barrier, self.pending_publish) = (None, None);
    }
}

impl Coordinator {
    pub(super) fn worker_for_session(&self, session: SessionId) -> Option<WorkerId> {
        self.workers.iter().find(|(_, w)| w.session == Some(session)).map(|(&id, _)| id)
    }

    /// The workers that `is_selected` accepts, in rank order.
    pub(super) fn workers_where(&self, is_selected: impl Fn(&Worker) -> bool) -> Vec<WorkerId> {
        self.workers.iter().filter(|(_, w)| is_selected(w)).map(|(&id, _)| id).collect()
    }

    pub(super) fn is_elastic(&self) -> bool {
        self.plan.cluster.membership != Membership::Fixed
    }

    /// The workers that steps and rounds wait for, in rank order. With fixed membership, these are all
    /// planned workers.
    pub(super) fn members(&self) -> Vec<WorkerId> {
        match self.is_elastic() {
            true => self.workers_where(|w| w.is_member),
            false => self.plan.cluster.worker_ids().collect(),
        }
    }

    /// The workers that are active, have been admitted by every shard, and have not finished pushing, in rank
    /// order.
    pub(super) fn ready_workers(&self) -> Vec<WorkerId> {
        self.workers_where(|w| w.is_training() && !self.stages.is_idle())
    }

    /// The number of workers required to start training: the planned workers, minus those that training can
    /// start without.
    pub(super) fn workers_needed_to_start(&self) -> usize {
        let excused = self.workers.values().filter(|w| self.can_start_without(w)).count();
        let planned = (self.plan.cluster.workers as usize).saturating_sub(excused);
        self.federated.awaited_site_count(planned).max(1)
    }

    /// Whether training may start without this worker, because it joined and then left voluntarily. A worker
    /// that crashed is still awaited, since it may be restarted.
    pub(super) fn can_start_without(&self, worker: &Worker) -> bool {
        let is_optional = self.is_elastic() || self.plan.tolerates_lost_workers();
        worker.state == WorkerState::Left || (worker.has_withdrawn && is_optional)
    }

    /// Handles a worker that has closed its connection because it cannot take part.
    pub(super) fn on_worker_withdrew(
        &mut self,
        now: Time,
        session: SessionId,
        reason: &str,
        out: &mut Vec<Effect>,
    ) {
        if let Some(id) = self.worker_for_session(session) {
            self.withdraw(now, id, reason, out);
        }
    }

    /// Marks a worker as lost and not expected to rejoin soon.
    pub(super) fn withdraw(&mut self, now: Time, id: WorkerId, reason: &str, out: &mut Vec<Effect>) {
        self.workers.entry(id).and_modify(|worker| worker.has_withdrawn = true);
        self.exclude_sites(|worker| worker.has_withdrawn);
        self.on_worker_lost(now, id, WorkerState::Dead, reason, out);
        if self.phase == Phase::Gathering {
            self.start_if_ready(now, out);
        }
    }

    pub(super) fn on_worker_joined(
        &mut self,
        now: Time,
        session: SessionId,
        id: WorkerId,
        (pid, is_loading): (u32, bool),
        out: &mut Vec<Effect>,
    ) {
        if self.is_past_training() {
            return out.push(Effect::rejection(session, Reject::Ended));
        }
        if self.federated.is_revoked(id) {
            return out.push(Effect::rejection(session, Reject::Revoked));
        }
        if self.is_irreplaceable(id) || self.is_rolling_back() {
            // The rollback closes this connection, and the worker then joins the next lineage.
            self.schedule_rollback(now, format!("{id} has restarted"));
            return;
        }
        self.readmit_finished_site(id, out);
        let Some(worker) = self.workers.get_mut(&id) else {
            return out.push(Effect::rejection(session, Reject::UnknownWorker { worker: id }));
        };
        self.startup.on_worker_joined(id);
        let incarnation = worker.incarnation.next();
        if let Some(earlier) = worker.session.take() {
            let found = worker.incarnation;
            let reason = Reject::StaleIncarnation { worker: id, found, current: incarnation };
            out.push(Effect::rejection(earlier, reason));
        }
        *worker = Worker {
            state: WorkerState::Active,
            session: Some(session),
            pid,
            incarnation,
            is_member: true,
            is_loading,
            is_done: worker.is_done,
            finish_flush: worker.finish_flush,
            pending_admission: Some(PendingAdmission::default()),
            report: worker.report,
            traffic: worker.traffic,
            ..Worker::expected(now)
        };
        let is_done = worker.is_done || worker.has_finished();
        self.leave_open_step(id);
        if is_done {
            self.step_tracker.mark_done(id);
        }
        if let Some(rounds) = &mut self.rounds {
            rounds.readmit(id);
            if self.plan.is_federation() {
                rounds.resume_waiting_for(id);
            }
        }
        // The organizer of a study reads these events in the terminal.
        let description = match self.plan.study {
            Some(_) => "joined".into(),
            None => format!("joined as incarnation {incarnation}"),
        };
        out.push(Effect::WorkerEvent { worker: id, description });
        let moved = self.reassign_clients();
        if self.is_placed() {
            self.broadcast_membership(&moved, out);
        }
        self.send_client_assignments(&moved, Some(id), out);
        self.reassign_round_tasks(out);
    }

    /// Sends the current membership to every shard. Each shard replies for the incarnations that are new to
    /// it. `moved` lists the clients that have been reassigned to another worker.
    pub(super) fn broadcast_membership(&mut self, moved: &[ClientTask], out: &mut Vec<Effect>) {
        let known = self.workers.iter().filter(|(_, w)| w.incarnation > Incarnation(0));
        let (members, departed): (Vec<_>, Vec<_>) = match self.is_elastic() {
            true => known.partition(|(_, w)| w.is_member),
            false => known.filter(|(_, w)| w.state != WorkerState::Left).partition(|_| true),
        };
        if members.is_empty() && departed.is_empty() {
            return;
        }
        let to_members = |workers: Vec<(&WorkerId, &Worker)>| -> Vec<Member> {
            let member = |(&worker, w): (&WorkerId, &Worker)| Member { worker, incarnation: w.incarnation };
            workers.into_iter().map(member).collect()
        };
        let (members, departed) = (to_members(members), to_members(departed));
        self.membership = self.membership.next();
        let membership = self.membership;
        out.push(Effect::MembersChanged { membership, members: members.clone(), moved: moved.to_vec() });
        self.broadcast_command(&ShardCommand::Membership { membership, members, departed }, out);
    }

    pub(super) fn on_worker_admitted(
        &mut self,
        shard: ShardId,
        (id, incarnation): (WorkerId, Incarnation),
        next: ResumePoint,
        slowest: Option<Step>,
        out: &mut Vec<Effect>,
    ) {
        let shards = self.plan.cluster.shards() as usize;
        let is_training = self.phase == Phase::Training;
        // A worker that was not a member at the checkpoint starts at the clock of the slowest worker that
        // was.
        let restored_slowest =
            self.restore.as_ref().filter(|r| !r.members.contains(&id)).map(|r| r.slowest_clock);
        let (step, apply) = (self.step_tracker.open_step(), rules::mode_rules(&self.plan).0);
        let is_elastic = self.is_elastic();
        let Some(worker) = self.workers.get_mut(&id).filter(|w| w.incarnation == incarnation) else { return };
        let Some(pending) = &mut worker.pending_admission else { return };
        pending.next_push_by_shard.insert(shard, next);
        pending.slowest_clock = pending.slowest_clock.max(slowest);
        if pending.next_push_by_shard.len() < shards || pending.resume_point.is_some() {
            return;
        }
        let resumes = pending.next_push_by_shard.values().copied();
        let resends_missing = self.rejoin_rule == RejoinRule::ResendMissing;
        let mut next = if resends_missing { resumes.min() } else { resumes.max() }
            .expect("a run has at least one shard");
        if is_elastic && worker.is_member && is_training {
            next.step = match apply {
                // The cohort of the open step is already fixed.
                ApplyRule::Hold { .. } => step.next(),
                // The worker starts at the other workers' clock, so that they do not wait for steps that it
                // missed.
                ApplyRule::Immediate { .. } | ApplyRule::Mix { .. } => {
                    next.step.max(pending.slowest_clock.unwrap_or_default())
                }
                ApplyRule::HoldAll | ApplyRule::Round { .. } | ApplyRule::Buffer { .. } => next.step,
            };
        }
        if let (Phase::Gathering, ApplyRule::Hold { .. }) = (self.phase, apply) {
            // This worker may have joined for a future step before the run was restored. It is present when
            // the open step resumes, so it takes part in that step.
            next.step = step;
        }
        if let (Some(slowest), ApplyRule::Immediate { .. } | ApplyRule::Mix { .. }) =
            (restored_slowest, apply)
        {
            next.step = next.step.max(slowest);
        }
        if let (true, ApplyRule::Hold { .. }) = (self.stages.is_idle(), apply) {
            // The open step is the first step of the next training stage.
            next.step = step;
        }
        pending.resume_point = Some(next);
        let command = ShardCommand::Settle { worker: id, incarnation, next, void_missing: !resends_missing };
        self.broadcast_command(&command, out);
    }

    pub(super) fn on_worker_settled(
        &mut self,
        now: Time,
        shard: ShardId,
        (id, incarnation): (WorkerId, Incarnation),
        void: u64,
        out: &mut Vec<Effect>,
    ) {
        let shards = self.plan.cluster.shards() as usize;
        let Some(worker) = self.workers.get_mut(&id).filter(|w| w.incarnation == incarnation) else { return };
        let Some(pending) = &mut worker.pending_admission else { return };
        let (Some(next), true) = (pending.resume_point, pending.settled_shards.insert(shard)) else { return };
        pending.void_count += void;
        if pending.settled_shards.len() < shards {
            return;
        }
        let void = pending.void_count;
        worker.pending_admission = None;
        worker.settled_sequence = Some(next.sequence);
        if !worker.is_active() {
            let description =
                format!("settled at push {}; {void} of its pushes are void on some shard", next.sequence);
            out.extend(self.plan.study.is_none().then_some(Effect::WorkerEvent { worker: id, description }));
        } else if let Some(session) = worker.session {
            (worker.last_heartbeat_at, worker.step, worker.last_step_at) = (Some(now), next.step, now);
            let clients = self.client_assignment.clients_of(id);
            out.push(Effect::Send { session, body: self.welcome_message(Some(id), next, clients) });
            self.record_sign_of_life(id);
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
        if self.rounds.as_ref().is_some_and(|rounds| rounds.needs_new_round()) {
            self.open_round(now, out);
        }
    }

    /// Reassigns the clients among the current members of an elastic run, once training has started. Returns
    /// the clients that have moved.
    pub(super) fn reassign_clients(&mut self) -> Vec<ClientTask> {
        match self.is_elastic() && self.phase == Phase::Training {
            true => self.client_assignment.reassign(&self.members()),
            false => Vec::new(),
        }
    }

    /// If any clients have moved, sends each worker its client list. Skips `except`, which is about to
    /// receive the list in its welcome message.
    pub(super) fn send_client_assignments(
        &self,
        moved: &[ClientTask],
        except: Option<WorkerId>,
        out: &mut Vec<Effect>,
    ) {
        if moved.is_empty() {
            return;
        }
        let mut clients = self.client_assignment.by_worker();
        for (&id, worker) in self.workers.iter().filter(|(id, w)| w.is_ready() && Some(**id) != except) {
            if let Some(session) = worker.session {
                let clients = clients.get_mut(id.index()).map(std::mem::take).unwrap_or_default();
                out.push(Effect::Send { session, body: Body::AssignClients { clients } });
            }
        }
    }

    /// Reassigns the open round's clients whose workers have left to current members.
    pub(super) fn reassign_round_tasks(&mut self, out: &mut Vec<Effect>) {
        if !self.is_elastic() || self.phase != Phase::Training {
            return;
        }
        self.retire_from_round(self.now, out);
        self.add_new_sites_to_round(out);
        let members = self.members();
        let Some(rounds) = &mut self.rounds else { return };
        if let Some((step, tasks)) = rounds.reassign_tasks(&self.client_assignment, &members) {
            out.push(Effect::TasksReassigned { step, tasks: tasks.clone() });
            self.broadcast_command(&ShardCommand::Open { step, tasks }, out);
        }
    }

    /// Records that a worker has pushed. During a round, a worker may stay at one step for a long time
    /// without being stalled.
    pub(super) fn record_worker_progress(&mut self, now: Time, worker: WorkerId) {
        if let Some(worker) = self.workers.get_mut(&worker) {
            worker.last_step_at = now;
        }
    }

    /// Records a worker's heartbeat. A silent worker becomes active again, unless it has already been
    /// removed.
    pub(super) fn on_heartbeat(
        &mut self,
        now: Time,
        session: SessionId,
        (step, local_steps): (Step, u64),
        traffic: Traffic,
        out: &mut Vec<Effect>,
    ) {
        let Some(id) = self.worker_for_session(session) else { return };
        self.record_sign_of_life(id);
        let Some(worker) = self.workers.get_mut(&id) else { return };
        if worker.state == WorkerState::Silent {
            worker.state = WorkerState::Active;
            if let Some(rounds) = self.rounds.as_mut().filter(|_| self.plan.is_federation()) {
                rounds.readmit(id);
                rounds.resume_waiting_for(id);
            }
            out.push(Effect::WorkerEvent { worker: id, description: "is responding again".into() });
        }
        worker.last_heartbeat_at = Some(now);
        let total = |traffic: Traffic| traffic.bytes_up.saturating_add(traffic.bytes_down);
        if total(traffic).saturating_sub(worker.traffic.replace(traffic).map_or(0, total))
            >= TRANSFER_BYTES_MIN
        {
            worker.last_transfer_at = now;
        }
        if (worker.step, worker.local_steps) != (step, local_steps) {
            (worker.step, worker.local_steps, worker.last_step_at) = (step, local_steps, now);
        }
    }
}
