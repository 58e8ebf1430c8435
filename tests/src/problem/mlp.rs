//! A small classification problem for a two-layer network, in which every operation has rounding error.

use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::rng::{self, Rng, RngPurpose};

use super::{ClientWorkload, Problem};

/// The number of input features per example.
const INPUTS: usize = 23;
/// The number of units in the hidden layer.
const HIDDEN: usize = 47;
const CLASSES: usize = 5;
/// The number of examples in the synthetic dataset.
const EXAMPLES: usize = 200;

/// A softmax classifier with one hidden ReLU layer, on seeded synthetic data. The worker and the step
/// determine each batch.
#[derive(Debug)]
pub struct MlpProblem {
    seed: u64,
    /// The features of all examples, as a row-major matrix of `EXAMPLES` by `INPUTS`.
    inputs: Vec<f32>,
    labels: Vec<usize>,
    /// Size of the batch of worker 0.
    batch: u32,
    /// The difference in batch size between consecutive workers.
    batch_increment: u32,
}

/// The offset between the first examples of consecutive clients. Each client owns a contiguous range of the
/// examples.
const CLIENT_STRIDE: usize = 37;

impl MlpProblem {
    /// A problem with batches of `batch` examples for every worker.
    pub fn new(seed: u64, batch: u32) -> Self {
        let mut inputs = vec![0.0; EXAMPLES * INPUTS];
        rng::normal(seed, RngPurpose::InitialValues("inputs"), 0, 1.0, &mut inputs);
        let mut teacher = vec![0.0; INPUTS * CLASSES];
        rng::normal(seed, RngPurpose::InitialValues("teacher"), 0, 1.0, &mut teacher);
        let label = |input: &[f32]| {
            let score = |c: usize| -> f32 {
                input.iter().zip(teacher.iter().skip(c).step_by(CLASSES)).map(|(x, t)| x * t).sum()
            };
            (0..CLASSES).max_by(|&a, &b| score(a).total_cmp(&score(b))).unwrap_or(0)
        };
        let labels = inputs.chunks(INPUTS).map(label).collect();
        Self { seed, inputs, labels, batch, batch_increment: 0 }
    }

    /// Creates a problem in which worker `k` has a batch size of `batch + k * batch_increment`, so that
    /// pushes differ in weight.
    pub fn with_uneven_batches(seed: u64, batch: u32, batch_increment: u32) -> Self {
        Self { batch_increment, ..Self::new(seed, batch) }
    }
}

impl MlpProblem {
    /// Writes the mean gradient over `examples` and returns their mean loss.
    fn batch_gradient(&self, examples: &[usize], parameters: &[f32], gradient: &mut [f32]) -> f32 {
        let (hidden_weight, rest) = parameters.split_at(INPUTS * HIDDEN);
        let (hidden_bias, rest) = rest.split_at(HIDDEN);
        let (output_weight, output_bias) = rest.split_at(HIDDEN * CLASSES);
        gradient.fill(0.0);
        let (hidden_weight_grad, rest) = gradient.split_at_mut(INPUTS * HIDDEN);
        let (hidden_bias_grad, rest) = rest.split_at_mut(HIDDEN);
        let (output_weight_grad, output_bias_grad) = rest.split_at_mut(HIDDEN * CLASSES);

        let mut loss = 0.0;
        for &example in examples {
            let input = &self.inputs[example * INPUTS..][..INPUTS];
            let mut hidden = [0.0_f32; HIDDEN];
            hidden.copy_from_slice(hidden_bias);
            for (x, row) in input.iter().zip(hidden_weight.chunks(HIDDEN)) {
                hidden.iter_mut().zip(row).for_each(|(h, w)| *h += x * w);
            }
            hidden.iter_mut().for_each(|h| *h = h.max(0.0));
            let mut logits = [0.0_f32; CLASSES];
            logits.copy_from_slice(output_bias);
            for (h, row) in hidden.iter().zip(output_weight.chunks(CLASSES)) {
                logits.iter_mut().zip(row).for_each(|(s, w)| *s += h * w);
            }
            let errors = cross_entropy_gradient(logits, self.labels[example], &mut loss);
            for (i, (h, row)) in hidden.iter().zip(output_weight.chunks(CLASSES)).enumerate() {
                output_weight_grad[i * CLASSES..][..CLASSES]
                    .iter_mut()
                    .zip(&errors)
                    .for_each(|(g, e)| *g += h * e);
                if *h <= 0.0 {
                    continue;
                }
                let back: f32 = row.iter().zip(&errors).map(|(w, e)| w * e).sum();
                hidden_bias_grad[i] += back;
                input.iter().enumerate().for_each(|(j, x)| hidden_weight_grad[j * HIDDEN + i] += x * back);
            }
            output_bias_grad.iter_mut().zip(&errors).for_each(|(g, e)| *g += e);
        }
        gradient.iter_mut().for_each(|g| *g /= examples.len() as f32);
        loss / examples.len() as f32
    }
}

impl Problem for MlpProblem {
    fn variables(&self) -> Vec<Variable> {
        let layer = |name: &str, shape: &[usize], initial| {
            let shape: Vec<u64> = shape.iter().map(|&d| d as u64).collect();
            Variable::new(name, &shape, initial)
        };
        let he = |fan_in: usize| Initializer::HeNormal { fan_in: fan_in as u64 };
        vec![
            layer("hidden/weight", &[INPUTS, HIDDEN], he(INPUTS)),
            layer("hidden/bias", &[HIDDEN], Initializer::Zeros),
            layer("output/weight", &[HIDDEN, CLASSES], he(HIDDEN)),
            layer("output/bias", &[CLASSES], Initializer::Zeros),
        ]
    }

    fn examples(&self, worker: WorkerId, _: Step) -> u32 {
        self.batch + worker.0 * self.batch_increment
    }

    fn gradient(&self, worker: WorkerId, step: Step, parameters: &[f32], gradient: &mut [f32]) -> f32 {
        let mut rng = Rng::new(self.seed, RngPurpose::Shuffle { worker: worker.0, pass: step.0 });
        let example = |_| rng.below(EXAMPLES as u64) as usize;
        let examples: Vec<usize> = (0..self.examples(worker, step)).map(example).collect();
        self.batch_gradient(&examples, parameters, gradient)
    }

    /// Each client has at least 20 examples and takes one to three local steps.
    fn client(&self, client: ClientId) -> ClientWorkload {
        let examples = 20 + client.0 * self.batch_increment;
        ClientWorkload { examples, steps: 1 + u64::from(client.0 % 3), batch: self.batch.min(examples) }
    }

    fn local_gradient(
        &self,
        client: ClientId,
        round: Step,
        step: u64,
        parameters: &[f32],
        gradient: &mut [f32],
    ) -> f32 {
        let workload = self.client(client);
        let purpose = RngPurpose::ClientShuffle { client: client.0, round: round.0 * workload.steps + step };
        let mut rng = Rng::new(self.seed, purpose);
        let own = |i| (client.index() * CLIENT_STRIDE + i) % EXAMPLES;
        let example = |_| own(rng.below(u64::from(workload.examples)) as usize);
        let examples: Vec<usize> = (0..workload.batch).map(example).collect();
        self.batch_gradient(&examples, parameters, gradient)
    }
}

/// Returns the gradient of the cross-entropy with respect to the logits, and adds the cross-entropy to
/// `loss`.
fn cross_entropy_gradient(logits: [f32; CLASSES], label: usize, loss: &mut f32) -> [f32; CLASSES] {
    let largest = logits.iter().copied().fold(f32::MIN, f32::max);
    let powers = logits.map(|s| (s - largest).exp());
    let sum: f32 = powers.iter().sum();
    let mut errors = powers.map(|p| p / sum);
    *loss -= errors[label].max(f32::MIN_POSITIVE).ln();
    errors[label] -= 1.0;
    errors
}

#[cfg(test)]
mod tests {
    use windlass_common::layout::Layout;

    use super::*;

    #[test]
    fn gradient_matches_finite_differences() {
        let network = MlpProblem::new(3, 7);
        let layout = Layout::new(network.variables()).unwrap();
        let mut parameters = layout.initial_values(3);
        let (worker, step) = (WorkerId(1), Step(2));
        let mut gradient = vec![0.0; parameters.len()];
        network.gradient(worker, step, &parameters, &mut gradient);
        let mut ignored = vec![0.0; parameters.len()];
        let mut checked = 0;
        for i in (0..parameters.len()).step_by(13) {
            let before = parameters[i];
            let mut at = |w: f32| {
                parameters[i] = w;
                network.gradient(worker, step, &parameters, &mut ignored)
            };
            let slope = (at(before + 1e-2) - at(before - 1e-2)) / 2e-2;
            parameters[i] = before;
            assert!(
                (slope - gradient[i]).abs() < 2e-2,
                "parameter {i}: expected {slope}, got {}",
                gradient[i]
            );
            checked += usize::from(gradient[i].abs() > 2e-2);
        }
        assert!(checked > 10, "too few gradient elements are large enough to check");
    }
}
