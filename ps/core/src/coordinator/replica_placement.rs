//! Decides the replica placement: which servers host the primary and the standby of each shard.
//!
//! When the run resumes in a new lineage, each joining server describes its replicas and their progress with
//! `ReplicaInfo`. A replica is up to date if it contains every update that its shard has made visible. In the
//! most recently placed lineage, this holds for the primary, and for the standby once it has fully synced.
//! The primary is chosen if it is available, and otherwise the standby is promoted. Other replicas from
//! earlier lineages are dropped.
//!
//! Every placement change starts a new lineage: a server is lost, rejoins or is drained, a standby is lost or
//! diverges from its primary, or server 0 restarts. Every worker must then reconnect and every server must
//! resync, but no case needs its own protocol.
//!
//! The coordinator does not persist the cohorts with which it closed steps. Each shard retains the last
//! `Close` command, and if no shard received a command, no process can have acted on it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use windlass_common::ids::{Incarnation, Lineage, ServerId, ShardId, Step};
use windlass_common::plan::Mode;
use windlass_common::records::LineagePlacement;
use windlass_common::wire::{
    Body, CohortEntry, InitialState, Phase, Reject, ReplicaStatus, Replicas, ShardCommand,
};

use super::checkpoints::RunState;
use super::progress::ProgressTracker;
use super::rounds::Rounds;
use super::stages::StageTracker;
use super::step_tracker::StepTracker;
use super::{Coordinator, Effect, RestorePoint, Server, TimedError};
use crate::shard::ShardState;
use crate::{SessionId, Time, comma_list};

/// During a failover, the run waits this many seconds for servers whose replicas it can do without.
pub const FAILOVER_JOIN_TIMEOUT_S: u64 = 1;
/// The number of seconds between attempts to save the shard placement.
pub const PLACEMENT_RETRY_S: u64 = 1;

/// A server's description of a shard replica that it holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaInfo {
    /// The shard.
    pub shard: ShardId,
    /// The lineage that the replica belongs to.
    pub lineage: Lineage,
    /// Whether the replica was the primary. Otherwise it was a fully synced standby.
    pub is_primary: bool,
    /// The replica's state, excluding its parameters.
    pub state: ShardState,
    /// Whether the coordinator had decided to open no further round.
    pub concluded: bool,
    /// The pushes with which the coordinator closed the step before the open one.
    pub closed: Vec<CohortEntry>,
}

/// Whether this server's replica is known to contain every update that its shard has made visible, given that
/// `placed` is the latest placement.
fn is_up_to_date(placed: &LineagePlacement, server: ServerId, copy: &ReplicaInfo) -> bool {
    if copy.lineage == placed.lineage {
        return true;
    }
    // An older replica is still valid if it was chosen for that lineage and its server was never notified.
    let placement = placed.placement.get(copy.shard.index());
    let from = placed.from.get(copy.shard.index()).copied().flatten();
    placement.is_some_and(|replicas| replicas.primary == server) && from == Some(copy.lineage)
}

/// The servers of each shard, and the state of their standbys.
#[derive(Debug, Default)]
pub(super) struct ReplicaPlacement {
    /// The primary and standby server of each shard. Empty until the placement has been decided.
    shards: Vec<Replicas>,
    /// The shards whose standby has a complete copy.
    synced: BTreeSet<ShardId>,
    /// The latest error of each standby that cannot be synced, with the time of its first error.
    standby_errors: BTreeMap<ShardId, TimedError>,
    /// The latest failure to save the placement.
    write_error: Option<TimedError>,
    /// The servers that have been drained, and are assigned no shards.
    drained: Vec<ServerId>,
    /// A request to drain a server, while the new placement is being saved.
    draining: Option<(SessionId, ServerId)>,
}

impl ReplicaPlacement {
    pub(super) fn shards(&self) -> &[Replicas] {
        &self.shards
    }

    pub(super) fn standby_errors(&self) -> impl Iterator<Item = (&ShardId, &TimedError)> {
        self.standby_errors.iter()
    }

    /// Why the placement could not be saved.
    pub(super) fn write_error(&self) -> Option<&str> {
        self.write_error.as_ref().map(|error| error.reason.as_str())
    }
}

impl Coordinator {
    /// Whether the replica placement has been decided.
    pub(super) fn is_placed(&self) -> bool {
        !self.placement.shards.is_empty()
    }

    /// Whether a server hosts no replicas, so that losing it loses no state. This is the case if it has been
    /// drained, or if the run has resumed without it.
    pub(super) fn has_no_shards(&self, server: ServerId) -> bool {
        let uses_server =
            |replicas: &Replicas| replicas.primary == server || replicas.standby == Some(server);
        self.plan.cluster.replicas > 0 && self.is_placed() && !self.placement.shards.iter().any(uses_server)
    }

    /// The server that hosts the primary of a shard.
    pub fn primary(&self, shard: ShardId) -> ServerId {
        match self.placement.shards.get(shard.index()) {
            Some(replicas) => replicas.primary,
            None => self.plan.cluster.server_of(shard),
        }
    }

    /// The control stream of a server.
    pub fn session_of(&self, server: ServerId) -> Option<SessionId> {
        self.servers.get(&server).map(|server| server.session)
    }

    pub(super) fn on_server_joined(
        &mut self,
        session: SessionId,
        server: ServerId,
        (address, copies): (String, Vec<ReplicaInfo>),
        out: &mut Vec<Effect>,
    ) {
        if self.has_ended() {
            return out.push(Effect::rejection(session, Reject::Ended));
        }
        let servers = self.plan.cluster.servers;
        if server.0 >= servers {
            let reason = Reject::UnknownServer { server: server.0, servers };
            return out.push(Effect::rejection(session, reason));
        }
        if let Some(first) = self.servers.get(&server) {
            // If the first process has died, and this one has its port, any message resets the old connection.
            out.push(Effect::Send { session: first.session, body: Body::Alive });
            let reason = Reject::DuplicateServer { server, address: first.address.clone() };
            return out.push(Effect::rejection(session, reason));
        }
        if self.is_placed() && self.placement.drained.contains(&server) {
            self.servers.insert(server, Server { session, address, copies });
            self.welcome_non_worker(session, out);
            return;
        }
        if self.is_placed() {
            // The run has already resumed without this server.
            self.recover_or_fail(format!("{server} was lost, and has restarted at {address}"), out);
            return;
        }
        self.servers.insert(server, Server { session, address, copies });
        if self.plan.cluster.replicas == 0 {
            self.welcome_non_worker(session, out);
        }
        self.place_if_possible(self.now, out);
    }

    /// Decides the replica placement once all required servers have joined.
    pub(super) fn place_if_possible(&mut self, now: Time, out: &mut Vec<Effect>) {
        let is_backing_off = |error: &TimedError| now < error.at.plus_seconds(PLACEMENT_RETRY_S);
        if self.is_placed()
            || self.has_ended()
            || self.placement.write_error.as_ref().is_some_and(is_backing_off)
        {
            return;
        }
        let has_all_servers = self.servers.len() == self.plan.cluster.servers as usize;
        let previous = self.restore.as_ref().and_then(|restore| restore.previous_placement.as_ref());
        let placed = match previous {
            Some(previous)
                if has_all_servers
                    || now >= self.startup.started_at().plus_seconds(FAILOVER_JOIN_TIMEOUT_S) =>
            {
                self.placement_from_replicas(previous, has_all_servers)
            }
            None if has_all_servers => {
                let placement = self.plan.cluster.replica_placement();
                let (lineage, from) = (self.lineage, vec![None; placement.len()]);
                Ok(Some(LineagePlacement { lineage, placement, from, drained: Vec::new() }))
            }
            _ => Ok(None),
        };
        match placed {
            Ok(None) => {}
            // Without standbys, every process can derive the placement from the plan, so it need not be
            // saved.
            Ok(Some(placed)) if self.plan.cluster.replicas == 0 => {
                self.on_placement_saved(now, Ok(placed), out)
            }
            Ok(Some(placed)) => out.push(Effect::SavePlacement(placed)),
            Err(reason) => self.recover_or_fail(reason, out),
        }
    }

    /// Computes the placement for resuming from the servers' replicas. Returns `None` if a replica is missing
    /// and a server that holds it may still join.
    fn placement_from_replicas(
        &self,
        previous: &LineagePlacement,
        has_all_servers: bool,
    ) -> Result<Option<LineagePlacement>, String> {
        let mut chosen = BTreeMap::<ShardId, (ServerId, &ReplicaInfo)>::new();
        for (&server, copy) in self.servers.iter().flat_map(|(id, s)| s.copies.iter().map(move |c| (id, c))) {
            // Every up-to-date replica contains all visible updates, but the primary may contain more.
            let rank = |server, copy: &ReplicaInfo| {
                (copy.lineage, !previous.drained.contains(&server), copy.is_primary)
            };
            let is_better =
                chosen.get(&copy.shard).is_none_or(|&(at, other)| rank(at, other) < rank(server, copy));
            if is_up_to_date(previous, server, copy) && is_better {
                chosen.insert(copy.shard, (server, copy));
            }
        }
        let shards = self.plan.cluster.shards();
        let lacking = comma_list((0..shards).map(ShardId).filter(|s| !chosen.contains_key(s)));
        if !lacking.is_empty() {
            let reason = format!("no server has a complete copy of {lacking}");
            return if has_all_servers { Err(reason) } else { Ok(None) };
        }
        let open = chosen.values().map(|(_, copy)| copy.state.open).max().unwrap_or_default();
        let is_one_behind = |copy: &ReplicaInfo| copy.state.open == open || copy.state.open.next() == open;
        if !chosen.values().all(|(_, copy)| is_one_behind(copy)) {
            return Err("the copies of the shards are too many steps apart".into());
        }
        let placement =
            self.placement_for(chosen.values().map(|(server, _)| *server).collect(), &previous.drained);
        let from = chosen.values().map(|(_, copy)| Some(copy.lineage)).collect();
        Ok(Some(LineagePlacement {
            lineage: self.lineage,
            placement,
            from,
            drained: previous.drained.clone(),
        }))
    }

    /// The connected servers that may get shards.
    fn eligible_servers<'a>(&'a self, drained: &'a [ServerId]) -> impl Iterator<Item = ServerId> + 'a {
        let servers = self.servers.keys().copied();
        servers.filter(|server| self.plan.cluster.may_own_shards(*server) && !drained.contains(server))
    }

    /// Pairs each primary with a standby on the next eligible server, wrapping around after the last.
    fn placement_for(&self, primaries: Vec<ServerId>, drained: &[ServerId]) -> Vec<Replicas> {
        let eligible = Vec::from_iter(self.eligible_servers(drained));
        let replicas = |primary| {
            let after = eligible.iter().find(|server| **server > primary);
            let standby = after.or(eligible.first()).copied().filter(|server| *server != primary);
            Replicas { primary, standby }
        };
        primaries.into_iter().map(replicas).collect()
    }

    /// Handles the outcome of saving the placement. After a failure, the placement is not announced: the save
    /// is retried, or the drain request that caused it is rejected.
    pub(super) fn on_placement_saved(
        &mut self,
        now: Time,
        placed: Result<LineagePlacement, String>,
        out: &mut Vec<Effect>,
    ) {
        if self.has_ended() {
            return;
        }
        match (placed, self.placement.draining.take()) {
            (Ok(placed), None) => self.apply_placement(now, placed, out),
            (Err(reason), None) => self.placement.write_error = Some(TimedError { at: now, reason }),
            (Ok(placed), Some((_, server))) => {
                self.placement.drained = placed.drained;
                if !self.has_no_shards(server) {
                    self.recover_or_fail(format!("{server} is drained"), out);
                }
            }
            (Err(reason), Some((session, server))) => {
                out.push(Effect::rejection(session, Reject::CannotDrain { server, reason }));
            }
        }
    }

    /// Adopts a placement, and announces it to the connected processes.
    fn apply_placement(&mut self, now: Time, placed: LineagePlacement, out: &mut Vec<Effect>) {
        let copies = self.selected_replicas(&placed);
        (self.placement.shards, self.placement.drained) = (placed.placement, placed.drained);
        self.placement.write_error = None;
        let open = copies.iter().map(|copy| copy.state.open).max().unwrap_or_default();
        if !copies.is_empty() {
            self.restore_from(now, &copies, open);
        }
        if self.plan.cluster.replicas > 0 {
            self.servers.values().for_each(|server| self.welcome_non_worker(server.session, out));
        }
        // If a step was closed on only some shards, close it on the others too.
        if self.rounds.is_some()
            && let Some(ahead) = copies.iter().find(|copy| copy.state.open == open)
        {
            for behind in copies.iter().filter(|copy| copy.state.open < open) {
                let (step, cohort) = (behind.state.open, ahead.closed.clone());
                out.push(Effect::Command {
                    shard: behind.shard,
                    command: ShardCommand::Close { step, cohort },
                });
            }
        }
        self.broadcast_membership(&[], out);
        self.welcome_waiting_observers(out);
    }

    /// The replicas from which the primaries resume. Empty unless this is a failover.
    fn selected_replicas(&self, placed: &LineagePlacement) -> Vec<ReplicaInfo> {
        let chosen = (0..).map(ShardId).zip(placed.placement.iter().zip(&placed.from));
        let copy = |(shard, (replicas, from)): (ShardId, (&Replicas, &Option<Lineage>))| {
            let copies = &self.servers.get(&replicas.primary)?.copies;
            copies.iter().find(|copy| copy.shard == shard && Some(copy.lineage) == *from).cloned()
        };
        chosen.filter_map(copy).collect()
    }

    fn restore_from(&mut self, now: Time, copies: &[ReplicaInfo], open: Step) {
        let Some(previous) = self.restore.take() else { return };
        let states: Vec<ShardState> = copies.iter().map(|copy| copy.state.clone()).collect();
        let is_round = self.rounds.is_some();
        let state = RunState {
            open: if is_round { open } else { Step(0) },
            rounds: if is_round { open.0 } else { 0 },
            concluded: copies.iter().any(|copy| copy.concluded),
            ..previous.state.clone()
        };
        let restore = RestorePoint {
            checkpoint: previous.checkpoint,
            saved_at_us: previous.saved_at_us,
            previous_placement: previous.previous_placement,
            ..RestorePoint::new(0, state, &states, previous.next_checkpoint)
        };
        let state = &restore.state;
        let is_elastic = self.is_elastic();
        for (id, worker) in &mut self.workers {
            let last = state.incarnations.get(id).copied().unwrap_or_default();
            // A worker that has joined in the meantime needs an incarnation that no replica has seen.
            let incarnation_min = if worker.pending_admission.is_some() { last.next() } else { last };
            worker.incarnation = worker.incarnation.max(incarnation_min);
            if is_elastic && !worker.is_active() && last > Incarnation(0) {
                // This worker may have been lost together with the server, after a push that reached only
                // some shards. Its pushes are settled like those of any departed worker.
                worker.fence();
            }
        }
        self.step_tracker = StepTracker::new(&self.plan, state.open);
        if let Mode::Fedavg(fedavg) = &self.plan.mode {
            self.rounds = Some(Rounds::new(&self.plan, fedavg, state.rounds, state.concluded));
        }
        self.progress = ProgressTracker::restored(state.examples, state.steps);
        self.checkpoints.after_failover(&self.plan, &restore, now);
        self.stages = StageTracker::new(&self.plan, restore.stage);
        self.restore = Some(restore);
    }

    /// The state from which the shards start. The shell fills in how much of each shard's history is already
    /// in the run's log.
    pub fn initial_state(&self) -> InitialState {
        match &self.restore {
            Some(RestorePoint { previous_placement: Some(_), .. }) => {
                InitialState::Copies { logged: Vec::new() }
            }
            Some(RestorePoint { checkpoint: Some(number), .. }) => InitialState::Checkpoint(*number),
            _ => InitialState::Fresh,
        }
    }

    /// The addresses of all servers, in order. The address of a server that is not connected is empty.
    pub fn addresses(&self) -> Vec<String> {
        let address = |id| self.servers.get(&ServerId(id)).map(|s| s.address.clone()).unwrap_or_default();
        (0..self.plan.cluster.servers).map(address).collect()
    }

    /// Drains a server: the run fails over to the standbys of its shards, and the server is never assigned
    /// shards again.
    pub(super) fn drain(&mut self, session: SessionId, server: ServerId, out: &mut Vec<Effect>) {
        if !self.observers.contains(&session) {
            return;
        }
        let shards = (0..).map(ShardId).zip(&self.placement.shards);
        let unsynced = shards
            .filter(|(_, replicas)| replicas.primary == server)
            .find(|(s, _)| !self.placement.synced.contains(s));
        let others = self.eligible_servers(&self.placement.drained).filter(|other| *other != server).count();
        let reason = if self.plan.cluster.replicas == 0 {
            "its shards have no standbys; hint: start the run with `--replicas 1`".into()
        } else if server == ServerId(0) {
            "it runs the coordinator".into()
        } else if self.phase != Phase::Training || others == 0 {
            "no other server can take over its shards".into()
        } else if let Some((shard, _)) = unsynced {
            format!("the standby of {shard} is still syncing; hint: try again in a moment")
        } else {
            String::new()
        };
        if !reason.is_empty() {
            return out.push(Effect::rejection(session, Reject::CannotDrain { server, reason }));
        }
        let (lineage, placement, mut drained) =
            (self.lineage, self.placement.shards.clone(), self.placement.drained.clone());
        if !drained.contains(&server) {
            drained.push(server);
        }
        self.placement.draining = Some((session, server));
        out.push(Effect::SavePlacement(LineagePlacement {
            lineage,
            from: vec![None; placement.len()],
            placement,
            drained,
        }));
    }

    /// The servers and sync status of each shard. Empty if the run has no standbys.
    pub(super) fn replica_statuses(&self) -> Vec<ReplicaStatus> {
        if self.plan.cluster.replicas == 0 {
            return Vec::new();
        }
        let shards = (0..).map(ShardId).zip(&self.placement.shards);
        shards
            .map(|(shard, &Replicas { primary, standby })| {
                let is_full = self.placement.synced.contains(&shard);
                ReplicaStatus { shard, primary, standby, is_full }
            })
            .collect()
    }

    pub(super) fn on_standby_lost(&mut self, shard: ShardId, reason: &str, out: &mut Vec<Effect>) {
        let standby = self.placement.shards.get(shard.index()).and_then(|replicas| replicas.standby);
        let location = standby.map_or_else(String::new, |server| format!(" on {server}"));
        self.recover_or_fail(format!("the standby of {shard}{location} is lost: {reason}"), out);
    }

    /// Records that a shard's standby could not be synced.
    pub(super) fn on_standby_sync_failed(&mut self, now: Time, shard: ShardId, reason: String) {
        let at = self.placement.standby_errors.get(&shard).map_or(now, |error| error.at);
        self.placement.standby_errors.insert(shard, TimedError { at, reason });
    }

    /// Records that a shard's standby is fully synced.
    pub(super) fn on_standby_synced(&mut self, shard: ShardId, out: &mut Vec<Effect>) {
        self.placement.standby_errors.remove(&shard);
        if self.placement.synced.insert(shard) {
            let standby = self.placement.shards.get(shard.index()).and_then(|replicas| replicas.standby);
            out.push(Effect::StandbySynced { shard, standby: standby.unwrap_or_default() });
        }
    }
}

#[cfg(test)]
mod tests;
