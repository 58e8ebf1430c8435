//! A reference embedding table built from two ordered maps, which removes ids as soon as they expire.
//!
//! From the code under test it takes only the initial rows and the mapping of ids to buckets.

use std::collections::BTreeMap;

use windlass_common::embedding::{RowOptimizer, TableSpec};
use windlass_common::optimizer::{Optimizer, Sgd};
use windlass_common::plan::Plan;
use windlass_common::wire::RowGradients;

use super::{OracleModel, with_weight_decay};
use crate::audit::bits;
use crate::sim::EventCounts;
use crate::tables::{RowContents, TableContents};

/// A single-process reference implementation of an embedding table.
#[derive(Clone, Debug)]
pub struct TableOracle {
    /// How often rows were created, admitted, expired and evicted.
    pub counts: EventCounts,
    spec: TableSpec,
    /// The seed for the initial values of rows.
    seed: u64,
    step: u64,
    /// Each row, with the step of its last update.
    rows: BTreeMap<u64, (OracleRow, u64)>,
    /// For each id that is not yet admitted, the number of steps that contained it and the latest such step.
    candidates: BTreeMap<u64, (u64, u64)>,
}

impl TableOracle {
    /// An empty table.
    pub fn new(spec: &TableSpec, seed: u64) -> Self {
        let (rows, candidates, counts) = Default::default();
        Self { counts, spec: spec.clone(), seed, step: 0, rows, candidates }
    }

    /// Creates an empty table for each embedding table in the plan.
    pub fn all_from_plan(plan: &Plan) -> Vec<Self> {
        plan.model.tables.iter().map(|spec| Self::new(spec, spec.default_seed(plan.seed))).collect()
    }

    /// Returns the concatenated rows of `ids`.
    pub fn lookup(&self, ids: &[u64]) -> Vec<f32> {
        let mut rows = vec![0.0; ids.len() * self.spec.dim as usize];
        for (&id, out) in ids.iter().zip(rows.chunks_mut(self.spec.dim as usize)) {
            match self.rows.get(&id) {
                Some((row, _)) => out.copy_from_slice(&row.model.parameters),
                None => self.spec.fill_initial(self.seed, id, out),
            }
        }
        rows
    }

    /// Returns the weighted sum of the workers' gradients for each id. Gradients for an id that repeats
    /// within one worker's batch are summed first.
    pub fn sum(&self, workers: &[(&RowGradients, f32)]) -> BTreeMap<u64, Vec<f32>> {
        let mut sums = BTreeMap::new();
        for (rows, weight) in workers {
            let mut own = BTreeMap::new();
            for (&id, gradient) in rows.ids.iter().zip(rows.gradients.chunks(self.spec.dim as usize)) {
                accumulate(&mut own, id, gradient, 1.0);
            }
            own.iter().for_each(|(&id, gradient)| accumulate(&mut sums, id, gradient, *weight));
        }
        sums
    }

    /// Applies one step of gradients, and then expires and evicts ids.
    pub fn step(&mut self, gradients: &BTreeMap<u64, Vec<f32>>, learning_rate: f32) {
        self.step += 1;
        for (&id, gradient) in gradients {
            if let Some(mut row) = self.rows.remove(&id).map(|(row, _)| row).or_else(|| self.admit(id)) {
                row.step(self.spec.optimizer, gradient, learning_rate);
                self.rows.insert(id, (row, self.step));
            }
        }
        self.counts.add("rows expired", expire(&mut self.rows, &self.spec, self.step));
        self.counts.add("candidates expired", expire(&mut self.candidates, &self.spec, self.step));
        self.counts.add("rows evicted", evict(&mut self.rows, &self.spec));
        self.counts.add("candidates evicted", evict(&mut self.candidates, &self.spec));
    }

    fn admit(&mut self, id: u64) -> Option<OracleRow> {
        let count = 1 + self.candidates.remove(&id).map_or(0, |(count, _)| count);
        if count < u64::from(self.spec.admit_after) {
            self.candidates.insert(id, (count, self.step));
            return None;
        }
        self.counts.add("candidates admitted", u64::from(count > 1));
        let (optimizer, counter) = match self.spec.optimizer {
            RowOptimizer::Sgd(sgd) => (Optimizer::Sgd(sgd), "rows with sgd"),
            RowOptimizer::Adagrad(adagrad) => (Optimizer::Adagrad(adagrad), "rows with adagrad"),
            RowOptimizer::RowAdagrad(adagrad) => {
                (Optimizer::Sgd(Sgd { weight_decay: adagrad.weight_decay }), "rows with row-adagrad")
            }
            RowOptimizer::Adam(adam) => (Optimizer::Adam(adam), "rows with adam"),
            RowOptimizer::Adamw(_) | RowOptimizer::Ftrl(_) => {
                unreachable!("no simulated table has this optimizer")
            }
        };
        self.counts.add(counter, 1);
        Some(OracleRow { model: OracleModel::new(self.lookup(&[id]), optimizer), squared_gradient_sum: 0.0 })
    }

    /// Returns the contents that a checkpoint of this table must have.
    pub fn contents(&self) -> TableContents {
        let has_steps = self.spec.expire_after.is_some() || self.spec.max_rows.is_some();
        let rows = self.rows.iter().map(|(&id, (row, last_step))| {
            let (weights, state) = (bits(&row.model.parameters), bits(&row.state(self.spec.optimizer)));
            (id, RowContents { weights, state, last_step: has_steps.then_some(*last_step) })
        });
        TableContents {
            seed: self.seed,
            step: self.step,
            rows: rows.collect(),
            candidates: self.candidates.clone(),
        }
    }
}

/// One embedding row, represented as a small model with its own optimizer state.
#[derive(Clone, Debug)]
struct OracleRow {
    /// The row's elements and their optimizer state.
    model: OracleModel,
    /// The accumulator of row-wise Adagrad, which is SGD with a learning rate per row.
    squared_gradient_sum: f32,
}

impl OracleRow {
    fn step(&mut self, optimizer: RowOptimizer, gradient: &[f32], mut learning_rate: f32) {
        if let RowOptimizer::RowAdagrad(adagrad) = optimizer {
            let decayed_gradient = self
                .model
                .parameters
                .iter()
                .zip(gradient)
                .map(|(&w, &g)| with_weight_decay(w, g, adagrad.weight_decay));
            self.squared_gradient_sum +=
                decayed_gradient.fold(0.0, |sum, g| sum + g * g) / gradient.len() as f32;
            learning_rate /= self.squared_gradient_sum.sqrt() + adagrad.epsilon as f32;
        }
        self.model.step(gradient, learning_rate);
    }

    fn state(&self, optimizer: RowOptimizer) -> Vec<f32> {
        let model = &self.model;
        match optimizer {
            RowOptimizer::Sgd(_) => Vec::new(),
            RowOptimizer::Adagrad(_) => model.optimizer_state(0).to_vec(),
            RowOptimizer::RowAdagrad(_) => vec![self.squared_gradient_sum],
            RowOptimizer::Ftrl(_) => [model.optimizer_state(0), model.optimizer_state(1)].concat(),
            RowOptimizer::Adam(_) | RowOptimizer::Adamw(_) => {
                [model.optimizer_state(0), model.optimizer_state(1), &[model.updates() as f32]].concat()
            }
        }
    }
}

fn accumulate(sums: &mut BTreeMap<u64, Vec<f32>>, id: u64, gradient: &[f32], weight: f32) {
    // Unlike 0.0, -0.0 does not change the sign of a zero that is added to it.
    let sum = sums.entry(id).or_insert_with(|| vec![-0.0; gradient.len()]);
    sum.iter_mut().zip(gradient).for_each(|(sum, g)| *sum += weight * g);
}

/// Removes and counts the ids that have expired.
fn expire<T>(entries: &mut BTreeMap<u64, (T, u64)>, spec: &TableSpec, step: u64) -> u64 {
    let Some(steps) = spec.expire_after else { return 0 };
    entries.extract_if(.., |_, (_, last_step)| step - *last_step >= steps).count() as u64
}

/// Shrinks each bucket that is over its limit to 15/16 of it, oldest ids first. Returns the number removed.
fn evict<T>(entries: &mut BTreeMap<u64, (T, u64)>, spec: &TableSpec) -> u64 {
    let Some(max_rows) = spec.max_rows else { return 0 };
    let mut by_age = Vec::from_iter(
        entries.iter().map(|(&id, (_, last_step))| (u64::from(spec.bucket_of(id)), *last_step, id)),
    );
    by_age.sort_unstable();
    let limit_below = |bucket: u64| (max_rows * bucket / u64::from(spec.bucket_count())) as usize;
    for bucket in by_age.chunk_by(|a, b| a.0 == b.0) {
        let limit = limit_below(bucket[0].0 + 1) - limit_below(bucket[0].0);
        if bucket.len() > limit {
            bucket.iter().rev().skip(limit - limit / 16).for_each(|(.., id)| drop(entries.remove(id)));
        }
    }
    (by_age.len() - entries.len()) as u64
}
