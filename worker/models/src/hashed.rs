//! Computes the predictions and gradients of linear models and factorization machines (Rendle 2010,
//! "Factorization Machines", equations 1 and 4) over hashed features.
//!
//! A feature's row has a weight and the factors for each output. All rows start at zero, so the factors are trained
//! as offsets, which [`Factors`] describes. A missing row equals a row of zeros, in a table, in a dense variable and in
//! an export.

use std::borrow::Cow;

use windlass_common::embedding::{Factors, RowOptimizer, TableSpec};
use windlass_common::ids::TableId;
use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{Model, Plan};

use crate::SparseBatch;

const FACTORS_MAX: usize = 256;
/// The hash buckets of the table. Rows are so short that the default number would add many cache misses.
const BUCKETS: u32 = 256;

/// Why a model with hashed features cannot be built.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum HashedError {
    #[error("model {name} has no valid number of factors; hint: use 1 to {FACTORS_MAX}, as in fm:8")]
    Factors { name: String },
    #[error(
        "embedding tables do not support `--optimizer {name}`; hint: use ftrl, adagrad, adam, adamw or sgd"
    )]
    Optimizer { name: &'static str },
    #[error("the plan does not match its model {name}; hint: write it with `windlass plan`")]
    Mismatch { name: String },
}

/// The model `logistic`, `linear` or `fm:FACTORS`.
#[derive(Clone, Debug)]
pub struct HashedModel {
    factors: usize,
    /// The constant part of each output. Two classes and a regression have one output.
    intercepts: Vec<f32>,
    is_regression: bool,
    /// The number of bits of an id that select a row of the dense variable, if there is no table.
    hash_bits: Option<u32>,
    /// `None` if saved rows are offsets like those that are trained, as they are before plan format 13.
    saved_factors: Option<Factors>,
}

/// The parameters that a batch needs.
#[derive(Clone, Copy, Debug)]
pub struct BatchParameters<'a> {
    /// The bias of each output.
    pub bias: &'a [f32],
    /// The result of [`HashedModel::index`].
    pub ids: &'a [u64],
    /// The row of each of those ids.
    pub rows: &'a [f32],
}

/// The gradients of a batch, in the layout of its [`BatchParameters`].
#[derive(Debug)]
pub struct HashedGradients {
    /// The mean cross-entropy, or the mean squared error. The gradients are those of half that error.
    pub loss: f32,
    /// The gradient of the bias.
    pub bias: Vec<f32>,
    /// The gradients of the rows.
    pub rows: Vec<f32>,
}

impl HashedModel {
    /// The table with a row for each feature.
    pub const TABLE: TableId = TableId(0);
    /// The name of the linear classifier.
    pub const LOGISTIC: &str = "logistic";
    /// The name of linear regression.
    pub const LINEAR: &str = "linear";

    /// Whether a name refers to one of these models, even if its number of factors is invalid.
    pub fn is_named(name: &str) -> bool {
        [Self::LOGISTIC, Self::LINEAR, "fm"].contains(&name) || name.starts_with("fm:")
    }

    /// The tensors and tables of the model with this name, for a plan's data and optimizer.
    ///
    /// # Errors
    /// If the name is invalid, or embedding tables do not support the optimizer.
    pub fn spec(name: &str, plan: &Plan) -> Result<Model, HashedError> {
        let model = Self::new(name, plan)?;
        let mut spec =
            Model::new(name, vec![Variable::new("bias", &[model.outputs() as u64], Initializer::Zeros)]);
        if let Some(bits) = model.hash_bits {
            let shape = [2_u64.saturating_pow(bits), model.dim() as u64];
            spec.variables.push(Variable::new("features", &shape, Initializer::Zeros));
        } else {
            let optimizer = RowOptimizer::of_dense(plan.optimizer)
                .ok_or(HashedError::Optimizer { name: plan.optimizer.name() })?;
            spec.tables.push(TableSpec {
                buckets: Some(BUCKETS),
                factors: model.saved_factors,
                ..TableSpec::new("features", model.dim() as u32, 0.0, optimizer)
            });
        }
        Ok(spec)
    }

    /// The model that a plan trains.
    ///
    /// # Errors
    /// If the plan has other tensors or tables, or no index of its data.
    pub fn of_plan(plan: &Plan) -> Result<Self, HashedError> {
        let (name, classes) = (&plan.model.name, plan.data.schema.classes.len());
        let model = Self::new(name, plan)?;
        let is_valid = Self::spec(name, plan)? == plan.model
            && model.outputs() == if classes > 2 { classes } else { 1 }
            && model.saved_factors.is_none_or(|saved| saved.0 as usize == model.factors)
            && plan.hashed().is_some_and(|hashed| !hashed.files.is_empty());
        if is_valid { Ok(model) } else { Err(HashedError::Mismatch { name: name.clone() }) }
    }

    /// The number of factors of the model with this name, which is 0 for a linear one.
    ///
    /// # Errors
    /// If the name has no valid number.
    pub fn factors_of(name: &str) -> Result<usize, HashedError> {
        match name {
            Self::LOGISTIC | Self::LINEAR => Ok(0),
            _ => (1..=FACTORS_MAX)
                .find(|factors| name == format!("fm:{factors}"))
                .ok_or_else(|| HashedError::Factors { name: name.to_owned() }),
        }
    }

    fn new(name: &str, plan: &Plan) -> Result<Self, HashedError> {
        let factors = Self::factors_of(name)?;
        let schema = plan.hashed().ok_or_else(|| HashedError::Mismatch { name: name.to_owned() })?;
        let (intercepts, hash_bits) = (schema.intercepts.clone(), schema.hash_bits);
        Ok(Self {
            factors,
            intercepts,
            is_regression: schema.target.is_some(),
            hash_bits,
            saved_factors: schema.factors,
        })
    }

    /// The number of outputs, which is also the length of the bias.
    pub fn outputs(&self) -> usize {
        self.intercepts.len()
    }

    /// The number of elements in a row.
    pub fn dim(&self) -> usize {
        self.outputs() * (1 + self.factors)
    }

    /// Prepares a batch for this model, and returns the ids of the rows that it needs. Call this once per batch.
    pub fn index(&self, batch: &mut SparseBatch) -> Vec<u64> {
        batch.index(self.hash_bits.map_or(u64::MAX, |bits| (1 << bits) - 1))
    }

    /// Copies rows out of the flat parameters of a model without a table.
    pub fn dense_rows(&self, parameters: &[f32], ids: &[u64]) -> Vec<f32> {
        let (rows, dim) = (&parameters[self.outputs()..], self.dim());
        ids.iter().flat_map(|&id| &rows[id as usize * dim..][..dim]).copied().collect()
    }

    /// Adds a multiple of the gradients to a flat buffer, for a model without a table.
    pub fn add_to_dense(&self, flat: &mut [f32], ids: &[u64], gradients: &HashedGradients, factor: f32) {
        let add = |sums: &mut [f32], terms: &[f32]| {
            sums.iter_mut().zip(terms).for_each(|(sum, g)| *sum += factor * g)
        };
        add(flat, &gradients.bias);
        for (&id, gradient) in ids.iter().zip(gradients.rows.chunks_exact(self.dim())) {
            add(&mut flat[self.outputs() + id as usize * self.dim()..], gradient);
        }
    }

    /// The outputs of each example: its logits, or its standardized prediction. The rows are those of a saved model.
    pub fn scores(&self, parameters: BatchParameters<'_>, batch: &SparseBatch) -> Vec<f32> {
        let rows = match self.saved_factors {
            Some(_) => parameters.rows.into(),
            None => self.effective_rows(parameters),
        };
        let mut sums = vec![0.0; self.dim()];
        let mut scores = vec![0.0; batch.len() * self.outputs()];
        for (example, scores) in scores.chunks_exact_mut(self.outputs()).enumerate() {
            self.forward(parameters.bias, &rows, (batch, example), &mut sums, scores);
        }
        scores
    }

    /// The sums of the examples' gradients, times `scale`. The rows are those that are trained.
    pub fn gradients(
        &self,
        parameters: BatchParameters<'_>,
        batch: &SparseBatch,
        scale: f32,
    ) -> HashedGradients {
        let (rows, mut sums) = (self.effective_rows(parameters), vec![0.0; self.dim()]);
        let (mut predictions, mut loss) = (vec![0.0; self.outputs()], 0.0);
        let (mut of_bias, mut of_rows) = (vec![0.0; self.outputs()], vec![0.0; rows.len()]);
        let (dim, width) = (self.dim(), 1 + self.factors);
        for (example, &label) in batch.labels().iter().enumerate() {
            self.forward(parameters.bias, &rows, (batch, example), &mut sums, &mut predictions);
            loss += f64::from(self.activate(&mut predictions, label));
            for (output, (prediction, sums)) in predictions.iter().zip(sums.chunks_exact(width)).enumerate() {
                let target = if self.outputs() == 1 { label } else { f32::from(output == label as usize) };
                let error = scale * (prediction - target);
                of_bias[output] += error;
                for (row, value) in batch.features(example) {
                    let start = row * dim + output * width;
                    of_rows[start] += error * value;
                    if self.factors > 0 {
                        let factors = of_rows[start + 1..].iter_mut().zip(&rows[start + 1..]).zip(&sums[1..]);
                        factors.for_each(|((g, factor), sum)| *g += error * value * (sum - factor * value));
                    }
                }
            }
        }
        HashedGradients { loss: (loss / batch.len() as f64) as f32, bias: of_bias, rows: of_rows }
    }

    /// Converts the logits of one example to probabilities, and returns its loss. A single probability is that of
    /// the second class. The score of a regression stays unchanged.
    pub fn activate(&self, scores: &mut [f32], label: f32) -> f32 {
        match scores {
            [score] if self.is_regression => (*score - label) * (*score - label),
            [score] => {
                let (logit, odds) = (*score, libm::expf(-score.abs()));
                *score = if logit >= 0.0 { 1.0 } else { odds } / (1.0 + odds);
                logit.max(0.0) - label * logit + libm::log1pf(odds)
            }
            _ => {
                let (largest, own) =
                    (scores.iter().copied().fold(f32::MIN, f32::max), scores[label as usize]);
                scores.iter_mut().for_each(|score| *score = libm::expf(*score - largest));
                let sum: f32 = scores.iter().sum();
                scores.iter_mut().for_each(|score| *score /= sum);
                largest - own + libm::logf(sum)
            }
        }
    }

    /// Computes an example's scores. `sums` receives the sum of its features' factors, in the layout of a row.
    fn forward(
        &self,
        bias: &[f32],
        rows: &[f32],
        (batch, example): (&SparseBatch, usize),
        sums: &mut [f32],
        scores: &mut [f32],
    ) {
        let (dim, width) = (self.dim(), 1 + self.factors);
        for (output, (score, sums)) in scores.iter_mut().zip(sums.chunks_exact_mut(width)).enumerate() {
            let features = || batch.features(example).map(|(row, value)| (row * dim + output * width, value));
            let linear: f32 = features().map(|(start, value)| rows[start] * value).sum();
            *score = self.intercepts[output] + bias[output] + linear;
            if self.factors == 0 {
                continue;
            }
            // Each feature interacts with the sum of those before it.
            sums.fill(0.0);
            for (start, value) in features() {
                let factors = &rows[start + 1..start + width];
                *score +=
                    value * factors.iter().zip(&sums[1..]).map(|(factor, sum)| factor * sum).sum::<f32>();
                sums[1..].iter_mut().zip(factors).for_each(|(sum, factor)| *sum += factor * value);
            }
        }
    }

    /// The rows with factors instead of their offsets.
    fn effective_rows<'a>(&self, BatchParameters { ids, rows, .. }: BatchParameters<'a>) -> Cow<'a, [f32]> {
        if self.factors == 0 {
            return rows.into();
        }
        let mut effective = vec![0.0; rows.len()];
        for (&id, row) in ids.iter().zip(effective.chunks_exact_mut(self.dim())) {
            Factors(self.factors as u32).fill_origin(id, row);
        }
        effective.iter_mut().zip(rows).for_each(|(fixed, trained)| *fixed += trained);
        effective.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gradients_match_finite_differences() {
        for (factors, outputs, is_regression) in [(0, 1, false), (3, 1, false), (2, 3, false), (2, 1, true)] {
            let model = HashedModel {
                factors,
                intercepts: vec![0.2; outputs],
                is_regression,
                hash_bits: Some(2),
                saved_factors: None,
            };
            let mut batch = SparseBatch::default();
            for (ids, label) in [(&[1, 6, 3][..], 1.0), (&[], 0.0), (&[2, 6, 4], 0.0)] {
                ids.iter().for_each(|&id| batch.push_feature(id, 1.5 - id as f32 / 3.0));
                batch.finish_row(label);
            }
            let ids = model.index(&mut batch);
            assert_eq!(ids, [0, 1, 2, 3]);
            let gradients_at = |flat: &[f32]| {
                let rows = &model.dense_rows(flat, &ids);
                model.gradients(BatchParameters { bias: flat, ids: &ids, rows }, &batch, 1.0 / 3.0)
            };
            let [mut flat, mut gradient] = [(); 2].map(|()| vec![0.0; outputs + 4 * model.dim()]);
            windlass_common::embedding::fill_initial(1, 1, 0.7, &mut flat);
            model.add_to_dense(
                &mut gradient,
                &ids,
                &gradients_at(&flat),
                if is_regression { 2.0 } else { 1.0 },
            );
            for (index, found) in gradient.into_iter().enumerate() {
                let [below, above] = [-0.01, 0.01].map(|change| {
                    let mut moved = flat.clone();
                    moved[index] += change;
                    gradients_at(&moved).loss
                });
                assert!(((above - below) / 0.02 - found).abs() < 2e-4, "{model:?}, parameter {index}");
            }
        }
    }
}
