//! Executes the coordinator's commands on one shard.
//!
//! Each `ShardCommand` is appended to the replication log before it is executed, except for checkpoint
//! commands and those that only the primary needs. After every command, the shard checks whether a checkpoint
//! cut, a collective call or a fetch can now complete.

use std::collections::BTreeMap;

use windlass_common::ids::{ClientId, Incarnation, Version, WorkerId};
use windlass_common::wire::{
    ClientTask, CohortEntry, Member, Outcome, Report, ResumePoint, SettledPushRecord, ShardCommand,
};

use super::{Effect, HeldPush, Shard};
use crate::Time;
use crate::rules::{ApplyRule, RejoinRule};
use crate::store::PushedGradient;

impl<B: PushedGradient> Shard<B> {
    pub(super) fn handle_command(&mut self, now: Time, command: ShardCommand, out: &mut Vec<Effect>) {
        let is_checkpoint_command = matches!(
            command,
            ShardCommand::Pause { .. } | ShardCommand::Cut { .. } | ShardCommand::CancelCheckpoint { .. }
        );
        // A standby has no uploads, so an assignment is replicated through a dedicated log entry.
        let is_local = matches!(
            command,
            ShardCommand::Finalize
                | ShardCommand::Assign { .. }
                | ShardCommand::Flush { .. }
                | ShardCommand::Await { .. }
        );
        if !is_checkpoint_command && !is_local {
            self.log_command(now, &command, out);
        }
        match command {
            ShardCommand::Membership { membership, members, departed } => {
                if !self.has_started && self.folding.is_some() {
                    // After a failover, the round begins again, and the shards may have folded different pushes.
                    let held = self.take_held();
                    self.settle_void(now, &held, out);
                }
                let changed = self.ledger.set_members(membership, &members, &departed);
                for Member { worker, incarnation } in changed {
                    self.forget_requests_of(worker);
                    // This pull was parked for an earlier incarnation of the worker.
                    self.parked.remove(&worker);
                    if self.rejoin_rule == RejoinRule::Redo {
                        self.void_held(now, worker, out);
                    }
                    let mut next = self.ledger.next_push(worker).unwrap_or_default();
                    if self.apply_rule == ApplyRule::HoldAll {
                        // The other workers may have continued without this worker after it finished, and
                        // need it again now that the run has rolled back. The open step waits for it.
                        next.step = next.step.max(self.open_step);
                    }
                    if let Some(collector) = &mut self.residuals {
                        collector.start_incarnation(worker, next.sequence);
                    }
                    let slowest = self.ledger.slowest_clock_excluding(worker);
                    out.push(Effect::Report(Report::Admitted { worker, incarnation, next, slowest }));
                }
                // A worker that rejoins may resend a gradient that it computed earlier, so its base snapshots
                // are retained.
                if let ApplyRule::Immediate { .. } = self.apply_rule {
                    let ledger = &self.ledger;
                    self.base_snapshots.retain(|worker| ledger.is_member(worker));
                }
                self.expire_collection(now, out);
                self.release_parked(now, out);
            }
            ShardCommand::Settle { worker, incarnation, next, void_missing } => {
                let void = match void_missing {
                    true => self.void_up_to(now, worker, incarnation, next, out),
                    false => 0,
                };
                if let Some(collector) = &mut self.residuals {
                    collector.start_incarnation(worker, next.sequence);
                }
                out.push(Effect::Report(Report::Settled { worker, incarnation, void }));
            }
            ShardCommand::Done { worker } => {
                self.ledger.mark_done(worker);
                self.close_if_all_have_pushed(now, out);
                self.release_parked(now, out);
            }
            ShardCommand::Finished { worker } => {
                self.skip_residuals_of(worker, out);
                self.ledger.mark_done(worker);
                self.close_if_all_have_pushed(now, out);
                self.release_parked(now, out);
            }
            ShardCommand::Returned { worker } => {
                self.expect_residuals_of(worker);
                self.ledger.mark_returned(worker);
            }
            ShardCommand::LeftGroups { worker } => drop(self.exiting_workers.insert(worker)),
            ShardCommand::CountWork { worker, steps, work } => {
                self.count_work(now, &[(worker, steps.0, work)], out);
            }
            ShardCommand::EnterStage { stage } => self.enter_stage(now, stage, out),
            ShardCommand::Assign { worker, upload, publication, counts } => {
                self.assign_upload(now, (worker, upload), publication, counts, out);
            }
            ShardCommand::Flush { number } => out.push(Effect::Report(Report::Flushed { number })),
            ShardCommand::RequestCheckpoint => {
                self.averaging.iter_mut().for_each(|run| run.request_checkpoint(out))
            }
            ShardCommand::DropRestartPoint => self.drop_restart_point(),
            ShardCommand::RequestStop => self.averaging.iter_mut().for_each(|run| run.is_stopping = true),
            ShardCommand::Cut { checkpoint, .. } if self.averaging.is_some() => {
                self.cut_at_restart_point(checkpoint, out)
            }
            ShardCommand::Start => {
                self.has_started = true;
                self.awaited_workers.clear();
                self.release_parked(now, out);
            }
            ShardCommand::Await { workers } => {
                self.awaited_workers = workers;
                self.release_parked(now, out);
            }
            ShardCommand::Open { step, tasks } => {
                if step == self.open_step {
                    let before = std::mem::replace(&mut self.tasks, tasks);
                    self.tasks.sort_unstable();
                    if !before.is_empty() {
                        let is_new = |t: &&ClientTask| before.binary_search(t).is_err();
                        self.unannounced_tasks.extend(self.tasks.iter().filter(is_new));
                    }
                    self.release_parked(now, out);
                }
            }
            ShardCommand::Fold { step, pushes, next_worker } => {
                if step == self.open_step && !self.is_finished() {
                    self.fold(&pushes, next_worker, out);
                }
            }
            ShardCommand::Close { step, cohort } => {
                // If the run ends after a number of examples, the coordinator learns of the end later than
                // the shard. By then it may have closed a step with pushes that are late here.
                if step == self.open_step && !self.is_finished() {
                    self.close_step(now, &cohort, out);
                }
            }
            ShardCommand::ExportRound { cohort } => out.push(Effect::ExportRound { cohort }),
            ShardCommand::CloseWith { step, cohort, gradient } => {
                if step == self.open_step && !self.is_finished() {
                    let [members, leftover] = self.take_cohort(&cohort);
                    self.apply_step(now, members, leftover, Some(&gradient), out);
                }
            }
            ShardCommand::Reject { entry } => self.reject_held_push(now, entry, out),
            ShardCommand::Export => self.export_model(out),
            ShardCommand::Install { step, slices, state } => {
                self.install_global_model(now, step, (slices, &state), out)
            }
            ShardCommand::Conclude => {
                self.is_concluded = true;
                // No further push will arrive to complete the step of the held pushes.
                let held = self.take_held();
                self.settle_late(now, &held, out);
                self.after_apply(now, out);
            }
            ShardCommand::Finalize => {
                let snapshot = self.snapshot().parameters_only();
                self.report_final_tables(out);
                out.push(Effect::FinalResult {
                    snapshot,
                    tables: self.tables.snapshot(),
                    partial: self.partial_pushes,
                });
            }
            ShardCommand::Logged { records } => self.confirm_records(records),
            ShardCommand::Pause { checkpoint } => self.pause(checkpoint, out),
            ShardCommand::Cut { checkpoint, before } => self.begin_cut(now, checkpoint, &before, out),
            ShardCommand::CancelCheckpoint { checkpoint } => self.cancel_checkpoint(now, checkpoint, out),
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
        next: ResumePoint,
        out: &mut Vec<Effect>,
    ) -> u64 {
        let missing = self.ledger.void_up_to(worker, next);
        // If the coordinator closes steps for all shards, a push that one shard lacks is applied on none, so
        // it is not partial.
        if self.rejoin_rule == RejoinRule::SkipMissing {
            self.partial_pushes += missing.len() as u64;
        }
        for ResumePoint { sequence, step } in &missing {
            self.counters.pushes += 1;
            let record = SettledPushRecord {
                number: self.counters.pushes,
                at_us: self.recorded_time(now).0,
                membership: self.ledger.membership(),
                worker,
                incarnation,
                sequence: *sequence,
                step: *step,
                base: Version(0),
                client: ClientId(worker.0),
                examples: 0,
                work: 0,
                examples_applied: self.counters.examples,
                loss: 0.0,
                outcome: Outcome::Void,
            };
            self.emit_record(record, out);
        }
        self.release_parked(now, out);
        missing.len() as u64
    }

    /// Voids the pushes that the earlier incarnation of a worker has made for the open step. The worker
    /// computes them again. Those in the running sum still count.
    fn void_held(&mut self, now: Time, worker: WorkerId, out: &mut Vec<Effect>) {
        let void = self.held.extract_if(.., |entry, held| entry.worker == worker && held.gradient.is_some());
        let void = BTreeMap::from_iter(void);
        self.settle_void(now, &void, out);
    }

    fn settle_void(&mut self, now: Time, pushes: &BTreeMap<CohortEntry, HeldPush<B>>, out: &mut Vec<Effect>) {
        for (&CohortEntry { worker, .. }, push) in pushes {
            if let Some(collector) = &mut self.residuals {
                collector.table.undo_push(push.push.client, worker, push.push.sequence);
            }
            let clock = self.ledger.clock(worker).unwrap_or_default();
            self.settle(now, push, Outcome::Void, clock, out);
            if let ApplyRule::Hold { .. } = self.apply_rule {
                self.ledger.rewind_step(worker, push.push.step);
            }
        }
    }
}
