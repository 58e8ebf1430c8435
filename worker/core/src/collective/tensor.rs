//! Reads the chunks of a call from the caller's tensors, and writes the results into them.
//!
//! `Tensors` describes either an elementwise reduction or a copy between members. All members know the length
//! in advance, so they compute the same byte range for each chunk.

use std::ops::Range;

use windlass_common::ids::WorkerId;
use windlass_common::kernels::elementwise::{ElementType, Reduction};
use windlass_common::wire::{ChunkResult, CollectiveOp};

use super::Chunking;

/// One member's buffers for a call whose length all members know.
#[derive(Debug)]
pub enum Tensors<'a> {
    /// Reduces the members' `data` elementwise, and overwrites each receiver's `data` with the result.
    Combine {
        /// This member's elements.
        data: &'a mut [u8],
        /// The type of the elements.
        element: ElementType,
        /// The operation that combines the elements.
        reduction: Reduction,
    },
    /// Each sender's bytes go to every receiver except itself.
    Copy {
        /// The number of bytes per sender.
        bytes: usize,
        /// The number of senders.
        senders: usize,
        /// This member's bytes. Empty if the member is not a sender.
        input: &'a [u8],
        /// An output buffer for every other sender. Empty if this member is not a receiver.
        outputs: Vec<(WorkerId, &'a mut [u8])>,
    },
}

impl Tensors<'_> {
    /// Checks the buffers' lengths.
    ///
    /// # Errors
    /// If a buffer has the wrong length for the call.
    pub fn check(&self) -> Result<(), String> {
        let fits = match self {
            Self::Combine { data, element, .. } => data.len() % element.bytes() == 0,
            Self::Copy { bytes, input, outputs, .. } => {
                [0, *bytes].contains(&input.len()) && outputs.iter().all(|(_, out)| out.len() == *bytes)
            }
        };
        if fits { Ok(()) } else { Err("a buffer has the wrong length for this call".into()) }
    }

    pub(super) fn operation(&self, receivers: Option<Vec<WorkerId>>) -> CollectiveOp {
        let bytes = self.bytes() as u64;
        match *self {
            Self::Combine { element, reduction, .. } => {
                CollectiveOp::Combine { bytes, element, reduction, receivers }
            }
            Self::Copy { senders, .. } => CollectiveOp::Copy { bytes, senders: senders as u32, receivers },
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Combine { data, .. } => data.len(),
            Self::Copy { bytes, .. } => *bytes,
        }
    }

    fn chunk_bytes(&self, chunking: Chunking) -> usize {
        match self {
            Self::Combine { element, .. } => chunking.bytes.next_multiple_of(element.bytes()),
            Self::Copy { senders, .. } => chunking.bytes_per_sender(*senders),
        }
    }

    pub(super) fn chunk_count(&self, chunking: Chunking) -> usize {
        self.bytes().div_ceil(self.chunk_bytes(chunking)).max(1)
    }

    fn range(&self, index: u32, chunking: Chunking) -> Range<usize> {
        let end = |index: usize| self.bytes().min(index * self.chunk_bytes(chunking));
        end(index as usize)..end(index as usize + 1)
    }

    /// Returns the bytes that this member sends in a chunk. A chunk is never sent after its result has
    /// overwritten it.
    pub(super) fn input(&self, index: u32, chunking: Chunking) -> &[u8] {
        match self {
            Self::Combine { data, .. } => &data[self.range(index, chunking)],
            Self::Copy { input: [], .. } => &[],
            Self::Copy { input, .. } => &input[self.range(index, chunking)],
        }
    }

    /// Writes a chunk's result to the output buffers. `payload` must have the length that `result` declares.
    pub(super) fn accept(
        &mut self,
        index: u32,
        result: &ChunkResult,
        payload: &[u8],
        chunking: Chunking,
    ) -> Result<(), String> {
        let range = self.range(index, chunking);
        let mismatch = || format!("the result of chunk {} does not fit the call", result.index);
        match self {
            Self::Combine { .. } if payload.is_empty() => {}
            Self::Combine { data, .. } if payload.len() == range.len() => {
                data[range].copy_from_slice(payload)
            }
            Self::Copy { outputs, .. } if payload.len() == outputs.len() * range.len() => {
                let senders = result.opaque.iter().filter(|(_, opaque)| opaque.bytes > 0);
                for ((sender, _), part) in senders.zip(payload.chunks_exact(range.len().max(1))) {
                    let (_, out) =
                        outputs.iter_mut().find(|(worker, _)| worker == sender).ok_or_else(mismatch)?;
                    out[range.clone()].copy_from_slice(part);
                }
            }
            Self::Combine { .. } | Self::Copy { .. } => return Err(mismatch()),
        }
        Ok(())
    }
}
