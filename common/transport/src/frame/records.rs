//! Encodes a stream as records, whose data follows inline, is in shared memory, or is sent on a lane.
//!
//! ```text
//! byte  0      0 if the data follows inline, 1 if it is in shared memory, or 2 if it is on a lane
//! bytes 1..4   first page of the data, or the index of its lane
//! bytes 4..8   length of the data in bytes, or 0 on a lane, which carries the length itself
//! ```
//!
//! A stream of plain frames starts with none of these tags, so the reader detects the encoding from the first byte.

use bytes::Bytes;

use super::FrameError;
use crate::limits::LANES_MAX;

const INLINE: u8 = 0;
const SHARED: u8 = 1;
const ON_LANE: u8 = 2;
/// The size of a record's header.
pub(crate) const RECORD_BYTES: usize = 8;

/// Where the next bytes of a stream are.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Record {
    Inline { bytes: usize },
    Shared { page: u32, bytes: usize },
    OnLane { lane: usize },
}

impl Record {
    pub(crate) fn encode(self) -> [u8; RECORD_BYTES] {
        let (tag, place, bytes) = match self {
            Self::Inline { bytes } => (INLINE, 0, bytes),
            Self::Shared { page, bytes } => (SHARED, page, bytes),
            Self::OnLane { lane } => (ON_LANE, lane as u32, 0),
        };
        (u64::from(tag) | u64::from(place) << 8 | (bytes as u64) << 32).to_le_bytes()
    }

    /// Whether a stream that starts with these bytes consists of records.
    pub(super) fn begins(input: &[u8]) -> bool {
        matches!(input.first(), Some(INLINE..=ON_LANE))
    }

    pub(super) fn decode([tag, p0, p1, p2, b0, b1, b2, b3]: [u8; RECORD_BYTES]) -> Result<Self, FrameError> {
        let (place, bytes) =
            (u32::from_le_bytes([p0, p1, p2, 0]), u32::from_le_bytes([b0, b1, b2, b3]) as usize);
        match tag {
            INLINE => Ok(Self::Inline { bytes }),
            SHARED => Ok(Self::Shared { page: place, bytes }),
            ON_LANE if (place as usize) < LANES_MAX => Ok(Self::OnLane { lane: place as usize }),
            _ => Err(FrameError::MissingPiece),
        }
    }
}

/// Moves up to `limit` bytes from the front of `chunks` to `parts`, and returns their number.
pub(crate) fn take_front(chunks: &mut &mut [Bytes], limit: usize, parts: &mut Vec<Bytes>) -> usize {
    let mut taken = 0;
    while let Some(chunk) = chunks.first_mut().filter(|_| taken < limit) {
        let part = chunk.split_to(chunk.len().min(limit - taken));
        taken += part.len();
        parts.push(part);
        if chunk.is_empty() {
            chunks.split_off_first_mut();
        }
    }
    taken
}
