//! Decides when a checkpoint is taken, what it holds, and whether it is complete.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use windlass_common::ids::{
    Examples, Incarnation, Lineage, MembershipVersion, Sequence, ServerId, ShardId, Step, WorkerId,
};
use windlass_common::plan::{Every, Plan};
use windlass_common::wire::{Body, CheckpointStatus, Checkpointed, Order, Phase, Stop, WorkerState};

use super::ending::not_written;
use super::{Coordinator, Effect, Restore};
use crate::rules::{self, Apply};
use crate::{SessionId, Time};

/// A checkpoint that not every shard has taken within this many seconds is postponed, unless a push that it needs is
/// still being transferred.
pub const TAKEN_WITHIN_S: u64 = 5;
/// A checkpoint that has failed is tried again after this many seconds, unless one is asked for earlier.
pub const AGAIN_AFTER_S: u64 = 10;

/// With an adaptive interval, checkpoints are this many times as far apart as the last one took. That keeps their
/// cost under 5%, including the time in which the workers prepare their state, which is not measured.
pub const INTERVAL_PER_COST: u64 = 30;

/// What the coordinator remembers of a run in a checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunState {
    /// The membership version.
    #[serde(rename = "term")]
    pub membership: MembershipVersion,
    /// The last incarnation of each worker that has had one.
    pub incarnations: BTreeMap<WorkerId, Incarnation>,
    /// The step that was open, if the coordinator closes steps.
    pub open: Step,
    /// Federated rounds closed.
    pub rounds: u64,
    /// Whether no further round was to be opened.
    pub concluded: bool,
    /// The number of rounds that a study was planned with. It continues despite `concluded` if it is given more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub study_rounds: Option<u64>,
    /// The norms of the latest accepted updates, if the run rejects outsized ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recent_norms: Vec<f64>,
    /// Examples applied, as far as the coordinator had heard.
    pub examples: Examples,
    /// Optimizer steps made, as far as the coordinator had heard.
    pub steps: u64,
}

/// A checkpoint that is complete but for its manifest.
#[derive(Clone, Debug, PartialEq)]
pub struct Complete {
    /// Its number.
    pub number: u64,
    /// The description of each shard's part by its server, in order.
    pub parts: Vec<String>,
    /// What the coordinator remembers of the run.
    pub state: RunState,
}

/// The checkpoints of a run.
#[derive(Debug)]
pub(super) struct Checkpoints {
    /// The current interval.
    every: Every,
    /// The plan's interval in seconds, if slow checkpoints lengthen it.
    adaptive_from_s: Option<u64>,
    /// In an averaging run, how long the latest restart point took to reach the servers.
    upload_us: u64,
    /// Whether shards apply pushes by themselves, and so have to pause.
    pauses: bool,
    next: u64,
    /// Whether one is wanted now.
    asked: bool,
    running: Option<Running>,
    /// When the last one was begun, and at which step.
    since: (Time, u64),
    /// The earliest time at which a checkpoint that has failed is tried again.
    not_before: Time,
    status: CheckpointStatus,
    /// If the run is to end after the checkpoint that is being taken: why, and when at the latest.
    last: Option<(String, Time)>,
}

/// The checkpoint that is being taken.
#[derive(Debug)]
struct Running {
    number: u64,
    began: Time,
    /// For each shard that has paused, the first push of each worker that it has not settled.
    paused: BTreeMap<ShardId, BTreeMap<WorkerId, Sequence>>,
    /// The pushes that the checkpoint holds, once they are known: those of each worker before this one.
    before: Option<BTreeMap<WorkerId, Sequence>>,
    taken: BTreeSet<ShardId>,
    parts: BTreeMap<ShardId, String>,
    state: RunState,
    is_written: bool,
}

impl Checkpoints {
    /// The checkpoints of a run that begins, or goes on from one.
    pub(super) fn new(plan: &Plan, lineage: Lineage, restore: Option<&Restore>, now: Time) -> Self {
        let newest = restore.and_then(|r| {
            let RunState { examples, rounds, .. } = r.state;
            Some(Checkpointed { number: r.checkpoint?, at_us: r.at_us, examples, rounds })
        });
        let steps = restore.map_or(0, |r| r.state.steps.max(r.state.rounds).max(r.state.open.0));
        let pauses =
            matches!(rules::rules(plan).0, Apply::HoldAll | Apply::Immediate { .. } | Apply::Mix { .. });
        Self {
            every: plan.checkpoints.every,
            adaptive_from_s: match plan.checkpoints.every {
                Every::Seconds(seconds) if plan.checkpoints.adaptive => Some(seconds),
                _ => None,
            },
            upload_us: 0,
            pauses,
            next: restore.map_or(1, |r| r.next),
            asked: false,
            running: None,
            since: (now, steps),
            not_before: now,
            status: CheckpointStatus {
                lineage,
                newest,
                failure: restore.map(|r| r.damaged.clone()).unwrap_or_default(),
                ..CheckpointStatus::default()
            },
            last: None,
        }
    }

    /// Starts over from the copies on the servers, and keeps the record of earlier checkpoints.
    pub(super) fn after_failover(&mut self, plan: &Plan, restore: &Restore, now: Time) {
        let status = CheckpointStatus { is_kept: true, ..self.status() };
        *self = Self::new(plan, status.lineage, Some(restore), now);
        self.status = status;
    }

    pub(super) fn status(&self) -> CheckpointStatus {
        self.status.clone()
    }

    pub(super) fn request(&mut self) {
        self.asked = true;
    }

    pub(super) fn clear_request(&mut self) {
        self.asked = false;
    }

    pub(super) fn uploaded_in(&mut self, upload_us: u64) {
        self.upload_us = upload_us;
    }

    /// Whether the run is shutting down, and waits only for its last checkpoint.
    pub(super) fn is_last(&self) -> bool {
        self.last.is_some()
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// When the checkpoint that is being taken was begun.
    pub(super) fn running_since(&self) -> Option<Time> {
        self.running.as_ref().map(|running| running.began)
    }

    /// Adapts the interval to a checkpoint that took this long to write.
    fn adapt(&mut self, write_us: u64) {
        if let Some(least) = self.adaptive_from_s {
            let cost_us = write_us.saturating_add(self.upload_us);
            self.every = Every::Seconds(least.max(cost_us.saturating_mul(INTERVAL_PER_COST) / 1_000_000));
        }
    }

    pub(super) fn is_due(&self, now: Time, steps: u64) -> bool {
        let (at, step) = self.since;
        let is_time = match self.every {
            Every::Never => false,
            Every::Seconds(seconds) => now >= at.plus_seconds(seconds),
            Every::Steps(every) => steps >= step + every,
        };
        (self.asked && self.last.is_none()) || ((self.asked || is_time) && now >= self.not_before)
    }
}

impl Running {
    /// The workers with a push that belongs to the checkpoint, and that this shard did not have when it paused.
    fn awaited_by(&self, shard: ShardId) -> impl Iterator<Item = WorkerId> {
        let has = self.paused.get(&shard);
        let is_behind = move |(w, s): &(&WorkerId, &Sequence)| {
            has.and_then(|has| has.get(*w)).is_none_or(|settled| settled < *s)
        };
        self.before.iter().flatten().filter(is_behind).map(|(&worker, _)| worker)
    }

    /// Says what the shards that have not taken the checkpoint wait for.
    fn missing(&self, shards: u32) -> String {
        let behind = (0..shards).map(ShardId).filter(|s| !self.taken.contains(s));
        if self.before.is_none() {
            let silent = behind.filter(|s| !self.paused.contains_key(s)).map(|s| s.to_string());
            return format!("{} did not report its progress", silent.collect::<Vec<_>>().join(", "));
        }
        let lacks = |shard: ShardId| {
            let workers: Vec<String> = self.awaited_by(shard).map(|worker| worker.to_string()).collect();
            match workers.is_empty() {
                true => format!("{shard} did not respond"),
                false => format!("{shard} is missing a push from {}", workers.join(", ")),
            }
        };
        behind.map(lacks).collect::<Vec<_>>().join("; ")
    }
}

impl Coordinator {
    /// Optimizer steps or rounds made so far.
    fn steps_made(&self) -> u64 {
        let closed = self.rounds.as_ref().map_or(self.closing.open().0, |rounds| rounds.closed());
        closed.max(self.progress.steps())
    }

    /// What a checkpoint remembers of the run, apart from its shards.
    fn run_state(&self) -> RunState {
        let lives = self.workers.iter().filter(|(_, w)| w.incarnation > Incarnation(0));
        RunState {
            membership: self.membership,
            incarnations: lives.map(|(&id, w)| (id, w.incarnation)).collect(),
            open: self.closing.open(),
            rounds: self.rounds.as_ref().map_or(0, |rounds| rounds.closed()),
            concluded: self.federated.is_concluded()
                || self.rounds.as_ref().is_some_and(|rounds| rounds.is_concluded()),
            study_rounds: self.plan.study_rounds(),
            recent_norms: self
                .plan
                .aggregation
                .norm_max
                .map_or_else(Vec::new, |_| self.federated.guard.recent_norms()),
            examples: self.progress.examples(),
            steps: self.progress.steps(),
        }
    }

    pub(super) fn checkpoint_asked(&mut self, now: Time, session: SessionId, out: &mut Vec<Effect>) {
        // In a run that is to end the last one is being taken already.
        if self.observers.contains(&session)
            && self.checkpoints.last.is_none()
            && !self.plan.is_process_group()
        {
            self.checkpoints.asked = true;
            self.checkpoint_if_due(now, out);
        }
    }

    /// Ends the run: after a last checkpoint if there is time for one, or with the result if that is being
    /// collected.
    pub(super) fn shut_down(&mut self, now: Time, reason: String, out: &mut Vec<Effect>) {
        if let Some(why) = self.completion.store_error() {
            self.fail(format!("{reason}; {}", not_written(why)), out);
            return;
        }
        let is_kept = match self.phase {
            Phase::Training => self.checkpoints.every != Every::Never,
            phase => phase == Phase::Finishing,
        };
        if !is_kept {
            self.fail(reason, out);
            return;
        }
        if self.checkpoints.last.is_none() {
            self.checkpoints.last = Some((reason, now.plus_seconds(self.plan.final_checkpoint_timeout_s())));
            self.checkpoints.not_before = now;
            // A checkpoint may need pushes and residuals of every worker.
            let sessions = self.workers.values().filter_map(|worker| worker.session);
            out.extend(sessions.map(|session| Effect::Send { session, body: Body::Ending }));
            // A push of a lost worker that only some shards have would keep the others from the checkpoint.
            self.settle_the_lost(out);
            self.checkpoints.asked = true;
            self.checkpoint_if_due(now, out);
        }
    }

    /// Ends the run because the process of another server is to end. Nothing is lost with one that has no
    /// shards, and it may leave.
    pub(super) fn server_shut_down(
        &mut self,
        now: Time,
        session: SessionId,
        server: ServerId,
        out: &mut Vec<Effect>,
    ) {
        if self.has_no_shards(server) {
            self.servers.remove(&server);
            out.push(Effect::Send { session, body: Body::Stop(Stop::Completed) });
        } else if self.session_of(server) == Some(session) {
            self.shut_down(now, format!("{server} was interrupted"), out);
        }
    }

    /// Ends a run that is shutting down if its last checkpoint is overdue or can never be completed.
    pub(super) fn give_up_ending(&mut self, now: Time, out: &mut Vec<Effect>) {
        let Some((reason, deadline)) = &self.checkpoints.last else { return };
        let (failure, timeout) = (&self.checkpoints.status.failure, self.plan.final_checkpoint_timeout_s());
        let reason = match self.why_checkpoint_is_impossible() {
            Some(why) => format!("{reason}; a final checkpoint cannot be saved: {why}"),
            None if now < *deadline => return,
            None if failure.is_empty() => {
                format!("{reason}; could not save a final checkpoint within {timeout} s")
            }
            None => format!("{reason}; could not save a final checkpoint within {timeout} s: {failure}"),
        };
        self.fail_naming_checkpoint(reason, out);
    }

    /// Ends a run that is shutting down, and whose last checkpoint cannot be taken for this reason.
    pub(super) fn end_without_checkpoint(&mut self, why: &str, out: &mut Vec<Effect>) {
        if let Some((reason, _)) = &self.checkpoints.last {
            self.fail_naming_checkpoint(format!("{reason}; a final checkpoint cannot be saved: {why}"), out);
        }
    }

    fn fail_naming_checkpoint(&mut self, mut reason: String, out: &mut Vec<Effect>) {
        if let Some(newest) = &self.checkpoints.status.newest {
            reason += &format!("; the latest checkpoint is {}", newest.number);
        }
        self.fail(reason, out);
    }

    /// Why the running checkpoint needs something that only a dead worker could provide. A worker that is merely
    /// silent may still come back.
    fn why_checkpoint_is_impossible(&self) -> Option<String> {
        let running = self.checkpoints.running.as_ref().filter(|_| self.averaging.is_none())?;
        let mut dead = self.workers.iter().filter(|(_, w)| w.member && w.state == WorkerState::Dead);
        dead.find_map(|(id, worker)| {
            // A worker that died after the checkpoint began may have sent its residuals.
            let owes_residuals = !worker.has_finished() && !self.stages.is_idle();
            if self.plan.codecs.push.is_biased() && owes_residuals && worker.lost_at <= running.began {
                return Some(format!("{id} died, and its compression residuals were lost with it"));
            }
            // In sync a push that reached only some shards is not voided: the worker has to send it again.
            let needed = running.before.as_ref()?.get(id)?;
            (worker.settled_at? < *needed)
                .then(|| format!("{id} died after its last gradient had reached only some of the shards"))
        })
    }

    /// Begins a checkpoint if one is due, and postpones one that takes too long.
    pub(super) fn checkpoint_if_due(&mut self, now: Time, out: &mut Vec<Effect>) {
        let shards = self.plan.cluster.shards();
        if let Some(running) = &self.checkpoints.running {
            let is_taken = running.taken.len() == shards as usize;
            let is_over = |since: Time| now >= since.plus_seconds(TAKEN_WITHIN_S);
            if !is_taken && is_over(running.began) && is_over(self.last_progress(running)) {
                let (number, missing) = (running.number, running.missing(shards));
                let why = format!("checkpoint {number} is postponed: {missing} for {TAKEN_WITHIN_S} s");
                self.to_all_shards(&Order::GoOn { checkpoint: number }, out);
                self.checkpoint_failed(now, why, out);
            }
        } else if self.phase == Phase::Training && self.averaging.is_some() {
            self.checkpoint_restart_point(now, out);
        } else if self.phase == Phase::Training && self.checkpoints.is_due(now, self.steps_made()) {
            self.begin_checkpoint(now, out);
        }
        self.give_up_ending(now, out);
    }

    /// When the checkpoint began, or a worker whose push it needs was last seen in a transfer.
    fn last_progress(&self, running: &Running) -> Time {
        let behind = running.paused.keys().filter(|shard| !running.taken.contains(shard));
        let awaited = behind.flat_map(|&shard| running.awaited_by(shard));
        awaited
            .filter_map(|id| self.workers.get(&id))
            .map(|worker| worker.transferred)
            .fold(running.began, Time::max)
    }

    /// Whether some shard has yet to take its part of a checkpoint. Then an order could fall into the checkpoint on
    /// some shards and after it on others.
    pub(super) fn is_cutting(&self) -> bool {
        let shards = self.plan.cluster.shards() as usize;
        self.checkpoints.running.as_ref().is_some_and(|running| running.taken.len() < shards)
    }

    /// Starts the bookkeeping of the next checkpoint, and returns its number.
    pub(super) fn open_checkpoint(&mut self, now: Time) -> u64 {
        let steps = self.steps_made();
        let number = self.checkpoints.next;
        let checkpoints = &mut self.checkpoints;
        checkpoints.next += 1;
        checkpoints.since = (now, steps);
        checkpoints.status.begun += 1;
        checkpoints.running = Some(Running {
            number,
            began: now,
            paused: BTreeMap::new(),
            before: None,
            taken: BTreeSet::new(),
            parts: BTreeMap::new(),
            state: RunState::default(),
            is_written: false,
        });
        number
    }

    fn begin_checkpoint(&mut self, now: Time, out: &mut Vec<Effect>) {
        let number = self.open_checkpoint(now);
        self.checkpoints.clear_request();
        match self.checkpoints.pauses {
            true => self.to_all_shards(&Order::Pause { checkpoint: number }, out),
            false => self.cut(BTreeMap::new(), out),
        }
    }

    pub(super) fn cut(&mut self, before: BTreeMap<WorkerId, Sequence>, out: &mut Vec<Effect>) {
        let state = match &self.averaging {
            Some(averaging) => averaging.at_restart_point(self.run_state()),
            None => self.run_state(),
        };
        let Some(running) = &mut self.checkpoints.running else { return };
        running.state = state;
        let order =
            Order::Cut { checkpoint: running.number, before: before.iter().map(|(&w, &s)| (w, s)).collect() };
        running.before = Some(before);
        out.push(Effect::CheckpointCut { number: running.number });
        self.to_all_shards(&order, out);
    }

    /// Notes that a shard has paused. When all have, the checkpoint holds every push that any of them has
    /// settled.
    pub(super) fn paused(
        &mut self,
        shard: ShardId,
        checkpoint: u64,
        next: Vec<(WorkerId, Sequence)>,
        out: &mut Vec<Effect>,
    ) {
        let shards = self.plan.cluster.shards() as usize;
        let Some(running) = self.checkpoints.running.as_mut().filter(|r| r.number == checkpoint) else {
            return;
        };
        running.paused.insert(shard, next.into_iter().collect());
        if running.paused.len() < shards || running.before.is_some() {
            return;
        }
        let mut before = BTreeMap::<WorkerId, Sequence>::new();
        for (&worker, &settled) in running.paused.values().flatten() {
            let most = before.entry(worker).or_default();
            *most = settled.max(*most);
        }
        self.cut(before, out);
    }

    pub(super) fn taken(&mut self, shard: ShardId, checkpoint: u64) {
        if let Some(running) = self.checkpoints.running.as_mut().filter(|r| r.number == checkpoint) {
            running.taken.insert(shard);
        }
    }

    pub(super) fn kept(
        &mut self,
        now: Time,
        shard: ShardId,
        checkpoint: u64,
        part: Result<String, String>,
        out: &mut Vec<Effect>,
    ) {
        let shards = self.plan.cluster.shards() as usize;
        let Some(running) = self.checkpoints.running.as_mut().filter(|r| r.number == checkpoint) else {
            return;
        };
        match part {
            Err(why) => {
                let why = format!("could not save checkpoint {checkpoint}: {shard}: {why}");
                self.to_all_shards(&Order::GoOn { checkpoint }, out);
                self.checkpoint_failed(now, why, out);
            }
            Ok(part) => {
                running.parts.insert(shard, part);
                if running.parts.len() == shards && !running.is_written {
                    running.is_written = true;
                    out.push(Effect::KeepCheckpoint(Box::new(Complete {
                        number: checkpoint,
                        parts: running.parts.values().cloned().collect(),
                        state: running.state.clone(),
                    })));
                }
            }
        }
    }

    /// The manifest is in the store, or could not be written.
    pub(super) fn checkpoint_kept(
        &mut self,
        now: Time,
        number: u64,
        kept: Result<(), String>,
        out: &mut Vec<Effect>,
    ) {
        let Some(running) = self.checkpoints.running.take_if(|r| r.number == number) else { return };
        if let Err(why) = kept {
            self.checkpoint_failed(now, format!("could not save checkpoint {number}: {why}"), out);
            return;
        }
        self.checkpoints.adapt(now.0.saturating_sub(running.began.0));
        let RunState { examples, rounds, .. } = running.state;
        let status = &mut self.checkpoints.status;
        status.newest = Some(Checkpointed { number, at_us: now.0, examples, rounds });
        status.failure.clear();
        out.push(Effect::Checkpointed { number, failure: None });
        // One that was begun before the run was told to end lacks what was done since.
        let holds_all = !self.checkpoints.asked && !self.has_unsaved_restart_point();
        if let Some((reason, _)) = self.checkpoints.last.take_if(|_| holds_all) {
            self.fail(format!("{reason}; progress is saved in checkpoint {number}"), out);
        } else if self.checkpoints.last.is_some() {
            self.checkpoint_if_due(now, out);
        }
    }

    fn checkpoint_failed(&mut self, now: Time, why: String, out: &mut Vec<Effect>) {
        let checkpoints = &mut self.checkpoints;
        let number = checkpoints.running.take().map_or(0, |r| r.number);
        // The last one may have failed because a worker has left, which the next does not need.
        let is_last = checkpoints.is_last();
        checkpoints.asked |= is_last;
        checkpoints.not_before = now.plus_seconds(if is_last { 1 } else { AGAIN_AFTER_S });
        // A checkpoint that was due stays due.
        let early = match checkpoints.every {
            Every::Seconds(seconds) => Time(now.0.saturating_sub(seconds.saturating_mul(1_000_000))),
            _ => checkpoints.since.0,
        };
        checkpoints.since = match checkpoints.every {
            Every::Seconds(_) => (early, checkpoints.since.1),
            Every::Steps(every) => (early, checkpoints.since.1.saturating_sub(every)),
            Every::Never => checkpoints.since,
        };
        checkpoints.status.failed += 1;
        checkpoints.status.failure.clone_from(&why);
        out.push(Effect::Checkpointed { number, failure: Some(why) });
    }

    /// Handles the loss of a server. With standbys the run goes on from the copies on the other servers. With
    /// checkpoints alone all shards and workers go back to the last one together. With neither the run has
    /// failed.
    pub(super) fn server_gone(&mut self, why: String, out: &mut Vec<Effect>) {
        let keeps = self.plan.cluster.replicas > 0 && self.is_placed();
        let has_none = self.checkpoints.every == Every::Never && self.checkpoints.status.newest.is_none();
        if !keeps && has_none && !self.plan.restarts_together() {
            self.fail(why, out);
        } else if !self.has_ended() {
            self.failure = Some(why.clone());
            self.phase = Phase::Failed;
            out.push(Effect::RollBack { why, keeps });
        }
    }
}
