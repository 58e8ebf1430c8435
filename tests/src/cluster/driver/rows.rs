//! Looks up the embedding rows for a worker's step, and computes their gradients.

use windlass_common::embedding::{Lookup, route_gradients};
use windlass_common::ids::{ShardId, Step};
use windlass_common::wire::{Envelope, RowGradients};
use windlass_ps_core::shard::{ScriptRequest, ScriptRequestKind};

use super::{Driver, DriverRequest};
use crate::problem::RowBatch;

/// One embedding table's part of a push.
#[derive(Clone, Debug, PartialEq)]
pub struct PushedRows {
    /// The row of each id, as the worker received it.
    pub looked_up: Vec<f32>,
    /// The gradients, before those of repeated ids are summed.
    pub gradients: RowGradients,
}

/// A lookup that some shard has yet to answer.
#[derive(Debug)]
pub(super) struct PendingLookup {
    /// The row IDs that the step uses, grouped by embedding table.
    batches: Vec<RowBatch>,
    /// Splits the IDs into requests per shard, and reassembles the replies.
    lookup: Lookup,
    /// The row elements received so far, indexed by shard.
    replies: Vec<Vec<f32>>,
}

impl PendingLookup {
    pub(super) fn awaits(&self, shard: usize) -> bool {
        let requests = self.lookup.requests(ShardId(shard as u32));
        self.replies[shard].len() < requests.iter().map(|(_, floats)| floats).sum()
    }
}

impl Driver {
    /// Asks for the rows of a step. The computation starts when all have arrived.
    pub(super) fn look_up(&mut self, step: Step, requests: &mut Vec<DriverRequest>) {
        let (batches, shards) = (RowBatch::for_step(&self.plan, self.id, step), self.sessions.len());
        let wanted = Vec::from_iter(batches.iter().map(|batch| (batch.table, &batch.ids[..])));
        let lookup = Lookup::new(&self.plan.model.tables, shards as u32, &wanted)
            .expect("the batches refer to the plan's tables");
        self.lookup = Some(PendingLookup { batches, lookup, replies: vec![Vec::new(); shards] });
        self.send_lookup(requests);
        self.compute_if_answered(requests);
    }

    /// Sends the pending lookup, if there is one. Like the real client, a worker that has rejoined repeats all of it.
    pub(super) fn send_lookup(&mut self, requests: &mut Vec<DriverRequest>) {
        let &mut Self { run, lineage, id: worker, incarnation, .. } = self;
        let Some(pending) = &mut self.lookup else { return };
        let from = Envelope { run, lineage, worker, incarnation, ..Envelope::default() };
        for (shard, &session) in (0..).map(ShardId).zip(&self.sessions) {
            pending.replies[shard.index()].clear();
            for (request, _) in pending.lookup.requests(shard) {
                let kind = ScriptRequestKind::Lookup(self.core.step(), request.clone());
                requests.push(DriverRequest::Lookup(shard, ScriptRequest { session, from, kind }));
            }
        }
    }

    pub(super) fn receive_rows(&mut self, shard: ShardId, rows: &[f32], requests: &mut Vec<DriverRequest>) {
        self.lookup.as_mut().expect("rows arrive only while a lookup is pending").replies[shard.index()]
            .extend(rows);
        self.compute_if_answered(requests);
    }

    fn compute_if_answered(&mut self, requests: &mut Vec<DriverRequest>) {
        let is_answered =
            |pending: &mut PendingLookup| !(0..pending.replies.len()).any(|shard| pending.awaits(shard));
        let Some(PendingLookup { batches, lookup, replies }) = self.lookup.take_if(is_answered) else {
            return;
        };
        let rows = batches.iter().zip(lookup.assemble(&replies));
        self.rows = rows
            .map(|(batch, looked_up)| PushedRows { gradients: batch.gradients(&looked_up), looked_up })
            .collect();
        let gradients = self.rows.iter().map(|rows| rows.gradients.clone()).collect();
        self.routed_rows = route_gradients(&self.plan.model.tables, replies.len() as u32, gradients)
            .expect("the gradients fit their tables");
        requests.push(DriverRequest::Compute);
    }

    /// Whether the worker waits for rows.
    pub(crate) fn is_looking_up(&self) -> bool {
        self.lookup.is_some()
    }
}
