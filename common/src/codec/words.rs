//! Views byte buffers as fixed-size words, each of which holds one encoded element.

use super::error::CodecError;

/// Appends one zeroed word per element, and returns the new words.
pub(super) fn append_zeroed<'a, const N: usize>(values: &[f32], out: &'a mut Vec<u8>) -> &'a mut [[u8; N]] {
    let before = out.len();
    out.resize(before + values.len() * N, 0);
    out[before..].as_chunks_mut().0
}

/// Returns `len` mutable words, beginning at word `start`.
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

/// Returns all words from index `start` onward.
pub(super) fn starting_at<const N: usize>(bytes: &[u8], start: usize) -> &[[u8; N]] {
    bytes[start * N..].as_chunks().0
}
