//! Splits a collective call into chunks, paces them, and assembles their results.
//!
//! A `Collective` is one member's side of a reduce, gather, tensor operation or embedding update. It performs
//! no I/O: the caller sends the chunks from `next_chunk` and passes their results to `accept`. `Chunking`
//! sets the chunk sizes, and `Compressor` encodes gradients.
//!
//! Chunk i goes to the i-th shard after the group's first, and each shard has a window of chunks in flight.
//! The split depends only on the call and the plan, so all members split a call identically.

mod chunking;
mod compressor;
mod elements;
mod tensor;

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use windlass_common::codec::{Codec, Precision};
use windlass_common::ids::{ShardId, Step, WorkerId};
use windlass_common::plan::Codecs;
use windlass_common::wire::{
    Call, CallId, CallWork, Chunk, ChunkResult, CollectiveOp, Group, OpaqueSize, RowGradients,
    STATE_BYTES_MAX, Signals,
};

pub use chunking::Chunking;
pub use compressor::Compressor;
pub use elements::Piece;
use elements::{ReduceBuffers, ReduceElements};
pub use tensor::Tensors;

use crate::device::DeviceFloats;

/// The group, identity and settings of a collective call.
#[derive(Clone, Debug)]
pub struct CallContext {
    /// The group that makes the call.
    pub group: Group,
    /// The call's position among the group's calls.
    pub id: CallId,
    /// What the caller is doing, as a phrase that completes "worker 1 is ...".
    pub tag: String,
    /// The worker's current step.
    pub step: Step,
    /// The number of shards.
    pub shards: u32,
    /// The plan's codecs.
    pub codecs: Codecs,
    /// The sizes of chunks, which must be the same on all members, and this member's window.
    pub chunking: Chunking,
    /// How long the shards wait for other members, in microseconds. `None` waits indefinitely.
    pub timeout_us: Option<u64>,
    /// The workers on this member's node, if the member can reach a server there that sums their chunks.
    pub node: Vec<WorkerId>,
}

/// One member's input to a reduce.
#[derive(Clone, Copy, Debug)]
pub struct Reduce<'a> {
    /// The elements, in pieces. With `is_gradient` each piece is a tensor.
    pub pieces: &'a [&'a [f32]],
    /// The precision of each piece of a gradient. It may be empty if all are float32.
    pub precisions: &'a [Precision],
    /// This member's weight in the mean. If it is 0, the elements are ignored.
    pub weight: f64,
    /// Opaque bytes that every member receives with the mean.
    pub note: &'a [u8],
    /// Whether the plan's codecs apply. Otherwise the call is exact.
    pub is_gradient: bool,
    /// The training work that an averaging run counts for this call.
    pub work: Option<CallWork>,
}

/// Describes one member's input to an in-place reduce before the gradients are computed.
#[derive(Clone, Debug)]
pub struct InPlace {
    /// The lengths of the tensors, in the order in which they are supplied.
    pub lengths: Vec<usize>,
    /// See [`Reduce::precisions`].
    pub precisions: Vec<Precision>,
    /// This member's weight in the mean. See [`Reduce::weight`].
    pub weight: f64,
    /// The training work to count. See [`Reduce::work`].
    pub work: Option<CallWork>,
    /// The tensors' new residual, if a device encodes them with a codec that has one. It is complete once they are.
    pub residual: Option<Arc<dyn DeviceFloats>>,
}

/// The outputs of a collective call other than the mean: each member's bytes, and status from the servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gathered {
    /// The members that took part, in order, each with its note or its bytes. A member that is not among the receivers
    /// of a gather gets no bytes.
    pub contributions: Vec<(WorkerId, Vec<u8>)>,
    /// Requests from the servers to the workers.
    pub signals: Signals,
    /// The number of steps that an averaging run has counted.
    pub steps: Option<Step>,
    /// False if an element of the mean is NaN or infinite.
    pub is_finite: bool,
}

/// One member's state for a collective call in progress.
#[derive(Debug)]
pub struct Collective<'a> {
    /// The group, ID, tag and operation that every chunk carries.
    call: Call,
    step: Step,
    /// The chunk sizes, and how many chunks may be in flight to each shard.
    chunking: Chunking,
    /// How long the shards wait for other members. `None` waits indefinitely.
    timeout_us: Option<u64>,
    /// Whether the call uses per-node sums. If so, chunk 0 is empty and the nodes sum the later chunks.
    is_summed: bool,
    /// The workers on this node whose chunks may be summed locally. The result of chunk 0 narrows this list.
    node_peers: Vec<WorkerId>,
    /// The latest chunk that a codec has encoded.
    encoded: Vec<u8>,
    /// The input and output buffers, if the call is a reduce.
    elements: Option<ReduceElements<'a>>,
    /// The input and output buffers, if the call is a tensor operation.
    tensors: Option<Tensors<'a>>,
    /// The row gradients for each shard, if the call updates rows.
    rows: Vec<Vec<RowGradients>>,
    /// The note of a reduce, or the bytes of a gather.
    opaque: Cow<'a, [u8]>,
    /// False while an in-place reduce waits for its note, which follows its pieces.
    has_note: bool,
    /// The number of bytes per member in chunk 0 of a gather, and in each later chunk.
    opaque_sizes: (usize, usize),
    /// Whether each chunk has received its result. A gather learns the number of chunks from the result of
    /// chunk 0.
    has_result: Vec<bool>,
    /// For each shard, the first chunk without a result and the next one to send.
    cursors: Vec<(u32, u32)>,
    /// The members' bytes and the servers' status received so far.
    gathered: Gathered,
}

impl<'a> Collective<'a> {
    /// Creates a call that writes the members' weighted mean to `out`.
    ///
    /// # Panics
    /// If the length of `out` differs from the total length of the pieces.
    pub fn reduce(
        context: CallContext,
        input: Reduce<'a>,
        out: &'a mut [f32],
        compressor: &'a mut Compressor,
    ) -> Self {
        let lengths = Vec::from_iter(input.pieces.iter().map(|piece| piece.len()));
        assert_eq!(
            lengths.iter().sum::<usize>(),
            out.len(),
            "the output length must equal the total length of the pieces"
        );
        let (buffers, weight_and_work) =
            (ReduceBuffers::Separate { pieces: input.pieces, out }, (input.weight, input.work));
        let call = Self::new_reduce(
            context,
            buffers,
            (lengths, input.precisions.to_vec()),
            weight_and_work,
            (input.is_gradient.then_some(compressor), None),
        );
        Self { opaque: input.note.into(), has_note: true, ..call }
    }

    /// A call that overwrites gradients with the members' weighted mean. It matches a [`reduce`](Self::reduce) of the
    /// same gradients, but they are [supplied](Self::supply) later, and then [the note](Self::supply_note). It cannot
    /// be [restarted](Self::restart).
    pub fn reduce_in_place(context: CallContext, input: InPlace, compressor: &'a mut Compressor) -> Self {
        let InPlace { lengths, precisions, weight, work, residual } = input;
        Self::new_reduce(
            context,
            ReduceBuffers::InPlace(Vec::new()),
            (lengths, precisions),
            (weight, work),
            (Some(compressor), residual),
        )
    }

    /// Creates a reduce that has no note yet. Only gradient reduces have a compressor.
    fn new_reduce(
        mut context: CallContext,
        buffers: ReduceBuffers<'a>,
        (lengths, precisions): (Vec<usize>, Vec<Precision>),
        weight_and_work: (f64, Option<CallWork>),
        (compressor, residual): (Option<&'a mut Compressor>, Option<Arc<dyn DeviceFloats>>),
    ) -> Self {
        let Codecs { push, pull } = context.codecs;
        let precisions =
            Precision::list(precisions.into_iter().filter(|_| [push, pull].contains(&Codec::Native)));
        let compressor = compressor.filter(|_| push != pull || push.compresses());
        let tensors = compressor.is_some().then(|| chunking::hash_lengths(&lengths));
        let operation = CollectiveOp::Mean { elements: lengths.iter().sum::<usize>() as u64, tensors };
        context.chunking = context.chunking.fitted_to(&operation);
        let mut chunks = context.chunking.split(&lengths, compressor.is_some() || !precisions.is_empty());
        if context.chunking.is_summed(&operation) {
            chunks.insert(0, Vec::new());
        }
        let codecs = operation.codecs(context.codecs);
        let call = Self::new(context, operation, &[], 0, chunks.len());
        let elements = ReduceElements::new(
            buffers,
            (lengths, precisions, chunks),
            weight_and_work,
            codecs,
            (compressor, residual),
        );
        Self { elements: Some(elements), has_note: false, ..call }
    }

    /// Creates a call that sends every member's bytes to `receivers`, or to all members if that is `None`.
    pub fn gather(context: CallContext, bytes: &'a [u8], receivers: Option<Vec<WorkerId>>) -> Self {
        let first = context.chunking.first_bytes;
        Self::new(context, CollectiveOp::Gather { receivers }, bytes, first, 1)
    }

    /// A call on tensors that have passed [`Tensors::check`]. It cannot be [restarted](Self::restart).
    pub fn tensors(mut context: CallContext, tensors: Tensors<'a>, receivers: Option<Vec<WorkerId>>) -> Self {
        let operation = tensors.operation(receivers);
        context.chunking = context.chunking.fitted_to(&operation);
        let chunks =
            tensors.chunk_count(context.chunking) + usize::from(context.chunking.is_summed(&operation));
        Self { tensors: Some(tensors), ..Self::new(context, operation, &[], 0, chunks) }
    }

    /// A call that updates the embedding tables, given the row gradients for each shard.
    pub fn update_rows(mut context: CallContext, rows: Vec<Vec<RowGradients>>) -> Self {
        context.chunking.window = 1;
        let chunks = context.shards as usize;
        Self { rows, ..Self::new(context, CollectiveOp::UpdateRows, &[], 0, chunks) }
    }

    fn new(
        context: CallContext,
        operation: CollectiveOp,
        opaque: &'a [u8],
        first: usize,
        chunks: usize,
    ) -> Self {
        let CallContext { group, id, tag, step, shards, chunking, timeout_us, node: mut node_peers, .. } =
            context;
        let is_summed = chunking.is_summed(&operation);
        node_peers.retain(|worker| is_summed && group.members.contains(worker));
        let mut collective = Self {
            is_summed,
            node_peers,
            encoded: Vec::new(),
            call: Call { group, id, tag, operation },
            step,
            chunking,
            timeout_us,
            elements: None,
            tensors: None,
            rows: Vec::new(),
            opaque: opaque.into(),
            has_note: true,
            opaque_sizes: (first, 0),
            has_result: vec![false; chunks],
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

    /// Supplies the next tensor of an in-place reduce.
    ///
    /// # Errors
    /// If the call does not expect a tensor of this length next.
    pub fn supply(&mut self, piece: Piece) -> Result<(), String> {
        self.elements.as_mut().ok_or("the call is no reduce")?.supply(piece)
    }

    /// Supplies the note of an in-place reduce, which completes its input.
    ///
    /// # Errors
    /// If a tensor has not been supplied yet.
    pub fn supply_note(&mut self, note: Vec<u8>) -> Result<(), String> {
        if !self.elements.as_ref().is_some_and(ReduceElements::is_complete) {
            return Err("a tensor of the call is missing".into());
        }
        (self.opaque, self.has_note) = (note.into(), true);
        Ok(())
    }

    /// Whether the call has all of its input.
    pub fn is_supplied(&self) -> bool {
        self.has_note
    }

    /// Discards all results and restarts from chunk 0, for use when the shards have lost the call's state.
    pub fn restart(&mut self) {
        let chunks =
            if let CollectiveOp::Gather { .. } = self.call.operation { 1 } else { self.has_result.len() };
        (self.has_result, self.gathered) = (vec![false; chunks], Gathered::default());
        let shards = self.cursors.len() as u32;
        for index in 0..shards {
            self.cursors[self.call.group.shard_of(index, shards).index()] = (index, index);
        }
    }

    /// Marks a shard's unanswered chunks for resending after its stream has broken.
    pub fn resend(&mut self, shard: ShardId) {
        let (unanswered, next) = &mut self.cursors[shard.index()];
        *next = *unanswered;
    }

    /// Returns the number of leading chunks that can be sent now. Later chunks depend on the result of
    /// chunk 0.
    pub fn sendable_chunks(&self) -> u32 {
        if self.node_peers.len() > 1 && !self.has_result[0] { 1 } else { self.chunk_count() }
    }

    /// Returns the workers that send their remaining chunks through this node's server, or `None` if this
    /// worker does not.
    pub fn summands(&self) -> Option<&[WorkerId]> {
        (self.node_peers.len() > 1 && self.has_result[0]).then_some(&self.node_peers)
    }

    /// Returns the number of chunks known so far.
    fn chunk_count(&self) -> u32 {
        self.has_result.len() as u32
    }

    /// Whether one of this shard's chunks before `end` has no result.
    pub fn awaits(&self, shard: ShardId, end: u32) -> bool {
        self.cursors[shard.index()].0 < end
    }

    /// Whether this shard has been sent a chunk that has no result.
    pub fn has_in_flight(&self, shard: ShardId) -> bool {
        let (unanswered, next) = self.cursors[shard.index()];
        unanswered < next
    }

    /// Whether every chunk has its result.
    pub fn is_done(&self) -> bool {
        self.cursors.iter().all(|&(unanswered, _)| unanswered >= self.chunk_count())
    }

    /// Returns this shard's next chunk before `end` and the parts of its payload, provided that the chunk's
    /// input has been supplied and the window has space.
    pub fn next_chunk(&mut self, shard: ShardId, end: u32) -> Option<(Chunk, Vec<&[u8]>)> {
        let (shards, end) = (self.cursors.len() as u32, end.min(self.sendable_chunks()));
        let (answered_below, next) = self.cursors[shard.index()];
        let window_end = answered_below.saturating_add(shards * self.chunking.window);
        let mut candidates = (next.max(answered_below)..end.min(window_end)).step_by(shards as usize);
        let index =
            candidates.find(|&index| !self.has_result[index as usize]).filter(|&i| self.can_send(i))?;
        self.cursors[shard.index()].1 = index + shards;
        let opaque = match (&self.tensors, &self.elements) {
            (Some(tensors), _) => {
                self.tensor_index(index).map_or(&[][..], |index| tensors.input(index, self.chunking))
            }
            (None, Some(_)) if self.is_last(index) => &self.opaque,
            (None, Some(_)) => &[],
            (None, None) => &self.opaque[self.opaque_range(index, self.opaque.len())],
        };
        let elements = self.elements.as_ref();
        let chunk = Chunk {
            call: self.call.clone(),
            index,
            answered_below,
            window: self.chunking.window,
            weight: elements.map_or(0.0, |own| own.weight),
            is_finite: elements.is_none_or(|own| own.is_finite),
            segments: Vec::new(),
            opaque: OpaqueSize { bytes: opaque.len() as u32, total: self.opaque.len() as u64 },
            rows: self.rows.get(shard.index()).cloned().unwrap_or_default(),
            work: elements.and_then(|own| own.work).filter(|_| index == 0),
            can_sum: index == 0 && self.node_peers.len() > 1,
            step: self.step,
            timeout_us: self.timeout_us,
        };
        let (segments, mut payload) =
            self.elements.as_mut().map(|own| own.encode(index, &mut self.encoded)).unwrap_or_default();
        payload.push(opaque);
        Some((Chunk { segments, ..chunk }, payload))
    }

    /// Returns the parts of the caller's memory that a shard may write the whole result of a sent chunk to, if there are any.
    pub fn target(&self, index: u32) -> Option<Vec<&[u8]>> {
        match (&self.tensors, &self.elements) {
            (Some(tensors @ Tensors::Combine { .. }), _) => {
                Some(vec![tensors.input(self.tensor_index(index)?, self.chunking)])
            }
            (_, elements) => elements.as_ref()?.target(index),
        }
    }

    /// The position of a chunk among those that carry tensors.
    fn tensor_index(&self, index: u32) -> Option<u32> {
        index.checked_sub(self.is_summed.into())
    }

    fn is_last(&self, index: u32) -> bool {
        index + 1 == self.chunk_count()
    }

    /// Whether everything that a chunk carries has been supplied. The last one of a reduce carries the note.
    fn can_send(&self, index: u32) -> bool {
        self.has_note
            || !self.is_last(index) && self.elements.as_ref().is_some_and(|own| own.is_chunk_supplied(index))
    }

    /// The part of a gather's `total` bytes that a chunk carries.
    fn opaque_range(&self, index: u32, total: usize) -> Range<usize> {
        let (first, later) = self.opaque_sizes;
        let end = |index: usize| total.min(first + index * later);
        if index == 0 { 0..end(0) } else { end(index as usize - 1)..end(index as usize) }
    }

    /// Accepts the result of a chunk. Duplicates and results of other calls are ignored.
    ///
    /// # Errors
    /// If the result does not match the call.
    pub fn accept(&mut self, result: &ChunkResult, payload: &[u8]) -> Result<(), String> {
        self.accept_either(result, Some(payload))
    }

    /// Like [`accept`](Self::accept), for a finite result that the shard has written to its [`target`](Self::target).
    ///
    /// # Errors
    /// If the result does not match the call.
    pub fn accept_written(&mut self, result: &ChunkResult) -> Result<(), String> {
        self.accept_either(result, None)
    }

    fn accept_either(&mut self, result: &ChunkResult, payload: Option<&[u8]>) -> Result<(), String> {
        let index = result.index;
        if result.call != self.call.id || self.has_result.get(index as usize) != Some(&false) {
            return Ok(());
        }
        let written = || self.target(index).map(|parts| parts.iter().map(|part| part.len()).sum());
        if payload.map(<[u8]>::len).or_else(written) != Some(result.payload_bytes() as usize) {
            return Err(format!("the result of chunk {index} has the wrong length"));
        }
        let (mean, opaque) = payload.map(|payload| payload.split_at(result.mean_bytes as usize)).unzip();
        let opaque = opaque.unwrap_or_default();
        if index == 0 {
            (self.gathered.signals, self.gathered.steps) = (result.signals, result.steps);
            self.node_peers.retain(|worker| result.opaque.iter().any(|(member, _)| member == worker));
            // A sum of only some of the node's workers would be rounded differently.
            if !self.node_peers.iter().all(|worker| result.can_sum.contains(worker)) {
                self.node_peers.clear();
            }
        }
        let tensor_index = self.tensor_index(index);
        if let Some(tensors) = &mut self.tensors {
            let sent = tensor_index.zip(payload);
            sent.map_or(Ok(()), |(index, payload)| tensors.accept(index, result, payload, self.chunking))?;
        } else if let Some(elements) = &mut self.elements {
            mean.map_or(Ok(()), |mean| elements.decode(index, result.is_finite.then_some(mean)))?;
            if self.is_last(index) {
                self.accept_notes(result, opaque);
            }
        } else if self.call.operation == CollectiveOp::UpdateRows {
            self.accept_notes(result, opaque);
        } else {
            if index == 0 {
                self.accept_first(result)?;
            }
            self.append_opaque(result, opaque)?;
        }
        self.has_result[index as usize] = true;
        let shards = self.cursors.len() as u32;
        let (unanswered, _) = &mut self.cursors[self.call.group.shard_of(index, shards).index()];
        while self.has_result.get(*unanswered as usize) == Some(&true) {
            *unanswered += shards;
        }
        Ok(())
    }

    /// Splits `bytes` into the members' notes. It must have the length that `result` declares.
    fn accept_notes(&mut self, result: &ChunkResult, mut bytes: &[u8]) {
        let note = |&(worker, opaque): &(WorkerId, OpaqueSize)| {
            (worker, bytes.split_off(..opaque.bytes as usize).unwrap_or_default().to_vec())
        };
        self.gathered.contributions = result.opaque.iter().map(note).collect();
    }

    /// Reads a gather's participants and their data sizes from the result of chunk 0.
    fn accept_first(&mut self, result: &ChunkResult) -> Result<(), String> {
        let totals = || result.opaque.iter().map(|(_, opaque)| opaque.total as usize);
        if totals().any(|total| total as u64 > STATE_BYTES_MAX) {
            return Err(format!("a member sends more than {STATE_BYTES_MAX} bytes"));
        }
        // A member that is not a receiver gets none of the bytes.
        let allocate = |&(worker, own): &(WorkerId, OpaqueSize)| {
            (worker, vec![0; if own.bytes == 0 { 0 } else { own.total as usize }])
        };
        self.gathered.contributions = result.opaque.iter().map(allocate).collect();
        let first = self.opaque_sizes.0;
        let later = self.chunking.bytes_per_sender(totals().filter(|&total| total > first).count());
        let rest = totals().max().unwrap_or(0).saturating_sub(first);
        self.opaque_sizes.1 = later;
        self.has_result.resize(1 + rest.div_ceil(later), false);
        Ok(())
    }

    fn append_opaque(&mut self, result: &ChunkResult, mut bytes: &[u8]) -> Result<(), String> {
        let mismatch = || format!("the result of chunk {} does not fit that of chunk 0", result.index);
        if result.opaque.len() != self.gathered.contributions.len() {
            return Err(mismatch());
        }
        for (member_index, (_, opaque)) in result.opaque.iter().enumerate() {
            let total = self.gathered.contributions[member_index].1.len();
            let range = self.opaque_range(result.index, total);
            if range.len() != opaque.bytes as usize {
                return Err(mismatch());
            }
            let (own, rest) = bytes.split_at(range.len());
            self.gathered.contributions[member_index].1[range].copy_from_slice(own);
            bytes = rest;
        }
        Ok(())
    }

    /// Finishes a call that [is done](Self::is_done). The error-feedback residual is not updated until this
    /// point.
    pub fn finish(self) -> Gathered {
        Gathered { is_finite: self.elements.is_none_or(ReduceElements::finish), ..self.gathered }
    }
}
