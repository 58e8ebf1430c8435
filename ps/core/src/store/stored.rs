//! Keeps a slice's newest values and what is needed to make the next ones.

use std::sync::Arc;

use windlass_common::ids::Version;
use windlass_common::optimizer::State;
use windlass_common::plan::UpdateRule;
use windlass_common::recycler::Recycler;
use windlass_common::wire::{Codec, Part};

use super::SliceValues;
use super::encoding::{self, Age, EarlierBuffers, EncodedPart, EncodedValues};

/// Longest slice, in values, that is encoded as it is updated: 1 MiB of them. Longer ones are encoded by the
/// threads of the sessions, several versions or slices at once.
pub(super) const WRITTEN_MAX: usize = 1 << 18;

/// A slice.
#[derive(Debug)]
pub(super) struct StoredSlice {
    pub(super) part: Part,
    /// How it is updated, if not by the shard's optimizer and rate.
    pub(super) rule: Option<UpdateRule>,
    /// Where this slice lies in the shard's part of a gradient.
    pub(super) offset: usize,
    pub(super) changed: Version,
    pub(super) current: SliceValues,
    /// The encoded values, if somebody has asked for them or is expected to.
    pub(super) written: Arc<EncodedValues>,
    /// Memory for the encoded values of the next versions.
    pub(super) earlier: EarlierBuffers,
    /// The age of each block of 64 values; empty if the last ones were not encoded as they were made.
    pub(super) ages: Vec<Age>,
    pub(super) state: State,
    /// Buffers as long as the slice, for values and for vectors of the state, whichever needs one.
    pub(super) spares: Recycler<Vec<f32>>,
}

/// A slice while its next values are made.
pub(super) struct Change<'a> {
    pub(super) rule: Option<UpdateRule>,
    pub(super) offset: usize,
    /// The present values; `None` if nobody reads them, and then they are in `next`.
    pub(super) current: Option<&'a [f32]>,
    pub(super) next: &'a mut [f32],
    pub(super) state: &'a mut State,
    pub(super) spares: &'a mut Recycler<Vec<f32>>,
    /// Encodes the next values as they are made, if they are expected to be asked for.
    pub(super) place: Option<EncodedPart<'a>>,
}

impl StoredSlice {
    /// Replaces the values without reading the present ones.
    pub(super) fn replace(&mut self, version: Version, values: SliceValues) {
        assert_eq!(values.len(), self.current.len(), "the length of slice {}", self.part.slice);
        self.earlier.renew(&mut self.written);
        self.ages.clear();
        (self.current, self.changed) = (values, version);
    }

    /// Calls `make` to make the next values, in place of the present ones if nobody reads those.
    pub(super) fn change(&mut self, version: Version, sent_in: Option<Codec>, make: impl FnOnce(Change<'_>)) {
        let Self { rule, offset, current, state, spares, written, earlier, ages, .. } = self;
        let (rule, offset, len) = (*rule, *offset, current.len());
        earlier.renew(written);
        let codec = sent_in.filter(|_| earlier.are_asked_for() && len <= WRITTEN_MAX);
        let mut encoding = codec.map(|codec| encoding::memory(written, codec, len));
        if codec.is_none() {
            ages.clear();
        }
        let place = codec.zip(encoding.as_mut());
        let place = place.map(|(codec, encoding)| EncodedPart::new((version, codec, len), encoding, ages));
        if let Some(next) = Arc::get_mut(current) {
            make(Change { rule, offset, current: None, next, state, spares, place });
        } else {
            let mut apart = spare(spares, len);
            let next = Arc::get_mut(&mut apart).expect("a spare buffer has no readers");
            make(Change { rule, offset, current: Some(current), next, state, spares, place });
            spares.give(std::mem::replace(current, apart));
        }
        if let Some((codec, encoding)) = codec.zip(encoding) {
            written.set(codec, encoding, (version, ages));
        }
    }
}

/// A buffer that nobody reads any more, or a new one.
pub(crate) fn spare(spares: &mut Recycler<Vec<f32>>, len: usize) -> SliceValues {
    spares.take().unwrap_or_else(|| Arc::new(vec![0.0; len]))
}
