//! A reference implementation of a client's local training, using plain SGD in scalar loops.

use windlass_common::ids::{ClientId, Step};

use super::Problem;

/// The result of a client's training.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalUpdate {
    /// The parameters before local training minus the parameters after it.
    pub pseudo_gradient: Vec<f32>,
    /// Examples whose gradients were computed, counted with repetition.
    pub work: u64,
    /// The mean loss of the last local step.
    pub loss: f32,
}

/// Runs all of a client's local steps for one round, starting from the parameters `start`.
pub fn train(
    problem: &dyn Problem,
    client: ClientId,
    round: Step,
    learning_rate: f32,
    start: &[f32],
) -> LocalUpdate {
    let workload = problem.client(client);
    let mut parameters = start.to_vec();
    let mut gradient = vec![0.0; start.len()];
    let mut loss = 0.0;
    for step in 0..workload.steps {
        loss = problem.local_gradient(client, round, step, &parameters, &mut gradient);
        for i in 0..parameters.len() {
            parameters[i] -= learning_rate * gradient[i];
        }
    }
    let pseudo_gradient = (0..start.len()).map(|i| start[i] - parameters[i]).collect();
    LocalUpdate { pseudo_gradient, work: workload.steps * u64::from(workload.batch), loss }
}
