//! Decides what happens when a worker leaves, dies, stops responding or stalls.
//!
//! With fixed membership, a lost worker remains a member and may rejoin. With elastic membership, it is
//! removed and its clients are reassigned. A removed worker is *fenced*: its incarnation is incremented, so
//! the shards reject any of its pushes that are still in flight.

use windlass_common::ids::{Step, WorkerId};
use windlass_common::wire::{Phase, Reject, WorkerReport, WorkerState};

use super::members::Worker;
use super::rounds::Rounds;
use super::{Coordinator, Effect};
use crate::rules::RejoinRule;
use crate::{SessionId, Time};

impl Coordinator {
    pub(super) fn on_worker_left(
        &mut self,
        now: Time,
        session: SessionId,
        report: WorkerReport,
        out: &mut Vec<Effect>,
    ) {
        let Some(id) = self.worker_for_session(session) else { return };
        let (is_elastic, is_over) = (self.is_elastic(), self.is_past_training());
        let is_early = !(report.finished && (self.is_training_complete() || self.stages.is_idle()));
        if self.plan.is_federation() && is_early && !is_over {
            self.workers.entry(id).and_modify(|worker| worker.report = report);
            return self.withdraw(now, id, "it left before the end", out);
        }
        let Some(worker) = self.workers.get_mut(&id) else { return };
        worker.report = report;
        worker.session = None;
        worker.state = WorkerState::Left;
        if !report.finished && !is_over {
            if is_elastic {
                worker.lost_reason = "left before the end".into();
                out.push(Effect::WorkerEvent { worker: id, description: "left before the end".into() });
                self.remove_member(now, id, out);
            } else {
                out.push(Effect::WorkerEvent { worker: id, description: "left".into() });
                self.fail(format!("{id} left before training finished"), out);
            }
            return;
        }
        worker.is_member = false;
        out.push(Effect::WorkerEvent { worker: id, description: "left".into() });
        self.finish_if_all_gone(out);
        if self.phase == Phase::Training {
            // A shard that has applied fewer examples than the others no longer needs to wait for this
            // worker.
            self.broadcast_membership(&[], out);
        }
    }

    /// Handles a report that a worker's process has exited, sent by the observer that launched it.
    pub(super) fn on_worker_exited(
        &mut self,
        now: Time,
        session: SessionId,
        id: WorkerId,
        process: u32,
        reason: &str,
        out: &mut Vec<Effect>,
    ) {
        let is_same_process = |w: &Worker| w.session.is_some() && w.pid == process;
        if self.observers.contains(&session) && self.workers.get(&id).is_some_and(is_same_process) {
            self.on_worker_lost(now, id, WorkerState::Dead, reason, out);
        }
    }

    pub(super) fn on_session_lost(
        &mut self,
        now: Time,
        session: SessionId,
        reason: &str,
        silent: bool,
        out: &mut Vec<Effect>,
    ) {
        self.observers.remove(session);
        self.startup.on_reporter_lost(session);
        if let Some(id) = self.worker_for_session(session) {
            let state = if silent { WorkerState::Silent } else { WorkerState::Dead };
            self.on_worker_lost(now, id, state, reason, out);
        }
        let server =
            self.servers.iter().find(|(_, s)| s.session == session).map(|(id, s)| (*id, s.address.clone()));
        let has_replicas = self.plan.cluster.replicas > 0;
        let is_not_needed = |id| self.has_no_shards(id) || (has_replicas && !self.is_placed());
        if let Some((id, _)) = server.as_ref().filter(|(id, _)| is_not_needed(*id)) {
            // The server has no shards, or the placement has not been announced to any process yet.
            self.servers.remove(id);
        } else if let Some((id, address)) = server
            && (!self.is_past_training() || self.awaits_result_from(id))
        {
            self.recover_or_fail(format!("{id} at {address} was lost: {reason}"), out);
        }
    }

    /// Handles workers that have sent no heartbeat for a full lease, by removing them or marking them as
    /// silent. Also handles workers that have blocked others for too long.
    pub(super) fn expire_leases(&mut self, now: Time, out: &mut Vec<Effect>) {
        let lease = self.plan.cluster.lease_s;
        let is_silent = |w: &Worker| {
            w.is_active() && w.last_heartbeat_at.is_some_and(|heard| now >= heard.plus_seconds(lease))
        };
        for id in self.workers_where(is_silent) {
            let reason = format!("no heartbeat for {lease} s");
            if self.is_elastic() {
                self.reject_worker(id, Reject::LeaseExpired { worker: id, silent_s: lease }, out);
                self.on_worker_lost(now, id, WorkerState::Silent, &reason, out);
            } else if let Some(worker) = self.workers.get_mut(&id) {
                // The worker remains a member, and continues if it responds again in time.
                worker.state = WorkerState::Silent;
                worker.lost_at = now;
                out.push(Effect::WorkerEvent { worker: id, description: format!("silent: {reason}") });
                worker.lost_reason = reason;
            }
        }
        // One rank may evaluate or upload the model for hours after the other ranks have reached the end of
        // their scripts.
        if !self.is_rank_exiting {
            self.expire_stalled_workers(now, out);
        }
    }

    fn expire_stalled_workers(&mut self, now: Time, out: &mut Vec<Effect>) {
        // The round deadline is the only limit on a site's local training.
        let is_in_round = self.plan.is_federation() && self.rounds.as_ref().is_some_and(Rounds::is_open);
        if is_in_round || self.is_aggregating() || self.plan.study.is_some() {
            return;
        }
        let timeout_s = self.plan.cluster.stall_deadline_s;
        let stalled =
            self.shard_reports.blocking_workers().chain(self.awaited_at_epoch_end()).find(|(id, since)| {
                self.workers.get(id).is_some_and(|w| {
                    let since = w.last_step_at.max(w.last_transfer_at).max(*since);
                    !self.is_idle(w) && w.is_ready() && now >= since.plus_seconds(timeout_s)
                })
            });
        let Some((id, _)) = stalled else { return };
        let step = self.workers.get(&id).map_or(Step(0), |w| w.step);
        if self.plan.is_federation() {
            self.disconnect_site(now, id, &format!("it held up the end of training for {timeout_s} s"), out);
        } else if self.is_elastic() {
            self.reject_worker(id, Reject::Stalled { worker: id, stalled_s: timeout_s }, out);
            let why = format!("it blocked other workers at step {step} for {timeout_s} s");
            self.on_worker_lost(now, id, WorkerState::Silent, &why, out);
        } else {
            let reason = format!("{id} has blocked other workers at step {step} for {timeout_s} s");
            self.fail(reason, out);
        }
    }

    pub(super) fn reject_worker(&mut self, id: WorkerId, reason: Reject, out: &mut Vec<Effect>) {
        if let Some(session) = self.workers.get_mut(&id).and_then(|w| w.session.take()) {
            out.push(Effect::rejection(session, reason));
        }
    }

    /// Handles the loss of a worker. With fixed membership, the worker remains a member and may rejoin. With
    /// elastic membership, it is removed.
    pub(super) fn on_worker_lost(
        &mut self,
        now: Time,
        id: WorkerId,
        state: WorkerState,
        reason: &str,
        out: &mut Vec<Effect>,
    ) {
        if self.is_irreplaceable(id) {
            self.schedule_rollback(now, format!("{id} was lost: {reason}"));
        }
        // During a shutdown, an idle worker that exits may still have had training stages ahead of it.
        let has_left = self.may_exit(id) && !self.checkpoints.is_shutting_down() && !self.is_rolling_back();
        let Some(worker) = self.workers.get_mut(&id) else { return };
        if let Some(session) = worker.session.filter(|_| has_left) {
            let report = WorkerReport { finished: true, ..worker.report };
            return self.on_worker_left(now, session, report, out);
        }
        worker.session = None;
        if worker.is_active() {
            worker.lost_at = now;
        }
        worker.state = state;
        worker.lost_reason = reason.to_owned();
        let label = match state {
            _ if self.plan.study.is_some() => "offline",
            WorkerState::Silent => "silent",
            _ => "dead",
        };
        out.push(Effect::WorkerEvent { worker: id, description: format!("{label}: {reason}") });
        if self.is_elastic() && !self.is_past_training() {
            self.remove_member(now, id, out);
            return;
        }
        self.finish_if_all_gone(out);
        if self.phase == Phase::Training {
            if self.checkpoints.is_shutting_down() {
                // Otherwise the final checkpoint would wait for any push from this worker that reached only
                // some shards.
                self.fence_lost_workers(out);
            }
            self.close_if_due(now, out);
        }
    }

    /// Removes a worker from the membership. It leaves the open step on all shards at once, is no longer
    /// waited for, and its clients are assigned to other workers.
    fn remove_member(&mut self, now: Time, id: WorkerId, out: &mut Vec<Effect>) {
        let Some(worker) = self.workers.get_mut(&id) else { return };
        worker.is_member = false;
        worker.lost_at = now;
        worker.fence();
        self.leave_open_step(id);
        let moved = self.reassign_clients();
        if self.is_placed() {
            self.broadcast_membership(&moved, out);
        }
        self.send_client_assignments(&moved, None, out);
        self.finish_if_all_gone(out);
        self.conclude_if_all_done(out);
        if self.phase == Phase::Training {
            self.reassign_round_tasks(out);
            self.close_if_due(now, out);
        }
    }

    /// Removes a worker from the open step. Its pushes for that step become void in federated rounds, and in
    /// any other mode in which a rejoining worker recomputes them.
    pub(super) fn leave_open_step(&mut self, id: WorkerId) {
        self.step_tracker.remove_worker(id, self.rejoin_rule == RejoinRule::Redo);
        self.federated.guard.retain(|entry| entry.worker != id);
        if let Some(rounds) = &mut self.rounds {
            rounds.void_pushes(id);
        }
    }

    /// Makes the shards reject lost workers' pushes that are still in flight. Such pushes would count on only
    /// some shards, and after the final parameters were captured. The workers' pushes are settled as if the
    /// workers had rejoined.
    pub(super) fn fence_lost_workers(&mut self, out: &mut Vec<Effect>) {
        // A worker that was removed from the membership has already been fenced.
        let lost = self.workers_where(|w| w.is_lost() && w.is_member);
        for &id in &lost {
            // A worker that was only silent may start responding again.
            let silent_s = self.plan.cluster.lease_s;
            self.reject_worker(id, Reject::LeaseExpired { worker: id, silent_s }, out);
            if let Some(worker) = self.workers.get_mut(&id) {
                worker.fence();
            }
            self.rounds.iter_mut().for_each(|rounds| rounds.void_pushes(id));
        }
        if !lost.is_empty() {
            self.broadcast_membership(&[], out);
        }
    }
}
