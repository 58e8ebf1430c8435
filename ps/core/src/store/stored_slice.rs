//! Stores one slice's latest parameters, optimizer state and spare buffers.
//!
//! A `StoredSlice` is copy-on-write: an update runs in place if the parameters have no readers, and otherwise
//! writes to a spare buffer, so snapshots never change. The update accesses the slice through
//! `UpdateBuffers`.

use std::sync::Arc;

use windlass_common::ids::Version;
use windlass_common::optimizer::OptimizerState;
use windlass_common::plan::UpdateRule;
use windlass_common::recycler::Recycler;
use windlass_common::wire::{Codec, PayloadSlice};

use super::SharedSlice;
use super::encoding::{self, BlockAge, EncodingBufferPool, EncodingCache, SliceEncoder};

/// The maximum length of a slice that is encoded during its update, in elements (1 MiB of f32). Longer slices
/// are encoded on the session threads, which can work on several versions or slices in parallel.
pub(super) const EAGER_ENCODE_ELEMENTS_MAX: usize = 1 << 18;

/// One slice's parameters, with their optimizer state and cached encoding.
#[derive(Debug)]
pub(super) struct StoredSlice {
    /// The slice's ID and number of elements.
    pub(super) part: PayloadSlice,
    /// An update rule that overrides the shard's optimizer and learning rate for this slice.
    pub(super) rule: Option<UpdateRule>,
    /// The element offset of this slice within the shard's gradient.
    pub(super) offset: usize,
    /// The version at which the slice was last updated.
    pub(super) changed_at: Version,
    /// The latest parameters.
    pub(super) current: SharedSlice,
    /// The cached encoding of the parameters, filled if they have been pulled or are expected to be.
    pub(super) encoded: Arc<EncodingCache>,
    /// Recycled buffers for encoding later versions.
    pub(super) encode_buffers: EncodingBufferPool,
    /// The age of each block of 64 elements. Empty if the latest version was not encoded eagerly.
    pub(super) block_ages: Vec<BlockAge>,
    /// The optimizer's state vectors and update count.
    pub(super) state: OptimizerState,
    /// Spare buffers of the slice's length, used for both parameters and optimizer state vectors.
    pub(super) spares: Recycler<Vec<f32>>,
}

/// The buffers of a slice that one update reads and writes.
pub(super) struct UpdateBuffers<'a> {
    /// An update rule that overrides the shard's optimizer and learning rate for this slice.
    pub(super) rule: Option<UpdateRule>,
    /// The element offset of the slice within the shard's gradient.
    pub(super) offset: usize,
    /// The current parameters. `None` if they have no readers, in which case `next` holds them and is updated
    /// in place.
    pub(super) current: Option<&'a [f32]>,
    /// The buffer that receives the updated parameters.
    pub(super) next: &'a mut [f32],
    /// The optimizer's state vectors and update count.
    pub(super) state: &'a mut OptimizerState,
    /// Spare buffers for the new optimizer state, used if the current state has readers.
    pub(super) spares: &'a mut Recycler<Vec<f32>>,
    /// The encoder for the new parameters, if they are encoded eagerly because a pull is expected.
    pub(super) encode_target: Option<SliceEncoder<'a>>,
}

impl StoredSlice {
    /// Replaces the parameters without reading the current ones.
    pub(super) fn replace(&mut self, version: Version, values: SharedSlice) {
        assert_eq!(values.len(), self.current.len(), "the length of slice {}", self.part.slice);
        self.encode_buffers.recycle(&mut self.encoded);
        self.block_ages.clear();
        (self.current, self.changed_at) = (values, version);
    }

    /// Calls `compute` to produce the next version's parameters, in place if the current ones have no
    /// readers.
    pub(super) fn update_with(
        &mut self,
        version: Version,
        pull_codec: Option<Codec>,
        compute: impl FnOnce(UpdateBuffers<'_>),
    ) {
        // A worker cannot fill gaps in an f32 slice of a payload in another codec.
        let can_have_gaps = |&codec: &Codec| codec == Codec::F32 || self.part.codec(codec) != Codec::F32;
        let pull_codec = pull_codec.filter(can_have_gaps).map(|codec| self.part.codec(codec));
        let Self { rule, offset, current, state, spares, encoded, encode_buffers, block_ages, .. } = self;
        let (rule, offset, len) = (*rule, *offset, current.len());
        encode_buffers.recycle(encoded);
        let codec = pull_codec.filter(|_| encode_buffers.expects_pull() && len <= EAGER_ENCODE_ELEMENTS_MAX);
        let mut encoding = codec.map(|codec| encoding::take_buffer(encoded, codec, len));
        if codec.is_none() {
            block_ages.clear();
        }
        let encode_target = codec.zip(encoding.as_mut());
        let encode_target = encode_target
            .map(|(codec, encoding)| SliceEncoder::new((version, codec, len), encoding, block_ages));
        if let Some(next) = Arc::get_mut(current) {
            compute(UpdateBuffers { rule, offset, current: None, next, state, spares, encode_target });
        } else {
            let mut next_buffer = take_or_allocate(spares, len);
            let next = Arc::get_mut(&mut next_buffer).expect("a spare buffer has no readers");
            compute(UpdateBuffers {
                rule,
                offset,
                current: Some(current),
                next,
                state,
                spares,
                encode_target,
            });
            spares.recycle(std::mem::replace(current, next_buffer));
        }
        if let Some((codec, encoding)) = codec.zip(encoding) {
            encoded.set(codec, encoding, (version, block_ages));
        }
    }
}

/// Returns a spare buffer that has no readers, or allocates a new one.
pub(crate) fn take_or_allocate(spares: &mut Recycler<Vec<f32>>, len: usize) -> SharedSlice {
    spares.take().unwrap_or_else(|| Arc::new(vec![0.0; len]))
}
