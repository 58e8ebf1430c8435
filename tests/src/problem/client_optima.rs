//! A federated problem in which each client's loss has a different optimum.

use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::layout::{Initializer, Variable};

use super::{ClientWorkload, Problem};

/// One client's optimum and workload.
#[derive(Clone, Copy, Debug)]
pub struct ClientOptimum {
    /// The point `e` that minimizes the client's loss `|x - e|^2 / 2`. It is the same for every parameter.
    pub optimum: f32,
    /// The number of examples that the client owns.
    pub examples: u32,
    /// The number of local steps per round.
    pub steps: u64,
}

/// A quadratic problem with one optimum per client (Wang et al. 2020, "Tackling the Objective Inconsistency
/// Problem in Heterogeneous Federated Optimization", section 3.1).
#[derive(Clone, Debug)]
pub struct ClientOptima(pub Vec<ClientOptimum>);

impl ClientOptima {
    /// Returns the point to which federated averaging converges with this local learning rate.
    ///
    /// The point is `sum(p * a * e) / sum(p * a)`, where `a = 1 - (1 - learning_rate)^steps`, `p` is a
    /// client's fraction of the examples, and `e` is its optimum.
    pub fn fixed_point(&self, learning_rate: f64) -> f64 {
        let weight = |p: &ClientOptimum| {
            let left: f64 = (0..p.steps).map(|_| 1.0 - learning_rate).product();
            f64::from(p.examples) * (1.0 - left)
        };
        let sum: f64 = self.0.iter().map(weight).sum();
        self.0.iter().map(|p| weight(p) * f64::from(p.optimum)).sum::<f64>() / sum
    }
}

impl Problem for ClientOptima {
    fn variables(&self) -> Vec<Variable> {
        ["a", "b"].map(|name| Variable::new(name, &[3], Initializer::Zeros)).into()
    }

    fn examples(&self, worker: WorkerId, _: Step) -> u32 {
        self.0[worker.index()].examples
    }

    fn gradient(&self, worker: WorkerId, _: Step, parameters: &[f32], gradient: &mut [f32]) -> f32 {
        let optimum = self.0[worker.index()].optimum;
        gradient.iter_mut().zip(parameters).for_each(|(g, w)| *g = w - optimum);
        (parameters[0] - optimum) * (parameters[0] - optimum) / 2.0
    }

    fn client(&self, client: ClientId) -> ClientWorkload {
        let ClientOptimum { examples, steps, .. } = self.0[client.index()];
        ClientWorkload { examples, steps, batch: examples }
    }
}
