//! Synthetic batches for embedding tables, with skewed and repeated ids and with gradients that depend on the
//! rows.

use windlass_common::ids::{Step, TableId, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::wire::RowGradients;

use super::noisy_quadratic::{mix_hash, unit_fraction};

/// The number of different row ids that batches draw from.
const DISTINCT_IDS: u64 = 32;
const BATCH_IDS_MAX: u64 = 8;

/// The ids that one worker uses from one table in one step.
#[derive(Clone, Debug)]
pub struct RowBatch {
    /// The table.
    pub table: TableId,
    /// The ids, in any order.
    pub ids: Vec<u64>,
    dim: usize,
    /// The seed for the batch's synthetic gradients and learning rate.
    seed: u64,
}

impl RowBatch {
    /// Returns a worker's batches for one step, one per table. Occasionally a table is skipped entirely.
    pub fn for_step(plan: &Plan, worker: WorkerId, step: Step) -> Vec<Self> {
        let batches = (0..).zip(&plan.model.tables).map(|(table, spec)| {
            let seed = mix_hash(plan.seed << 8 | u64::from(worker.0), step.0, u64::from(table));
            let skewed = |index| {
                id_at(
                    (unit_fraction(mix_hash(seed, index, 1))
                        * unit_fraction(mix_hash(seed, index, 2))
                        * DISTINCT_IDS as f32) as u64,
                )
            };
            let ids = (0..seed % (BATCH_IDS_MAX + 1)).map(skewed).collect();
            Self { table: TableId(table), ids, dim: spec.dim as usize, seed }
        });
        batches.filter(|batch| !batch.seed.is_multiple_of(7)).collect()
    }

    /// Every id that a batch can contain, in ascending order.
    pub fn all_ids() -> Vec<u64> {
        let mut ids = Vec::from_iter((0..DISTINCT_IDS).map(id_at));
        ids.sort_unstable();
        ids
    }

    /// Computes the gradients of the batch's rows. Each gradient also depends on the next row, which another
    /// shard may own. Gradients are clipped so that no run diverges. Only the first table uses the learning
    /// rate of the dense parameters.
    pub fn gradients(&self, rows: &[f32]) -> RowGradients {
        let gradient = |at: usize| {
            let (bits, next) = (mix_hash(self.seed, at as u64, 3), rows[(at + self.dim) % rows.len()]);
            (0.1 + unit_fraction(bits >> 16))
                * (rows[at] + 0.3 * next - (4.0 * unit_fraction(bits) - 2.0)).clamp(-4.0, 4.0)
        };
        RowGradients {
            table: self.table,
            learning_rate: (self.table.0 > 0).then(|| 0.01 + 0.2 * unit_fraction(self.seed)),
            ids: self.ids.clone(),
            gradients: (0..rows.len()).map(gradient).collect(),
        }
    }
}

/// Maps an index to an id. The ids include 0 and `u64::MAX`, and some differ only in their upper 32 bits.
fn id_at(index: u64) -> u64 {
    [index / 3, u64::MAX - index / 3, index << 40][index as usize % 3]
}
