//! Writes and reads the header of a safetensors file. The `safetensors` crate would need the tensors in memory for that.

use std::collections::HashMap;
use std::io::{self, Read};

use safetensors::tensor::{Metadata, TensorInfo};

/// The largest header that the `safetensors` crate reads.
const HEADER_BYTES_MAX: u64 = 100_000_000;
/// The size of the length prefix that precedes the header.
const PREFIX_BYTES: u64 = 8;

/// The header of a safetensors file.
#[derive(Debug)]
pub struct SafetensorsHeader {
    /// The tensor descriptions, whose offsets are relative to `data_start`.
    pub metadata: Metadata,
    /// The offset of the first tensor in the file.
    pub data_start: u64,
}

/// Why a header could not be read.
#[derive(Debug, thiserror::Error)]
pub enum HeaderError {
    /// The file could not be read.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    /// The file has another format, or is incomplete.
    #[error("not a valid safetensors file: {0}")]
    Invalid(String),
}

impl SafetensorsHeader {
    /// Reads only the header of a file that is `file_bytes` long.
    ///
    /// # Errors
    /// If the file cannot be read, or the header is invalid or implies a different file length.
    pub fn read(mut file: impl Read, file_bytes: u64) -> Result<Self, HeaderError> {
        let invalid = |reason: &str| HeaderError::Invalid(reason.to_owned());
        let rest = file_bytes.checked_sub(PREFIX_BYTES).ok_or_else(|| invalid("it has no header"))?;
        let mut prefix = [0; PREFIX_BYTES as usize];
        file.read_exact(&mut prefix)?;
        let length = u64::from_le_bytes(prefix);
        if length > rest.min(HEADER_BYTES_MAX) {
            return Err(invalid("the length of its header is invalid"));
        }
        let mut json = vec![0; length as usize];
        file.read_exact(&mut json)?;
        let metadata: Metadata =
            serde_json::from_slice(&json).map_err(|error| invalid(&error.to_string()))?;
        let (found, expected) = (rest - length, metadata.data_len() as u64);
        if found != expected {
            return Err(invalid(&format!("it has {found} bytes of tensors, expected {expected}")));
        }
        Ok(Self { metadata, data_start: PREFIX_BYTES + length })
    }
}

/// Encodes the length prefix and the header for `tensors`, which must be sorted by offset.
pub(crate) fn encode(
    entries: Option<HashMap<String, String>>,
    tensors: Vec<(String, TensorInfo)>,
) -> Result<Vec<u8>, String> {
    let metadata = Metadata::new(entries, tensors).map_err(|error| error.to_string())?;
    let mut json = serde_json::to_vec(&metadata).map_err(|error| error.to_string())?;
    json.resize(json.len().next_multiple_of(PREFIX_BYTES as usize), b' ');
    let length = json.len() as u64;
    if length > HEADER_BYTES_MAX {
        return Err(format!("the header has {length} bytes, over the limit of {HEADER_BYTES_MAX}"));
    }
    Ok([&length.to_le_bytes()[..], &json].concat())
}
