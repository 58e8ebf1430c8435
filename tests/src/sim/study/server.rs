//! Plays the part of a study's server: it performs the effects of the coordinator and the shards.

use std::collections::BTreeMap;

use windlass_common::ids::{Lineage, ServerId, ShardId, Step, WorkerId};
use windlass_common::wire::{Body, Report, Traffic};
use windlass_ps_core::coordinator::{
    Complete, Coordinator, Effect, Event, RESIDUALS_AWAITED_S, Restore, RunState,
};
use windlass_ps_core::shard::{self, Exported, Image, Reply, Shard};
use windlass_ps_core::store::SliceValues;
use windlass_ps_core::{SessionId, Time};

use super::network::{Happening, Stream, ToServer, ToSite, ToUplink};
use super::uplink::Uplink;
use super::world::{RUN, World, part_of};

/// The session on which the server offers its own shards.
const OWN_SESSION: SessionId = SessionId(u64::MAX - 1);

/// What is lost when the server is killed.
pub(super) struct Server {
    coordinator: Coordinator,
    shards: Vec<Shard<Vec<f32>>>,
    /// Each shard's part of the checkpoint that is being taken.
    images: BTreeMap<ShardId, Image>,
    /// When that checkpoint was begun.
    cut_at: Option<Time>,
    /// The deadline for which a wake-up has been scheduled.
    deadline: Option<Time>,
    /// How many shards have exported the mean of each round.
    exported: BTreeMap<Step, usize>,
    pub(super) uplink: Uplink,
}

/// The latest complete checkpoint.
pub(super) struct Checkpoint {
    number: u64,
    state: RunState,
    images: Vec<Image>,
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
            uplink: Uplink::default(),
        });
        self.send_roster();
        let (address, copies) = (String::new(), Vec::new());
        self.coordinate(Event::ServerJoined { session: OWN_SESSION, server: ServerId(0), address, copies });
    }

    fn restore(&self) -> Restore {
        let Some(Checkpoint { number, state, images }) = &self.checkpoint else {
            return Restore::from_the_beginning(self.decided.clone(), 1);
        };
        let mut state = RunState { membership: self.decided.membership, ..state.clone() };
        for (&worker, &incarnation) in &self.decided.incarnations {
            let known = state.incarnations.entry(worker).or_default();
            *known = incarnation.max(*known);
        }
        let shards = Vec::from_iter(images.iter().map(|image| image.state.clone()));
        Restore::new(*number, state, &shards, number + 1)
    }

    pub(super) fn server(&mut self) -> &mut Server {
        self.server.as_mut().expect("only a running server gets messages")
    }

    pub(super) fn send_roster(&mut self) {
        if self.server.is_some() {
            self.coordinate(Event::Roster(self.oracle.roster(|site| self.sites[site].is_running())));
        }
    }

    pub(super) fn send_to_server(&mut self, stream: Stream, message: ToServer) {
        self.net.send(stream, Happening::Server(self.lineage, message));
    }

    /// Delivers a heartbeat of every connected site, and a tick to every core.
    pub(super) fn tick_server(&mut self) {
        if self.server.is_none() {
            return;
        }
        for session in Vec::from_iter(self.sites.iter().filter_map(|site| site.session)) {
            let (step, traffic) = (Step(0), Traffic::default());
            self.coordinate(Event::Heartbeat { session, step, local_steps: 0, traffic });
        }
        (0..self.plan.cluster.shards()).for_each(|shard| self.serve(ShardId(shard), shard::Event::Tick));
        self.tick_coordinator();
    }

    pub(super) fn tick_coordinator(&mut self) {
        self.coordinate(Event::Tick);
    }

    pub(super) fn coordinate(&mut self, event: Event) {
        let (now, mut effects) = (Time(self.net.now), Vec::new());
        let server = self.server();
        server.coordinator.handle(now, event, &mut effects);
        let deadline = server.coordinator.deadline();
        let is_overdue = server.cut_at.is_some_and(|at| now >= at.plus_seconds(RESIDUALS_AWAITED_S));
        if let Some(at) = deadline.filter(|&at| server.deadline.replace(at) != Some(at)) {
            self.net.after(at.0.saturating_sub(now.0), Happening::Server(self.lineage, ToServer::Deadline));
        }
        self.may_restart &= !is_overdue;
        for effect in effects {
            if !matches!(effect, Effect::Order { .. } | Effect::Send { .. }) {
                self.log(&effect);
            }
            self.oracle.check(&effect, &mut self.counts);
            self.perform(effect);
        }
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Order { shard, order } => {
                self.send_to_server(
                    Stream::Orders(shard),
                    ToServer::Shard(shard, shard::Event::Order(order)),
                );
            }
            Effect::Send { session: OWN_SESSION, .. } | Effect::Send { body: Body::NotYet { .. }, .. } => {}
            Effect::Send { session, body } => {
                let site = self.sessions[session.0 as usize];
                let incarnation = self.server().coordinator.incarnation(WorkerId(site as u32));
                let message = ToSite::Control(Box::new(body), self.lineage, incarnation);
                self.net.send(Stream::Down(session, None), Happening::Site(site, session, message));
            }
            Effect::Members { membership, members, .. } => {
                self.decided.membership = membership;
                self.decided.incarnations.extend(members.iter().map(|m| (m.worker, m.incarnation)));
            }
            Effect::CheckpointCut { .. } => self.server().cut_at = Some(Time(self.net.now)),
            Effect::KeepCheckpoint(complete) => self.write(ToServer::Manifest(complete)),
            Effect::Checkpointed { failure, .. } => {
                self.server().cut_at = None;
                self.may_restart &= failure.is_none();
                self.counts.add("study checkpoints failed", failure.is_some().into());
            }
            Effect::Store => self.write(ToServer::Coordinator(Event::Stored(Ok(())))),
            Effect::Readiness(readiness) => self.report_to_uplink(ToUplink::Readiness(readiness)),
            Effect::Closed { step, cohort } if cohort.is_empty() && self.plan.is_combiner() => {
                self.report_to_uplink(ToUplink::Closed { round: step.0 });
            }
            Effect::End(stop) => self.stop = Some(stop),
            _ => {}
        }
    }

    fn report_to_uplink(&mut self, report: ToUplink) {
        self.send_to_server(Stream::ToUplink, ToServer::Uplink(report));
    }

    /// Delivers a message once a file has been written.
    fn write(&mut self, message: ToServer) {
        let duration = 3 * self.net.delay();
        self.net.after(duration, Happening::Server(self.lineage, message));
    }

    pub(super) fn write_manifest(&mut self, Complete { number, state, .. }: Complete) {
        let images = std::mem::take(&mut self.server().images).into_values().collect();
        let kept = if self.config.has_faulty_disk && self.net.rng.below(2) == 0 {
            Err("the disk is full".into())
        } else {
            self.checkpoint = Some(Checkpoint { number, state, images });
            Ok(())
        };
        self.coordinate(Event::CheckpointKept { number, kept });
    }

    pub(super) fn serve(&mut self, shard: ShardId, event: shard::Event<Vec<f32>>) {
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

    /// Returns what the coordinator is told about the effect.
    fn perform_for_shard(&mut self, shard: ShardId, effect: shard::Effect) -> Option<Report> {
        match effect {
            // They recur with every tick, and a study decides nothing by them.
            shard::Effect::Reply { reply: Reply::Waiting { .. }, .. }
            | shard::Effect::Report(Report::Shard(_) | Report::EvaluationPoint { .. })
            | shard::Effect::Replicate => None,
            shard::Effect::Reply { session, reply } => {
                let message =
                    Happening::Site(self.sessions[session.0 as usize], session, ToSite::Reply(shard, reply));
                self.net.send(Stream::Down(session, Some(shard)), message);
                None
            }
            shard::Effect::Report(report) => Some(report),
            shard::Effect::Record(record) => Some(Report::Records(vec![record])),
            shard::Effect::Image { checkpoint, image } => {
                self.server().images.insert(shard, *image);
                Some(Report::Kept { checkpoint, part: Ok(String::new()) })
            }
            shard::Effect::Export { what, pieces } => {
                self.export(shard, what, &pieces);
                None
            }
            shard::Effect::Final { snapshot, partial, .. } => {
                self.check_part(shard, snapshot.values(), self.oracle.model(), "the final model");
                let (version, examples) = (snapshot.version, snapshot.examples);
                Some(Report::Final { version, examples, partial, payload_bytes: 0 })
            }
        }
    }

    fn export(&mut self, shard: ShardId, what: Exported, pieces: &[SliceValues]) {
        match what {
            Exported::Model(step) => {
                self.check_part(shard, pieces.iter(), self.oracle.model_at(step), "an exported model");
            }
            Exported::Mean { step, examples, .. } => {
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

    /// Checks that a shard's slices are bitwise its part of `whole`.
    fn check_part<'p>(
        &self,
        shard: ShardId,
        pieces: impl Iterator<Item = &'p SliceValues>,
        whole: &[f32],
        what: &str,
    ) {
        let found = Vec::from_iter(pieces.flat_map(|piece| piece.iter().copied()));
        let expected = part_of(&self.slices, shard.index(), whole);
        let is_same = found.iter().map(|x| x.to_bits()).eq(expected.iter().map(|x| x.to_bits()));
        assert!(is_same, "{what} is {found:?} on {shard}, and the oracle has {expected:?}");
    }
}
