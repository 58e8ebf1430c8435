//! Computes a fully connected layer and its gradients with matrix products.
//!
//! `Dense` holds only the layer's shape and its offset in the flat parameter buffer. A sparse `LayerInput`
//! uses the kernels in `sparse.rs`. A dense one uses those in `tiles.rs` or, depending on the layer's size,
//! `ndarray`. Gradients are passed to `LayerHooks` from back to front, either in blocks of rows or as the two
//! factors of the weight gradient.

use std::ops::Range;

use ndarray::linalg::general_mat_mul;
use ndarray::{ArrayView2, ArrayViewMut2, s};
use windlass_common::codec::factors::FactoredGradient;
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::kernels::sparse::{MatrixElements, SparseMatrix, SparsityPattern};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::placement::BLOCK;

use super::convolution::transpose;
use super::layer_hooks::ComputeProgress;
use super::sparse;
use super::tiles::{OutputBlock, ReductionLoops, StridedLoop, multiply, multiply_add};
use super::{LayerHooks, MicroBatch};

/// The output widths for which a layer uses the tiled kernels. Its input width must also be below the end of
/// this range.
const TILED_WIDTHS: Range<usize> = 8..513;

/// The maximum number of terms that the matrix product of `ndarray` sums in sequential order.
const SEQUENTIAL_SUM_TERMS_MAX: usize = 256;

/// The number of gradient elements computed per block, when splitting into blocks costs nothing. A block
/// stays in the core's private cache until the hooks consume it.
const GRADIENT_BLOCK_ELEMENTS: usize = 32_768;

/// The number of weight rows transposed at once. It equals the width of a tile, so that the rows stay in the
/// L1 cache.
const TRANSPOSE_BLOCK_ROWS: usize = 32;

/// The rows of a transposed batch are zero-padded to a multiple of this length, so that there are no partial
/// tiles.
const TRANSPOSED_BATCH_ALIGNMENT: usize = 16;

/// The activation function applied after a layer's linear transformation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activation {
    /// max(x, 0).
    Relu,
    /// No activation. The outputs are the logits for the softmax in the loss.
    Linear,
}

/// The input of a layer, with shape `[examples, inputs]`.
#[derive(Clone, Copy, Debug)]
pub(super) enum LayerInput<'a> {
    /// A matrix whose elements are all multiplied.
    Dense(ArrayView2<'a, f32>),
    /// A matrix with a sparsity pattern, so that its zeros are skipped.
    Sparse(SparseMatrix<'a>),
}

impl<'a> LayerInput<'a> {
    /// Wraps a contiguous row-major matrix with `inputs` columns.
    pub(super) fn dense(values: &'a [f32], inputs: usize) -> Self {
        Self::Dense(matrix(values, values.len() / inputs, inputs))
    }
}

/// Whether a matrix product overwrites the gradient buffer or is added to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Accumulate {
    /// Overwrites the buffer, for the first micro-batch.
    Replace,
    /// Adds to the buffer, for each later micro-batch.
    Add,
}

impl Accumulate {
    fn beta(self) -> f32 {
        match self {
            Self::Replace => 0.0,
            Self::Add => 1.0,
        }
    }
}

/// A fully connected layer. In the flat buffer, its weight of shape `[inputs, outputs]` is directly followed
/// by its bias of shape `[outputs]`.
#[derive(Clone, Debug)]
pub(super) struct Dense {
    /// The number of input features.
    inputs: usize,
    /// The number of output features.
    outputs: usize,
    /// Where the weight starts in the flat buffer.
    start: usize,
}

/// Scratch space for the backward pass, which the dense layers of a network share.
#[derive(Default)]
pub(super) struct DenseScratch {
    /// Space for transposing matrices.
    transposed: AlignedFloats,
    /// The sparsity patterns of a gradient's two factors.
    input_pattern: SparsityPattern,
    delta_pattern: SparsityPattern,
}

impl Dense {
    pub(super) fn new(inputs: usize, outputs: usize, start: usize) -> Self {
        Self { inputs, outputs, start }
    }

    pub(super) fn inputs(&self) -> usize {
        self.inputs
    }

    pub(super) fn outputs(&self) -> usize {
        self.outputs
    }

    /// Where the layer starts in the flat buffer.
    pub(super) fn start(&self) -> usize {
        self.start
    }

    /// All rows of the weight.
    pub(super) fn rows(&self) -> Range<usize> {
        0..self.inputs
    }

    /// Splits the weight's rows into blocks whose gradients can be computed separately. Each block starts at
    /// a multiple of 64 elements.
    fn row_blocks(&self, input: LayerInput<'_>) -> impl DoubleEndedIterator<Item = Range<usize>> + use<> {
        let row_count = self.inputs;
        let rows_per_block = match input {
            LayerInput::Sparse(_) => GRADIENT_BLOCK_ELEMENTS / self.outputs,
            // Use a single block, because `ndarray` would pack the other operand again for each block.
            LayerInput::Dense(_) => row_count,
        };
        let rows = rows_per_block.max(1).next_multiple_of(BLOCK as usize);
        (0..row_count).step_by(rows).map(move |row| row..row_count.min(row + rows))
    }

    /// The range of these weight rows in the flat buffer. If they include the last row, the range also
    /// includes the bias.
    pub(super) fn range(&self, rows: &Range<usize>) -> Range<usize> {
        let end = if rows.end == self.inputs { self.end() } else { self.start + rows.end * self.outputs };
        self.start + rows.start * self.outputs..end
    }

    /// The number of multiplications in the forward pass for one example.
    pub(super) fn multiplications(&self) -> u64 {
        self.inputs as u64 * self.outputs as u64
    }

    /// Where the next layer starts in the flat buffer.
    pub(super) fn end(&self) -> usize {
        self.bias().end
    }

    pub(super) fn variables(&self, name: &str, weight: Initializer) -> [Variable; 2] {
        let (inputs, outputs) = (self.inputs as u64, self.outputs as u64);
        [
            Variable::new(format!("{name}/weight"), &[inputs, outputs], weight),
            Variable::new(format!("{name}/bias"), &[outputs], Initializer::Zeros),
        ]
    }

    /// Computes `output = activation(input * weight + bias)`, with shape `[examples, outputs]`. `parameters`
    /// holds this layer's weight followed by its bias.
    pub(super) fn forward(
        &self,
        parameters: &[f32],
        input: LayerInput<'_>,
        activation: Activation,
        output: &mut [f32],
    ) {
        let (weight, bias) = parameters.split_at(self.inputs * self.outputs);
        match input {
            LayerInput::Dense(input) => match input.to_slice().filter(|_| self.is_tiled()) {
                Some(values) => {
                    let terms = ReductionLoops::single(StridedLoop {
                        count: self.inputs,
                        a_stride: 1,
                        b_stride: self.outputs,
                    });
                    let block =
                        OutputBlock { rows: input.nrows(), row_stride: self.outputs, columns: self.outputs };
                    multiply(terms, self.inputs, values, weight, block, output);
                }
                None => {
                    let weight = matrix(weight, self.inputs, self.outputs);
                    let output = &mut matrix_mut(output, input.nrows(), self.outputs);
                    general_mat_mul(1.0, &input, &weight, 0.0, output);
                }
            },
            LayerInput::Sparse(input) => sparse::multiply(input, weight, self.outputs, output),
        }
        for row in output.chunks_exact_mut(self.outputs) {
            match activation {
                Activation::Relu => add_relu(row, bias),
                Activation::Linear => add(row, bias),
            }
        }
    }

    /// Passes the weight and bias gradients to `hooks`, with the weight gradient in factored form if the
    /// hooks accept that. `progress` advances by `multiplications` per example.
    pub(super) fn emit_gradients(
        &self,
        hooks: &mut dyn LayerHooks,
        (input, delta): (LayerInput<'_>, &[f32]),
        scratch: &mut DenseScratch,
        micro_batch: &MicroBatch,
        (progress, multiplications): (&mut ComputeProgress, u64),
    ) {
        let layer_progress = (&mut *progress, multiplications);
        if self.try_emit_factors(hooks, (input, delta), scratch, micro_batch, layer_progress) {
            return;
        }
        for rows in self.row_blocks(input).rev() {
            let (_, buffer) = hooks.room(self.range(&rows), micro_batch.is_partial());
            self.parameter_gradient(input, delta, &rows, micro_batch.accumulate(), buffer);
            if rows.start == 0 {
                progress.add(multiplications, delta.len() / self.outputs);
            }
            if micro_batch.is_last {
                hooks.made(self.range(&rows).start, progress.fraction());
            }
        }
    }

    /// Computes the gradient of these weight rows, followed by the bias gradient if they include the last
    /// row. `delta` is the gradient of the layer's output before the activation.
    pub(super) fn parameter_gradient(
        &self,
        input: LayerInput<'_>,
        delta: &[f32],
        rows: &Range<usize>,
        accumulate: Accumulate,
        gradient: &mut [f32],
    ) {
        let (weight, bias) = gradient.split_at_mut(rows.len() * self.outputs);
        match input {
            LayerInput::Dense(input) => match input.to_slice() {
                Some(values) if self.is_tiled() => {
                    let terms = ReductionLoops::single(StridedLoop {
                        count: input.nrows(),
                        a_stride: self.inputs,
                        b_stride: self.outputs,
                    });
                    let block =
                        OutputBlock { rows: rows.len(), row_stride: self.outputs, columns: self.outputs };
                    let values = &values[rows.start..];
                    match accumulate {
                        Accumulate::Replace => multiply(terms, 1, values, delta, block, weight),
                        Accumulate::Add => multiply_add(terms, values, delta, block, weight),
                    }
                }
                _ => {
                    let weight = &mut matrix_mut(weight, rows.len(), self.outputs);
                    let delta = matrix(delta, input.nrows(), self.outputs);
                    let input = input.slice_move(s![.., rows.clone()]);
                    general_mat_mul(1.0, &input.t(), &delta, accumulate.beta(), weight);
                }
            },
            LayerInput::Sparse(input) => {
                sparse::multiply_transposed(input, rows, delta, self.outputs, accumulate, weight);
            }
        }
        if !bias.is_empty() {
            self.bias_gradient(delta, accumulate, bias);
        }
    }

    /// Offers the weight gradient to `hooks` as its sufficient factors, and returns whether the hooks
    /// accepted them. If so, the bias gradient has also been emitted. Multiplying the factors later gives a
    /// bitwise identical gradient, provided that the terms are summed in order.
    fn try_emit_factors(
        &self,
        hooks: &mut dyn LayerHooks,
        (input, delta): (LayerInput<'_>, &[f32]),
        scratch: &mut DenseScratch,
        micro_batch: &MicroBatch,
        (progress, multiplications): (&mut ComputeProgress, u64),
    ) -> bool {
        let examples = delta.len() / self.outputs;
        if micro_batch.is_partial() || !hooks.takes_product(self.weight(), examples, self.outputs) {
            return false;
        }
        let DenseScratch { input_pattern, delta_pattern, .. } = scratch;
        let left = match input {
            LayerInput::Sparse(input) => input,
            LayerInput::Dense(input) => {
                let is_in_order = self.is_tiled() || examples <= SEQUENTIAL_SUM_TERMS_MAX;
                let Some(values) = input.to_slice().filter(|_| is_in_order) else { return false };
                let values = MatrixElements::Floats(values);
                input_pattern.index_rows(values, self.inputs);
                input_pattern.index_columns();
                SparseMatrix { values, pattern: input_pattern }
            }
        };
        let (_, buffer) = hooks.room(self.bias(), false);
        self.bias_gradient(delta, Accumulate::Replace, buffer);
        hooks.made(self.bias().start, progress.fraction());
        progress.add(multiplications, examples);
        delta_pattern.index_rows(MatrixElements::Floats(delta), self.outputs);
        let product =
            FactoredGradient { left, right: SparseMatrix { values: delta, pattern: delta_pattern } };
        hooks.product(self.weight(), &product, progress.fraction());
        true
    }

    fn bias_gradient(&self, delta: &[f32], accumulate: Accumulate, bias: &mut [f32]) {
        if accumulate == Accumulate::Replace {
            bias.fill(0.0);
        }
        for row in delta.chunks_exact(self.outputs) {
            add(bias, row);
        }
    }

    /// Computes the gradient of the layer's input, with shape `[examples, inputs]`. `transposed` is scratch
    /// space for the transposed operand, and `delta_pattern` for the sparsity pattern of `delta`.
    pub(super) fn input_gradient(
        &self,
        weight: &[f32],
        delta: &[f32],
        DenseScratch { transposed, delta_pattern, .. }: &mut DenseScratch,
        output: &mut [f32],
    ) {
        let examples = delta.len() / self.outputs;
        if !self.is_tiled() {
            let weight = matrix(weight, self.inputs, self.outputs);
            let delta = matrix(delta, examples, self.outputs);
            let output = &mut matrix_mut(output, examples, self.inputs);
            general_mat_mul(1.0, &delta, &weight.t(), 0.0, output);
        } else if examples * (self.inputs + self.outputs) < weight.len() {
            self.input_gradient_transposing_delta(weight, delta, transposed, output);
        } else {
            let values = MatrixElements::Floats(delta);
            delta_pattern.index_rows(values, self.outputs);
            if delta_pattern.nonzero_count() as f32 > delta.len() as f32 * self.sparse_density_max() {
                return self.input_gradient_transposing_weight(weight, delta, transposed, output);
            }
            transposed.make(weight.len());
            transpose(weight, self.outputs, (self.inputs, self.inputs), transposed);
            let delta = SparseMatrix { values, pattern: delta_pattern };
            sparse::multiply(delta, transposed, self.inputs, output);
        }
    }

    /// Computes the input gradient for a small batch by transposing `delta` instead of the weight, and
    /// transposing the result back. With AVX-512, this reduces the time for a model's gradient by 12%.
    fn input_gradient_transposing_delta(
        &self,
        weight: &[f32],
        delta: &[f32],
        transposed: &mut AlignedFloats,
        output: &mut [f32],
    ) {
        let examples = delta.len() / self.outputs;
        let row_stride = examples.next_multiple_of(TRANSPOSED_BATCH_ALIGNMENT);
        transposed.make((self.inputs + self.outputs) * row_stride);
        let (columns, results) = transposed.split_at_mut(self.outputs * row_stride);
        if examples < row_stride {
            columns.fill(0.0);
        }
        transpose(delta, self.outputs, (examples, row_stride), columns);
        let terms =
            ReductionLoops::single(StridedLoop { count: self.outputs, a_stride: 1, b_stride: row_stride });
        let block = OutputBlock { rows: self.inputs, row_stride, columns: row_stride };
        multiply(terms, self.outputs, weight, columns, block, results);
        transpose(results, row_stride, (self.inputs, self.inputs), output);
    }

    /// Computes the input gradient by transposing the weight, one block of rows at a time.
    fn input_gradient_transposing_weight(
        &self,
        weight: &[f32],
        delta: &[f32],
        transposed: &mut AlignedFloats,
        output: &mut [f32],
    ) {
        for (from, rows) in
            (0..).step_by(TRANSPOSE_BLOCK_ROWS).zip(weight.chunks(TRANSPOSE_BLOCK_ROWS * self.outputs))
        {
            let columns = rows.len() / self.outputs;
            transposed.make(rows.len());
            transpose(rows, self.outputs, (columns, columns), transposed);
            let terms =
                ReductionLoops::single(StridedLoop { count: self.outputs, a_stride: 1, b_stride: columns });
            let block = OutputBlock { rows: delta.len() / self.outputs, row_stride: self.inputs, columns };
            multiply(terms, self.outputs, delta, transposed, block, &mut output[from..]);
        }
    }

    /// The largest fraction of nonzero elements at which skipping zeros is faster than a dense product.
    pub(super) fn sparse_density_max(&self) -> f32 {
        if self.is_tiled() { sparse::tiled_density_max() } else { sparse::DENSITY_MAX }
    }

    /// Whether the layer uses the tiled kernels, which read the matrices in place. Larger matrices use
    /// `ndarray`, because it packs blocks of them into the faster caches. Layers with fewer outputs than the
    /// narrowest tile also use `ndarray`.
    fn is_tiled(&self) -> bool {
        TILED_WIDTHS.contains(&self.outputs) && self.inputs < TILED_WIDTHS.end
    }

    /// The range of the weight in the flat buffer.
    pub(super) fn weight(&self) -> Range<usize> {
        self.start..self.start + self.inputs * self.outputs
    }

    fn bias(&self) -> Range<usize> {
        let start = self.weight().end;
        start..start + self.outputs
    }
}

/// Applies the backward pass of ReLU: zeroes the gradient where the activation is 0. The gradient is kept
/// where the activation is NaN.
pub(super) fn mask_by_activation(delta: &mut [f32], activations: &[f32]) {
    for (delta, &activation) in delta.iter_mut().zip(activations) {
        *delta = if activation <= 0.0 { 0.0 } else { *delta };
    }
}

/// Computes max(x, 0), but propagates NaN. `f32::max` would turn NaN into 0 and hide divergence.
pub(super) fn relu(x: f32) -> f32 {
    if x < 0.0 { 0.0 } else { x }
}

pub(super) fn matrix(values: &[f32], rows: usize, columns: usize) -> ArrayView2<'_, f32> {
    ArrayView2::from_shape((rows, columns), values).expect("the slice is cut to the matrix")
}

pub(super) fn matrix_mut(values: &mut [f32], rows: usize, columns: usize) -> ArrayViewMut2<'_, f32> {
    ArrayViewMut2::from_shape((rows, columns), values).expect("the slice is cut to the matrix")
}

/// sum += values, element by element.
pub(super) fn add(sum: &mut [f32], values: &[f32]) {
    for (sum, value) in sum.iter_mut().zip(values) {
        *sum += value;
    }
}

fn add_relu(row: &mut [f32], bias: &[f32]) {
    for (value, bias) in row.iter_mut().zip(bias) {
        *value = relu(*value + bias);
    }
}

#[cfg(test)]
mod tests {
    use ndarray::Array2;

    use super::*;

    #[test]
    fn row_blocks_cover_the_layer_and_are_aligned() {
        let (pattern, few) = (SparsityPattern::default(), Array2::zeros((1, 1)));
        let sparse = SparseMatrix { values: MatrixElements::Floats(&[]), pattern: &pattern };
        for (inputs, outputs, blocks) in [(784, 200, 5), (1, 32, 1), (700, 33, 1), (130, 40_000, 3)] {
            let layer = Dense::new(inputs, outputs, 1000);
            for (input, expected) in
                [(LayerInput::Sparse(sparse), blocks), (LayerInput::Dense(few.view()), 1)]
            {
                let (mut until, mut found) = (layer.end(), 0);
                for rows in layer.row_blocks(input).rev() {
                    let range = layer.range(&rows);
                    assert_eq!(range.end, until, "{inputs} x {outputs}");
                    assert!((range.start - layer.start()).is_multiple_of(BLOCK as usize));
                    (until, found) = (range.start, found + 1);
                }
                assert_eq!((until, found), (layer.start(), expected), "{inputs} x {outputs}");
            }
        }
    }
}
