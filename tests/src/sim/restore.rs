//! Writes checkpoints and rolls back to the latest complete one, as the real servers' I/O shells do.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use windlass_common::ids::{Incarnation, Lineage, Sequence, ServerId, ShardId, WorkerId};
use windlass_common::wire::{InitialState, Report, ShardCommand};
use windlass_ps_core::coordinator::{CheckpointParts, Coordinator, Event, RestorePoint, RunState};
use windlass_ps_core::shard::{self, Shard, ShardImage, ShardState};

use super::delivery::CloseKind;
use super::disk::{FileContent, FileName};
use super::local_shards::LocalShard;
use super::network::{DOWN, ProcessId, StreamKind, UP};
use super::server::{COORDINATOR_PROCESS, LAUNCHER_SESSION};
use super::{SimEvent, World};
use crate::cluster::{History, RecordedImage, RecordedPush, RecordedPushes};

/// The maximum number of attempts to read a checkpoint part.
const READ_ATTEMPTS_MAX: u32 = 3;
/// The maximum delay before a worker that exited successfully is restarted, if the run rolls back to before
/// its exit.
const RESTART_DELAY_US_MAX: u64 = 1_000_000;
/// The delay before retrying a failed write of a new lineage.
const WRITE_RETRY_INTERVAL_US: u64 = 1_000_000;

/// The history of the run in one lineage.
#[derive(Debug, Default)]
pub(super) struct LineageHistory {
    /// The checkpoint from which this lineage resumed.
    pub(super) base_checkpoint: Option<(Lineage, u64)>,
    /// The recorded inputs and outputs of each shard.
    pub(super) histories: Vec<History>,
    /// Every pushed gradient, by worker, incarnation and sequence number.
    pub(super) gradients: RecordedPushes,
    /// The pushes that a rollback discarded.
    pub(super) rolled_back_pushes: Vec<(WorkerId, RecordedPush)>,
    /// Each round that the coordinator opened, with its assignment of clients to workers.
    pub(super) opened_rounds: Vec<(windlass_common::ids::Step, Vec<windlass_common::wire::ClientTask>)>,
    /// Each step that the coordinator closed, with the pushes in its cohort.
    pub(super) closed_steps: Vec<(windlass_common::ids::Step, Vec<windlass_common::wire::CohortEntry>)>,
    /// For each membership change, the number of steps closed before it and the resulting members.
    pub(super) memberships: Vec<(usize, Vec<windlass_common::wire::Member>)>,
    /// The workers that reported that they finished training.
    pub(super) done_workers: BTreeSet<WorkerId>,
    /// Whether the lineage's replica placement has been decided.
    pub(super) is_started: bool,
    /// For each shard, the number of log entries sent to its standby before the shard's last externally
    /// visible effect. `promoted_log_positions` holds the number that the standby had applied when it was
    /// promoted.
    pub(super) visible_log_positions: Vec<Option<u64>>,
    /// For each shard whose standby was promoted, the number of log entries that it had applied.
    pub(super) promoted_log_positions: Vec<Option<u64>>,
    /// For each checkpoint, the numbers of closed steps and of membership versions at the time of its cut.
    pub(super) cuts: BTreeMap<u64, (usize, usize)>,
}

impl LineageHistory {
    pub(super) fn new(shards: u32) -> Self {
        let none = vec![None; shards as usize];
        let histories = vec![History::default(); shards as usize];
        Self {
            histories,
            visible_log_positions: none.clone(),
            promoted_log_positions: none,
            ..Self::default()
        }
    }

    /// Returns the prefix of this history that one of the lineage's checkpoints covers.
    fn up_to(&self, checkpoint: (Lineage, u64)) -> Self {
        let histories: Vec<History> =
            self.histories.iter().map(|h| h.up_to_checkpoint(Some(checkpoint))).collect();
        let (closed, terms) = self.cuts[&checkpoint.1];
        let gradients = settled_pushes(&self.gradients, &histories);
        let others = self.gradients.iter().filter(|(key, _)| !gradients.contains_key(key));
        let undone = others.map(|((worker, ..), pushed)| (*worker, pushed.clone()));
        Self {
            base_checkpoint: Some(checkpoint),
            rolled_back_pushes: undone.chain(self.rolled_back_pushes.iter().cloned()).collect(),
            gradients,
            histories,
            // Omit the round that was open, because the new lineage opens it again.
            opened_rounds: self.opened_rounds[..closed.min(self.opened_rounds.len())].to_vec(),
            closed_steps: self.closed_steps[..closed].to_vec(),
            memberships: self.memberships[..terms].to_vec(),
            cuts: Default::default(),
            done_workers: Default::default(),
            visible_log_positions: vec![None; self.visible_log_positions.len()],
            promoted_log_positions: vec![None; self.visible_log_positions.len()],
            is_started: false,
        }
    }
}

/// Returns the pushes that were settled by the end of `histories`.
///
/// A push that reached no shard is included if a later incarnation reused its sequence number. Its whole
/// gradient then went into the residual, which was added to that later push.
fn settled_pushes(gradients: &RecordedPushes, histories: &[History]) -> RecordedPushes {
    let mut last = BTreeMap::new();
    for record in histories.iter().flat_map(History::records) {
        let incarnation = last.entry((record.worker, record.sequence)).or_insert(record.incarnation);
        *incarnation = record.incarnation.max(*incarnation);
    }
    let is_settled = |(worker, incarnation, sequence): &(WorkerId, Incarnation, Sequence)| {
        last.get(&(*worker, *sequence)).is_some_and(|last| incarnation <= last)
    };
    let settled = gradients.iter().filter(|(key, _)| is_settled(key));
    settled.map(|(key, pushed)| (*key, pushed.clone())).collect()
}

impl World<'_> {
    /// Writes a shard's part of a checkpoint.
    pub(super) fn write_checkpoint_part(
        &mut self,
        server: ServerId,
        shard: ShardId,
        checkpoint: u64,
        image: ShardImage,
    ) {
        let lineage = self.shard_servers[server.index()].lineage;
        let name = FileName::Part(lineage, checkpoint, shard);
        self.disk.begin_write(self.now, name, server, FileContent::Part(Rc::new(image)));
        let generation = self.shard_servers[server.index()].generation;
        let at = self.now + self.disk.sample_latency();
        self.queue.push(at, SimEvent::PartWritten { lineage, checkpoint, server, shard, generation });
    }

    pub(super) fn handle_part_written(
        &mut self,
        (lineage, checkpoint): (Lineage, u64),
        server: ServerId,
        shard: ShardId,
        generation: u32,
    ) {
        let shard_server = self.shard_servers[server.index()];
        if !self.is_running(ProcessId::Server(server)) || shard_server.generation != generation {
            return;
        }
        let kept = self.disk.finish_write(self.now, FileName::Part(lineage, checkpoint, shard));
        self.counts.add(if kept.is_ok() { "parts kept" } else { "parts not kept" }, 1);
        let is_there = self.local_shard(server, shard).is_some_and(|local| !local.has_lost_standby);
        if shard_server.lineage == lineage && is_there {
            let part = kept.map(|sum| sum.to_string());
            self.report(server, shard, Report::CheckpointSaved { checkpoint, part });
        }
    }

    /// Writes a checkpoint's manifest. All of its parts must already be written.
    pub(super) fn write_manifest(&mut self, complete: CheckpointParts) {
        let (lineage, number) = (self.lineage, complete.number);
        for shard in (0..self.config.shards()).map(ShardId) {
            let is_kept = self.disk.was_written(FileName::Part(lineage, number, shard));
            assert!(is_kept, "checkpoint {number}: the manifest was written before the part of {shard}");
        }
        let content = FileContent::Manifest(Rc::new(complete));
        self.disk.begin_write(self.now, FileName::Manifest(lineage, number), ServerId(0), content);
        let generation = self.shard_servers[0].generation;
        let at = self.now + self.disk.sample_latency();
        self.queue.push(at, SimEvent::ManifestWritten { lineage, number, generation });
    }

    pub(super) fn handle_manifest_written(&mut self, lineage: Lineage, number: u64, generation: u32) {
        if !self.is_running(COORDINATOR_PROCESS) || self.shard_servers[0].generation != generation {
            return;
        }
        let result = self.disk.finish_write(self.now, FileName::Manifest(lineage, number)).map(|_| ());
        if result.is_ok() {
            self.counts.add("checkpoints", 1);
            let keep = self.config.checkpoints.keep as usize;
            for old in self.disk.manifests(self.now).into_iter().skip(keep) {
                self.disk.remove(old);
            }
        }
        if lineage == self.lineage && !self.is_restoring {
            self.handle_coordinator_event(Event::CheckpointSaved { number, result });
        }
    }

    /// Ends the coordinator's lineage. Every connected process must rejoin.
    pub(super) fn roll_back(&mut self, reason: &str, retains_replicas: bool) {
        self.log.note(self.now, || format!("the run goes back: {reason}"));
        self.counts.add("rolled back", 1);
        self.last_progress_at = self.now;
        self.drop_coordinator();
        if self.has_replicas() {
            if !retains_replicas {
                self.check_may_abandon_replicas(reason);
            }
            self.close_server_connections(ServerId(0));
        }
        self.is_abandoning_replicas = !retains_replicas;
        self.lineage_write_deadline =
            self.time_after(COORDINATOR_PROCESS, self.config.rejoin_timeout_s * 1_000_000);
        for connection in self
            .connections_of(COORDINATOR_PROCESS)
            .into_iter()
            .filter(|_| !self.has_replicas())
            .collect::<Vec<_>>()
        {
            self.close_connection(connection, DOWN, CloseKind::Graceful);
        }
        let generation = self.shard_servers[0].generation;
        let at = self.now + self.disk.sample_latency();
        self.queue.push(at, SimEvent::Restore { generation });
    }

    /// Removes the coordinator and the shards of its process.
    pub(super) fn drop_coordinator(&mut self) {
        self.is_restoring = true;
        self.deadline = None;
        self.shard_servers[0].is_admitted = false;
        self.command_streams.fill(None);
        self.local_streams.clear();
        match self.has_replicas() {
            true => self.shard_servers[0].is_serving = false,
            false => self.drop_shards(ServerId(0)),
        }
    }

    /// Starts a new lineage in the coordinator's process. It resumes from the replicas if they are retained,
    /// or else from the latest valid checkpoint, or else from scratch.
    pub(super) fn restore(&mut self, generation: u32) {
        if !self.is_running(COORDINATOR_PROCESS)
            || self.shard_servers[0].generation != generation
            || !self.is_restoring
        {
            return;
        }
        let placed = self.coordinator_log.last_placement.clone().filter(|_| !self.is_abandoning_replicas);
        let base = if placed.is_some() { None } else { self.latest_checkpoint() };
        let lineage = Lineage(self.disk.lineage().map_or(0, |last| last.0 + 1));
        if let Err(reason) = self.disk.begin_lineage(self.now, lineage) {
            self.counts.add("lineages not begun", 1);
            if self.now >= self.lineage_write_deadline {
                self.exit_process(
                    COORDINATOR_PROCESS,
                    format!("lineage {lineage} cannot be begun: {reason}"),
                    false,
                );
            } else {
                let at = self.time_after(COORDINATOR_PROCESS, WRITE_RETRY_INTERVAL_US);
                self.queue.push(at, SimEvent::Restore { generation });
            }
            return;
        }
        assert!(self.lineages.keys().all(|before| *before < lineage), "lineage {lineage} is not new");
        let next = self.disk.next_checkpoint_number(self.now);
        let restore = match &base {
            Some((checkpoint, complete, images)) => {
                self.counts.add("restored", 1);
                let states: Vec<ShardState> = images.iter().map(|image| image.state.clone()).collect();
                RestorePoint::new(checkpoint.1, complete.state.clone(), &states, next)
            }
            None if let Some(placed) = placed.clone() => {
                RestorePoint::from_replicas(placed, self.saved_membership.clone(), next)
            }
            None => {
                self.counts.add("begun anew", 1);
                RestorePoint::from_scratch(RunState::default(), next)
            }
        };
        let from = base.as_ref().map(|(checkpoint, ..)| *checkpoint);
        self.log.note(self.now, || format!("lineage {lineage} begins, from {from:?}"));
        if placed.is_none() {
            let images = base.as_ref().map(|(_, _, images)| images.as_slice());
            self.coordinator_log.roll_back(images);
            (self.is_abandoning_replicas, self.may_lose_state) = (false, true);
            self.saved_membership = restore.state.clone();
        }
        let lineage_history = match from {
            Some(checkpoint) => match self.resumed_history.take() {
                Some(lineage_history) => lineage_history,
                None => self.checkpoint_history(checkpoint).up_to(checkpoint),
            },
            None => LineageHistory::new(self.config.shards()),
        };
        self.lineages.insert(lineage, lineage_history);
        (self.lineage, self.is_restoring) = (lineage, false);
        self.last_progress_at = self.now;
        self.results.clear();
        let shards = 0..self.config.shards();
        self.local_streams =
            shards.map(ShardId).map(|shard| self.net.open_stream(StreamKind::Local(shard), None)).collect();
        let now = self.local_time(COORDINATOR_PROCESS);
        self.coordinator = Coordinator::restored(self.plan.clone(), lineage, restore, now);
        let images = base.map(|(_, _, images)| images);
        match self.has_replicas() {
            true => self.first_server_images = images,
            false => self.create_shards(ServerId(0), lineage, images),
        }
        self.start_coordinator();
        self.restart_departed_workers();
    }

    /// Returns the history of the lineage in which a checkpoint was taken.
    fn checkpoint_history(&self, (lineage, _): (Lineage, u64)) -> &LineageHistory {
        &self.lineages[&lineage]
    }

    pub(super) fn start_coordinator(&mut self) {
        self.shard_servers[0].is_admitted = true;
        // Nothing is sent to the session of the coordinator's own server.
        let session = super::coordinator_effects::OWN_SERVER_SESSION;
        let address = COORDINATOR_PROCESS.to_string();
        let copies = self.replicas_of(ServerId(0));
        self.handle_coordinator_event(Event::ServerJoined { session, server: ServerId(0), address, copies });
        self.handle_coordinator_event(Event::ObserverJoined { session: LAUNCHER_SESSION });
    }

    /// The newest complete checkpoint, with its content.
    #[allow(clippy::type_complexity)]
    fn latest_checkpoint(&mut self) -> Option<((Lineage, u64), Rc<CheckpointParts>, Vec<ShardImage>)> {
        for checkpoint in self.disk.manifests(self.now) {
            match self.read_checkpoint(checkpoint) {
                Ok((complete, images)) => return Some((checkpoint, complete, images)),
                Err(reason) => {
                    self.log.note(self.now, || format!("checkpoint {checkpoint:?} is passed over: {reason}"));
                    self.counts.add("passed over", 1);
                }
            }
        }
        None
    }

    pub(super) fn read_checkpoint(
        &mut self,
        (lineage, number): (Lineage, u64),
    ) -> Result<(Rc<CheckpointParts>, Vec<ShardImage>), String> {
        let FileContent::Manifest(complete) =
            self.disk.read(self.now, FileName::Manifest(lineage, number))?
        else {
            return Err("it is no manifest".into());
        };
        let images =
            (0..complete.parts.len() as u32).map(|shard| self.read_part(lineage, number, ShardId(shard)));
        let images = images.collect::<Result<Vec<ShardImage>, String>>()?;
        Ok((complete, images))
    }

    fn read_part(&mut self, lineage: Lineage, number: u64, shard: ShardId) -> Result<ShardImage, String> {
        match self.disk.read(self.now, FileName::Part(lineage, number, shard))? {
            FileContent::Part(image) => Ok((*image).clone()),
            FileContent::Manifest(_) => Err("it is no part".into()),
        }
    }

    /// Creates the shards of a server other than server 0, once it has been welcomed and has loaded their
    /// initial state.
    pub(super) fn handle_shard_state_loaded(&mut self, server: ServerId, generation: u32, lineage: Lineage) {
        let process_id = ProcessId::Server(server);
        let shard_server = self.shard_servers[server.index()];
        if !self.is_running(process_id)
            || shard_server.generation != generation
            || shard_server.joining_lineage != Some(lineage)
        {
            return;
        }
        let (placement, begins) = self.welcomes[server.index()].clone();
        let images = match self.lineages[&lineage].base_checkpoint {
            _ if matches!(begins, InitialState::Copies { .. }) => None,
            None => None,
            Some((of, number)) => match self.read_server_images(server, of, number) {
                Ok(images) => Some(images),
                Err(reason) => {
                    self.counts.add("parts not read", 1);
                    self.exit_process(process_id, reason, false);
                    return;
                }
            },
        };
        match self.has_replicas() {
            true => self.create_primaries(server, lineage, (&placement, &begins), images),
            false => self.create_shards(server, lineage, images),
        }
        let shard_server = &mut self.shard_servers[server.index()];
        (shard_server.joining_lineage, shard_server.is_admitted) = (None, true);
        for (shard, command) in std::mem::take(&mut self.pending_commands[server.index()]) {
            self.handle_shard_event(server, shard, shard::Event::Command(command));
        }
    }

    /// Reads the checkpoint images of a server's shards. The images of all other shards are left empty.
    fn read_server_images(
        &mut self,
        server: ServerId,
        lineage: Lineage,
        number: u64,
    ) -> Result<Vec<ShardImage>, String> {
        let mut images = vec![None; self.config.shards() as usize];
        for shard in self.plan.cluster.shards_of(server) {
            let mut read = self.read_part(lineage, number, shard);
            for _ in 1..READ_ATTEMPTS_MAX {
                read = read.or_else(|_| self.read_part(lineage, number, shard));
            }
            images[shard.index()] = Some(read?);
        }
        let none = ShardImage::default;
        Ok(images.into_iter().map(|image| image.unwrap_or_else(none)).collect())
    }

    pub(super) fn create_shards(
        &mut self,
        server: ServerId,
        lineage: Lineage,
        images: Option<Vec<ShardImage>>,
    ) {
        self.drop_shards(server);
        (self.shard_servers[server.index()].lineage, self.shard_servers[server.index()].is_serving) =
            (lineage, true);
        for id in self.plan.cluster.shards_of(server) {
            let shard = match &images {
                Some(images) => {
                    Shard::restored(&self.plan, self.run, lineage, id, images[id.index()].clone())
                }
                None => Shard::new(&self.plan, self.run, lineage, id),
            };
            let shard = shard.expect("a checked plan can be placed");
            let lineage_history = self.lineages.get_mut(&lineage).expect("a lineage has a history");
            if lineage > Lineage(0) {
                let kept = lineage_history
                    .base_checkpoint
                    .map(|checkpoint| RecordedImage::from_image(checkpoint, &shard.image()));
                lineage_history.histories[id.index()].restore(lineage, kept);
            }
            self.local_shards.insert((server, id), LocalShard::new(shard, lineage, None));
        }
    }

    /// Handles a server's loss of its connection to the coordinator. The server tries to rejoin if the run
    /// can recover, and otherwise exits.
    pub(super) fn handle_coordinator_lost(&mut self, server: ServerId) {
        let process_id = ProcessId::Server(server);
        if !self.config.survives_server_loss() {
            self.exit_process(process_id, "the coordinator is gone".into(), false);
            return;
        }
        self.counts.add("servers joined again", 1);
        if self.has_replicas() {
            // The server retains its replicas and offers them when it rejoins.
            self.shard_servers[server.index()].is_serving = false;
            self.close_server_connections(server);
            self.connect_to_coordinator(server);
            return;
        }
        self.drop_shards(server);
        for connection in self.connections_of(process_id) {
            let end = if self.net.connections[connection].client == process_id { UP } else { DOWN };
            self.close_connection(connection, end, CloseKind::Graceful);
        }
        self.connect_to_coordinator(server);
    }

    /// Delivers a command to a shard on a remote server, or queues it if the server has not created the shard
    /// yet.
    pub(super) fn handle_remote_command(&mut self, server: ServerId, shard: ShardId, command: ShardCommand) {
        if self.shard_servers[server.index()].joining_lineage.is_some() {
            self.pending_commands[server.index()].push((shard, command));
        } else {
            self.handle_shard_event(server, shard, shard::Event::Command(command));
        }
    }

    /// Restarts the workers that had left gracefully, since the run has rolled back to before they left.
    fn restart_departed_workers(&mut self) {
        for worker in (0..self.config.workers).map(WorkerId) {
            if self.worker_slots[worker.index()].has_left && !self.is_running(ProcessId::Worker(worker)) {
                self.schedule_worker_restart(worker);
            }
        }
    }

    pub(super) fn schedule_worker_restart(&mut self, worker: WorkerId) {
        let at = self.now + self.rng.below(RESTART_DELAY_US_MAX);
        let slot = self.worker_slot(worker);
        if !slot.is_restart_scheduled {
            slot.is_restart_scheduled = true;
            self.counts.add("started again after its end", 1);
            self.queue.push(at, SimEvent::Start(ProcessId::Worker(worker)));
        }
    }

    /// Handles the failure of a server's process, and schedules a restart if the configuration allows one.
    pub(super) fn handle_server_failure(&mut self, server: ServerId) {
        self.shard_servers[server.index()].control = None;
        self.shard_servers[server.index()].is_admitted = false;
        if !self.config.survives_server_loss() {
            return;
        }
        if server == ServerId(0) {
            self.drop_coordinator();
            self.is_abandoning_replicas = false;
        }
        self.drop_shards(server);
        let Some((least, most)) = self.config.server_restart_delay_us else {
            if server == ServerId(0) {
                self.ended_at.get_or_insert(self.now);
            }
            return;
        };
        if self.ended_at.is_none() {
            let at = self.now + least + self.rng.below(most - least + 1);
            self.queue.push(at, SimEvent::Start(ProcessId::Server(server)));
        }
    }

    /// Resets the connections that peers still hold to a restarted server, which no longer knows them.
    pub(super) fn forget_connections(&mut self, server: ServerId) {
        for connection in self.net.open_connections.clone() {
            let this = &self.net.connections[connection];
            if this.server == server && !this.ends[DOWN].is_open() && this.ends[UP].is_open() {
                let at = self.now + 1 + self.rng.below(super::IDLE_TIMEOUT_US / 3);
                self.queue.push(at, SimEvent::PeerClosed { connection, end: UP, is_graceful: false });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{ClientId, Examples, MembershipVersion, Step, Version};
    use windlass_common::wire::{Outcome, SettledPushRecord};
    use windlass_ps_core::Time;
    use windlass_ps_core::shard::Effect;
    use windlass_worker_core::Work;

    use super::*;
    use crate::cluster::RecordedPush;

    #[test]
    fn undelivered_push_is_settled_if_its_sequence_was_reused() {
        let (worker, client) = (WorkerId(0), ClientId(0));
        let work = Work { client, examples: 1, work: 1, loss: 0.0 };
        let (decoded, step) = (Vec::new(), Step(0));
        let pushed = RecordedPush {
            computed: decoded.clone(),
            with_residual: decoded.clone(),
            decoded,
            rows: Vec::new(),
            base_versions: Vec::new(),
            work,
            step,
            process: 1,
        };
        let record = SettledPushRecord {
            number: 1,
            at_us: 0,
            membership: MembershipVersion(0),
            worker,
            incarnation: Incarnation(2),
            sequence: Sequence(5),
            step,
            base: Version(0),
            client,
            examples: 1,
            work: 1,
            examples_applied: Examples(1),
            loss: 0.0,
            outcome: Outcome::Applied { version: Version(1), staleness: 0 },
        };
        let mut history = History::default();
        history.end_event(Time(0), &[Effect::Record(record)], Version(1));
        let key = |(life, sequence)| (worker, Incarnation(life), Sequence(sequence));
        let all = [(1, 5), (2, 5), (2, 6), (3, 5)].map(|it| (key(it), pushed.clone()));
        let kept: Vec<_> = settled_pushes(&all.into(), &[history]).into_keys().collect();
        assert_eq!(kept, [(1, 5), (2, 5)].map(key));
    }
}
