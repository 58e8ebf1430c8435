//! Encodes elements without compression, as little-endian IEEE 754 binary32.

use super::error::{CodecError, check_length};
use super::words;

/// The size of one encoded element, in bytes.
pub const BYTES: usize = 4;

/// Appends the encoding of `values` to `out`.
pub fn encode(values: &[f32], out: &mut Vec<u8>) {
    write(values, words::append_zeroed(values, out));
}

/// Encodes each element into the corresponding word.
pub(super) fn write(values: &[f32], words: &mut [[u8; BYTES]]) {
    for (word, value) in words.iter_mut().zip(values) {
        *word = value.to_le_bytes();
    }
}

/// Checks that `bytes` is a valid encoding of `len` elements.
///
/// # Errors
/// Fails if `bytes` has the wrong length.
pub fn check(bytes: &[u8], len: usize) -> Result<(), CodecError> {
    check_length("f32", bytes, len, len as u64 * BYTES as u64)
}

/// Decodes all elements into `out`.
///
/// # Errors
/// Fails if [`check`] does. In that case, `out` is unchanged.
pub fn decode(bytes: &[u8], out: &mut [f32]) -> Result<(), CodecError> {
    check(bytes, out.len())?;
    decode_part(bytes, 0, out);
    Ok(())
}

/// Decodes elements into `out`, beginning at element `start`. `bytes` must have passed [`check`].
pub(super) fn decode_part(bytes: &[u8], start: usize, out: &mut [f32]) {
    for (value, &word) in out.iter_mut().zip(words::starting_at::<BYTES>(bytes, start)) {
        *value = f32::from_le_bytes(word);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_is_bitwise_identical() {
        let values = [0.0, -0.0, 1.5, f32::MIN_POSITIVE / 8.0, f32::INFINITY, f32::from_bits(0xffc1_2345)];
        let (mut bytes, mut decoded) = (vec![7], [1.0; 6]);
        encode(&values, &mut bytes);
        assert_eq!(bytes[..9], [7, 0, 0, 0, 0, 0, 0, 0, 0x80]);
        decode(&bytes[1..], &mut decoded).unwrap();
        assert_eq!(decoded.map(f32::to_bits), values.map(f32::to_bits));
    }
}
