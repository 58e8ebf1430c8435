//! The part of an averaging script that trains embedding tables, and its expected results.

use windlass_common::embedding::{Lookup, Table, Tables, route_gradients, sum_duplicates};
use windlass_common::ids::{Step, TableId, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::wire::RowRequest;
use windlass_ps_core::shard::{Reply, ScriptRequestKind};
use windlass_worker_core::collective::Collective;

use super::client::Client;
use super::oracle::ExpectedState;
use crate::audit::assert_bitwise_eq;
use crate::oracle::TableOracle;
use crate::problem::RowBatch;
use crate::tables::TableContents;

/// The plan's learning rate, which is also used for the single step that prepares a table for loading.
const LEARNING_RATE: f32 = 1.0;

/// An action on the embedding tables that the participants perform before an operation.
#[derive(Clone, Debug)]
pub(super) enum RowAction {
    /// Each participant looks up the rows of its batches, and then all update the rows collectively.
    Update(Vec<Vec<RowBatch>>),
    /// The first participant replaces these tables, as a script does when it loads them.
    Load(Tables),
}

impl RowAction {
    /// Draws the action of the operation with this index, and applies it to the oracle's tables.
    pub(super) fn sample_and_apply(
        plan: &Plan,
        index: u64,
        participants: &[WorkerId],
        tables: &mut [TableOracle],
    ) -> Self {
        let batches = |&rank: &WorkerId| RowBatch::for_step(plan, rank, Step(index));
        if (plan.seed + index).is_multiple_of(11) {
            let loaded = batches(&participants[0]).into_iter().map(|batch| {
                let (spec, oracle) =
                    (&plan.model.tables[batch.table.index()], &mut tables[batch.table.index()]);
                let mut table = Table::unsharded(spec.clone(), index, 0);
                *oracle = TableOracle::new(spec, index);
                let rows = batch.gradients(&oracle.lookup(&batch.ids));
                oracle.step(&oracle.sum(&[(&rows, 1.0)]), LEARNING_RATE);
                let (ids, sums) = sum_duplicates(&rows.ids, &rows.gradients, spec.dim as usize);
                table.update(&ids, &sums, LEARNING_RATE);
                (batch.table, table)
            });
            return Self::Load(loaded.collect());
        }
        let batches = Vec::from_iter(participants.iter().map(batches));
        for (id, table) in (0..).map(TableId).zip(tables) {
            let own = batches.iter().flatten().filter(|batch| batch.table == id);
            let gradients = Vec::from_iter(own.map(|batch| batch.gradients(&table.lookup(&batch.ids))));
            if let Some(first) = gradients.first() {
                let sum = table.sum(&Vec::from_iter(gradients.iter().map(|rows| (rows, 1.0))));
                table.step(&sum, first.learning_rate.unwrap_or(LEARNING_RATE));
            }
        }
        Self::Update(batches)
    }

    /// Performs the action as the participant at index `position`.
    pub(super) async fn perform(&self, client: &mut Client<'_>, position: usize, before: &ExpectedState) {
        match self {
            Self::Update(batches) => update(client, &batches[position], &before.tables).await,
            Self::Load(tables) => {
                // Another worker may still be publishing a restart point, which captures the shards' current
                // tables.
                client.gather(&[], None).await.expect("the gather before the load succeeds");
                if position == 0 {
                    client.observations.borrow_mut().published_examples = before.examples;
                    client.publish_with_tables(&before.parameters, None, tables).await;
                    client.count("script tables loaded");
                }
                client.gather(&[], None).await.expect("the gather after the load succeeds");
            }
        }
    }
}

async fn update(client: &mut Client<'_>, batches: &[RowBatch], expected: &[TableOracle]) {
    let (plan, mut gradients) = (&client.config.plan, Vec::new());
    for batch in batches {
        let rows = look_up(client, batch).await;
        assert_bitwise_eq(
            &rows,
            &expected[batch.table.index()].lookup(&batch.ids),
            "the rows of a script's batch",
        );
        gradients.push(batch.gradients(&rows));
    }
    let routed = route_gradients(&plan.model.tables, plan.cluster.shards(), gradients)
        .expect("the gradients fit their tables");
    let context = client.context(None, "updating rows");
    client.call(Collective::update_rows(context, routed)).await.expect("the calls match");
    client.count("script row updates");
}

async fn look_up(client: &mut Client<'_>, &RowBatch { table, ref ids, .. }: &RowBatch) -> Vec<f32> {
    let plan = &client.config.plan;
    let lookup = Lookup::new(&plan.model.tables, plan.cluster.shards(), &[(table, ids)])
        .expect("the table is in the plan");
    let replies = client.ask_shards(|_, shard| {
        let ids = lookup.requests(shard).iter().flat_map(|(request, _)| request.ids.clone()).collect();
        ScriptRequestKind::Lookup(Step(0), RowRequest { table, ids })
    });
    let rows = replies.await.into_iter().map(|reply| match reply {
        Reply::Rows(rows) => rows,
        other => panic!("unexpected reply to a lookup: {other:?}"),
    });
    lookup.assemble(&Vec::from_iter(rows)).remove(0)
}

/// Downloads each table, and compares it with the oracle's.
pub(super) async fn check_downloads(client: &mut Client<'_>, expected: &[TableOracle]) {
    for (id, expected) in (0..).map(TableId).zip(expected.chunks(1)) {
        let replies = client.ask_shards(|_, _| ScriptRequestKind::FetchTable(id)).await;
        let parts = replies.iter().map(|reply| match reply {
            Reply::Table(part) => part,
            other => panic!("unexpected reply to a table fetch: {other:?}"),
        });
        assert_tables(parts, expected, "a downloaded table");
    }
}

/// Asserts that the shards' parts make up the oracle's tables.
pub(super) fn assert_tables<'a>(
    parts: impl Iterator<Item = &'a Tables>,
    expected: &[TableOracle],
    what: &str,
) {
    let expected = Vec::from_iter(expected.iter().map(TableOracle::contents));
    assert_eq!(TableContents::join(parts.map(TableContents::from_tables)), expected, "{what}");
}
