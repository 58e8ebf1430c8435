//! The error type for payloads that cannot be decoded.

/// Why a payload cannot be decoded. The sender is at fault: encoders never write such bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum CodecError {
    #[error("expected {expected} bytes for {values} elements in {codec}, found {found}")]
    LengthMismatch { codec: &'static str, values: usize, expected: u64, found: usize },
    #[error(
        "scale {index} has the bits {bits:#010x}; expected a finite, non-negative number, or 0x7fc00000 for \
         non-finite elements"
    )]
    InvalidScale { index: usize, bits: u32 },
    #[error("element {index} is encoded as the most negative integer, which the codec never uses")]
    InvalidCode { index: usize },
    #[error("the padding bits of the last byte are not zero")]
    NonZeroPadding,
    #[error("a top-k slice starts with the byte {found}; expected 0 (sparse) or 1 (dense)")]
    InvalidFormatTag { found: u8 },
    #[error("the slice claims to hold {found} of {values} elements")]
    InvalidCount { found: u64, values: usize },
    #[error("the payload ends inside sparse entry {number} of {count}")]
    TruncatedEntry { number: u64, count: u64 },
    #[error("the index of sparse entry {number} is out of range for {values} elements")]
    IndexOutOfRange { number: u64, values: usize },
    #[error("the indices of the block at element {start} are not increasing")]
    UnsortedIndices { start: usize },
    #[error("the next slice of the payload needs {expected} bytes, but only {found} remain")]
    TruncatedPayload { expected: u64, found: usize },
    #[error("{found} bytes match neither {values} elements nor their factors")]
    InvalidFactors { found: usize, values: usize },
    #[error("{found} extra bytes follow the last index")]
    TrailingBytes { found: usize },
}

/// Checks that `bytes` has the length `expected`, which `codec` needs for `values` elements.
pub(super) fn check_length(
    codec: &'static str,
    bytes: &[u8],
    values: usize,
    expected: u64,
) -> Result<(), CodecError> {
    match bytes.len() {
        found if found as u64 == expected => Ok(()),
        found => Err(CodecError::LengthMismatch { codec, values, expected, found }),
    }
}
