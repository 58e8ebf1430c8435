//! Computes the loss and gradient of the built-in models over flat parameter buffers.
//!
//! `Model` is the interface that the training loop uses. `Mlp` and `Cnn` implement it, covering the 2NN and
//! CNN of McMahan et al. 2017, and `Threaded` splits a `Batch` across several threads. `LayerHooks` supplies
//! parameters and consumes gradients layer by layer. `MatrixFactorization` and `HashedModel` operate on
//! embedding rows, and have their own interfaces.
//!
//! A model holds no parameters. They belong to the parameter servers and are passed to every call. A `Model`
//! reuses its scratch buffers, so it allocates nothing per step after warm-up. The exception is the packing
//! buffer of the matrix product in `ndarray`, which callers cannot reuse.

mod cnn;
mod convolution;
mod dense;
mod features;
mod hashed;
mod layer_hooks;
mod loss;
mod mf;
mod mlp;
#[cfg(test)]
mod oracle;
mod pool;
mod registry;
mod sparse;
mod sparse_batch;
mod threads;
mod tiles;
mod unchecked;

use std::fmt;
use std::ops::Range;

use ndarray::ArrayView2;
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::layout::Variable;

use dense::Accumulate;

pub use cnn::Cnn;
pub use features::{Features, normalize_pixels};
pub use hashed::{BatchParameters, HashedError, HashedGradients, HashedModel};
pub use layer_hooks::{FlatBuffers, LayerHooks};
pub use mf::{MatrixFactorization, MfError, MfGradients};
pub use mlp::Mlp;
pub use registry::{ModelError, by_name};
pub use sparse_batch::SparseBatch;
pub use threads::{Threaded, with_threads};

/// The interface between a model and the training loop.
pub trait Model: Send + fmt::Debug {
    /// The variables, in the order in which the flat buffers hold them.
    fn variables(&self) -> Vec<Variable>;

    /// The shape of the model's input examples.
    fn input(&self) -> InputShape;

    /// Computes the gradient of the mean cross-entropy over the batch, and returns that loss.
    ///
    /// `parameters` and `gradient` hold all variables, concatenated. `gradient` is overwritten. If the
    /// parameters have diverged, the loss and parts of the gradient are infinite or NaN. Divergence can go
    /// unnoticed only in weights that are multiplied by 0 for every example.
    ///
    /// # Panics
    /// If the batch is empty, a length does not match the model, or a label is not below the number of
    /// classes.
    fn gradient(&mut self, parameters: &[f32], batch: Batch<'_>, gradient: &mut [f32]) -> f32;

    /// Computes the gradient layer by layer, with a result that is bitwise identical to that of `gradient`.
    ///
    /// The forward pass requests each layer's parameters when it reaches the layer, and the backward pass
    /// reports each part of the gradient when it is final. Returns the loss, or `None` if the hooks abandoned
    /// the gradient, for example because parameters did not arrive.
    ///
    /// The default implementation requests all parameters at the start and reports the whole gradient at the
    /// end.
    ///
    /// # Panics
    /// Under the same conditions as [`gradient`](Self::gradient).
    fn gradient_with(&mut self, hooks: &mut dyn LayerHooks, batch: Batch<'_>) -> Option<f32> {
        let total = hooks.total();
        hooks.values(0..total, 0.0)?;
        let (parameters, gradient) = hooks.room(0..total, false);
        let loss = self.gradient(parameters, batch, gradient);
        hooks.loss(loss, 1.0)?;
        hooks.made(0, 1.0);
        Some(loss)
    }

    /// Takes one plain SGD step, `parameters -= learning_rate * gradient`, and returns the loss before the
    /// step.
    ///
    /// `buffer` is scratch space for the gradient. A model may ignore it and fuse the update into its matrix
    /// products, which rounds differently.
    ///
    /// # Panics
    /// Under the same conditions as [`gradient`](Self::gradient).
    fn descend(
        &mut self,
        parameters: &mut [f32],
        batch: Batch<'_>,
        learning_rate: f32,
        buffer: &mut AlignedFloats,
    ) -> f32 {
        descend(self, parameters, batch, learning_rate, buffer)
    }

    /// Evaluates a batch of any size, and returns the summed loss and the number of correct predictions. Both
    /// are 0 for an empty batch.
    ///
    /// # Panics
    /// If a length does not match the model, or a label is not below the number of classes.
    fn score(&mut self, parameters: &[f32], batch: Batch<'_>) -> EvalMetrics;

    /// Appends the class probabilities of each example to `probabilities`. The batch's labels are ignored.
    ///
    /// The default implementation derives the probabilities by evaluating the loss once for each class.
    ///
    /// # Panics
    /// Under the same conditions as [`score`](Self::score).
    fn probabilities(&mut self, parameters: &[f32], batch: Batch<'_>, probabilities: &mut Vec<f32>) {
        let mut floats = Vec::new();
        for row in batch.features.floats(&mut floats).rows() {
            let row = row.to_vec();
            for class in 0..self.input().classes as u32 {
                let score = self.score(parameters, Batch::new(&row, &[class]));
                probabilities.push((-score.loss_sum).exp() as f32);
            }
        }
    }
}

/// Implements [`Model::descend`] by computing the full gradient and then subtracting it.
fn descend<M: Model + ?Sized>(
    model: &mut M,
    parameters: &mut [f32],
    batch: Batch<'_>,
    learning_rate: f32,
    buffer: &mut AlignedFloats,
) -> f32 {
    buffer.make(parameters.len());
    let loss = model.gradient(parameters, batch, buffer);
    parameters.iter_mut().zip(&**buffer).for_each(|(value, &gradient)| *value -= learning_rate * gradient);
    loss
}

/// The shape of an example.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InputShape {
    /// Number of features per example. Images are flattened row by row.
    pub features: usize,
    /// Number of classes. Labels are 0 to classes - 1.
    pub classes: usize,
}

/// Examples with their labels.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// One example per row.
    pub features: Features<'a>,
    /// One label per example.
    pub labels: &'a [u32],
}

impl<'a> Batch<'a> {
    /// Creates a batch from row-major `features`, with one row for each label.
    ///
    /// # Panics
    /// If `features` does not divide evenly among the labels.
    pub fn new(features: &'a [f32], labels: &'a [u32]) -> Self {
        Self { features: Features::Floats(rows(features, labels.len())), labels }
    }

    /// Creates a batch from row-major 8-bit pixels, which are divided by 255 when they are read.
    ///
    /// # Panics
    /// Under the same conditions as [`new`](Self::new).
    pub fn of_bytes(features: &'a [u8], labels: &'a [u32]) -> Self {
        Self { features: Features::Bytes(rows(features, labels.len())), labels }
    }

    /// Number of examples.
    pub fn len(&self) -> usize {
        self.labels.len()
    }

    /// Whether the batch has no examples.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty()
    }

    /// Returns the examples in `range` as a batch.
    #[must_use]
    pub fn part(&self, range: Range<usize>) -> Self {
        Self { features: self.features.part(range.clone()), labels: &self.labels[range] }
    }

    /// Splits the batch into consecutive batches of at most `size` examples.
    fn chunks(self, size: usize) -> impl Iterator<Item = Batch<'a>> {
        MicroBatch::split(self, size).map(move |part| part.select(self))
    }

    fn check(&self, input: InputShape) {
        assert_eq!(self.features.examples(), self.labels.len(), "a batch has one label per example");
        assert!(
            self.is_empty() || self.features.feature_count() == input.features,
            "the batch has {} features, the model takes {}",
            self.features.feature_count(),
            input.features
        );
    }
}

fn rows<T>(values: &[T], rows: usize) -> ArrayView2<'_, T> {
    let width = values.len().checked_div(rows).unwrap_or(0);
    ArrayView2::from_shape((rows, width), values)
        .expect("every example must have the same number of features")
}

/// A part of a batch that is processed separately, because the whole batch would need too much memory.
#[derive(Clone, Debug)]
struct MicroBatch {
    /// The range of example indices within the full batch.
    examples: Range<usize>,
    /// Whether this is the last micro-batch, after which the gradient is final.
    is_last: bool,
}

impl MicroBatch {
    /// Splits a batch into consecutive micro-batches of at most `size` examples.
    fn split(batch: Batch<'_>, size: usize) -> impl Iterator<Item = Self> {
        let all = batch.len();
        (0..all).step_by(size).map(move |start| {
            let end = all.min(start + size);
            Self { examples: start..end, is_last: end == all }
        })
    }

    fn select<'a>(&self, batch: Batch<'a>) -> Batch<'a> {
        batch.part(self.examples.clone())
    }

    /// Whether the batch has more than one micro-batch.
    fn is_partial(&self) -> bool {
        self.examples.start > 0 || !self.is_last
    }

    /// Whether this micro-batch's gradient overwrites the gradient buffer or is added to it.
    fn accumulate(&self) -> Accumulate {
        if self.examples.start == 0 { Accumulate::Replace } else { Accumulate::Add }
    }
}

/// A model's summed loss and number of correct predictions on a set of examples.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct EvalMetrics {
    /// Sum of the examples' cross-entropies, in nats.
    pub loss_sum: f64,
    /// Number of examples whose label had the largest output. Ties go to the first class.
    pub correct: u64,
    /// Number of examples evaluated.
    pub examples: u64,
}

impl EvalMetrics {
    /// The mean cross-entropy, or NaN if there are no examples.
    pub fn loss(&self) -> f64 {
        self.loss_sum / self.examples as f64
    }

    /// The fraction of correct predictions, from 0 to 1, or NaN if there are no examples.
    pub fn accuracy(&self) -> f64 {
        self.correct as f64 / self.examples as f64
    }
}

impl std::ops::AddAssign for EvalMetrics {
    fn add_assign(&mut self, other: Self) {
        self.loss_sum += other.loss_sum;
        self.correct += other.correct;
        self.examples += other.examples;
    }
}
