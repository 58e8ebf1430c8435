//! Carries out the coordinator's orders on one shard.

use std::collections::BTreeMap;

use windlass_common::ids::{ClientId, Incarnation, Version, WorkerId};
use windlass_common::wire::{Member, Order, Outcome, Record, Report, Resume, Task};

use super::{Effect, Shard};
use crate::Time;
use crate::rules::{Apply, Rejoin};
use crate::store::PushedGradient;

impl<B: PushedGradient> Shard<B> {
    pub(super) fn order(&mut self, now: Time, order: Order, out: &mut Vec<Effect>) {
        let is_of_checkpoints = matches!(order, Order::Pause { .. } | Order::Cut { .. } | Order::GoOn { .. });
        // A standby has no uploads, so an assignment has a log entry of its own.
        let is_local = matches!(order, Order::Finalize | Order::Assign { .. } | Order::Flush { .. });
        if !is_of_checkpoints && !is_local {
            self.log_order(now, &order, out);
        }
        match order {
            Order::Membership { membership, members, departed } => {
                let changed = self.ledger.set_members(membership, &members, &departed);
                for Member { worker, incarnation } in changed {
                    self.forget_requests_of(worker);
                    // This pull was parked for an earlier incarnation of the worker.
                    self.parked.remove(&worker);
                    if self.rejoin == Rejoin::Redo {
                        self.void_held(now, worker, out);
                    }
                    let mut next = self.ledger.next(worker).unwrap_or_default();
                    if self.apply == Apply::HoldAll {
                        // Others may have gone on without a worker that had done its part, and need it again
                        // since the run has gone back. What is open waits for it.
                        next.step = next.step.max(self.open);
                    }
                    if let Some(left) = &mut self.left {
                        left.begins(worker, next.sequence);
                    }
                    let slowest = self.ledger.slowest_beside(worker);
                    out.push(Effect::Report(Report::Admitted { worker, incarnation, next, slowest }));
                }
                // A worker that comes back may push once more what it had computed before, so its values are
                // kept.
                if let Apply::Immediate { .. } = self.apply {
                    let ledger = &self.ledger;
                    self.bases.retain(|worker| ledger.is_member(worker));
                }
                self.look_who_owes(now, out);
                self.release_parked(now, out);
            }
            Order::Settle { worker, incarnation, next, void_missing } => {
                let void = match void_missing {
                    true => self.void_up_to(now, worker, incarnation, next, out),
                    false => 0,
                };
                if let Some(left) = &mut self.left {
                    left.begins(worker, next.sequence);
                }
                out.push(Effect::Report(Report::Settled { worker, incarnation, void }));
            }
            Order::Done { worker } => {
                self.ledger.done(worker);
                self.close_if_all_have_pushed(now, out);
                self.release_parked(now, out);
            }
            Order::Finished { worker } => {
                self.excuse_from_residuals(worker, out);
                self.ledger.done(worker);
                self.close_if_all_have_pushed(now, out);
                self.release_parked(now, out);
            }
            Order::LeftGroups { worker } => drop(self.exiting.insert(worker)),
            Order::Count { worker, work } => {
                let sequence = self.averaging.as_ref().map_or(0, |run| run.counts.records);
                self.count_work(now, &[(worker, sequence, work)], out);
            }
            Order::Enter { stage } => self.enter(now, stage, out),
            Order::Assign { worker, upload, publication, counts } => {
                self.assign(now, (worker, upload), publication, counts, out);
            }
            Order::Flush { number } => out.push(Effect::Report(Report::Flushed { number })),
            Order::WantCheckpoint => self.averaging.iter_mut().for_each(|run| run.request_checkpoint(out)),
            Order::DropRestartPoint => self.drop_restart_point(),
            Order::WantStop => self.averaging.iter_mut().for_each(|run| run.is_stopping = true),
            Order::Cut { checkpoint, .. } if self.averaging.is_some() => {
                self.cut_at_restart_point(checkpoint, out)
            }
            Order::Start => {
                self.started = true;
                self.release_parked(now, out);
            }
            Order::Open { step, tasks } => {
                if step == self.open {
                    let before = std::mem::replace(&mut self.tasks, tasks);
                    self.tasks.sort_unstable();
                    if !before.is_empty() {
                        let is_new = |t: &&Task| before.binary_search(t).is_err();
                        self.anew.extend(self.tasks.iter().filter(is_new));
                    }
                    self.release_parked(now, out);
                }
            }
            Order::Close { step, cohort } => {
                // If the run ends after a number of examples, the coordinator learns of the end later than
                // the shard. By then it may have closed a step with pushes that are late here.
                if step == self.open && !self.is_finished() {
                    self.close(now, &cohort, out);
                }
            }
            Order::Reject { entry } => self.reject(now, entry, out),
            Order::Export => self.export_model(out),
            Order::Install { step, slices, state } => self.install(now, step, (slices, &state), out),
            Order::Conclude => {
                self.concluded = true;
                // No further push comes that could complete their step.
                let held = std::mem::take(&mut self.held);
                self.settle_late(now, &held, out);
                self.after_apply(now, out);
            }
            Order::Finalize => {
                let snapshot = self.snapshot().values_alone();
                self.report_final_tables(out);
                out.push(Effect::Final { snapshot, tables: self.tables.snapshot(), partial: self.partial });
            }
            Order::Logged { records } => self.logged(records),
            Order::Pause { checkpoint } => self.pause(checkpoint, out),
            Order::Cut { checkpoint, before } => self.cut(now, checkpoint, &before, out),
            Order::GoOn { checkpoint } => self.go_on(now, checkpoint, out),
        }
        self.take_cut_if_due(now, out);
        self.complete_chunks(now, out);
        self.answer_fetches(out);
    }

    fn void_up_to(
        &mut self,
        now: Time,
        worker: WorkerId,
        incarnation: Incarnation,
        next: Resume,
        out: &mut Vec<Effect>,
    ) -> u64 {
        let missing = self.ledger.void_up_to(worker, next);
        // If the coordinator closes steps for all shards, a push that one of them lacks counts on none.
        if self.rejoin == Rejoin::AfterLast {
            self.partial += missing.len() as u64;
        }
        for Resume { sequence, step } in &missing {
            self.made.pushes += 1;
            let record = Record {
                number: self.made.pushes,
                at_us: now.0,
                membership: self.ledger.membership(),
                worker,
                incarnation,
                sequence: *sequence,
                step: *step,
                base: Version(0),
                client: ClientId(worker.0),
                examples: 0,
                work: 0,
                examples_applied: self.made.examples,
                loss: 0.0,
                outcome: Outcome::Void,
            };
            self.record(record, out);
        }
        self.release_parked(now, out);
        missing.len() as u64
    }

    /// Voids the pushes that the earlier incarnation of a worker has made for the open step. The worker
    /// computes them again.
    fn void_held(&mut self, now: Time, worker: WorkerId, out: &mut Vec<Effect>) {
        let held = std::mem::take(&mut self.held);
        let (void, rest): (BTreeMap<_, _>, BTreeMap<_, _>) =
            held.into_iter().partition(|(entry, _)| entry.worker == worker);
        self.held = rest;
        for push in void.values() {
            if let Some(left) = &mut self.left {
                left.table.undone(push.push.client, worker, push.push.sequence);
            }
            let clock = self.ledger.clock(worker).unwrap_or_default();
            self.settle(now, push, worker, Outcome::Void, clock, out);
            if let Apply::Hold { .. } = self.apply {
                self.ledger.go_back(worker, push.push.step);
            }
        }
    }
}
