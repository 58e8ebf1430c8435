//! Lets a run go on from the copies on servers, and checks that nothing is lost by that.

use windlass_common::ids::{Lineage, ServerId, ShardId, Step};
use windlass_common::plan::Mode;
use windlass_common::wire::{Begins, Order, Record, Replicas};
use windlass_ps_core::coordinator::{Effect as Decision, Event, Placed};
use windlass_ps_core::shard::Image;

use super::World;
use super::local_shards::LocalShard;
use super::network::Place;
use super::restore::Era;
use crate::cluster::{Kept, Source};

/// Ticks after which the log of the run is synced, and shards are told how many of their records it has.
const LOGGED_EVERY: u64 = 10;

/// What the coordinator's process has written down of a run with standbys.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// The last replica placement, unless the run has gone back to a checkpoint since.
    pub(super) placed: Option<Placed>,
    /// The records of each shard since the run last went back; none for those that the checkpoint holds.
    pub(super) records: Vec<Vec<Option<Record>>>,
    /// The number of records that survive a crash of the machine.
    pub(super) safe: Vec<usize>,
    ticks: u64,
}

impl Written {
    pub(super) fn new(shards: u32) -> Self {
        let (records, safe) = (vec![Vec::new(); shards as usize], vec![0; shards as usize]);
        Self { records, safe, ..Self::default() }
    }

    /// The run goes back: no record above this counts any more. A checkpoint that was seen late may be of
    /// another history than those records.
    pub(super) fn go_back(&mut self, images: Option<&[Image]>) {
        self.placed = None;
        for (id, records) in self.records.iter_mut().enumerate() {
            *records = vec![None; images.map_or(0, |images| images[id].state.pushes as usize)];
            self.safe[id] = records.len();
        }
    }

    /// Syncs the log, so that its records survive.
    fn make_safe(&mut self) {
        self.safe = self.records.iter().map(Vec::len).collect();
    }

    /// Handles a crash of the machine.
    pub(super) fn crashed(&mut self) {
        for (records, safe) in self.records.iter_mut().zip(&self.safe) {
            records.truncate(*safe);
        }
    }

    /// Appends the records of a shard that the log does not have. No record may be missing, and one that
    /// comes again must be the same.
    pub(super) fn take(&mut self, shard: ShardId, records: Vec<Record>) -> Vec<Record> {
        let log = &mut self.records[shard.index()];
        let before = log.len();
        for record in records {
            let at = record.number as usize;
            assert!(at <= log.len() + 1, "the log of {shard} ends with {}, and {record:?} comes", log.len());
            match at.checked_sub(1).and_then(|at| log.get(at)) {
                Some(known) => assert_eq!(*known, Some(record), "the log of {shard} has another record {at}"),
                None => log.push(Some(record)),
            }
        }
        log[before..].iter().copied().flatten().collect()
    }
}

impl World<'_> {
    /// Notes that a shard has shown what it did. The standby had been sent `told` entries before.
    pub(super) fn seen(&mut self, lineage: Lineage, id: ShardId, told: u64) {
        let era = self.eras.get_mut(&lineage).expect("every lineage has a history");
        let seen = &mut era.seen[id.index()];
        *seen = (*seen).max(Some(told));
        if let Some(promoted) = era.promoted[id.index()] {
            assert!(
                told <= promoted,
                "{id} shows in lineage {lineage} what it has done after it was told {promoted}, where its copy was promoted"
            );
            self.counts.add("shown by the deposed", 1);
        }
    }

    /// Writes down a replica placement, and checks that the copies that the run goes on from hold all that
    /// was shown.
    pub(super) fn placed(&mut self, placed: Placed) {
        if let Err(why) = self.store.decide(self.now) {
            self.counts.add("placement not written", 1);
            self.coordinate(Event::Placed(Err(why)));
            return;
        }
        let lineage = self.lineage;
        assert_eq!(placed.lineage, lineage, "placement are those of the lineage that begins");
        self.log.note(self.now, || format!("placed: {:?}, from {:?}", placed.placement, placed.from));
        if placed.from.iter().any(Option::is_some) {
            self.go_on_with_copies(&placed);
        }
        // The shards are about to be told which records they need not report again.
        self.written.make_safe();
        self.written.placed = Some(placed.clone());
        self.era().is_begun = true;
        self.coordinate(Event::Placed(Ok(placed)));
    }

    fn go_on_with_copies(&mut self, placed: &Placed) {
        let last = self.written.placed.as_ref().expect("copies are of a lineage that was placed").lineage;
        let mut era = Era::new(self.config.shards());
        let (mut open, mut promotions) = (Step(0), 0);
        for (at, replicas) in placed.placement.iter().enumerate() {
            let (id, server) = (ShardId(at as u32), replicas.primary);
            let from = placed.from[at].expect("all shards are gone on with");
            let local = self.local_shards.get(&(server, id)).filter(|local| local.lineage == from);
            let second = self.standbys.get(&(server, id)).filter(|second| second.standby.lineage() == from);
            let (state, told) = match (local, second) {
                (Some(local), _) => (local.shard.state(), None),
                (None, Some(second)) => {
                    let shard = second.standby.full();
                    let shard = shard.unwrap_or_else(|| {
                        panic!("the copy of {id} on {server} that is promoted has not all")
                    });
                    (shard.state(), Some(second.count))
                }
                // The copy is gone since its server joined.
                (None, None) => match self.ghosts.get(&(server, id, from)) {
                    Some(ghost) => ghost.clone(),
                    None => panic!("{server} never had a copy of {id} of lineage {from}"),
                },
            };
            open = open.max(state.open);
            let before = self.eras.get_mut(&from).expect("every lineage has a history");
            if let Some(told) = told {
                promotions += 1;
                let is_there = |((of, its), local): (&(ServerId, ShardId), &LocalShard)| {
                    *its == id && local.lineage == from && self.coordinator.session_of(*of).is_some()
                };
                let is_needed = !self.local_shards.iter().any(is_there);
                assert!(
                    is_needed || from < last,
                    "the standby of {id} on {server} is promoted, and its primary is there"
                );
                let seen = before.seen[at].unwrap_or(0);
                assert!(
                    seen <= told,
                    "{id}: the copy on {server} has done what it was told up to {told}, and what came after {seen} was seen"
                );
                before.promoted[at] = Some(told);
            }
            era.histories[at] = before.histories[at].done_by_copy(told);
            for (key, pushed) in &before.gradients {
                era.gradients.entry(*key).or_insert_with(|| pushed.clone());
            }
            // In no lineage since then may the shard have shown anything.
            let since =
                self.eras.range(from.next()..).filter(|(lineage, era)| **lineage <= last && era.is_begun);
            for (lineage, era) in since {
                let is_unseen = era.seen[at].is_none();
                assert!(is_unseen, "{id} goes on from lineage {from}, and lineage {lineage} has shown more");
            }
            let told_of: Vec<Record> =
                era.histories[at].records().filter(|r| r.number > 0).copied().collect();
            let logged = &self.written.records[at];
            let is_same = |(at, known): (usize, &Option<Record>)| {
                known.is_none_or(|known| told_of.get(at) == Some(&known))
            };
            let is_done = logged.iter().enumerate().all(is_same);
            assert!(is_done, "the log of {id} has what its copy has not done");
        }
        let before = &self.eras[&last];
        if matches!(self.plan.mode, Mode::Fedavg(_)) {
            let closed = (open.0 as usize).min(before.closed.len());
            era.opened = before.opened[..closed.min(before.opened.len())].to_vec();
            era.closed = before.closed[..closed].to_vec();
            assert_eq!(closed as u64, open.0, "copies have closed a round that the coordinator did not");
            era.terms = before.terms.iter().filter(|(at, _)| *at <= closed).cloned().collect();
        }
        self.counts.add("promotions", promotions);
        self.counts.add("gone on with copies", 1);
        self.eras.insert(self.lineage, era);
    }

    /// Makes the shards that this server is now the primary of.
    pub(super) fn take_up_placement(
        &mut self,
        server: ServerId,
        lineage: Lineage,
        (placement, begins): (&[Replicas], &Begins),
        images: Option<Vec<Image>>,
    ) {
        let mut again = Vec::new();
        if let Begins::Copies { logged } = begins {
            let (mut firsts, mut seconds) =
                (std::mem::take(&mut self.local_shards), std::mem::take(&mut self.standbys));
            for (id, _) in
                (0..).map(ShardId).zip(placement).filter(|(_, replicas)| replicas.primary == server)
            {
                let (shard, source) = match (firsts.remove(&(server, id)), seconds.remove(&(server, id))) {
                    (Some(local), _) => (Some(local.shard), Source::Primary),
                    (None, Some(second)) => (second.standby.into_full(), Source::Standby),
                    (None, None) => (None, Source::Standby),
                };
                let shard =
                    shard.unwrap_or_else(|| panic!("{server} has not the copy of {id} that it goes on with"));
                let mut effects = Vec::new();
                let shard = shard.into_lineage(lineage, logged[id.index()], &mut effects);
                again.push((id, shard, source, effects));
            }
            (self.local_shards, self.standbys) = (firsts, seconds);
            self.drop_shards(server);
            self.shard_servers[server.index()].lineage = lineage;
        } else {
            self.make_shards(server, lineage, images);
        }
        self.shard_servers[server.index()].serves = true;
        let copies: Vec<_> = again
            .into_iter()
            .map(|(id, shard, source, effects)| {
                let kept = Kept::of((lineage, 0), &shard.image());
                let era = self.eras.get_mut(&lineage).expect("a lineage has a history");
                era.histories[id.index()].go_on(kept, source);
                self.local_shards.insert((server, id), LocalShard::new(shard, lineage, None));
                (id, effects)
            })
            .collect();
        for (id, effects) in copies {
            self.act_on(server, id, 0, effects);
        }
        self.take_placement(server, lineage, placement);
    }

    /// Notes that a server's process is about to end. That loses nothing if every standby is complete.
    pub(super) fn is_endangered_by_an_end(&mut self) {
        if self.has_replicas() && self.over_at.is_none() && !self.is_all_full() {
            self.is_endangered = true;
            self.counts.add("kills during refill", 1);
        }
    }

    /// Whether each shard has two complete copies.
    pub(super) fn is_all_full(&self) -> bool {
        let is_full = |id: ShardId| {
            self.local_shards.iter().any(|((server, its), local)| {
                let serves =
                    self.shard_servers[server.index()].serves && self.is_running(Place::Server(*server));
                let copy = local.line.as_ref().and_then(|line| self.standbys.get(&(line.to, id)));
                let has_copy = copy.is_some_and(|second| second.standby.full().is_some());
                *its == id && local.lineage == self.lineage && serves && local.is_full() && has_copy
            })
        };
        (0..self.config.shards()).map(ShardId).all(is_full)
    }

    /// Gives up the copies. That may happen only if a process has ended before every standby was complete.
    pub(super) fn gives_copies_up(&mut self, why: &str) {
        if self.written.placed.is_none() {
            return;
        }
        self.counts.add("copies given up", 1);
        // A round that is closed with no push is closed before all shards have heard of the one before.
        let is_apart = why.contains("too many steps apart");
        assert!(self.is_endangered || is_apart, "copies are given up, and nothing was lost: {why}");
    }

    /// The number of records of each shard in the log.
    pub(super) fn logged(&self) -> Vec<u64> {
        self.written.records.iter().map(|records| records.len() as u64).collect()
    }

    /// Syncs the log if that is due, and tells the shards which records they may forget.
    pub(super) fn tell_logged_if_due(&mut self) {
        self.written.ticks += 1;
        let is_placed = self.written.placed.as_ref().is_some_and(|placed| placed.lineage == self.lineage);
        if !self.written.ticks.is_multiple_of(LOGGED_EVERY) || !is_placed || self.stop.is_some() {
            return;
        }
        self.written.make_safe();
        for (id, records) in (0..).map(ShardId).zip(self.logged()) {
            self.act(Decision::Order { shard: id, order: Order::Logged { records } });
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
    fn records_of_another_history_are_none_of_the_checkpoint_that_a_run_goes_back_to() {
        let record = |number| Record {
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
        let mut written = Written::new(1);
        written.take(ShardId(0), vec![record(1), record(2), record(3)]);
        let checkpoint =
            Image { state: ShardState { pushes: 2, ..ShardState::default() }, ..Image::default() };
        written.go_back(Some(&[checkpoint]));
        assert_eq!(written.records, [[None, None]]);
        written.take(ShardId(0), vec![record(3)]);
        assert_eq!(written.records, [[None, None, Some(record(3))]]);
    }
}
