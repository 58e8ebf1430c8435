//! Holds the examples of a batch in reusable memory.

use windlass_models::{Batch, normalize_pixels};

/// A reusable buffer for a batch's features and labels, stored contiguously. The features are bytes if the
/// dataset stores bytes, and floats otherwise.
#[derive(Clone, Debug, Default)]
pub struct BatchBuffer {
    /// The features as row-major 8-bit pixels. Empty if `floats` holds them.
    pub(super) bytes: Vec<u8>,
    /// The features as row-major floats. Empty if `bytes` holds them.
    pub(super) floats: Vec<f32>,
    pub(super) labels: Vec<u32>,
}

impl BatchBuffer {
    /// Removes all examples and keeps the memory.
    pub(super) fn clear(&mut self) -> &mut Self {
        self.bytes.clear();
        self.floats.clear();
        self.labels.clear();
        self
    }

    /// The features as floats. Bytes are converted, and stay floats from then on.
    pub(super) fn as_floats(&mut self) -> &mut [f32] {
        if !self.bytes.is_empty() {
            self.floats.resize(self.bytes.len(), 0.0);
            normalize_pixels(&self.bytes, &mut self.floats);
            self.bytes.clear();
        }
        &mut self.floats
    }

    /// Borrows the examples as a `Batch` for a model.
    pub fn batch(&self) -> Batch<'_> {
        match self.bytes.is_empty() {
            true => Batch::new(&self.floats, &self.labels),
            false => Batch::of_bytes(&self.bytes, &self.labels),
        }
    }
}
