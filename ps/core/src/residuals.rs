//! Keeps the residuals that workers gave for checkpoints, and knows which of them are still valid.
//!
//! A residual belongs to one push of its client. After the client's next push only the worker knows the new
//! residual, and the old one would send values a second time. No residual is better than an old one. So it is
//! not used any more, and is dropped with the next checkpoint unless a worker renews it.
//!
//! The mode decides whose a residual is:
//!
//! - If clients stay with a worker, the residual is the client's, and goes to the worker that trains the
//!   client next.
//! - In fedavg with balanced client assignment each worker has its own residual of a client. Otherwise the
//!   result would depend on when checkpoints are taken.
//! - In fedbuff and fedasync a shard does not know which worker will train a client. So the residual goes
//!   back to the worker that gave it, also after a resume, by the worker's number.
//!
//! If several workers have trained a client in turn, only the last one's residual is the client's. So a shard
//! remembers which workers have pushed for a client, and takes the residual from no other.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use windlass_common::ids::{ClientId, Sequence, WorkerId};

/// The residual of one client on one shard: a value for each of the shard's, its slices end to end.
pub type Residual = Arc<Vec<f32>>;

/// All residuals on one shard, by the client and the worker that gave them.
pub type Residuals = BTreeMap<(ClientId, WorkerId), Residual>;

/// The first and the last of some pushes of one client.
#[derive(Clone, Copy, Debug)]
struct Span {
    first: Sequence,
    last: Sequence,
}

/// Pushes of one worker for a client, without another worker's between them.
#[derive(Clone, Copy, Debug)]
struct Stretch {
    worker: WorkerId,
    first: Sequence,
}

/// The residuals on one shard.
#[derive(Debug)]
pub(crate) struct ResidualTable {
    /// Whether each worker has its own residual of a client. Otherwise it is the client's, whichever worker
    /// gave it.
    is_by_worker: bool,
    residuals: Residuals,
    /// Pushes taken in since the last checkpoint was cut.
    since: BTreeMap<(ClientId, WorkerId), Span>,
    /// Pushes in the checkpoint that is being taken, of clients whose residuals have not been renewed for it.
    stale: BTreeMap<(ClientId, WorkerId), Span>,
    /// The workers that have pushed for each client in turn, from the last one before the last checkpoint on.
    /// Empty if each worker has its own residual.
    stretches: BTreeMap<ClientId, Vec<Stretch>>,
    /// The last of these workers before the checkpoint that is being taken. What another one has is older.
    newest: BTreeMap<ClientId, WorkerId>,
}

fn of(client: ClientId) -> RangeInclusive<(ClientId, WorkerId)> {
    (client, WorkerId(0))..=(client, WorkerId(u32::MAX))
}

impl ResidualTable {
    pub(crate) fn new(is_by_worker: bool, residuals: Residuals) -> Self {
        let (since, stale, stretches, newest) = Default::default();
        Self { is_by_worker, residuals, since, stale, stretches, newest }
    }

    /// Drops all residuals.
    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.is_by_worker, Residuals::new());
    }

    /// All residuals, for a checkpoint.
    pub(crate) fn image(&self) -> Residuals {
        self.residuals.clone()
    }

    /// Number of values in all residuals.
    pub(crate) fn values(&self) -> u64 {
        self.residuals.values().map(|residual| residual.len() as u64).sum()
    }

    /// Notes that a push has been taken in.
    pub(crate) fn taken(&mut self, client: ClientId, worker: WorkerId, sequence: Sequence) {
        let span = self.since.entry((client, worker)).or_insert(Span { first: sequence, last: sequence });
        span.last = sequence;
        if !self.is_by_worker {
            let stretches = self.stretches.entry(client).or_default();
            if stretches.last().is_none_or(|stretch| stretch.worker != worker) {
                stretches.push(Stretch { worker, first: sequence });
            }
        }
    }

    /// Notes that a push does not count after all, since its client is trained again.
    pub(crate) fn undone(&mut self, client: ClientId, worker: WorkerId, sequence: Sequence) {
        if self.since.get(&(client, worker)).is_some_and(|s| s.first == sequence) {
            self.since.remove(&(client, worker));
        }
        if let Some(stretches) = self.stretches.get_mut(&client) {
            stretches.retain(|stretch| (stretch.worker, stretch.first) != (worker, sequence));
        }
    }

    /// Notes that a checkpoint is cut. It holds each worker's pushes before the one that `next` names.
    pub(crate) fn cut(&mut self, next: impl Fn(WorkerId) -> Sequence) {
        self.newest.clear();
        for (&client, stretches) in &mut self.stretches {
            if let Some(newest) = stretches.iter().rposition(|stretch| stretch.first < next(stretch.worker)) {
                stretches.drain(..newest);
                self.newest.insert(client, stretches[0].worker);
            }
        }
        for ((client, worker), span) in std::mem::take(&mut self.since) {
            let next = next(worker);
            if span.first < next {
                self.stale.insert((client, worker), span);
            }
            if span.last >= next {
                let first = span.first.max(next);
                self.since.insert((client, worker), Span { first, ..span });
            }
        }
    }

    /// Renews a residual for that checkpoint. If another worker has pushed for the client later, this one is
    /// of no use.
    pub(crate) fn renew(&mut self, client: ClientId, worker: WorkerId, residual: Residual) {
        if self.is_by_worker {
            self.stale.remove(&(client, worker));
        } else if self.newest.get(&client).is_some_and(|newest| *newest != worker) {
            return;
        } else {
            self.stale.extract_if(of(client), |_, _| true).for_each(drop);
            self.residuals.extract_if(of(client), |_, _| true).for_each(drop);
        }
        self.residuals.insert((client, worker), residual);
    }

    /// Every worker has answered. Residuals that have not been renewed are lost.
    pub(crate) fn complete(&mut self) {
        for (client, worker) in std::mem::take(&mut self.stale).into_keys() {
            match self.is_by_worker {
                true => drop(self.residuals.remove(&(client, worker))),
                false => self.residuals.extract_if(of(client), |_, _| true).for_each(drop),
            }
        }
    }

    /// The checkpoint is given up. Residuals that were renewed for it stay valid.
    pub(crate) fn give_up(&mut self) {
        for (key, Span { first, last }) in std::mem::take(&mut self.stale) {
            let span = self.since.entry(key).or_insert(Span { first, last });
            span.first = first;
        }
    }

    /// The residual of a client, for an incarnation of a worker that goes on with its push `next`. `None` if
    /// the client has pushed since, unless those pushes are made again.
    pub(crate) fn find(&self, client: ClientId, worker: WorkerId, next: Sequence) -> Option<&Residual> {
        let still_holds = |whose: (ClientId, WorkerId)| {
            let is_made_again = whose.1 == worker && self.since.get(&whose).is_some_and(|s| s.first >= next);
            !self.stale.contains_key(&whose) && (is_made_again || !self.since.contains_key(&whose))
        };
        if self.is_by_worker {
            let whose = (client, worker);
            return self.residuals.get(&whose).filter(|_| still_holds(whose));
        }
        let pushed = self.stale.range(of(client)).chain(self.since.range(of(client)));
        let (_, residual) = self.residuals.range(of(client)).next()?;
        pushed.map(|(&whose, _)| whose).all(still_holds).then_some(residual)
    }

    /// The clients whose residuals a worker has given.
    pub(crate) fn given_by(&self, worker: WorkerId) -> impl Iterator<Item = ClientId> + '_ {
        self.residuals.keys().filter(move |(_, giver)| *giver == worker).map(|(client, _)| *client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const W: [WorkerId; 2] = [WorkerId(0), WorkerId(1)];
    const C: ClientId = ClientId(5);

    fn residual(value: f32) -> Residual {
        Arc::new(vec![value])
    }

    fn table(is_by_worker: bool) -> ResidualTable {
        ResidualTable::new(is_by_worker, BTreeMap::from([((C, W[0]), residual(1.0))]))
    }

    fn found(table: &ResidualTable, worker: WorkerId, next: u64) -> Option<f32> {
        table.find(C, worker, Sequence(next)).map(|residual| residual[0])
    }

    #[test]
    fn it_holds_until_its_client_pushes_again() {
        for is_by_worker in [true, false] {
            let mut table = table(is_by_worker);
            assert_eq!(found(&table, W[0], 3), Some(1.0));
            table.taken(C, W[0], Sequence(3));
            assert_eq!(found(&table, W[0], 4), None, "what push 3 has left out is not known");
            assert_eq!(found(&table, W[0], 3), Some(1.0), "push 3 is made again");
            table.undone(C, W[0], Sequence(3));
            assert_eq!(found(&table, W[0], 4), Some(1.0), "push 3 came to nothing");
        }
    }

    #[test]
    fn it_is_its_clients_or_its_workers() {
        assert_eq!(found(&table(true), W[1], 0), None);
        let mut table = table(false);
        assert_eq!(found(&table, W[1], 0), Some(1.0), "whoever trains the client has it");
        table.taken(C, W[1], Sequence(0));
        assert_eq!(found(&table, W[0], 3), None);
        table.cut(|_| Sequence(1));
        table.renew(C, W[1], residual(2.0));
        table.complete();
        assert_eq!(table.image(), BTreeMap::from([((C, W[1]), residual(2.0))]), "it is one");
        assert_eq!((found(&table, W[0], 3), table.given_by(W[1]).count()), (Some(2.0), 1));
    }

    #[test]
    fn of_a_client_that_has_moved_only_the_last_worker_gives() {
        for order in [[0, 1], [1, 0]] {
            let mut table = table(false);
            table.taken(C, W[0], Sequence(3));
            table.taken(C, W[1], Sequence(0));
            // This push comes after the checkpoint.
            table.taken(C, W[0], Sequence(4));
            table.cut(|worker| Sequence(if worker == W[0] { 4 } else { 1 }));
            for giver in order {
                table.renew(C, W[giver], residual(2.0 + giver as f32));
            }
            table.complete();
            assert_eq!(table.image(), BTreeMap::from([((C, W[1]), residual(3.0))]), "{order:?}");
            // No worker has pushed for the client since. What the first worker still has is older
            // nevertheless.
            table.undone(C, W[0], Sequence(4));
            table.cut(|_| Sequence(4));
            table.renew(C, W[0], residual(2.0));
            table.complete();
            assert_eq!(table.image(), BTreeMap::from([((C, W[1]), residual(3.0))]), "{order:?}");
            // The client moves back to the first worker.
            table.taken(C, W[0], Sequence(4));
            table.cut(|_| Sequence(5));
            table.renew(C, W[0], residual(2.5));
            table.complete();
            assert_eq!(table.image(), BTreeMap::from([((C, W[0]), residual(2.5))]), "{order:?}");
        }
        // The last worker is gone, and the residual with it.
        let mut table = table(false);
        table.taken(C, W[0], Sequence(3));
        table.taken(C, W[1], Sequence(0));
        table.cut(|_| Sequence(4));
        table.renew(C, W[0], residual(2.0));
        table.complete();
        assert_eq!(table.image(), BTreeMap::new());
    }

    #[test]
    fn a_checkpoint_has_what_was_given_for_it_and_what_still_holds() {
        let other = (ClientId(7), W[0]);
        let mut table = table(true);
        table.residuals.insert(other, residual(4.0));
        table.taken(C, W[0], Sequence(3));
        table.taken(C, W[0], Sequence(8));
        table.cut(|_| Sequence(8));
        assert_eq!(found(&table, W[0], 8), None, "it is yet to be given");
        table.renew(C, W[0], residual(2.0));
        assert_eq!(found(&table, W[0], 8), Some(2.0));
        assert_eq!(found(&table, W[0], 9), None, "push 8 is later than the checkpoint");
        table.complete();
        assert_eq!(table.image(), BTreeMap::from([((C, W[0]), residual(2.0)), (other, residual(4.0))]));
        // No worker renews a residual for the next checkpoint.
        table.cut(|_| Sequence(9));
        table.complete();
        assert_eq!(table.image(), BTreeMap::from([(other, residual(4.0))]));
    }

    #[test]
    fn a_checkpoint_that_comes_to_nothing_changes_nothing() {
        let mut table = table(true);
        table.taken(C, W[0], Sequence(3));
        table.cut(|_| Sequence(4));
        table.taken(C, W[0], Sequence(4));
        table.give_up();
        assert_eq!((found(&table, W[0], 5), found(&table, W[0], 4)), (None, None));
        assert_eq!(found(&table, W[0], 3), Some(1.0));
    }
}
