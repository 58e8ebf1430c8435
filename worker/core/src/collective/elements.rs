//! Reads the chunks of a reduce from the caller's buffers, and writes their means back.
//!
//! `ReduceElements` encodes and decodes the chunks, using either separate or in-place `ReduceBuffers`. If any
//! chunk has no mean because a contribution was not finite, the whole output is filled with NaN and the
//! residual is unchanged.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use windlass_common::blob::bytes_of_floats;
use windlass_common::codec::{Codec, Planes, Precision};
use windlass_common::plan::Codecs;
use windlass_common::wire::{CallWork, Segment};

use super::chunking::PieceSpan;
use super::compressor::{Compressor, is_finite};
use crate::device::{DeviceFloats, Memory, planes_of};

/// One tensor of an in-place reduce. The call owns it.
pub enum Piece {
    /// The elements, which the call overwrites with their mean.
    Floats(Box<dyn Memory<f32>>),
    /// A tensor that a device encodes and decodes.
    Encoded {
        /// The tensor in the call's push codec.
        sent: Planes<Box<dyn Memory<u8>>>,
        /// Receives the mean in the pull codec. If the two codecs are the same, the mean may overwrite `sent` instead.
        mean: Option<Planes<Box<dyn Memory<u8>>>>,
    },
}

impl Piece {
    fn fits(&self, elements: usize, Codecs { push, pull }: Codecs) -> bool {
        let has_size = |planes: &Planes<Box<dyn Memory<u8>>>, codec: Codec| {
            codec.has_planes()
                && bytes_of(planes).map(<[u8]>::len) == codec.plane_ranges(0..elements).map(|own| own.len())
        };
        match self {
            Self::Floats(floats) => (**floats).as_ref().len() == elements,
            Self::Encoded { sent, mean } => {
                has_size(sent, push) && mean.as_ref().map_or(push == pull, |mean| has_size(mean, pull))
            }
        }
    }
}

impl fmt::Debug for Piece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if let Self::Floats(_) = self { "Floats" } else { "Encoded" })
    }
}

fn bytes_of(planes: &Planes<Box<dyn Memory<u8>>>) -> Planes<&[u8]> {
    planes.each_ref().map(|plane| (**plane).as_ref())
}

/// The input and output buffers of a reduce.
pub(super) enum ReduceBuffers<'a> {
    Separate {
        pieces: &'a [&'a [f32]],
        out: &'a mut [f32],
    },
    /// The pieces that have been supplied so far. A shard has the result of any chunk whose mean has overwritten it.
    InPlace(Vec<Piece>),
}

/// A tensor or its mean, as the caller stores it.
enum Stored<F, B> {
    Floats(F),
    Encoded(Planes<B>),
}

impl<'a> Stored<&'a [f32], &'a [u8]> {
    /// Returns these elements in a codec, if they are stored that way.
    fn as_encoded(&self, codec: Codec, elements: Range<usize>) -> Option<Planes<&'a [u8]>> {
        match *self {
            Self::Floats(floats) => (codec == Codec::F32).then(|| [&[], bytes_of_floats(&floats[elements])]),
            Self::Encoded(planes) => Some(planes_of(planes, codec, elements)),
        }
    }
}

impl ReduceBuffers<'_> {
    fn supplied_count(&self) -> usize {
        match self {
            Self::Separate { pieces, .. } => pieces.len(),
            Self::InPlace(pieces) => pieces.len(),
        }
    }

    fn input(&self, piece: usize) -> Stored<&[f32], &[u8]> {
        match self {
            Self::Separate { pieces, .. } => Stored::Floats(pieces[piece]),
            Self::InPlace(pieces) => match &pieces[piece] {
                Piece::Floats(floats) => Stored::Floats((**floats).as_ref()),
                Piece::Encoded { sent, .. } => Stored::Encoded(bytes_of(sent)),
            },
        }
    }

    /// The memory for the mean of a span's whole tensor.
    fn output(&mut self, span: &PieceSpan) -> Stored<&mut [f32], &mut [u8]> {
        match self {
            Self::Separate { out, .. } => Stored::Floats(&mut out[span.offset..]),
            Self::InPlace(pieces) => match &mut pieces[span.piece] {
                Piece::Floats(floats) => Stored::Floats((**floats).as_mut()),
                Piece::Encoded { sent, mean } => {
                    Stored::Encoded(mean.as_mut().unwrap_or(sent).each_mut().map(|plane| (**plane).as_mut()))
                }
            },
        }
    }

    fn output_in_place(&self, piece: usize) -> Option<Stored<&[f32], &[u8]>> {
        let Self::InPlace(pieces) = self else { return None };
        Some(match &pieces[piece] {
            Piece::Encoded { mean: Some(mean), .. } => Stored::Encoded(bytes_of(mean)),
            _ => self.input(piece),
        })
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
    codecs: Codecs,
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
        codecs: Codecs,
        (mut compressor, residual): (Option<&'a mut Compressor>, Option<Arc<dyn DeviceFloats>>),
    ) -> Self {
        if let Some(compressor) = &mut compressor {
            compressor.begin(&lengths, residual);
        }
        let (is_finite, are_all_finite, is_mean_finite) = (true, true, true);
        let mut elements = Self {
            buffers,
            lengths,
            precisions,
            codecs,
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

    fn codecs_of(&self, piece: usize) -> Codecs {
        let precision = Precision::at(&self.precisions, piece);
        Codecs {
            push: self.codecs.push.for_precision(precision),
            pull: self.codecs.pull.for_precision(precision),
        }
    }

    /// Supplies the next piece of an in-place reduce.
    pub(super) fn supply(&mut self, piece: Piece) -> Result<(), String> {
        let index = self.buffers.supplied_count();
        let fits =
            self.lengths.get(index).is_some_and(|&elements| piece.fits(elements, self.codecs_of(index)));
        match &mut self.buffers {
            ReduceBuffers::InPlace(pieces) if fits => pieces.push(piece),
            _ => return Err(format!("the call has no tensor {index} of that size")),
        }
        self.prepare(index);
        Ok(())
    }

    fn prepare(&mut self, piece: usize) {
        let codec = self.codecs_of(piece).push;
        let Some(compressor) = self.compressor.as_mut().filter(|_| self.weight > 0.0 && self.is_finite)
        else {
            return;
        };
        self.is_finite = match self.buffers.input(piece) {
            Stored::Floats(floats) => compressor.prepare(floats, Precision::at(&self.precisions, piece)),
            Stored::Encoded(planes) => {
                compressor.skip();
                // Only a residual has to be kept from what is not finite. Otherwise the mean shows it.
                !codec.is_biased() || codec.are_finite(planes)
            }
        };
    }

    /// Whether all pieces have been supplied.
    pub(super) fn is_complete(&self) -> bool {
        self.buffers.supplied_count() == self.lengths.len()
    }

    /// Whether the pieces of this chunk have been supplied.
    pub(super) fn is_chunk_supplied(&self, index: u32) -> bool {
        self.chunks[index as usize].last().is_none_or(|span| span.piece < self.buffers.supplied_count())
    }

    /// Returns the segments of a chunk and the parts of their encoding. `payload` is used only for tensors that the caller
    /// does not store as they are sent.
    pub(super) fn encode<'b>(
        &'b mut self,
        index: u32,
        payload: &'b mut Vec<u8>,
    ) -> (Vec<Segment>, Vec<&'b [u8]>) {
        let (spans, has_elements) = (&self.chunks[index as usize], self.weight > 0.0 && self.is_finite);
        let mut encoded_ends = Vec::new();
        payload.clear();
        for span in spans.iter().filter(|_| has_elements) {
            let codec = self.codecs_of(span.piece).push;
            let (Stored::Floats(piece), false) = (self.buffers.input(span.piece), codec == Codec::F32) else {
                continue;
            };
            if let Some(compressor) = &mut self.compressor {
                compressor.encode(span, piece, payload);
            } else {
                let (start, elements) = (payload.len(), span.range.len());
                payload.resize(start + codec.bytes_max(elements as u64) as usize, 0);
                codec.encode_piece(&piece[span.range.clone()], 0, elements, &mut payload[start..]);
            }
            encoded_ends.push(payload.len());
        }
        let (mut segments, mut parts, mut start, mut ends) =
            (Vec::new(), Vec::new(), 0, encoded_ends.into_iter());
        for span in spans {
            let stored = || {
                self.buffers.input(span.piece).as_encoded(self.codecs_of(span.piece).push, span.range.clone())
            };
            let planes =
                if has_elements { stored() } else { Some(Default::default()) }.unwrap_or_else(|| {
                    let end = ends.next().expect("every other span has been encoded");
                    [&[], &payload[std::mem::replace(&mut start, end)..end]]
                });
            let (elements, bytes) = (span.range.len() as u32, (planes[0].len() + planes[1].len()) as u32);
            parts.extend(planes.into_iter().filter(|plane| !plane.is_empty()));
            match segments.last_mut() {
                // Members may split the same elements into different pieces, so an exact chunk is one segment.
                Some(Segment { elements: all, bytes: size, .. })
                    if self.compressor.is_none() && self.precisions.is_empty() =>
                {
                    (*all, *size) = (*all + elements, *size + bytes);
                }
                _ => segments.push(Segment {
                    elements,
                    bytes,
                    precision: Precision::at(&self.precisions, span.piece),
                }),
            }
        }
        (segments, parts)
    }

    /// Returns the caller's memory for a chunk's mean, if that is stored as it is sent.
    pub(super) fn target(&self, index: u32) -> Option<Vec<&[u8]>> {
        let stored = |span: &PieceSpan| {
            self.buffers
                .output_in_place(span.piece)?
                .as_encoded(self.codecs_of(span.piece).pull, span.range.clone())
        };
        Some(self.chunks[index as usize].iter().map(stored).collect::<Option<Vec<_>>>()?.into_flattened())
    }

    /// Stores a chunk's mean in the output. `mean` is `None` if a contribution was not finite.
    pub(super) fn decode(&mut self, index: u32, mean: Option<&[u8]>) -> Result<(), String> {
        let Some(mut bytes) = mean else {
            self.are_all_finite = false;
            return Ok(());
        };
        for span in &self.chunks[index as usize] {
            let (codec, elements) = (self.codecs_of(span.piece).pull, span.range.clone());
            let encoded = bytes.split_off(..codec.bytes_max(elements.len() as u64) as usize);
            let encoded = encoded.ok_or_else(|| format!("the mean of chunk {index} is too short"))?;
            self.is_mean_finite &= match self.buffers.output(span) {
                Stored::Floats(out) => {
                    codec.decode(encoded, &mut out[elements.clone()]).map_err(|error| error.to_string())?;
                    is_finite(&out[elements])
                }
                Stored::Encoded(out) => {
                    let planes = codec.split_planes(encoded, elements.len());
                    for ((out, range), plane) in out.into_iter().zip(codec.plane_ranges(elements)).zip(planes)
                    {
                        out[range].copy_from_slice(plane);
                    }
                    codec.are_finite(planes)
                }
            };
        }
        Ok(())
    }

    /// Ends the call, and returns whether its mean is finite.
    pub(super) fn finish(mut self) -> bool {
        // Which chunks have a mean depends on when they were sent, so discard all of them.
        for span in self.chunks.iter().flatten().filter(|_| !self.are_all_finite) {
            match self.buffers.output(span) {
                Stored::Floats(out) => out[span.range.clone()].fill(f32::NAN),
                // With all bits set, a number or a scale is NaN in every codec.
                Stored::Encoded(planes) if span.range.start == 0 => {
                    planes.into_iter().for_each(|out| out.fill(0xff))
                }
                Stored::Encoded(_) => {}
            }
        }
        if let Some(compressor) = self.compressor {
            compressor.finish(self.are_all_finite && self.weight > 0.0);
        }
        self.are_all_finite && self.is_mean_finite
    }
}
