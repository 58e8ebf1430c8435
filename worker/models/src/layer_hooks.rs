//! Defines how a model requests parameters and emits its gradient, layer by layer.
//!
//! `LayerHooks` lets the caller overlap communication with computation. The forward pass requests parameters
//! from the front of the flat buffer to the back, and the backward pass finalizes the gradient from the back
//! to the front. `FlatBuffers` implements the hooks for callers that need no overlap, and `ComputeProgress`
//! tracks the fraction of the computation that is complete.

use std::ops::Range;

use windlass_common::codec::factors::FactoredGradient;

/// Callbacks that supply parameters as the forward pass needs them, and consume the gradient as the backward
/// pass computes it. The first layers are at the front of the flat buffers.
///
/// `done` is the fraction of the gradient computation's multiplications that are complete, from 0 to 1. By
/// convention, the forward pass counts as one third of the total, and each layer accounts for the same
/// fraction of both passes.
pub trait LayerHooks {
    /// The number of parameters in the model.
    fn total(&self) -> usize;

    /// Returns the parameters in `range`, which the model reads next. Returns `None` if they will not arrive,
    /// in which case the model abandons the gradient.
    fn values(&mut self, range: Range<usize>, done: f64) -> Option<&[f32]>;

    /// Receives the mean loss over the batch, after the last forward pass. Returns `None` if the gradient is
    /// no longer needed.
    fn loss(&mut self, loss: f32, done: f64) -> Option<()>;

    /// Returns the most recently requested parameters, and a buffer for the gradient of the parameters in
    /// `range`. The model writes the gradient to the buffer and then calls [`made`](Self::made).
    ///
    /// The buffer's initial contents are unspecified unless `is_cut` is true, which means that the gradients
    /// of several micro-batches are accumulated. The buffer then retains its contents from the previous
    /// micro-batch, if there was one.
    fn room(&mut self, range: Range<usize>, is_cut: bool) -> (&[f32], &mut [f32]);

    /// Marks the gradient as final from offset `from` up to the part that was already final, or up to the end
    /// on the first call. This is the range of the most recent call to `room`.
    fn made(&mut self, from: usize, done: f64);

    /// Whether the gradient of the weight in `range` should be passed as factors to
    /// [`product`](Self::product), instead of as a dense matrix. Each gradient element is a sum of `terms`
    /// products, and each row has `columns` elements.
    fn takes_product(&self, _range: Range<usize>, _terms: usize, _columns: usize) -> bool {
        false
    }

    /// Receives the gradient of the weight in `range` as a product of two factors, in place of calls to
    /// `room` and [`made`](Self::made). The range ends where the already final part of the gradient begins.
    /// Called only if [`takes_product`](Self::takes_product) returns true.
    fn product(&mut self, _range: Range<usize>, _product: &FactoredGradient<'_>, _done: f64) {
        unreachable!("these hooks do not accept factored gradients")
    }
}

/// Hooks backed by complete parameter and gradient buffers, for callers that need only the finished gradient.
#[derive(Debug)]
pub struct FlatBuffers<'a> {
    /// The parameters of all variables, concatenated.
    values: &'a [f32],
    gradient: &'a mut [f32],
    /// The range of the most recently requested parameters.
    last_requested: Range<usize>,
}

impl<'a> FlatBuffers<'a> {
    /// Wraps the concatenated parameters of all variables and a gradient buffer. The buffer must have the
    /// same length if a gradient is computed.
    pub fn new(values: &'a [f32], gradient: &'a mut [f32]) -> Self {
        Self { values, gradient, last_requested: 0..0 }
    }
}

impl LayerHooks for FlatBuffers<'_> {
    fn total(&self) -> usize {
        self.values.len()
    }

    fn values(&mut self, range: Range<usize>, _: f64) -> Option<&[f32]> {
        self.last_requested = range.clone();
        Some(&self.values[range])
    }

    fn loss(&mut self, _: f32, _: f64) -> Option<()> {
        Some(())
    }

    fn room(&mut self, range: Range<usize>, _: bool) -> (&[f32], &mut [f32]) {
        (&self.values[self.last_requested.clone()], &mut self.gradient[range])
    }

    fn made(&mut self, _: usize, _: f64) {}
}

/// Tracks the completed fraction of a gradient computation by counting multiplications.
#[derive(Clone, Copy, Debug)]
pub(super) struct ComputeProgress {
    /// The number of multiplications completed so far.
    done: u64,
    /// The number of multiplications in the batch's forward and backward passes.
    total: u64,
}

impl ComputeProgress {
    /// Starts tracking a batch. `forward` is the number of multiplications in the forward pass for one
    /// example.
    pub(super) fn new(forward: u64, examples: usize) -> Self {
        Self { done: 0, total: 3 * forward * examples as u64 }
    }

    /// Records that a layer has processed `examples` examples at `multiplications` each. This covers the
    /// layer's forward pass, or half of its backward pass: either the parameter gradient or the input
    /// gradient.
    pub(super) fn add(&mut self, multiplications: u64, examples: usize) {
        self.done += multiplications * examples as u64;
    }

    pub(super) fn fraction(&self) -> f64 {
        self.done as f64 / self.total.max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use windlass_common::codec::factors;

    use super::*;
    use crate::cnn::CnnSizes;
    use crate::{Batch, Cnn, Mlp, Model, oracle};

    /// Hooks that expose only the requested parameters, and record the model's requests and emitted
    /// gradients.
    struct RecordingHooks {
        parameters: Vec<f32>,
        visible: Vec<f32>,
        requested: Vec<Range<usize>>,
        losses: Vec<f32>,
        /// The buffer for the next part of the gradient. All micro-batches of a batch share it.
        buffer: Vec<f32>,
        buffer_range: Range<usize>,
        emitted: Vec<(Range<usize>, Vec<f32>)>,
        fractions: Vec<f64>,
        /// The number of calls to `values` or `loss` that succeed before the hooks return `None`.
        calls_left: usize,
    }

    impl RecordingHooks {
        fn new(parameters: &[f32], calls_left: usize) -> Self {
            let (visible, parameters) = (Vec::new(), parameters.to_vec());
            let (requested, losses, emitted, fractions) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
            let (buffer, buffer_range) = (Vec::new(), 0..0);
            Self {
                parameters,
                visible,
                requested,
                losses,
                buffer,
                buffer_range,
                emitted,
                fractions,
                calls_left,
            }
        }
    }

    impl LayerHooks for RecordingHooks {
        fn total(&self) -> usize {
            self.parameters.len()
        }

        fn values(&mut self, range: Range<usize>, done: f64) -> Option<&[f32]> {
            self.calls_left = self.calls_left.checked_sub(1)?;
            self.visible = self.parameters[range.clone()].to_vec();
            self.requested.push(range);
            self.fractions.push(done);
            Some(&self.visible)
        }

        fn loss(&mut self, loss: f32, done: f64) -> Option<()> {
            self.losses.push(loss);
            self.fractions.push(done);
            self.calls_left.checked_sub(1).map(|times| self.calls_left = times)
        }

        fn room(&mut self, range: Range<usize>, is_accumulating: bool) -> (&[f32], &mut [f32]) {
            self.buffer_range = range.clone();
            if is_accumulating {
                self.buffer.resize(self.parameters.len(), f32::NAN);
                return (&self.visible, &mut self.buffer[range]);
            }
            self.buffer.clear();
            self.buffer.resize(range.len(), f32::NAN);
            (&self.visible, &mut self.buffer)
        }

        fn made(&mut self, from: usize, done: f64) {
            let until = self.emitted.last().map_or(self.parameters.len(), |(range, _)| range.start);
            assert_eq!(self.buffer_range, from..until, "the final range must match the last gradient buffer");
            let range_in_buffer = if self.buffer.len() == self.parameters.len() {
                self.buffer_range.clone()
            } else {
                0..until - from
            };
            self.emitted.push((from..until, self.buffer[range_in_buffer].to_vec()));
            self.fractions.push(done);
        }
    }

    fn bits(values: &[f32]) -> Vec<u32> {
        values.iter().map(|value| value.to_bits()).collect()
    }

    /// Checks how a model calls its hooks. `layers` holds the start offset of each layer, followed by the end
    /// of the last.
    fn check(model: &mut dyn Model, examples: usize, layers: &[usize]) {
        let values = oracle::parameters(model, 3);
        let (features, labels) = oracle::examples(model.input(), examples);
        let batch = Batch::new(&features, &labels);
        let (mut expected, mut found) = (vec![f32::NAN; values.len()], vec![1e30; values.len()]);
        let loss = model.gradient(&values, batch, &mut expected);
        let mut hooks = RecordingHooks::new(&values, usize::MAX);
        let hooked_loss = model.gradient_with(&mut hooks, batch).unwrap();
        assert_eq!(hooked_loss.to_bits(), loss.to_bits());
        assert_eq!(hooks.losses, [loss]);

        let mut end = 0;
        let mut layer_ends = Vec::new();
        for range in &hooks.requested {
            let is_new = range.end > end;
            assert!(!is_new || range.start <= end, "{range:?} leaves a gap after {end}");
            end = end.max(range.end);
            layer_ends.extend((is_new && layers.contains(&end)).then_some(end));
        }
        assert_eq!(layer_ends, layers[1..], "the layers are requested in order");
        let mut until = values.len();
        for (range, values) in &hooks.emitted {
            assert!(
                range.end == until && layers.contains(&range.start),
                "{range:?} must start at a layer and end at {until}"
            );
            assert_eq!(bits(values), bits(&expected[range.clone()]), "{range:?} is final");
            until = range.start;
        }
        assert_eq!(until, 0, "the whole gradient is emitted");
        assert!(
            hooks.fractions.is_sorted() && hooks.fractions.iter().all(|share| (0.0..=1.0).contains(share))
        );
        assert_eq!(hooks.fractions.last(), Some(&1.0));

        // Abandoning a gradient at any point must not affect later results.
        for times in 0..hooks.requested.len() + 1 {
            let mut aborting = RecordingHooks::new(&values, times);
            assert_eq!(model.gradient_with(&mut aborting, batch), None, "{times}");
            assert!(aborting.requested.len() + aborting.losses.len() <= times + 1);
        }
        let again = model.gradient(&values, batch, &mut found);
        assert_eq!((again.to_bits(), bits(&found)), (loss.to_bits(), bits(&expected)));
    }

    fn layer_offsets(sizes: &[usize]) -> Vec<usize> {
        let mut starts = vec![0];
        for pair in sizes.windows(2) {
            starts.push(starts.last().unwrap() + pair[0] * pair[1] + pair[1]);
        }
        starts
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]
        #[test]
        fn mlp_calls_hooks_layer_by_layer(
            sizes in prop::collection::vec(2_usize..12, 2..6),
            examples in prop_oneof![1_usize..40, 510_usize..515, Just(1100)],
        ) {
            check(&mut Mlp::new(&sizes), examples, &layer_offsets(&sizes));
        }

        #[test]
        fn cnn_calls_hooks_layer_by_layer(
            quarter in 1_usize..3,
            filters in [1_usize..4, 1_usize..4],
            hidden in 1_usize..6,
            classes in 2_usize..4,
            examples in prop_oneof![1_usize..6, 63_usize..66, Just(130)],
        ) {
            let sizes = CnnSizes { side: 4 * quarter, filters, hidden, classes };
            let [first, second] = filters;
            let ends = [26 * first, (25 * first + 1) * second];
            let dense = layer_offsets(&[quarter * quarter * second, hidden, classes]);
            let convolutions = [0, ends[0]];
            let layers = dense.iter().map(|start| start + ends[0] + ends[1]);
            check(&mut Cnn::with_sizes(sizes), examples, &convolutions.into_iter().chain(layers).collect::<Vec<_>>());
        }
    }

    /// Hooks that accept factored weight gradients, encode and decode them, and assemble the dense gradient.
    struct FactorHooks<'a> {
        buffers: FlatBuffers<'a>,
        final_from: usize,
        products: usize,
    }

    impl LayerHooks for FactorHooks<'_> {
        fn total(&self) -> usize {
            self.buffers.total()
        }

        fn values(&mut self, range: Range<usize>, done: f64) -> Option<&[f32]> {
            self.buffers.values(range, done)
        }

        fn loss(&mut self, loss: f32, done: f64) -> Option<()> {
            self.buffers.loss(loss, done)
        }

        fn room(&mut self, range: Range<usize>, is_accumulating: bool) -> (&[f32], &mut [f32]) {
            self.buffers.room(range, is_accumulating)
        }

        fn made(&mut self, from: usize, _: f64) {
            self.final_from = from;
        }

        fn takes_product(&self, range: Range<usize>, terms: usize, columns: usize) -> bool {
            factors::fits_as_factors(0, range.len(), terms, columns)
        }

        fn product(&mut self, range: Range<usize>, product: &FactoredGradient<'_>, done: f64) {
            assert!(range.end == self.final_from && done <= 1.0, "the bias is final");
            self.final_from = range.start;
            self.products += 1;
            let mut bytes = Vec::new();
            product.encode(0, range.len(), &mut bytes);
            factors::decode(&bytes, self.buffers.room(range, false).1).unwrap();
        }
    }

    #[test]
    fn factored_gradients_are_bitwise_identical() {
        // The cases cover sparse and dense features, tiled layers and layers that use `ndarray`, batches of
        // several groups of 64 examples, and a batch that is split into micro-batches.
        for (sizes, one_in, examples, products) in [
            (&[60, 50, 40, 3][..], 4, 9, 2),
            (&[60, 50, 40, 3], 1, 9, 2),
            (&[300, 250, 3], 4, 70, 1),
            (&[300, 250, 3], 1, 70, 1),
            (&[600, 40, 3], 1, 9, 1),
            (&[600, 40, 3], 1, 256, 0),
            (&[2000, 600, 3], 1, 256, 1),
            (&[2000, 600, 3], 1, 257, 0),
            (&[600, 40, 3], 4, 9, 1),
            (&[784, 200, 200, 10], 5, 64, 2),
            (&[6, 33, 3], 4, 600, 0),
        ] {
            check_factored_gradient(&mut Mlp::new(sizes), one_in, examples, products);
        }
        let sizes = CnnSizes { side: 16, filters: [4, 8], hidden: 90, classes: 3 };
        check_factored_gradient(&mut Cnn::with_sizes(sizes), 1, 10, 1);
        check_factored_gradient(&mut Cnn::with_sizes(sizes), 1, 70, 0);
    }

    fn check_factored_gradient(model: &mut dyn Model, one_in: usize, examples: usize, products: usize) {
        let values = oracle::parameters(model, 3);
        let (mut features, labels) = oracle::examples(model.input(), examples);
        features.iter_mut().enumerate().filter(|(i, _)| i % one_in > 0).for_each(|(_, x)| *x = 0.0);
        let batch = Batch::new(&features, &labels);
        let mut expected = vec![f32::NAN; values.len()];
        let loss = model.gradient(&values, batch, &mut expected);
        let mut gradient = vec![f32::NAN; values.len()];
        let buffers = FlatBuffers::new(&values, &mut gradient);
        let mut hooks = FactorHooks { buffers, final_from: values.len(), products: 0 };
        assert_eq!(model.gradient_with(&mut hooks, batch), Some(loss));
        assert_eq!((hooks.final_from, hooks.products), (0, products), "{model:?}, {examples} examples");
        assert!(gradient == expected, "{model:?}, {examples} examples");
    }

    /// A model that uses the default `gradient_with` instead of working layer by layer.
    #[derive(Debug)]
    struct Unlayered(Mlp);

    impl Model for Unlayered {
        fn variables(&self) -> Vec<windlass_common::layout::Variable> {
            self.0.variables()
        }

        fn input(&self) -> crate::InputShape {
            self.0.input()
        }

        fn gradient(&mut self, parameters: &[f32], batch: Batch<'_>, gradient: &mut [f32]) -> f32 {
            self.0.gradient(parameters, batch, gradient)
        }

        fn score(&mut self, parameters: &[f32], batch: Batch<'_>) -> crate::EvalMetrics {
            self.0.score(parameters, batch)
        }
    }

    #[test]
    fn unlayered_model_uses_whole_buffers() {
        let sizes = [6, 5, 4];
        check(&mut Unlayered(Mlp::new(&sizes)), 7, &[0, *layer_offsets(&sizes).last().unwrap()]);
    }

    #[test]
    fn backward_pass_counts_twice_the_forward_pass() {
        let mut model = Mlp::new(&[8, 8, 8]);
        let values = oracle::parameters(&model, 3);
        let (features, labels) = oracle::examples(model.input(), 5);
        let mut hooks = RecordingHooks::new(&values, usize::MAX);
        model.gradient_with(&mut hooks, Batch::new(&features, &labels)).unwrap();
        // The calls are for the forward passes of both layers, the loss, the second layer's parameter
        // gradient, its input gradient, and the first layer's gradient.
        let sixths = [0.0, 1.0, 2.0, 3.0, 3.0, 6.0].map(|sixths| sixths / 6.0);
        assert_eq!(hooks.fractions, sixths);
    }
}
