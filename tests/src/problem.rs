//! Synthetic training problems for tests.
//!
//! A `Problem` defines a deterministic gradient for each worker, step and parameter vector, and for each
//! local step of a client. The simulated workers and the oracles therefore compute identical gradients from
//! identical parameters.
//!
//! `Quadratic` has exact arithmetic, while `NoisyQuadratic` and `MlpProblem` round, which exposes a wrong
//! order of operations. `ClientOptima` has a known fixed point under federated averaging.

mod client_optima;
mod local;
mod mlp;
mod noisy_quadratic;
mod quadratic;
mod rows;

use std::fmt::Debug;

use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::layout::Variable;

pub use client_optima::{ClientOptima, ClientOptimum};
pub use local::{LocalUpdate, train};
pub use mlp::MlpProblem;
pub use noisy_quadratic::NoisyQuadratic;
pub use quadratic::Quadratic;
pub use rows::RowBatch;

/// A model and its training data.
pub trait Problem: Debug {
    /// The variables of the model.
    fn variables(&self) -> Vec<Variable>;

    /// Returns the batch size of `worker` in `step`.
    fn examples(&self, worker: WorkerId, step: Step) -> u32;

    /// Writes the mean gradient of the worker's batch at the given parameters, in layout order, and returns
    /// the mean loss. The result depends only on the arguments.
    fn gradient(&self, worker: WorkerId, step: Step, values: &[f32], gradient: &mut [f32]) -> f32;

    /// Returns a client's data size and work per round. By default, a client takes one step on the batch of
    /// the worker with the same ID.
    fn client(&self, client: ClientId) -> ClientWorkload {
        let examples = self.examples(WorkerId(client.0), Step(0));
        ClientWorkload { examples, steps: 1, batch: examples }
    }

    /// Like [`gradient`](Self::gradient), but for one local step of a client in a round.
    fn local_gradient(
        &self,
        client: ClientId,
        round: Step,
        _step: u64,
        parameters: &[f32],
        gradient: &mut [f32],
    ) -> f32 {
        self.gradient(WorkerId(client.0), round, parameters, gradient)
    }
}

/// The size of a client's data and the amount of training that it does per round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientWorkload {
    /// The number of examples that the client owns, which is its weight in the mean.
    pub examples: u32,
    /// Local steps in each round.
    pub steps: u64,
    /// The batch size of each local step.
    pub batch: u32,
}
