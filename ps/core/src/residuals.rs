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
struct SequenceRange {
    first: Sequence,
    last: Sequence,
}

/// Pushes of one worker for a client, without another worker's between them.
#[derive(Clone, Copy, Debug)]
struct WorkerTurn {
    worker: WorkerId,
    first: Sequence,
}

/// The residuals on one shard.
#[derive(Debug)]
pub(crate) struct ResidualTable {
    /// Whether each worker has its own residual of a client. Otherwise it is the client's, whichever worker
    /// gave it.
    is_per_worker: bool,
    residuals: Residuals,
    /// Pushes taken in since the last checkpoint was cut.
    pushes_since_cut: BTreeMap<(ClientId, WorkerId), SequenceRange>,
    /// Pushes in the checkpoint that is being taken, of clients whose residuals have not been renewed for it.
    awaiting_update: BTreeMap<(ClientId, WorkerId), SequenceRange>,
    /// The workers that have pushed for each client in turn, from the last one before the last checkpoint on.
    /// Empty if each worker has its own residual.
    worker_turns: BTreeMap<ClientId, Vec<WorkerTurn>>,
    /// The last of these workers before the checkpoint that is being taken. What another one has is older.
    latest_worker: BTreeMap<ClientId, WorkerId>,
}

fn client_key_range(client: ClientId) -> RangeInclusive<(ClientId, WorkerId)> {
    (client, WorkerId(0))..=(client, WorkerId(u32::MAX))
}

impl ResidualTable {
    pub(crate) fn new(is_per_worker: bool, residuals: Residuals) -> Self {
        let (pushes_since_cut, awaiting_update, worker_turns, latest_worker) = Default::default();
        Self { is_per_worker, residuals, pushes_since_cut, awaiting_update, worker_turns, latest_worker }
    }

    /// Drops all residuals.
    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.is_per_worker, Residuals::new());
    }

    /// All residuals, for a checkpoint.
    pub(crate) fn snapshot(&self) -> Residuals {
        self.residuals.clone()
    }

    /// Number of values in all residuals.
    pub(crate) fn element_count(&self) -> u64 {
        self.residuals.values().map(|residual| residual.len() as u64).sum()
    }

    /// Notes that a push has been taken in.
    pub(crate) fn record_push(&mut self, client: ClientId, worker: WorkerId, sequence: Sequence) {
        let span = self
            .pushes_since_cut
            .entry((client, worker))
            .or_insert(SequenceRange { first: sequence, last: sequence });
        span.last = sequence;
        if !self.is_per_worker {
            let turns = self.worker_turns.entry(client).or_default();
            if turns.last().is_none_or(|turn| turn.worker != worker) {
                turns.push(WorkerTurn { worker, first: sequence });
            }
        }
    }

    /// Notes that a push does not count after all, since its client is trained again.
    pub(crate) fn undo_push(&mut self, client: ClientId, worker: WorkerId, sequence: Sequence) {
        if self.pushes_since_cut.get(&(client, worker)).is_some_and(|s| s.first == sequence) {
            self.pushes_since_cut.remove(&(client, worker));
        }
        if let Some(turns) = self.worker_turns.get_mut(&client) {
            turns.retain(|turn| (turn.worker, turn.first) != (worker, sequence));
        }
    }

    /// Notes that a checkpoint is cut. It holds each worker's pushes before the one that `next` names.
    pub(crate) fn begin_checkpoint(&mut self, next: impl Fn(WorkerId) -> Sequence) {
        self.latest_worker.clear();
        for (&client, turns) in &mut self.worker_turns {
            if let Some(latest) = turns.iter().rposition(|turn| turn.first < next(turn.worker)) {
                turns.drain(..latest);
                self.latest_worker.insert(client, turns[0].worker);
            }
        }
        for ((client, worker), span) in std::mem::take(&mut self.pushes_since_cut) {
            let next = next(worker);
            if span.first < next {
                self.awaiting_update.insert((client, worker), span);
            }
            if span.last >= next {
                let first = span.first.max(next);
                self.pushes_since_cut.insert((client, worker), SequenceRange { first, ..span });
            }
        }
    }

    /// Renews a residual for that checkpoint. If another worker has pushed for the client later, this one is
    /// of no use.
    pub(crate) fn update(&mut self, client: ClientId, worker: WorkerId, residual: Residual) {
        if self.is_per_worker {
            self.awaiting_update.remove(&(client, worker));
        } else if self.latest_worker.get(&client).is_some_and(|latest| *latest != worker) {
            return;
        } else {
            self.awaiting_update.extract_if(client_key_range(client), |_, _| true).for_each(drop);
            self.residuals.extract_if(client_key_range(client), |_, _| true).for_each(drop);
        }
        self.residuals.insert((client, worker), residual);
    }

    /// Every worker has answered. Residuals that have not been renewed are lost.
    pub(crate) fn complete_checkpoint(&mut self) {
        for (client, worker) in std::mem::take(&mut self.awaiting_update).into_keys() {
            match self.is_per_worker {
                true => drop(self.residuals.remove(&(client, worker))),
                false => self.residuals.extract_if(client_key_range(client), |_, _| true).for_each(drop),
            }
        }
    }

    /// The checkpoint is given up. Residuals that were renewed for it stay valid.
    pub(crate) fn abort_checkpoint(&mut self) {
        for (key, SequenceRange { first, last }) in std::mem::take(&mut self.awaiting_update) {
            let span = self.pushes_since_cut.entry(key).or_insert(SequenceRange { first, last });
            span.first = first;
        }
    }

    /// The residual of a client, for an incarnation of a worker that goes on with its push `next`. `None` if
    /// the client has pushed since, unless those pushes are made again.
    pub(crate) fn find(&self, client: ClientId, worker: WorkerId, next: Sequence) -> Option<&Residual> {
        let is_valid = |key: (ClientId, WorkerId)| {
            let is_recomputed =
                key.1 == worker && self.pushes_since_cut.get(&key).is_some_and(|s| s.first >= next);
            !self.awaiting_update.contains_key(&key)
                && (is_recomputed || !self.pushes_since_cut.contains_key(&key))
        };
        if self.is_per_worker {
            let key = (client, worker);
            return self.residuals.get(&key).filter(|_| is_valid(key));
        }
        let pushed = self
            .awaiting_update
            .range(client_key_range(client))
            .chain(self.pushes_since_cut.range(client_key_range(client)));
        let (_, residual) = self.residuals.range(client_key_range(client)).next()?;
        pushed.map(|(&key, _)| key).all(is_valid).then_some(residual)
    }

    /// The clients whose residuals a worker has given.
    pub(crate) fn clients_of(&self, worker: WorkerId) -> impl Iterator<Item = ClientId> + '_ {
        self.residuals.keys().filter(move |(_, sender)| *sender == worker).map(|(client, _)| *client)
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
    fn residual_is_valid_until_its_client_pushes_again() {
        for is_by_worker in [true, false] {
            let mut table = table(is_by_worker);
            assert_eq!(found(&table, W[0], 3), Some(1.0));
            table.record_push(C, W[0], Sequence(3));
            assert_eq!(found(&table, W[0], 4), None, "what push 3 has left out is not known");
            assert_eq!(found(&table, W[0], 3), Some(1.0), "push 3 is made again");
            table.undo_push(C, W[0], Sequence(3));
            assert_eq!(found(&table, W[0], 4), Some(1.0), "push 3 came to nothing");
        }
    }

    #[test]
    fn residual_belongs_to_client_or_worker() {
        assert_eq!(found(&table(true), W[1], 0), None);
        let mut table = table(false);
        assert_eq!(found(&table, W[1], 0), Some(1.0), "whoever trains the client has it");
        table.record_push(C, W[1], Sequence(0));
        assert_eq!(found(&table, W[0], 3), None);
        table.begin_checkpoint(|_| Sequence(1));
        table.update(C, W[1], residual(2.0));
        table.complete_checkpoint();
        assert_eq!(table.snapshot(), BTreeMap::from([((C, W[1]), residual(2.0))]), "it is one");
        assert_eq!((found(&table, W[0], 3), table.clients_of(W[1]).count()), (Some(2.0), 1));
    }

    #[test]
    fn only_latest_worker_updates_residual_of_moved_client() {
        for order in [[0, 1], [1, 0]] {
            let mut table = table(false);
            table.record_push(C, W[0], Sequence(3));
            table.record_push(C, W[1], Sequence(0));
            // This push comes after the checkpoint.
            table.record_push(C, W[0], Sequence(4));
            table.begin_checkpoint(|worker| Sequence(if worker == W[0] { 4 } else { 1 }));
            for sender in order {
                table.update(C, W[sender], residual(2.0 + sender as f32));
            }
            table.complete_checkpoint();
            assert_eq!(table.snapshot(), BTreeMap::from([((C, W[1]), residual(3.0))]), "{order:?}");
            // No worker has pushed for the client since. What the first worker still has is older
            // nevertheless.
            table.undo_push(C, W[0], Sequence(4));
            table.begin_checkpoint(|_| Sequence(4));
            table.update(C, W[0], residual(2.0));
            table.complete_checkpoint();
            assert_eq!(table.snapshot(), BTreeMap::from([((C, W[1]), residual(3.0))]), "{order:?}");
            // The client moves back to the first worker.
            table.record_push(C, W[0], Sequence(4));
            table.begin_checkpoint(|_| Sequence(5));
            table.update(C, W[0], residual(2.5));
            table.complete_checkpoint();
            assert_eq!(table.snapshot(), BTreeMap::from([((C, W[0]), residual(2.5))]), "{order:?}");
        }
        // The last worker is gone, and the residual with it.
        let mut table = table(false);
        table.record_push(C, W[0], Sequence(3));
        table.record_push(C, W[1], Sequence(0));
        table.begin_checkpoint(|_| Sequence(4));
        table.update(C, W[0], residual(2.0));
        table.complete_checkpoint();
        assert_eq!(table.snapshot(), BTreeMap::new());
    }

    #[test]
    fn checkpoint_contains_updated_and_still_valid_residuals() {
        let other = (ClientId(7), W[0]);
        let mut table = table(true);
        table.residuals.insert(other, residual(4.0));
        table.record_push(C, W[0], Sequence(3));
        table.record_push(C, W[0], Sequence(8));
        table.begin_checkpoint(|_| Sequence(8));
        assert_eq!(found(&table, W[0], 8), None, "it is yet to be given");
        table.update(C, W[0], residual(2.0));
        assert_eq!(found(&table, W[0], 8), Some(2.0));
        assert_eq!(found(&table, W[0], 9), None, "push 8 is later than the checkpoint");
        table.complete_checkpoint();
        assert_eq!(table.snapshot(), BTreeMap::from([((C, W[0]), residual(2.0)), (other, residual(4.0))]));
        // No worker renews a residual for the next checkpoint.
        table.begin_checkpoint(|_| Sequence(9));
        table.complete_checkpoint();
        assert_eq!(table.snapshot(), BTreeMap::from([(other, residual(4.0))]));
    }

    #[test]
    fn aborted_checkpoint_changes_nothing() {
        let mut table = table(true);
        table.record_push(C, W[0], Sequence(3));
        table.begin_checkpoint(|_| Sequence(4));
        table.record_push(C, W[0], Sequence(4));
        table.abort_checkpoint();
        assert_eq!((found(&table, W[0], 5), found(&table, W[0], 4)), (None, None));
        assert_eq!(found(&table, W[0], 3), Some(1.0));
    }
}
