//! Computes max-pooling over 2x2 pixels, and its gradient.

use super::dense::relu;

/// The position of the maximum in a 2x2 pooling window: 0 and 1 in the upper row, 2 and 3 in the lower row.
pub(super) type ArgMax = u32;

/// Marks a window in which no pixel was positive after adding the bias. ReLU returned 0, so no gradient flows
/// back.
const NO_ARGMAX: ArgMax = 4;

/// A 2x2 max-pooling layer for square, channels-last images.
#[derive(Clone, Debug)]
pub(super) struct MaxPool {
    /// Height and width of the output. The input is twice as high and wide.
    pub(super) side: usize,
    pub(super) channels: usize,
    /// The row stride of the input, in pixels.
    pub(super) pitch: usize,
    /// The row stride of the output, in pixels.
    pub(super) pooled_pitch: usize,
}

impl MaxPool {
    /// The number of output elements, excluding the padding between rows.
    pub(super) fn output_len(&self) -> usize {
        self.side * self.side * self.channels
    }

    /// Writes `relu(window maximum + bias)` to `pooled`, and the position of each maximum to `argmax`.
    ///
    /// The bias and ReLU are applied after pooling, where there are only a quarter as many elements. Both are
    /// monotonic, so the result is bitwise identical to applying them first.
    pub(super) fn forward(&self, image: &[f32], bias: &[f32], pooled: &mut [f32], argmax: &mut [ArgMax]) {
        let channels = self.channels;
        let row = self.pitch * channels;
        for y in 0..self.side {
            let (upper, lower) = image[2 * y * row..].split_at(row);
            let pooled = &mut pooled[y * self.pooled_pitch * channels..][..self.side * channels];
            let argmax = &mut argmax[y * self.side * channels..][..self.side * channels];
            for (x, (pooled, argmax)) in
                pooled.chunks_exact_mut(channels).zip(argmax.chunks_exact_mut(channels)).enumerate()
            {
                let (a, b) = upper[2 * x * channels..][..2 * channels].split_at(channels);
                let (c, d) = lower[2 * x * channels..][..2 * channels].split_at(channels);
                pool_window(a, b, c, d, bias, pooled, argmax);
            }
        }
    }

    /// Backpropagates `pooled_delta`: writes the gradient of every input pixel to `delta`, and adds the bias
    /// gradient to `bias_gradient`.
    pub(super) fn backward(
        &self,
        pooled_delta: &[f32],
        argmax: &[ArgMax],
        delta: &mut [f32],
        bias_gradient: &mut [f32],
    ) {
        let channels = self.channels;
        let row = self.pitch * channels;
        for y in 0..self.side {
            let (upper, lower) = delta[2 * y * row..].split_at_mut(row);
            let pooled = &pooled_delta[y * self.pooled_pitch * channels..][..self.side * channels];
            let argmax = &argmax[y * self.side * channels..][..self.side * channels];
            for (x, (pooled, argmax)) in
                pooled.chunks_exact(channels).zip(argmax.chunks_exact(channels)).enumerate()
            {
                let (a, b) = upper[2 * x * channels..][..2 * channels].split_at_mut(channels);
                let (c, d) = lower[2 * x * channels..][..2 * channels].split_at_mut(channels);
                unpool_window(pooled, argmax, [a, b, c, d], bias_gradient);
            }
        }
    }
}

/// Pools one 2x2 window in every channel. Ties go to the first pixel. NaN counts as the maximum, so that
/// divergence is not hidden.
fn pool_window(
    a: &[f32],
    b: &[f32],
    c: &[f32],
    d: &[f32],
    bias: &[f32],
    pooled: &mut [f32],
    argmax: &mut [ArgMax],
) {
    let pixels = a.iter().zip(b).zip(c.iter().zip(d));
    let results = pooled.iter_mut().zip(argmax).zip(bias);
    for (((&a, &b), (&c, &d)), ((pooled, max_index), &bias)) in pixels.zip(results) {
        let (upper, upper_index) = if is_new_max(b, a) { (b, 1) } else { (a, 0) };
        let (lower, lower_index) = if is_new_max(d, c) { (d, 3) } else { (c, 2) };
        let (best, index) =
            if is_new_max(lower, upper) { (lower, lower_index) } else { (upper, upper_index) };
        let value = best + bias;
        *pooled = relu(value);
        *max_index = if value <= 0.0 { NO_ARGMAX } else { index };
    }
}

fn is_new_max(new: f32, old: f32) -> bool {
    (new > old) | new.is_nan()
}

fn unpool_window(pooled: &[f32], argmax: &[ArgMax], pixels: [&mut [f32]; 4], bias_gradient: &mut [f32]) {
    let [a, b, c, d] = pixels;
    let pixels = a.iter_mut().zip(b).zip(c.iter_mut().zip(d));
    for (((&value, &max_index), sum), ((a, b), (c, d))) in
        pooled.iter().zip(argmax).zip(bias_gradient).zip(pixels)
    {
        *a = if max_index == 0 { value } else { 0.0 };
        *b = if max_index == 1 { value } else { 0.0 };
        *c = if max_index == 2 { value } else { 0.0 };
        *d = if max_index == 3 { value } else { 0.0 };
        *sum += if max_index == NO_ARGMAX { 0.0 } else { value };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POOL: MaxPool = MaxPool { side: 1, channels: 1, pitch: 3, pooled_pitch: 1 };

    fn forward(pixels: [f32; 4], bias: f32) -> (f32, ArgMax) {
        let image = [pixels[0], pixels[1], 9e9, pixels[2], pixels[3], 9e9];
        let (mut pooled, mut argmax) = ([0.0], [0]);
        POOL.forward(&image, &[bias], &mut pooled, &mut argmax);
        (pooled[0], argmax[0])
    }

    #[test]
    fn first_largest_pixel_is_selected() {
        assert_eq!(forward([1.0, 2.0, 4.0, 3.0], 0.5), (4.5, 2));
        assert_eq!(forward([1.0, 5.0, 4.0, 3.0], 0.5), (5.5, 1));
        assert_eq!(forward([1.0, 5.0, 4.0, 6.0], 0.5), (6.5, 3));
        assert_eq!(forward([7.0, 7.0, 7.0, 7.0], 0.0), (7.0, 0));
        assert_eq!(forward([-1.0, -2.0, -4.0, -0.5], 0.25), (0.0, NO_ARGMAX));
    }

    #[test]
    fn nan_propagates() {
        for index in 0..4 {
            let mut pixels = [1.0; 4];
            pixels[index] = f32::NAN;
            assert!(forward(pixels, 0.0).0.is_nan(), "at {index}");
        }
    }

    #[test]
    fn gradient_flows_only_to_the_argmax() {
        let mut delta = [8.0, 8.0, 0.0, 8.0, 8.0, 0.0];
        let mut bias = [1.0];
        POOL.backward(&[3.0], &[2], &mut delta, &mut bias);
        assert_eq!((delta, bias), ([0.0, 0.0, 0.0, 3.0, 0.0, 0.0], [4.0]));
        POOL.backward(&[3.0], &[NO_ARGMAX], &mut delta, &mut bias);
        assert_eq!((delta, bias), ([0.0; 6], [4.0]));
    }
}
