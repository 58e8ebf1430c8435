//! Carries out the decisions of the coordinator core.

use windlass_common::ids::Step;
use windlass_common::plan::Mode;
use windlass_common::records::{COMPLETED, Event as LoggedEvent, RoundRecord};
use windlass_common::wire::{ClientTask, StopReason};
use windlass_ps_core::coordinator::{Effect, Event};

use super::{CoordinatorThread, TalliesAtCut};
use crate::clock;
use crate::coordinator::aggregator_link::Export;
use crate::coordinator::decisions::DECISIONS_FILE;
use crate::coordinator::message::LineageEnd;
use crate::coordinator::study_link::StudyReport;

impl CoordinatorThread {
    pub(super) fn execute_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Command { shard, command } => self.send_command(shard, command),
            Effect::SavePlacement(placed) => {
                let written = self.commit_placement(&placed);
                self.handle_event(Event::PlacementSaved(written.map(|()| placed)));
            }
            Effect::StandbySynced { shard, standby } => {
                tracing::info!(%shard, %standby, "the standby is in sync");
                self.log_event(LoggedEvent::Replicated { shard, server: standby });
            }
            Effect::Send { session, body } => self.send(session, body),
            Effect::WorkerEvent { worker, description } => {
                tracing::info!(%worker, description, membership = self.core.membership().0, "membership");
                self.log_event(LoggedEvent::Membership { worker, what: description });
            }
            Effect::Metrics { worker, step, local_examples, metrics } => {
                let metrics = metrics.into_iter().collect();
                self.log_event(LoggedEvent::Metrics { worker, step, local_examples, metrics });
                if self.plan.study.is_none() {
                    self.request_traffic_reading();
                }
            }
            Effect::UpdateRejected { worker, client, step, reason: why } => {
                tracing::info!(%worker, %client, %step, why, "rejected an update");
                self.log_event(LoggedEvent::Rejection { worker, client, step, why });
            }
            Effect::SitesChanged(sites) => self.log_event(LoggedEvent::Sites { sites }),
            Effect::SiteValidation { worker, validation } => {
                self.log_event(LoggedEvent::Validation { worker, validation });
                if self.plan.study.is_none() {
                    self.request_traffic_reading();
                }
            }
            Effect::ValidationSummary { mean, sites, has_quorum } => {
                self.log_event(LoggedEvent::Validated { sites, has_quorum, mean })
            }
            Effect::Readiness(readiness) => self.report_to_study(StudyReport::Readiness(readiness)),
            Effect::Started => {
                self.gate.iter_mut().for_each(|gate| gate.catch_up(clock::now()));
                self.log_event(LoggedEvent::Started);
            }
            Effect::MembersChanged { membership, members, moved } => {
                // The decision must be durable before the shards learn of it. Their commands follow this
                // effect.
                self.decision_log_error.clear();
                if let Err(error) = self.decisions.record_membership(clock::now(), membership, &members) {
                    tracing::error!(%error, "could not record a membership change");
                    self.decision_log_error = format!("{DECISIONS_FILE} cannot be written: {error}");
                }
                let (members, incarnations) = members.iter().map(|m| (m.worker, m.incarnation)).unzip();
                let (moved_clients, moved_to) = moved.iter().map(|t| (t.client, t.worker)).unzip();
                self.log_event(LoggedEvent::Term {
                    membership,
                    members,
                    incarnations,
                    moved_clients,
                    moved_to,
                });
            }
            Effect::CheckpointCut { .. } => {
                self.aggregator.state_at_cut = self.aggregator.state.clone();
                self.at_cut =
                    TalliesAtCut { decided: self.tally.clone(), settled: self.at_restart_point.clone() };
            }
            Effect::WriteManifest(complete) => self.commit_checkpoint(*complete),
            Effect::Checkpointed { number, failure } => {
                self.log_event(match failure {
                    None => {
                        tracing::info!(number, "checkpoint saved");
                        LoggedEvent::Checkpoint { number }
                    }
                    Some(reason) => {
                        tracing::warn!(number, why = reason, "checkpoint failed");
                        LoggedEvent::NoCheckpoint { number, reason }
                    }
                });
            }
            Effect::RollBack { reason: why, is_failover } => {
                match is_failover {
                    true => {
                        tracing::warn!(why, "failing over to the remaining replicas");
                        self.log_event(LoggedEvent::Interrupted { reason: why });
                    }
                    false => {
                        tracing::warn!(why, "rolling back to the last checkpoint");
                        self.log_event(LoggedEvent::RolledBack { reason: why });
                    }
                }
                self.end_lineage(LineageEnd::RollBack(is_failover.then(|| Box::new(self.counters()))));
            }
            Effect::RestartWithPlan(plan) => self.end_lineage(LineageEnd::Redefine(plan)),
            Effect::TasksReassigned { step, tasks } => {
                self.log_event(LoggedEvent::Dealt(round_record(step, &tasks)))
            }
            Effect::RoundOpened { step, tasks } => {
                self.log_event(LoggedEvent::Opened(round_record(step, &tasks)))
            }
            Effect::ClientDropped { step, client } => self.log_event(LoggedEvent::Dropped { step, client }),
            Effect::Aggregate { step, cohort, quorum } => {
                self.aggregator.export = Some(Export { step, cohort, quorum, parts: Default::default() });
            }
            Effect::StepClosed { step, cohort, norms } => {
                self.tally.measured.add_norms(&self.plan, &norms);
                let is_abandoned = cohort.is_empty() && !self.aggregator.is_applying;
                if let Some(state) = self.aggregator.proposed_state.take() {
                    self.aggregator.state = state;
                }
                let round = RoundRecord::new(step, cohort.iter().map(|entry| (entry.client, entry.worker)));
                self.log_event(if is_abandoned {
                    LoggedEvent::Abandoned(round)
                } else {
                    LoggedEvent::Closed(round)
                });
                if matches!(self.plan.mode, Mode::Fedavg(_)) {
                    // Clients with state read this line in the next round. Closing a handle sends it to an NFS server.
                    drop(self.log.flush_and_clone_file());
                } else if self.plan.cluster.replicas > 0 {
                    // A restarted coordinator rebuilds its counters from the log.
                    self.log.flush();
                }
            }
            Effect::SaveResult => {
                let result = self.save_result();
                self.handle_event(Event::ResultSaved(result));
            }
            Effect::End(stop) => {
                let reason = match &stop {
                    StopReason::Completed => COMPLETED.to_owned(),
                    StopReason::Failed { reason, .. } => reason.clone(),
                };
                self.end_telemetry();
                // A run that is extended continues from these.
                self.log_event(self.counters().to_event());
                self.log_event(LoggedEvent::Ended { reason });
                // The summary of a completed run was already written with its result.
                if stop != StopReason::Completed
                    && let Err(error) = self.write_summary(&stop)
                {
                    tracing::error!(%error, "could not write the summary");
                }
                self.log.flush();
                self.log.finish_compaction(true);
                // Sessions end when their senders are dropped, after their last message.
                self.sessions.clear();
                if let Some(ended) = self.end_sender.take() {
                    let _ = ended.send(LineageEnd::Stop(stop));
                }
            }
        }
    }
}

fn round_record(step: Step, tasks: &[ClientTask]) -> RoundRecord {
    RoundRecord::new(step, tasks.iter().map(|task| (task.client, task.worker)))
}
