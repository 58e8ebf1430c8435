//! Represents the input features of examples, as floats or as 8-bit pixels.

use std::ops::Range;

use multiversion::multiversion;
use ndarray::{ArrayView1, ArrayView2, s};
use windlass_common::kernels::sparse::{MatrixElement, MatrixElements};

/// A feature matrix with one example per row, of shape `[examples, features]`.
#[derive(Clone, Copy, Debug)]
pub enum Features<'a> {
    /// Features that need no scaling.
    Floats(ArrayView2<'a, f32>),
    /// 8-bit pixels, which are divided by 255 when they are read.
    Bytes(ArrayView2<'a, u8>),
}

impl Features<'_> {
    /// Number of examples.
    pub fn examples(&self) -> usize {
        match self {
            Self::Floats(values) => values.nrows(),
            Self::Bytes(values) => values.nrows(),
        }
    }

    /// Number of features per example.
    pub fn feature_count(&self) -> usize {
        match self {
            Self::Floats(values) => values.ncols(),
            Self::Bytes(values) => values.ncols(),
        }
    }

    /// Reborrows the features with a shorter lifetime.
    pub(super) fn reborrow(&self) -> Features<'_> {
        match self {
            Self::Floats(values) => Features::Floats(values.reborrow()),
            Self::Bytes(values) => Features::Bytes(values.reborrow()),
        }
    }

    /// Returns the features of the examples in `range`.
    #[must_use]
    pub fn part(self, range: Range<usize>) -> Self {
        match self {
            Self::Floats(values) => Self::Floats(values.slice_move(s![range, ..])),
            Self::Bytes(values) => Self::Bytes(values.slice_move(s![range, ..])),
        }
    }

    /// Returns all elements as a slice, if they are contiguous and in row-major order.
    pub(super) fn as_contiguous(&self) -> Option<MatrixElements<'_>> {
        match self {
            Self::Floats(values) => values.as_slice().map(MatrixElements::Floats),
            Self::Bytes(values) => values.as_slice().map(MatrixElements::Pixels),
        }
    }

    /// Returns the features as floats. Bytes are converted into `buffer`.
    pub fn floats<'b>(&'b self, buffer: &'b mut Vec<f32>) -> ArrayView2<'b, f32> {
        match self {
            Self::Floats(values) => values.reborrow(),
            Self::Bytes(values) => {
                buffer.resize(values.len(), 0.0);
                for (example, to) in buffer.chunks_exact_mut(self.feature_count().max(1)).enumerate() {
                    self.write(example, [to]);
                }
                ArrayView2::from_shape(values.dim(), buffer)
                    .expect("the buffer was resized to fit the features")
            }
        }
    }

    /// Writes the features of one example as floats, filling each slice of `rows` in turn.
    ///
    /// # Panics
    /// If `example` is out of range.
    pub fn write<'b>(&self, example: usize, rows: impl IntoIterator<Item = &'b mut [f32]>) {
        match self {
            Self::Floats(values) => write(values.row(example), rows, <[f32]>::copy_from_slice),
            Self::Bytes(values) => write(values.row(example), rows, |to, bytes| normalize_pixels(bytes, to)),
        }
    }
}

fn write<'b, T: MatrixElement>(
    features: ArrayView1<'_, T>,
    rows: impl IntoIterator<Item = &'b mut [f32]>,
    write: impl Fn(&mut [f32], &[T]),
) {
    let (mut start, mut rows) = (0, rows.into_iter());
    while start < features.len() {
        let Some(to) = rows.next() else { return };
        let chunk = features.slice(s![start..features.len().min(start + to.len())]);
        match chunk.to_slice() {
            Some(values) => write(&mut to[..values.len()], values),
            None => to.iter_mut().zip(chunk).for_each(|(to, &feature)| *to = feature.value()),
        }
        start += chunk.len();
    }
}

/// Converts each byte to `byte / 255`, using two multiplications and an addition. The result is bitwise
/// identical to a division: the product with `INV_255_HIGH` is exact, and the rounding of the product with
/// `INV_255_LOW` affects none of the 256 possible results.
#[multiversion(targets("x86_64+avx2"))]
pub fn normalize_pixels(bytes: &[u8], values: &mut [f32]) {
    for (value, &byte) in values.iter_mut().zip(bytes) {
        let byte = f32::from(byte);
        *value = byte * INV_255_HIGH + byte * INV_255_LOW;
    }
}

/// 1 / 255 truncated to 16 binary places.
const INV_255_HIGH: f32 = 257.0 / 65_536.0;
/// The difference between 1 / 255 and `INV_255_HIGH`.
const INV_255_LOW: f32 = (1.0 / 255.0 - INV_255_HIGH as f64) as f32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalized_pixels_equal_division_by_255() {
        let bytes: Vec<u8> = (0..=255).collect();
        let expected: Vec<f32> = bytes.iter().map(|&byte| f32::from(byte) / 255.0).collect();
        let mut values = vec![f32::NAN; 256];
        normalize_pixels(&bytes, &mut values);
        assert_eq!(values, expected);
    }

    #[test]
    fn write_supports_any_memory_layout() {
        let bytes = [0, 51, 255, 1, 2, 3];
        let all = ArrayView2::from_shape((2, 3), &bytes).unwrap();
        let transposed = all.t().as_standard_layout().into_owned();
        for features in [Features::Bytes(all), Features::Bytes(transposed.t())] {
            assert_eq!((features.examples(), features.feature_count()), (2, 3));
            let mut written = [f32::NAN; 3];
            let (first, others) = written.split_at_mut(1);
            features.write(0, [first, others]);
            assert_eq!(written, [0.0, 0.2, 1.0]);
            let mut buffer = Vec::new();
            assert_eq!(features.floats(&mut buffer).row(0).as_slice(), Some(&[0.0, 0.2, 1.0][..]));
            features.part(1..2).write(0, [&mut written[..]]);
            assert_eq!(written, [1.0, 2.0, 3.0].map(|byte: f32| byte / 255.0));
        }
    }
}
