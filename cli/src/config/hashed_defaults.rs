//! Chooses the epochs, the batch size and the learning rate of a model with hashed features from the shape of its data.
//!
//! `benches/peers/defaults.py` checks these rules against scikit-learn on public tables.

use windlass_common::optimizer::Optimizer;
use windlass_common::plan::Plan;
use windlass_process::Outcome;
use windlass_worker::models::HashedModel;

/// A large file gets one epoch, because rare ids overfit in the second. A small one gets more, up to so many examples.
const EXAMPLES_MIN: u64 = 64_000;
const EXAMPLES_MIN_WITH_RARE_IDS: u64 = 8_000;
/// More epochs would overfit a tiny table.
const EPOCHS_MAX: u64 = 50;
const FM_EPOCHS_MAX: u64 = 20;
/// One epoch may be a single round, and local SGD learns rare features slowly.
const FEDERATED_EPOCHS: [u64; 2] = [8, 20];
/// Ids are rare if more than this many, and more than a twentieth of all features, occur only once in the test set.
const SINGLETONS_MIN: f64 = 200.0;
/// LIBSVM rows with a larger mean squared norm are taken to be unscaled.
const UNSCALED_NORM_MIN: f64 = 1000.0;

/// A worker takes at least this many steps per epoch, within limits on the batch size. A large batch transfers a
/// frequent feature's row once for many examples. Logistic regression with FTRL needs the fewest steps.
const LOGISTIC_STEPS_MIN: u64 = 60;
const STEPS_MIN: u64 = 200;
const BATCH_SIZE_MIN: u64 = 32;
const BATCH_SIZE_MAX: u64 = 16_384;

/// What the defaults depend on.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataShape {
    examples: u64,
    /// The mean squared norm of an example's features.
    norm: f64,
    is_regression: bool,
    has_factors: bool,
    has_rare_ids: bool,
    is_unscaled: bool,
}

impl DataShape {
    /// `count_singletons` returns the number of some test examples, and of the ids that occur in only one of them.
    pub(super) fn new(plan: &Plan, norm: f64, count_singletons: impl FnOnce() -> (usize, usize)) -> Self {
        let (examples, norm) = (plan.data.train_examples, norm.max(1.0));
        let has_rare_ids = examples < EXAMPLES_MIN && {
            let (sampled, singletons) = count_singletons();
            singletons as f64 > SINGLETONS_MIN.max(sampled as f64 * norm / 20.0)
        };
        Self {
            examples,
            norm,
            is_regression: plan.is_regression(),
            has_factors: plan.hashed().is_some_and(|hashed| hashed.factors.is_some()),
            has_rare_ids,
            is_unscaled: plan.hashed().is_some_and(|hashed| hashed.libsvm) && norm > UNSCALED_NORM_MIN,
        }
    }

    pub(super) fn epochs(&self, needs_rounds: bool) -> f64 {
        let [least, most] = match self.has_factors && !self.is_unscaled {
            _ if needs_rounds => FEDERATED_EPOCHS,
            true => [1, FM_EPOCHS_MAX],
            false => [1, EPOCHS_MAX],
        };
        self.wanted_epochs().clamp(least, most) as f64
    }

    /// Whether the learning rate warms up and decays. That removes FTRL's overshoot in the first steps, when all
    /// columns of a wide table move at once, and its noise in the last. A click log in one epoch does better without,
    /// and a decay would weaken the penalties.
    pub(super) fn is_annealed(&self, optimizer: Optimizer) -> bool {
        let is_click_log = !self.is_regression && !self.is_unscaled && self.wanted_epochs() == 1;
        !is_click_log && matches!(optimizer, Optimizer::Ftrl(ftrl) if ftrl.l1 == 0.0 && ftrl.l2 == 0.0)
    }

    /// The learning rate of an adaptive optimizer, or `None` for SGD.
    pub(super) fn adaptive_lr(&self, optimizer: Optimizer, is_annealed: bool) -> Option<f64> {
        let examples = self.examples as f64;
        let adaptive = match self.has_factors {
            // Large values amplify the random initial factors, which takes large steps to undo.
            true if self.is_unscaled => 0.1,
            // The interactions grow with the square of a row's width.
            true => (examples.sqrt() / (100.0 * self.norm)).clamp(0.02, 0.2),
            // The mean of an annealed learning rate is half its peak.
            false => ((examples / self.norm).sqrt() / 20.0).min(if is_annealed { 0.4 } else { 0.2 }),
        };
        match optimizer {
            Optimizer::Ftrl(_) => Some(rounded(adaptive)),
            Optimizer::Adagrad(_) => Some(rounded(adaptive.min(0.1))),
            Optimizer::Adam(_) | Optimizer::Adamw(_) => Some(0.01),
            _ => None,
        }
    }

    /// The learning rate of SGD, which diverges above 2 divided by the curvature. The mean squared norm of the most
    /// extreme client bounds that for a usual batch, and the largest one for a batch with an outlier. The log loss has a
    /// quarter of the curvature, and bounded gradients.
    pub(super) fn sgd_lr(&self, batch_size: u32, norms: impl FnOnce() -> Outcome<[f64; 2]>) -> Outcome<f64> {
        let stable = match self.is_regression {
            true => {
                norms().map(|[usual, largest]| 0.5 * usual.recip().min(f64::from(batch_size) / largest))?
            }
            false => 2.0 / self.norm,
        };
        Ok(rounded((stable / if self.has_factors { 2.0 } else { 1.0 }).min(0.1)))
    }

    fn wanted_epochs(&self) -> u64 {
        if self.has_rare_ids { EXAMPLES_MIN_WITH_RARE_IDS } else { EXAMPLES_MIN }.div_ceil(self.examples)
    }
}

pub(super) fn batch_size(plan: &Plan) -> u32 {
    let is_quick = plan.model.name == HashedModel::LOGISTIC && matches!(plan.optimizer, Optimizer::Ftrl(_));
    let batches = u64::from(plan.cluster.workers) * if is_quick { LOGISTIC_STEPS_MIN } else { STEPS_MIN };
    // With many features, classes or factors, the rows of a batch take no more memory than the shuffle buffer.
    let dim = plan.model.tables.first().map_or(1, |table| u64::from(table.dim));
    let fitting = plan.hashed().map_or(u64::MAX, |hashed| hashed.shuffle_rows / dim);
    1 << (plan.data.train_examples / batches).min(fitting).clamp(BATCH_SIZE_MIN, BATCH_SIZE_MAX).ilog2()
}

/// A learning rate with two digits, as a person would write it.
pub(super) fn rounded(lr: f64) -> f64 {
    format!("{lr:.1e}").parse().unwrap_or(lr)
}
