//! Poses problems to train on.
//!
//! A problem has a gradient for each worker, step and set of values, and for each client's local steps.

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

/// What is trained, and on what.
pub trait Problem: Debug {
    /// The variables of the model.
    fn variables(&self) -> Vec<Variable>;

    /// How many examples this worker's batch has in this step.
    fn examples(&self, worker: WorkerId, step: Step) -> u32;

    /// Writes the mean gradient of this worker's batch at these values, in layout order, and returns the mean
    /// loss. It depends on nothing else.
    fn gradient(&self, worker: WorkerId, step: Step, values: &[f32], gradient: &mut [f32]) -> f32;

    /// The data of a client, and its work in a round. By default it makes one step on the batch of the worker
    /// with its number.
    fn client(&self, client: ClientId) -> ClientWorkload {
        let examples = self.examples(WorkerId(client.0), Step(0));
        ClientWorkload { examples, steps: 1, batch: examples }
    }

    /// As [`gradient`](Self::gradient), for one local step of a client in a round.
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

/// The data of a client, and its work in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientWorkload {
    /// Number of its examples, which is its weight in a mean.
    pub examples: u32,
    /// Local steps in each round.
    pub steps: u64,
    /// Examples of each step.
    pub batch: u32,
}
