//! Carries replication logs from primaries to their standbys, as the servers' shells do.

use std::collections::BTreeMap;

use windlass_common::embedding::{TableAssembler, Tables};
use windlass_common::ids::{Lineage, ServerId, ShardId};
use windlass_common::plan::Plan;
use windlass_common::wire::{LogEntry, Replicas, Report};
use windlass_ps_core::coordinator::ReplicaInfo;
use windlass_ps_core::replica::{ReplicationGate, Standby, StandbyError};
use windlass_ps_core::shard::LogPayload;

use super::delivery::CloseKind;
use super::network::{DOWN, ProcessId, StreamKind, UP};
use super::{SimEvent, World};
use crate::cluster::PushContents;
use crate::cluster::links::Message;

/// The interval between attempts to connect to a standby's server.
const CONNECT_RETRY_INTERVAL_US: u64 = 100_000;
/// The maximum delay before a duplicate of a log entry is delivered.
const DUPLICATE_DELAY_US_MAX: u64 = 3_000_000;

/// The state of a primary's replication stream to its standby.
#[derive(Clone, Debug)]
pub(super) struct StandbyLink {
    /// The server of the standby.
    pub(super) to: ServerId,
    /// The index of the replication stream, or `None` while the primary is connecting.
    pub(super) stream: Option<usize>,
    /// The number of the `InSync` entry that ends the standby's initial sync, once that entry has been sent.
    synced_entry_number: Option<u64>,
    /// Whether the primary has reported the end of the initial sync to the coordinator.
    pub(super) is_sync_reported: bool,
}

impl StandbyLink {
    fn new(to: ServerId) -> Self {
        Self { to, stream: None, synced_entry_number: None, is_sync_reported: false }
    }
}

/// A replication log entry with its payload, as sent from a primary to its standby.
#[derive(Clone, Debug)]
pub(crate) struct ReplicationMessage {
    pub(crate) lineage: Lineage,
    /// The entry's sequence number on the current stream, which the standby confirms.
    pub(crate) number: u64,
    pub(crate) log_entry: LogEntry,
    /// The entry's payload, such as a pushed gradient.
    pub(crate) floats: PushContents,
    /// The embedding tables sent with the entry. They share their rows with the primary's tables until the
    /// entry arrives.
    pub(crate) tables: Tables,
    /// The number of entries sent to the standby in this lineage, including this one.
    pub(crate) log_position: u64,
    /// The digest of the primary after this entry, if it is known.
    pub(crate) digest: Option<u64>,
}

/// A shard's standby, with the state that its server maintains for it.
#[derive(Debug)]
pub(super) struct LocalStandby {
    pub(super) standby: Standby<PushContents>,
    /// The stream on which the standby receives log entries.
    stream: Option<usize>,
    /// The log position, within the lineage, up to which the standby has applied entries.
    pub(super) applied_entries: u64,
}

fn concat_payload(floats: LogPayload<PushContents>) -> PushContents {
    match floats {
        LogPayload::None => PushContents::Floats(Vec::new()),
        LogPayload::Gradient(gradient) => gradient,
        LogPayload::Pieces(pieces) | LogPayload::WithTables(pieces, _) => {
            PushContents::Floats(pieces.iter().flat_map(|piece| piece.iter().copied()).collect())
        }
    }
}

/// Rebuilds tables from the blocks in which they are sent.
fn round_trip_tables(plan: &Plan, shard: ShardId, tables: &Tables) -> Tables {
    let mut copies = TableAssembler::new(plan, shard);
    tables.blocks().for_each(|(id, block)| copies.add(id, block).expect("a primary's blocks are valid"));
    copies.take()
}

impl World<'_> {
    pub(super) fn has_replicas(&self) -> bool {
        self.config.replicas > 0
    }

    /// Applies a replica placement to a server, which creates the standbys that it hosts and connects its
    /// primaries to their standbys.
    pub(super) fn set_up_replication(&mut self, server: ServerId, lineage: Lineage, placement: &[Replicas]) {
        for (id, replicas) in (0..).map(ShardId).zip(placement) {
            if replicas.standby == Some(server) {
                let standby = Standby::new(self.run, lineage, id);
                self.standbys
                    .insert((server, id), LocalStandby { standby, stream: None, applied_entries: 0 });
            }
            if let (true, Some(to)) = (replicas.primary == server, replicas.standby) {
                if let Some(local) = self.local_shards.get_mut(&(server, id)) {
                    local.standby_link = Some(StandbyLink::new(to));
                }
                self.queue.push(
                    self.now + 1,
                    SimEvent::ConnectToStandby { server, shard: id, lineage, is_handshake_done: false },
                );
            }
        }
    }

    /// Makes one attempt to connect a primary to its standby's server. Replication starts once
    /// `is_handshake_done` is true.
    pub(super) fn connect_to_standby(
        &mut self,
        server: ServerId,
        id: ShardId,
        lineage: Lineage,
        is_handshake_done: bool,
    ) {
        let from = ProcessId::Server(server);
        let (now, is_running) = (self.now, self.is_running(from));
        let Some(local) = self.local_shard(server, id).filter(|h| is_running && h.lineage == lineage) else {
            return;
        };
        let Some(to) = local.standby_link.as_ref().filter(|link| link.stream.is_none()).map(|link| link.to)
        else {
            return;
        };
        if !self.is_reachable(from, to) {
            let at = now + CONNECT_RETRY_INTERVAL_US / 2 + self.rng.below(CONNECT_RETRY_INTERVAL_US);
            self.queue.push(
                at,
                SimEvent::ConnectToStandby { server, shard: id, lineage, is_handshake_done: false },
            );
            return;
        }
        if !is_handshake_done {
            let at = now + self.net.round_trip(from, ProcessId::Server(to)) * 3 / 2;
            self.queue
                .push(at, SimEvent::ConnectToStandby { server, shard: id, lineage, is_handshake_done: true });
            return;
        }
        let connection = self.net.connect(from, to);
        let stream = self.net.open_stream(StreamKind::Replication(id), Some(connection));
        self.counts.add("refills", 1);
        let mut effects = Vec::new();
        let Some(local) = self.local_shard(server, id) else { return };
        local.standby_link = Some(StandbyLink { stream: Some(stream), ..StandbyLink::new(to) });
        local.gate = ReplicationGate::default();
        local.shard.begin_replication(&mut effects);
        let history = self.history(lineage, id);
        let log_position = history.replicated_count();
        history.record_replication(effects.len(), true);
        self.gate_shard_effects(server, id, log_position, effects);
    }

    pub(super) fn history(&mut self, lineage: Lineage, id: ShardId) -> &mut crate::cluster::History {
        let lineage_history = self.lineages.get_mut(&lineage).expect("every lineage has a history");
        &mut lineage_history.histories[id.index()]
    }

    /// Sends the standby the next log entry, whose position in the lineage is `log_position`.
    pub(super) fn send_log_entry(&mut self, server: ServerId, id: ShardId, log_position: u64, is_last: bool) {
        let Some(local) = self.local_shard(server, id) else { return };
        let (log_entry, floats) =
            local.shard.next_log_entry().expect("each Replicate effect has a log entry");
        let (number, lineage) = (local.gate.next_entry_number(), local.lineage);
        let digest = is_last.then(|| local.shard.digest());
        let Some(link) = &mut local.standby_link else { return };
        if log_entry == LogEntry::InSync {
            link.synced_entry_number = Some(number);
        }
        if let Some(stream) = link.stream {
            let tables = match &floats {
                LogPayload::WithTables(_, tables) => tables.clone(),
                _ => Tables::default(),
            };
            let entry = ReplicationMessage {
                lineage,
                number,
                log_entry,
                floats: concat_payload(floats),
                tables,
                log_position,
                digest,
            };
            self.send(stream, UP, Message::Replicate(Box::new(entry)));
        }
    }

    /// Handles an entry that arrives at the server of a standby.
    pub(super) fn handle_log_entry(
        &mut self,
        server: ServerId,
        id: ShardId,
        stream: usize,
        entry: ReplicationMessage,
    ) {
        if self.net.random_below(1_000_000) < self.config.duplicate_push_ppm.max(20_000) {
            let at = self.now + 1 + self.net.random_below(DUPLICATE_DELAY_US_MAX);
            self.queue
                .push(at, SimEvent::DuplicateLogEntry { server, shard: id, entry: Box::new(entry.clone()) });
        }
        let lineage = self.shard_servers[server.index()].lineage;
        let ReplicationMessage { number, log_position, digest, .. } = entry;
        let is_first_entry = matches!(entry.log_entry, LogEntry::FullCopy(_));
        let serves = self.shard_servers[server.index()].is_serving;
        let plan = &self.plan;
        let result = match self.standbys.get_mut(&(server, id)).filter(|_| serves) {
            None => Err("it is no standby".to_owned()),
            // A newer stream has replaced this one.
            Some(replica)
                if entry.lineage == lineage && replica.stream != Some(stream) && !is_first_entry =>
            {
                Err("it follows another stream".to_owned())
            }
            Some(replica) => {
                let result = replica.standby.apply_entry(
                    plan,
                    entry.lineage,
                    number,
                    entry.log_entry,
                    entry.floats,
                    round_trip_tables(plan, id, &entry.tables),
                );
                result.map_err(|refused| match refused {
                    StandbyError::Entry(error) => {
                        panic!("{id} on s{}: the standby could not apply a log entry: {error}", server.0)
                    }
                    other => other.to_string(),
                })
            }
        };
        let Some(connection) = self.net.streams[stream].connection else { return };
        match result {
            Ok(confirmed) => {
                assert_eq!(entry.lineage, lineage, "the standby of {id} accepted another lineage's entry");
                let replica =
                    self.standbys.get_mut(&(server, id)).expect("the standby just applied an entry");
                assert_eq!(confirmed, number, "the standby of {id} confirmed the wrong entry");
                assert!(
                    is_first_entry || log_position == replica.applied_entries + 1,
                    "the standby of {id} missed a log entry"
                );
                (replica.stream, replica.applied_entries) = (Some(stream), log_position);
                if let (Some(shard), Some(expected)) = (replica.standby.synced_shard(), digest) {
                    self.counts.add("digests compared", 1);
                    assert_eq!(shard.digest(), expected, "the standby of {id} diverged from its primary");
                }
                self.send(stream, DOWN, Message::ReplicationAck(number));
            }
            Err(reason) => {
                self.counts.add("log entries refused", 1);
                self.log.note(self.now, || format!("s{} refuses to be told of {id}: {reason}", server.0));
                self.close_connection(connection, DOWN, CloseKind::Graceful);
            }
        }
    }

    /// Redelivers an entry from an earlier lineage, and checks that the standby rejects it.
    pub(super) fn handle_duplicate_log_entry(
        &mut self,
        server: ServerId,
        id: ShardId,
        entry: ReplicationMessage,
    ) {
        let shard_server = self.shard_servers[server.index()];
        let is_there = self.is_running(ProcessId::Server(server)) && shard_server.is_serving;
        if !is_there || entry.lineage >= shard_server.lineage {
            return;
        }
        let Some(replica) = self.standbys.get_mut(&(server, id)) else { return };
        let result = replica.standby.apply_entry(
            &self.plan,
            entry.lineage,
            entry.number,
            entry.log_entry,
            entry.floats,
            entry.tables,
        );
        let is_fenced = matches!(result, Err(StandbyError::WrongLineage { .. }));
        assert!(is_fenced, "the standby of {id} did not fence off old lineage {}: {result:?}", entry.lineage);
        self.counts.add("late log entries refused", 1);
    }

    /// Handles a confirmation: the standby has applied every entry up to this number.
    pub(super) fn handle_standby_confirmation(
        &mut self,
        server: ServerId,
        id: ShardId,
        stream: usize,
        number: u64,
    ) {
        let Some(local) = self.local_shard(server, id) else { return };
        if local.has_lost_standby
            || local.standby_link.as_ref().is_none_or(|link| link.stream != Some(stream))
        {
            return;
        }
        let mut released_effects = Vec::new();
        local.gate.confirm(number, &mut released_effects);
        for released in released_effects {
            let log_position =
                self.local_shard(server, id).and_then(|local| local.gated_log_positions.pop_front());
            self.release_gated_effect(
                server,
                id,
                log_position.expect("each deferred effect has a log position"),
                released,
            );
        }
        let Some(local) = self.local_shard(server, id) else { return };
        let lineage = local.lineage;
        if !local.gate.is_closed() {
            let mut effects = Vec::new();
            local.shard.log_sync_complete(&mut effects);
            let history = self.history(lineage, id);
            let log_position = history.replicated_count();
            history.record_replication(effects.len(), false);
            self.gate_shard_effects(server, id, log_position, effects);
            if let Some(local) = self.local_shard(server, id) {
                local.gate.close();
            }
        } else if let Some(link) = &mut local.standby_link
            && !link.is_sync_reported
            && link.synced_entry_number.is_some_and(|full| full <= number)
        {
            link.is_sync_reported = true;
            self.may_lose_state &= !self.is_fully_replicated();
            self.report(server, id, Report::Replicated);
        }
    }

    /// Handles the loss of a connection from a primary to its standby.
    pub(super) fn handle_standby_connection_lost(&mut self, server: ServerId, connection: usize) {
        let streams = self.net.connections[connection].streams.clone();
        let is_on = |link: &StandbyLink| link.stream.is_some_and(|stream| streams.contains(&stream));
        let shards: Vec<ShardId> = (0..self.config.shards()).map(ShardId).collect();
        for id in shards {
            let Some(local) =
                self.local_shard(server, id).filter(|h| h.standby_link.as_ref().is_some_and(is_on))
            else {
                continue;
            };
            let lineage = local.lineage;
            if local.gate.is_closed() {
                local.has_lost_standby = true;
                self.counts.add("standby lost", 1);
                self.report(server, id, Report::StandbyLost { reason: "its connection is gone".into() });
                continue;
            }
            local.shard.end_replication();
            local.gate = ReplicationGate::default();
            if let Some(link) = &mut local.standby_link {
                link.stream = None;
            }
            assert!(local.gated_log_positions.is_empty(), "no effect may wait for an unsynced standby");
            self.counts.add("lost during refill", 1);
            let at = self.now + CONNECT_RETRY_INTERVAL_US;
            self.queue.push(
                at,
                SimEvent::ConnectToStandby { server, shard: id, lineage, is_handshake_done: false },
            );
        }
    }

    /// Describes the replicas that a server hosts, as the server reports them when it joins.
    pub(super) fn replicas_of(&self, server: ServerId) -> Vec<ReplicaInfo> {
        if !self.has_replicas() {
            return Vec::new();
        }
        let of_it = |of: &ServerId| *of == server;
        let mut copies = BTreeMap::new();
        for ((_, id), local) in self.local_shards.iter().filter(|((of, _), _)| of_it(of)) {
            copies.insert((*id, 0), replica_info(*id, local.lineage, true, &local.shard));
        }
        for ((_, id), replica) in self.standbys.iter().filter(|((of, _), _)| of_it(of)) {
            if let Some(shard) = replica.standby.synced_shard() {
                copies.insert((*id, 1), replica_info(*id, replica.standby.lineage(), false, shard));
            }
        }
        copies.into_values().collect()
    }

    /// Closes a server's connections at the end of a lineage, but randomly leaves some incoming replication
    /// connections open.
    pub(super) fn close_server_connections(&mut self, server: ServerId) {
        let process_id = ProcessId::Server(server);
        for connection in self.connections_of(process_id) {
            let this = &self.net.connections[connection];
            let end = if this.client == process_id { UP } else { DOWN };
            let is_replication =
                this.streams.iter().any(|&s| matches!(self.net.streams[s].kind, StreamKind::Replication(_)));
            match is_replication && self.rng.below(2) == 0 {
                true if end == DOWN => {}
                true => self.close_connection(connection, end, CloseKind::Silent),
                false => self.close_connection(connection, end, CloseKind::Graceful),
            }
        }
    }
}

fn replica_info(
    shard: ShardId,
    lineage: Lineage,
    is_primary: bool,
    of: &windlass_ps_core::shard::Shard<PushContents>,
) -> ReplicaInfo {
    let (state, concluded, closed) = (of.state(), of.is_concluded(), of.last_cohort().to_vec());
    ReplicaInfo { shard, lineage, is_primary, state, concluded, closed }
}
