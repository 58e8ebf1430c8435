//! Encodes sparse payloads, which omit long runs of zeros or bytes that the receiver already has.
//!
//! A gradient has long runs of zeros for weights that no example in the batch uses.
//!
//! ```text
//! bytes 0..4    number of runs
//! then          for each run, two 8-byte counts: the bytes sent, and the bytes omitted after them
//! then          the sent bytes of all runs, concatenated
//! ```
//!
//! If a payload is sent in pieces, each nonempty piece has this layout.

use std::ops::Range;

use bytemuck::cast_slice;
use bytes::{BufMut, Bytes};
use windlass_common::kernels::runs::long_runs;

use super::error::FrameError;

/// The maximum number of runs in one piece of a payload. Each run becomes a separate chunk, and quinn
/// searches the chunks linearly for every packet.
const RUNS_MAX: usize = 512;
/// The minimum length of an omitted gap, in bytes. Shorter gaps are sent, since the receiver has to start a
/// new copy after each gap.
pub const GAP_BYTES_MIN: usize = 1024;
/// The size of the blocks in which a payload is scanned for zeros.
const BLOCK_BYTES: usize = 256;
/// The minimum number of blocks in an omitted run of zeros.
const GAP_BLOCKS_MIN: usize = GAP_BYTES_MIN / BLOCK_BYTES;

/// The number of bytes sent, and the number of bytes omitted after them.
pub(super) type Run = [u64; 2];

/// A payload with gaps that are not sent.
#[derive(Debug, Default)]
pub struct SparsePayload {
    /// The bytes that are sent.
    pub(super) chunks: Vec<Bytes>,
    /// The layout of the payload, as pairs of bytes sent and bytes omitted after them.
    runs: Vec<Run>,
}

impl SparsePayload {
    /// The parts of the payload that are sent.
    pub fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// Appends `bytes`, omitting the `gaps`, which must be in order. Short gaps are sent anyway, as are all
    /// further gaps once the limit on runs is reached.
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

    /// The number of payload bytes that are actually sent.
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

    /// Writes the run count and the runs, if there are any, and clears them. Returns the length of the
    /// payload, including gaps.
    pub(super) fn put_runs(&mut self, out: &mut impl BufMut) -> u64 {
        if self.runs.is_empty() {
            return 0;
        }
        out.put_u32_le(self.runs.len() as u32);
        out.put_slice(cast_slice(&self.runs));
        self.runs.drain(..).flatten().sum()
    }
}

/// The number of bytes that remain after omitting long runs of zeros, for a payload that is sent in one
/// piece.
pub fn sparse_wire_bytes(payload: &[u8]) -> usize {
    payload.len() - zero_runs(payload).take(RUNS_MAX - 1).map(|zeros| zeros.len()).sum::<usize>()
}

/// Finds the long runs of zeros, in whole blocks.
fn zero_runs(bytes: &[u8]) -> impl Iterator<Item = Range<usize>> {
    const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    // Checking the first 8 bytes rules out most blocks.
    let is_zero = move |number| {
        let part = bytes.get(number * BLOCK_BYTES..(number + 1) * BLOCK_BYTES);
        part.is_some_and(|part| part[..8] == ZEROS[..8] && part == ZEROS)
    };
    let runs = long_runs(bytes.len() / BLOCK_BYTES, GAP_BLOCKS_MIN, is_zero);
    runs.map(|parts| parts.start * BLOCK_BYTES..parts.end * BLOCK_BYTES)
}

/// Parses and validates the number of runs.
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

    /// Tries every combination of zero and nonzero among twelve blocks, and compares the result with a
    /// block-by-block search.
    #[test]
    fn every_long_run_of_zeros_is_found() {
        const PARTS: usize = 12;
        for chosen in 0..1_u32 << PARTS {
            let is_zero = |part: usize| chosen >> part & 1 == 1;
            let mut bytes = vec![0; PARTS * BLOCK_BYTES + 30];
            for part in (0..PARTS).filter(|part| !is_zero(*part)) {
                // Only the first or the last byte of the block is nonzero.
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
