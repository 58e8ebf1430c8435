//! Reduces tensors of any element type, as the collectives of `torch.distributed` do.
//!
//! Tensors are little-endian bytes with any alignment, and are combined in the order given. Half-precision elements
//! are accumulated in f32 and rounded once. Integers wrap on overflow.

// The types that rkyv derives cannot have their own docs or `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use std::ops::{Add, Div, Mul};

use half::{bf16, f16};
use rkyv::{Archive, Deserialize, Serialize};

/// The number of elements that are reduced at a time, so that the accumulators stay in the L1 cache.
const BLOCK: usize = 512;

/// The type of a tensor's elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ElementType {
    F16,
    Bf16,
    F32,
    F64,
    U8,
    I8,
    I16,
    I32,
    I64,
}

impl ElementType {
    /// The size of one element, in bytes.
    pub fn bytes(self) -> usize {
        match self {
            Self::U8 | Self::I8 => 1,
            Self::F16 | Self::Bf16 | Self::I16 => 2,
            Self::F32 | Self::I32 => 4,
            Self::F64 | Self::I64 => 8,
        }
    }

    /// Whether the reduction is defined for this type.
    pub fn supports(self, reduction: Reduction) -> bool {
        let is_float = matches!(self, Self::F16 | Self::Bf16 | Self::F32 | Self::F64);
        !(is_float && matches!(reduction, Reduction::And | Reduction::Or | Reduction::Xor))
    }
}

/// The operation that combines corresponding elements of the tensors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Reduction {
    Sum,
    /// The sum divided by the number of tensors. Integers are rounded toward zero.
    Mean,
    Product,
    /// The minimum, or NaN if any element is NaN.
    Min,
    /// The maximum, or NaN if any element is NaN.
    Max,
    And,
    Or,
    Xor,
}

/// Writes the reduction of the tensors to `out`.
///
/// # Panics
/// If there is no tensor, one is shorter than `out`, or the type does not [support](ElementType::supports) the reduction.
pub fn reduce(element: ElementType, reduction: Reduction, tensors: &[&[u8]], out: &mut [u8]) {
    let job = ReduceJob { reduction, tensors, out };
    match element {
        ElementType::F16 => {
            job.reduce_floats(|b| f16::from_le_bytes(b).to_f32(), |x| f16::from_f32(x).to_le_bytes())
        }
        ElementType::Bf16 => {
            job.reduce_floats(|b| bf16::from_le_bytes(b).to_f32(), |x| bf16::from_f32(x).to_le_bytes())
        }
        ElementType::F32 => job.reduce_floats(f32::from_le_bytes, f32::to_le_bytes),
        ElementType::F64 => job.reduce_floats(f64::from_le_bytes, f64::to_le_bytes),
        ElementType::U8 => job.reduce_integers(|b| u8::from_le_bytes(b).into()),
        ElementType::I8 => job.reduce_integers(|b| i8::from_le_bytes(b).into()),
        ElementType::I16 => job.reduce_integers(|b| i16::from_le_bytes(b).into()),
        ElementType::I32 => job.reduce_integers(|b| i32::from_le_bytes(b).into()),
        ElementType::I64 => job.reduce_integers(i64::from_le_bytes),
    }
}

/// The operation, input tensors and output buffer of one call to `reduce`.
struct ReduceJob<'a> {
    reduction: Reduction,
    /// The inputs as little-endian bytes, in the order in which they are combined.
    tensors: &'a [&'a [u8]],
    out: &'a mut [u8],
}

impl ReduceJob<'_> {
    fn reduce_floats<const N: usize, F>(self, load: impl Fn([u8; N]) -> F, store: impl Fn(F) -> [u8; N])
    where
        F: Copy + Default + PartialOrd + From<f32> + Add<Output = F> + Mul<Output = F> + Div<Output = F>,
    {
        let count = F::from(self.tensors.len() as f32);
        let is_nan = |x: F| x.partial_cmp(&x).is_none();
        match self.reduction {
            Reduction::Sum => self.fold(load, F::add, store),
            Reduction::Mean => self.fold(load, F::add, |sum| store(sum / count)),
            Reduction::Product => self.fold(load, F::mul, store),
            Reduction::Min => self.fold(load, |a, b| if b < a || is_nan(b) { b } else { a }, store),
            Reduction::Max => self.fold(load, |a, b| if b > a || is_nan(b) { b } else { a }, store),
            Reduction::And | Reduction::Or | Reduction::Xor => panic!("floats have no bitwise reductions"),
        }
    }

    fn reduce_integers<const N: usize>(self, load: impl Fn([u8; N]) -> i64) {
        let count = self.tensors.len() as i64;
        let store = |x: i64| std::array::from_fn(|byte| x.to_le_bytes()[byte]);
        match self.reduction {
            Reduction::Sum => self.fold(load, i64::wrapping_add, store),
            Reduction::Mean => self.fold(load, i64::wrapping_add, |sum| store(sum / count)),
            Reduction::Product => self.fold(load, i64::wrapping_mul, store),
            Reduction::Min => self.fold(load, i64::min, store),
            Reduction::Max => self.fold(load, i64::max, store),
            Reduction::And => self.fold(load, |a, b| a & b, store),
            Reduction::Or => self.fold(load, |a, b| a | b, store),
            Reduction::Xor => self.fold(load, |a, b| a ^ b, store),
        }
    }

    fn fold<const N: usize, A: Copy + Default>(
        self,
        load: impl Fn([u8; N]) -> A,
        combine: impl Fn(A, A) -> A,
        store: impl Fn(A) -> [u8; N],
    ) {
        let mut block = [A::default(); BLOCK];
        for (start, out) in (0..).step_by(BLOCK).zip(self.out.as_chunks_mut::<N>().0.chunks_mut(BLOCK)) {
            let range = start..start + out.len();
            let part = |index: usize| &self.tensors[index].as_chunks::<N>().0[range.clone()];
            block.iter_mut().zip(part(0)).for_each(|(total, &bytes)| *total = load(bytes));
            for index in 1..self.tensors.len() {
                let pairs = block.iter_mut().zip(part(index));
                pairs.for_each(|(total, &bytes)| *total = combine(*total, load(bytes)));
            }
            out.iter_mut().zip(&block).for_each(|(out, &total)| *out = store(total));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytemuck::{Pod, cast_slice, cast_slice_mut};
    use proptest::prelude::*;

    use super::*;

    fn reduced<T: Pod>(element: ElementType, reduction: Reduction, tensors: &[Vec<T>]) -> Vec<T> {
        let mut out = tensors[0].clone();
        let bytes = Vec::from_iter(tensors.iter().map(|tensor| cast_slice(tensor)));
        reduce(element, reduction, &bytes, cast_slice_mut(&mut out));
        out
    }

    proptest! {
        #[test]
        fn narrow_integers_match_their_own_arithmetic(columns: Vec<[i16; 3]>, repeats in 1..20_usize) {
            let columns = columns.repeat(repeats);
            let tensors = [0, 1, 2].map(|rank| Vec::from_iter(columns.iter().map(|column| column[rank])));
            let check = |reduction, oracle: fn(i16, i16) -> i16| {
                let expected = Vec::from_iter(columns.iter().map(|&[a, b, c]| oracle(oracle(a, b), c)));
                assert_eq!(reduced(ElementType::I16, reduction, &tensors), expected, "{reduction:?}");
            };
            check(Reduction::Sum, i16::wrapping_add);
            check(Reduction::Product, i16::wrapping_mul);
            check(Reduction::Min, i16::min);
            check(Reduction::Max, i16::max);
            check(Reduction::And, |a, b| a & b);
            check(Reduction::Or, |a, b| a | b);
            check(Reduction::Xor, |a, b| a ^ b);
        }
    }

    #[test]
    fn floats_are_summed_in_order_and_rounded_once() {
        assert_eq!(reduced(ElementType::F32, Reduction::Sum, &[vec![1e8_f32], vec![1.0], vec![-1e8]]), [0.0]);
        // 257 is not representable in bf16, so rounding after each addition would give 256.
        let halves = [256.0, 1.0, 1.0].map(|x| vec![bf16::from_f32(x).to_bits()]);
        assert_eq!(reduced(ElementType::Bf16, Reduction::Sum, &halves), [bf16::from_f32(258.0).to_bits()]);
    }

    #[test]
    fn a_mean_does_not_overflow_a_narrow_type() {
        assert_eq!(reduced(ElementType::I8, Reduction::Mean, &[vec![100_i8, -3], vec![120, 0]]), [110, -1]);
    }

    #[test]
    fn extremes_propagate_nan_from_any_rank() {
        let tensors = [vec![f64::NAN, 1.0, 1.0], vec![2.0, f64::NAN, 2.0]];
        for (reduction, last) in [(Reduction::Min, 1.0), (Reduction::Max, 2.0)] {
            let out = reduced(ElementType::F64, reduction, &tensors);
            assert!(out[0].is_nan() && out[1].is_nan() && out[2] == last, "{out:?}");
        }
    }
}
