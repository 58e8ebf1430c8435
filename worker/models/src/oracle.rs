//! Test helpers that compare the models with slow, straightforward reference implementations in `f64`.

use ndarray::Array2;
use windlass_common::ids::VariableId;
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::layout::Layout;
use windlass_common::rng::{self, Rng, RngPurpose};

use super::cnn::CnnSizes;
use super::{Batch, Features, InputShape, Model};

/// Returns `len` standard normal samples, seeded only by `name`.
pub(super) fn normal(name: &str, len: usize) -> Vec<f32> {
    let mut values = vec![0.0; len];
    rng::normal(1, RngPurpose::InitialValues(name), 0, 1.0, &mut values);
    values
}

/// Asserts that numbers of magnitude about 1 are equal, up to the rounding error of `f32` sums with a few
/// thousand terms.
pub(super) fn assert_close(found: &[f32], expected: &[f64], what: &str) {
    assert_eq!(found.len(), expected.len(), "{what}");
    let scale = expected.iter().fold(1.0_f64, |max, x| max.max(x.abs()));
    for (i, (&found, expected)) in found.iter().zip(expected).enumerate() {
        assert!((f64::from(found) - expected).abs() < 1e-5 * scale, "{what} {i}: {found}, not {expected}");
    }
}

/// Returns the model's initial parameters, with zeros replaced by small random numbers to break symmetry.
pub(super) fn parameters(model: &dyn Model, seed: u64) -> Vec<f32> {
    let values = Layout::new(model.variables()).unwrap().initial_values(seed);
    let noise = normal("noise", values.len());
    values.iter().zip(noise).map(|(&value, noise)| if value == 0.0 { 0.1 * noise } else { value }).collect()
}

/// Generates random examples with features in `[0, 1)`, like normalized pixels.
pub(super) fn examples(input: InputShape, examples: usize) -> (Vec<f32>, Vec<u32>) {
    sparse_examples(input, examples, 1)
}

/// The feature densities to test: an entry `n` means that one in `n` features is nonzero.
const NONZERO_ONE_IN: [u64; 2] = [1, 4];

/// Like [`examples`], but only one in `one_in` features is nonzero on average.
fn sparse_examples(input: InputShape, examples: usize, one_in: u64) -> (Vec<f32>, Vec<u32>) {
    let mut rng = Rng::new(5, RngPurpose::Delivery);
    let mut feature = || if rng.below(one_in) == 0 { rng.unit() as f32 } else { 0.0 };
    let features = (0..examples * input.features).map(|_| feature()).collect();
    let labels = (0..examples).map(|_| rng.below(input.classes as u64) as u32).collect();
    (features, labels)
}

/// Checks a model's loss, evaluation metrics and gradient against the mean loss of a reference
/// implementation.
///
/// The finite differences use the reference implementation. In `f64`, a step of 1e-6 leaves about 9
/// significant digits and rarely crosses the kink of a ReLU. Any remaining difference from the gradient is
/// therefore the rounding error of the `f32` model.
pub(super) fn check_model(
    model: &mut dyn Model,
    count: usize,
    coordinates: usize,
    reference_loss: impl Fn(&[f64], &[f32], &[u32]) -> f64,
) {
    for one_in in NONZERO_ONE_IN {
        let (features, labels) = sparse_examples(model.input(), count, one_in);
        check_model_on_batch(model, (&features, &labels), coordinates, &reference_loss);
    }
}

fn check_model_on_batch(
    model: &mut dyn Model,
    (features, labels): (&[f32], &[u32]),
    coordinates: usize,
    reference_loss: impl Fn(&[f64], &[f32], &[u32]) -> f64,
) {
    let batch = Batch::new(features, labels);
    let values = parameters(model, 3);
    let mut gradient = vec![f32::NAN; values.len()];
    let loss = model.gradient(&values, batch, &mut gradient);
    let score = model.score(&values, batch);
    assert_eq!(score.examples, labels.len() as u64);
    assert!((score.loss() - f64::from(loss)).abs() < 1e-6 * score.loss().max(1.0), "{score:?} {loss}");

    let mut values: Vec<f64> = values.into_iter().map(f64::from).collect();
    let reference = reference_loss(&values, features, labels);
    assert!((f64::from(loss) - reference).abs() < 1e-5 * reference.max(1.0), "loss {loss}, not {reference}");

    let layout = Layout::new(model.variables()).unwrap();
    let mut rng = Rng::new(7, RngPurpose::Partition);
    for (i, variable) in layout.variables().iter().enumerate() {
        let range = layout.range(VariableId(i as u32));
        let part = &gradient[range.clone()];
        let largest = (0..part.len()).max_by(|&a, &b| part[a].abs().total_cmp(&part[b].abs())).unwrap();
        let scale = f64::from(part[largest].abs());
        let random = (0..coordinates).map(|_| rng.below(part.len() as u64) as usize);
        for index in std::iter::once(largest).chain(random) {
            let slope =
                central_difference(&mut values, range.start + index, |v| reference_loss(v, features, labels));
            let found = f64::from(part[index]);
            assert!(
                (found - slope).abs() < 1e-4 * scale + 1e-8,
                "{} value {index}: gradient {found}, finite difference {slope}",
                variable.name
            );
        }
    }
    check_directional_derivative(model, batch, &gradient);
}

fn central_difference(values: &mut [f64], index: usize, loss: impl Fn(&[f64]) -> f64) -> f64 {
    const STEP: f64 = 1e-6;
    let before = values[index];
    values[index] = before + STEP;
    let up = loss(values);
    values[index] = before - STEP;
    let down = loss(values);
    values[index] = before;
    (up - down) / (2.0 * STEP)
}

/// Checks that a step along the gradient increases the model's own loss by the predicted amount.
///
/// All parameters move, so the increase is far larger than the rounding error of an `f32` loss. For a step
/// that should change the loss by 0.2%, the rounding error is 1e-4 of the change. The tolerance allows for
/// curvature and for ReLU kinks along the step.
fn check_directional_derivative(model: &mut dyn Model, batch: Batch<'_>, gradient: &[f32]) {
    let values = parameters(model, 3);
    let square: f64 = gradient.iter().map(|&g| f64::from(g) * f64::from(g)).sum();
    let loss = model.score(&values, batch).loss();
    let step = 0.001 * loss / square;
    let mut moved = |sign: f64| {
        let values: Vec<f32> = values
            .iter()
            .zip(gradient)
            .map(|(&v, &g)| (f64::from(v) + sign * step * f64::from(g)) as f32)
            .collect();
        model.score(&values, batch).loss()
    };
    let rise = (moved(1.0) - moved(-1.0)) / (2.0 * step * square);
    assert!(
        (rise - 1.0).abs() < 0.02,
        "the loss increases by {rise} times the amount that the gradient predicts"
    );
}

/// Returns a transposed copy of a batch's feature matrix.
pub(super) fn transposed_features(batch: Batch<'_>) -> Array2<f32> {
    let Features::Floats(values) = batch.features else { unreachable!("the features are floats") };
    values.t().as_standard_layout().into_owned()
}

/// Checks that byte features and their normalized floats give bitwise identical losses, gradients and
/// evaluation metrics.
pub(super) fn check_bytes(model: &mut dyn Model, one_in: u64, count: usize) {
    let values = parameters(model, 3);
    let (features, labels) = sparse_examples(model.input(), count, one_in);
    let bytes: Vec<u8> = features.iter().map(|feature| (feature * 255.0).round() as u8).collect();
    let normalized: Vec<f32> = bytes.iter().map(|&byte| f32::from(byte) / 255.0).collect();
    let (expected, batch) = (Batch::new(&normalized, &labels), Batch::of_bytes(&bytes, &labels));
    let mut gradients = [vec![f32::NAN; values.len()], vec![f32::NAN; values.len()]];
    let [one, other] = &mut gradients;
    assert_eq!(model.gradient(&values, batch, one), model.gradient(&values, expected, other));
    assert_eq!(one, other);
    assert_eq!(model.score(&values, batch), model.score(&values, expected));
}

/// Checks that an SGD step subtracts the learning rate times the gradient from every parameter, regardless of
/// earlier calls.
pub(super) fn check_step(model: &mut dyn Model, one_in: u64, count: usize) {
    let start = parameters(model, 3);
    let (features, labels) = sparse_examples(model.input(), count, one_in);
    let batch = Batch::new(&features, &labels);
    let mut gradient = vec![f32::NAN; start.len()];
    let loss = model.gradient(&start, batch, &mut gradient);
    for learning_rate in [0.1, 3.0] {
        let mut values = start.clone();
        let found = model.descend(&mut values, batch, learning_rate, &mut AlignedFloats::default());
        assert_eq!(found.to_bits(), loss.to_bits());
        let after = start.iter().zip(&gradient);
        let after: Vec<f64> =
            after.map(|(&w, &g)| f64::from(w) - f64::from(learning_rate) * f64::from(g)).collect();
        assert_close(&values, &after, "values");
    }
}

/// Checks that a model that has already processed other batches gives results that are bitwise identical to
/// those of a new model.
pub(super) fn check_reuse(new: impl Fn() -> Box<dyn Model>) {
    let mut used = new();
    let values = parameters(&*used, 3);
    for (count, one_in) in [(64, 1), (1, 1), (100, 4), (7, 1), (3, 4), (100, 1)] {
        let (features, labels) = sparse_examples(used.input(), count, one_in);
        let batch = Batch::new(&features, &labels);
        let mut fresh = new();
        let (mut a, mut b) = (vec![f32::NAN; values.len()], vec![1e30; values.len()]);
        assert_eq!(used.gradient(&values, batch, &mut a), fresh.gradient(&values, batch, &mut b));
        assert_eq!(a, b, "batch of {count}, one in {one_in}");
        assert_eq!(used.score(&values, batch), new().score(&values, batch));
    }
    assert_eq!(used.score(&values, Batch::new(&[], &[])), super::EvalMetrics::default());
}

/// Checks that NaN in any variable or in the features makes the loss NaN.
pub(super) fn check_divergence(model: &mut dyn Model) {
    let input = model.input();
    for one_in in NONZERO_ONE_IN {
        check_divergence_on_batch(model, sparse_examples(input, 3, one_in));
    }
}

fn check_divergence_on_batch(model: &mut dyn Model, (mut features, labels): (Vec<f32>, Vec<u32>)) {
    let values = parameters(model, 3);
    let layout = Layout::new(model.variables()).unwrap();
    let mut gradient = vec![0.0; values.len()];
    for i in 0..layout.variables().len() {
        let mut values = values.clone();
        values[layout.range(VariableId(i as u32))].fill(f32::NAN);
        let batch = Batch::new(&features, &labels);
        assert!(model.gradient(&values, batch, &mut gradient).is_nan(), "variable {i}");
        assert!(model.score(&values, batch).loss_sum.is_nan(), "variable {i}");
    }
    features[1] = f32::NAN;
    assert!(model.gradient(&values, Batch::new(&features, &labels), &mut gradient).is_nan());
    // These parameters make the sums overflow.
    let huge = vec![3e38; values.len()];
    features[1] = 0.5;
    assert!(!model.gradient(&huge, Batch::new(&features, &labels), &mut gradient).is_finite());
}

/// Mean loss of a fully connected network.
pub(super) fn mlp_loss(sizes: &[usize], parameters: &[f64], features: &[f32], labels: &[u32]) -> f64 {
    let losses = features.chunks_exact(sizes[0]).zip(labels).map(|(example, &label)| {
        let mut parameters = parameters;
        let mut values: Vec<f64> = example.iter().map(|&x| f64::from(x)).collect();
        for (layer, pair) in sizes.windows(2).enumerate() {
            let last = layer + 2 == sizes.len();
            values = dense(&values, pair[1], &mut parameters, last);
        }
        cross_entropy(&values, label)
    });
    losses.sum::<f64>() / labels.len() as f64
}

/// Mean loss of the convolutional network, with direct convolutions.
pub(super) fn cnn_loss(sizes: CnnSizes, parameters: &[f64], features: &[f32], labels: &[u32]) -> f64 {
    let losses = features.chunks_exact(sizes.side * sizes.side).zip(labels).map(|(example, &label)| {
        let mut parameters = parameters;
        let image: Vec<f64> = example.iter().map(|&x| f64::from(x)).collect();
        let [first, second] = sizes.filters;
        let values = conv_stage(&image, sizes.side, 1, first, &mut parameters);
        let values = conv_stage(&values, sizes.side / 2, first, second, &mut parameters);
        let values = dense(&values, sizes.hidden, &mut parameters, false);
        cross_entropy(&dense(&values, sizes.classes, &mut parameters, true), label)
    });
    losses.sum::<f64>() / labels.len() as f64
}

fn take<'a>(parameters: &mut &'a [f64], count: usize) -> &'a [f64] {
    let (taken, rest) = parameters.split_at(count);
    *parameters = rest;
    taken
}

fn dense(input: &[f64], outputs: usize, parameters: &mut &[f64], last: bool) -> Vec<f64> {
    let weight = take(parameters, input.len() * outputs);
    let mut values = take(parameters, outputs).to_vec();
    for (x, row) in input.iter().zip(weight.chunks_exact(outputs)) {
        for (value, w) in values.iter_mut().zip(row) {
            *value += x * w;
        }
    }
    if !last {
        values.iter_mut().for_each(|v| *v = v.max(0.0));
    }
    values
}

/// Convolution with bias, ReLU and pooling, channels-last.
fn conv_stage(
    image: &[f64],
    side: usize,
    inputs: usize,
    outputs: usize,
    parameters: &mut &[f64],
) -> Vec<f64> {
    let kernel = take(parameters, 25 * inputs * outputs);
    let bias = take(parameters, outputs);
    let pooled = side / 2;
    let mut result = vec![0.0_f64; pooled * pooled * outputs];
    for (y, x) in (0..side).flat_map(|y| (0..side).map(move |x| (y, x))) {
        let mut pixel = bias.to_vec();
        for (ky, kx) in (0..5).flat_map(|ky| (0..5).map(move |kx| (ky, kx))) {
            let (iy, ix) = ((y + ky).wrapping_sub(2), (x + kx).wrapping_sub(2));
            if iy >= side || ix >= side {
                continue;
            }
            for i in 0..inputs {
                let value = image[(iy * side + ix) * inputs + i];
                let row = &kernel[((ky * 5 + kx) * inputs + i) * outputs..][..outputs];
                for (sum, w) in pixel.iter_mut().zip(row) {
                    *sum += value * w;
                }
            }
        }
        let index = (y / 2 * pooled + x / 2) * outputs;
        for (best, value) in result[index..index + outputs].iter_mut().zip(pixel) {
            *best = best.max(value);
        }
    }
    result
}

fn cross_entropy(logits: &[f64], label: u32) -> f64 {
    logits.iter().map(|x| x.exp()).sum::<f64>().ln() - logits[label as usize]
}
