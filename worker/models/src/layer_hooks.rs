//! Defines how a model asks for values and hands out its gradient layer by layer.

use std::ops::Range;

use windlass_common::codec::factors::FactoredGradient;

/// The consumer of a gradient. It gives values as the forward pass comes to them, and takes the gradient as
/// the backward pass computes it. Front layers lie at the front of the flat buffers.
///
/// `done` is the share of the gradient's multiplications that have been made, from 0 to 1. By convention the
/// forward pass is a third of them, and a layer has the same share of either pass.
pub trait LayerHooks {
    /// Number of the model's values.
    fn total(&self) -> usize;

    /// The values in `range`, which the model reads next. `None` if they will not come: then the gradient is
    /// given up.
    fn values(&mut self, range: Range<usize>, done: f64) -> Option<&[f32]>;

    /// Called when the last forward pass is over, with the mean loss over the batch. `None` if the gradient
    /// is of no use any more.
    fn loss(&mut self, loss: f32, done: f64) -> Option<()>;

    /// The values that were asked for last, and memory for the gradient of those in `range`. The model writes
    /// the gradient there, and then calls [`made`](Self::made). The content of the memory has no meaning,
    /// unless the batch is cut into parts whose gradients are added up. Then it is what was written there for
    /// the part before, if there was one.
    fn room(&mut self, range: Range<usize>, is_cut: bool) -> (&[f32], &mut [f32]);

    /// Called when the gradient is final from here to where it was before, at first its end. This is the
    /// range for which there was room last.
    fn made(&mut self, from: usize, done: f64);

    /// Whether the gradient of the weight in `range` is wanted as its factors ([`product`](Self::product)),
    /// and not as values. Each sum has this many terms, and each row this many columns.
    fn takes_product(&self, _range: Range<usize>, _terms: usize, _columns: usize) -> bool {
        false
    }

    /// Takes the gradient of the weight in `range` as a product of factors, in place of `room` and
    /// [`made`](Self::made). The range ends where the gradient was final from before. Called only if
    /// [`takes_product`](Self::takes_product) says so.
    fn product(&mut self, _range: Range<usize>, _product: &FactoredGradient<'_>, _done: f64) {
        unreachable!("products are not wanted")
    }
}

/// All values, and memory for the whole gradient, for a caller that wants it when it is complete.
#[derive(Debug)]
pub struct FlatBuffers<'a> {
    values: &'a [f32],
    gradient: &'a mut [f32],
    /// The values that were asked for last.
    last_requested: Range<usize>,
}

impl<'a> FlatBuffers<'a> {
    /// Takes the values of all variables, end to end, and memory for as many if a gradient is computed.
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

/// Counts multiplications, to tell the share that is done.
#[derive(Clone, Copy, Debug)]
pub(super) struct ComputeProgress {
    done: u64,
    total: u64,
}

impl ComputeProgress {
    /// `forward` is the number of multiplications of the forward pass for one example.
    pub(super) fn new(forward: u64, examples: usize) -> Self {
        Self { done: 0, total: 3 * forward * examples as u64 }
    }

    /// Notes that examples have passed through a layer, which takes this many multiplications for each. That
    /// is a forward pass, or half of a backward pass: the gradient of the parameters, or that of the input.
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

    /// Shows no value before it is asked for, and records what the model asks for and hands out.
    struct RecordingHooks {
        parameters: Vec<f32>,
        visible: Vec<f32>,
        requested: Vec<Range<usize>>,
        losses: Vec<f32>,
        /// Memory for what is made next. If a batch is cut, it is the same for each part.
        buffer: Vec<f32>,
        buffer_range: Range<usize>,
        emitted: Vec<(Range<usize>, Vec<f32>)>,
        fractions: Vec<f64>,
        /// The number of times that values are given.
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
            assert_eq!(self.buffer_range, from..until, "what there was room for");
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

    /// Checks a model whose layers begin at these places; the last place is the end.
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
            assert!(!is_new || range.start <= end, "{range:?} with all behind {end}");
            end = end.max(range.end);
            layer_ends.extend((is_new && layers.contains(&end)).then_some(end));
        }
        assert_eq!(layer_ends, layers[1..], "each layer is asked for in turn");
        let mut until = values.len();
        for (range, values) in &hooks.emitted {
            assert!(range.end == until && layers.contains(&range.start), "{range:?} behind {until}");
            assert_eq!(bits(values), bits(&expected[range.clone()]), "{range:?} is final");
            until = range.start;
        }
        assert_eq!(until, 0, "all of it is told");
        assert!(
            hooks.fractions.is_sorted() && hooks.fractions.iter().all(|share| (0.0..=1.0).contains(share))
        );
        assert_eq!(hooks.fractions.last(), Some(&1.0));

        // A model that is given up at any place is as it was.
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

    /// Takes the gradients of weights as products, writes and reads them, and lays out the gradient.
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
        // Features that are mostly 0 and not; layers in tiles, and others, whose gradients a library
        // computes; batches of several groups of 64, and one that is cut.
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

    /// A model that does not know its layers.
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
        // Both layers forward, the loss, the parameters of the second, its input, the first.
        let sixths = [0.0, 1.0, 2.0, 3.0, 3.0, 6.0].map(|sixths| sixths / 6.0);
        assert_eq!(hooks.fractions, sixths);
    }
}
