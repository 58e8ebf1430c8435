//! Cuts one collective call into chunks, paces them, and assembles their results.
//!
//! Chunk i goes to the i-th shard after the group's first, and each shard has a window of chunks in flight. How a call
//! is cut depends neither on the number of shards nor on the rank, so all members cut alike.

mod compressor;
mod cutting;
mod tensor;

use std::ops::Range;

use windlass_common::blob::bytes_of_floats;
use windlass_common::codec::Codec;
use windlass_common::ids::{ShardId, Step, WorkerId};
use windlass_common::plan::Codecs;
use windlass_common::wire::{
    Call, CallId, CallWork, Chunk, ChunkResult, Group, Opaque, Operation, STATE_BYTES_MAX, Segment, Signals,
};

pub use compressor::Compressor;
pub use cutting::Chunking;
use cutting::Span;
pub use tensor::Tensors;

/// What a call needs to know besides its data.
#[derive(Clone, Debug)]
pub struct Context {
    /// The group that makes the call.
    pub group: Group,
    /// Its position among the group's calls.
    pub id: CallId,
    /// What the caller is doing, as a phrase that completes "worker 1 is ...".
    pub tag: String,
    /// The step that the worker is at.
    pub step: Step,
    /// The number of shards.
    pub shards: u32,
    /// The plan's codecs.
    pub codecs: Codecs,
    /// The sizes of chunks, which must be the same on all members, and this member's window.
    pub chunking: Chunking,
    /// How many microseconds the shards wait for other members, if not forever.
    pub timeout_us: Option<u64>,
}

/// One member's input to a reduce.
#[derive(Clone, Copy, Debug)]
pub struct Reduce<'a> {
    /// The elements, in pieces. With `is_gradient` each piece is a tensor.
    pub pieces: &'a [&'a [f32]],
    /// The weight in the mean. With 0 the elements are ignored.
    pub weight: f64,
    /// Opaque bytes that every member receives with the mean.
    pub note: &'a [u8],
    /// Whether the plan's codecs apply. Otherwise the call is exact.
    pub is_gradient: bool,
    /// The work that an averaging run is to count.
    pub work: Option<CallWork>,
}

/// What a call returns, besides the mean.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gathered {
    /// The members that took part, in order, each with its note or its bytes. A member that is not among the receivers
    /// of a gather gets no bytes.
    pub contributions: Vec<(WorkerId, Vec<u8>)>,
    /// What the servers ask of the workers.
    pub signals: Signals,
    /// The steps that an averaging run has counted.
    pub steps: Option<Step>,
}

/// The elements of a reduce.
#[derive(Debug)]
struct Elements<'a> {
    input: Reduce<'a>,
    out: &'a mut [f32],
    /// `None` if the call is exact.
    compressor: Option<&'a mut Compressor>,
    /// The spans of each chunk.
    chunks: Vec<Vec<Span>>,
    /// Whether this member's elements are finite, and whether those of all members are.
    is_finite: bool,
    are_all_finite: bool,
}

/// A call in progress.
#[derive(Debug)]
pub struct Collective<'a> {
    call: Call,
    step: Step,
    codecs: Codecs,
    chunking: Chunking,
    timeout_us: Option<u64>,
    elements: Option<Elements<'a>>,
    tensors: Option<Tensors<'a>>,
    /// The note of a reduce, or the bytes of a gather.
    opaque: &'a [u8],
    /// The opaque bytes in chunk 0, and in each later one.
    opaque_sizes: (usize, usize),
    /// Whether each chunk has its result. A gather learns from chunk 0 how many there are.
    answered: Vec<bool>,
    /// For each shard, the first chunk without a result and the next one to send.
    cursors: Vec<(u32, u32)>,
    gathered: Gathered,
}

impl<'a> Collective<'a> {
    /// A call that writes the members' weighted mean to `out`.
    ///
    /// # Panics
    /// If `out` is not as long as all pieces together.
    pub fn reduce(
        context: Context,
        input: Reduce<'a>,
        out: &'a mut [f32],
        compressor: &'a mut Compressor,
    ) -> Self {
        let lengths = Vec::from_iter(input.pieces.iter().map(|piece| piece.len()));
        assert_eq!(lengths.iter().sum::<usize>(), out.len(), "the mean is as long as the pieces");
        let is_coded = input.is_gradient && context.codecs != Codecs::default();
        let mut compressor = is_coded.then_some(compressor);
        let is_finite =
            compressor.as_mut().is_none_or(|own| input.weight == 0.0 || own.prepare(input.pieces));
        let tensors = is_coded.then(|| cutting::hash(&lengths));
        let operation = Operation::Mean { elements: out.len() as u64, tensors };
        let chunks = context.chunking.cut(&lengths, is_coded);
        let count = chunks.len();
        let elements = Elements { input, out, compressor, chunks, is_finite, are_all_finite: true };
        Self {
            elements: Some(elements),
            ..Self::new(context, operation, input.note, input.note.len(), count)
        }
    }

    /// A call that sends every member's bytes to the receivers; `None` is all members.
    pub fn gather(context: Context, bytes: &'a [u8], receivers: Option<Vec<WorkerId>>) -> Self {
        let first = context.chunking.first_bytes;
        Self::new(context, Operation::Gather { receivers }, bytes, first, 1)
    }

    /// A call on tensors that have passed [`Tensors::check`]. It cannot be [restarted](Self::restart).
    pub fn tensors(context: Context, tensors: Tensors<'a>, receivers: Option<Vec<WorkerId>>) -> Self {
        let (operation, chunks) = (tensors.operation(receivers), tensors.chunks(context.chunking));
        Self { tensors: Some(tensors), ..Self::new(context, operation, &[], 0, chunks) }
    }

    fn new(context: Context, operation: Operation, opaque: &'a [u8], first: usize, chunks: usize) -> Self {
        let Context { group, id, tag, step, shards, codecs, chunking, timeout_us } = context;
        let mut collective = Self {
            codecs: operation.codecs(codecs),
            call: Call { group, id, tag, operation },
            step,
            chunking,
            timeout_us,
            elements: None,
            tensors: None,
            opaque,
            opaque_sizes: (first, 0),
            answered: vec![false; chunks],
            cursors: vec![(0, 0); shards as usize],
            gathered: Gathered::default(),
        };
        collective.restart();
        collective
    }

    /// The position of the call among those of its group.
    pub fn id(&self) -> CallId {
        self.call.id
    }

    /// Forgets all results, because the shards have.
    pub fn restart(&mut self) {
        let chunks = if let Operation::Gather { .. } = self.call.operation { 1 } else { self.answered.len() };
        (self.answered, self.gathered) = (vec![false; chunks], Gathered::default());
        let shards = self.cursors.len() as u32;
        for index in 0..shards {
            self.cursors[self.call.group.shard_of(index, shards).index()] = (index, index);
        }
    }

    /// Sends a shard's unanswered chunks again, after its stream has broken.
    pub fn resend(&mut self, shard: ShardId) {
        let (unanswered, next) = &mut self.cursors[shard.index()];
        *next = *unanswered;
    }

    /// The number of chunks, as far as it is known.
    pub fn chunks(&self) -> u32 {
        self.answered.len() as u32
    }

    /// Whether one of this shard's chunks before `end` has no result.
    pub fn awaits(&self, shard: ShardId, end: u32) -> bool {
        self.cursors[shard.index()].0 < end
    }

    /// Whether every chunk has its result.
    pub fn is_done(&self) -> bool {
        self.cursors.iter().all(|&(unanswered, _)| unanswered >= self.chunks())
    }

    /// The next chunk before `end` for this shard and its payload, if the window has room for it.
    pub fn next_chunk(&mut self, shard: ShardId, end: u32) -> Option<(Chunk, Vec<u8>)> {
        let (shards, end) = (self.cursors.len() as u32, end.min(self.chunks()));
        let (answered_below, next) = self.cursors[shard.index()];
        let window_end = answered_below.saturating_add(shards * self.chunking.window);
        let mut candidates = (next.max(answered_below)..end.min(window_end)).step_by(shards as usize);
        let index = candidates.find(|&index| !self.answered[index as usize])?;
        self.cursors[shard.index()].1 = index + shards;
        let mut payload = Vec::new();
        let segments = self.elements.as_mut().map(|own| own.encode(index, &mut payload)).unwrap_or_default();
        let opaque = match &self.tensors {
            Some(tensors) => tensors.input(index, self.chunking),
            None => &self.opaque[self.opaque_range(index, self.opaque.len())],
        };
        payload.extend_from_slice(opaque);
        let input = self.elements.as_ref().map(|elements| elements.input);
        let chunk = Chunk {
            call: self.call.clone(),
            index,
            answered_below,
            window: self.chunking.window,
            weight: input.map_or(0.0, |input| input.weight),
            is_finite: self.elements.as_ref().is_none_or(|elements| elements.is_finite),
            segments,
            opaque: Opaque { bytes: opaque.len() as u32, total: self.opaque.len() as u64 },
            work: input.and_then(|input| input.work).filter(|_| index == 0),
            step: self.step,
            timeout_us: self.timeout_us,
        };
        Some((chunk, payload))
    }

    /// The part of `total` opaque bytes that a chunk carries.
    fn opaque_range(&self, index: u32, total: usize) -> Range<usize> {
        let (first, later) = self.opaque_sizes;
        let end = |index: usize| total.min(first + index * later);
        if index == 0 { 0..end(0) } else { end(index as usize - 1)..end(index as usize) }
    }

    /// Accepts the result of a chunk. A duplicate, or a result of another call, is ignored.
    ///
    /// # Errors
    /// If the result does not fit the call.
    pub fn accept(&mut self, result: &ChunkResult, payload: &[u8]) -> Result<(), String> {
        let index = result.index;
        if result.call != self.call.id || self.answered.get(index as usize) != Some(&false) {
            return Ok(());
        }
        if payload.len() as u64 != result.payload_bytes() {
            return Err(format!("the result of chunk {index} has the wrong length"));
        }
        let (mean, opaque) = payload.split_at(result.mean_bytes as usize);
        if let Some(elements) = &mut self.elements {
            elements.decode(index, result.is_finite.then_some(mean), self.codecs.pull)?;
        }
        if let Some(tensors) = &mut self.tensors {
            tensors.accept(result, payload, self.chunking)?;
        } else if index == 0 {
            self.accept_first(result)?;
            self.append_opaque(result, opaque)?;
        } else if self.elements.is_none() {
            self.append_opaque(result, opaque)?;
        }
        self.answered[index as usize] = true;
        let shards = self.cursors.len() as u32;
        let (unanswered, _) = &mut self.cursors[self.call.group.shard_of(index, shards).index()];
        while self.answered.get(*unanswered as usize) == Some(&true) {
            *unanswered += shards;
        }
        Ok(())
    }

    /// Learns from chunk 0 which members take part, and how long a gather is.
    fn accept_first(&mut self, result: &ChunkResult) -> Result<(), String> {
        let totals = || result.opaque.iter().map(|(_, opaque)| opaque.total as usize);
        if totals().any(|total| total as u64 > STATE_BYTES_MAX) {
            return Err(format!("a member sends more than {STATE_BYTES_MAX} bytes"));
        }
        // A member that is no receiver gets none of the bytes.
        let room = |&(worker, own): &(WorkerId, Opaque)| {
            (worker, vec![0; if own.bytes == 0 { 0 } else { own.total as usize }])
        };
        let contributions = result.opaque.iter().map(room).collect();
        self.gathered = Gathered { contributions, signals: result.signals, steps: result.steps };
        if self.elements.is_none() {
            let first = self.opaque_sizes.0;
            let later = self.chunking.later_bytes(totals().filter(|&total| total > first).count());
            let rest = totals().max().unwrap_or(0).saturating_sub(first);
            self.opaque_sizes.1 = later;
            self.answered.resize(1 + rest.div_ceil(later), false);
        }
        Ok(())
    }

    fn append_opaque(&mut self, result: &ChunkResult, mut bytes: &[u8]) -> Result<(), String> {
        let wrong = || format!("the result of chunk {} does not fit that of chunk 0", result.index);
        if result.opaque.len() != self.gathered.contributions.len() {
            return Err(wrong());
        }
        for (place, (_, opaque)) in result.opaque.iter().enumerate() {
            let total = self.gathered.contributions[place].1.len();
            let range =
                if self.elements.is_some() { 0..total } else { self.opaque_range(result.index, total) };
            if range.len() != opaque.bytes as usize {
                return Err(wrong());
            }
            let (own, rest) = bytes.split_at(range.len());
            self.gathered.contributions[place].1[range].copy_from_slice(own);
            bytes = rest;
        }
        Ok(())
    }

    /// Ends a call that [is done](Self::is_done). Only now does the residual change.
    pub fn finish(self) -> Gathered {
        if let Some(Elements { compressor: Some(compressor), input, are_all_finite, .. }) = self.elements {
            compressor.finish(are_all_finite && input.weight > 0.0);
        }
        self.gathered
    }
}

impl Elements<'_> {
    /// Appends the encoding of a chunk, and returns its segments.
    fn encode(&mut self, index: u32, payload: &mut Vec<u8>) -> Vec<Segment> {
        let (spans, pieces) = (&self.chunks[index as usize], self.input.pieces);
        let has_elements = self.input.weight > 0.0 && self.is_finite;
        let Some(compressor) = &mut self.compressor else {
            // Members may split the same elements into different pieces, so an exact chunk is one segment.
            let elements: usize = spans.iter().map(|span| span.range.len()).sum();
            if has_elements {
                payload.reserve(4 * elements + self.input.note.len());
                let floats = spans.iter().map(|span| &pieces[span.piece][span.range.clone()]);
                floats.for_each(|floats| payload.extend_from_slice(bytes_of_floats(floats)));
            }
            let segment = Segment { elements: elements as u32, bytes: payload.len() as u32 };
            return Vec::from_iter((elements > 0).then_some(segment));
        };
        let segment = |span: &Span| {
            let before = payload.len();
            if has_elements {
                compressor.encode(span, pieces[span.piece], payload);
            }
            Segment { elements: span.range.len() as u32, bytes: (payload.len() - before) as u32 }
        };
        spans.iter().map(segment).collect()
    }

    /// Writes the mean of a chunk, or NaN if there is none because a contribution was not finite.
    fn decode(&mut self, index: u32, mut mean: Option<&[u8]>, codec: Codec) -> Result<(), String> {
        self.are_all_finite &= mean.is_some();
        for span in &self.chunks[index as usize] {
            let out = &mut self.out[span.flat()];
            let Some(bytes) = mean else {
                out.fill(f32::NAN);
                continue;
            };
            let split = bytes.split_at_checked(codec.bytes_max(out.len() as u64) as usize);
            let (own, rest) = split.ok_or_else(|| format!("the mean of chunk {index} is too short"))?;
            codec.decode(own, out).map_err(|error| error.to_string())?;
            mean = Some(rest);
        }
        Ok(())
    }
}
