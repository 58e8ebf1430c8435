//! Computes the loss and the gradient of the built-in models over flat buffers of parameters.
//!
//! A model keeps its scratch buffers, so that nothing is allocated per step once it is warm. The exception is
//! the packing buffer of products that a library computes, which it does not let a caller keep. A model holds
//! no parameters: they come with every call, because they belong to the parameter servers.

mod cnn;
mod convolution;
mod dense;
mod features;
mod layer_hooks;
mod loss;
mod mf;
mod mlp;
#[cfg(test)]
mod oracle;
mod pool;
mod registry;
mod sparse;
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
pub use layer_hooks::{FlatBuffers, LayerHooks};
pub use mf::{MatrixFactorization, MfError, MfGradients};
pub use mlp::Mlp;
pub use registry::{ModelError, by_name};
pub use threads::{Threaded, with_threads};

// Earlier names, which released programs may use.
#[doc(hidden)]
pub use self::{
    EvalMetrics as Score, FlatBuffers as Whole, InputShape as Input, LayerHooks as Passes,
    normalize_pixels as scale,
};

/// What a training loop needs of a model.
pub trait Model: Send + fmt::Debug {
    /// The variables, in the order in which the flat buffers hold them.
    fn variables(&self) -> Vec<Variable>;

    /// The shape of the examples that it takes.
    fn input(&self) -> InputShape;

    /// Mean cross-entropy over the batch, and its gradient.
    ///
    /// `parameters` and `gradient` hold all variables end to end. `gradient` is overwritten. If the values
    /// have diverged, the loss is infinite or not a number, and so are parts of the gradient. Only weights
    /// that are multiplied by 0 for every example do not show it.
    ///
    /// # Panics
    /// If the batch is empty, a length does not fit the model, or a label is not below the number of classes.
    fn gradient(&mut self, parameters: &[f32], batch: Batch<'_>, gradient: &mut [f32]) -> f32;

    /// The same gradient with the same bits, layer by layer. The forward pass asks for the values of a layer
    /// when it comes to it, and the backward pass says which part of the gradient is final as it goes on.
    /// `None` if values did not come and the gradient was given up.
    ///
    /// A model that does not know its layers asks for everything first and says that everything is final
    /// last.
    ///
    /// # Panics
    /// As [`gradient`](Self::gradient).
    fn gradient_with(&mut self, hooks: &mut dyn LayerHooks, batch: Batch<'_>) -> Option<f32> {
        let total = hooks.total();
        hooks.values(0..total, 0.0)?;
        let (parameters, gradient) = hooks.room(0..total, false);
        let loss = self.gradient(parameters, batch, gradient);
        hooks.loss(loss, 1.0)?;
        hooks.made(0, 1.0);
        Some(loss)
    }

    /// Makes a step of plain gradient descent, `parameters -= rate gradient`. Returns the loss before it.
    ///
    /// `room` is memory for a gradient. A model may do without it, and subtract the gradient while its
    /// products are computed. That rounds differently.
    ///
    /// # Panics
    /// As [`gradient`](Self::gradient).
    fn descend(
        &mut self,
        parameters: &mut [f32],
        batch: Batch<'_>,
        learning_rate: f32,
        buffer: &mut AlignedFloats,
    ) -> f32 {
        descend(self, parameters, batch, learning_rate, buffer)
    }

    /// Sum of the losses and number of correct predictions over the batch, of any size; 0 for an empty one.
    ///
    /// # Panics
    /// If a length does not fit the model, or a label is not below the number of classes.
    fn score(&mut self, parameters: &[f32], batch: Batch<'_>) -> EvalMetrics;

    /// Appends the probability of each class for each example, whose labels do not matter.
    ///
    /// A model that does not say them itself is asked for the loss of each class.
    ///
    /// # Panics
    /// As [`score`](Self::score).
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

/// Makes a step of [`Model::descend`] with the whole gradient.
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
    /// Number of values, flat; images row by row.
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
    /// Makes a batch of examples that lie end to end in `features`, one for each label.
    ///
    /// # Panics
    /// If `features` does not divide evenly among the labels.
    pub fn new(features: &'a [f32], labels: &'a [u32]) -> Self {
        Self { features: Features::Floats(rows(features, labels.len())), labels }
    }

    /// The same for pixels. A byte stands for value / 255.
    ///
    /// # Panics
    /// As [`new`](Self::new).
    pub fn of_bytes(features: &'a [u8], labels: &'a [u32]) -> Self {
        Self { features: Features::Bytes(rows(features, labels.len())), labels }
    }

    /// Number of examples.
    pub fn len(&self) -> usize {
        self.labels.len()
    }

    /// Whether it has no examples.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty()
    }

    /// The examples with these numbers.
    #[must_use]
    pub fn part(&self, range: Range<usize>) -> Self {
        Self { features: self.features.part(range.clone()), labels: &self.labels[range] }
    }

    /// Consecutive parts of at most `size` examples.
    fn chunks(self, size: usize) -> impl Iterator<Item = Batch<'a>> {
        MicroBatch::split(self, size).map(move |part| part.select(self))
    }

    fn check(&self, input: InputShape) {
        assert_eq!(self.features.examples(), self.labels.len(), "a batch has one label per example");
        assert!(
            self.is_empty() || self.features.of_each() == input.features,
            "the batch has {} features, the model takes {}",
            self.features.of_each(),
            input.features
        );
    }
}

fn rows<T>(values: &[T], rows: usize) -> ArrayView2<'_, T> {
    let width = values.len().checked_div(rows).unwrap_or(0);
    ArrayView2::from_shape((rows, width), values).expect("every example has the same features")
}

/// A part of a batch that is computed by itself, since the whole would need too much memory.
#[derive(Clone, Debug)]
struct MicroBatch {
    examples: Range<usize>,
    /// Whether the gradient is final after this part.
    is_last: bool,
}

impl MicroBatch {
    /// Consecutive parts of at most `size` examples.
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

    /// Whether the batch has other parts.
    fn is_partial(&self) -> bool {
        self.examples.start > 0 || !self.is_last
    }

    /// Whether the part's gradient replaces the content of the buffer, or is added to it.
    fn accumulate(&self) -> Accumulate {
        if self.examples.start == 0 { Accumulate::Replace } else { Accumulate::Add }
    }
}

/// How well a model does on some examples.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct EvalMetrics {
    /// Sum of the examples' cross-entropies, in nats.
    pub loss_sum: f64,
    /// Examples whose own label had the largest output (the first of equal ones).
    pub correct: u64,
    /// Examples scored.
    pub examples: u64,
}

impl EvalMetrics {
    /// Mean cross-entropy; not a number for no examples.
    pub fn loss(&self) -> f64 {
        self.loss_sum / self.examples as f64
    }

    /// Share of correct predictions, 0 to 1; not a number for no examples.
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
