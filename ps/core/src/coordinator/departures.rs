//! Decides what happens when a worker leaves, dies, falls silent or stalls.

use windlass_common::ids::{Step, WorkerId};
use windlass_common::wire::{Body, Phase, Reject, WorkerReport, WorkerState};

use super::members::Worker;
use super::rounds::Rounds;
use super::{Coordinator, Effect};
use crate::rules::Rejoin;
use crate::{SessionId, Time};

impl Coordinator {
    pub(super) fn worker_left(
        &mut self,
        now: Time,
        session: SessionId,
        report: WorkerReport,
        out: &mut Vec<Effect>,
    ) {
        let Some(id) = self.worker_at(session) else { return };
        let (is_elastic, is_over) = (self.is_elastic(), self.is_over());
        let is_early = !(report.finished && (self.has_all() || self.stages.is_idle()));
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
                worker.why_lost = "left before the end".into();
                out.push(Effect::Membership { worker: id, what: "left before the end".into() });
                self.depart(now, id, out);
            } else {
                out.push(Effect::Membership { worker: id, what: "left".into() });
                self.fail(format!("{id} left before training finished"), out);
            }
            return;
        }
        worker.member = false;
        out.push(Effect::Membership { worker: id, what: "left".into() });
        self.finish_if_all_gone(out);
        if self.phase == Phase::Training {
            // A shard that has fewer examples than another need not wait for this worker.
            self.admit(&[], out);
        }
    }

    /// An observer that started a worker reports that its process has ended.
    pub(super) fn exited(
        &mut self,
        now: Time,
        session: SessionId,
        id: WorkerId,
        process: u32,
        how: &str,
        out: &mut Vec<Effect>,
    ) {
        let is_this = |w: &Worker| w.session.is_some() && w.process == process;
        if self.observers.contains(&session) && self.workers.get(&id).is_some_and(is_this) {
            self.gone(now, id, WorkerState::Dead, how, out);
        }
    }

    pub(super) fn lost(
        &mut self,
        now: Time,
        session: SessionId,
        why: &str,
        silent: bool,
        out: &mut Vec<Effect>,
    ) {
        self.observers.remove(session);
        self.startup.reporter_lost(session);
        if let Some(id) = self.worker_at(session) {
            let state = if silent { WorkerState::Silent } else { WorkerState::Dead };
            self.gone(now, id, state, why, out);
        }
        let server =
            self.servers.iter().find(|(_, s)| s.session == session).map(|(id, s)| (*id, s.address.clone()));
        let has_replicas = self.plan.cluster.replicas > 0;
        let is_not_needed = |id| self.has_no_shards(id) || (has_replicas && !self.is_placed());
        if let Some((id, _)) = server.as_ref().filter(|(id, _)| is_not_needed(*id)) {
            // The server has no shards, or no process has been told anything yet.
            self.servers.remove(id);
        } else if let Some((id, address)) = server
            && (!self.is_over() || self.lacks_result_of(id))
        {
            self.server_gone(format!("{id} at {address} was lost: {why}"), out);
        }
    }

    /// Gives up, or notes, workers that have not been heard of for a lease, and workers that others wait for
    /// in vain.
    pub(super) fn expire_leases(&mut self, now: Time, out: &mut Vec<Effect>) {
        let lease = self.plan.cluster.lease_s;
        let is_silent =
            |w: &Worker| w.is_active() && w.heard.is_some_and(|heard| now >= heard.plus_seconds(lease));
        let silent: Vec<WorkerId> =
            self.workers.iter().filter(|(_, w)| is_silent(w)).map(|(&id, _)| id).collect();
        for id in silent {
            let why = format!("no heartbeat for {lease} s");
            if self.is_elastic() {
                self.refuse(id, Reject::LeaseExpired { worker: id, silent_s: lease }, out);
                self.gone(now, id, WorkerState::Silent, &why, out);
            } else if let Some(worker) = self.workers.get_mut(&id) {
                // It keeps its place, and goes on if it wakes up in time.
                worker.state = WorkerState::Silent;
                worker.lost_at = now;
                out.push(Effect::Membership { worker: id, what: format!("silent: {why}") });
                worker.why_lost = why;
            }
        }
        // One rank may evaluate or upload the model for hours after the others have reached their end.
        if !self.is_rank_exiting {
            self.give_up_stalled(now, out);
        }
    }

    fn give_up_stalled(&mut self, now: Time, out: &mut Vec<Effect>) {
        // The round deadline is the only limit on a site's local training.
        let is_in_round = self.plan.is_federation() && self.rounds.as_ref().is_some_and(Rounds::is_open);
        if is_in_round || self.plan.study.is_some() {
            return;
        }
        let deadline = self.plan.cluster.stall_deadline_s;
        let stalled = self.shard_reports.holding().find(|(id, since)| {
            let since = |w: &Worker| w.stepped.max(w.transferred).max(*since);
            if self.workers.get(id).is_some_and(|w| self.is_idle(w)) {
                return false;
            }
            self.workers.get(id).is_some_and(|w| w.is_ready() && now >= since(w).plus_seconds(deadline))
        });
        let Some((id, _)) = stalled else { return };
        let step = self.workers.get(&id).map_or(Step(0), |w| w.step);
        if self.plan.is_federation() {
            self.dismiss(now, id, &format!("it held up the end of training for {deadline} s"), out);
        } else if self.is_elastic() {
            self.refuse(id, Reject::Stalled { worker: id, still_s: deadline }, out);
            let why = format!("it blocked other workers at step {step} for {deadline} s");
            self.gone(now, id, WorkerState::Silent, &why, out);
        } else {
            let reason = format!("{id} has blocked other workers at step {step} for {deadline} s");
            self.fail(reason, out);
        }
    }

    pub(super) fn refuse(&mut self, id: WorkerId, reason: Reject, out: &mut Vec<Effect>) {
        if let Some(session) = self.workers.get_mut(&id).and_then(|w| w.session.take()) {
            out.push(Effect::Send { session, body: Body::Refused(reason) });
        }
    }

    /// Handles the loss of a worker. With fixed membership it may come back to its place. Otherwise it
    /// departs.
    pub(super) fn gone(
        &mut self,
        now: Time,
        id: WorkerId,
        state: WorkerState,
        why: &str,
        out: &mut Vec<Effect>,
    ) {
        if self.is_irreplaceable(id) {
            self.roll_back_soon(now, format!("{id} was lost: {why}"));
        }
        // In a run that is shutting down, an idle worker may have had further trainings ahead of it.
        let has_left = self.may_exit(id) && !self.checkpoints.is_last() && !self.is_rolling_back();
        let Some(worker) = self.workers.get_mut(&id) else { return };
        if let Some(session) = worker.session.filter(|_| has_left) {
            let report = WorkerReport { finished: true, ..worker.report };
            return self.worker_left(now, session, report, out);
        }
        worker.session = None;
        if worker.is_active() {
            worker.lost_at = now;
        }
        worker.state = state;
        worker.why_lost = why.to_owned();
        let how = match state {
            _ if self.plan.study.is_some() => "offline",
            WorkerState::Silent => "silent",
            _ => "dead",
        };
        out.push(Effect::Membership { worker: id, what: format!("{how}: {why}") });
        if self.is_elastic() && !self.is_over() {
            self.depart(now, id, out);
            return;
        }
        self.finish_if_all_gone(out);
        if self.phase == Phase::Training {
            if self.checkpoints.is_last() {
                // The last checkpoint would wait for a push of this worker that only some shards have.
                self.settle_the_lost(out);
            }
            self.close_if_due(now, out);
        }
    }

    /// Ends the part of a worker: it leaves the open step on all shards at once, nothing waits for it, and
    /// its clients are assigned to others.
    fn depart(&mut self, now: Time, id: WorkerId, out: &mut Vec<Effect>) {
        let Some(worker) = self.workers.get_mut(&id) else { return };
        worker.member = false;
        worker.lost_at = now;
        worker.fence();
        self.leave_open_step(id);
        let moved = self.deal_hosts();
        if self.is_placed() {
            self.admit(&moved, out);
        }
        self.tell_hosts(&moved, None, out);
        self.finish_if_all_gone(out);
        self.conclude_if_all_done(out);
        if self.phase == Phase::Training {
            self.deal_tasks(out);
            self.close_if_due(now, out);
        }
    }

    /// Takes a worker out of the open step. In rounds, and wherever else its pushes are made again, they are
    /// void.
    pub(super) fn leave_open_step(&mut self, id: WorkerId) {
        self.closing.depart(id, self.rejoin == Rejoin::Redo);
        self.federated.guard.retain(|entry| entry.worker != id);
        if let Some(rounds) = &mut self.rounds {
            rounds.void(id);
        }
    }

    /// Shuts out pushes of lost workers that have not arrived yet: they would count on some shards only, and
    /// after the result was taken. The workers are settled like one that came back.
    pub(super) fn settle_the_lost(&mut self, out: &mut Vec<Effect>) {
        let is_lost = |w: &Worker| matches!(w.state, WorkerState::Silent | WorkerState::Dead);
        // A worker that has departed has been shut out by then.
        let lost = self.workers.iter().filter(|(_, w)| is_lost(w) && w.member);
        let lost: Vec<WorkerId> = lost.map(|(&id, _)| id).collect();
        for &id in &lost {
            // A worker that was only silent may wake up.
            let silent_s = self.plan.cluster.lease_s;
            self.refuse(id, Reject::LeaseExpired { worker: id, silent_s }, out);
            if let Some(worker) = self.workers.get_mut(&id) {
                worker.fence();
            }
        }
        if !lost.is_empty() {
            self.admit(&[], out);
        }
    }
}
