//! Computes max-pooling over 2x2 pixels, and its gradient.

use super::dense::relu;

/// The place of the largest of four pixels: 0 and 1 in the upper row, 2 and 3 in the lower.
pub(super) type ArgMax = u32;

/// No pixel: with the bias added none was above zero, so ReLU gave 0, and no gradient goes back.
const NO_ARGMAX: ArgMax = 4;

/// Pooling of square images, channels-last.
#[derive(Clone, Debug)]
pub(super) struct MaxPool {
    /// Height and width of the result; the images have twice that.
    pub(super) side: usize,
    pub(super) channels: usize,
    /// Pixels per row of the images.
    pub(super) pitch: usize,
    /// Pixels per row of the result.
    pub(super) pooled_pitch: usize,
}

impl MaxPool {
    /// Number of values of the result, without those that its pitch leaves unused.
    pub(super) fn output_len(&self) -> usize {
        self.side * self.side * self.channels
    }

    /// Writes pooled = max(largest of four + bias, 0), and which pixel was the largest.
    ///
    /// Bias and ReLU come after the pooling, on a quarter of the values. Both keep the order, so the result
    /// is the same, to the bit.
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

    /// Writes the gradient of every pixel of the image, and adds that of the bias, from the gradient of the
    /// result.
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

/// The first of equal pixels wins. One that is not a number wins against all, so that no divergence is
/// hidden.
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
