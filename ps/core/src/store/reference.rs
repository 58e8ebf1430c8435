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
use windlass_common::wire::Part;

use super::{Encoded, SliceValues, Snapshot, SnapshotSlice, spare};

/// Most patches that are kept. Together they always have fewer bytes than the reference.
pub const PATCHES_MAX: usize = 64;

/// Values that are copied at a time when the reference is written apart: whole blocks that fit into the
/// nearest cache.
const COPIED: usize = 4096;

/// What workers are sent of a shard, and how it follows the values.
#[derive(Debug)]
pub(super) struct Reference {
    patch: Patch,
    parts: Vec<Part>,
    slices: Vec<SliceValues>,
    /// For each slice, buffers that may still be read.
    spares: Vec<Recycler<Vec<f32>>>,
    /// The last patches, up to that of the newest version. Each has all slices, end to end.
    patches: VecDeque<Encoded>,
    patches_max: usize,
    /// Memory of patches that are no longer kept.
    spare_patches: Recycler<Vec<u8>>,
}

impl Reference {
    /// Begins with this reference, without patches that lead to it.
    pub(super) fn new(patch: Patch, parts: Vec<Part>, slices: Vec<SliceValues>) -> Self {
        let values: u64 = parts.iter().map(|part| part.values).sum();
        let each: u64 = parts.iter().map(|part| patch.bytes(part.values)).sum();
        let fewer = (4 * values).saturating_sub(1) / each.max(1);
        let patches_max = usize::try_from(fewer).unwrap_or(usize::MAX).min(PATCHES_MAX);
        let spares = slices.iter().map(|_| Recycler::default()).collect();
        let (patches, spare_patches) = (VecDeque::new(), Recycler::default());
        Self { patch, parts, slices, spares, patches, patches_max, spare_patches }
    }

    /// Sets memory aside, so that the first checkpoint is as fast as the others.
    pub(super) fn make_room(&mut self) {
        for (spares, slice) in self.spares.iter_mut().zip(&self.slices) {
            // Not zeros: the system maps memory of zeros only when it is first written.
            spares.give(Arc::new(vec![f32::NAN; slice.len()]));
        }
    }

    /// Follows the values of the next version. The reference changes in place, unless something refers to it
    /// as it was.
    pub(super) fn follow<'a>(&mut self, values: impl Iterator<Item = &'a SliceValues>, spares_max: usize) {
        let mut written = self.memory();
        let bytes = Arc::get_mut(&mut written).expect("nobody reads it");
        for ((values, reference), spares) in values.zip(&mut self.slices).zip(&mut self.spares) {
            if let Some(reference) = Arc::get_mut(reference) {
                self.patch.write(values, reference, bytes);
                continue;
            }
            let mut next = spare(spares, values.len());
            let apart = Arc::get_mut(&mut next).expect("a spare buffer has no readers");
            let pieces = values.chunks(COPIED).zip(reference.chunks(COPIED)).zip(apart.chunks_mut(COPIED));
            for ((values, before), reference) in pieces {
                reference.copy_from_slice(before);
                self.patch.write(values, reference, bytes);
            }
            spares.give(std::mem::replace(reference, next));
            spares.leave(spares_max);
        }
        self.patches.push_back(written);
        while self.patches.len() > self.patches_max {
            self.patches.pop_front().into_iter().for_each(|patch| self.spare_patches.give(patch));
        }
    }

    /// Empty memory for a patch.
    fn memory(&mut self) -> Encoded {
        let mut memory = self.spare_patches.take().unwrap_or_default();
        // A patch that is still being sent is freed when it has arrived.
        self.spare_patches.leave(1);
        if let Some(bytes) = Arc::get_mut(&mut memory) {
            bytes.clear();
        }
        memory
    }

    /// The kind of its patches.
    pub(super) fn patch(&self) -> Patch {
        self.patch
    }

    /// The whole reference, in order.
    pub(super) fn slices(&self) -> &[SliceValues] {
        &self.slices
    }

    /// Bytes of the reference and of the patches that are kept.
    pub(super) fn bytes(&self) -> u64 {
        let values: u64 = self.slices.iter().map(|slice| 4 * slice.len() as u64).sum();
        values + self.patches.iter().map(|patch| patch.len() as u64).sum::<u64>()
    }

    /// What can be sent of it now.
    pub(super) fn shown(&self) -> Shown {
        let mut end = 0;
        let places = self.parts.iter().map(|part| {
            let start = end;
            end += self.patch.bytes(part.values) as usize;
            start..end
        });
        Shown {
            slices: self.slices.as_slice().into(),
            places: places.collect(),
            patches: self.patches.iter().cloned().collect(),
        }
    }
}

/// A reference at one version, and the patches that lead to it.
#[derive(Clone, Debug)]
pub(super) struct Shown {
    slices: Arc<[SliceValues]>,
    /// Where the bytes of each slice are in a patch.
    places: Arc<[Range<usize>]>,
    patches: Arc<[Encoded]>,
}

impl Shown {
    /// The patches that lead here from the version `behind` versions ago, if they are all there.
    fn since(&self, behind: u64) -> Option<&[Encoded]> {
        let first = self.patches.len().checked_sub(usize::try_from(behind).ok()?)?;
        Some(&self.patches[first..])
    }
}

/// What a worker is sent of one slice.
#[derive(Clone, Debug)]
pub enum SentSlice<'a> {
    /// The whole slice.
    Whole(SliceValues),
    /// These bytes of each patch, to be applied one after the other to the version that the worker has.
    Patches(&'a [Encoded], Range<usize>),
}

impl Snapshot {
    /// What a worker is sent of these values if they go as patches: of the slices asked for those that have
    /// changed since the version that it has. An empty request asks for all.
    pub fn sent_since<'a>(
        &'a self,
        have: Option<Version>,
        requested: &'a [u32],
    ) -> impl Iterator<Item = (Part, SentSlice<'a>)> + 'a {
        let behind = have.and_then(|have| self.version.0.checked_sub(have.0));
        let patches = behind.zip(self.sent.as_ref()).and_then(|(behind, sent)| sent.since(behind));
        self.slices_since(have, requested).map(move |(index, slice)| {
            let sent = match (&self.sent, patches) {
                (Some(sent), Some(patches)) => SentSlice::Patches(patches, sent.places[index].clone()),
                (Some(sent), None) => SentSlice::Whole(sent.slices[index].clone()),
                (None, _) => SentSlice::Whole(slice.values.clone()),
            };
            (slice.part, sent)
        })
    }

    /// The values that a worker computes on when it was sent this snapshot: the reference if values go as
    /// patches, and otherwise the values before they were encoded. They can be sent again, as a whole.
    #[must_use]
    pub fn as_pulled(self) -> Self {
        match &self.sent {
            Some(sent) => self.showing(sent.slices.iter()),
            None => self,
        }
    }

    /// The values alone, for readers that are no workers. What workers are sent is not kept with them.
    #[must_use]
    pub fn values_alone(self) -> Self {
        self.showing(self.values())
    }

    /// These values at this version.
    fn showing<'a>(&self, values: impl Iterator<Item = &'a SliceValues>) -> Self {
        let slices = self.slices.iter().zip(values).map(|(slice, values)| SnapshotSlice {
            values: values.clone(),
            written: Arc::default(),
            ..*slice
        });
        Self { slices: slices.collect(), sent: None, ..self.clone() }
    }
}

#[cfg(test)]
mod tests;
