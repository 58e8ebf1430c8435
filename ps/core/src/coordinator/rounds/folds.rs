//! Decides which pushes of the open round the shards add to their running sums (`shard/running_sum.rs`).
//!
//! A complete push counts unless the whole round is abandoned. It can be folded once every earlier client
//! has pushed or dropped out.

use windlass_common::ids::{ClientId, Sequence, Step, WorkerId};
use windlass_common::wire::{ClientTask, CohortEntry, ShardCommand};

use super::{OpenRound, Rounds};

impl Rounds {
    /// Returns the next command for the running sums, if there is one. The round must not be ready to close.
    pub(crate) fn next_fold(&mut self, is_lost: impl Fn(WorkerId) -> bool) -> Option<ShardCommand> {
        let (folding, pushes_min) = (self.folding?, self.pushes_min());
        let open = self.open_round.as_mut()?;
        let (mut pushes, next) = open.foldable_pushes();
        match pushes.last() {
            Some(last) if pushes.len() >= folding.batch => open.first_unfolded = ClientId(last.client.0 + 1),
            _ => pushes.clear(),
        }
        // Making the other workers wait for a client that the round can do without would change its cohort.
        let selected = open.tasks.len();
        let awaits_all = self.fedavg.awaits_all(selected);
        let is_needed = |task: &ClientTask| {
            let is_optional = is_lost(task.worker) && pushes_min < selected;
            awaits_all && !is_optional && !open.absent_clients.contains(&task.client)
        };
        let next_worker =
            next.filter(|task| selected > folding.unfolded_max && is_needed(task)).map(|task| task.worker);
        let has_changed = std::mem::replace(&mut open.next_worker, next_worker) != next_worker;
        let step = Step(self.closed_count);
        (has_changed || !pushes.is_empty()).then_some(ShardCommand::Fold { step, pushes, next_worker })
    }
}

impl OpenRound {
    /// The pushes with which the running sum can continue, and the task whose push it needs after them.
    fn foldable_pushes(&self) -> (Vec<CohortEntry>, Option<ClientTask>) {
        let first = self.tasks.partition_point(|task| task.client < self.first_unfolded);
        let start = CohortEntry { client: self.first_unfolded, worker: WorkerId(0), sequence: Sequence(0) };
        let (mut complete, mut pushes) = (self.complete_pushes.range(start..).peekable(), Vec::new());
        for &task in &self.tasks[first..] {
            match complete.next_if(|entry| entry.client == task.client) {
                Some(&entry) => pushes.push(entry),
                None if self.dropped_clients.contains(&task.client) => {}
                None => return (pushes, Some(task)),
            }
        }
        (pushes, None)
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::plan::Folding;

    use super::super::tests::{push, rounds};
    use super::*;
    use crate::Time;

    fn folding(cohort: u32, quorum: u32, deadline_ms: Option<u64>) -> Rounds {
        let folding = Some(Folding { batch: 2, unfolded_max: 2 });
        Rounds { folding, ..rounds(cohort, 6, quorum, deadline_ms) }
    }

    /// The clients of the next command, and the worker to wait for.
    fn fold(rounds: &mut Rounds, lost: Option<u32>) -> Option<(Vec<u32>, Option<u32>)> {
        let Some(ShardCommand::Fold { pushes, next_worker, .. }) =
            rounds.next_fold(|worker| Some(worker.0) == lost)
        else {
            return None;
        };
        Some((pushes.iter().map(|entry| entry.client.0).collect(), next_worker.map(|worker| worker.0)))
    }

    #[test]
    fn pushes_are_folded_in_client_order_and_then_outlast_their_worker() {
        let mut rounds = folding(6, 3, None);
        push(&mut rounds, &[1, 3]);
        assert_eq!(fold(&mut rounds, None), Some((vec![], Some(0))));
        assert_eq!(fold(&mut rounds, None), None);
        rounds.record_dropout(ClientId(2), WorkerId(0), Step(0));
        push(&mut rounds, &[0, 5]);
        assert_eq!(fold(&mut rounds, None), Some((vec![0, 1, 3], Some(0))));
        rounds.void_pushes(WorkerId(1));
        push(&mut rounds, &[2, 4]);
        let cohort = rounds.ready_cohort(Time(0), |worker| worker == WorkerId(1)).unwrap();
        assert_eq!(Vec::from_iter(cohort.iter().map(|entry| entry.client.0)), [0, 1, 3, 4]);
    }

    #[test]
    fn no_worker_waits_for_a_client_that_the_round_can_do_without() {
        for (mut rounds, lost, awaited) in [
            (folding(6, 6, None), Some(0), Some(0)),
            (folding(6, 3, None), Some(0), None),
            (folding(6, 3, Some(5)), None, None),
            (folding(5, 3, None), None, None),
        ] {
            push(&mut rounds, &[0, 1]);
            assert_eq!(fold(&mut rounds, lost), Some((vec![0, 1], awaited)));
        }
    }
}
