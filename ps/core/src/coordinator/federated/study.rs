//! Decides which sites take part in a study's rounds, and when the study ends.
//!
//! A study waits for its sites indefinitely, and sites never wait for each other outside a round. A round
//! opens only after the previous round is saved in a checkpoint, so no site loses an epoch when the server
//! restarts. Likewise, the final model is released only after a checkpoint records the end of the study,
//! because a site that has left does not return.

use windlass_common::ids::WorkerId;
use windlass_common::records::OUT_OF_EPOCHS;
use windlass_common::wire::{Phase, Reject, ShardCommand, Site, SiteStatus};

use crate::Time;
use crate::coordinator::members::Worker;
use crate::coordinator::rounds::Rounds;
use crate::coordinator::{Coordinator, Effect};

/// A study waits at most this many seconds for a checkpoint that needs its sites' residuals. A site sends its
/// residuals with its next request, which may come only after a long epoch, or only once the next round is
/// open.
pub const STUDY_RESIDUAL_TIMEOUT_S: u64 = 5;

impl Coordinator {
    pub(crate) fn on_roster_changed(&mut self, now: Time, sites: Vec<Site>, out: &mut Vec<Effect>) {
        out.push(Effect::SitesChanged(sites.clone()));
        // Revoking a site also closes its connection, and the disconnect may be reported before the new
        // roster.
        for site in sites.iter().filter(|site| site.is_revoked && !self.federated.is_revoked(site.worker)) {
            if let Some(worker) = self.workers.get_mut(&site.worker).filter(|worker| worker.is_lost()) {
                worker.lost_reason = "it was revoked".into();
                out.push(Effect::WorkerEvent {
                    worker: site.worker,
                    description: format!("offline: {}", worker.lost_reason),
                });
            }
        }
        self.federated.sites = sites.into_iter().map(|site| (site.worker, site)).collect();
        let revoked = self.workers.iter().filter(|(id, w)| self.federated.is_revoked(**id) && w.is_active());
        for id in Vec::from_iter(revoked.map(|(&id, _)| id)) {
            self.reject_worker(id, Reject::Revoked, out);
            self.withdraw(now, id, "it was revoked", out);
        }
        if self.phase == Phase::Training {
            // The quorum may be smaller now.
            self.close_if_due(now, out);
        }
    }

    pub(crate) fn site_statuses(&self) -> Vec<SiteStatus> {
        let status = |site: &Site| SiteStatus {
            site: site.clone(),
            validation: self.federated.validations.get(&site.worker).cloned(),
        };
        self.federated.sites.values().map(status).collect()
    }

    /// Starts a checkpoint if one is due, and returns whether the next round or the end of the study must
    /// wait for a checkpoint.
    pub(crate) fn awaits_checkpoint(&mut self, now: Time, out: &mut Vec<Effect>) -> bool {
        if self.plan.study.is_none() {
            return false;
        }
        self.checkpoint_if_due(now, out);
        let needs_residuals = self.plan.codecs.push.is_biased();
        let is_overdue = |since: Time| needs_residuals && now >= since.plus_seconds(STUDY_RESIDUAL_TIMEOUT_S);
        self.checkpoints.running_since().is_some_and(|since| !is_overdue(since))
    }

    /// Adds newly joined sites to the open round.
    pub(crate) fn add_new_sites_to_round(&mut self, out: &mut Vec<Effect>) {
        let present = self.workers_where(|worker| worker.is_member && !worker.has_finished());
        let rounds = self.rounds.as_mut().filter(|_| self.plan.study.is_some());
        if let Some((step, tasks)) = rounds.and_then(|rounds| rounds.add_workers(&present)) {
            out.push(Effect::TasksReassigned { step, tasks: tasks.clone() });
            self.broadcast_command(&ShardCommand::Open { step, tasks }, out);
        }
    }

    /// Logs that a worker has finished training. A site that does so early is out of epochs.
    pub(crate) fn record_finish(&mut self, id: WorkerId, out: &mut Vec<Effect>) {
        let is_early = self.has_rounds_left() && self.federated.trains(id);
        self.federated.out_of_epochs.extend(is_early.then_some(id));
        let description = if is_early { OUT_OF_EPOCHS } else { "finished training" };
        out.push(Effect::WorkerEvent { worker: id, description: description.into() });
    }

    /// Lets a joining site train again. If it still has no epochs left, it reports that again.
    pub(crate) fn readmit_finished_site(&mut self, id: WorkerId, out: &mut Vec<Effect>) {
        if self.has_rounds_left() && self.federated.out_of_epochs.remove(&id) {
            self.workers.entry(id).and_modify(|site| (site.is_done, site.finish_flush) = (false, None));
            self.broadcast_command(&ShardCommand::Returned { worker: id }, out);
        }
    }

    /// Whether this is a study that would continue if its sites did.
    pub(super) fn has_rounds_left(&self) -> bool {
        self.plan.study.is_some() && !self.federated.is_concluded && !self.has_all_steps()
    }

    fn has_all_steps(&self) -> bool {
        self.plan.study_rounds().is_some_and(|rounds| self.step_tracker.open_step().0 >= rounds)
    }

    pub(crate) fn is_study_over(&self) -> bool {
        let is_concluded =
            self.federated.is_concluded || self.rounds.as_ref().is_some_and(Rounds::is_finished);
        is_concluded || self.has_all_steps() || self.is_study_exhausted()
    }

    /// The number of sites with epochs left, if too many others have run out for any further round to reach a quorum.
    /// In fedbuff, one site is enough to fill a buffer.
    fn stranded_sites(&self) -> Option<usize> {
        let needed = if self.rounds.is_some() { self.quorum() } else { 1 };
        let finished =
            self.workers.iter().filter(|(id, w)| w.has_finished() && self.federated.trains(**id)).count();
        Some(self.study_size().members.saturating_sub(finished)).filter(|&left| finished > 0 && left < needed)
    }

    /// Starts or cancels the wait for sites to return with more epochs.
    pub(super) fn track_epoch_shortage(&mut self, now: Time) {
        let since = self.federated.short_of_epochs_since.unwrap_or(now);
        self.federated.short_of_epochs_since = self.stranded_sites().map(|_| since);
    }

    /// Whether the study must end for lack of epochs. While some sites have epochs left, the others get the rejoin
    /// timeout to return. A combiner leaves that wait to the server above it.
    pub(super) fn is_study_exhausted(&self) -> bool {
        let since = self.federated.short_of_epochs_since.unwrap_or(self.now);
        let has_waited =
            self.plan.is_combiner() || self.now >= since.plus_seconds(self.plan.cluster.rejoin_deadline_s);
        self.stranded_sites().is_some_and(|left| left == 0 || has_waited) && self.are_finishes_flushed()
    }

    /// Opens the next round, ends training or collects the final model, if that has become possible.
    pub(crate) fn advance_study(&mut self, now: Time, out: &mut Vec<Effect>) {
        if self.plan.study.is_none() || self.phase != Phase::Training || self.is_aggregating() {
            return;
        }
        self.track_epoch_shortage(now);
        if self.plan.is_combiner() {
            self.report_readiness(out);
        } else if !self.completion.is_concluded() && self.is_study_over() {
            if self.fail_if_ending_diverged(out) {
                return;
            }
            self.conclude_study();
            if self.awaits_checkpoint(now, out) {
                return;
            }
            self.end_training(out);
        }
        if !self.completion.is_concluded() {
            return self.open_round_if_none(now, out);
        }
        let timeout = self.plan.cluster.stall_deadline_s;
        if now >= self.completion.start_leave_timer(now).plus_seconds(timeout) {
            // The disconnected sites can fetch the final model from the registry.
            let reason = format!("it held up the end of training for {timeout} s");
            for id in self.workers_where(Worker::is_active) {
                self.disconnect_site(now, id, &reason, out);
            }
        }
        if !self.workers.values().any(Worker::is_active) {
            self.phase = Phase::Finishing;
            self.finalize_if_settled(out);
        }
    }

    /// Marks the current parameters as final, and requests a checkpoint that records this decision.
    pub(crate) fn conclude_study(&mut self) {
        // The checkpoint after the last planned round already shows that no further round follows.
        let is_recorded = self.federated.is_concluded || (self.rounds.is_some() && self.has_all_steps());
        if !is_recorded && !self.plan.is_combiner() {
            self.checkpoints.request();
        }
        self.federated.is_concluded = true;
        if let Some(rounds) = &mut self.rounds {
            rounds.pause();
            rounds.conclude();
        }
    }

    /// Releases the current parameters to the sites as the final model.
    pub(super) fn end_training(&mut self, out: &mut Vec<Effect>) {
        self.conclude_study();
        self.conclude_training(out);
    }
}
