//! Keeps a slice's newest values and what is needed to make the next ones.

use std::sync::Arc;

use windlass_common::ids::Version;
use windlass_common::optimizer::OptimizerState;
use windlass_common::plan::UpdateRule;
use windlass_common::recycler::Recycler;
use windlass_common::wire::{Codec, PayloadSlice};

use super::SharedSlice;
use super::encoding::{self, BlockAge, EncodingBufferPool, EncodingCache, SliceEncoder};

/// Longest slice, in values, that is encoded as it is updated: 1 MiB of them. Longer ones are encoded by the
/// threads of the sessions, several versions or slices at once.
pub(super) const EAGER_ENCODE_ELEMENTS_MAX: usize = 1 << 18;

/// A slice.
#[derive(Debug)]
pub(super) struct StoredSlice {
    pub(super) part: PayloadSlice,
    /// How it is updated, if not by the shard's optimizer and rate.
    pub(super) rule: Option<UpdateRule>,
    /// Where this slice lies in the shard's part of a gradient.
    pub(super) offset: usize,
    pub(super) changed_at: Version,
    pub(super) current: SharedSlice,
    /// The encoded values, if somebody has asked for them or is expected to.
    pub(super) encoded: Arc<EncodingCache>,
    /// Memory for the encoded values of the next versions.
    pub(super) encode_buffers: EncodingBufferPool,
    /// The age of each block of 64 values; empty if the last ones were not encoded as they were made.
    pub(super) block_ages: Vec<BlockAge>,
    pub(super) state: OptimizerState,
    /// Buffers as long as the slice, for values and for vectors of the state, whichever needs one.
    pub(super) spares: Recycler<Vec<f32>>,
}

/// A slice while its next values are made.
pub(super) struct UpdateBuffers<'a> {
    pub(super) rule: Option<UpdateRule>,
    pub(super) offset: usize,
    /// The present values; `None` if nobody reads them, and then they are in `next`.
    pub(super) current: Option<&'a [f32]>,
    pub(super) next: &'a mut [f32],
    pub(super) state: &'a mut OptimizerState,
    pub(super) spares: &'a mut Recycler<Vec<f32>>,
    /// Encodes the next values as they are made, if they are expected to be asked for.
    pub(super) encode_target: Option<SliceEncoder<'a>>,
}

impl StoredSlice {
    /// Replaces the values without reading the present ones.
    pub(super) fn replace(&mut self, version: Version, values: SharedSlice) {
        assert_eq!(values.len(), self.current.len(), "the length of slice {}", self.part.slice);
        self.encode_buffers.recycle(&mut self.encoded);
        self.block_ages.clear();
        (self.current, self.changed_at) = (values, version);
    }

    /// Calls `make` to make the next values, in place of the present ones if nobody reads those.
    pub(super) fn update_with(
        &mut self,
        version: Version,
        pull_codec: Option<Codec>,
        compute: impl FnOnce(UpdateBuffers<'_>),
    ) {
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

/// A buffer that nobody reads any more, or a new one.
pub(crate) fn take_or_allocate(spares: &mut Recycler<Vec<f32>>, len: usize) -> SharedSlice {
    spares.take().unwrap_or_else(|| Arc::new(vec![0.0; len]))
}
