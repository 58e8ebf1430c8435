//! Keeps the reference that workers have when values are sent as patches, and the last patches to it.
//!
//! All workers share one reference. Each version brings it nearer to the values by one patch, whether anybody
//! asks for that version or not, so that it follows from the values alone. A worker that has the reference of
//! some versions ago is sent the patches since then. A worker that has none, or is too far behind, is sent
//! the whole reference. After a restore every worker asks for all, since its lineage has changed.
//!
//! The reference is state: it is part of checkpoints, of what a standby is given and of its digest. The
//! patches are part of none of these. Workers compute on the reference. So the values that a push was
//! computed on are the reference of their version: the bases of fedasync and of delay compensation, and in
//! sync the values of the step before. Updates, observers, evaluation and results use the values themselves.
//!
//! A patch chooses its values per block and not per variable. A block lies in one slice whatever the number
//! of shards, and one pass is enough.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use windlass_common::codec::Patch;
use windlass_common::ids::Version;
use windlass_common::recycler::Recycler;
use windlass_common::wire::PayloadSlice;

use super::{EncodedBytes, SharedSlice, Snapshot, SnapshotSlice, take_or_allocate};

/// Most patches that are kept. Together they always have fewer bytes than the reference.
pub const PATCHES_MAX: usize = 64;

/// Values that are copied at a time when the reference is written apart: whole blocks that fit into the
/// nearest cache.
const COPY_CHUNK_ELEMENTS: usize = 4096;

/// What workers are sent of a shard, and how it follows the values.
#[derive(Debug)]
pub(super) struct Reference {
    patch: Patch,
    parts: Vec<PayloadSlice>,
    slices: Vec<SharedSlice>,
    /// For each slice, buffers that may still be read.
    spares: Vec<Recycler<Vec<f32>>>,
    /// The last patches, up to that of the newest version. Each has all slices, end to end.
    patches: VecDeque<EncodedBytes>,
    patches_max: usize,
    /// Memory of patches that are no longer kept.
    spare_patches: Recycler<Vec<u8>>,
}

impl Reference {
    /// Begins with this reference, without patches that lead to it.
    pub(super) fn new(patch: Patch, parts: Vec<PayloadSlice>, slices: Vec<SharedSlice>) -> Self {
        let values: u64 = parts.iter().map(|part| part.elements).sum();
        let patch_bytes: u64 = parts.iter().map(|part| patch.bytes(part.elements)).sum();
        let break_even_count = (4 * values).saturating_sub(1) / patch_bytes.max(1);
        let patches_max = usize::try_from(break_even_count).unwrap_or(usize::MAX).min(PATCHES_MAX);
        let spares = slices.iter().map(|_| Recycler::default()).collect();
        let (patches, spare_patches) = (VecDeque::new(), Recycler::default());
        Self { patch, parts, slices, spares, patches, patches_max, spare_patches }
    }

    /// Sets memory aside, so that the first checkpoint is as fast as the others.
    pub(super) fn preallocate(&mut self) {
        for (spares, slice) in self.spares.iter_mut().zip(&self.slices) {
            // Not zeros: the system maps memory of zeros only when it is first written.
            spares.recycle(Arc::new(vec![f32::NAN; slice.len()]));
        }
    }

    /// Follows the values of the next version. The reference changes in place, unless something refers to it
    /// as it was.
    pub(super) fn advance<'a>(&mut self, values: impl Iterator<Item = &'a SharedSlice>, spares_max: usize) {
        let mut encoded_patch = self.take_patch_buffer();
        let bytes = Arc::get_mut(&mut encoded_patch).expect("nobody reads it");
        for ((values, reference), spares) in values.zip(&mut self.slices).zip(&mut self.spares) {
            if let Some(reference) = Arc::get_mut(reference) {
                self.patch.write(values, reference, bytes);
                continue;
            }
            let mut next = take_or_allocate(spares, values.len());
            let next_buffer = Arc::get_mut(&mut next).expect("a spare buffer has no readers");
            let pieces = values
                .chunks(COPY_CHUNK_ELEMENTS)
                .zip(reference.chunks(COPY_CHUNK_ELEMENTS))
                .zip(next_buffer.chunks_mut(COPY_CHUNK_ELEMENTS));
            for ((values, before), reference) in pieces {
                reference.copy_from_slice(before);
                self.patch.write(values, reference, bytes);
            }
            spares.recycle(std::mem::replace(reference, next));
            spares.trim_free(spares_max);
        }
        self.patches.push_back(encoded_patch);
        while self.patches.len() > self.patches_max {
            self.patches.pop_front().into_iter().for_each(|patch| self.spare_patches.recycle(patch));
        }
    }

    /// Empty memory for a patch.
    fn take_patch_buffer(&mut self) -> EncodedBytes {
        let mut buffer = self.spare_patches.take().unwrap_or_default();
        // A patch that is still being sent is freed when it has arrived.
        self.spare_patches.trim_free(1);
        if let Some(bytes) = Arc::get_mut(&mut buffer) {
            bytes.clear();
        }
        buffer
    }

    /// The kind of its patches.
    pub(super) fn patch(&self) -> Patch {
        self.patch
    }

    /// The whole reference, in order.
    pub(super) fn slices(&self) -> &[SharedSlice] {
        &self.slices
    }

    /// Bytes of the reference and of the patches that are kept.
    pub(super) fn bytes(&self) -> u64 {
        let values: u64 = self.slices.iter().map(|slice| 4 * slice.len() as u64).sum();
        values + self.patches.iter().map(|patch| patch.len() as u64).sum::<u64>()
    }

    /// What can be sent of it now.
    pub(super) fn snapshot(&self) -> ReferenceSnapshot {
        let mut end = 0;
        let places = self.parts.iter().map(|part| {
            let start = end;
            end += self.patch.bytes(part.elements) as usize;
            start..end
        });
        ReferenceSnapshot {
            slices: self.slices.as_slice().into(),
            patch_ranges: places.collect(),
            patches: self.patches.iter().cloned().collect(),
        }
    }
}

/// A reference at one version, and the patches that lead to it.
#[derive(Clone, Debug)]
pub(super) struct ReferenceSnapshot {
    slices: Arc<[SharedSlice]>,
    /// Where the bytes of each slice are in a patch.
    patch_ranges: Arc<[Range<usize>]>,
    patches: Arc<[EncodedBytes]>,
}

impl ReferenceSnapshot {
    /// The patches that lead here from the version `behind` versions ago, if they are all there.
    fn patches_since(&self, behind: u64) -> Option<&[EncodedBytes]> {
        let first = self.patches.len().checked_sub(usize::try_from(behind).ok()?)?;
        Some(&self.patches[first..])
    }
}

/// What a worker is sent of one slice.
#[derive(Clone, Debug)]
pub enum PulledSlice<'a> {
    /// The whole slice.
    Whole(SharedSlice),
    /// These bytes of each patch, to be applied one after the other to the version that the worker has.
    Patches(&'a [EncodedBytes], Range<usize>),
}

impl Snapshot {
    /// What a worker is sent of these values if they go as patches: of the slices asked for those that have
    /// changed since the version that it has. An empty request asks for all.
    pub fn pulled_slices_since<'a>(
        &'a self,
        have: Option<Version>,
        requested: &'a [u32],
    ) -> impl Iterator<Item = (PayloadSlice, PulledSlice<'a>)> + 'a {
        let behind = have.and_then(|have| self.version.0.checked_sub(have.0));
        let patches =
            behind.zip(self.reference.as_ref()).and_then(|(behind, sent)| sent.patches_since(behind));
        self.slices_since(have, requested).map(move |(index, slice)| {
            let sent = match (&self.reference, patches) {
                (Some(sent), Some(patches)) => {
                    PulledSlice::Patches(patches, sent.patch_ranges[index].clone())
                }
                (Some(sent), None) => PulledSlice::Whole(sent.slices[index].clone()),
                (None, _) => PulledSlice::Whole(slice.parameters.clone()),
            };
            (slice.part, sent)
        })
    }

    /// The values that a worker computes on when it was sent this snapshot: the reference if values go as
    /// patches, and otherwise the values before they were encoded. They can be sent again, as a whole.
    #[must_use]
    pub fn as_pulled(self) -> Self {
        match &self.reference {
            Some(sent) => self.with_parameters(sent.slices.iter()),
            None => self,
        }
    }

    /// The values alone, for readers that are no workers. What workers are sent is not kept with them.
    #[must_use]
    pub fn parameters_only(self) -> Self {
        self.with_parameters(self.parameters())
    }

    /// These values at this version.
    fn with_parameters<'a>(&self, values: impl Iterator<Item = &'a SharedSlice>) -> Self {
        let slices = self.slices.iter().zip(values).map(|(slice, values)| SnapshotSlice {
            parameters: values.clone(),
            encoded: Arc::default(),
            ..*slice
        });
        Self { slices: slices.collect(), reference: None, ..self.clone() }
    }
}

#[cfg(test)]
mod tests;
