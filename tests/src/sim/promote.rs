//! Resumes a run from the replicas on its servers, and checks that the failover loses no visible state.

use windlass_common::ids::{Lineage, ServerId, ShardId, Step};
use windlass_common::plan::Mode;
use windlass_common::wire::{InitialState, Replicas, SettledPushRecord, ShardCommand};
use windlass_ps_core::coordinator::{Effect as Decision, Event, LineagePlacement};
use windlass_ps_core::shard::ShardImage;

use super::World;
use super::local_shards::LocalShard;
use super::network::ProcessId;
use super::restore::LineageHistory;
use crate::cluster::{RecordedImage, RestoreSource};

/// The number of coordinator ticks between syncs of the run's log. After a sync, each shard learns how many
/// of its records are logged.
const LOG_SYNC_INTERVAL_TICKS: u64 = 10;

/// The placement and push records that the coordinator's process has written to disk in a run with standbys.
#[derive(Debug, Default)]
pub(super) struct CoordinatorLog {
    /// The latest replica placement, or `None` if the run has since rolled back to a checkpoint.
    pub(super) last_placement: Option<LineagePlacement>,
    /// Each shard's records since the last rollback. Records that the restored checkpoint covers are `None`.
    pub(super) records: Vec<Vec<Option<SettledPushRecord>>>,
    /// For each shard, the number of records that would survive a node crash.
    pub(super) synced_counts: Vec<usize>,
    /// The number of coordinator ticks so far, which determines when the log is synced.
    ticks: u64,
}

impl CoordinatorLog {
    pub(super) fn new(shards: u32) -> Self {
        let (records, synced_counts) = (vec![Vec::new(); shards as usize], vec![0; shards as usize]);
        Self { records, synced_counts, ..Self::default() }
    }

    /// Discards all records after a rollback, and leaves placeholders for those that `images` cover. Even the
    /// covered records are discarded, because a checkpoint that became visible late may belong to a different
    /// lineage.
    pub(super) fn roll_back(&mut self, images: Option<&[ShardImage]>) {
        self.last_placement = None;
        for (id, records) in self.records.iter_mut().enumerate() {
            *records = vec![None; images.map_or(0, |images| images[id].state.pushes as usize)];
            self.synced_counts[id] = records.len();
        }
    }

    /// Syncs the log, so that its records survive a node crash.
    fn sync(&mut self) {
        self.synced_counts = self.records.iter().map(Vec::len).collect();
    }

    /// Discards the unsynced records after a node crash.
    pub(super) fn drop_unsynced(&mut self) {
        for (records, safe) in self.records.iter_mut().zip(&self.synced_counts) {
            records.truncate(*safe);
        }
    }

    /// Appends and returns those of a shard's records that are not yet in the log. The records must leave no
    /// gap, and a repeated record must equal the logged one.
    pub(super) fn append_new(
        &mut self,
        shard: ShardId,
        records: Vec<SettledPushRecord>,
    ) -> Vec<SettledPushRecord> {
        let log = &mut self.records[shard.index()];
        let before = log.len();
        for record in records {
            let at = record.number as usize;
            assert!(
                at <= log.len() + 1,
                "gap in the log of {shard} between record {} and {record:?}",
                log.len()
            );
            match at.checked_sub(1).and_then(|at| log.get(at)) {
                Some(known) => assert_eq!(*known, Some(record), "{shard} logged a different record {at}"),
                None => log.push(Some(record)),
            }
        }
        log[before..].iter().copied().flatten().collect()
    }
}

impl World<'_> {
    /// Records that a shard performed an externally visible effect after sending `log_position` entries to
    /// its standby.
    pub(super) fn record_visible_effect(&mut self, lineage: Lineage, id: ShardId, log_position: u64) {
        let lineage_history = self.lineages.get_mut(&lineage).expect("every lineage has a history");
        let seen = &mut lineage_history.visible_log_positions[id.index()];
        *seen = (*seen).max(Some(log_position));
        if let Some(promoted) = lineage_history.promoted_log_positions[id.index()] {
            assert!(
                log_position <= promoted,
                "{id} exposed a change in lineage {lineage} after entry {promoted}, where its standby was \
                 promoted"
            );
            self.counts.add("shown by the deposed", 1);
        }
    }

    /// Persists a replica placement, and checks that the replicas from which the run resumes contain every
    /// change that was externally visible.
    pub(super) fn save_placement(&mut self, placed: LineagePlacement) {
        if let Err(reason) = self.disk.write_decision(self.now) {
            self.counts.add("placement not written", 1);
            self.handle_coordinator_event(Event::PlacementSaved(Err(reason)));
            return;
        }
        let lineage = self.lineage;
        assert_eq!(placed.lineage, lineage, "the placement must belong to the new lineage");
        self.log.note(self.now, || format!("placed: {:?}, from {:?}", placed.placement, placed.from));
        if placed.from.iter().any(Option::is_some) {
            self.resume_from_replicas(&placed);
        }
        // Sync first, because the shards are about to learn which records they need not report again.
        self.coordinator_log.sync();
        self.coordinator_log.last_placement = Some(placed.clone());
        self.current_history().is_started = true;
        self.handle_coordinator_event(Event::PlacementSaved(Ok(placed)));
    }

    fn resume_from_replicas(&mut self, placed: &LineagePlacement) {
        let last = self
            .coordinator_log
            .last_placement
            .as_ref()
            .expect("replicas belong to a lineage with a saved placement")
            .lineage;
        let mut lineage_history = LineageHistory::new(self.config.shards());
        let (mut open, mut promotions) = (Step(0), 0);
        for (at, replicas) in placed.placement.iter().enumerate() {
            let (id, server) = (ShardId(at as u32), replicas.primary);
            let from = placed.from[at].expect("every shard resumes from a replica");
            let local = self.local_shards.get(&(server, id)).filter(|local| local.lineage == from);
            let replica =
                self.standbys.get(&(server, id)).filter(|replica| replica.standby.lineage() == from);
            let (state, log_position) = match (local, replica) {
                (Some(local), _) => (local.shard.state(), None),
                (None, Some(replica)) => {
                    let shard = replica.standby.synced_shard();
                    let shard = shard
                        .unwrap_or_else(|| panic!("the promoted standby of {id} on {server} is not synced"));
                    (shard.state(), Some(replica.applied_entries))
                }
                // The replica was dropped after its server joined.
                (None, None) => match self.dropped_replicas.get(&(server, id, from)) {
                    Some(dropped) => dropped.clone(),
                    None => panic!("{server} never had a replica of {id} in lineage {from}"),
                },
            };
            open = open.max(state.open);
            let before = self.lineages.get_mut(&from).expect("every lineage has a history");
            if let Some(log_position) = log_position {
                promotions += 1;
                let is_there = |((of, shard_id), local): (&(ServerId, ShardId), &LocalShard)| {
                    *shard_id == id && local.lineage == from && self.coordinator.session_of(*of).is_some()
                };
                let is_needed = !self.local_shards.iter().any(is_there);
                assert!(
                    is_needed || from < last,
                    "the standby of {id} on {server} was promoted although its primary is available"
                );
                let seen = before.visible_log_positions[at].unwrap_or(0);
                assert!(
                    seen <= log_position,
                    "{id}: the standby on {server} applied {log_position} entries, but the effects of \
                     {seen} were visible"
                );
                before.promoted_log_positions[at] = Some(log_position);
            }
            lineage_history.histories[at] = before.histories[at].replica_history(log_position);
            for (key, pushed) in &before.gradients {
                lineage_history.gradients.entry(*key).or_insert_with(|| pushed.clone());
            }
            // The shard must not have had a visible effect in any later lineage.
            let since = self
                .lineages
                .range(from.next()..)
                .filter(|(lineage, lineage_history)| **lineage <= last && lineage_history.is_started);
            for (lineage, lineage_history) in since {
                let is_unseen = lineage_history.visible_log_positions[at].is_none();
                assert!(is_unseen, "{id} resumes from lineage {from}, but had visible effects in {lineage}");
            }
            let replica_records: Vec<SettledPushRecord> =
                lineage_history.histories[at].records().filter(|r| r.number > 0).copied().collect();
            let logged = &self.coordinator_log.records[at];
            let is_same = |(at, known): (usize, &Option<SettledPushRecord>)| {
                known.is_none_or(|known| replica_records.get(at) == Some(&known))
            };
            let is_done = logged.iter().enumerate().all(is_same);
            assert!(is_done, "the log of {id} has a record that its replica lacks");
        }
        let before = &self.lineages[&last];
        if matches!(self.plan.mode, Mode::Fedavg(_)) {
            let closed = (open.0 as usize).min(before.closed_steps.len());
            lineage_history.opened_rounds =
                before.opened_rounds[..closed.min(before.opened_rounds.len())].to_vec();
            lineage_history.closed_steps = before.closed_steps[..closed].to_vec();
            assert_eq!(closed as u64, open.0, "the replicas closed a round that the coordinator did not");
            lineage_history.memberships =
                before.memberships.iter().filter(|(at, _)| *at <= closed).cloned().collect();
        }
        self.counts.add("promotions", promotions);
        self.counts.add("gone on with copies", 1);
        self.lineages.insert(self.lineage, lineage_history);
    }

    /// Creates the shards for which this server is now the primary.
    pub(super) fn create_primaries(
        &mut self,
        server: ServerId,
        lineage: Lineage,
        (placement, begins): (&[Replicas], &InitialState),
        images: Option<Vec<ShardImage>>,
    ) {
        let mut recovered = Vec::new();
        if let InitialState::Copies { logged } = begins {
            let (mut primaries, mut standbys) =
                (std::mem::take(&mut self.local_shards), std::mem::take(&mut self.standbys));
            for (id, _) in
                (0..).map(ShardId).zip(placement).filter(|(_, replicas)| replicas.primary == server)
            {
                let (shard, source) = match (primaries.remove(&(server, id)), standbys.remove(&(server, id)))
                {
                    (Some(local), _) => (Some(local.shard), RestoreSource::Primary),
                    (None, Some(replica)) => (replica.standby.into_synced_shard(), RestoreSource::Standby),
                    (None, None) => (None, RestoreSource::Standby),
                };
                let shard = shard.unwrap_or_else(|| panic!("{server} has no replica of {id} to resume from"));
                let mut effects = Vec::new();
                let shard = shard.into_lineage(lineage, logged[id.index()], &mut effects);
                recovered.push((id, shard, source, effects));
            }
            (self.local_shards, self.standbys) = (primaries, standbys);
            self.drop_shards(server);
            self.shard_servers[server.index()].lineage = lineage;
        } else {
            self.create_shards(server, lineage, images);
        }
        self.shard_servers[server.index()].is_serving = true;
        let copies: Vec<_> = recovered
            .into_iter()
            .map(|(id, shard, source, effects)| {
                let kept = RecordedImage::from_image((lineage, 0), &shard.image());
                let lineage_history = self.lineages.get_mut(&lineage).expect("a lineage has a history");
                lineage_history.histories[id.index()].resume_from_replica(kept, source);
                self.local_shards.insert((server, id), LocalShard::new(shard, lineage, None));
                (id, effects)
            })
            .collect();
        for (id, effects) in copies {
            self.gate_shard_effects(server, id, 0, effects);
        }
        self.set_up_replication(server, lineage, placement);
    }

    /// Records that a server's process is about to exit. No state is lost if every standby is synced.
    pub(super) fn record_server_exit(&mut self) {
        if self.has_replicas() && self.ended_at.is_none() && !self.is_fully_replicated() {
            self.may_lose_state = true;
            self.counts.add("kills during refill", 1);
        }
    }

    /// Returns whether every shard has a running primary and a synced standby.
    pub(super) fn is_fully_replicated(&self) -> bool {
        let is_full = |id: ShardId| {
            self.local_shards.iter().any(|((server, shard_id), local)| {
                let serves = self.shard_servers[server.index()].is_serving
                    && self.is_running(ProcessId::Server(*server));
                let copy = local.standby_link.as_ref().and_then(|link| self.standbys.get(&(link.to, id)));
                let has_copy = copy.is_some_and(|replica| replica.standby.synced_shard().is_some());
                *shard_id == id
                    && local.lineage == self.lineage
                    && serves
                    && local.is_standby_synced()
                    && has_copy
            })
        };
        (0..self.config.shards()).map(ShardId).all(is_full)
    }

    /// Checks that the run may abandon its replicas. That is allowed only if a process exited before every
    /// standby was synced, or if the shards are too many steps apart.
    pub(super) fn check_may_abandon_replicas(&mut self, reason: &str) {
        if self.coordinator_log.last_placement.is_none() {
            return;
        }
        self.counts.add("copies given up", 1);
        // A round without pushes can close before all shards have learned that the previous round closed.
        let is_apart = reason.contains("too many steps apart");
        assert!(
            self.may_lose_state || is_apart,
            "replicas were abandoned although no state was lost: {reason}"
        );
    }

    /// The number of records of each shard in the log.
    pub(super) fn logged_record_counts(&self) -> Vec<u64> {
        self.coordinator_log.records.iter().map(|records| records.len() as u64).collect()
    }

    /// Syncs the log if a sync is due, and notifies the shards of the records that they may discard.
    pub(super) fn sync_log_if_due(&mut self) {
        self.coordinator_log.ticks += 1;
        let is_placed =
            self.coordinator_log.last_placement.as_ref().is_some_and(|placed| placed.lineage == self.lineage);
        if !self.coordinator_log.ticks.is_multiple_of(LOG_SYNC_INTERVAL_TICKS)
            || !is_placed
            || self.stop.is_some()
        {
            return;
        }
        self.coordinator_log.sync();
        for (id, records) in (0..).map(ShardId).zip(self.logged_record_counts()) {
            self.perform_coordinator_effect(Decision::Command {
                shard: id,
                command: ShardCommand::Logged { records },
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{
        ClientId, Examples, Incarnation, MembershipVersion, Sequence, Version, WorkerId,
    };
    use windlass_common::wire::Outcome;
    use windlass_ps_core::shard::ShardState;

    use super::*;

    #[test]
    fn rollback_discards_records_of_another_lineage() {
        let record = |number| SettledPushRecord {
            number,
            at_us: 0,
            membership: MembershipVersion(1),
            worker: WorkerId(0),
            incarnation: Incarnation(1),
            sequence: Sequence(number),
            step: Step(0),
            base: Version(0),
            client: ClientId(0),
            examples: 1,
            work: 1,
            examples_applied: Examples(0),
            loss: 0.0,
            outcome: Outcome::Void,
        };
        let mut log = CoordinatorLog::new(1);
        log.append_new(ShardId(0), vec![record(1), record(2), record(3)]);
        let checkpoint =
            ShardImage { state: ShardState { pushes: 2, ..ShardState::default() }, ..ShardImage::default() };
        log.roll_back(Some(&[checkpoint]));
        assert_eq!(log.records, [[None, None]]);
        log.append_new(ShardId(0), vec![record(3)]);
        assert_eq!(log.records, [[None, None, Some(record(3))]]);
    }
}
