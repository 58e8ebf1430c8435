//! Generates small embedding tables from a seed, using a separate random stream.

use windlass_common::embedding::{RowOptimizer, TableSpec};
use windlass_common::optimizer::{Adagrad, Adam, Sgd};
use windlass_common::plan::{Codecs, Mode};
use windlass_common::rng::{Rng, RngPurpose};

use super::config::Config;
use super::scripts::pick;

/// Generates one or two tables. Each has few enough buckets for one digest to cover it, and some shards may
/// own no bucket.
pub fn random_tables(seed: u64) -> Vec<TableSpec> {
    let rng = &mut Rng::new(seed, RngPurpose::Simulation(21));
    (0..=rng.below(2)).map(|index| random_table(rng, format!("table{index}"))).collect()
}

fn random_table(rng: &mut Rng, name: String) -> TableSpec {
    let (weight_decay, buckets) = (pick(rng, &[0.0, 0.01]), pick(rng, &[1, 2, 3, 5, 8]));
    let adagrad = Adagrad { weight_decay, ..Adagrad::default() };
    let optimizers = [
        RowOptimizer::Sgd(Sgd { weight_decay }),
        RowOptimizer::Adagrad(adagrad),
        RowOptimizer::RowAdagrad(adagrad),
        RowOptimizer::Adam(Adam { weight_decay, ..Adam::default() }),
    ];
    TableSpec {
        admit_after: pick(rng, &[1, 1, 2, 3]),
        expire_after: pick(rng, &[None, None, Some(1), Some(3), Some(8)]),
        max_rows: pick(rng, &[None, None, Some(0), Some(4), Some(15)]).map(|more| u64::from(buckets) + more),
        buckets: Some(buckets),
        ..TableSpec::new(name, pick(rng, &[1, 2, 3, 9]), 0.5, pick(rng, &optimizers))
    }
}

impl Config {
    /// Generates a [random](Self::random) configuration with embedding tables, and disables the settings that
    /// are incompatible with them. Returns `None` if the seed's mode does not support tables.
    pub fn random_with_tables(seed: u64) -> Option<Self> {
        let mut config = Self::random(seed);
        match &mut config.mode {
            Mode::Sync { .. } => {}
            Mode::Async { compensation, in_flight, .. } | Mode::Ssp { compensation, in_flight, .. } => {
                (*compensation, *in_flight) = (None, 1);
            }
            _ => return None,
        }
        if seed.is_multiple_of(5) {
            // Some shards then have rows, but no dense parameters.
            config.problem.small_variables = 1;
        }
        Some(Self { codecs: Codecs::default(), tables: random_tables(seed), ..config })
    }
}
