//! Carries replication logs from primaries to their standbys, as the servers' shells do.

use std::collections::BTreeMap;

use windlass_common::embedding::{TableCopies, Tables};
use windlass_common::ids::{Lineage, ServerId, ShardId};
use windlass_common::plan::Plan;
use windlass_common::wire::{LogEntry, Replicas, Report};
use windlass_ps_core::coordinator::ReplicaInfo;
use windlass_ps_core::replica::{Gate, Refused, Standby};
use windlass_ps_core::shard::LoggedFloats;

use super::delivery::How;
use super::network::{DOWN, Kind, Place, UP};
use super::{Happening, World};
use crate::cluster::Brought;
use crate::cluster::links::Message;

/// The pause between two attempts to reach the server of a standby.
const RETRY: u64 = 100_000;
/// An entry may be delivered a second time within this time.
const LATE_WITHIN: u64 = 3_000_000;

/// The replication stream of a primary.
#[derive(Clone, Debug)]
pub(super) struct Line {
    /// The server of the standby.
    pub(super) to: ServerId,
    pub(super) stream: Option<usize>,
    /// The number of the word that the standby has all, once that was told.
    full: Option<u64>,
    pub(super) is_reported: bool,
}

impl Line {
    fn to(to: ServerId) -> Self {
        Self { to, stream: None, full: None, is_reported: false }
    }
}

/// An entry of the replication log.
#[derive(Clone, Debug)]
pub(crate) struct Told {
    pub(crate) lineage: Lineage,
    pub(crate) number: u64,
    pub(crate) log_entry: LogEntry,
    pub(crate) floats: Brought,
    /// They share their rows with the primary's tables until the entry arrives.
    pub(crate) tables: Tables,
    /// How much the standby was told in this lineage.
    pub(crate) count: u64,
    /// The digest of the primary after this entry, if it is known.
    pub(crate) digest: Option<u64>,
}

/// A standby of a shard.
#[derive(Debug)]
pub(super) struct Second {
    pub(super) standby: Standby<Brought>,
    /// Where it is told.
    stream: Option<usize>,
    /// How much it has done of what was told in its lineage.
    pub(super) count: u64,
}

fn end_to_end(floats: LoggedFloats<Brought>) -> Brought {
    match floats {
        LoggedFloats::None => Brought::Floats(Vec::new()),
        LoggedFloats::Gradient(gradient) => gradient,
        LoggedFloats::Pieces(pieces) | LoggedFloats::WithTables(pieces, _) => {
            Brought::Floats(pieces.iter().flat_map(|piece| piece.iter().copied()).collect())
        }
    }
}

/// Rebuilds tables from the blocks in which they are sent.
fn received(plan: &Plan, shard: ShardId, tables: &Tables) -> Tables {
    let mut copies = TableCopies::new(plan, shard);
    tables.blocks().for_each(|(id, block)| copies.add(id, block).expect("a primary's blocks are valid"));
    copies.take()
}

impl World<'_> {
    pub(super) fn has_replicas(&self) -> bool {
        self.config.replicas > 0
    }

    /// Handles a replica placement: a server makes room for its standbys, and looks for those of its own
    /// shards.
    pub(super) fn take_placement(&mut self, server: ServerId, lineage: Lineage, placement: &[Replicas]) {
        for (id, replicas) in (0..).map(ShardId).zip(placement) {
            if replicas.standby == Some(server) {
                let standby = Standby::new(self.run, lineage, id);
                self.standbys.insert((server, id), Second { standby, stream: None, count: 0 });
            }
            if let (true, Some(to)) = (replicas.primary == server, replicas.standby) {
                if let Some(local) = self.local_shards.get_mut(&(server, id)) {
                    local.line = Some(Line::to(to));
                }
                self.queue.push(self.now + 1, Happening::Dial { server, shard: id, lineage, is_done: false });
            }
        }
    }

    /// Lets a primary try to reach the server of its standby. With `is_done` the handshake has been made.
    pub(super) fn dial(&mut self, server: ServerId, id: ShardId, lineage: Lineage, is_done: bool) {
        let from = Place::Server(server);
        let (now, is_running) = (self.now, self.is_running(from));
        let Some(local) = self.local_shard(server, id).filter(|h| is_running && h.lineage == lineage) else {
            return;
        };
        let Some(to) = local.line.as_ref().filter(|line| line.stream.is_none()).map(|line| line.to) else {
            return;
        };
        if !self.gets_through(from, to) {
            let at = now + RETRY / 2 + self.rng.below(RETRY);
            self.queue.push(at, Happening::Dial { server, shard: id, lineage, is_done: false });
            return;
        }
        if !is_done {
            let at = now + self.net.round_trip(from, Place::Server(to)) * 3 / 2;
            self.queue.push(at, Happening::Dial { server, shard: id, lineage, is_done: true });
            return;
        }
        let connection = self.net.connect(from, to);
        let stream = self.net.stream(Kind::Feed(id), Some(connection));
        self.counts.add("refills", 1);
        let mut effects = Vec::new();
        let Some(local) = self.local_shard(server, id) else { return };
        local.line = Some(Line { stream: Some(stream), ..Line::to(to) });
        local.gate = Gate::default();
        local.shard.begin_replication(&mut effects);
        let history = self.history(lineage, id);
        let told = history.logged();
        history.replicate(effects.len(), true);
        self.act_on(server, id, told, effects);
    }

    pub(super) fn history(&mut self, lineage: Lineage, id: ShardId) -> &mut crate::cluster::History {
        let era = self.eras.get_mut(&lineage).expect("every lineage has a history");
        &mut era.histories[id.index()]
    }

    /// Sends the standby the next entry, which has this number in the lineage.
    pub(super) fn tell_standby(&mut self, server: ServerId, id: ShardId, count: u64, is_last: bool) {
        let Some(local) = self.local_shard(server, id) else { return };
        let (log_entry, floats) = local.shard.next_entry().expect("each word of it stands for one");
        let (number, lineage) = (local.gate.number(), local.lineage);
        let digest = is_last.then(|| local.shard.digest());
        let Some(line) = &mut local.line else { return };
        if log_entry == LogEntry::Full {
            line.full = Some(number);
        }
        if let Some(stream) = line.stream {
            let tables = match &floats {
                LoggedFloats::WithTables(_, tables) => tables.clone(),
                _ => Tables::default(),
            };
            let told = Told { lineage, number, log_entry, floats: end_to_end(floats), tables, count, digest };
            self.send(stream, UP, Message::Told(Box::new(told)));
        }
    }

    /// Handles an entry that arrives at the server of a standby.
    pub(super) fn standby_told(&mut self, server: ServerId, id: ShardId, stream: usize, told: Told) {
        if self.net.below(1_000_000) < self.config.duplicates.max(20_000) {
            let at = self.now + 1 + self.net.below(LATE_WITHIN);
            self.queue.push(at, Happening::Late { server, shard: id, told: Box::new(told.clone()) });
        }
        let lineage = self.shard_servers[server.index()].lineage;
        let Told { number, count, digest, .. } = told;
        let is_begun = matches!(told.log_entry, LogEntry::Whole(_));
        let serves = self.shard_servers[server.index()].serves;
        let plan = &self.plan;
        let taken = match self.standbys.get_mut(&(server, id)).filter(|_| serves) {
            None => Err("it is no standby".to_owned()),
            // Another stream has taken its place.
            Some(second) if told.lineage == lineage && second.stream != Some(stream) && !is_begun => {
                Err("it follows another stream".to_owned())
            }
            Some(second) => {
                let taken = second.standby.take(
                    plan,
                    told.lineage,
                    number,
                    told.log_entry,
                    told.floats,
                    received(plan, id, &told.tables),
                );
                taken.map_err(|refused| match refused {
                    Refused::Entry(error) => panic!("{id} on s{}: the copy cannot follow: {error}", server.0),
                    other => other.to_string(),
                })
            }
        };
        let Some(connection) = self.net.streams[stream].connection else { return };
        match taken {
            Ok(confirmed) => {
                assert_eq!(told.lineage, lineage, "the standby of {id} takes what another lineage tells it");
                let second = self.standbys.get_mut(&(server, id)).expect("it has taken something");
                assert_eq!(confirmed, number, "the standby of {id} confirms what it was not told");
                assert!(is_begun || count == second.count + 1, "the standby of {id} has missed something");
                (second.stream, second.count) = (Some(stream), count);
                if let (Some(shard), Some(expected)) = (second.standby.full(), digest) {
                    self.counts.add("digests compared", 1);
                    assert_eq!(shard.digest(), expected, "the standby of {id} is other than its primary was");
                }
                self.send(stream, DOWN, Message::Confirmed(number));
            }
            Err(why) => {
                self.counts.add("log entries refused", 1);
                self.log.note(self.now, || format!("s{} refuses to be told of {id}: {why}", server.0));
                self.close(connection, DOWN, How::ByWord);
            }
        }
    }

    /// Delivers an entry of an earlier lineage after another has begun.
    pub(super) fn late(&mut self, server: ServerId, id: ShardId, told: Told) {
        let shard_server = self.shard_servers[server.index()];
        let is_there = self.is_running(Place::Server(server)) && shard_server.serves;
        if !is_there || told.lineage >= shard_server.lineage {
            return;
        }
        let Some(second) = self.standbys.get_mut(&(server, id)) else { return };
        let taken = second.standby.take(
            &self.plan,
            told.lineage,
            told.number,
            told.log_entry,
            told.floats,
            told.tables,
        );
        let is_fenced = matches!(taken, Err(Refused::Lineage { .. }));
        assert!(is_fenced, "the standby of {id} is told by lineage {} and answers {taken:?}", told.lineage);
        self.counts.add("late log entries refused", 1);
    }

    /// Handles a confirmation: the standby has applied every entry up to this number.
    pub(super) fn feed_confirmed(&mut self, server: ServerId, id: ShardId, stream: usize, number: u64) {
        let Some(local) = self.local_shard(server, id) else { return };
        if local.is_silent || local.line.as_ref().is_none_or(|line| line.stream != Some(stream)) {
            return;
        }
        let mut shown = Vec::new();
        local.gate.confirmed(number, &mut shown);
        for released in shown {
            let told = self.local_shard(server, id).and_then(|local| local.waiting.pop_front());
            self.release(server, id, told.expect("it waited"), released);
        }
        let Some(local) = self.local_shard(server, id) else { return };
        let lineage = local.lineage;
        if !local.gate.is_shut() {
            let mut effects = Vec::new();
            local.shard.all_logged(&mut effects);
            let history = self.history(lineage, id);
            let told = history.logged();
            history.replicate(effects.len(), false);
            self.act_on(server, id, told, effects);
            if let Some(local) = self.local_shard(server, id) {
                local.gate.shut();
            }
        } else if let Some(line) = &mut local.line
            && !line.is_reported
            && line.full.is_some_and(|full| full <= number)
        {
            line.is_reported = true;
            self.is_endangered &= !self.is_all_full();
            self.report(server, id, Report::Replicated);
        }
    }

    /// Handles the loss of a connection from a primary to its standby.
    pub(super) fn feed_lost(&mut self, server: ServerId, connection: usize) {
        let streams = self.net.connections[connection].streams.clone();
        let is_on = |line: &Line| line.stream.is_some_and(|stream| streams.contains(&stream));
        let shards: Vec<ShardId> = (0..self.config.shards()).map(ShardId).collect();
        for id in shards {
            let Some(local) = self.local_shard(server, id).filter(|h| h.line.as_ref().is_some_and(is_on))
            else {
                continue;
            };
            let lineage = local.lineage;
            if local.gate.is_shut() {
                local.is_silent = true;
                self.counts.add("standby lost", 1);
                self.report(server, id, Report::StandbyLost { why: "its connection is gone".into() });
                continue;
            }
            local.shard.end_replication();
            local.gate = Gate::default();
            if let Some(line) = &mut local.line {
                line.stream = None;
            }
            assert!(local.waiting.is_empty(), "nothing waits for a standby that has not all");
            self.counts.add("lost during refill", 1);
            let at = self.now + RETRY;
            self.queue.push(at, Happening::Dial { server, shard: id, lineage, is_done: false });
        }
    }

    /// A server's description of its copies when it joins.
    pub(super) fn copies_of(&self, server: ServerId) -> Vec<ReplicaInfo> {
        if !self.has_replicas() {
            return Vec::new();
        }
        let of_it = |of: &ServerId| *of == server;
        let mut copies = BTreeMap::new();
        for ((_, id), local) in self.local_shards.iter().filter(|((of, _), _)| of_it(of)) {
            copies.insert((*id, 0), copy(*id, local.lineage, true, &local.shard));
        }
        for ((_, id), second) in self.standbys.iter().filter(|((of, _), _)| of_it(of)) {
            if let Some(shard) = second.standby.full() {
                copies.insert((*id, 1), copy(*id, second.standby.lineage(), false, shard));
            }
        }
        copies.into_values().collect()
    }

    /// Ends a server's part in a lineage. It closes its connections, except some over which others send it
    /// entries.
    pub(super) fn end_life(&mut self, server: ServerId) {
        let place = Place::Server(server);
        for connection in self.connections_of(place) {
            let this = &self.net.connections[connection];
            let end = if this.client == place { UP } else { DOWN };
            let is_feed = this.streams.iter().any(|&s| matches!(self.net.streams[s].kind, Kind::Feed(_)));
            match is_feed && self.rng.below(2) == 0 {
                true if end == DOWN => {}
                true => self.close(connection, end, How::Silently),
                false => self.close(connection, end, How::ByWord),
            }
        }
    }
}

fn copy(
    shard: ShardId,
    lineage: Lineage,
    is_primary: bool,
    of: &windlass_ps_core::shard::Shard<Brought>,
) -> ReplicaInfo {
    let (state, concluded, closed) = (of.state(), of.is_concluded(), of.closed().to_vec());
    ReplicaInfo { shard, lineage, is_primary, state, concluded, closed }
}
