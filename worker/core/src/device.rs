//! Describes tensors that a device, such as a GPU, encodes and decodes in place of this process.
//!
//! The device runs the loops over the elements. When a residual counts, and where each byte goes, is decided here.

use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use windlass_common::codec::{Codec, Planes};

/// A buffer of the caller that a request owns while it runs.
pub trait Memory<T>: AsRef<[T]> + AsMut<[T]> + Send {}

impl<T, M: AsRef<[T]> + AsMut<[T]> + Send> Memory<T> for M {}

/// Parts of a flat buffer that are on a device, and never change.
pub trait DeviceFloats: Any + Debug + Send + Sync {
    /// Overwrites those parts of the buffer.
    fn download(&self, flat: &mut [f32]);
}

/// What a device has to add to the next tensors that it encodes.
#[derive(Debug)]
pub enum CarriedResidual {
    /// Nothing.
    None,
    /// The residual that the device has computed for an earlier push.
    OnDevice(Arc<dyn DeviceFloats>),
    /// A flat residual that the device has to upload.
    OnHost(Vec<f32>),
}

/// The encoding of these elements of a tensor.
pub fn planes_of(tensor: Planes<&[u8]>, codec: Codec, elements: Range<usize>) -> Planes<&[u8]> {
    let [scales, codes] = codec.plane_ranges(elements);
    [&tensor[0][scales], &tensor[1][codes]]
}
