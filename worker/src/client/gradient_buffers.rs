//! Pools gradient buffers, which are sent over the network without copying.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::recycler::Recycler;

/// A buffer for a gradient of the whole model, with the variables concatenated in layout order.
#[derive(Debug)]
pub struct Gradient(Arc<AlignedFloats>);

impl Gradient {
    /// Allocates a zeroed buffer of `len` elements.
    pub(crate) fn new(len: usize) -> Self {
        Self(Arc::new(AlignedFloats::zeros(len)))
    }
}

impl Deref for Gradient {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        &self.0
    }
}

impl DerefMut for Gradient {
    fn deref_mut(&mut self) -> &mut [f32] {
        Arc::get_mut(&mut self.0).expect("a gradient that has not been pushed has one owner")
    }
}

/// A client's pool of gradient buffers. Two buffers alternate: the worker computes into one while the other
/// may still be in flight.
#[derive(Debug)]
pub(crate) struct GradientPool {
    /// The number of elements in each buffer, which is the model's parameter count.
    len: usize,
    /// The buffers of earlier pushes, which are reused once the transport has released them.
    recycler: Recycler<AlignedFloats>,
}

/// The maximum number of free buffers that the pool retains. Any others are deallocated.
const FREE_BUFFERS_MAX: usize = 4;

impl GradientPool {
    pub(crate) fn new(len: usize) -> Self {
        Self { len, recycler: Recycler::default() }
    }

    /// Returns a buffer that is no longer in use, or allocates a new one.
    pub(crate) fn take(&mut self) -> Gradient {
        self.recycler.take().map_or_else(|| Gradient::new(self.len), Gradient)
    }

    /// Shares a buffer with the transport. The pool reuses it after the transport has released it.
    pub(crate) fn lend(&mut self, gradient: Gradient) -> Arc<AlignedFloats> {
        self.recycler.recycle(Arc::clone(&gradient.0));
        self.recycler.trim_free(FREE_BUFFERS_MAX);
        gradient.0
    }
}
