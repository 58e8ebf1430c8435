//! Stores the error feedback residuals (Karimireddy et al., 2019) that workers send for checkpoints, and
//! tracks their validity.
//!
//! A residual is valid only until its client's next push. After that, only the worker knows the new residual,
//! and reusing the old one would apply the same gradient components twice. Having no residual is better than
//! having a stale one, so `ResidualTable` stops serving it, and drops it at the next checkpoint unless a
//! worker replaces it.
//!
//! The owner of a residual depends on the mode:
//!
//! - If clients stay with a worker, the residual belongs to the client, and goes to the next worker that
//!   trains the client.
//! - In fedavg with balanced client assignment, each worker has its own residual for each client. Otherwise
//!   the result would depend on when checkpoints are taken.
//! - In fedbuff and fedasync, a shard does not know which worker will train a client. The residual therefore
//!   returns to the worker that sent it, identified by rank, even after a resume.
//!
//! If several workers have trained a client in turn, only the last worker's residual is valid for the client.
//! A shard therefore records which workers have pushed for each client, and accepts the residual only from
//! the last.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use windlass_common::ids::{ClientId, Sequence, WorkerId};

/// One client's residual on one shard. It has one element per parameter, with the shard's slices
/// concatenated.
pub type Residual = Arc<Vec<f32>>;

/// All residuals on one shard, keyed by client and by the worker that sent them.
pub type Residuals = BTreeMap<(ClientId, WorkerId), Residual>;

/// The first and last sequence numbers of a series of pushes for one client.
#[derive(Clone, Copy, Debug)]
struct SequenceRange {
    first: Sequence,
    last: Sequence,
}

/// A series of one worker's pushes for a client, uninterrupted by any other worker's push for that client.
#[derive(Clone, Copy, Debug)]
struct WorkerTurn {
    worker: WorkerId,
    /// The sequence number of the first push in the series.
    first: Sequence,
}

/// The residuals stored on one shard, with the push history that determines whether they are still valid.
#[derive(Debug, Default)]
pub(crate) struct ResidualTable {
    /// Whether each worker has its own residual for a client. Otherwise a client has one residual, regardless
    /// of which worker sent it.
    is_per_worker: bool,
    residuals: Residuals,
    /// The pushes accepted since the cut of the last checkpoint.
    pushes_since_cut: BTreeMap<(ClientId, WorkerId), SequenceRange>,
    /// The pushes included in the checkpoint in progress, for clients whose updated residuals have not
    /// arrived yet.
    awaiting_update: BTreeMap<(ClientId, WorkerId), SequenceRange>,
    /// For each client, the successive workers that have pushed for it, starting with the last worker before
    /// the latest checkpoint. Empty if each worker has its own residual.
    worker_turns: BTreeMap<ClientId, Vec<WorkerTurn>>,
    /// For each client, the last worker that pushed for it before the checkpoint in progress. Any other
    /// worker's residual is stale.
    latest_worker: BTreeMap<ClientId, WorkerId>,
}

fn client_key_range(client: ClientId) -> RangeInclusive<(ClientId, WorkerId)> {
    (client, WorkerId(0))..=(client, WorkerId(u32::MAX))
}

impl ResidualTable {
    pub(crate) fn new(is_per_worker: bool, residuals: Residuals) -> Self {
        Self { is_per_worker, residuals, ..Self::default() }
    }

    /// Drops all residuals.
    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.is_per_worker, Residuals::new());
    }

    /// All residuals, for a checkpoint.
    pub(crate) fn snapshot(&self) -> Residuals {
        self.residuals.clone()
    }

    /// The total number of elements in all residuals.
    pub(crate) fn element_count(&self) -> u64 {
        self.residuals.values().map(|residual| residual.len() as u64).sum()
    }

    /// Records that a push has been accepted.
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

    /// Records that a push no longer counts, because its client will be trained again.
    pub(crate) fn undo_push(&mut self, client: ClientId, worker: WorkerId, sequence: Sequence) {
        if self.pushes_since_cut.get(&(client, worker)).is_some_and(|s| s.first == sequence) {
            self.pushes_since_cut.remove(&(client, worker));
        }
        if let Some(turns) = self.worker_turns.get_mut(&client) {
            turns.retain(|turn| (turn.worker, turn.first) != (worker, sequence));
        }
    }

    /// Records the cut of a checkpoint, which includes each worker's pushes before the sequence number that
    /// `next` returns.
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

    /// Replaces a residual for the checkpoint in progress. The residual is ignored if it belongs to the
    /// client and another worker has pushed for that client more recently.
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

    /// Completes the checkpoint after every worker has responded. Stale residuals that were not replaced are
    /// dropped.
    pub(crate) fn complete_checkpoint(&mut self) {
        for (client, worker) in std::mem::take(&mut self.awaiting_update).into_keys() {
            match self.is_per_worker {
                true => drop(self.residuals.remove(&(client, worker))),
                false => self.residuals.extract_if(client_key_range(client), |_, _| true).for_each(drop),
            }
        }
    }

    /// Aborts the checkpoint in progress. Residuals that were already replaced for it stay valid.
    pub(crate) fn abort_checkpoint(&mut self) {
        for (key, SequenceRange { first, last }) in std::mem::take(&mut self.awaiting_update) {
            let span = self.pushes_since_cut.entry(key).or_insert(SequenceRange { first, last });
            span.first = first;
        }
    }

    /// Returns a client's residual for a worker incarnation that resumes at push `next`. Returns `None` if
    /// the client has pushed since the residual was stored, unless those pushes will be recomputed.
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

    /// The clients whose stored residuals came from this worker.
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
            assert_eq!(found(&table, W[0], 4), None, "the residual after push 3 is unknown");
            assert_eq!(found(&table, W[0], 3), Some(1.0), "push 3 is recomputed");
            table.undo_push(C, W[0], Sequence(3));
            assert_eq!(found(&table, W[0], 4), Some(1.0), "push 3 was undone");
        }
    }

    #[test]
    fn residual_belongs_to_client_or_worker() {
        assert_eq!(found(&table(true), W[1], 0), None);
        let mut table = table(false);
        assert_eq!(found(&table, W[1], 0), Some(1.0), "any worker of the client gets its residual");
        table.record_push(C, W[1], Sequence(0));
        assert_eq!(found(&table, W[0], 3), None);
        table.begin_checkpoint(|_| Sequence(1));
        table.update(C, W[1], residual(2.0));
        table.complete_checkpoint();
        assert_eq!(
            table.snapshot(),
            BTreeMap::from([((C, W[1]), residual(2.0))]),
            "a client has only one residual"
        );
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
            // No worker has pushed for the client since the checkpoint, but the first worker's residual is
            // still stale.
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
        // The last worker is lost, and its residual is lost with it.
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
        assert_eq!(found(&table, W[0], 8), None, "the updated residual has not arrived yet");
        table.update(C, W[0], residual(2.0));
        assert_eq!(found(&table, W[0], 8), Some(2.0));
        assert_eq!(found(&table, W[0], 9), None, "push 8 is later than the checkpoint");
        table.complete_checkpoint();
        assert_eq!(table.snapshot(), BTreeMap::from([((C, W[0]), residual(2.0)), (other, residual(4.0))]));
        // No worker sends an updated residual for the next checkpoint.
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
