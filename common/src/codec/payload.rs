//! Concatenates a shard's encoded slices into a payload, and splits a payload back into slices.
//!
//! If a slice's encoded size depends on the data, the slice is prefixed with that size as an 8-byte integer.

use std::ops::Range;

use super::{Codec, CodecError, PreparedCodec, Rounding, bf16, f16, int8, plain, top_k, words};
use crate::placement::BLOCK;

/// The size of the length prefix of a variable-length slice.
const LENGTH_BYTES: usize = size_of::<u64>();
/// The panic message for using a codec that needs per-variable state without preparing it.
const STATELESS_CODEC_REQUIRED: &str = "a plan has no codec for values that needs more than those";

/// The layout of an encoded slice in which every element takes the same whole number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FixedWidthLayout {
    /// The size of the header that precedes the elements, in bytes.
    pub header_bytes: usize,
    /// The size of one encoded element, in bytes.
    pub element_bytes: usize,
}

impl Codec {
    /// Whether the codec is stateless, as [`encode_alone`](Self::encode_alone) requires. A stateless codec
    /// depends neither on random numbers nor on other parts of the variable.
    pub fn is_stateless(self) -> bool {
        self.prepare_stateless().is_some()
    }

    fn prepare_stateless(self) -> Option<PreparedCodec> {
        match self {
            Self::F32 | Self::Native => Some(PreparedCodec::F32),
            Self::Bf16 => Some(PreparedCodec::Bf16),
            Self::F16 => Some(PreparedCodec::F16),
            Self::Int8 { rounding: Rounding::Nearest } => Some(PreparedCodec::Int8 { dither: None }),
            Self::Int8 { rounding: Rounding::Stochastic }
            | Self::TopK { .. }
            | Self::Sign
            | Self::Factors
            | Self::Int4 => None,
        }
    }

    /// Encodes a slice without any per-variable state, replacing the contents of `out`.
    ///
    /// # Panics
    /// Panics if the codec is not stateless (see `is_stateless`).
    pub fn encode_alone(self, values: &[f32], out: &mut Vec<u8>) {
        let bytes = self.fixed_bytes(values.len() as u64).expect(STATELESS_CODEC_REQUIRED);
        out.resize(usize::try_from(bytes).expect("the size of an encoded slice fits in usize"), 0);
        self.encode_piece(values, 0, values.len(), out);
    }

    /// Encodes part of a slice of `slice_len` elements, beginning at element `offset`, without any
    /// per-variable state. `out` is the buffer for the whole encoded slice.
    ///
    /// # Panics
    /// Panics if the codec is not stateless, `offset` is not a multiple of 64, or the length of `out` is not
    /// the slice's encoded size.
    pub fn encode_piece(self, values: &[f32], offset: usize, slice_len: usize, out: &mut [u8]) {
        assert_eq!(
            Some(out.len() as u64),
            self.fixed_bytes(slice_len as u64),
            "wrong buffer size for {slice_len} elements in {self}"
        );
        let prepared = self.prepare_stateless().expect(STATELESS_CODEC_REQUIRED);
        prepared.encode_part((0, slice_len), offset, values, None, out);
    }

    /// Appends an already encoded slice to a payload, with a length prefix if the codec needs one.
    pub fn append_slice(self, slice: &[u8], out: &mut Vec<u8>) {
        if self.fixed_bytes(0).is_none() {
            out.extend((slice.len() as u64).to_le_bytes());
        }
        out.extend(slice);
    }

    /// Returns the bytes that [`write_zeros`](Self::write_zeros) needs for a slice of this many elements.
    pub fn zeros_bytes(self, elements: u64) -> u64 {
        match self {
            Self::TopK { .. } => LENGTH_BYTES as u64 + top_k::zeros(elements).1,
            _ => self.payload_bytes([elements]).1,
        }
    }

    /// Fills `out` with a payload that decodes to zeros, given the number of elements in each slice.
    ///
    /// # Panics
    /// Panics if `out` is too short.
    pub fn write_zeros(self, slices: impl IntoIterator<Item = u64>, mut out: &mut [u8]) {
        out.fill(0);
        for elements in slices.into_iter().filter(|&elements| self.fixed_bytes(elements).is_none()) {
            let bytes = self.zeros_bytes(elements);
            out[..LENGTH_BYTES].copy_from_slice(&(bytes - LENGTH_BYTES as u64).to_le_bytes());
            if let Self::TopK { .. } = self {
                out[LENGTH_BYTES] = top_k::zeros(elements).0;
            }
            out = &mut out[bytes as usize..];
        }
    }

    /// Returns the minimum and maximum size of a payload in bytes, given the number of elements in each
    /// slice.
    pub fn payload_bytes(self, slices: impl IntoIterator<Item = u64>) -> (u64, u64) {
        let (mut min, mut max) = (0_u64, 0_u64);
        for values in slices {
            let (shortest, longest) = match self.fixed_bytes(values) {
                Some(bytes) => (bytes, bytes),
                None => {
                    let length = LENGTH_BYTES as u64;
                    (length, length.saturating_add(self.bytes_max(values)))
                }
            };
            (min, max) = (min.saturating_add(shortest), max.saturating_add(longest));
        }
        (min, max)
    }

    /// Decodes a payload into consecutive ranges of `out`, given the number of elements in each slice.
    ///
    /// # Errors
    /// Fails if the payload is not a valid encoding of these slices. In that case, `out` may be partly
    /// overwritten.
    ///
    /// # Panics
    /// Panics if the length of `out` is not the total length of the slices.
    pub fn decode_payload(
        self,
        slices: impl IntoIterator<Item = usize>,
        bytes: &[u8],
        out: &mut [f32],
    ) -> Result<(), CodecError> {
        let mut end = 0;
        let ranges = slices.into_iter().map(|values| {
            end += values;
            end - values..end
        });
        self.decode_places(ranges, bytes, out)?;
        assert_eq!(end, out.len(), "the slices must cover the whole output");
        Ok(())
    }

    /// Whether the codec has a fixed-width layout whose elements are smaller than an f32. A receiver that
    /// reads each element only once can then retain the encoded bytes and decode them one part at a time.
    pub fn is_narrow(self) -> bool {
        self != Self::F32 && self.pieces(0).is_some()
    }

    /// Returns the fixed-width layout of a slice of `values` elements, or `None` if the codec has no such
    /// layout.
    pub fn pieces(self, values: usize) -> Option<FixedWidthLayout> {
        let (header_bytes, element_bytes) = match self {
            Self::F32 | Self::Native => (0, plain::BYTES),
            Self::Bf16 => (0, bf16::BYTES),
            Self::F16 => (0, f16::BYTES),
            Self::Int8 { .. } => (int8::scale_bytes(values), 1),
            Self::TopK { .. } | Self::Sign | Self::Factors | Self::Int4 => return None,
        };
        Some(FixedWidthLayout { header_bytes, element_bytes })
    }

    /// Decodes each slice of a payload into the corresponding range of `out`.
    ///
    /// # Errors
    /// Fails if the payload is not a valid encoding of these slices. In that case, `out` may be partly
    /// overwritten.
    ///
    /// # Panics
    /// Panics if a range is out of bounds for `out`.
    pub fn decode_places(
        self,
        ranges: impl IntoIterator<Item = Range<usize>>,
        bytes: &[u8],
        out: &mut [f32],
    ) -> Result<(), CodecError> {
        Self::decode_mixed(ranges.into_iter().map(|range| (self, range)), bytes, out)
    }

    /// Like [`decode_places`](Self::decode_places), with a codec for each slice.
    ///
    /// # Errors
    /// As [`decode_places`](Self::decode_places).
    pub fn decode_mixed(
        slices: impl IntoIterator<Item = (Self, Range<usize>)>,
        mut bytes: &[u8],
        out: &mut [f32],
    ) -> Result<(), CodecError> {
        for (codec, range) in slices {
            let (slice, rest) = codec.split_first_slice(range.len(), bytes)?;
            codec.decode(slice, &mut out[range])?;
            bytes = rest;
        }
        match bytes.is_empty() {
            true => Ok(()),
            false => Err(CodecError::TruncatedPayload { expected: 0, found: bytes.len() }),
        }
    }

    /// Splits a payload into its first encoded slice, which has `values` elements, and the remaining bytes.
    fn split_first_slice(self, values: usize, bytes: &[u8]) -> Result<(&[u8], &[u8]), CodecError> {
        let (expected, bytes) = match self.fixed_bytes(values as u64) {
            Some(expected) => (expected, bytes),
            None => {
                let short =
                    CodecError::TruncatedPayload { expected: LENGTH_BYTES as u64, found: bytes.len() };
                let (length, rest) = bytes.split_first_chunk().ok_or(short)?;
                (u64::from_le_bytes(*length), rest)
            }
        };
        let split = usize::try_from(expected).ok().and_then(|expected| bytes.split_at_checked(expected));
        split.ok_or(CodecError::TruncatedPayload { expected, found: bytes.len() })
    }
}

impl PreparedCodec {
    /// Encodes part of a slice, beginning at the slice's element `offset`.
    ///
    /// The slice has `slice_len` elements and begins at element `start` of its variable. `out` is the buffer
    /// for the whole encoded slice. If `residual` is given, it receives each element's quantization error.
    ///
    /// # Panics
    /// Panics if the codec has no fixed-width layout (see [`pieces`](Codec::pieces)), `start` or `offset` is
    /// not a multiple of 64, or `out` is too short. Also panics if `residual` differs in length from
    /// `values`, or is given for one of the unbiased floating-point codecs.
    pub fn encode_part(
        &self,
        (start, slice_len): (u64, usize),
        offset: usize,
        values: &[f32],
        residual: Option<&mut [f32]>,
        out: &mut [u8],
    ) {
        assert!(start.is_multiple_of(BLOCK), "slices start at multiples of {BLOCK}");
        assert!(offset.is_multiple_of(BLOCK as usize), "parts of a slice start at multiples of {BLOCK}");
        match *self {
            Self::Int8 { dither } => int8::write(values, (start, slice_len), offset, dither, residual, out),
            _ if residual.is_some() => unreachable!("only int8 can encode part of a slice with a residual"),
            Self::F32 => plain::write(values, words::range_mut(out, offset, values.len())),
            Self::Bf16 => bf16::narrow_all(values, words::range_mut(out, offset, values.len())),
            Self::F16 => f16::write(values, words::range_mut(out, offset, values.len())),
            Self::TopK { .. } | Self::Sign { .. } | Self::Factors | Self::Int4 => {
                unreachable!("this codec has no fixed-width layout")
            }
        }
    }

    /// Encodes the slice that begins at element `start` of its variable, and appends it to a payload.
    ///
    /// If `residual` is given, it receives each element minus its decoded value. `codec` must be the codec
    /// that `self` was prepared from.
    ///
    /// # Panics
    /// Panics under the same conditions as [`PreparedCodec::encode_with_residual`].
    pub fn append(
        &self,
        codec: Codec,
        (start, values): (u64, &[f32]),
        residual: Option<&mut [f32]>,
        out: &mut Vec<u8>,
    ) {
        let header_offset = out.len();
        let has_length = codec.fixed_bytes(values.len() as u64).is_none();
        if has_length {
            out.extend_from_slice(&[0; LENGTH_BYTES]);
        }
        match residual {
            Some(residual) => self.encode_with_residual(start, values, residual, out),
            None => self.encode(start, values, out),
        }
        if has_length {
            let length = (out.len() - header_offset - LENGTH_BYTES) as u64;
            out[header_offset..][..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::CodecScratch;
    use super::*;
    use crate::rng::RngPurpose;

    /// Encodes a variable as a payload of three slices, and fills in `residual`.
    fn payload(codec: Codec, values: &[f32], residual: &mut [f32]) -> Vec<u8> {
        let purpose = RngPurpose::PushRounding { source: 0, variable: 0, step: 0 };
        let prepared = codec.prepare(values, 1, purpose, &mut CodecScratch::default());
        let mut bytes = Vec::new();
        for range in [0..64, 64..320, 320..values.len()] {
            let slice = (range.start as u64, &values[range.clone()]);
            prepared.append(codec, slice, Some(&mut residual[range]), &mut bytes);
        }
        bytes
    }

    fn values() -> Vec<f32> {
        (0..400_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 8) as f32 / 1e6 - 8.0).collect()
    }

    #[test]
    fn written_zeros_decode_to_zeros() {
        for codec in Codec::all() {
            for slices in [vec![1], vec![2, 3, 64, 1, 1000]] {
                let bytes: u64 = slices.iter().map(|&elements| codec.zeros_bytes(elements)).sum();
                let (min, max) = codec.payload_bytes(slices.clone());
                assert!((min..=max).contains(&bytes), "{codec}");
                let mut payload = vec![0xff; bytes as usize];
                codec.write_zeros(slices.clone(), &mut payload);
                let lengths = slices.iter().map(|&elements| elements as usize);
                let mut decoded = vec![f32::NAN; lengths.clone().sum()];
                codec.decode_payload(lengths, &payload, &mut decoded).unwrap();
                assert!(decoded.iter().all(|element| element.to_bits() == 0), "{codec}");
            }
        }
    }

    #[test]
    fn decoded_plus_residual_equals_the_input() {
        let values = values();
        for codec in Codec::all() {
            let mut residual = vec![f32::NAN; values.len()];
            let bytes = payload(codec, &values, &mut residual);
            let (min, max) = codec.payload_bytes([64, 256, 80]);
            assert!((min..=max).contains(&(bytes.len() as u64)), "{codec}");
            let mut decoded = vec![0.0; values.len()];
            codec.decode_payload([64, 256, 80], &bytes, &mut decoded).unwrap();
            for ((value, decoded), residual) in values.iter().zip(&decoded).zip(&residual) {
                assert_eq!(value - decoded, *residual, "{codec}");
            }
        }
    }

    #[test]
    fn encoding_in_parts_matches_encoding_the_whole_slice() {
        let values = values();
        for codec in Codec::all().into_iter().filter(|codec| codec.is_stateless()) {
            let mut expected = Vec::new();
            codec.prepare(&values, 1, RngPurpose::Delivery, &mut CodecScratch::default()).encode(
                0,
                &values,
                &mut expected,
            );
            let mut whole = vec![0xaa; 3];
            codec.encode_alone(&values, &mut whole);
            assert_eq!(whole, expected, "{codec}");
            for cuts in [&[0, 400][..], &[0, 64, 400], &[0, 128, 320, 384, 400]] {
                let mut bytes = vec![0xaa; expected.len()];
                for piece in cuts.windows(2) {
                    codec.encode_piece(&values[piece[0]..piece[1]], piece[0], values.len(), &mut bytes);
                }
                assert_eq!(bytes, expected, "{codec} cut at {cuts:?}");
            }
        }
    }

    #[test]
    fn reordered_slices_decode_into_their_ranges() {
        let values = values();
        for codec in Codec::all() {
            let purpose = RngPurpose::PushRounding { source: 0, variable: 0, step: 0 };
            let prepared = codec.prepare(&values, 1, purpose, &mut CodecScratch::default());
            let (ranges, mut bytes) = ([320..400, 0..64, 64..320], Vec::new());
            for range in ranges.clone() {
                prepared.append(codec, (range.start as u64, &values[range]), None, &mut bytes);
            }
            let mut expected = vec![0.0; values.len()];
            let in_order = payload(codec, &values, &mut vec![0.0; values.len()]);
            codec.decode_payload([64, 256, 80], &in_order, &mut expected).unwrap();
            let mut decoded = vec![f32::NAN; values.len()];
            codec.decode_places(ranges, &bytes, &mut decoded).unwrap();
            assert_eq!(decoded, expected, "{codec}");
        }
    }

    #[test]
    fn payload_of_wrong_length_is_rejected() {
        let values = values();
        for codec in Codec::all() {
            let mut bytes = payload(codec, &values, &mut vec![0.0; values.len()]);
            let mut decoded = vec![0.0; values.len()];
            bytes.push(0);
            assert!(codec.decode_payload([64, 256, 80], &bytes, &mut decoded).is_err(), "{codec}");
            for length in 0..bytes.len() - 1 {
                let short = codec.decode_payload([64, 256, 80], &bytes[..length], &mut decoded);
                assert!(short.is_err(), "{codec} accepted a payload truncated to {length} bytes");
            }
        }
    }
}
