//! Records a shard's part of a checkpoint as raw bits, for exact comparison.

use windlass_common::ids::Lineage;
use windlass_ps_core::shard::{ShardImage, ShardState};

use crate::tables::TableContents;

/// A shard's part of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedImage {
    /// The checkpoint: the lineage in which it was taken, and its number.
    pub checkpoint: (Lineage, u64),
    /// The shard's state other than its parameters.
    pub state: ShardState,
    /// The bit patterns of the shard's parameters, in slice order.
    pub parameter_bits: Vec<u32>,
    /// The bit patterns of each optimizer state vector.
    pub optimizer_state_bits: Vec<Vec<u32>>,
    /// The bit patterns of the reference parameters. Empty unless pulls are sent as patches.
    pub reference_bits: Vec<u32>,
    /// The number of optimizer updates applied to each slice.
    pub update_counts: Vec<u64>,
    /// The shard's part of each embedding table.
    pub tables: Vec<TableContents>,
}

impl RecordedImage {
    pub(crate) fn from_image(checkpoint: (Lineage, u64), image: &ShardImage) -> Self {
        let bits = |floats: &[f32]| floats.iter().map(|x| x.to_bits()).collect::<Vec<u32>>();
        let vectors = image.slices.iter().map(|s| s.optimizer_state.vectors.len()).max().unwrap_or(0);
        let vector =
            |n: usize| image.slices.iter().flat_map(|s| bits(&s.optimizer_state.vectors[n])).collect();
        Self {
            checkpoint,
            state: image.state.clone(),
            parameter_bits: image.slices.iter().flat_map(|s| bits(&s.parameters)).collect(),
            optimizer_state_bits: (0..vectors).map(vector).collect(),
            reference_bits: image.slices.iter().flat_map(|s| &s.reference).flat_map(|r| bits(r)).collect(),
            update_counts: image.slices.iter().map(|s| s.optimizer_state.updates).collect(),
            tables: TableContents::from_tables(&image.tables),
        }
    }
}
