//! Makes payloads sparse: leaves out long runs of zeros, and what the reader has already.
//!
//! A gradient has such zeros for weights that no example of a batch reads.
//!
//! ```text
//! bytes 0..4    number of runs
//! then          for each run, in 8 bytes each, how many bytes are sent, and how many after them are left out
//! then          the bytes that are sent, of all runs end to end
//! ```
//!
//! If a payload is sent in pieces, each piece that is not empty begins so.

use std::ops::Range;

use bytemuck::cast_slice;
use bytes::{BufMut, Bytes};
use windlass_common::kernels::runs::long_runs;

use super::error::FrameError;

/// Most runs in one piece. The bytes sent are as many chunks, and quinn searches them from the first on for
/// each packet.
const RUNS_MAX: usize = 512;
/// Fewest bytes that are left out. A shorter gap is sent, since the reader begins anew after each gap.
pub const GAP_BYTES_MIN: usize = 1024;
/// Bytes that are compared with zeros together: a part.
const BLOCK_BYTES: usize = 256;
/// Fewest parts in a run of zeros that is left out.
const GAP_BLOCKS_MIN: usize = GAP_BYTES_MIN / BLOCK_BYTES;

/// How many bytes are sent, and how many after them are left out.
pub(super) type Run = [u64; 2];

/// A sparse payload.
#[derive(Debug, Default)]
pub struct SparsePayload {
    /// The bytes that are sent.
    pub(super) chunks: Vec<Bytes>,
    runs: Vec<Run>,
}

impl SparsePayload {
    /// Appends these bytes without the gaps, which are in order. Short gaps are sent, and so are the last
    /// ones if there are too many.
    pub fn push(&mut self, bytes: &Bytes, gaps: impl IntoIterator<Item = Range<usize>>) {
        let mut sent = 0;
        for gap in gaps.into_iter().filter(|gap| gap.len() >= GAP_BYTES_MIN) {
            // The bytes before the gap and those after it may need a run each.
            if self.runs.len() + 2 > RUNS_MAX {
                break;
            }
            self.push_literal(bytes.slice(sent..gap.start));
            match self.runs.last_mut() {
                Some([_, omitted]) => *omitted += gap.len() as u64,
                None => self.runs.push([0, gap.len() as u64]),
            }
            sent = gap.end;
        }
        self.push_literal(bytes.slice(sent..));
    }

    /// Appends these bytes without their long runs of zeros.
    pub(super) fn push_without_zeros(&mut self, bytes: &Bytes) {
        self.push(bytes, zero_runs(bytes));
    }

    /// How many bytes are sent.
    pub fn wire_bytes(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }

    fn push_literal(&mut self, bytes: Bytes) {
        if bytes.is_empty() {
            return;
        }
        match self.runs.last_mut() {
            Some([sent_bytes, 0]) => *sent_bytes += bytes.len() as u64,
            _ => self.runs.push([bytes.len() as u64, 0]),
        }
        self.chunks.push(bytes);
    }

    /// Writes the number of runs and the runs, if there are any, and forgets them. Returns the length of the
    /// payload, gaps included.
    pub(super) fn put_runs(&mut self, out: &mut impl BufMut) -> u64 {
        if self.runs.is_empty() {
            return 0;
        }
        out.put_u32_le(self.runs.len() as u32);
        out.put_slice(cast_slice(&self.runs));
        self.runs.drain(..).flatten().sum()
    }
}

/// How many bytes of a payload in one piece are sent when its long runs of zeros are left out.
pub fn sparse_wire_bytes(payload: &[u8]) -> usize {
    payload.len() - zero_runs(payload).take(RUNS_MAX - 1).map(|zeros| zeros.len()).sum::<usize>()
}

/// Finds the long runs of zeros, in whole parts.
fn zero_runs(bytes: &[u8]) -> impl Iterator<Item = Range<usize>> {
    const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    // The first 8 bytes rule out most parts.
    let is_zero = move |number| {
        let part = bytes.get(number * BLOCK_BYTES..(number + 1) * BLOCK_BYTES);
        part.is_some_and(|part| part[..8] == ZEROS[..8] && part == ZEROS)
    };
    let runs = long_runs(bytes.len() / BLOCK_BYTES, GAP_BLOCKS_MIN, is_zero);
    runs.map(|parts| parts.start * BLOCK_BYTES..parts.end * BLOCK_BYTES)
}

/// Reads how many runs follow.
pub(super) fn parse_run_count(bytes: [u8; 4]) -> Result<usize, FrameError> {
    let found = u32::from_le_bytes(bytes);
    match found as usize {
        count @ 1..=RUNS_MAX => Ok(count),
        _ => Err(FrameError::InvalidRunCount { found, limit: RUNS_MAX }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every choice of zeros among a dozen parts, and compares with a search part by part.
    #[test]
    fn every_long_run_of_zeros_is_found() {
        const PARTS: usize = 12;
        for chosen in 0..1_u32 << PARTS {
            let is_zero = |part: usize| chosen >> part & 1 == 1;
            let mut bytes = vec![0; PARTS * BLOCK_BYTES + 30];
            for part in (0..PARTS).filter(|part| !is_zero(*part)) {
                // Only the first or the last byte of the part is not 0.
                bytes[part * BLOCK_BYTES + if part % 2 == 0 { 0 } else { BLOCK_BYTES - 1 }] = 1;
            }
            let all: Vec<usize> = (0..PARTS).collect();
            let runs = all.chunk_by(|one, next| is_zero(*one) == is_zero(*next));
            let long = runs.filter(|run| is_zero(run[0]) && run.len() * BLOCK_BYTES >= GAP_BYTES_MIN);
            let expected: Vec<_> =
                long.map(|run| run[0] * BLOCK_BYTES..(run[run.len() - 1] + 1) * BLOCK_BYTES).collect();
            assert_eq!(zero_runs(&bytes).collect::<Vec<_>>(), expected, "{chosen:012b}");
        }
    }
}
