//! Reference implementations that compute the expected result of a run in the simplest way, regardless of
//! speed.
//!
//! They use a single process, unsharded variables and scalar loops. `OracleModel` implements the optimizers
//! for dense parameters, `TableOracle` implements an embedding table, and `replay` recomputes a shard's
//! versions from its records.
//!
//! The oracles never call the kernels, reductions or update rules that they check. From the code under test
//! they take only the initial parameters and the learning rate schedule.

mod cohorts;
mod federated;
mod table;

use std::collections::BTreeMap;

use windlass_common::ids::{Examples, Step, WorkerId};
use windlass_common::optimizer::{FedAdam, FedYogi, Optimizer};
use windlass_common::plan::Plan;
use windlass_common::wire::{Outcome, SettledPushRecord};

pub use cohorts::train_cohorts;
pub use federated::{SummationOrder, WeightingVariant, federated};
pub use table::TableOracle;

use crate::problem::Problem;

/// A single-process reference model, consisting of parameters and optimizer state.
#[derive(Clone, Debug)]
pub struct OracleModel {
    /// The parameters, in layout order.
    pub parameters: Vec<f32>,
    optimizer: Optimizer,
    /// Each parameter's momentum, or its sum of squared gradients for Adagrad.
    first_moment: Vec<f32>,
    second_moment: Vec<f32>,
    /// The number of optimizer steps taken.
    updates: u32,
}

impl OracleModel {
    /// Creates a model with the given initial parameters.
    pub fn new(parameters: Vec<f32>, optimizer: Optimizer) -> Self {
        let all = |value| vec![value; parameters.len()];
        let second = match optimizer {
            Optimizer::FedAdam(FedAdam { tau, .. }) | Optimizer::FedYogi(FedYogi { tau, .. }) => {
                (tau * tau) as f32
            }
            _ => 0.0,
        };
        Self { first_moment: all(0.0), second_moment: all(second), parameters, optimizer, updates: 0 }
    }

    /// Creates the plan's model in its initial state.
    ///
    /// # Panics
    /// Panics if the plan is invalid.
    pub fn from_plan(plan: &Plan) -> Self {
        let layout = plan.layout().expect("a checked plan has a layout");
        Self::new(layout.initial_values(plan.seed), plan.optimizer)
    }

    /// Returns the optimizer state vector with index `number`, which has one element per parameter.
    pub fn optimizer_state(&self, number: usize) -> &[f32] {
        if number == 0 { &self.first_moment } else { &self.second_moment }
    }

    /// Returns the number of optimizer steps taken.
    pub fn updates(&self) -> u32 {
        self.updates
    }

    /// Takes one optimizer step by applying the optimizer's definition to each parameter in turn.
    ///
    /// # Panics
    /// Panics if the oracle does not implement the optimizer.
    pub fn step(&mut self, gradient: &[f32], learning_rate: f32) {
        self.updates += 1;
        assert_eq!(gradient.len(), self.parameters.len());
        for (i, &g) in gradient.iter().enumerate() {
            let w = self.parameters[i];
            let (m, v) = (&mut self.first_moment[i], &mut self.second_moment[i]);
            self.parameters[i] = match self.optimizer {
                Optimizer::Sgd(sgd) => w - learning_rate * with_weight_decay(w, g, sgd.weight_decay),
                Optimizer::Momentum(momentum) => {
                    *m = momentum.mu as f32 * *m + with_weight_decay(w, g, momentum.weight_decay);
                    w - learning_rate * *m
                }
                Optimizer::Nesterov(nesterov) => {
                    let (mu, g) = (nesterov.mu as f32, with_weight_decay(w, g, nesterov.weight_decay));
                    *m = mu * *m + g;
                    w - learning_rate * (g + mu * *m)
                }
                Optimizer::Adagrad(adagrad) => {
                    let g = with_weight_decay(w, g, adagrad.weight_decay);
                    *m += g * g;
                    w - learning_rate * g / (m.sqrt() + adagrad.epsilon as f32)
                }
                Optimizer::Adam(adam) => {
                    let g = with_weight_decay(w, g, adam.weight_decay);
                    *m = adam.beta1 as f32 * *m + (1.0 - adam.beta1) as f32 * g;
                    *v = adam.beta2 as f32 * *v + (1.0 - adam.beta2) as f32 * (g * g);
                    let step = (f64::from(learning_rate) / (1.0 - power(adam.beta1, self.updates))) as f32;
                    let root = (1.0 / (1.0 - power(adam.beta2, self.updates)).sqrt()) as f32;
                    w - step * *m / (v.sqrt() * root + adam.epsilon as f32)
                }
                Optimizer::FedAdam(fed) => {
                    *m = fed.beta1 as f32 * *m + (1.0 - fed.beta1) as f32 * g;
                    *v = fed.beta2 as f32 * *v + (1.0 - fed.beta2) as f32 * (g * g);
                    w - learning_rate * *m / (v.sqrt() + fed.tau as f32)
                }
                Optimizer::FedYogi(fed) => {
                    *m = fed.beta1 as f32 * *m + (1.0 - fed.beta1) as f32 * g;
                    let change = (1.0 - fed.beta2) as f32 * (g * g);
                    if *v > g * g {
                        *v -= change;
                    } else if *v < g * g {
                        *v += change;
                    }
                    w - learning_rate * *m / (v.sqrt() + fed.tau as f32)
                }
                other => panic!("the oracle does not know {other}"),
            };
        }
    }
}

fn with_weight_decay(w: f32, g: f32, decay: f64) -> f32 {
    if decay == 0.0 { g } else { g + decay as f32 * w }
}

fn power(base: f64, exponent: u32) -> f64 {
    (0..exponent).fold(1.0, |product, _| product * base)
}

/// Returns the mean of the gradients, weighted by their example counts.
///
/// The terms are summed in the given order (`S = c1 * x1`, then `S += ci * xi`), followed by a single
/// division. A single gradient is returned unchanged.
///
/// # Panics
/// Panics if `gradients` is empty.
pub fn weighted_mean(gradients: &[(u32, &[f32])]) -> Vec<f32> {
    if let [(_, only)] = gradients {
        return only.to_vec();
    }
    let total: u64 = gradients.iter().map(|(count, _)| u64::from(*count)).sum();
    let mut mean = Vec::new();
    for i in 0..gradients[0].1.len() {
        let mut sum = gradients[0].0 as f32 * gradients[0].1[i];
        for (count, gradient) in &gradients[1..] {
            sum += *count as f32 * gradient[i];
        }
        mean.push(sum / total as f32);
    }
    mean
}

/// Returns the expected result of synchronous training. Each step computes the gradients of `ranks` in order
/// and applies their weighted mean.
pub fn synchronous(plan: &Plan, problem: &dyn Problem, ranks: &[WorkerId]) -> Vec<f32> {
    let mut model = OracleModel::from_plan(plan);
    let (mut applied, target) = (0_u64, plan.examples_target().0);
    let mut step = Step(0);
    while applied < target {
        let gradients: Vec<(u32, Vec<f32>)> = ranks
            .iter()
            .map(|&rank| {
                let mut gradient = vec![0.0; model.parameters.len()];
                problem.gradient(rank, step, &model.parameters, &mut gradient);
                (problem.examples(rank, step), gradient)
            })
            .collect();
        let borrowed: Vec<(u32, &[f32])> =
            gradients.iter().map(|(count, g)| (*count, g.as_slice())).collect();
        model.step(&weighted_mean(&borrowed), plan.schedule.rate(applied, target));
        applied += gradients.iter().map(|(count, _)| u64::from(*count)).sum::<u64>();
        step = step.next();
    }
    model.parameters
}

/// Sequential SGD on the batches of worker 0.
pub fn sequential(plan: &Plan, problem: &dyn Problem) -> Vec<f32> {
    let mut model = OracleModel::from_plan(plan);
    let (mut applied, target) = (0_u64, plan.examples_target().0);
    let mut gradient = vec![0.0; model.parameters.len()];
    let mut step = Step(0);
    while applied < target {
        problem.gradient(WorkerId(0), step, &model.parameters, &mut gradient);
        model.step(&gradient, plan.schedule.rate(applied, target));
        applied += u64::from(problem.examples(WorkerId(0), step));
        step = step.next();
    }
    model.parameters
}

/// Runs SGD on the batches of worker 0, computing each gradient while the previous one is in flight. The
/// first two gradients use the initial parameters, and each later one uses parameters that are one step
/// stale.
pub fn one_step_stale(plan: &Plan, problem: &dyn Problem) -> Vec<f32> {
    let mut model = OracleModel::from_plan(plan);
    let (mut applied, target) = (0_u64, plan.examples_target().0);
    let (mut stale_parameters, mut gradient) = (model.parameters.clone(), vec![0.0; model.parameters.len()]);
    let mut step = Step(0);
    while applied < target {
        problem.gradient(WorkerId(0), step, &stale_parameters, &mut gradient);
        stale_parameters.clone_from(&model.parameters);
        model.step(&gradient, plan.schedule.rate(applied, target));
        applied += u64::from(problem.examples(WorkerId(0), step));
        step = step.next();
    }
    model.parameters
}

/// Recomputes every version of a shard's parameters from the shard's records.
///
/// `model` holds the initial parameters. `step` computes the next version from that version's pushes, which
/// are sorted by client. It also receives the number of examples applied before them, and all earlier
/// versions. Returns all versions and the final model.
///
/// # Panics
/// Panics if the records are inconsistent, because versions are out of order or counts do not add up.
pub fn replay<'r>(
    mut model: OracleModel,
    records: impl Iterator<Item = &'r SettledPushRecord>,
    step: impl Fn(&mut OracleModel, &[&'r SettledPushRecord], Examples, &[Vec<f32>]),
) -> (Vec<Vec<f32>>, OracleModel) {
    let mut by_version: BTreeMap<u64, Vec<&SettledPushRecord>> = BTreeMap::new();
    let mut last = 0;
    for record in records {
        if let Outcome::Applied { version, staleness } = record.outcome {
            assert!(version.0 >= last, "versions must not decrease: {record:?}");
            assert_eq!(
                staleness,
                version.0 - 1 - record.base.0,
                "staleness must equal the number of updates since the base version: {record:?}"
            );
            last = version.0;
            by_version.entry(version.0).or_default().push(record);
        }
    }
    let mut examples = Examples(0);
    let mut versions = vec![model.parameters.clone()];
    for (number, mut pushes) in by_version {
        assert_eq!(number, versions.len() as u64, "a version is missing from the records");
        pushes.sort_by_key(|r| (r.client, r.worker, r.sequence));
        step(&mut model, &pushes, examples, &versions);
        examples.0 += pushes.iter().map(|r| r.work).sum::<u64>();
        assert!(pushes.iter().all(|r| r.examples_applied == examples), "wrong example total: {pushes:?}");
        versions.push(model.parameters.clone());
    }
    (versions, model)
}

#[cfg(test)]
mod tests {
    use windlass_common::optimizer::{Adam, Momentum, Sgd};

    use super::*;

    #[test]
    fn optimizer_steps_match_hand_computation() {
        let stepped = |optimizer, gradients: &[f32], learning_rate| {
            let mut model = OracleModel::new(vec![1.0], optimizer);
            gradients.iter().for_each(|&g| model.step(&[g], learning_rate));
            model.parameters[0]
        };
        assert_eq!(stepped(Optimizer::Sgd(Sgd { weight_decay: 0.5 }), &[1.0], 0.5), 0.25);
        let momentum = Momentum { mu: 0.5, weight_decay: 0.0 };
        assert_eq!(stepped(Optimizer::Momentum(momentum), &[2.0, 1.0], 0.25), 0.0);
        // The size of Adam's first step equals the learning rate, regardless of the gradient's magnitude.
        assert!((stepped(Optimizer::Adam(Adam::default()), &[123.0], 0.1) - 0.9).abs() < 1e-6);
    }

    #[test]
    fn federated_steps_match_hand_computation() {
        // Algorithm 2 of Reddi et al. 2021, starting at w = 0 with model deltas 1, 0.5 and -0.25.
        let last = |optimizer| {
            let mut model = OracleModel::new(vec![0.0], optimizer);
            [-1.0, -0.5, 0.25].iter().for_each(|&g| model.step(&[g], 0.1));
            model.parameters[0]
        };
        assert!((last(Optimizer::FedAdam(FedAdam::default())) - 0.311_747_7).abs() < 1e-6);
        assert!((last(Optimizer::FedYogi(FedYogi::default())) - 0.310_503_7).abs() < 1e-6);
    }

    #[test]
    fn means_match_hand_computation() {
        assert_eq!(weighted_mean(&[(1, &[1.0]), (3, &[5.0])]), [4.0]);
        assert_eq!(weighted_mean(&[(7, &[0.1])]), [0.1]);
        assert_eq!(weighted_mean(&[(1, &[1e8]), (1, &[-1e8]), (1, &[1.0])]), [1.0 / 3.0], "order matters");
    }
}
