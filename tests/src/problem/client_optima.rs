//! Poses clients that each want the values to be at a point of their own.

use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::layout::{Initializer, Variable};

use super::{ClientWorkload, Problem};

/// The point that a client wants, and the work that it does for it.
#[derive(Clone, Copy, Debug)]
pub struct ClientOptimum {
    /// The point at which its loss |x - e|^2 / 2 is least, the same for every value.
    pub optimum: f32,
    /// Its number of examples.
    pub examples: u32,
    /// Its local steps in each round.
    pub steps: u64,
}

/// Clients with one point each (Wang et al. 2020, "Tackling the Objective Inconsistency Problem in
/// Heterogeneous Federated Optimization", section 3.1).
#[derive(Clone, Debug)]
pub struct ClientOptima(pub Vec<ClientOptimum>);

impl ClientOptima {
    /// The point at which federated averaging with this local rate ends: sum p a e / sum p a. Here
    /// a = 1 - (1 - rate)^steps, and p is the share of the examples.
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
