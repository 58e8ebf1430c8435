//! Computes 5x5 convolutions and their gradients on padded images, without copying image patches.
//!
//! The usual method, im2col, copies each pixel 25 times before one large matrix product. `Convolution`
//! instead stores images channels-last with zero padding. Each row includes the padding of only *one* side,
//! because the right padding of a row is also the left padding of the next. In this padded layout, which has
//! `Convolution::padded_pixels` pixels, a kernel row covers 5 x channels consecutive elements at each
//! position, and the elements for the next position start one pixel later. The outputs and the kernel
//! gradient are therefore products of matrices with overlapping rows (`tiles.rs`). The input gradient is
//! computed like the outputs, with a rotated kernel.
//!
//! Output rows also have `pitch` pixels. The last two pixels of each output row are neither written nor read.

use super::tiles::{OutputBlock, ReductionLoops, StridedLoop, multiply, multiply_add};

/// Height and width of every kernel.
pub(super) const KERNEL_SIZE: usize = 5;
/// The width of the zero padding around an image, which makes the output as large as the input ("SAME"
/// padding).
const PADDING: usize = KERNEL_SIZE / 2;

/// A convolution over square images, with a kernel of shape `[KERNEL_SIZE, KERNEL_SIZE, in_channels,
/// out_channels]`.
#[derive(Clone, Debug)]
pub(super) struct Convolution {
    /// The height and width of the input and output in pixels, excluding padding.
    side: usize,
    in_channels: usize,
    out_channels: usize,
}

impl Convolution {
    /// Creates a convolution for images of `side` x `side` pixels, which must be at least 2 x 2.
    pub(super) fn new(side: usize, in_channels: usize, out_channels: usize) -> Self {
        assert!(side >= 2, "a padded row must be at least as long as the kernel's largest shift");
        Self { side, in_channels, out_channels }
    }

    /// Returns the convolution that computes the input gradient from the output gradient, using the kernel
    /// from `flip_kernel`.
    pub(super) fn transposed(&self) -> Self {
        Self { side: self.side, in_channels: self.out_channels, out_channels: self.in_channels }
    }

    /// The number of elements in the kernel.
    pub(super) fn kernel_len(&self) -> usize {
        KERNEL_SIZE * KERNEL_SIZE * self.in_channels * self.out_channels
    }

    /// The kernel's shape, `[height, width, in_channels, out_channels]`.
    pub(super) fn kernel_shape(&self) -> [u64; 4] {
        [KERNEL_SIZE as u64, KERNEL_SIZE as u64, self.in_channels as u64, self.out_channels as u64]
    }

    /// The number of multiplications in the forward pass for one image.
    pub(super) fn multiplications(&self) -> u64 {
        (self.side * self.side * self.kernel_len()) as u64
    }

    /// The number of inputs that each output sums over.
    pub(super) fn fan_in(&self) -> u64 {
        (KERNEL_SIZE * KERNEL_SIZE * self.in_channels) as u64
    }

    /// The number of pixels per row, including the padding that a row shares with the next.
    pub(super) fn pitch(&self) -> usize {
        self.side + PADDING
    }

    /// The number of output positions. Each row has `pitch` positions, of which the last two are unused.
    pub(super) fn positions(&self) -> usize {
        self.side * self.pitch()
    }

    /// The number of pixels in a padded image.
    pub(super) fn padded_pixels(&self) -> usize {
        (self.side + 2 * PADDING) * self.pitch() + 2 * PADDING
    }

    /// The index of the first image pixel within a padded image. Position `p` is at index `origin + p`.
    pub(super) fn origin(&self) -> usize {
        PADDING * self.pitch() + PADDING
    }

    /// Convolves a padded image of shape `[padded_pixels, in_channels]` into `output`, of shape
    /// `[positions, out_channels]`.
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

    /// Adds the kernel gradient for one image to `gradient`.
    ///
    /// `delta` is the output gradient in the padded layout, with shape `[padded_pixels, out_channels]`.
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

/// Rotates a kernel by 180 degrees and swaps its input and output channels. The resulting kernel computes the
/// input gradient from the output gradient.
pub(super) fn flip_kernel(kernel: &[f32], channels: (usize, usize), flipped: &mut [f32]) {
    let (inputs, outputs) = channels;
    let tap = inputs * outputs;
    for (from, to) in kernel.chunks_exact(tap).zip(flipped.chunks_exact_mut(tap).rev()) {
        transpose(from, outputs, (inputs, inputs), to);
    }
}

/// Transposes `length` rows of `channels` elements each, in blocks that fit in the cache. Each channel
/// becomes a row of `length` elements in `planes`. These rows start `pitch` elements apart.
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

    /// Adds zero padding to a channels-last image.
    fn pad(convolution: &Convolution, image: &[f32], channels: usize) -> Vec<f32> {
        let mut padded = vec![0.0; convolution.padded_pixels() * channels];
        for (y, row) in image.chunks_exact(convolution.side * channels).enumerate() {
            let start = (convolution.origin() + y * convolution.pitch()) * channels;
            padded[start..start + row.len()].copy_from_slice(row);
        }
        padded
    }

    /// Removes the unused positions at the end of each row.
    fn crop(convolution: &Convolution, positions: &[f32], channels: usize) -> Vec<f32> {
        let rows = positions.chunks_exact(convolution.pitch() * channels);
        rows.flat_map(|row| &row[..convolution.side * channels]).copied().collect()
    }

    /// Calls `product` for each multiplication of a direct convolution, with the input, kernel and output
    /// indices.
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
        // The sizes of the paper's network, followed by sizes that do not fill a tile.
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
