//! Maintains the reference, the parameters that all workers share when pulls are sent as sparse patches.
//!
//! Each version moves the `Reference` closer to the true parameters by one patch, whether or not the version
//! is pulled, so the reference depends only on the parameter history. A worker that is a few versions behind
//! receives the patches that it missed. A worker that has no reference, or is too far behind, receives the
//! whole reference. After a restore, every worker requests the whole reference because the lineage has
//! changed.
//!
//! The reference is part of checkpoints, of the state sent to a standby, and of its digest. The patches are
//! not. Workers compute on the reference, so the base of a push is the reference at its version. This applies
//! to the bases of fedasync and delay compensation, and to the previous step's parameters in sync mode.
//! Updates, observers, evaluation and results use the true parameters.
//!
//! A patch selects elements per block rather than per variable. A block lies within one slice for any number
//! of shards, and a single pass is enough.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use windlass_common::codec::Patch;
use windlass_common::ids::Version;
use windlass_common::recycler::Recycler;
use windlass_common::wire::PayloadSlice;

use super::{EncodedBytes, SharedSlice, Snapshot, SnapshotSlice, take_or_allocate};

/// The maximum number of retained patches. Their total size is also always less than that of the reference.
pub const PATCHES_MAX: usize = 64;

/// The number of elements copied at a time when the reference is updated out of place. It is a whole number
/// of blocks that fits in the L1 cache.
const COPY_CHUNK_ELEMENTS: usize = 4096;

/// The approximation of a shard's parameters that workers hold, and the latest patches to it.
#[derive(Debug)]
pub(super) struct Reference {
    /// The patch format of the pull codec.
    patch: Patch,
    /// The ID and number of elements of each slice.
    parts: Vec<PayloadSlice>,
    /// The parameters of each slice, as workers hold them.
    slices: Vec<SharedSlice>,
    /// Recycled buffers for each slice, which may still have readers.
    spares: Vec<Recycler<Vec<f32>>>,
    /// The latest patches, ending with that of the newest version. Each covers all slices, concatenated.
    patches: VecDeque<EncodedBytes>,
    patches_max: usize,
    /// The recycled buffers of evicted patches.
    spare_patches: Recycler<Vec<u8>>,
}

impl Reference {
    /// Creates a reference from `slices`, with an empty patch history.
    pub(super) fn new(patch: Patch, parts: Vec<PayloadSlice>, slices: Vec<SharedSlice>) -> Self {
        let values: u64 = parts.iter().map(|part| part.elements).sum();
        let patch_bytes: u64 = parts.iter().map(|part| part.patch(patch).bytes(part.elements)).sum();
        let break_even_count = (4 * values).saturating_sub(1) / patch_bytes.max(1);
        let patches_max = usize::try_from(break_even_count).unwrap_or(usize::MAX).min(PATCHES_MAX);
        let spares = slices.iter().map(|_| Recycler::default()).collect();
        let (patches, spare_patches) = (VecDeque::new(), Recycler::default());
        Self { patch, parts, slices, spares, patches, patches_max, spare_patches }
    }

    /// Preallocates spare buffers, so that the first checkpoint is as fast as later ones.
    pub(super) fn preallocate(&mut self) {
        for (spares, slice) in self.spares.iter_mut().zip(&self.slices) {
            // Fill with NaN, because the OS maps zeroed memory only when it is first written.
            spares.recycle(Arc::new(vec![f32::NAN; slice.len()]));
        }
    }

    /// Moves the reference toward the next version's parameters and records the patch. Each slice is updated
    /// in place unless it still has readers.
    pub(super) fn advance<'a>(&mut self, values: impl Iterator<Item = &'a SharedSlice>, spares_max: usize) {
        let mut encoded_patch = self.take_patch_buffer();
        let bytes = Arc::get_mut(&mut encoded_patch).expect("the patch buffer is not shared");
        let patches = self.parts.iter().map(|part| part.patch(self.patch));
        for (((values, reference), spares), patch) in
            values.zip(&mut self.slices).zip(&mut self.spares).zip(patches)
        {
            if let Some(reference) = Arc::get_mut(reference) {
                patch.write(values, reference, bytes);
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
                patch.write(values, reference, bytes);
            }
            spares.recycle(std::mem::replace(reference, next));
            spares.trim_free(spares_max);
        }
        self.patches.push_back(encoded_patch);
        while self.patches.len() > self.patches_max {
            self.patches.pop_front().into_iter().for_each(|patch| self.spare_patches.recycle(patch));
        }
    }

    /// Returns an empty buffer for a patch.
    fn take_patch_buffer(&mut self) -> EncodedBytes {
        let mut buffer = self.spare_patches.take().unwrap_or_default();
        // The buffer of a patch that is still being sent is freed after delivery.
        self.spare_patches.trim_free(1);
        if let Some(bytes) = Arc::get_mut(&mut buffer) {
            bytes.clear();
        }
        buffer
    }

    /// Returns the patch format.
    pub(super) fn patch(&self) -> Patch {
        self.patch
    }

    /// Returns all slices of the reference, in order.
    pub(super) fn slices(&self) -> &[SharedSlice] {
        &self.slices
    }

    /// Returns the size of the reference and the retained patches, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let values: u64 = self.slices.iter().map(|slice| 4 * slice.len() as u64).sum();
        values + self.patches.iter().map(|patch| patch.len() as u64).sum::<u64>()
    }

    /// Returns a snapshot of the current reference and the retained patches.
    pub(super) fn snapshot(&self) -> ReferenceSnapshot {
        let mut end = 0;
        let places = self.parts.iter().map(|part| {
            let start = end;
            end += part.patch(self.patch).bytes(part.elements) as usize;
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
    /// The parameters of each slice, as workers hold them.
    slices: Arc<[SharedSlice]>,
    /// The byte range of each slice within a patch.
    patch_ranges: Arc<[Range<usize>]>,
    /// The retained patches, one per version, oldest first.
    patches: Arc<[EncodedBytes]>,
}

impl ReferenceSnapshot {
    /// Returns the patches of the last `behind` versions, or `None` if not all of them are retained.
    fn patches_since(&self, behind: u64) -> Option<&[EncodedBytes]> {
        let first = self.patches.len().checked_sub(usize::try_from(behind).ok()?)?;
        Some(&self.patches[first..])
    }
}

/// The data that a worker receives for one slice when pulls are sent as patches.
#[derive(Clone, Debug)]
pub enum PulledSlice<'a> {
    /// The whole slice.
    Whole(SharedSlice),
    /// The patches that the worker applies in order to its cached version, and this slice's byte range within
    /// each.
    Patches(&'a [EncodedBytes], Range<usize>),
}

impl Snapshot {
    /// Returns the data to send for each requested slice that has changed since the worker's version `have`,
    /// when pulls are sent as patches. If `requested` is empty, all slices are requested.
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

    /// Returns the parameters that a worker computes on after pulling this snapshot: the reference if pulls
    /// are sent as patches, and otherwise the unencoded parameters. The result can be sent again in full.
    #[must_use]
    pub fn as_pulled(self) -> Self {
        match &self.reference {
            Some(sent) => self.with_parameters(sent.slices.iter()),
            None => self,
        }
    }

    /// Returns the snapshot without its reference and cached encodings, for readers other than workers.
    #[must_use]
    pub fn parameters_only(self) -> Self {
        self.with_parameters(self.parameters())
    }

    /// Returns a snapshot of the same version with `values` as its parameters, and no reference or cached
    /// encodings.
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
