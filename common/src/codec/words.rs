//! Views byte buffers as fixed-size words, each of which holds one encoded element.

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

/// Returns all words from index `start` onward.
pub(super) fn starting_at<const N: usize>(bytes: &[u8], start: usize) -> &[[u8; N]] {
    bytes[start * N..].as_chunks().0
}
