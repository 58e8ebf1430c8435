//! Simulates a study's server by performing the effects of the coordinator and the shards.

use std::collections::BTreeMap;

use windlass_common::ids::{Lineage, ServerId, ShardId, Step, WorkerId};
use windlass_common::wire::{Body, CohortEntry, Report, Traffic};
use windlass_ps_core::coordinator::{
    CheckpointParts, Coordinator, Effect, Event, RestorePoint, RunState, STUDY_RESIDUAL_TIMEOUT_S,
};
use windlass_ps_core::shard::{self, ExportKind, Reply, Shard, ShardImage};
use windlass_ps_core::store::SharedSlice;
use windlass_ps_core::{SessionId, Time};

use super::aggregator::RoundParts;
use super::network::{Stream, StudySimEvent, ToServer, ToSite, ToUplink};
use super::uplink::Uplink;
use super::world::{RUN, World, shard_elements};

/// The session on which the server joins its own coordinator.
const OWN_SESSION: SessionId = SessionId(u64::MAX - 1);

/// The server's in-memory state, which is lost when the server is killed.
pub(super) struct Server {
    coordinator: Coordinator,
    shards: Vec<Shard<Vec<f32>>>,
    /// Each shard's part of the checkpoint that is being taken.
    images: BTreeMap<ShardId, ShardImage>,
    /// The time at which the checkpoint in progress was cut.
    cut_at: Option<Time>,
    /// The deadline for which a wake-up has been scheduled.
    deadline: Option<Time>,
    /// How many shards have exported the mean of each round.
    exported: BTreeMap<Step, usize>,
    round_parts: RoundParts,
    /// The connection to the upstream server, which only a combiner uses.
    pub(super) uplink: Uplink,
}

/// The latest complete checkpoint.
pub(super) struct Checkpoint {
    number: u64,
    /// The coordinator's saved state.
    state: RunState,
    /// The saved state of each shard.
    images: Vec<ShardImage>,
}

impl World<'_> {
    pub(super) fn start_server(&mut self) {
        let (plan, lineage, now) = (&self.plan, self.lineage, Time(self.net.now));
        let shard = |id: ShardId| match &self.checkpoint {
            Some(checkpoint) => {
                Shard::restored(plan, RUN, lineage, id, checkpoint.images[id.index()].clone())
            }
            None => Shard::new(plan, RUN, lineage, id),
        };
        let shards = (0..plan.cluster.shards()).map(|id| shard(ShardId(id)).expect("the plan is checked"));
        let restore = self.restore();
        self.oracle.server_started(restore.state.open);
        self.server = Some(Server {
            shards: shards.collect(),
            coordinator: match lineage {
                Lineage(0) => Coordinator::new(plan.clone(), now),
                _ => Coordinator::restored(plan.clone(), lineage, restore, now),
            },
            images: BTreeMap::new(),
            cut_at: None,
            deadline: None,
            exported: BTreeMap::new(),
            round_parts: RoundParts::new(),
            uplink: Uplink::default(),
        });
        self.send_roster();
        let (address, copies) = (String::new(), Vec::new());
        self.handle_coordinator_event(Event::ServerJoined {
            session: OWN_SESSION,
            server: ServerId(0),
            address,
            copies,
        });
    }

    fn restore(&self) -> RestorePoint {
        let Some(Checkpoint { number, state, images }) = &self.checkpoint else {
            return RestorePoint::from_scratch(self.saved_membership.clone(), 1);
        };
        let mut state = RunState { membership: self.saved_membership.membership, ..state.clone() };
        for (&worker, &incarnation) in &self.saved_membership.incarnations {
            let known = state.incarnations.entry(worker).or_default();
            *known = incarnation.max(*known);
        }
        let shards = Vec::from_iter(images.iter().map(|image| image.state.clone()));
        RestorePoint::new(*number, state, &shards, number + 1)
    }

    pub(super) fn server(&mut self) -> &mut Server {
        self.server.as_mut().expect("only a running server gets messages")
    }

    pub(super) fn send_roster(&mut self) {
        if self.server.is_some() {
            self.handle_coordinator_event(Event::Roster(
                self.oracle.roster(|site| self.sites[site].is_running()),
            ));
        }
    }

    pub(super) fn send_to_server(&mut self, stream: Stream, message: ToServer) {
        self.net.send(stream, StudySimEvent::Server(self.lineage, message));
    }

    /// Delivers a heartbeat from every connected site, and a tick to every core.
    pub(super) fn tick_server(&mut self) {
        if self.server.is_none() {
            return;
        }
        for session in Vec::from_iter(self.sites.iter().filter_map(|site| site.session)) {
            let (step, traffic) = (Step(0), Traffic::default());
            self.handle_coordinator_event(Event::Heartbeat { session, step, local_steps: 0, traffic });
        }
        (0..self.plan.cluster.shards())
            .for_each(|shard| self.handle_shard_event(ShardId(shard), shard::Event::Tick));
        self.tick_coordinator();
    }

    pub(super) fn tick_coordinator(&mut self) {
        self.handle_coordinator_event(Event::Tick);
    }

    pub(super) fn handle_coordinator_event(&mut self, event: Event) {
        let (now, mut effects) = (Time(self.net.now), Vec::new());
        let server = self.server();
        server.coordinator.handle(now, event, &mut effects);
        let deadline = server.coordinator.deadline();
        let is_overdue = server.cut_at.is_some_and(|at| now >= at.plus_seconds(STUDY_RESIDUAL_TIMEOUT_S));
        if let Some(at) = deadline.filter(|&at| server.deadline.replace(at) != Some(at)) {
            self.net.schedule_after(
                at.0.saturating_sub(now.0),
                StudySimEvent::Server(self.lineage, ToServer::Deadline),
            );
        }
        self.may_restart &= !is_overdue;
        for effect in effects {
            if !matches!(effect, Effect::Command { .. } | Effect::Send { .. }) {
                self.log(&effect);
            }
            self.oracle.check(&effect, &mut self.counts);
            self.perform(effect);
        }
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Command { shard, command } => {
                self.send_to_server(
                    Stream::Commands(shard),
                    ToServer::Shard(shard, shard::Event::Command(command)),
                );
            }
            Effect::Send { session: OWN_SESSION, .. } | Effect::Send { body: Body::NotReady { .. }, .. } => {}
            Effect::Send { session, body } => {
                let site = self.sessions[session.0 as usize];
                let incarnation = self.server().coordinator.incarnation(WorkerId(site as u32));
                let message = ToSite::Control(Box::new(body), self.lineage, incarnation);
                self.net.send(Stream::Down(session, None), StudySimEvent::Site(site, session, message));
            }
            Effect::MembersChanged { membership, members, .. } => {
                self.saved_membership.membership = membership;
                self.saved_membership.incarnations.extend(members.iter().map(|m| (m.worker, m.incarnation)));
            }
            Effect::CheckpointCut { .. } => self.server().cut_at = Some(Time(self.net.now)),
            Effect::WriteManifest(complete) => self.deliver_after_write(ToServer::Manifest(complete)),
            Effect::Checkpointed { failure, .. } => {
                self.server().cut_at = None;
                self.may_restart &= failure.is_none();
                self.counts.add("study checkpoints failed", failure.is_some().into());
            }
            Effect::SaveResult => self.deliver_after_write(ToServer::Coordinator(Event::ResultSaved(Ok(())))),
            Effect::Readiness(readiness) => self.report_to_uplink(ToUplink::Readiness(readiness)),
            Effect::StepClosed { step, cohort, .. } if cohort.is_empty() && self.plan.is_combiner() => {
                self.report_to_uplink(ToUplink::Closed { round: step.0 });
            }
            Effect::End(stop) => self.stop = Some(stop),
            _ => {}
        }
    }

    fn report_to_uplink(&mut self, report: ToUplink) {
        self.send_to_server(Stream::ToUplink, ToServer::Uplink(report));
    }

    /// Delivers a message after a delay that simulates writing a file.
    fn deliver_after_write(&mut self, message: ToServer) {
        let duration = 3 * self.net.sample_delay();
        self.net.schedule_after(duration, StudySimEvent::Server(self.lineage, message));
    }

    pub(super) fn write_manifest(&mut self, CheckpointParts { number, state, .. }: CheckpointParts) {
        let images = std::mem::take(&mut self.server().images).into_values().collect();
        let result = if self.config.has_faulty_disk && self.net.rng.below(2) == 0 {
            Err("the disk is full".into())
        } else {
            self.checkpoint = Some(Checkpoint { number, state, images });
            Ok(())
        };
        self.handle_coordinator_event(Event::CheckpointSaved { number, result });
    }

    pub(super) fn handle_shard_event(&mut self, shard: ShardId, event: shard::Event<Vec<f32>>) {
        let (now, mut effects) = (Time(self.net.now), Vec::new());
        self.server().shards[shard.index()].handle(now, event, &mut effects);
        for effect in effects {
            if let Some(report) = self.perform_for_shard(shard, effect) {
                self.send_to_server(
                    Stream::Reports(shard),
                    ToServer::Coordinator(Event::Report { shard, report }),
                );
            }
        }
    }

    /// Performs a shard's effect, and returns the resulting report for the coordinator, if any.
    fn perform_for_shard(&mut self, shard: ShardId, effect: shard::Effect) -> Option<Report> {
        match effect {
            // These effects recur with every tick and do not influence a study's decisions.
            shard::Effect::Reply { reply: Reply::Waiting { .. }, .. }
            | shard::Effect::Report(Report::Shard(_) | Report::EvaluationPoint { .. })
            | shard::Effect::Replicate => None,
            shard::Effect::Reply { session, reply } => {
                let message = StudySimEvent::Site(
                    self.sessions[session.0 as usize],
                    session,
                    ToSite::Reply(shard, reply),
                );
                self.net.send(Stream::Down(session, Some(shard)), message);
                None
            }
            shard::Effect::Report(report) => Some(report),
            shard::Effect::Record(record) => Some(Report::Records(vec![record])),
            shard::Effect::SaveImage { checkpoint, image } => {
                self.server().images.insert(shard, *image);
                Some(Report::CheckpointSaved { checkpoint, part: Ok(String::new()) })
            }
            shard::Effect::Export { kind, pieces } => {
                self.export(shard, kind, &pieces);
                None
            }
            shard::Effect::ExportRound { cohort } => {
                self.export_round(shard, &cohort);
                None
            }
            shard::Effect::FinalResult { snapshot, partial, .. } => {
                self.check_part(shard, snapshot.parameters(), self.oracle.model(), "the final model");
                let (version, examples) = (snapshot.version, snapshot.examples);
                Some(Report::Final { version, examples, partial, payload_bytes: 0 })
            }
        }
    }

    fn export_round(&mut self, shard: ShardId, cohort: &[CohortEntry]) {
        let part =
            self.server().shards[shard.index()].round_part(cohort).expect("the cohort's pushes are held");
        self.check_part(shard, part.parameters.iter(), self.oracle.model(), "the aggregator's model");
        let server = self.server();
        server.round_parts.insert(shard, part);
        if server.round_parts.len() == server.shards.len() {
            let parts = std::mem::take(&mut server.round_parts);
            self.aggregate(cohort, &parts);
        }
    }

    fn export(&mut self, shard: ShardId, what: ExportKind, pieces: &[SharedSlice]) {
        match what {
            ExportKind::Model(step) => {
                self.check_part(shard, pieces.iter(), self.oracle.model_at(step), "an exported model");
            }
            ExportKind::Mean { step, examples, .. } => {
                let (mean, weight) = self.oracle.mean_of(step);
                assert_eq!(examples, weight, "the weight of the mean of round {step}");
                self.check_part(shard, pieces.iter(), mean, "a combiner's mean");
                let server = self.server();
                let exported = server.exported.entry(step).or_default();
                *exported += 1;
                if *exported == server.shards.len() {
                    self.counts.add("means exported", 1);
                    self.report_to_uplink(ToUplink::Closed { round: step.0 });
                }
            }
        }
    }

    /// Checks that a shard's slices are bitwise identical to its part of `whole`.
    fn check_part<'p>(
        &self,
        shard: ShardId,
        pieces: impl Iterator<Item = &'p SharedSlice>,
        whole: &[f32],
        what: &str,
    ) {
        let found = Vec::from_iter(pieces.flat_map(|piece| piece.iter().copied()));
        let expected = shard_elements(&self.slice_map, shard.index(), whole);
        let is_same = found.iter().map(|x| x.to_bits()).eq(expected.iter().map(|x| x.to_bits()));
        assert!(is_same, "{what} is {found:?} on {shard}, and the oracle has {expected:?}");
    }
}
