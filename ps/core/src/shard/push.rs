//! Handles an incoming push by rejecting it, applying it immediately, or holding it until its step closes.
//!
//! A push is first validated against the shard's shape and classified by the ledger, so a retry is answered
//! without being applied again. The mode's `ApplyRule` then determines how a new push is handled. Held pushes
//! are reported to the coordinator, except under `HoldAll`, where the shard closes the step itself.

use windlass_common::ids::{ClientId, Sequence, Step, Version, WorkerId};
use windlass_common::kernels::reduce::ScaledContribution;
use windlass_common::kernels::statistics::statistics_weight;
use windlass_common::plan::{ClientWeighting, StaleGradientPolicy};
use windlass_common::wire::{ClientTask, CohortEntry, Outcome, Push, Reject, Report};

use super::{Effect, HeldPush, Reply, Shard};
use crate::Time;
use crate::ledger::Admission;
use crate::rules::{self, ApplyRule};
use crate::store::{CompensatedPush, PushedGradient, Snapshot, StepGradient};

impl<B: PushedGradient> Shard<B> {
    pub(super) fn handle_push(
        &mut self,
        now: Time,
        held: HeldPush<B>,
        out: &mut Vec<Effect>,
    ) -> Result<(), Reject> {
        let HeldPush { worker, push: Push { sequence, step, base_version, client, .. }, .. } = held;
        if !self.has_started {
            // No worker has received parameters to compute on yet, and some workers may not have joined.
            return Err(Reject::NotStarted);
        }
        self.shape.check_push(&held.push)?;
        self.check_rows(&held.push.rows)?;
        let count = held.gradient.as_ref().map_or(0, PushedGradient::count) as u64;
        if count != self.shape.parameter_count() {
            let found = count * 4;
            return Err(Reject::WrongPayload { expected: held.push.payload_bytes, found });
        }
        if self.has_one_client_per_worker && client.0 != worker.0 {
            return Err(Reject::WrongClient { client, worker });
        }
        let reply = |reply| Effect::Reply { session: held.session, reply };
        match self.ledger.classify_push(worker, sequence) {
            Admission::Rejected(reason) => return Err(reason),
            Admission::Settled(outcome) => {
                out.push(reply(Reply::Settled { sequence, outcome }));
                return Ok(());
            }
            Admission::Held => {
                // The worker is retrying after losing its stream. The acknowledgment must go to the new
                // stream.
                if let Some(waiting) = self.held.get_mut(&held.entry()) {
                    waiting.session = held.session;
                }
                out.push(reply(Reply::Held { sequence, step, has_new_clients: false }));
                return Ok(());
            }
            Admission::New => {}
        }
        if self.averaging.is_some() || self.stage.is_idle() {
            let reason = "an averaging run, or a run between two trainings, accepts no pushes".into();
            return Err(Reject::InvalidCall { reason });
        }
        if self.is_private && held.push.learning_rate.is_some() {
            // One client would scale the whole step, and no noise would hide that.
            return Err(Reject::InvalidCall {
                reason: "under `--dp-clip`, a push cannot set the learning rate".into(),
            });
        }
        let latest = self.store.version();
        if base_version > latest {
            return Err(Reject::UnknownVersion { latest: latest.0, found: base_version.0 });
        }
        match self.apply_rule {
            ApplyRule::HoldAll | ApplyRule::Hold { .. } | ApplyRule::Round { .. } => {
                self.hold_push(now, held, out)
            }
            ApplyRule::Buffer { stale, .. } => self.buffer_push(now, held, stale, out),
            ApplyRule::Immediate { scaling, compensation } => {
                self.check_worker_step(worker, step)?;
                let learning_rate = held.push.learning_rate.unwrap_or_else(|| self.learning_rate());
                let learning_rate =
                    rules::scaled_learning_rate(scaling, learning_rate, latest.0 - base_version.0);
                let pulled = compensation.and_then(|_| self.stale_base_snapshot(worker, base_version));
                let single;
                let combined = match (&pulled, held.source()) {
                    (Some(pulled), _) => {
                        let (gradient, lambda) = (held.elements(), compensation.unwrap_or_default());
                        let push = CompensatedPush { gradient, base_snapshot: pulled, lambda };
                        self.log_compensated(now, &held, push, out);
                        StepGradient::Compensated(push)
                    }
                    (None, source) => {
                        self.log_push(now, &held, out);
                        match source {
                            Some(source) => StepGradient::Encoded(source),
                            None => {
                                single = [held.contribution(ClientWeighting::Examples)];
                                StepGradient::Mean(&single)
                            }
                        }
                    }
                };
                self.accept_push(&held, step.next());
                let statistics = self.shape.has_statistics().then(|| ScaledContribution {
                    values: if let StepGradient::Encoded(_) = combined { &[] } else { held.elements() },
                    scale: statistics_weight(latest.0 - base_version.0),
                });
                self.store.apply_stale(combined, statistics.as_slice(), learning_rate);
                let scaled =
                    |table_rate| rules::scaled_learning_rate(scaling, table_rate, latest.0 - base_version.0);
                self.apply_pushed_rows([&held].into_iter(), |table_rate| {
                    table_rate.map_or(learning_rate, scaled)
                });
                self.finish_immediate_update(now, &held, out);
                Ok(())
            }
            ApplyRule::Mix { scaling } => {
                self.check_worker_step(worker, step)?;
                let base_snapshot = self.base_snapshots.last(worker).ok_or(Reject::NotStarted)?;
                if base_snapshot.version != base_version {
                    return Err(Reject::WrongBaseVersion {
                        last_pulled: base_snapshot.version.0,
                        found: base_version.0,
                    });
                }
                if !self.squared_norm(&held).is_finite() {
                    // Shards mix independently, so the others may apply their finite parts.
                    self.accept_push(&held, step.next());
                    self.settle(now, &held, Outcome::Rejected, step.next(), out);
                    return Ok(());
                }
                let mix_weight =
                    rules::scaled_learning_rate(scaling, self.learning_rate(), latest.0 - base_version.0);
                self.store.mix(base_snapshot, held.elements(), mix_weight);
                self.accept_push(&held, step.next());
                self.finish_immediate_update(now, &held, out);
                Ok(())
            }
        }
    }

    /// Accepts a worker's next push. The following push will be for step `next`.
    pub(super) fn accept_push(&mut self, held: &HeldPush<B>, next: Step) {
        self.ledger.accept_push(held.worker, next);
        if let Some(collector) = &mut self.residuals {
            collector.record_push(held.push.client, held.worker, held.push.sequence);
        }
    }

    /// The parameters at version `base`, if they are retained for this worker and are older than the current
    /// version.
    fn stale_base_snapshot(&self, worker: WorkerId, base: Version) -> Option<Snapshot> {
        let sent = self.base_snapshots.find(worker, base)?;
        (base < self.store.version()).then(|| sent.clone())
    }

    fn check_worker_step(&self, worker: WorkerId, step: Step) -> Result<(), Reject> {
        let open = self.ledger.next_push(worker).unwrap_or_default().step;
        if step != open {
            return Err(Reject::StepNotOpen { open, found: step });
        }
        Ok(())
    }

    fn finish_immediate_update(&mut self, now: Time, held: &HeldPush<B>, out: &mut Vec<Effect>) {
        self.counters.examples.0 += held.push.work;
        self.counters.updated_at = self.recorded_time(now);
        self.settle_applied(now, held, held.push.step.next(), out);
        self.after_apply(now, out);
    }

    /// Whether pushes are decoded during the update, and should therefore be passed to the shard still
    /// encoded.
    pub fn decodes_during_update(&self) -> bool {
        self.shape.is_decoded_during_update(self.apply_rule)
    }

    /// Whether a push is applied as it is, on arrival, so that each of its elements is read only once.
    pub fn applies_on_arrival(&self) -> bool {
        self.apply_rule.applies_on_arrival()
    }

    /// Whether a worker continues as soon as it has the `Held` receipts for a push. In sync mode, it waits
    /// for the outcome instead, and ignores receipts.
    pub fn needs_receipts(&self) -> bool {
        !matches!(self.apply_rule, ApplyRule::HoldAll | ApplyRule::Hold { .. })
    }

    fn hold_push(&mut self, now: Time, held: HeldPush<B>, out: &mut Vec<Effect>) -> Result<(), Reject> {
        let HeldPush { worker, push: Push { step, client, .. }, .. } = held;
        let open = self.open_step;
        if step > open {
            return Err(Reject::StepNotOpen { open, found: step });
        }
        let is_round = matches!(self.apply_rule, ApplyRule::Round { .. });
        // A study may end while a round is open.
        let is_late = step < open || (is_round && self.is_concluded);
        if self.is_finished() && !is_late {
            return Err(Reject::Ended);
        }
        if !is_late && is_round && !self.is_selected(client, worker) {
            return Err(Reject::NotInCohort { client, worker, step });
        }
        if step == open && self.has_pushed_for(client, worker) {
            return Err(Reject::AlreadyPushed { worker, step });
        }
        if !self.closes_steps_locally() || step < open {
            self.log_push(now, &held, out);
        }
        // In a round a worker pushes for each of its clients.
        self.accept_push(&held, if is_round { step } else { step.next() });
        if is_late {
            self.settle(now, &held, Outcome::Late { step: open }, open, out);
            return Ok(());
        }
        let (entry, incarnation, squared_norm) = (held.entry(), held.incarnation, self.squared_norm(&held));
        self.held.insert(entry, held);
        self.send_or_withhold_receipt(entry, out);
        // With `HoldAll`, the members are known, so this shard closes the step without the coordinator.
        if self.apply_rule != ApplyRule::HoldAll {
            out.push(Effect::Report(Report::Arrived { entry, incarnation, step, squared_norm }));
        } else if self.held.len() >= self.ledger.training_count() {
            self.close_if_all_have_pushed(now, out);
        }
        Ok(())
    }

    /// Closes the open step if this shard closes steps locally and every training member has pushed. The step
    /// stays open if a checkpoint must be captured first.
    pub(super) fn close_if_all_have_pushed(&mut self, now: Time, out: &mut Vec<Effect>) {
        let is_due = self.closes_steps_locally()
            && !self.held.is_empty()
            && self.held.keys().all(|e| self.is_before_cut(e.worker, e.sequence))
            && self.ledger.training_members().all(|w| self.has_pushed(w));
        if is_due {
            let cohort: Vec<CohortEntry> =
                self.held.keys().copied().filter(|e| self.ledger.is_member(e.worker)).collect();
            self.close_step(now, &cohort, out);
        }
    }

    fn buffer_push(
        &mut self,
        now: Time,
        held: HeldPush<B>,
        stale: StaleGradientPolicy,
        out: &mut Vec<Effect>,
    ) -> Result<(), Reject> {
        let HeldPush { worker, push: Push { sequence, step, base_version, .. }, .. } = held;
        self.check_worker_step(worker, step)?;
        self.accept_push(&held, step.next());
        let is_late =
            self.is_finished() || (stale == StaleGradientPolicy::Late && base_version < self.store.version());
        if is_late {
            self.settle(now, &held, Outcome::Late { step: step.next() }, step.next(), out);
            return Ok(());
        }
        let (entry, incarnation, squared_norm) = (held.entry(), held.incarnation, self.squared_norm(&held));
        out.push(Effect::Reply {
            session: held.session,
            reply: Reply::Held { sequence, step, has_new_clients: false },
        });
        self.held.insert(entry, held);
        out.push(Effect::Report(Report::Arrived { entry, incarnation, step: self.open_step, squared_norm }));
        Ok(())
    }

    /// This shard's part of the squared norm of a federated update, or 0 in other modes.
    fn squared_norm(&self, held: &HeldPush<B>) -> f64 {
        match held.gradient.as_ref().and_then(PushedGradient::withheld_norm) {
            Some(norm) => norm * norm,
            None if self.is_federated => self.store.squared_norm(held.elements()),
            None => 0.0,
        }
    }

    /// Whether a worker may push for this client in the open round.
    ///
    /// With elastic membership, only the client is checked, because clients may be reassigned. The worker may
    /// learn of a reassignment from another shard before this shard does. The coordinator counts only the
    /// pushes from each client's assigned worker.
    fn is_selected(&self, client: ClientId, worker: WorkerId) -> bool {
        match self.is_elastic {
            true => self.tasks.binary_search_by_key(&client, |t| t.client).is_ok(),
            false => self.tasks.binary_search(&ClientTask { client, worker }).is_ok(),
        }
    }

    /// Whether this shard closes a step without the coordinator, once all workers have pushed for it.
    pub(super) fn closes_steps_locally(&self) -> bool {
        self.apply_rule == ApplyRule::HoldAll
    }

    pub(super) fn has_pushed_for(&self, client: ClientId, worker: WorkerId) -> bool {
        let entry = |sequence| CohortEntry { client, worker, sequence };
        self.held.range(entry(Sequence(0))..=entry(Sequence(u64::MAX))).next().is_some()
    }

    /// Whether a push from this worker is held. Applies only to modes in which workers push for themselves.
    pub(super) fn has_pushed(&self, worker: WorkerId) -> bool {
        self.has_pushed_for(ClientId(worker.0), worker)
    }

    pub(super) fn held_count(&self, worker: WorkerId) -> usize {
        self.held.keys().filter(|e| e.worker == worker).count()
    }
}
