//! Lends buffers for gradients, whose bytes go to the wire without being copied.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::recycler::Recycler;

/// A gradient of the whole model, or the buffer for one: the variables end to end, as the layout says.
#[derive(Debug)]
pub struct Gradient(Arc<AlignedFloats>);

impl Gradient {
    /// A new buffer for this many values, all zero.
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

/// The buffers of one client. Two are in turn: one is computed into while the other may still be on its way.
#[derive(Debug)]
pub(crate) struct GradientPool {
    len: usize,
    recycler: Recycler<AlignedFloats>,
}

/// Free buffers that are kept; beyond that, memory is given back.
const FREE_BUFFERS_MAX: usize = 4;

impl GradientPool {
    pub(crate) fn new(len: usize) -> Self {
        Self { len, recycler: Recycler::default() }
    }

    /// A buffer that nobody reads any more, or a new one.
    pub(crate) fn take(&mut self) -> Gradient {
        self.recycler.take().map_or_else(|| Gradient::new(self.len), Gradient)
    }

    /// Notes that the buffer goes to the wire, so that it is used again once it has come back.
    pub(crate) fn lend(&mut self, gradient: Gradient) -> Arc<AlignedFloats> {
        self.recycler.recycle(Arc::clone(&gradient.0));
        self.recycler.trim_free(FREE_BUFFERS_MAX);
        gradient.0
    }
}
