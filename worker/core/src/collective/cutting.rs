//! Decides how large the chunks of a call are, and which elements each one holds.

use std::ops::Range;
use std::time::Duration;

use windlass_common::placement::BLOCK;
use windlass_common::wire::{CHUNK_BYTES_MAX, CHUNK_ELEMENTS_MAX, NOTE_BYTES_MAX, SEGMENTS_MAX, WINDOW_MAX};

/// The chunks in flight to a nearby server. These 4 MiB are half of a connection's window within a node, so other
/// streams always have room.
const WINDOW_MIN: u32 = 8;
const LINK_BYTES_PER_S: f64 = 1e9 / 8.0;

/// The sizes of chunks, and how many are in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunking {
    /// The elements in a chunk of a reduce, a multiple of 64.
    pub elements: usize,
    /// Each member's bytes in chunk 0 of a gather, which is sent before the others' lengths are known.
    pub first_bytes: usize,
    /// The bytes of all members in a later chunk of a gather.
    pub bytes: usize,
    /// The chunks in flight to each shard.
    pub window: u32,
}

/// The part of one piece that lies in one chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) piece: usize,
    /// The elements, counted within the piece.
    pub(super) range: Range<usize>,
    /// Where the piece starts among the elements of all pieces.
    offset: usize,
}

impl Span {
    /// The elements, counted over all pieces.
    pub(super) fn flat(&self) -> Range<usize> {
        self.offset + self.range.start..self.offset + self.range.end
    }
}

impl Chunking {
    /// The sizes for a worker whose servers are this far away. Its window covers two round trips at 1 Gbit/s, so the
    /// members of a call may have different windows.
    pub fn new(shards_per_server: u32, round_trip: Duration) -> Self {
        let chunks = (2.0 * round_trip.as_secs_f64() * LINK_BYTES_PER_S / f64::from(CHUNK_BYTES_MAX)) as u32;
        Self {
            elements: CHUNK_ELEMENTS_MAX as usize,
            first_bytes: NOTE_BYTES_MAX,
            bytes: CHUNK_BYTES_MAX as usize,
            window: (chunks.clamp(WINDOW_MIN, WINDOW_MAX) / shards_per_server).max(1),
        }
    }

    /// Each member's bytes in a later chunk of a gather in which this many members have more to send.
    pub(super) fn later_bytes(self, senders: usize) -> usize {
        (self.bytes / senders.max(1)).max(self.first_bytes.div_ceil(4))
    }

    /// Cuts pieces of these lengths into at least one chunk. With `is_coded`, a piece is only cut where a codec's
    /// block ends. Otherwise the chunks do not depend on where pieces end.
    pub(super) fn cut(self, lengths: &[usize], is_coded: bool) -> Vec<Vec<Span>> {
        let (mut chunks, mut chunk, mut room, mut offset) = (Vec::new(), Vec::new(), self.elements, 0);
        for (piece, &len) in lengths.iter().enumerate() {
            let mut start = 0;
            while start < len {
                let fits = match is_coded {
                    true if chunk.len() == SEGMENTS_MAX => 0,
                    true if len - start > room => room - room % BLOCK as usize,
                    _ => room.min(len - start),
                };
                if fits == 0 {
                    chunks.push(std::mem::take(&mut chunk));
                    room = self.elements;
                    continue;
                }
                chunk.push(Span { piece, range: start..start + fits, offset });
                (start, room) = (start + fits, room - fits);
            }
            offset += len;
        }
        chunks.push(chunk);
        chunks
    }
}

/// A hash of the lengths of pieces (FNV-1a over words), by which members notice that theirs differ.
pub(super) fn hash(lengths: &[usize]) -> u64 {
    let mix = |hash: u64, &len: &usize| (hash ^ len as u64).wrapping_mul(0x0100_0000_01b3);
    lengths.iter().fold(0xcbf2_9ce4_8422_2325, mix)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_element_is_in_one_chunk(lengths in prop::collection::vec(0..500_usize, 0..12), is_coded: bool) {
            let chunks = Chunking { elements: 128, ..Chunking::new(1, Duration::ZERO) }.cut(&lengths, is_coded);
            let covered = chunks.iter().flatten().flat_map(Span::flat);
            prop_assert!(covered.eq(0..lengths.iter().sum()));
            for (index, chunk) in chunks.iter().enumerate() {
                let elements: usize = chunk.iter().map(|span| span.range.len()).sum();
                prop_assert!(elements <= 128 && (is_coded || elements == 128 || index + 1 == chunks.len()));
                prop_assert!(!is_coded || chunk.iter().all(|span| span.range.start % 64 == 0));
            }
        }
    }

    #[test]
    fn a_coded_chunk_has_a_bounded_number_of_segments() {
        let chunks = Chunking::new(1, Duration::ZERO).cut(&[1; SEGMENTS_MAX + 1], true);
        assert_eq!(Vec::from_iter(chunks.iter().map(Vec::len)), [SEGMENTS_MAX, 1]);
    }

    #[test]
    fn the_window_grows_with_the_round_trip_time() {
        let window = |(shards, ms)| Chunking::new(shards, Duration::from_millis(ms)).window;
        assert_eq!([(1, 0), (2, 0), (32, 0), (1, 80), (1, 150), (4, 900)].map(window), [8, 4, 1, 38, 64, 16]);
    }
}
