//! Decides when a checkpoint is taken, which pushes it includes, and when it is complete.
//!
//! `CheckpointScheduler` runs at most one checkpoint at a time. All shards must capture the same set of
//! pushes, called the *cut*. In modes where shards apply pushes independently, they pause first, and the cut
//! includes every push that any shard has settled.
//!
//! Once every shard's part is saved, the shell writes a manifest with the coordinator's `RunState`. Only then
//! is the checkpoint complete. This module also takes the final checkpoint on shutdown, and chooses between
//! failover, rollback and failure when a server is lost.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use windlass_common::ids::{
    Examples, Incarnation, Lineage, MembershipVersion, Sequence, ServerId, ShardId, Step, WorkerId,
};
use windlass_common::plan::{Cadence, Plan};
use windlass_common::wire::{
    Body, CheckpointStatus, CompletedCheckpoint, Phase, ShardCommand, StopReason, WorkerState,
};

use super::completion::save_error_message;
use super::{Coordinator, Effect, RestorePoint};
use crate::rules::{self, ApplyRule};
use crate::{SessionId, Time, comma_list};

/// A checkpoint is postponed if some shard has not captured its part within this many seconds, unless a push
/// that the checkpoint needs is still being transferred.
pub const CHECKPOINT_CUT_TIMEOUT_S: u64 = 5;
/// A failed checkpoint is retried after this many seconds, unless one is requested earlier.
pub const CHECKPOINT_RETRY_S: u64 = 10;
/// A shutdown gives up after this many failed checkpoints. Its timeout allows for slow writes, and can be many minutes.
const FINAL_CHECKPOINT_ATTEMPTS: u32 = 10;

/// With an adaptive interval, the time between checkpoints is at least this multiple of the last checkpoint's
/// duration. This keeps the overhead under 5%, including the time that the workers take to prepare their
/// state, which is not measured.
pub const CHECKPOINT_INTERVAL_FACTOR: u64 = 30;

/// The coordinator state that is saved in a checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunState {
    /// The membership version.
    #[serde(rename = "term")]
    pub membership: MembershipVersion,
    /// The latest incarnation of each worker that has ever joined.
    pub incarnations: BTreeMap<WorkerId, Incarnation>,
    /// The step that was open, if the coordinator closes steps.
    pub open: Step,
    /// The number of federated rounds that have closed.
    pub rounds: u64,
    /// Whether the coordinator had decided to open no further round.
    pub concluded: bool,
    /// The planned number of rounds of a study. If the study is resumed with more rounds, it continues
    /// despite `concluded`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub study_rounds: Option<u64>,
    /// The norms of the latest accepted updates, if the run rejects updates with outlier norms.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recent_norms: Vec<f64>,
    /// The number of examples applied, according to the reports that the coordinator had received.
    pub examples: Examples,
    /// The number of optimizer steps taken, according to the reports that the coordinator had received.
    pub steps: u64,
}

/// The saved parts of a checkpoint whose manifest has yet to be written.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckpointParts {
    /// The checkpoint number.
    pub number: u64,
    /// A description of each shard's part, provided by its server, in shard order.
    pub parts: Vec<String>,
    /// The coordinator state to save with the checkpoint.
    pub state: RunState,
}

/// Schedules the checkpoints of a run, and tracks the one in progress.
#[derive(Debug)]
pub(super) struct CheckpointScheduler {
    /// The current interval between checkpoints.
    interval: Cadence,
    /// The lower bound of an adaptive interval in seconds, taken from the plan. `None` if slow checkpoints do
    /// not lengthen the interval.
    adaptive_interval_min_s: Option<u64>,
    /// In an averaging run, how long the latest restart point took to reach the servers.
    upload_us: u64,
    /// Whether shards apply pushes independently of the coordinator, and must therefore pause for a
    /// checkpoint.
    needs_pause: bool,
    next_number: u64,
    /// Whether a checkpoint has been requested outside the regular schedule.
    is_requested: bool,
    /// The checkpoint in progress, if any.
    running: Option<RunningCheckpoint>,
    /// The time and step at which the last checkpoint started.
    last_started: (Time, u64),
    /// The earliest time at which a failed checkpoint is retried.
    retry_at: Time,
    /// The latest checkpoint and the failures so far, as reported to observers.
    status: CheckpointStatus,
    /// The reason and deadline of the shutdown, if the run ends after a final checkpoint.
    shutdown: Option<(String, Time)>,
    /// The number of checkpoints that have failed since the shutdown began.
    final_failures: u32,
}

/// The state of the checkpoint in progress.
#[derive(Debug, Default)]
struct RunningCheckpoint {
    number: u64,
    started_at: Time,
    /// For each shard that has paused, the first push of each worker that it has not settled.
    paused_shards: BTreeMap<ShardId, BTreeMap<WorkerId, Sequence>>,
    /// The cut, once it is known: for each worker, the checkpoint includes the pushes before this sequence
    /// number.
    cut_sequences: Option<BTreeMap<WorkerId, Sequence>>,
    /// The shards that have captured their part in memory, but may not have saved it yet.
    captured_shards: BTreeSet<ShardId>,
    /// The description of each shard's saved part, provided by its server.
    parts: BTreeMap<ShardId, String>,
    /// The coordinator state at the cut.
    state: RunState,
    has_all_parts: bool,
}

impl CheckpointScheduler {
    /// Creates the scheduler for a new run, or for one that resumes from `restore`.
    pub(super) fn new(plan: &Plan, lineage: Lineage, restore: Option<&RestorePoint>, now: Time) -> Self {
        let newest = restore.and_then(|r| {
            let RunState { examples, rounds, .. } = r.state;
            Some(CompletedCheckpoint { number: r.checkpoint?, at_us: r.saved_at_us, examples, rounds })
        });
        let steps = restore.map_or(0, |r| r.state.steps.max(r.state.rounds).max(r.state.open.0));
        let needs_pause = matches!(
            rules::mode_rules(plan).0,
            ApplyRule::HoldAll | ApplyRule::Immediate { .. } | ApplyRule::Mix { .. }
        );
        Self {
            interval: plan.checkpoints.every,
            adaptive_interval_min_s: match plan.checkpoints.every {
                Cadence::Seconds(seconds) if plan.checkpoints.adaptive => Some(seconds),
                _ => None,
            },
            upload_us: 0,
            needs_pause,
            next_number: restore.map_or(1, |r| r.next_checkpoint),
            is_requested: false,
            running: None,
            last_started: (now, steps),
            retry_at: now,
            status: CheckpointStatus {
                lineage,
                newest,
                failure: restore.map(|r| r.damaged_checkpoints.clone()).unwrap_or_default(),
                ..CheckpointStatus::default()
            },
            shutdown: None,
            final_failures: 0,
        }
    }

    /// Resets the scheduler after a failover to the servers' replicas, and retains the status of earlier
    /// checkpoints.
    pub(super) fn after_failover(&mut self, plan: &Plan, restore: &RestorePoint, now: Time) {
        let status = CheckpointStatus { is_kept: true, ..self.status() };
        *self = Self::new(plan, status.lineage, Some(restore), now);
        self.status = status;
    }

    pub(super) fn status(&self) -> CheckpointStatus {
        self.status.clone()
    }

    pub(super) fn request(&mut self) {
        self.is_requested = true;
    }

    pub(super) fn clear_request(&mut self) {
        self.is_requested = false;
    }

    pub(super) fn record_upload_time(&mut self, upload_us: u64) {
        self.upload_us = upload_us;
    }

    /// Whether the run is shutting down, and waits only for its last checkpoint.
    pub(super) fn is_shutting_down(&self) -> bool {
        self.shutdown.is_some()
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// The start time of the checkpoint in progress.
    pub(super) fn running_since(&self) -> Option<Time> {
        self.running.as_ref().map(|running| running.started_at)
    }

    /// Adapts the interval after a checkpoint that took `write_us` microseconds to write.
    fn adapt_interval(&mut self, write_us: u64) {
        if let Some(interval_min_s) = self.adaptive_interval_min_s {
            let cost_us = write_us.saturating_add(self.upload_us);
            self.interval = Cadence::Seconds(
                interval_min_s.max(cost_us.saturating_mul(CHECKPOINT_INTERVAL_FACTOR) / 1_000_000),
            );
        }
    }

    pub(super) fn is_due(&self, now: Time, steps: u64) -> bool {
        let (at, step) = self.last_started;
        let is_time = match self.interval {
            Cadence::Never => false,
            Cadence::Seconds(seconds) => now >= at.plus_seconds(seconds),
            Cadence::Steps(every) => steps >= step + every,
        };
        (self.is_requested && self.shutdown.is_none())
            || ((self.is_requested || is_time) && now >= self.retry_at)
    }
}

impl RunningCheckpoint {
    /// The workers with a push that belongs to the checkpoint, and that this shard did not have when it paused.
    fn awaited_by(&self, shard: ShardId) -> impl Iterator<Item = WorkerId> {
        let settled_sequences = self.paused_shards.get(&shard);
        let is_behind = move |(w, s): &(&WorkerId, &Sequence)| {
            settled_sequences
                .and_then(|settled_sequences| settled_sequences.get(*w))
                .is_none_or(|settled| settled < *s)
        };
        self.cut_sequences.iter().flatten().filter(is_behind).map(|(&worker, _)| worker)
    }

    /// Describes what is blocking the shards that have not captured their part of the checkpoint.
    fn describe_missing(&self, shards: u32) -> String {
        let behind = (0..shards).map(ShardId).filter(|s| !self.captured_shards.contains(s));
        if self.cut_sequences.is_none() {
            let silent = behind.filter(|s| !self.paused_shards.contains_key(s));
            return format!("{} did not report its progress", comma_list(silent));
        }
        let describe_shard = |shard: ShardId| match comma_list(self.awaited_by(shard)) {
            workers if workers.is_empty() => format!("{shard} did not respond"),
            workers => format!("{shard} is missing a push from {workers}"),
        };
        behind.map(describe_shard).collect::<Vec<_>>().join("; ")
    }
}

impl Coordinator {
    /// The number of optimizer steps or rounds completed so far.
    fn completed_steps(&self) -> u64 {
        let closed =
            self.rounds.as_ref().map_or(self.step_tracker.open_step().0, |rounds| rounds.closed_count());
        closed.max(self.progress.steps())
    }

    /// The coordinator state to save in a checkpoint.
    fn run_state(&self) -> RunState {
        let joined = self.workers.iter().filter(|(_, w)| w.incarnation > Incarnation(0));
        RunState {
            membership: self.membership,
            incarnations: joined.map(|(&id, w)| (id, w.incarnation)).collect(),
            open: self.step_tracker.open_step(),
            rounds: self.rounds.as_ref().map_or(0, |rounds| rounds.closed_count()),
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

    pub(super) fn on_checkpoint_requested(&mut self, now: Time, session: SessionId, out: &mut Vec<Effect>) {
        // During a shutdown, the final checkpoint is already in progress.
        if self.observers.contains(&session)
            && self.checkpoints.shutdown.is_none()
            && !self.plan.is_process_group()
        {
            self.checkpoints.is_requested = true;
            self.checkpoint_if_due(now, out);
        }
    }

    /// Shuts the run down. It first saves a final checkpoint if there is time for one, or the final model if
    /// that is already being collected.
    pub(super) fn shut_down(&mut self, now: Time, reason: String, out: &mut Vec<Effect>) {
        if let Some(error) = self.completion.store_error() {
            self.fail(format!("{reason}; {}", save_error_message(error)), out);
            return;
        }
        let can_save_progress = match self.phase {
            Phase::Training => self.checkpoints.interval != Cadence::Never,
            phase => phase == Phase::Finishing,
        };
        if !can_save_progress {
            self.fail(reason, out);
            return;
        }
        if self.checkpoints.shutdown.is_none() {
            self.checkpoints.shutdown =
                Some((reason, now.plus_seconds(self.plan.final_checkpoint_timeout_s())));
            self.checkpoints.retry_at = now;
            // The checkpoint may need pushes and residuals from every worker.
            let sessions = self.workers.values().filter_map(|worker| worker.session);
            out.extend(sessions.map(|session| Effect::Send { session, body: Body::Ending }));
            // If a lost worker's push reached only some shards, it would prevent the other shards from
            // capturing the checkpoint.
            self.fence_lost_workers(out);
            self.checkpoints.is_requested = true;
            self.checkpoint_if_due(now, out);
        }
    }

    /// Shuts the run down because another server's process is shutting down. A server without shards holds no
    /// state, so it may leave without ending the run.
    pub(super) fn on_server_shutdown(
        &mut self,
        now: Time,
        session: SessionId,
        server: ServerId,
        out: &mut Vec<Effect>,
    ) {
        if self.has_no_shards(server) {
            self.servers.remove(&server);
            out.push(Effect::Send { session, body: Body::Stop(StopReason::Completed) });
        } else if self.session_of(server) == Some(session) {
            self.shut_down(now, format!("{server} was interrupted"), out);
        }
    }

    /// Ends a run that is shutting down if its last checkpoint is overdue or can never be completed.
    pub(super) fn check_shutdown_deadline(&mut self, now: Time, out: &mut Vec<Effect>) {
        let Some((reason, deadline)) = &self.checkpoints.shutdown else { return };
        let (failure, timeout) = (&self.checkpoints.status.failure, self.plan.final_checkpoint_timeout_s());
        let reason = match self.checkpoint_blocker() {
            Some(blocker) => format!("{reason}; a final checkpoint cannot be saved: {blocker}"),
            None if self.checkpoints.final_failures >= FINAL_CHECKPOINT_ATTEMPTS => {
                format!("{reason}; the final checkpoint failed {FINAL_CHECKPOINT_ATTEMPTS} times: {failure}")
            }
            None if now < *deadline => return,
            None if failure.is_empty() => {
                format!("{reason}; could not save a final checkpoint within {timeout} s")
            }
            None => format!("{reason}; could not save a final checkpoint within {timeout} s: {failure}"),
        };
        self.fail_with_latest_checkpoint(reason, out);
    }

    /// Ends a run that is shutting down when `blocker` prevents its final checkpoint.
    pub(super) fn end_without_checkpoint(&mut self, blocker: &str, out: &mut Vec<Effect>) {
        if let Some((reason, _)) = &self.checkpoints.shutdown {
            self.fail_with_latest_checkpoint(
                format!("{reason}; a final checkpoint cannot be saved: {blocker}"),
                out,
            );
        }
    }

    fn fail_with_latest_checkpoint(&mut self, mut reason: String, out: &mut Vec<Effect>) {
        if let Some(newest) = &self.checkpoints.status.newest {
            reason += &format!("; the latest checkpoint is {}", newest.number);
        }
        self.fail(reason, out);
    }

    /// Returns an explanation if the checkpoint in progress needs data that only a dead worker could provide.
    /// A worker that is merely silent may still come back.
    fn checkpoint_blocker(&self) -> Option<String> {
        let running = self.checkpoints.running.as_ref().filter(|_| self.averaging.is_none())?;
        let mut dead = self.workers.iter().filter(|(_, w)| w.is_member && w.state == WorkerState::Dead);
        dead.find_map(|(id, worker)| {
            // A worker that died after the checkpoint began may have sent its residuals.
            let owes_residuals = !worker.has_finished() && !self.stages.is_idle();
            if self.plan.codecs.push.is_biased() && owes_residuals && worker.lost_at <= running.started_at {
                return Some(format!("{id} died, and its compression residuals were lost with it"));
            }
            // In sync a push that reached only some shards is not voided: the worker has to send it again.
            let needed = running.cut_sequences.as_ref()?.get(id)?;
            (worker.settled_sequence? < *needed)
                .then(|| format!("{id} died after its last gradient had reached only some of the shards"))
        })
    }

    /// Begins a checkpoint if one is due, and postpones one that takes too long.
    pub(super) fn checkpoint_if_due(&mut self, now: Time, out: &mut Vec<Effect>) {
        let shards = self.plan.cluster.shards();
        if let Some(running) = &self.checkpoints.running {
            let is_taken = running.captured_shards.len() == shards as usize;
            let has_timed_out = |since: Time| now >= since.plus_seconds(CHECKPOINT_CUT_TIMEOUT_S);
            if !is_taken && has_timed_out(running.started_at) && has_timed_out(self.last_progress(running)) {
                let (number, missing) = (running.number, running.describe_missing(shards));
                let reason =
                    format!("checkpoint {number} is postponed: {missing} for {CHECKPOINT_CUT_TIMEOUT_S} s");
                self.broadcast_command(&ShardCommand::CancelCheckpoint { checkpoint: number }, out);
                self.on_checkpoint_failed(now, reason, out);
            }
        } else if self.phase == Phase::Training && self.averaging.is_some() {
            self.checkpoint_restart_point(now, out);
        } else if self.phase == Phase::Training && self.checkpoints.is_due(now, self.completed_steps()) {
            self.begin_checkpoint(now, out);
        }
        self.check_shutdown_deadline(now, out);
    }

    /// The later of the checkpoint's start and the last observed transfer by a worker whose push the
    /// checkpoint needs.
    fn last_progress(&self, running: &RunningCheckpoint) -> Time {
        let behind = running.paused_shards.keys().filter(|shard| !running.captured_shards.contains(shard));
        let awaited = behind.flat_map(|&shard| running.awaited_by(shard));
        awaited
            .filter_map(|id| self.workers.get(&id))
            .map(|worker| worker.last_transfer_at)
            .fold(running.started_at, Time::max)
    }

    /// Whether some shard has yet to capture its part of a checkpoint. A command sent during that time could
    /// be included in the checkpoint on some shards but not on others.
    pub(super) fn is_cutting(&self) -> bool {
        let shards = self.plan.cluster.shards() as usize;
        self.checkpoints.running.as_ref().is_some_and(|running| running.captured_shards.len() < shards)
    }

    /// Starts the bookkeeping of the next checkpoint, and returns its number.
    pub(super) fn open_checkpoint(&mut self, now: Time) -> u64 {
        let steps = self.completed_steps();
        let number = self.checkpoints.next_number;
        let checkpoints = &mut self.checkpoints;
        checkpoints.next_number += 1;
        checkpoints.last_started = (now, steps);
        checkpoints.status.begun += 1;
        checkpoints.running =
            Some(RunningCheckpoint { number, started_at: now, ..RunningCheckpoint::default() });
        number
    }

    fn begin_checkpoint(&mut self, now: Time, out: &mut Vec<Effect>) {
        let number = self.open_checkpoint(now);
        self.checkpoints.clear_request();
        match self.checkpoints.needs_pause {
            true => self.broadcast_command(&ShardCommand::Pause { checkpoint: number }, out),
            false => self.order_cut(BTreeMap::new(), out),
        }
    }

    pub(super) fn order_cut(&mut self, before: BTreeMap<WorkerId, Sequence>, out: &mut Vec<Effect>) {
        let state = match &self.averaging {
            Some(averaging) => averaging.at_restart_point(self.run_state()),
            None => self.run_state(),
        };
        let Some(running) = &mut self.checkpoints.running else { return };
        running.state = state;
        let command = ShardCommand::Cut {
            checkpoint: running.number,
            before: before.iter().map(|(&w, &s)| (w, s)).collect(),
        };
        running.cut_sequences = Some(before);
        out.push(Effect::CheckpointCut { number: running.number });
        self.broadcast_command(&command, out);
    }

    /// Records that a shard has paused. Once all shards have paused, chooses a cut that includes every push
    /// that any of them has settled.
    pub(super) fn on_shard_paused(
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
        running.paused_shards.insert(shard, next.into_iter().collect());
        if running.paused_shards.len() < shards || running.cut_sequences.is_some() {
            return;
        }
        let mut before = BTreeMap::<WorkerId, Sequence>::new();
        for (&worker, &settled) in running.paused_shards.values().flatten() {
            let furthest = before.entry(worker).or_default();
            *furthest = settled.max(*furthest);
        }
        self.order_cut(before, out);
    }

    pub(super) fn on_part_captured(&mut self, shard: ShardId, checkpoint: u64) {
        if let Some(running) = self.checkpoints.running.as_mut().filter(|r| r.number == checkpoint) {
            running.captured_shards.insert(shard);
        }
    }

    pub(super) fn on_part_saved(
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
            Err(reason) => {
                let reason = format!("could not save checkpoint {checkpoint}: {shard}: {reason}");
                self.broadcast_command(&ShardCommand::CancelCheckpoint { checkpoint }, out);
                self.on_checkpoint_failed(now, reason, out);
            }
            Ok(part) => {
                running.parts.insert(shard, part);
                if running.parts.len() == shards && !running.has_all_parts {
                    running.has_all_parts = true;
                    out.push(Effect::WriteManifest(Box::new(CheckpointParts {
                        number: checkpoint,
                        parts: running.parts.values().cloned().collect(),
                        state: running.state.clone(),
                    })));
                }
            }
        }
    }

    /// Handles the outcome of writing a checkpoint's manifest to the store.
    pub(super) fn on_checkpoint_saved(
        &mut self,
        now: Time,
        number: u64,
        result: Result<(), String>,
        out: &mut Vec<Effect>,
    ) {
        let Some(running) = self.checkpoints.running.take_if(|r| r.number == number) else { return };
        if let Err(why) = result {
            self.checkpoints.running = Some(running);
            self.on_checkpoint_failed(now, format!("could not save checkpoint {number}: {why}"), out);
            return;
        }
        self.checkpoints.adapt_interval(now.0.saturating_sub(running.started_at.0));
        let RunState { examples, rounds, .. } = running.state;
        let status = &mut self.checkpoints.status;
        status.newest = Some(CompletedCheckpoint { number, at_us: now.0, examples, rounds });
        status.failure.clear();
        out.push(Effect::Checkpointed { number, failure: None });
        // A checkpoint that started before the shutdown request lacks the progress made since then.
        let is_up_to_date = !self.checkpoints.is_requested && !self.has_unsaved_restart_point();
        if let Some((reason, _)) = self.checkpoints.shutdown.take_if(|_| is_up_to_date) {
            self.fail(format!("{reason}; progress is saved in checkpoint {number}"), out);
        } else if self.checkpoints.shutdown.is_some() {
            self.checkpoint_if_due(now, out);
        }
    }

    fn on_checkpoint_failed(&mut self, now: Time, reason: String, out: &mut Vec<Effect>) {
        let checkpoints = &mut self.checkpoints;
        let number = checkpoints.running.take().map_or(0, |r| r.number);
        // The final checkpoint may have failed because a worker left. The next attempt does not need that
        // worker.
        let is_shutting_down = checkpoints.is_shutting_down();
        checkpoints.is_requested |= is_shutting_down;
        checkpoints.final_failures += u32::from(is_shutting_down);
        checkpoints.retry_at = now.plus_seconds(if is_shutting_down { 1 } else { CHECKPOINT_RETRY_S });
        // A checkpoint that was due stays due.
        let (at, step) = &mut checkpoints.last_started;
        match checkpoints.interval {
            Cadence::Seconds(seconds) => *at = Time(now.0.saturating_sub(seconds.saturating_mul(1_000_000))),
            Cadence::Steps(every) => *step = step.saturating_sub(every),
            Cadence::Never => {}
        }
        checkpoints.status.failed += 1;
        checkpoints.status.failure.clone_from(&reason);
        out.push(Effect::Checkpointed { number, failure: Some(reason) });
    }

    /// Recovers from a fault such as the loss of a server. With standbys, the run fails over to the replicas
    /// on the other servers. With only checkpoints, all shards and workers roll back to the latest checkpoint
    /// together. With neither, the run fails, unless its plan restarts all workers together.
    pub(super) fn recover_or_fail(&mut self, reason: String, out: &mut Vec<Effect>) {
        let is_failover = self.plan.cluster.replicas > 0 && self.is_placed();
        let has_no_checkpoints =
            self.checkpoints.interval == Cadence::Never && self.checkpoints.status.newest.is_none();
        if !is_failover && has_no_checkpoints && !self.plan.restarts_together() {
            self.fail(reason, out);
        } else if !self.has_ended() {
            self.failure = Some(reason.clone());
            self.phase = Phase::Failed;
            out.push(Effect::RollBack { reason, is_failover });
        }
    }
}
