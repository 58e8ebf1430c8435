//! Implements fully connected networks with ReLU between the layers, such as softmax regression and the 2NN
//! of McMahan et al. 2017.
//!
//! `Mlp` is a sequence of `Dense` layers and their scratch buffers. For each micro-batch, a layer's
//! `InputCache` decides whether the input is sparse enough to skip its zeros. The backward pass reuses that
//! decision and the sparsity pattern.

use std::fmt;

use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::kernels::sparse::{SparseMatrix, SparsityPattern};
use windlass_common::layout::{Initializer, Variable};

use super::dense::{Accumulate, Activation, Dense, DenseScratch, LayerInput, mask_by_activation, matrix};
use super::layer_hooks::ComputeProgress;
use super::{
    Batch, EvalMetrics, Features, FlatBuffers, InputShape, LayerHooks, MicroBatch, Model, descend, loss,
};

/// The maximum number of examples processed at once. Larger batches are split so that the activations stay
/// small and in the cache: 60,000 examples at once would need 200 MB for 2NN. The split determines the order
/// of summation, so changing this size changes the rounding of results.
const MICRO_BATCH_SIZE: usize = 512;
/// The minimum number of layer outputs at which scanning the layer's input for zeros pays off.
const SPARSE_OUTPUTS_MIN: usize = 32;

/// A multilayer perceptron: fully connected layers with ReLU between them, followed by a softmax
/// cross-entropy loss.
pub struct Mlp {
    layers: Vec<Dense>,
    /// The number of features per example and the number of classes.
    input: InputShape,
    /// The preprocessed input of each layer.
    input_caches: Vec<InputCache>,
    /// The outputs of each layer for the current micro-batch, with shape `[examples, outputs]`. The backward
    /// pass replaces them with their gradients.
    outputs: Vec<AlignedFloats>,
    /// Scratch space for the gradient of a layer's outputs while the outputs are still needed.
    delta: AlignedFloats,
    scratch: DenseScratch,
}

/// A layer's preprocessed input for the current micro-batch, shared by the forward and backward passes.
#[derive(Clone, Debug, Default)]
struct InputCache {
    /// Whether the input has enough zeros that skipping them is faster.
    is_sparse: bool,
    /// The positions of the input's nonzero elements.
    pattern: SparsityPattern,
    /// The input converted to floats, used only if it consists of bytes and is not sparse.
    floats: Vec<f32>,
}

impl InputCache {
    /// Prepares the input for the forward pass through a layer.
    fn prepare_forward<'a>(&'a mut self, features: &'a Features<'_>, layer: &Dense) -> LayerInput<'a> {
        let values = features.as_contiguous().filter(|_| layer.outputs() >= SPARSE_OUTPUTS_MIN);
        self.is_sparse = values.is_some_and(|values| {
            self.pattern.index_rows(values, features.feature_count());
            let nonzeros_max =
                (features.examples() * features.feature_count()) as f32 * layer.sparse_density_max();
            self.pattern.nonzero_count() <= nonzeros_max as usize
        });
        if !self.is_sparse {
            features.floats(&mut self.floats);
        }
        self.layer_input(features)
    }

    /// Prepares the same input for the backward pass.
    fn prepare_backward<'a>(&'a mut self, features: &'a Features<'_>) -> LayerInput<'a> {
        if self.is_sparse {
            self.pattern.index_columns();
        }
        self.layer_input(features)
    }

    fn layer_input<'a>(&'a self, features: &'a Features<'_>) -> LayerInput<'a> {
        match (features.as_contiguous().filter(|_| self.is_sparse), features) {
            (Some(values), _) => LayerInput::Sparse(SparseMatrix { values, pattern: &self.pattern }),
            (None, Features::Floats(values)) => LayerInput::Dense(values.reborrow()),
            (None, Features::Bytes(_)) => LayerInput::dense(&self.floats, features.feature_count()),
        }
    }
}

/// Returns a layer's input: the outputs of the previous layer, or the batch's features for the first layer.
fn layer_features<'a>(batch: &'a Batch<'_>, outputs: &'a [AlignedFloats], layer: &Dense) -> Features<'a> {
    match outputs.last() {
        None => batch.features.reborrow(),
        Some(values) => Features::Floats(matrix(values, batch.len(), layer.inputs())),
    }
}

impl fmt::Debug for Mlp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mlp").field("layers", &self.layers).finish_non_exhaustive()
    }
}

impl Mlp {
    /// Creates a network. `sizes` lists the number of features, the width of each hidden layer, and the
    /// number of classes.
    ///
    /// # Panics
    /// If there are fewer than two sizes.
    pub fn new(sizes: &[usize]) -> Self {
        let (Some(&features), Some(&classes), true) = (sizes.first(), sizes.last(), sizes.len() >= 2) else {
            panic!("a network needs features and classes, not the sizes {sizes:?}");
        };
        let mut layers = Vec::new();
        let mut start = 0;
        for pair in sizes.windows(2) {
            let layer = Dense::new(pair[0], pair[1], start);
            start = layer.end();
            layers.push(layer);
        }
        let outputs = vec![AlignedFloats::default(); layers.len()];
        let input_caches = vec![InputCache::default(); layers.len()];
        let input = InputShape { features, classes };
        Self {
            layers,
            input,
            input_caches,
            outputs,
            delta: AlignedFloats::default(),
            scratch: DenseScratch::default(),
        }
    }

    /// Runs the forward pass for at most `MICRO_BATCH_SIZE` examples. Returns `None` if the hooks cannot
    /// supply the parameters.
    fn forward(
        &mut self,
        hooks: &mut dyn LayerHooks,
        batch: Batch<'_>,
        progress: &mut ComputeProgress,
    ) -> Option<()> {
        let last = self.layers.len() - 1;
        for (i, (layer, cache)) in self.layers.iter().zip(&mut self.input_caches).enumerate() {
            let (before, from_here) = self.outputs.split_at_mut(i);
            let output = &mut from_here[0];
            output.make(batch.len() * layer.outputs());
            let features = layer_features(&batch, before, layer);
            let input = cache.prepare_forward(&features, layer);
            let activation = if i == last { Activation::Linear } else { Activation::Relu };
            let layer_parameters = hooks.values(layer.start()..layer.end(), progress.fraction())?;
            layer.forward(layer_parameters, input, activation, output);
            progress.add(layer.multiplications(), batch.len());
        }
        Some(())
    }

    /// Runs the backward pass. The last entry of `outputs` must hold the gradient of the logits.
    fn backward(
        &mut self,
        hooks: &mut dyn LayerHooks,
        batch: Batch<'_>,
        micro_batch: &MicroBatch,
        progress: &mut ComputeProgress,
    ) -> Option<()> {
        for (i, (layer, cache)) in self.layers.iter().zip(&mut self.input_caches).enumerate().rev() {
            let (before, from_here) = self.outputs.split_at_mut(i);
            let delta = &from_here[0];
            let features = layer_features(&batch, before, layer);
            let input = cache.prepare_backward(&features);
            // The first layer needs no input gradient, so its parameter gradient counts for both halves of
            // its backward pass.
            let halves = if i == 0 { 2 } else { 1 };
            let multiplications = halves * layer.multiplications();
            let layer_progress = (&mut *progress, multiplications);
            layer.emit_gradients(hooks, (input, &delta[..]), &mut self.scratch, micro_batch, layer_progress);
            let Some(values) = before.last_mut() else { break };
            self.delta.make(values.len());
            let weight = hooks.values(layer.weight(), progress.fraction())?;
            layer.input_gradient(weight, delta, &mut self.scratch, &mut self.delta);
            mask_by_activation(&mut self.delta, values);
            std::mem::swap(&mut self.delta, values);
            progress.add(layer.multiplications(), batch.len());
        }
        Some(())
    }

    /// Like [`backward`](Self::backward), but adds the gradient directly to the parameters. Each layer is
    /// updated only after its input gradient has been computed.
    fn backward_and_update(&mut self, parameters: &mut [f32], batch: Batch<'_>) {
        for (i, (layer, cache)) in self.layers.iter().zip(&mut self.input_caches).enumerate().rev() {
            let (before, from_here) = self.outputs.split_at_mut(i);
            let delta = &from_here[0];
            if let Some(values) = before.last() {
                self.delta.make(values.len());
                let weight = &parameters[layer.weight()];
                layer.input_gradient(weight, delta, &mut self.scratch, &mut self.delta);
                mask_by_activation(&mut self.delta, values);
            }
            let features = layer_features(&batch, before, layer);
            let input = cache.prepare_backward(&features);
            let rows = layer.rows();
            let layer_parameters = &mut parameters[layer.range(&rows)];
            layer.parameter_gradient(input, delta, &rows, Accumulate::Add, layer_parameters);
            if let Some(values) = before.last_mut() {
                std::mem::swap(&mut self.delta, values);
            }
        }
    }

    fn progress(&self, examples: usize) -> ComputeProgress {
        ComputeProgress::new(self.layers.iter().map(Dense::multiplications).sum(), examples)
    }

    fn parameter_count(&self) -> usize {
        self.layers.last().map_or(0, Dense::end)
    }
}

impl Model for Mlp {
    fn variables(&self) -> Vec<Variable> {
        let mut variables = Vec::new();
        let mut fan_in = self.input.features;
        for (i, layer) in self.layers.iter().enumerate() {
            // Softmax regression is convex. It starts from zeros, since there is no symmetry to break.
            let weight = match self.layers.len() {
                1 => Initializer::Zeros,
                _ => Initializer::HeNormal { fan_in: fan_in as u64 },
            };
            variables.extend(layer.variables(&format!("dense{}", i + 1), weight));
            fan_in = layer.outputs();
        }
        variables
    }

    fn input(&self) -> InputShape {
        self.input
    }

    fn gradient(&mut self, parameters: &[f32], batch: Batch<'_>, gradient: &mut [f32]) -> f32 {
        assert_eq!(parameters.len(), self.parameter_count(), "flat buffers fit the model");
        assert_eq!(gradient.len(), self.parameter_count(), "flat buffers fit the model");
        self.gradient_with(&mut FlatBuffers::new(parameters, gradient), batch)
            .expect("all parameters are available")
    }

    fn gradient_with(&mut self, hooks: &mut dyn LayerHooks, batch: Batch<'_>) -> Option<f32> {
        batch.check(self.input);
        assert!(!batch.is_empty(), "the mean over no examples is not defined");
        let scale = 1.0 / batch.len() as f32;
        let mut progress = self.progress(batch.len());
        let (mut loss_sum, mut mean) = (0.0, f32::NAN);
        for micro_batch in MicroBatch::split(batch, MICRO_BATCH_SIZE) {
            let examples = micro_batch.select(batch);
            self.forward(hooks, examples, &mut progress)?;
            let logits = self.outputs.last_mut().expect("a network has at least one layer");
            loss_sum += loss::cross_entropy_gradient(logits, examples.labels, self.input.classes, scale);
            if micro_batch.is_last {
                mean = (loss_sum / batch.len() as f64) as f32;
                hooks.loss(mean, progress.fraction())?;
            }
            self.backward(hooks, examples, &micro_batch, &mut progress)?;
        }
        Some(mean)
    }

    fn descend(
        &mut self,
        parameters: &mut [f32],
        batch: Batch<'_>,
        learning_rate: f32,
        buffer: &mut AlignedFloats,
    ) -> f32 {
        batch.check(self.input);
        assert!(!batch.is_empty(), "the mean over no examples is not defined");
        assert_eq!(parameters.len(), self.parameter_count(), "flat buffers fit the model");
        if batch.len() > MICRO_BATCH_SIZE {
            // The gradients of all micro-batches must be computed at the same parameters.
            return descend(self, parameters, batch, learning_rate, buffer);
        }
        let mut progress = self.progress(batch.len());
        let hooks = &mut FlatBuffers::new(parameters, &mut []);
        self.forward(hooks, batch, &mut progress).expect("all parameters are available");
        let logits = self.outputs.last_mut().expect("a network has at least one layer");
        // All gradients are linear in the gradient of the logits, so the learning rate is applied there.
        let scale = -learning_rate / batch.len() as f32;
        let loss_sum = loss::cross_entropy_gradient(logits, batch.labels, self.input.classes, scale);
        self.backward_and_update(parameters, batch);
        (loss_sum / batch.len() as f64) as f32
    }

    fn score(&mut self, parameters: &[f32], batch: Batch<'_>) -> EvalMetrics {
        batch.check(self.input);
        assert_eq!(parameters.len(), self.parameter_count(), "flat buffers fit the model");
        let mut score = EvalMetrics::default();
        let mut progress = self.progress(batch.len());
        for micro_batch in batch.chunks(MICRO_BATCH_SIZE) {
            let hooks = &mut FlatBuffers::new(parameters, &mut []);
            self.forward(hooks, micro_batch, &mut progress).expect("all parameters are available");
            let logits = self.outputs.last_mut().expect("a network has at least one layer");
            score += loss::evaluate(logits, micro_batch.labels, self.input.classes);
        }
        score
    }

    fn probabilities(&mut self, parameters: &[f32], batch: Batch<'_>, probabilities: &mut Vec<f32>) {
        batch.check(self.input);
        let mut progress = self.progress(batch.len());
        for micro_batch in batch.chunks(MICRO_BATCH_SIZE) {
            self.forward(&mut FlatBuffers::new(parameters, &mut []), micro_batch, &mut progress)
                .expect("all parameters are available");
            let logits = self.outputs.last_mut().expect("a network has at least one layer");
            loss::probabilities(logits, self.input.classes, probabilities);
        }
    }
}

#[cfg(test)]
mod tests;
