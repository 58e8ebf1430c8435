//! Computes the expected result of federated averaging by training each round's clients sequentially in one
//! process.

use windlass_common::ids::{ClientId, Step};
use windlass_common::plan::{ClientWeighting, Mode, Plan, Sampler};
use windlass_common::rng::{Rng, RngPurpose};

use super::{OracleModel, weighted_mean};
use crate::problem::{Problem, train};

/// The order in which the clients' pseudo-gradients are summed. Only one order is correct, and tests use the
/// other to show that the order matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SummationOrder {
    /// Ascending order of client ID, which is correct.
    Ascending,
    /// Descending order of client ID, which is deliberately wrong.
    Descending,
}

/// How the oracle weights each client in the mean. Only one variant is correct, and tests use the others to
/// show that the weights matter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WeightingVariant {
    /// Uses the weights that the plan specifies.
    AsPlanned,
    /// Swaps the weights of the first two clients of each cohort, which is deliberately wrong.
    Swapped,
    /// Uses uniform weights if the plan weights by examples, and vice versa, which is deliberately wrong.
    OppositeScheme,
}

/// Trains all rounds of a fedavg plan that waits for every selected client, and returns the final parameters.
///
/// # Panics
/// Panics if the mode is not fedavg, if a round can close without every selected client, or if the sampler is
/// not uniform.
pub fn federated(
    plan: &Plan,
    problem: &dyn Problem,
    order: SummationOrder,
    weighting: WeightingVariant,
) -> Vec<f32> {
    let Mode::Fedavg(fedavg) = &plan.mode else { panic!("{} has no rounds", plan.mode) };
    assert_eq!(
        (fedavg.asked, fedavg.quorum),
        (fedavg.cohort, fedavg.cohort),
        "rounds must wait for all clients"
    );
    let mut model = OracleModel::from_plan(plan);
    for round in 0..fedavg.rounds {
        let clients = match fedavg.sampler {
            Sampler::Uniform => sample_clients(plan.seed, round, plan.clients.count, fedavg.cohort),
            ref other => panic!("the oracle does not know {other:?}"),
        };
        let by_examples =
            (fedavg.weights == ClientWeighting::Examples) != (weighting == WeightingVariant::OppositeScheme);
        let pushes: Vec<Vec<f32>> = clients
            .iter()
            .map(|&c| {
                train(problem, c, Step(round), fedavg.local.rate as f32, &model.parameters).pseudo_gradient
            })
            .collect();
        let weight = |&c: &ClientId| if by_examples { problem.client(c).examples } else { 1 };
        let mut weights: Vec<u32> = clients.iter().map(weight).collect();
        if weighting == WeightingVariant::Swapped {
            weights.swap(0, 1);
        }
        let mut weighted: Vec<(u32, &[f32])> =
            weights.into_iter().zip(pushes.iter().map(Vec::as_slice)).collect();
        if order == SummationOrder::Descending {
            weighted.reverse();
        }
        model.step(&weighted_mean(&weighted), plan.schedule.rate(round, fedavg.rounds));
    }
    model.parameters
}

/// Samples clients without replacement. After each draw, the first remaining client moves to the position of
/// the drawn client.
fn sample_clients(seed: u64, round: u64, clients: u32, count: u32) -> Vec<ClientId> {
    let mut rng = Rng::new(seed, RngPurpose::Cohort { round });
    let mut remaining: Vec<u32> = (0..clients).collect();
    let mut sampled = Vec::new();
    while sampled.len() < count as usize {
        let at = rng.below(remaining.len() as u64) as usize;
        sampled.push(ClientId(remaining[at]));
        remaining[at] = remaining[0];
        remaining.remove(0);
    }
    sampled.sort();
    sampled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_has_each_client_at_most_once() {
        for round in 0..20 {
            let mut sampled = sample_clients(3, round, 9, 7);
            assert!(sampled.iter().all(|c| c.0 < 9));
            sampled.dedup();
            assert_eq!(sampled.len(), 7);
        }
        assert_ne!(sample_clients(3, 0, 9, 4), sample_clients(3, 1, 9, 4));
    }
}
