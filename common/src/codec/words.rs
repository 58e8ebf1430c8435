//! Finds the places of values that have a fixed number of bytes each.

use super::error::CodecError;

/// Appends room for a word for each value.
pub(super) fn append_zeroed<'a, const N: usize>(values: &[f32], out: &'a mut Vec<u8>) -> &'a mut [[u8; N]] {
    let before = out.len();
    out.resize(before + values.len() * N, 0);
    out[before..].as_chunks_mut().0
}

/// The words for this many values from number `start`, to be written.
pub(super) fn range_mut<const N: usize>(bytes: &mut [u8], start: usize, len: usize) -> &mut [[u8; N]] {
    &mut bytes[start * N..].as_chunks_mut().0[..len]
}

pub(super) fn check<const N: usize>(
    codec: &'static str,
    bytes: &[u8],
    values: usize,
) -> Result<(), CodecError> {
    let (found, expected) = (bytes.len(), values as u64 * N as u64);
    if found as u64 == expected {
        Ok(())
    } else {
        Err(CodecError::LengthMismatch { codec, values, expected, found })
    }
}

/// The words for this many values from number `start`.
pub(super) fn starting_at<const N: usize>(bytes: &[u8], start: usize) -> &[[u8; N]] {
    bytes[start * N..].as_chunks().0
}
