//! Lets a shard sum a chunk's elements where they have arrived, such as in shared memory.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use windlass_common::wire::{Chunk, Codec};

/// The elements of a chunk, in memory that the shard returns by dropping them.
#[derive(Clone)]
pub struct LentElements(Arc<dyn AsRef<[f32]> + Send + Sync>);

impl LentElements {
    /// Whether a chunk's payload consists only of f32 elements that are summed, so that it can be lent.
    pub fn suit(chunk: &Chunk) -> bool {
        chunk.call.operation.summable_elements().is_some()
            && chunk.call.operation.half_sum().is_none()
            && chunk.note_bytes() == 0
            && chunk.is_f32(Codec::Native)
    }

    /// Wraps the owner of the elements.
    pub fn new(owner: impl AsRef<[f32]> + Send + Sync + 'static) -> Self {
        Self(Arc::new(owner))
    }
}

impl Deref for LentElements {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        (*self.0).as_ref()
    }
}

impl fmt::Debug for LentElements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LentElements({})", self.len())
    }
}
