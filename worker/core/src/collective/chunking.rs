//! Chooses the chunk sizes of a collective call, and which elements each chunk holds.
//!
//! `Chunking` splits the input into a list of `PieceSpan` ranges per chunk, with every element in exactly one
//! chunk. All members must use the same sizes, but each chooses its own window based on its round-trip time.

use std::ops::Range;
use std::time::Duration;

use windlass_common::codec::Codec;
use windlass_common::placement::BLOCK;
use windlass_common::plan::Plan;
use windlass_common::wire::{
    CHUNK_ELEMENTS_MAX, CollectiveOp, NOTE_BYTES_MAX, SEGMENTS_MAX, WINDOW_BYTES_MAX, WINDOW_MAX,
};

/// The default number of elements per chunk (128 KiB in f32). A chunk of this size stays in a core's cache,
/// and on a slow link the first result returns early.
const DEFAULT_CHUNK_ELEMENTS: usize = 1 << 15;
/// The largest group that uses the default chunk size. Headers list the members, so in a larger group they
/// would add over 1% to each chunk.
const DEFAULT_CHUNK_MEMBERS_MAX: usize = 64;
/// The total number of chunks in flight to all nearby servers, although each gets at least
/// `SERVER_WINDOW_MIN`. A result needs every member's chunk, so with a larger window, connections that get
/// ahead take bandwidth from the one that all members are waiting for.
const LAN_WINDOW_CHUNKS: u32 = 16;
/// The smallest window of chunks in flight to one server, however many servers there are.
const SERVER_WINDOW_MIN: u32 = 4;
/// The maximum number of chunks in flight to one nearby server. They fill at most half of a connection's flow
/// control window, so other streams always have capacity.
const LAN_SERVER_WINDOW_MAX: u32 = 8;
/// The minimum number of elements for a call to use per-node sums. These cost an extra round trip, which does
/// not pay off below 64 KiB.
const NODE_SUM_ELEMENTS_MIN: u64 = 1 << 14;
/// The target minimum number of chunks per node. A step waits for the node with the most chunks, so short
/// calls use smaller chunks to balance the load. With 2 million parameters on six nodes, this makes a step 5%
/// faster.
const CHUNKS_PER_NODE_MIN: u64 = 32;
/// The largest factor by which a short call's chunks shrink to balance the load across nodes.
const SHRINK_FACTOR_MAX: u64 = 4;
/// The link bandwidth that is assumed when sizing the window (1 Gbit/s).
const LINK_BYTES_PER_S: f64 = 1e9 / 8.0;

/// The sizes of chunks, and how many are in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunking {
    /// The number of elements in a chunk of a reduce, which is a multiple of 64.
    pub elements: usize,
    /// The number of bytes per member in chunk 0 of a gather, which is sent before the other members' lengths
    /// are known.
    pub first_bytes: usize,
    /// The total number of bytes from all members in each later chunk of a gather.
    pub bytes: usize,
    /// The maximum number of chunks in flight to each shard.
    pub window: u32,
    /// The minimum number of elements for a call to use per-node sums, or `None` if the run has none. Chunk 0
    /// of such a call is empty.
    pub summed_from: Option<u64>,
    /// The number of nodes with a server, or 1 if that is unknown.
    pub server_nodes: u32,
}

/// The part of one piece that lies in one chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PieceSpan {
    /// The index of the input tensor that the span belongs to.
    pub(super) piece: usize,
    /// The element range within the piece.
    pub(super) range: Range<usize>,
    /// Where the piece starts among the elements of all pieces.
    pub(super) offset: usize,
}

impl PieceSpan {
    /// Returns the element range within the concatenation of all pieces.
    pub(super) fn flat_range(&self) -> Range<usize> {
        self.offset + self.range.start..self.offset + self.range.end
    }
}

impl Chunking {
    /// The sizes for a group with this push codec and number of members, with one chunk in flight. Chunks are larger
    /// where their headers would otherwise be a noticeable part of the traffic.
    pub fn new(push: Codec, members: usize) -> Self {
        let is_compact = push
            .fixed_bytes(DEFAULT_CHUNK_ELEMENTS as u64)
            .is_none_or(|bytes| bytes < 2 * DEFAULT_CHUNK_ELEMENTS as u64);
        let elements = if is_compact || members > DEFAULT_CHUNK_MEMBERS_MAX {
            CHUNK_ELEMENTS_MAX as usize
        } else {
            DEFAULT_CHUNK_ELEMENTS
        };
        Self {
            elements,
            first_bytes: NOTE_BYTES_MAX,
            bytes: 4 * elements,
            window: 1,
            summed_from: None,
            server_nodes: 1,
        }
    }

    /// Adapts the chunking to the plan's node topology.
    pub fn on_nodes_of(self, plan: &Plan) -> Self {
        let server_nodes = plan.topology.node_count().unwrap_or(1).min(plan.cluster.shard_servers());
        Self { summed_from: plan.summed_nodes().map(|_| NODE_SUM_ELEMENTS_MIN), server_nodes, ..self }
    }

    /// Shrinks the chunks of a short call to balance it across nodes. Two nodes need no balancing, because
    /// they have the same traffic however the chunks are divided.
    pub(super) fn fitted_to(self, operation: &CollectiveOp) -> Self {
        let Some(elements) = operation.summable_elements().filter(|_| self.server_nodes > 2) else {
            return self;
        };
        let balanced = CHUNKS_PER_NODE_MIN * u64::from(self.server_nodes) * self.elements as u64;
        let shrink = balanced.div_ceil(elements.max(1)).next_power_of_two().min(SHRINK_FACTOR_MAX) as usize;
        let window = WINDOW_MAX.min(self.window * shrink as u32);
        Self { elements: self.elements / shrink, bytes: self.bytes / shrink, window, ..self }
    }

    /// Returns whether the call uses per-node sums. If so, its chunk 0 only establishes which members take
    /// part.
    pub(super) fn is_summed(self, operation: &CollectiveOp) -> bool {
        self.summed_from
            .zip(operation.summable_elements())
            .is_some_and(|(minimum, elements)| elements >= minimum)
    }

    /// Sets the window from the worker's round-trip time to its servers. The window covers two round trips at
    /// 1 Gbit/s, so the members of a call may have different windows.
    pub fn with_window(self, servers: u32, shards_per_server: u32, round_trip: Duration) -> Self {
        let near = (LAN_WINDOW_CHUNKS / servers).clamp(SERVER_WINDOW_MIN, LAN_SERVER_WINDOW_MAX);
        let far_bytes = (2.0 * round_trip.as_secs_f64() * LINK_BYTES_PER_S) as usize;
        let far = (far_bytes.min(WINDOW_BYTES_MAX) / self.bytes) as u32;
        Self { window: (near.max(far) / shards_per_server).max(1), ..self }
    }

    /// Returns the number of bytes per member in each later chunk of a gather, when `senders` members have
    /// more data to send.
    pub(super) fn bytes_per_sender(self, senders: usize) -> usize {
        (self.bytes / senders.max(1)).max(self.first_bytes.div_ceil(4))
    }

    /// Splits pieces with these lengths into one or more chunks. With `is_coded`, a piece is split only at
    /// codec block boundaries. Otherwise chunk boundaries are independent of piece boundaries.
    pub(super) fn split(self, lengths: &[usize], is_coded: bool) -> Vec<Vec<PieceSpan>> {
        let (mut chunks, mut chunk, mut capacity, mut offset) = (Vec::new(), Vec::new(), self.elements, 0);
        for (piece, &len) in lengths.iter().enumerate() {
            let mut start = 0;
            while start < len {
                let fits = match is_coded {
                    true if chunk.len() == SEGMENTS_MAX => 0,
                    true if len - start > capacity => capacity - capacity % BLOCK as usize,
                    _ => capacity.min(len - start),
                };
                if fits == 0 {
                    chunks.push(std::mem::take(&mut chunk));
                    capacity = self.elements;
                    continue;
                }
                chunk.push(PieceSpan { piece, range: start..start + fits, offset });
                (start, capacity) = (start + fits, capacity - fits);
            }
            offset += len;
        }
        chunks.push(chunk);
        chunks
    }
}

/// Hashes the piece lengths (FNV-1a over words), so that a mismatch between members can be detected.
pub(super) fn hash_lengths(lengths: &[usize]) -> u64 {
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
            let chunks = Chunking { elements: 128, ..Chunking::new(Codec::F32, 2) }.split(&lengths, is_coded);
            let covered = chunks.iter().flatten().flat_map(PieceSpan::flat_range);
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
        let chunks = Chunking::new(Codec::F32, 2).split(&[1; SEGMENTS_MAX + 1], true);
        assert_eq!(Vec::from_iter(chunks.iter().map(Vec::len)), [SEGMENTS_MAX, 1]);
    }

    #[test]
    fn a_short_call_over_many_nodes_has_smaller_chunks() {
        let sizes = |(server_nodes, elements)| {
            let chunking = Chunking { server_nodes, window: 100, ..Chunking::new(Codec::F32, 6) };
            let fitted = chunking.fitted_to(&CollectiveOp::Mean { elements, tensors: None });
            (fitted.bytes >> 10, fitted.window)
        };
        let cases = [(6, 0), (6, 2_000_000), (6, 4_000_000), (6, 7_000_000), (2, 1000)];
        assert_eq!(cases.map(sizes), [(32, 256), (32, 256), (64, 200), (128, 100), (128, 100)]);
    }

    #[test]
    fn the_window_grows_with_the_round_trip_time() {
        let window = |(servers, shards, ms)| {
            Chunking::new(Codec::F32, 2).with_window(servers, shards, Duration::from_millis(ms)).window
        };
        assert_eq!([(1, 1, 0), (1, 2, 0), (1, 32, 0), (4, 1, 0), (128, 1, 0)].map(window), [8, 4, 1, 4, 4]);
        assert_eq!([(1, 1, 80), (1, 1, 150), (1, 4, 900)].map(window), [152, 256, 64]);
    }

    #[test]
    fn compact_codecs_and_large_groups_have_larger_chunks_in_the_same_memory() {
        for (codec, members, kib) in
            [("f32", 64, 128), ("bf16", 2, 128), ("f32", 65, 512), ("int8", 2, 512), ("topk:1%", 2, 512)]
        {
            let chunking =
                Chunking::new(codec.parse().unwrap(), members).with_window(1, 1, Duration::from_secs(1));
            assert_eq!(
                (chunking.bytes, chunking.bytes * chunking.window as usize),
                (kib << 10, 32 << 20),
                "{codec}"
            );
        }
    }
}
