//! Writes patches that hold the distance of every value from the reference, in int4.
//!
//! Fifteen steps are too few for values, and enough for how they change. Each patch leaves at most a fourteenth of a
//! block's largest distance.

use crate::codec::error::CodecError;
use crate::codec::int4;

const BLOCK: usize = crate::placement::BLOCK as usize;
/// A scale, and half a byte for each value.
const BLOCK_BYTES: usize = size_of::<f32>() + BLOCK / 2;

pub(super) fn write(values: &[f32], reference: &mut [f32], out: &mut Vec<u8>) {
    let (mut distances, mut residual) = ([0.0; BLOCK], [0.0; BLOCK]);
    for (values, reference) in values.chunks(BLOCK).zip(reference.chunks_mut(BLOCK)) {
        for ((distance, value), reference) in distances.iter_mut().zip(values).zip(&*reference) {
            *distance = value - reference;
        }
        let (first, len) = (out.len(), values.len());
        int4::encode_with_residual(&distances[..len], &mut residual[..len], out);
        // As a worker does it, so that both round alike.
        apply(&out[first..], reference).expect("what was just written can be read");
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
