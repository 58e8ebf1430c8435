//! Answers lookups in a shard's embedding tables, and applies the row gradients of a step.
//!
//! Row gradients are sent as part of a push or a collective call, so they take effect exactly when that push
//! or call does.

use windlass_common::embedding::{RecordKind, Table};
use windlass_common::ids::{Step, WorkerId};
use windlass_common::wire::{Reject, RowGradients, RowRequest, TableStatus};

use super::{Effect, HeldPush, Reply, Shard};
use crate::SessionId;
use crate::store::PushedGradient;

impl<B: PushedGradient> Shard<B> {
    pub(super) fn check_rows(&self, gradients: &[RowGradients]) -> Result<(), Reject> {
        self.tables.check_gradients(gradients).map_err(invalid_rows)
    }

    /// Looks up rows for a worker's step. A lookup never waits, because the preceding pull or call has
    /// already satisfied the release rule.
    pub(super) fn lookup(&self, worker: WorkerId, step: Step, request: &RowRequest) -> Result<Reply, Reject> {
        let table = self.tables.check_request(request).map_err(invalid_rows)?;
        let is_applied = self.previous_snapshot.as_ref().is_some_and(|previous| previous.step == step);
        // A restarted worker computes its push again for the shards that lack it.
        let is_repeated = is_applied && !self.has_stopped(worker);
        Ok(Reply::Rows(if is_repeated {
            table.lookup_previous(&request.ids)
        } else {
            table.lookup(&request.ids)
        }))
    }

    /// Looks up rows as they were at an evaluation point.
    pub(super) fn lookup_snapshot(
        &self,
        session: SessionId,
        point: u64,
        request: &RowRequest,
        out: &mut Vec<Effect>,
    ) {
        let reply = match self.snapshots.tables(session, point).map(|tables| tables.check_request(request)) {
            Some(Ok(table)) => Reply::Rows(table.lookup(&request.ids)),
            Some(Err(reason)) => Reply::Rejected { sequence: None, reason: invalid_rows(reason) },
            None => Reply::NoSnapshot { next: None },
        };
        out.push(Effect::Reply { session, reply });
    }

    /// Takes a step with the mean of these pushes' row gradients, weighted like their dense gradients.
    pub(super) fn apply_pushed_rows<'a>(
        &mut self,
        pushes: impl Iterator<Item = &'a HeldPush<B>> + Clone,
        learning_rate: impl Fn(Option<f32>) -> f32,
    ) where
        B: 'a,
    {
        if self.tables.is_empty() {
            return;
        }
        let examples: u64 = pushes.clone().map(|held| u64::from(held.push.examples)).sum();
        let members = Vec::from_iter(pushes.map(|held| (&held.push.rows[..], held.push.examples as f32)));
        self.tables.update(&members, examples as f32, learning_rate);
    }

    /// Takes a step with the sum of a collective call's row gradients, which the members have already
    /// weighted.
    pub(super) fn apply_summed_rows<'a>(&mut self, gradients: impl Iterator<Item = &'a [RowGradients]>) {
        let (members, default_rate) =
            (Vec::from_iter(gradients.map(|rows| (rows, 1.0))), self.learning_rate());
        self.tables.update(&members, 1.0, |learning_rate| learning_rate.unwrap_or(default_rate));
    }

    /// The size of each table. An exact count excludes expired rows, but has to read all rows.
    pub(super) fn table_statuses(&self, is_exact: bool) -> Vec<TableStatus> {
        let status = |table: &Table| TableStatus {
            name: table.spec().name.clone(),
            rows: if is_exact { table.count(RecordKind::Row) } else { table.stored_rows() },
            bytes: table.bytes(),
        };
        self.tables.iter().map(|(_, table)| status(table)).collect()
    }
}

pub(super) fn invalid_rows(reason: String) -> Reject {
    Reject::InvalidRows { reason }
}
