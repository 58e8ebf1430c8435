//! Reads the chunks of a reduce from the caller's buffers, and writes their means back.
//!
//! `ReduceElements` encodes and decodes the chunks, using either separate or in-place `ReduceBuffers`. If any
//! chunk has no mean because a contribution was not finite, the whole output is filled with NaN and the
//! residual is unchanged.

use std::fmt;

use windlass_common::blob::bytes_of_floats;
use windlass_common::codec::{Codec, Precision};
use windlass_common::wire::{CallWork, Segment};

use super::chunking::PieceSpan;
use super::compressor::{Compressor, is_finite};

/// One tensor of an in-place reduce. The call owns it, and overwrites it with the mean.
pub type Piece = Box<dyn AsMut<[f32]> + Send>;

/// The input and output buffers of a reduce.
pub(super) enum ReduceBuffers<'a> {
    Separate {
        pieces: &'a [&'a [f32]],
        out: &'a mut [f32],
    },
    /// The pieces that have been supplied so far. A chunk is never sent after its mean has overwritten it.
    InPlace(Vec<Piece>),
}

impl ReduceBuffers<'_> {
    fn supplied_count(&self) -> usize {
        match self {
            Self::Separate { pieces, .. } => pieces.len(),
            Self::InPlace(pieces) => pieces.len(),
        }
    }

    fn input(&mut self, piece: usize) -> &[f32] {
        match self {
            Self::Separate { pieces, .. } => pieces[piece],
            Self::InPlace(pieces) => (*pieces[piece]).as_mut(),
        }
    }

    /// Returns the bytes of a chunk's spans, which must lie in distinct pieces in ascending order.
    fn bytes_of(&mut self, spans: &[PieceSpan]) -> Vec<&[u8]> {
        let (Some(first), Some(last)) = (spans.first(), spans.last()) else { return Vec::new() };
        let pieces = match self {
            Self::Separate { pieces, .. } => pieces[first.piece..=last.piece].to_vec(),
            Self::InPlace(pieces) => {
                pieces[first.piece..=last.piece].iter_mut().map(|piece| &*(**piece).as_mut()).collect()
            }
        };
        spans
            .iter()
            .map(|span| bytes_of_floats(&pieces[span.piece - first.piece][span.range.clone()]))
            .collect()
    }

    fn output(&mut self, span: &PieceSpan) -> &mut [f32] {
        match self {
            Self::Separate { out, .. } => &mut out[span.flat_range()],
            Self::InPlace(pieces) => &mut (*pieces[span.piece]).as_mut()[span.range.clone()],
        }
    }
}

impl fmt::Debug for ReduceBuffers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buffers({} pieces)", self.supplied_count())
    }
}

/// The buffers, chunk layout and compression state of a reduce in progress.
#[derive(Debug)]
pub(super) struct ReduceElements<'a> {
    buffers: ReduceBuffers<'a>,
    /// The number of elements in each input tensor, including those not yet supplied.
    lengths: Vec<usize>,
    /// The precision of each tensor. It is empty if all are sent as f32, or in one codec.
    precisions: Vec<Precision>,
    /// The spans of each chunk.
    chunks: Vec<Vec<PieceSpan>>,
    /// The gradient compressor, or `None` if the call is lossless.
    compressor: Option<&'a mut Compressor>,
    /// This member's weight in the mean. With a weight of 0, it sends no elements.
    pub(super) weight: f64,
    /// The training work that this member reports with the call, if any.
    pub(super) work: Option<CallWork>,
    /// Whether this member's pieces so far are finite, as a codec requires. `are_all_finite` tracks whether
    /// every chunk so far has returned a mean.
    pub(super) is_finite: bool,
    /// Whether all members' contributions to the chunks received so far were finite.
    are_all_finite: bool,
    is_mean_finite: bool,
}

impl<'a> ReduceElements<'a> {
    pub(super) fn new(
        buffers: ReduceBuffers<'a>,
        (lengths, precisions, chunks): (Vec<usize>, Vec<Precision>, Vec<Vec<PieceSpan>>),
        (weight, work): (f64, Option<CallWork>),
        mut compressor: Option<&'a mut Compressor>,
    ) -> Self {
        compressor.iter_mut().for_each(|compressor| compressor.begin(&lengths));
        let (is_finite, are_all_finite, is_mean_finite) = (true, true, true);
        let mut elements = Self {
            buffers,
            lengths,
            precisions,
            chunks,
            compressor,
            weight,
            work,
            is_finite,
            are_all_finite,
            is_mean_finite,
        };
        (0..elements.buffers.supplied_count()).for_each(|piece| elements.prepare(piece));
        elements
    }

    /// Supplies the next piece of an in-place reduce.
    pub(super) fn supply(&mut self, mut piece: Piece) -> Result<(), String> {
        let (index, found) = (self.buffers.supplied_count(), (*piece).as_mut().len());
        match &mut self.buffers {
            ReduceBuffers::InPlace(pieces) if self.lengths.get(index) == Some(&found) => pieces.push(piece),
            _ => return Err(format!("the call has no tensor {index} of {found} elements")),
        }
        self.prepare(index);
        Ok(())
    }

    fn prepare(&mut self, piece: usize) {
        if let Some(compressor) = self.compressor.as_mut().filter(|_| self.weight > 0.0 && self.is_finite) {
            self.is_finite =
                compressor.prepare(self.buffers.input(piece), Precision::at(&self.precisions, piece));
        }
    }

    /// Whether all pieces have been supplied.
    pub(super) fn is_complete(&self) -> bool {
        self.buffers.supplied_count() == self.lengths.len()
    }

    /// Whether the pieces of this chunk have been supplied.
    pub(super) fn is_chunk_supplied(&self, index: u32) -> bool {
        self.chunks[index as usize].last().is_none_or(|span| span.piece < self.buffers.supplied_count())
    }

    /// Returns the segments of a chunk and the parts of their encoding. `payload` is not used for f32,
    /// because such a chunk borrows the caller's buffers.
    pub(super) fn encode<'b>(
        &'b mut self,
        index: u32,
        payload: &'b mut Vec<u8>,
    ) -> (Vec<Segment>, Vec<&'b [u8]>) {
        let (spans, buffers) = (&self.chunks[index as usize], &mut self.buffers);
        let has_elements = self.weight > 0.0 && self.is_finite;
        if self.compressor.is_none() && self.precisions.is_empty() {
            // Members may split the same elements into different pieces, so an exact chunk is one segment.
            let elements = spans.iter().map(|span| span.range.len() as u32).sum();
            let (bytes, parts) =
                if has_elements { (4 * elements, buffers.bytes_of(spans)) } else { (0, Vec::new()) };
            let segment = Segment { elements, bytes, precision: Precision::Float32 };
            return (Vec::from_iter((elements > 0).then_some(segment)), parts);
        }
        let mut end = 0;
        let segment = |span: &PieceSpan| {
            let (start, precision) = (end, Precision::at(&self.precisions, span.piece));
            let (piece, elements) = (buffers.input(span.piece), span.range.len());
            match &mut self.compressor {
                _ if !has_elements => {}
                Some(compressor) => {
                    payload.truncate(start);
                    compressor.encode(span, piece, payload);
                    end = payload.len();
                }
                None => {
                    let codec = Codec::Native.for_precision(precision);
                    end += codec.bytes_max(elements as u64) as usize;
                    payload.resize(end.max(payload.len()), 0);
                    codec.encode_piece(&piece[span.range.clone()], 0, elements, &mut payload[start..end]);
                }
            }
            Segment { elements: elements as u32, bytes: (end - start) as u32, precision }
        };
        (spans.iter().map(segment).collect(), vec![&payload[..end]])
    }

    /// Decodes a chunk's mean into the output. `mean` is `None` if a contribution was not finite.
    pub(super) fn decode(&mut self, index: u32, mean: Option<&[u8]>, codec: Codec) -> Result<(), String> {
        let Some(mut bytes) = mean else {
            self.are_all_finite = false;
            return Ok(());
        };
        for span in &self.chunks[index as usize] {
            let (out, codec) =
                (self.buffers.output(span), codec.for_precision(Precision::at(&self.precisions, span.piece)));
            let split = bytes.split_at_checked(codec.bytes_max(out.len() as u64) as usize);
            let (encoded, rest) = split.ok_or_else(|| format!("the mean of chunk {index} is too short"))?;
            codec.decode(encoded, out).map_err(|error| error.to_string())?;
            self.is_mean_finite &= is_finite(out);
            bytes = rest;
        }
        Ok(())
    }

    /// Ends the call, and returns whether its mean is finite.
    pub(super) fn finish(mut self) -> bool {
        if !self.are_all_finite {
            // Which chunks have a mean depends on when they were sent, so discard all of them.
            self.chunks.iter().flatten().for_each(|span| self.buffers.output(span).fill(f32::NAN));
        }
        if let Some(compressor) = self.compressor {
            compressor.finish(self.are_all_finite && self.weight > 0.0);
        }
        self.are_all_finite && self.is_mean_finite
    }
}
