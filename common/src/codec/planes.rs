//! Lays out an encoded tensor so that a device can produce or decode it without knowing where it will be sliced.
//!
//! The scales of all its blocks form one *plane*, and its codes another. The encoding of any slice is a range of the
//! first, followed by a range of the second.

use std::ops::Range;

use super::{Codec, Rounding};

const BLOCK: usize = crate::placement::BLOCK as usize;

/// The scales and the codes of a tensor. Only int8 and int4 have scales.
pub type Planes<T> = [T; 2];

impl Codec {
    /// Whether a device can compute this codec.
    pub fn has_planes(self) -> bool {
        matches!(
            self,
            Self::F32 | Self::Bf16 | Self::F16 | Self::Int8 { rounding: Rounding::Nearest } | Self::Int4
        )
    }

    /// The bytes of each plane that encode these elements, which start at a multiple of 64.
    ///
    /// # Panics
    /// If the codec has no [planes](Self::has_planes).
    pub fn plane_ranges(self, Range { start, end }: Range<usize>) -> Planes<Range<usize>> {
        let scales = 4 * start.div_ceil(BLOCK)..4 * end.div_ceil(BLOCK);
        match self {
            Self::F32 => [0..0, 4 * start..4 * end],
            Self::Bf16 | Self::F16 => [0..0, 2 * start..2 * end],
            Self::Int8 { .. } => [scales, start..end],
            Self::Int4 => [scales, start.div_ceil(2)..end.div_ceil(2)],
            _ => panic!("{self} has no planes"),
        }
    }

    /// The planes of tensors of these lengths within one buffer, and its length. The buffer has the scales of all tensors,
    /// and then their codes. If there are scales, each tensor is padded to whole blocks.
    pub fn planes_of_bucket(self, lengths: &[usize]) -> (Vec<Planes<Range<usize>>>, usize) {
        let unit = if self.plane_ranges(0..1)[0].is_empty() { 1 } else { BLOCK };
        let total = lengths.iter().map(|len| len.next_multiple_of(unit)).sum();
        let ([all_scales, all_codes], mut start) = (self.plane_ranges(0..total), 0);
        let planes = lengths.iter().map(|len| {
            let [scales, codes] = self.plane_ranges(start..start + len);
            start += len.next_multiple_of(unit);
            [scales, all_scales.end + codes.start..all_scales.end + codes.end]
        });
        (planes.collect(), all_scales.end + all_codes.end)
    }

    /// Splits the encoding of this many elements into its planes.
    ///
    /// # Panics
    /// If the codec has no [planes](Self::has_planes), or the bytes are too short.
    pub fn split_planes(self, encoded: &[u8], elements: usize) -> Planes<&[u8]> {
        encoded.split_at(self.plane_ranges(0..elements)[0].end).into()
    }

    /// Whether these planes decode to finite numbers.
    pub fn are_finite(self, [scales, codes]: Planes<&[u8]>) -> bool {
        // Without an early exit the loops are vectorized.
        let words = |bytes: &[u8]| {
            let words = bytes.as_chunks().0.iter();
            words.fold(true, |all, word| all & (!u32::from_le_bytes(*word) & 0x7f80_0000 != 0))
        };
        let halves = |exponent: u16| {
            codes
                .as_chunks()
                .0
                .iter()
                .fold(true, |all, half| all & (!u16::from_le_bytes(*half) & exponent != 0))
        };
        match self {
            Self::F32 => words(codes),
            Self::Bf16 => halves(0x7f80),
            Self::F16 => halves(0x7c00),
            _ => words(scales),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::CodecScratch;
    use crate::rng::RngPurpose;

    fn encode(codec: Codec, values: &[f32]) -> Vec<u8> {
        let (purpose, mut bytes) = (RngPurpose::PushRounding { source: 0, variable: 0, step: 0 }, Vec::new());
        codec.prepare(values, 0, purpose, &mut CodecScratch::default()).encode(0, values, &mut bytes);
        bytes
    }

    proptest! {
        #[test]
        fn a_slice_is_a_range_of_each_plane(values in prop::collection::vec(-9_f32..9.0, 129..300), bad in 0..600_usize) {
            let mut values = values;
            values.iter_mut().skip(bad).take(1).for_each(|value| *value = f32::INFINITY);
            for codec in Codec::all().into_iter().filter(|codec| codec.has_planes()) {
                let whole = encode(codec, &values);
                let planes = codec.split_planes(&whole, values.len());
                for range in [0..64, 64..128, 128..values.len()] {
                    let [scales, codes] = codec.plane_ranges(range.clone());
                    let slice = [&planes[0][scales], &planes[1][codes]];
                    prop_assert_eq!(slice.concat(), encode(codec, &values[range.clone()]));
                    let mut decoded = vec![0.0; range.len()];
                    codec.decode(&slice.concat(), &mut decoded).unwrap();
                    prop_assert_eq!(codec.are_finite(slice), decoded.iter().all(|value| value.is_finite()));
                }
            }
        }
    }
}
