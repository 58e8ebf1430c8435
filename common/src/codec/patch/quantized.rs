//! Encodes patches that hold every parameter's difference from the reference, quantized to int4.
//!
//! Fifteen levels are too coarse for parameters, but enough for their changes. The error that remains after a
//! patch is at most 1/14 of the block's largest difference.

use crate::codec::error::CodecError;
use crate::codec::int4;

/// The number of parameters that share one quantization scale.
const BLOCK: usize = crate::placement::BLOCK as usize;
/// The encoded size of a full block: a scale, plus four bits per element.
const BLOCK_BYTES: usize = size_of::<f32>() + BLOCK / 2;

pub(super) fn write(values: &[f32], reference: &mut [f32], out: &mut Vec<u8>) {
    let (mut distances, mut residual) = ([0.0; BLOCK], [0.0; BLOCK]);
    for (values, reference) in values.chunks(BLOCK).zip(reference.chunks_mut(BLOCK)) {
        for ((distance, value), reference) in distances.iter_mut().zip(values).zip(&*reference) {
            *distance = value - reference;
        }
        let (first, len) = (out.len(), values.len());
        int4::encode_with_residual(&distances[..len], &mut residual[..len], out);
        // Update the reference with the same code as a worker, so that both round identically.
        apply(&out[first..], reference).expect("a freshly encoded patch is valid");
    }
}

pub(super) fn check(bytes: &[u8], values: usize) -> Result<(), CodecError> {
    let lengths = (0..values).step_by(BLOCK).map(|start| (values - start).min(BLOCK));
    bytes.chunks(BLOCK_BYTES).zip(lengths).try_for_each(|(bytes, len)| int4::check(bytes, len))
}

pub(super) fn apply(bytes: &[u8], slice: &mut [f32]) -> Result<(), CodecError> {
    let mut distances = [0.0; BLOCK];
    for (bytes, block) in bytes.chunks(BLOCK_BYTES).zip(slice.chunks_mut(BLOCK)) {
        int4::decode(bytes, &mut distances[..block.len()])?;
        block.iter_mut().zip(&distances).for_each(|(value, distance)| *value += distance);
    }
    Ok(())
}
