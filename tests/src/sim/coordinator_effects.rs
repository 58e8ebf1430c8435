//! Performs the coordinator's effects and records them for later verification.

use windlass_common::ids::{Incarnation, ServerId};
use windlass_common::wire::{Body, InitialState, ShardCommand, Welcome};
use windlass_ps_core::coordinator::Effect;
use windlass_ps_core::{SessionId, shard};

use super::network::{DOWN, StreamKind};
use super::server::{COORDINATOR_PROCESS, DRAIN_TIMEOUT_US};
use super::{FIRST_STRAY_SESSION, SimEvent, World};
use crate::cluster::links::Message;

/// The session of the coordinator's own server.
pub(super) const OWN_SERVER_SESSION: SessionId = SessionId(FIRST_STRAY_SESSION - 1);

impl World<'_> {
    /// Adds each shard's number of logged records to a welcome message. Only the coordinator's process, which
    /// writes the log, knows these counts.
    fn complete_welcome(&self, welcome: Welcome) -> Body {
        let initial_state = match welcome.initial_state {
            InitialState::Copies { .. } => InitialState::Copies { logged: self.logged_record_counts() },
            initial_state => initial_state,
        };
        Body::Welcome(Welcome { initial_state, ..welcome })
    }

    pub(super) fn perform_coordinator_effect(&mut self, effect: Effect) {
        if let Effect::Command { command: ShardCommand::Done { worker }, .. } = &effect {
            self.current_history().done_workers.insert(*worker);
        }
        match effect {
            Effect::Command { shard, command } => match self.coordinator.primary(shard) {
                ServerId(0) => {
                    let stream = self.local_streams[shard.index()];
                    self.send(stream, DOWN, Message::Shard(shard::Event::Command(command)));
                }
                server => {
                    let stream = self.command_streams[server.index()];
                    let stream = stream.expect("shard commands are sent only after every server has joined");
                    let body = Body::Command { shard, command };
                    self.send(stream, DOWN, Message::Control(body, Incarnation(0), self.lineage));
                }
            },
            Effect::Send { session, body } => {
                let body = match body {
                    Body::Welcome(welcome) => self.complete_welcome(welcome),
                    body => body,
                };
                if let (OWN_SERVER_SESSION, Body::Welcome(welcome), true) =
                    (session, &body, self.has_replicas())
                {
                    let (welcome, images) = (welcome.clone(), self.first_server_images.take());
                    self.create_primaries(
                        ServerId(0),
                        self.lineage,
                        (&welcome.placement, &welcome.initial_state),
                        images,
                    );
                }
                // The coordinator's own server needs no messages.
                if session.0 < FIRST_STRAY_SESSION - 3 {
                    let stream = session.0 as usize;
                    let incarnation = match self.net.streams[stream].kind {
                        StreamKind::WorkerControl(worker) => self.coordinator.incarnation(worker),
                        _ => Incarnation(0),
                    };
                    self.send(stream, DOWN, Message::Control(body, incarnation, self.lineage));
                }
            }
            Effect::WorkerEvent { worker, description } => {
                self.last_progress_at = self.now;
                self.log.note(self.now, || format!("{worker} {description}"));
                for kind in ["dead", "silent", "left before", "is responding again"] {
                    if description.starts_with(kind) {
                        self.counts.add(kind, 1);
                    }
                }
            }
            Effect::Started | Effect::ClientDropped { .. } => self.last_progress_at = self.now,
            Effect::Metrics { .. } => {}
            Effect::UpdateRejected { .. } => self.counts.add("rejections", 1),
            Effect::SitesChanged(_)
            | Effect::SiteValidation { .. }
            | Effect::ValidationSummary { .. }
            | Effect::Aggregate { .. }
            | Effect::Readiness(_) => {
                panic!("this run is not a study")
            }
            Effect::RoundOpened { step, tasks } => {
                self.last_progress_at = self.now;
                self.current_history().opened_rounds.push((step, tasks));
            }
            Effect::TasksReassigned { step, tasks } => {
                let open = self.current_history().opened_rounds.last_mut().filter(|(open, _)| *open == step);
                open.expect("only the open round's tasks are reassigned").1 = tasks;
                self.counts.add("dealt anew", 1);
            }
            Effect::MembersChanged { membership, members, .. } => {
                self.saved_membership.membership = membership;
                for member in &members {
                    self.saved_membership.incarnations.insert(member.worker, member.incarnation);
                }
                let history = self.current_history();
                history.memberships.push((history.closed_steps.len(), members));
            }
            Effect::CheckpointCut { number } => {
                let history = self.current_history();
                let before =
                    history.cuts.insert(number, (history.closed_steps.len(), history.memberships.len()));
                assert_eq!(before, None, "checkpoint {number} is cut twice");
            }
            Effect::WriteManifest(complete) => self.write_manifest(*complete),
            Effect::Checkpointed { failure, number } => {
                self.last_progress_at = self.now;
                self.log.note(self.now, || format!("checkpoint {number}: {failure:?}"));
                match failure {
                    None => self.counts.add("checkpoints complete", 1),
                    Some(why) => {
                        assert!(!why.is_empty(), "a failed checkpoint must report a reason");
                        let is_late = why.contains("postponed");
                        self.counts.add(if is_late { "postponed" } else { "checkpoints not kept" }, 1);
                    }
                }
            }
            Effect::RollBack { .. } | Effect::RestartWithPlan(_) => {
                panic!("rollbacks and restarts are handled before all other effects")
            }
            Effect::SavePlacement(placed) => self.save_placement(placed),
            Effect::StandbySynced { .. } => {
                self.last_progress_at = self.now;
                self.counts.add("replicated", 1);
            }
            Effect::StepClosed { step, cohort, .. } => {
                self.last_progress_at = self.now;
                self.current_history().closed_steps.push((step, cohort));
            }
            Effect::SaveResult => {
                let write_us = 1 + self.rng.below(50_000);
                let at = self.time_after(COORDINATOR_PROCESS, write_us);
                self.queue.push(at, SimEvent::ResultStored(self.lineage));
            }
            Effect::End(stop) => {
                assert_eq!(self.stop, None, "the run ended twice");
                self.log.note(self.now, || format!("the run ends: {stop:?}"));
                self.stop = Some(stop);
                self.ended_at = Some(self.now);
                let until = self.time_after(COORDINATOR_PROCESS, DRAIN_TIMEOUT_US);
                self.queue.push(self.now + 1, SimEvent::DrainAndExit { server: ServerId(0), until });
            }
        }
    }
}
