//! Implements the forward and backward passes of the convolutional network of McMahan et al. 2017.
//!
//! `Cnn` consists of two `ConvStage`s, each a convolution with max pooling, and two dense layers. The
//! convolutions process one image at a time, while the dense layers process a whole micro-batch. Images and
//! feature maps are stored with zero padding, which is never overwritten.

use std::fmt;
use std::ops::Range;

use windlass_common::layout::{Initializer, Variable};

use super::convolution::{Convolution, flip_kernel};
use super::dense::{Accumulate, Activation, Dense, DenseScratch, LayerInput, mask_by_activation};
use super::layer_hooks::ComputeProgress;
use super::pool::{ArgMax, MaxPool};
use super::{Batch, EvalMetrics, FlatBuffers, InputShape, LayerHooks, MicroBatch, Model, loss};

/// The maximum number of examples processed at once. Larger batches are split so that the buffers stay below
/// 7 MB. The split determines the order of summation, so changing this size changes the rounding of results.
/// The convolutions process one image at a time, whose data fits in the L2 cache.
const MICRO_BATCH_SIZE: usize = 64;

/// The dimensions of the network. Only tests use dimensions that differ from the paper's.
#[derive(Clone, Copy, Debug)]
pub(super) struct CnnSizes {
    /// Height and width of the images, a multiple of 4.
    pub(super) side: usize,
    /// The number of output channels of each of the two convolutions.
    pub(super) filters: [usize; 2],
    /// The number of units in the hidden dense layer.
    pub(super) hidden: usize,
    pub(super) classes: usize,
}

/// A convolutional network for 28 x 28 images.
///
/// The layers are convolution 5x5x32, max-pool 2x2, convolution 5x5x64, max-pool 2x2, dense 512 and dense 10.
/// The convolutions preserve the image size ("SAME" padding). ReLU follows each convolution and the first
/// dense layer (McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized
/// Data", section 3).
pub struct Cnn {
    sizes: CnnSizes,
    /// The two convolution and max-pooling blocks, in forward order.
    stages: [ConvStage; 2],
    /// The fully connected hidden layer and output layer.
    dense: [Dense; 2],
    /// The current input image, with zero padding.
    image: Vec<f32>,
    /// The outputs of the first stage for the current micro-batch, with zero padding.
    feature_maps: Vec<f32>,
    /// The flattened outputs of the second stage for the current micro-batch. `flat_delta` holds their
    /// gradients.
    flat: Vec<f32>,
    /// The gradient of the loss with respect to `flat`.
    flat_delta: Vec<f32>,
    /// The activations of the hidden dense layer for the current micro-batch.
    hidden: Vec<f32>,
    /// The gradient of the loss with respect to the hidden layer's outputs before ReLU.
    hidden_delta: Vec<f32>,
    /// The outputs of the last layer, which the loss function overwrites with their gradients.
    logits: Vec<f32>,
    /// The gradient of the first stage's output for the current image, computed with `flipped_kernel`.
    feature_maps_delta: Vec<f32>,
    /// The second convolution's kernel, rotated by 180 degrees with input and output channels swapped.
    flipped_kernel: Vec<f32>,
    scratch: DenseScratch,
}

/// A convolution followed by max pooling.
struct ConvStage {
    convolution: Convolution,
    pool: MaxPool,
    /// The offset of the kernel in the flat parameter buffer. The bias follows the kernel.
    start: usize,
    /// Outputs of the convolution for the current image, before the pooling.
    output: Vec<f32>,
    /// The gradient of `output`, with padding that stays zero.
    delta: Vec<f32>,
    /// The position of the maximum in each pooling window, for the whole micro-batch.
    argmax: Vec<ArgMax>,
}

impl fmt::Debug for Cnn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cnn").field("sizes", &self.sizes).finish_non_exhaustive()
    }
}

impl Default for Cnn {
    fn default() -> Self {
        Self::new()
    }
}

impl Cnn {
    /// Creates the network with the paper's dimensions, which has 1,663,370 parameters.
    pub fn new() -> Self {
        Self::with_sizes(CnnSizes { side: 28, filters: [32, 64], hidden: 512, classes: 10 })
    }

    pub(super) fn with_sizes(sizes: CnnSizes) -> Self {
        let CnnSizes { side, filters, hidden, classes } = sizes;
        let quarter = side / 4;
        let inner = Convolution::new(side / 2, filters[0], filters[1]);
        let first =
            ConvStage::new(Convolution::new(side, 1, filters[0]), side / 2, filters[0], inner.pitch(), 0);
        let second = ConvStage::new(inner, quarter, filters[1], quarter, first.bias().end);
        let dense1 = Dense::new(quarter * quarter * filters[1], hidden, second.bias().end);
        let dense2 = Dense::new(hidden, classes, dense1.end());
        Self {
            sizes,
            image: vec![0.0; first.convolution.padded_pixels()],
            feature_maps_delta: vec![0.0; second.convolution.positions() * filters[0]],
            flipped_kernel: vec![0.0; second.convolution.kernel_len()],
            scratch: DenseScratch::default(),
            stages: [first, second],
            dense: [dense1, dense2],
            feature_maps: Vec::new(),
            flat: Vec::new(),
            flat_delta: Vec::new(),
            hidden: Vec::new(),
            hidden_delta: Vec::new(),
            logits: Vec::new(),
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
        let examples = batch.len();
        let [first, second] = &mut self.stages;
        let map = second.convolution.padded_pixels() * self.sizes.filters[0];
        // The padding stays zero, because new elements are zeroed and padding is never written.
        self.feature_maps.resize(examples * map, 0.0);
        self.flat.resize(examples * second.pool.output_len(), 0.0);
        first.argmax.resize(examples * first.pool.output_len(), 0);
        second.argmax.resize(examples * second.pool.output_len(), 0);
        let origin = second.convolution.origin() * self.sizes.filters[0];
        let mut parameters = hooks.values(0..first.bias().end, progress.fraction())?;
        for i in 0..examples {
            copy_padded_image(batch, i, &first.convolution, self.sizes.side, &mut self.image);
            let map = &mut self.feature_maps[i * map..(i + 1) * map];
            first.forward(parameters, i, &self.image, &mut map[origin..]);
            if i == 0 {
                parameters = hooks.values(0..second.bias().end, progress.fraction())?;
            }
            let flat = second.pool.output_len();
            let flat = &mut self.flat[i * flat..(i + 1) * flat];
            second.forward(parameters, i, map, flat);
        }
        progress.add(first.convolution.multiplications(), examples);
        progress.add(second.convolution.multiplications(), examples);
        let [dense1, dense2] = &self.dense;
        self.hidden.resize(examples * dense1.outputs(), 0.0);
        self.logits.resize(examples * dense2.outputs(), 0.0);
        let flat = LayerInput::dense(&self.flat, second.pool.output_len());
        let layer_parameters = hooks.values(dense1.start()..dense1.end(), progress.fraction())?;
        dense1.forward(layer_parameters, flat, Activation::Relu, &mut self.hidden);
        progress.add(dense1.multiplications(), examples);
        let hidden = LayerInput::dense(&self.hidden, dense1.outputs());
        let layer_parameters = hooks.values(dense2.start()..dense2.end(), progress.fraction())?;
        dense2.forward(layer_parameters, hidden, Activation::Linear, &mut self.logits);
        progress.add(dense2.multiplications(), examples);
        Some(())
    }

    /// Runs the backward pass. `logits` must hold the gradient of the last layer's output.
    fn backward(
        &mut self,
        hooks: &mut dyn LayerHooks,
        batch: Batch<'_>,
        micro_batch: &MicroBatch,
        progress: &mut ComputeProgress,
    ) -> Option<()> {
        let examples = batch.len();
        let [dense1, dense2] = &self.dense;
        let hidden = LayerInput::dense(&self.hidden, dense1.outputs());
        let dense2_progress = (&mut *progress, dense2.multiplications());
        dense2.emit_gradients(hooks, (hidden, &self.logits), &mut self.scratch, micro_batch, dense2_progress);
        self.hidden_delta.resize(self.hidden.len(), 0.0);
        let weight = hooks.values(dense2.weight(), progress.fraction())?;
        dense2.input_gradient(weight, &self.logits, &mut self.scratch, &mut self.hidden_delta);
        mask_by_activation(&mut self.hidden_delta, &self.hidden);
        progress.add(dense2.multiplications(), examples);
        let [first, second] = &mut self.stages;
        let flat = LayerInput::dense(&self.flat, second.pool.output_len());
        let dense1_progress = (&mut *progress, dense1.multiplications());
        dense1.emit_gradients(
            hooks,
            (flat, &self.hidden_delta),
            &mut self.scratch,
            micro_batch,
            dense1_progress,
        );
        self.flat_delta.resize(self.flat.len(), 0.0);
        let weight = hooks.values(dense1.weight(), progress.fraction())?;
        dense1.input_gradient(weight, &self.hidden_delta, &mut self.scratch, &mut self.flat_delta);
        progress.add(dense1.multiplications(), examples);

        hooks.values(second.kernel(), progress.fraction())?;
        let (kernel, gradient) = hooks.room(0..dense1.start(), micro_batch.is_partial());
        if micro_batch.accumulate() == Accumulate::Replace {
            gradient.fill(0.0);
        }
        let [filters1, filters2] = self.sizes.filters;
        flip_kernel(kernel, (filters1, filters2), &mut self.flipped_kernel);
        let transposed = second.convolution.transposed();
        let map = second.convolution.padded_pixels() * filters1;
        for (i, flat_delta) in self.flat_delta.chunks_exact(second.pool.output_len()).enumerate() {
            second.backward(i, flat_delta, &self.feature_maps[i * map..(i + 1) * map], gradient);
            transposed.apply(&second.delta, &self.flipped_kernel, &mut self.feature_maps_delta);
            // The gradient of the image is not needed.
            copy_padded_image(batch, i, &first.convolution, self.sizes.side, &mut self.image);
            first.backward(i, &self.feature_maps_delta, &self.image, gradient);
        }
        progress.add(2 * first.convolution.multiplications(), examples);
        progress.add(2 * second.convolution.multiplications(), examples);
        if micro_batch.is_last {
            // Both convolutions are processed image by image, so their gradients become final together.
            hooks.made(0, progress.fraction());
        }
        Some(())
    }

    fn progress(&self, examples: usize) -> ComputeProgress {
        let stages = self.stages.iter().map(|stage| stage.convolution.multiplications());
        let dense = self.dense.iter().map(Dense::multiplications);
        ComputeProgress::new(stages.chain(dense).sum(), examples)
    }

    fn parameter_count(&self) -> usize {
        self.dense[1].end()
    }
}

impl ConvStage {
    fn new(convolution: Convolution, side: usize, filters: usize, pooled_pitch: usize, start: usize) -> Self {
        Self {
            pool: MaxPool { side, channels: filters, pitch: convolution.pitch(), pooled_pitch },
            start,
            output: vec![0.0; convolution.positions() * filters],
            delta: vec![0.0; convolution.padded_pixels() * filters],
            argmax: Vec::new(),
            convolution,
        }
    }

    fn kernel(&self) -> Range<usize> {
        self.start..self.start + self.convolution.kernel_len()
    }

    fn bias(&self) -> Range<usize> {
        let start = self.kernel().end;
        start..start + self.pool.channels
    }

    fn variables(&self, name: &str) -> [Variable; 2] {
        let weight = Initializer::HeNormal { fan_in: self.convolution.fan_in() };
        [
            Variable::new(format!("{name}/weight"), &self.convolution.kernel_shape(), weight),
            Variable::new(format!("{name}/bias"), &[self.pool.channels as u64], Initializer::Zeros),
        ]
    }

    /// Computes the stage's output for example `i`.
    fn forward(&mut self, parameters: &[f32], i: usize, padded: &[f32], pooled: &mut [f32]) {
        self.convolution.apply(padded, &parameters[self.kernel()], &mut self.output);
        let bias = &parameters[self.bias()];
        let argmax = self.pool.output_len();
        let argmax = &mut self.argmax[i * argmax..(i + 1) * argmax];
        self.pool.forward(&self.output, bias, pooled, argmax);
    }

    /// Adds the kernel and bias gradients of example `i` to `gradient`, and leaves the gradient of the
    /// convolution's output in `delta`.
    fn backward(&mut self, i: usize, pooled_delta: &[f32], padded: &[f32], gradient: &mut [f32]) {
        let bias = self.bias();
        let origin = self.convolution.origin() * self.pool.channels;
        let argmax = self.pool.output_len();
        let argmax = &self.argmax[i * argmax..(i + 1) * argmax];
        self.pool.backward(pooled_delta, argmax, &mut self.delta[origin..], &mut gradient[bias]);
        let kernel = self.kernel();
        self.convolution.add_kernel_gradient(padded, &self.delta, &mut gradient[kernel]);
    }
}

/// Copies example `i` into the interior of `padded`, whose padding is already zero.
fn copy_padded_image(batch: Batch<'_>, i: usize, convolution: &Convolution, side: usize, padded: &mut [f32]) {
    let rows = padded[convolution.origin()..].chunks_mut(convolution.pitch());
    batch.features.write(i, rows.map(|row| &mut row[..side]));
}

impl Model for Cnn {
    fn variables(&self) -> Vec<Variable> {
        let [first, second] = &self.stages;
        let [dense1, dense2] = &self.dense;
        let he = |fan_in: usize| Initializer::HeNormal { fan_in: fan_in as u64 };
        let mut variables = Vec::new();
        variables.extend(first.variables("conv1"));
        variables.extend(second.variables("conv2"));
        variables.extend(dense1.variables("dense1", he(second.pool.output_len())));
        variables.extend(dense2.variables("dense2", he(self.sizes.hidden)));
        variables
    }

    fn input(&self) -> InputShape {
        InputShape { features: self.sizes.side * self.sizes.side, classes: self.sizes.classes }
    }

    fn gradient(&mut self, parameters: &[f32], batch: Batch<'_>, gradient: &mut [f32]) -> f32 {
        assert_eq!(parameters.len(), self.parameter_count(), "flat buffers fit the model");
        assert_eq!(gradient.len(), self.parameter_count(), "flat buffers fit the model");
        self.gradient_with(&mut FlatBuffers::new(parameters, gradient), batch)
            .expect("all parameters are available")
    }

    fn gradient_with(&mut self, hooks: &mut dyn LayerHooks, batch: Batch<'_>) -> Option<f32> {
        batch.check(self.input());
        assert!(!batch.is_empty(), "the mean over no examples is not defined");
        let scale = 1.0 / batch.len() as f32;
        let mut progress = self.progress(batch.len());
        let (mut loss_sum, mut mean) = (0.0, f32::NAN);
        for micro_batch in MicroBatch::split(batch, MICRO_BATCH_SIZE) {
            let examples = micro_batch.select(batch);
            self.forward(hooks, examples, &mut progress)?;
            loss_sum +=
                loss::cross_entropy_gradient(&mut self.logits, examples.labels, self.sizes.classes, scale);
            if micro_batch.is_last {
                mean = (loss_sum / batch.len() as f64) as f32;
                hooks.loss(mean, progress.fraction())?;
            }
            self.backward(hooks, examples, &micro_batch, &mut progress)?;
        }
        Some(mean)
    }

    fn score(&mut self, parameters: &[f32], batch: Batch<'_>) -> EvalMetrics {
        batch.check(self.input());
        assert_eq!(parameters.len(), self.parameter_count(), "flat buffers fit the model");
        let mut score = EvalMetrics::default();
        let mut progress = self.progress(batch.len());
        for micro_batch in batch.chunks(MICRO_BATCH_SIZE) {
            let hooks = &mut FlatBuffers::new(parameters, &mut []);
            self.forward(hooks, micro_batch, &mut progress).expect("all parameters are available");
            score += loss::evaluate(&mut self.logits, micro_batch.labels, self.sizes.classes);
        }
        score
    }

    fn probabilities(&mut self, parameters: &[f32], batch: Batch<'_>, probabilities: &mut Vec<f32>) {
        batch.check(self.input());
        let mut progress = self.progress(batch.len());
        for micro_batch in batch.chunks(MICRO_BATCH_SIZE) {
            self.forward(&mut FlatBuffers::new(parameters, &mut []), micro_batch, &mut progress)
                .expect("all parameters are available");
            loss::probabilities(&mut self.logits, self.sizes.classes, probabilities);
        }
    }
}

#[cfg(test)]
mod tests;
