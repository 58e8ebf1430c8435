//! The two forms in which a server passes a gradient to a shard: plain floats or an encoded payload.

use std::sync::Arc;

use windlass_common::wire::{Codec, PayloadSlice};
use windlass_ps_core::store::{GradientSource, LazyGradient, PushedGradient};

/// The gradient of a push.
#[derive(Clone, Debug)]
pub enum PushContents {
    /// The gradient's elements, with all slices concatenated.
    Floats(Vec<f32>),
    /// The encoded slices.
    Encoded(Arc<LazyGradient<Vec<u8>>>),
}

impl PushContents {
    /// Wraps a payload as its worker encoded it.
    pub(super) fn encoded(codec: Codec, parts: &[PayloadSlice], payload: Vec<u8>) -> Self {
        let mut end = 0;
        let ranges = parts.iter().map(|part| {
            end += part.elements as usize;
            end - part.elements as usize..end
        });
        let undecoded = LazyGradient::new(codec, ranges.collect(), payload);
        Self::Encoded(Arc::new(undecoded.expect("a payload that a worker encoded is valid")))
    }
}

impl PushedGradient for PushContents {
    fn floats(&self) -> &[f32] {
        match self {
            Self::Floats(floats) => floats,
            Self::Encoded(_) => panic!("a gradient that is read only once must not be decoded as a whole"),
        }
    }

    fn count(&self) -> usize {
        match self {
            Self::Floats(floats) => floats.len(),
            Self::Encoded(undecoded) => undecoded.element_count(),
        }
    }

    fn source(&self) -> Option<&dyn GradientSource> {
        match self {
            Self::Floats(_) => None,
            Self::Encoded(undecoded) => Some(&**undecoded),
        }
    }
}
