//! Computes 5x5 convolutions and their gradients over padded images, without copying what the kernel sees.
//!
//! The usual way (im2col) writes each pixel 25 times before one large product. Here images lie channels-last
//! with a margin of zeros. A row is only as long as the image and *one* margin: the right margin of a row is
//! the left margin of the next. In this layout ("padded", `Convolution::padded_pixels` pixels) a row of the kernel
//! sees 5 x channels consecutive values at a position. Those for the next position begin one pixel further
//! on. So outputs and the gradient of the kernel are products of matrices with overlapping rows (`tiles.rs`).
//! The gradient of the input is computed like the outputs, with the kernel rotated.
//!
//! Results have rows of `pitch` pixels, too. The last two pixels of a row are neither written nor read.

use super::tiles::{OutputBlock, ReductionLoops, StridedLoop, multiply, multiply_add};

/// Height and width of every kernel.
pub(super) const KERNEL_SIZE: usize = 5;
/// Zeros around an image, so that the output has its size ("SAME").
const PADDING: usize = KERNEL_SIZE / 2;

/// A convolution of square images, with kernel [KERNEL, KERNEL, inputs, outputs].
#[derive(Clone, Debug)]
pub(super) struct Convolution {
    side: usize,
    in_channels: usize,
    out_channels: usize,
}

impl Convolution {
    /// Images of `side` x `side` pixels, at least 2 x 2, from `inputs` to `outputs` channels.
    pub(super) fn new(side: usize, in_channels: usize, out_channels: usize) -> Self {
        assert!(side >= 2, "a row with its margin is as long as the kernel's shift");
        Self { side, in_channels, out_channels }
    }

    /// The convolution that computes the gradient of the input from that of the output, with the kernel of
    /// `flip_kernel`.
    pub(super) fn transposed(&self) -> Self {
        Self { side: self.side, in_channels: self.out_channels, out_channels: self.in_channels }
    }

    /// Values of the kernel.
    pub(super) fn kernel_len(&self) -> usize {
        KERNEL_SIZE * KERNEL_SIZE * self.in_channels * self.out_channels
    }

    /// Values of the kernel's shape, [height, width, inputs, outputs].
    pub(super) fn kernel_shape(&self) -> [u64; 4] {
        [KERNEL_SIZE as u64, KERNEL_SIZE as u64, self.in_channels as u64, self.out_channels as u64]
    }

    /// Multiplications of the forward pass for one image.
    pub(super) fn multiplications(&self) -> u64 {
        (self.side * self.side * self.kernel_len()) as u64
    }

    /// Inputs that each output sums over.
    pub(super) fn fan_in(&self) -> u64 {
        (KERNEL_SIZE * KERNEL_SIZE * self.in_channels) as u64
    }

    /// Pixels of a row, with the margin that it shares with the next.
    pub(super) fn pitch(&self) -> usize {
        self.side + PADDING
    }

    /// Positions at which outputs are computed, row by row with `pitch` per row; the last two of a row are
    /// unused.
    pub(super) fn positions(&self) -> usize {
        self.side * self.pitch()
    }

    /// Pixels of a padded image.
    pub(super) fn padded_pixels(&self) -> usize {
        (self.side + 2 * PADDING) * self.pitch() + 2 * PADDING
    }

    /// The place of the first pixel in a padded image. Position p lies p pixels behind it.
    pub(super) fn origin(&self) -> usize {
        PADDING * self.pitch() + PADDING
    }

    /// Computes the outputs at all positions, [positions, outputs], of a padded image [padded, inputs].
    pub(super) fn apply(&self, padded: &[f32], kernel: &[f32], output: &mut [f32]) {
        let (row, pitch) = (KERNEL_SIZE * self.in_channels, self.pitch());
        let terms = ReductionLoops {
            outer: StridedLoop {
                count: KERNEL_SIZE,
                a_stride: pitch * self.in_channels,
                b_stride: row * self.out_channels,
            },
            inner: StridedLoop { count: row, a_stride: 1, b_stride: self.out_channels },
        };
        let block =
            OutputBlock { rows: self.side, row_stride: self.out_channels, columns: self.out_channels };
        for y in 0..self.side {
            let padded = &padded[y * pitch * self.in_channels..];
            multiply(
                terms,
                self.in_channels,
                padded,
                kernel,
                block,
                &mut output[y * pitch * self.out_channels..],
            );
        }
    }

    /// Adds the gradient of the kernel for one image to `gradient`.
    ///
    /// `delta` is the gradient of the outputs, padded like an image of them: [padded, outputs].
    pub(super) fn add_kernel_gradient(&self, padded: &[f32], delta: &[f32], gradient: &mut [f32]) {
        let (row, pitch) = (KERNEL_SIZE * self.in_channels, self.pitch());
        let delta = &delta[self.origin() * self.out_channels..];
        let terms = ReductionLoops {
            outer: StridedLoop {
                count: self.side,
                a_stride: pitch * self.in_channels,
                b_stride: pitch * self.out_channels,
            },
            inner: StridedLoop { count: self.side, a_stride: self.in_channels, b_stride: self.out_channels },
        };
        let block = OutputBlock { rows: row, row_stride: self.out_channels, columns: self.out_channels };
        for (ky, gradient) in gradient.chunks_exact_mut(row * self.out_channels).enumerate() {
            multiply_add(terms, &padded[ky * pitch * self.in_channels..], delta, block, gradient);
        }
    }
}

/// Writes the kernel that computes the gradient of the input from that of the output: rotated by half a turn,
/// with inputs and outputs exchanged.
pub(super) fn flip_kernel(kernel: &[f32], channels: (usize, usize), flipped: &mut [f32]) {
    let (inputs, outputs) = channels;
    let tap = inputs * outputs;
    for (from, to) in kernel.chunks_exact(tap).zip(flipped.chunks_exact_mut(tap).rev()) {
        transpose(from, outputs, (inputs, inputs), to);
    }
}

/// Transposes `length` rows of `channels` values each, in blocks that stay in the cache. Each channel becomes
/// a row of `length` values in `planes`. These rows begin `pitch` values apart.
pub(super) fn transpose(rows: &[f32], channels: usize, (length, pitch): (usize, usize), planes: &mut [f32]) {
    const BLOCK: usize = 16;
    if channels == 1 {
        planes[..length].copy_from_slice(&rows[..length]);
        return;
    }
    for start in (0..length).step_by(BLOCK) {
        let end = length.min(start + BLOCK);
        let block = &rows[start * channels..end * channels];
        for (channel, plane) in planes.chunks_exact_mut(pitch).enumerate() {
            for (value, row) in plane[start..end].iter_mut().zip(block.chunks_exact(channels)) {
                *value = row[channel];
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oracle::{assert_close, normal};

    /// Puts channels-last images between margins.
    fn pad(convolution: &Convolution, image: &[f32], channels: usize) -> Vec<f32> {
        let mut padded = vec![0.0; convolution.padded_pixels() * channels];
        for (y, row) in image.chunks_exact(convolution.side * channels).enumerate() {
            let start = (convolution.origin() + y * convolution.pitch()) * channels;
            padded[start..start + row.len()].copy_from_slice(row);
        }
        padded
    }

    /// Takes the used positions out.
    fn crop(convolution: &Convolution, positions: &[f32], channels: usize) -> Vec<f32> {
        let rows = positions.chunks_exact(convolution.pitch() * channels);
        rows.flat_map(|row| &row[..convolution.side * channels]).copied().collect()
    }

    /// Calls back for each product of a direct convolution, with the indices of input, kernel and output.
    fn for_each_product(convolution: &Convolution, mut product: impl FnMut(usize, usize, usize)) {
        let Convolution { side, in_channels, out_channels } = *convolution;
        for (y, x) in (0..side).flat_map(|y| (0..side).map(move |x| (y, x))) {
            for (ky, kx) in (0..KERNEL_SIZE).flat_map(|ky| (0..KERNEL_SIZE).map(move |kx| (ky, kx))) {
                let (Some(iy), Some(ix)) = ((y + ky).checked_sub(2), (x + kx).checked_sub(2)) else {
                    continue;
                };
                if iy >= side || ix >= side {
                    continue;
                }
                for (i, o) in (0..in_channels).flat_map(|i| (0..out_channels).map(move |o| (i, o))) {
                    product(
                        (iy * side + ix) * in_channels + i,
                        ((ky * KERNEL_SIZE + kx) * in_channels + i) * out_channels + o,
                        (y * side + x) * out_channels + o,
                    );
                }
            }
        }
    }

    #[test]
    fn outputs_and_gradients_match_direct_convolution() {
        // Those of the paper's network, and sizes that fill no tile.
        for (side, inputs, outputs) in
            [(28, 1, 32), (14, 32, 64), (4, 1, 3), (6, 2, 5), (7, 3, 1), (5, 4, 2), (2, 17, 20)]
        {
            let convolution = Convolution::new(side, inputs, outputs);
            let image = normal("image", side * side * inputs);
            let kernel = normal("kernel", convolution.kernel_len());
            let delta = normal("delta", side * side * outputs);
            let mut expected_output = vec![0.0; delta.len()];
            let mut expected_kernel_gradient = vec![1.0; kernel.len()];
            let mut expected_image_gradient = vec![0.0; image.len()];
            for_each_product(&convolution, |i, k, o| {
                expected_output[o] += f64::from(image[i]) * f64::from(kernel[k]);
                expected_kernel_gradient[k] += f64::from(image[i]) * f64::from(delta[o]);
                expected_image_gradient[i] += f64::from(kernel[k]) * f64::from(delta[o]);
            });

            let padded = pad(&convolution, &image, inputs);
            let mut output = vec![f32::NAN; convolution.positions() * outputs];
            convolution.apply(&padded, &kernel, &mut output);
            assert_close(&crop(&convolution, &output, outputs), &expected_output, "output");

            let padded_delta = pad(&convolution, &delta, outputs);
            let mut gradient = vec![1.0; kernel.len()];
            convolution.add_kernel_gradient(&padded, &padded_delta, &mut gradient);
            assert_close(&gradient, &expected_kernel_gradient, "gradient of the kernel");

            let flipped = convolution.transposed();
            let mut flipped_kernel = vec![f32::NAN; kernel.len()];
            flip_kernel(&kernel, (inputs, outputs), &mut flipped_kernel);
            let mut image_gradient = vec![f32::NAN; flipped.positions() * inputs];
            flipped.apply(&padded_delta, &flipped_kernel, &mut image_gradient);
            assert_close(
                &crop(&flipped, &image_gradient, inputs),
                &expected_image_gradient,
                "gradient of the image",
            );
        }
    }

    #[test]
    fn transpose_writes_every_element() {
        for (channels, length) in [(1, 5), (3, 16), (4, 33), (20, 1)] {
            let rows: Vec<f32> = (0..channels * length).map(|i| i as f32).collect();
            let mut planes = vec![f32::NAN; rows.len()];
            transpose(&rows, channels, (length, length), &mut planes);
            for (i, &value) in planes.iter().enumerate() {
                assert_eq!(value, rows[i % length * channels + i / length]);
            }
        }
    }
}
