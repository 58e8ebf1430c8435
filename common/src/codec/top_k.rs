//! Implements top-k sparsification, which sends each variable's elements of largest magnitude exactly and
//! drops the rest.
//!
//! `select.rs` selects the elements for a whole variable, so the selection does not depend on how the
//! variable is sliced. Top-k is useful only with error feedback (Stich et al. 2018, "Sparsified SGD with
//! Memory").
//!
//! ```text
//! sparse   0, the number of selected elements as u64, their Golomb-Rice coded gaps, then the elements as f32
//! dense    1, all elements as f32, with 0 for those that are not selected
//! ```
//!
//! A gap is the number of elements skipped since the previous selected element, or since the start of the
//! slice, so the format cannot express a duplicate index. The Rice parameter is derived from the top-k
//! fraction (see `rice.rs`). A slice uses the dense form unless the sparse form is smaller.

use super::error::CodecError;
use super::kind::TopKFraction;
use super::rice::{self, RiceReader, RiceWriter};
use super::select::TopKSelection;

/// The format tag of a slice that stores only the selected elements and their index gaps.
const SPARSE: u8 = 0;
/// The format tag of a slice that stores every element, with 0 for those not selected.
const DENSE: u8 = 1;
/// The size of the sparse form's header, which holds the format tag and the element count.
const HEADER_BYTES: usize = 9;

/// Returns the maximum encoded size of `values` elements, in bytes.
pub fn bytes_max(values: u64) -> u64 {
    values.saturating_mul(4).saturating_add(1)
}

/// Returns the format tag and the size of the shortest encoding of zeros. Its other bytes are 0.
pub(super) fn zeros(values: u64) -> (u8, u64) {
    match bytes_max(values) {
        dense if dense <= HEADER_BYTES as u64 => (DENSE, dense),
        _ => (SPARSE, HEADER_BYTES as u64),
    }
}

/// Appends the encoding of the slice that begins at element `start` of its variable.
pub fn encode(
    values: &[f32],
    start: u64,
    selection: TopKSelection,
    fraction: TopKFraction,
    out: &mut Vec<u8>,
) {
    let begin = out.len();
    out.push(SPARSE);
    out.extend_from_slice(&[0; HEADER_BYTES - 1]);
    let mut gaps = RiceWriter::new(out, rice::optimal_parameter(fraction.as_millionths()));
    let (mut count, mut next) = (0_u64, 0);
    selection.for_each_index(values, start, |index| {
        gaps.write_number((index - next) as u64);
        (count, next) = (count + 1, index + 1);
    });
    gaps.finish();
    let sparse = (out.len() - begin) as u64 + 4 * count;
    if sparse < bytes_max(values.len() as u64) {
        out[begin + 1..begin + HEADER_BYTES].copy_from_slice(&count.to_le_bytes());
        out.reserve(4 * count as usize);
        selection.for_each_index(values, start, |index| out.extend_from_slice(&values[index].to_le_bytes()));
    } else {
        out.truncate(begin);
        out.push(DENSE);
        let first = out.len();
        out.resize(first + 4 * values.len(), 0);
        let words = out[first..].as_chunks_mut().0;
        selection.for_each_index(values, start, |index| words[index] = values[index].to_le_bytes());
    }
}

/// Like [`encode`], but also writes the dropped elements to `residual`, with 0 at the selected indices.
///
/// # Panics
/// Panics if `residual` and `values` differ in length.
pub fn encode_with_residual(
    values: &[f32],
    start: u64,
    selection: TopKSelection,
    fraction: TopKFraction,
    residual: &mut [f32],
    out: &mut Vec<u8>,
) {
    encode(values, start, selection, fraction, out);
    residual.copy_from_slice(values);
    selection.for_each_index(values, start, |index| residual[index] = 0.0);
}

/// An encoded slice, split into its sections.
enum ParsedSlice<'a> {
    Sparse { gaps: &'a [u8], values: &'a [[u8; 4]] },
    Dense { values: &'a [[u8; 4]] },
}

fn parse_slice(bytes: &[u8], values: usize) -> Result<ParsedSlice<'_>, CodecError> {
    let length =
        |expected| CodecError::LengthMismatch { codec: "topk", values, expected, found: bytes.len() };
    let (form, rest) = bytes.split_first().ok_or(length(HEADER_BYTES as u64))?;
    match *form {
        DENSE if rest.len() as u64 == 4 * values as u64 => {
            Ok(ParsedSlice::Dense { values: rest.as_chunks().0 })
        }
        DENSE => Err(length(bytes_max(values as u64))),
        SPARSE => {
            let (count, rest) = rest.split_first_chunk().ok_or(length(HEADER_BYTES as u64))?;
            let count = u64::from_le_bytes(*count);
            if count > values as u64 {
                return Err(CodecError::InvalidCount { found: count, values });
            }
            // The multiplication cannot overflow, because `count` is at most the length of an f32 slice.
            let middle = rest.len().checked_sub(4 * count as usize);
            let (gaps, values) = rest.split_at(middle.ok_or(length(HEADER_BYTES as u64 + 4 * count))?);
            Ok(ParsedSlice::Sparse { gaps, values: values.as_chunks().0 })
        }
        found => Err(CodecError::InvalidFormatTag { found }),
    }
}

/// Checks that `bytes` is a valid encoding of `values` elements.
///
/// # Errors
/// Fails if the length is wrong, an index is out of range, or the format tag or the padding after the gaps is
/// one that [`encode`] never writes.
pub fn check(bytes: &[u8], values: usize, fraction: TopKFraction) -> Result<(), CodecError> {
    let ParsedSlice::Sparse { gaps, values: kept } = parse_slice(bytes, values)? else { return Ok(()) };
    let mut gaps = RiceReader::new(gaps, rice::optimal_parameter(fraction.as_millionths()));
    let (mut next, count) = (0_u64, kept.len() as u64);
    for number in 0..count {
        let gap = gaps.read_number().ok_or(CodecError::TruncatedEntry { number, count })?;
        next = next
            .checked_add(gap)
            .filter(|&index| index < values as u64)
            .ok_or(CodecError::IndexOutOfRange { number, values })?
            + 1;
    }
    match gaps.remaining() {
        (0, []) => Ok(()),
        (0, rest) => Err(CodecError::TrailingBytes { found: rest.len() }),
        _ => Err(CodecError::NonZeroPadding),
    }
}

/// Decodes all elements into `out`.
///
/// # Errors
/// Fails if [`check`] does. In that case, `out` is unchanged.
pub fn decode(bytes: &[u8], fraction: TopKFraction, out: &mut [f32]) -> Result<(), CodecError> {
    check(bytes, out.len(), fraction)?;
    match parse_slice(bytes, out.len())? {
        ParsedSlice::Dense { values } => {
            out.iter_mut().zip(values).for_each(|(value, word)| *value = f32::from_le_bytes(*word));
        }
        ParsedSlice::Sparse { gaps, values } => {
            let mut gaps = RiceReader::new(gaps, rice::optimal_parameter(fraction.as_millionths()));
            out.fill(0.0);
            let mut rest = out.iter_mut();
            for word in values {
                let gap = gaps.read_number().expect("the gaps have been checked") as usize;
                *rest.nth(gap).expect("the gaps have been checked") = f32::from_le_bytes(*word);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::conformance::bits;
    use super::super::{CodecScratch, select};
    use super::*;
    use crate::rng::{self, RngPurpose};

    fn fraction(millionths: u32) -> TopKFraction {
        TopKFraction::from_millionths(millionths).unwrap()
    }

    fn encoded(values: &[f32], fraction: TopKFraction) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(values, 0, select(values, fraction, &mut CodecScratch::default()), fraction, &mut bytes);
        bytes
    }

    /// Builds a sparse slice from hand-coded gaps and elements. The tests code gaps for a fraction of 10%,
    /// whose Rice parameter is 3.
    fn sparse_slice_bytes(count: u64, gaps: &[u8], values: &[f32]) -> Vec<u8> {
        let mut bytes = vec![SPARSE];
        bytes.extend(count.to_le_bytes());
        bytes.extend(gaps);
        values.iter().for_each(|value| bytes.extend(value.to_le_bytes()));
        bytes
    }

    #[test]
    fn slice_matches_hand_computed_bytes() {
        let mut values = vec![1.0; 20];
        (values[3], values[13]) = (-5.0, 7.0);
        let mut decoded = vec![f32::NAN; 20];
        // The gaps are 3 and 9 = 8 + 1. Starting at the lowest bit, their codes are 0 110 and 10 100.
        let bytes = sparse_slice_bytes(2, &[0b0101_0110, 0b0], &[-5.0, 7.0]);
        assert_eq!(encoded(&values, fraction(100_000)), bytes);
        decode(&bytes, fraction(100_000), &mut decoded).unwrap();
        let expected: Vec<f32> = values.iter().map(|&value| if value == 1.0 { 0.0 } else { value }).collect();
        assert_eq!(bits(&decoded), bits(&expected));
    }

    #[test]
    fn index_size_is_close_to_its_entropy() {
        for (millionths, len) in [(1_000, 4_000_000), (10_000, 1_000_000), (100_000, 1_000_000)] {
            // The elements are independent, so every set of selected indices is equally likely.
            let mut values = vec![0.0; len];
            rng::normal(1, RngPurpose::InitialValues("indices"), 0, 1.0, &mut values);
            let (bytes, share) = (encoded(&values, fraction(millionths)), fraction(millionths));
            let count = share.selected_count(len as u64) as f64;
            let cost = (bytes.len() as f64 - 4.0 * count) * 8.0 / count;
            let information = (std::f64::consts::E * len as f64 / count).log2();
            assert_eq!(bytes[0], SPARSE);
            assert!(
                cost < 1.1 * information,
                "{millionths} millionths: {cost} bits, information {information}"
            );
            assert!(cost > 0.95 * information, "{cost} bits per index is below the entropy of {information}");
        }
    }

    #[test]
    fn a_slice_is_dense_where_that_is_shorter() {
        let values: Vec<f32> = (0..1_000).map(|i| i as f32 - 500.5).collect();
        for (millionths, form) in [(500_000, SPARSE), (900_000, SPARSE), (990_000, DENSE), (1_000_000, DENSE)]
        {
            let bytes = encoded(&values, fraction(millionths));
            assert_eq!(bytes[0], form, "{millionths} millionths");
            assert!(bytes.len() as u64 <= bytes_max(1_000));
        }
        // All of a variable's selected elements may fall into one slice.
        let mut variable = vec![0.1; 64_000];
        variable[640..704].fill(2.0);
        let kept = select(&variable, fraction(1_000), &mut CodecScratch::default());
        let (mut bytes, mut residual) = (Vec::new(), vec![f32::NAN; 64]);
        encode_with_residual(&variable[640..704], 640, kept, fraction(1_000), &mut residual, &mut bytes);
        assert_eq!((bytes[0], bytes.len()), (DENSE, 257));
        assert_eq!(residual, [0.0; 64]);
        bytes.clear();
        encode(&variable[..640], 0, kept, fraction(1_000), &mut bytes);
        assert_eq!(bytes, sparse_slice_bytes(0, &[], &[]));
    }

    #[test]
    fn malformed_slices_are_rejected() {
        let error = |bytes: &[u8], values: usize| {
            let mut out = vec![1.0; values];
            let error = decode(bytes, fraction(100_000), &mut out).unwrap_err();
            assert_eq!(out, vec![1.0; values]);
            error
        };
        let (gaps, kept) = ([0b0101_0110, 0b0], [-5.0, 7.0]);
        let right = sparse_slice_bytes(2, &gaps, &kept);
        assert_eq!(check(&right, 20, fraction(100_000)), Ok(()));
        assert_eq!(check(&right, 14, fraction(100_000)), Ok(()));
        assert_eq!(error(&right, 13), CodecError::IndexOutOfRange { number: 1, values: 13 });
        assert_eq!(error(&right, 3), CodecError::IndexOutOfRange { number: 0, values: 3 });
        assert_eq!(error(&right, 1), CodecError::InvalidCount { found: 2, values: 1 });
        assert_eq!(
            error(&sparse_slice_bytes(u64::MAX, &gaps, &kept), 20),
            CodecError::InvalidCount { found: u64::MAX, values: 20 }
        );
        assert_eq!(
            error(&sparse_slice_bytes(2, &gaps[..1], &kept), 20),
            CodecError::TruncatedEntry { number: 1, count: 2 }
        );
        assert_eq!(
            error(&sparse_slice_bytes(2, &[], &kept), 20),
            CodecError::TruncatedEntry { number: 0, count: 2 }
        );
        assert_eq!(
            error(&sparse_slice_bytes(2, &[0b0101_0110, 0b100], &kept), 20),
            CodecError::NonZeroPadding
        );
        assert_eq!(
            error(&sparse_slice_bytes(2, &[0b0101_0110, 0, 0], &kept), 20),
            CodecError::TrailingBytes { found: 1 }
        );
        assert_eq!(error(&sparse_slice_bytes(0, &[0], &[]), 20), CodecError::TrailingBytes { found: 1 });
        assert_eq!(
            error(&sparse_slice_bytes(1, &[0xff; 40], &[1.0]), 200),
            CodecError::TruncatedEntry { number: 0, count: 1 }
        );
        // A gap of 8 * 320 is beyond any slice of 200.
        let far: Vec<u8> = [[0xff; 40].as_slice(), &[0]].concat();
        assert_eq!(
            error(&sparse_slice_bytes(1, &far, &[1.0]), 200),
            CodecError::IndexOutOfRange { number: 0, values: 200 }
        );
        for form in 2..=u8::MAX {
            let mut bytes = right.clone();
            bytes[0] = form;
            assert_eq!(error(&bytes, 20), CodecError::InvalidFormatTag { found: form });
        }
        assert!(matches!(error(&[], 20), CodecError::LengthMismatch { expected: 9, found: 0, .. }));
        assert!(matches!(
            error(&[DENSE; 80], 20),
            CodecError::LengthMismatch { expected: 81, found: 80, .. }
        ));
        assert!(matches!(
            error(&sparse_slice_bytes(3, &[], &kept), 20),
            CodecError::LengthMismatch { expected: 21, found: 17, .. }
        ));
    }

    #[test]
    fn decoding_with_the_wrong_fraction_does_not_panic() {
        let values: Vec<f32> = (0..3_000).map(|i| (i * 7_919 % 3_001) as f32).collect();
        let bytes = encoded(&values, fraction(10_000));
        for millionths in [1, 100, 9_000, 20_000, 500_000, 1_000_000] {
            let _ = decode(&bytes, fraction(millionths), &mut vec![0.0; 3_000]);
        }
    }
}
