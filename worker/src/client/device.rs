//! Receives pulled variables in the form in which a device decodes them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use windlass_common::codec::{Codec, Patch, Planes};
use windlass_common::placement::BLOCK;
use windlass_common::slice_map::{SliceMap, SliceRange};
use windlass_worker_core::device::{DeviceFloats, Memory};

use super::pull_encoding::apply_patches;

/// Where a pull leaves a variable that a device decodes.
pub enum PulledVariable {
    /// The variable in the pull codec.
    Planes(Planes<Box<dyn Memory<u8>>>),
    /// Its int4 patches. See [`DeviceVariables::take_patches`].
    Patched {
        /// The number of blocks of the patched variables that come before it.
        first_block: usize,
    },
}

/// The variables of a model that a device encodes or decodes.
pub struct DeviceVariables {
    /// Tells these apart from any others.
    pub(super) id: u64,
    /// Where the device leaves each variable of a push.
    pub(super) sent: Arc<[Option<Planes<Bytes>>]>,
    pulled: Vec<Option<PulledVariable>>,
    codec: Codec,
    slice_map: SliceMap,
    /// What has arrived for each slice of each shard since the last `take_patches`.
    received: Vec<Vec<ReceivedPatches>>,
}

/// The patches of one slice that have not been applied.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReceivedPatches {
    pub(super) bytes: Vec<u8>,
    /// Whether the slice has arrived whole, in the buffer on the host, so that the patches apply to that.
    pub(super) follow_whole: bool,
}

/// Where a pull leaves one slice.
#[derive(Debug, Default)]
pub(crate) enum SliceDestination<'a> {
    #[default]
    Floats,
    Planes(Planes<&'a mut [u8]>),
    Patches(&'a mut ReceivedPatches),
}

impl std::fmt::Debug for PulledVariable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if let Self::Planes(_) = self { "Planes" } else { "Patched" })
    }
}

impl std::fmt::Debug for DeviceVariables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DeviceVariables").field("id", &self.id).finish_non_exhaustive()
    }
}

impl DeviceVariables {
    /// Takes an entry for each variable, whose planes have the sizes that its codec requires.
    pub(super) fn new(
        (codec, slice_map): (Codec, SliceMap),
        sent: Vec<Option<Planes<Bytes>>>,
        pulled: Vec<Option<PulledVariable>>,
    ) -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let slices = (0..slice_map.shards()).map(|shard| slice_map.shard_slices(shard).len());
        let received = slices.map(|count| vec![ReceivedPatches::default(); count]).collect();
        let id = COUNT.fetch_add(1, Ordering::Relaxed);
        Self { id, sent: sent.into(), pulled, codec, slice_map, received }
    }

    /// Moves the destinations into the result, for a request in the background.
    pub(super) fn take(&mut self) -> Self {
        let (pulled, received) = (std::mem::take(&mut self.pulled), std::mem::take(&mut self.received));
        Self { sent: Arc::clone(&self.sent), slice_map: self.slice_map.clone(), pulled, received, ..*self }
    }

    /// Whether pulls write to planes, rather than only to the buffer on the host and to patches.
    pub(super) fn has_planes(&self) -> bool {
        self.pulled.iter().any(|variable| matches!(variable, Some(PulledVariable::Planes(_))))
    }

    /// Fills the planes from the buffer on the host, so that they are valid even if a shard sends nothing.
    pub(super) fn fill_planes(&mut self, parameters: &[f32]) {
        let (codec, slice_map, mut encoded) = (self.codec, self.slice_map.clone(), Vec::new());
        for (shard, destinations) in self.split().into_iter().enumerate() {
            for (slice, destination) in slice_map.shard_slices(shard).iter().zip(destinations) {
                let SliceDestination::Planes(planes) = destination else { continue };
                let codec = slice.part.codec(codec);
                codec.encode_alone(&parameters[slice.flat.clone()], &mut encoded);
                let pairs = planes.into_iter().zip(codec.split_planes(&encoded, slice.flat.len()));
                pairs.for_each(|(plane, bytes)| plane.copy_from_slice(bytes));
            }
        }
    }

    /// Returns the destination of each slice of each shard.
    pub(super) fn split(&mut self) -> Vec<Vec<SliceDestination<'_>>> {
        let (mut unclaimed, mut is_patched) = (Vec::new(), Vec::new());
        for variable in &mut self.pulled {
            is_patched.push(matches!(variable, Some(PulledVariable::Patched { .. })));
            unclaimed.push(match variable {
                Some(PulledVariable::Planes(planes)) => {
                    Some(planes.each_mut().map(|plane| (**plane).as_mut()))
                }
                _ => None,
            });
        }
        let patches = |(slice, received): (&SliceRange, _)| match is_patched[slice.variable.index()] {
            true => SliceDestination::Patches(received),
            false => SliceDestination::Floats,
        };
        let shards = self.received.iter_mut().enumerate();
        let mut shards = Vec::from_iter(shards.map(|(shard, own)| {
            Vec::from_iter(self.slice_map.shard_slices(shard).iter().zip(own).map(patches))
        }));
        for (slice, _) in self.slice_map.overlapping(0..usize::MAX) {
            let Some([scales, codes]) = &mut unclaimed[slice.variable.index()] else { continue };
            let [scale_bytes, code_bytes] = slice.part.codec(self.codec).plane_ranges(0..slice.flat.len());
            let planes = [scales.split_off_mut(..scale_bytes.end), codes.split_off_mut(..code_bytes.end)];
            shards[slice.shard][slice.index] =
                SliceDestination::Planes(planes.map(|plane| plane.expect("the planes fit their variable")));
        }
        shards
    }

    /// Returns the patches that the device has to apply to `reference`, its float32 copy of the previous pull, as layers of
    /// this many blocks. Each block has a scale and 32 bytes of codes.
    ///
    /// If a shard has sent its parameters instead, this brings all of `parameters` up to date and returns `None`.
    pub fn take_patches(
        &mut self,
        blocks: usize,
        reference: &dyn DeviceFloats,
        parameters: &mut [f32],
    ) -> Option<Vec<u8>> {
        let patch = Patch::for_codec(self.codec)?;
        let (block_bytes, mut layers) = (patch.bytes(BLOCK) as usize, Vec::new());
        let has_whole = self.received.iter().flatten().any(|received| received.follow_whole);
        let mut previous = vec![0.0; if has_whole { parameters.len() } else { 0 }];
        if has_whole {
            reference.download(&mut previous);
        }
        for (slice, _) in self.slice_map.overlapping(0..usize::MAX) {
            let Some(PulledVariable::Patched { first_block }) = self.pulled[slice.variable.index()] else {
                continue;
            };
            let ReceivedPatches { bytes, follow_whole } =
                std::mem::take(&mut self.received[slice.shard][slice.index]);
            if has_whole {
                if !follow_whole {
                    parameters[slice.flat.clone()].copy_from_slice(&previous[slice.flat.clone()]);
                }
                apply_patches(patch, &bytes, &mut parameters[slice.flat.clone()]);
                continue;
            }
            for (layer, own) in bytes.chunks(patch.bytes(slice.part.elements) as usize).enumerate() {
                layers.resize(layers.len().max((layer + 1) * blocks * block_bytes), 0);
                let block = layer * blocks + first_block + (slice.start / BLOCK) as usize;
                layers[block * block_bytes..][..own.len()].copy_from_slice(own);
            }
        }
        (!has_whole).then_some(layers)
    }
}
