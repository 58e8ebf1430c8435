//! Encodes the gradients of reduces, with error feedback if the codec is biased (Karimireddy et al. 2019).
//!
//! A `Compressor` carries the residual from one call to the next. It commits a new residual only when a call
//! finishes and its gradient has contributed to the mean, so a chunk that is resent has identical bytes.

use std::sync::Arc;

use windlass_common::blob::bytes_of_floats;
use windlass_common::codec::{Codec, CodecScratch, Precision, PreparedCodec, Rounding};
use windlass_common::ids::WorkerId;
use windlass_common::rng::RngPurpose;

use super::chunking::PieceSpan;
use crate::device::{CarriedResidual, DeviceFloats};

/// The codec state of one worker's gradient reduces.
#[derive(Clone, Debug, Default)]
pub struct Compressor {
    codec: Codec,
    /// The run's seed, used for stochastic rounding.
    seed: u64,
    worker: WorkerId,
    /// The number of gradients applied so far, which keys the random numbers for stochastic rounding.
    calls: u64,
    /// The lengths of the tensors that the residual belongs to.
    lengths: Vec<usize>,
    /// The accumulated compression error of each element, which is added to the next gradient.
    residual: Vec<f32>,
    /// Takes the place of `residual` if a device has encoded the latest gradient.
    on_device: Option<Arc<dyn DeviceFloats>>,
    /// Takes the place of `next_residual` if a device encodes the current one.
    next_on_device: Option<Arc<dyn DeviceFloats>>,
    /// The tensor lengths of the call in progress. For that call, `corrected_gradient` is the gradient plus
    /// the residual, and `next_residual` is the new residual.
    next_lengths: Vec<usize>,
    /// The current call's gradient plus the residual, with all tensors concatenated.
    corrected_gradient: Vec<f32>,
    /// The current call's compression error, which replaces `residual` if the gradient is applied.
    next_residual: Vec<f32>,
    /// Whether the residual matches the tensor lengths of the call in progress.
    has_residual: bool,
    /// The codec state for each tensor that the current call has prepared so far.
    prepared_codecs: Vec<PreparedCodec>,
    scratch: CodecScratch,
}

impl Compressor {
    /// Creates the compressor of a worker that has not sent a gradient yet.
    pub fn new(codec: Codec, seed: u64, worker: WorkerId) -> Self {
        Self { codec, seed, worker, ..Self::default() }
    }

    /// Serializes all state that later calls depend on. The result is empty if the codec is stateless.
    ///
    /// The layout is the number of calls, the number of tensors and their lengths as u64, followed by the
    /// residual as f32.
    pub fn save(&self) -> Vec<u8> {
        if !self.codec.is_biased() && self.codec != (Codec::Int8 { rounding: Rounding::Stochastic }) {
            return Vec::new();
        }
        let lengths = self.lengths.iter().map(|&len| len as u64);
        let numbers = [self.calls, self.lengths.len() as u64].into_iter().chain(lengths);
        let mut bytes = Vec::from_iter(numbers.flat_map(u64::to_le_bytes));
        bytes.extend_from_slice(bytes_of_floats(self.downloaded().as_ref().unwrap_or(&self.residual)));
        bytes
    }

    /// Restores a state returned by [`save`](Self::save). Empty input resets the state.
    ///
    /// # Errors
    /// If the bytes are not a saved state. The compressor is then unchanged.
    pub fn restore(&mut self, bytes: &[u8]) -> Result<(), String> {
        let parsed = if bytes.is_empty() { Some(Default::default()) } else { parse_saved_state(bytes) };
        (self.calls, self.lengths, self.residual) = parsed.ok_or("these bytes are not saved residuals")?;
        self.on_device = None;
        Ok(())
    }

    /// Returns what a device has to add to the next gradients, which have these lengths.
    pub fn carried_residual(&self, lengths: &[usize]) -> CarriedResidual {
        match &self.on_device {
            _ if self.lengths != lengths => CarriedResidual::None,
            Some(residual) => CarriedResidual::OnDevice(Arc::clone(residual)),
            None => CarriedResidual::OnHost(self.residual.clone()),
        }
    }

    fn downloaded(&self) -> Option<Vec<f32>> {
        let (on_device, mut residual) = (self.on_device.as_ref()?, vec![0.0; self.lengths.iter().sum()]);
        on_device.download(&mut residual);
        Some(residual)
    }

    /// Begins a call with tensors of these lengths. A device that encodes all of them passes their new residual.
    pub(super) fn begin(&mut self, lengths: &[usize], on_device: Option<Arc<dyn DeviceFloats>>) {
        (self.next_lengths, self.has_residual) = (lengths.to_vec(), self.lengths == lengths);
        self.prepared_codecs.clear();
        self.next_on_device = on_device;
        if self.next_on_device.is_some() {
            self.next_residual = Vec::new();
        } else if self.codec.is_biased() {
            if let Some(residual) = self.downloaded() {
                (self.residual, self.on_device) = (residual, None);
            }
            let total = lengths.iter().sum();
            self.corrected_gradient.clear();
            self.corrected_gradient.reserve_exact(total);
            self.next_residual.resize(total, 0.0);
        }
    }

    /// Prepares the encoding of the call's next tensor. Returns whether it is finite.
    pub(super) fn prepare(&mut self, piece: &[f32], precision: Precision) -> bool {
        let mut tensor = piece;
        if self.codec.is_biased() {
            let start = self.corrected_gradient.len();
            match self.has_residual {
                true => self.corrected_gradient.extend(
                    tensor
                        .iter()
                        .zip(&self.residual[start..])
                        .map(|(gradient, residual)| gradient + residual),
                ),
                false => self.corrected_gradient.extend_from_slice(tensor),
            }
            tensor = &self.corrected_gradient[start..];
        }
        if !is_finite(tensor) {
            return false;
        }
        let variable = self.prepared_codecs.len() as u32;
        let purpose = RngPurpose::PushRounding { source: self.worker.0, variable, step: self.calls };
        self.prepared_codecs.push(match tensor {
            [] => PreparedCodec::F32,
            _ => self.codec.for_precision(precision).prepare(tensor, self.seed, purpose, &mut self.scratch),
        });
        true
    }

    /// Passes over the call's next tensor, which a device has encoded.
    pub(super) fn skip(&mut self) {
        self.prepared_codecs.push(PreparedCodec::F32);
    }

    /// Appends the encoding of a span of a prepared tensor. Encoding it again gives the same bytes.
    pub(super) fn encode(&mut self, span: &PieceSpan, piece: &[f32], payload: &mut Vec<u8>) {
        let (chosen, start) = (self.prepared_codecs[span.piece], span.range.start as u64);
        if self.codec.is_biased() {
            let residual = &mut self.next_residual[span.flat_range()];
            chosen.encode_with_residual(
                start,
                &self.corrected_gradient[span.flat_range()],
                residual,
                payload,
            );
        } else {
            chosen.encode(start, &piece[span.range.clone()], payload);
        }
    }

    /// Ends a call. The state changes only if the gradient contributed to the mean.
    pub(super) fn finish(&mut self, was_applied: bool) {
        let on_device = self.next_on_device.take();
        if !was_applied {
            return;
        }
        self.calls += 1;
        if self.codec.is_biased() {
            std::mem::swap(&mut self.residual, &mut self.next_residual);
            std::mem::swap(&mut self.lengths, &mut self.next_lengths);
            self.on_device = on_device;
        }
    }
}

/// Whether no element is NaN or infinite.
pub(super) fn is_finite(elements: &[f32]) -> bool {
    // Without an early exit the loop is vectorized.
    elements.iter().fold(true, |is_finite, element| is_finite & element.is_finite())
}

fn parse_saved_state(bytes: &[u8]) -> Option<(u64, Vec<usize>, Vec<f32>)> {
    let (calls, rest) = bytes.split_first_chunk()?;
    let (tensors, rest) = rest.split_first_chunk()?;
    let (lengths, rest) = rest.split_at_checked((u64::from_le_bytes(*tensors) as usize).checked_mul(8)?)?;
    let lengths = Vec::from_iter(lengths.as_chunks().0.iter().map(|len| u64::from_le_bytes(*len) as usize));
    let elements = lengths.iter().try_fold(0_usize, |sum, &len| sum.checked_add(len))?;
    let residual = rest.as_chunks().0.iter().map(|element| f32::from_le_bytes(*element));
    (elements.checked_mul(4)? == rest.len())
        .then(|| (u64::from_le_bytes(*calls), lengths, residual.collect()))
}
