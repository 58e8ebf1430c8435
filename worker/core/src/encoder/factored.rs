//! Encodes slices for `Codec::Factors`, which sends weight gradients as sufficient factors and other
//! gradients in dense form.
//!
//! The encoded lengths are not known in advance, so `FactoredSlices` buffers each slice separately until the
//! payload is assembled.

use std::ops::Range;

use windlass_common::codec::Codec;
use windlass_common::codec::factors::{self, FactoredGradient};
use windlass_common::slice_map::{SliceMap, SliceRange};

/// The encoded bytes of a factored push, indexed by shard and then by slice.
#[derive(Clone, Debug)]
pub(super) struct FactoredSlices(Vec<Vec<Vec<u8>>>);

impl FactoredSlices {
    /// Creates an empty buffer for each slice.
    pub(super) fn new(slice_map: &SliceMap) -> Self {
        Self(
            (0..slice_map.shards())
                .map(|shard| vec![Vec::new(); slice_map.shard_slices(shard).len()])
                .collect(),
        )
    }

    /// Empties all slices.
    pub(super) fn clear(&mut self) {
        self.0.iter_mut().flatten().for_each(Vec::clear);
    }

    /// Encodes `values` in dense form. They start at index `from` of the flat gradient.
    pub(super) fn write(&mut self, slice_map: &SliceMap, from: usize, values: &[f32]) {
        for (SliceRange { shard, index, flat, .. }, overlap) in
            slice_map.overlapping(from..from + values.len())
        {
            let values = &values[overlap.start - from..overlap.end - from];
            factors::write(values, overlap.start - flat.start, flat.len(), &mut self.0[*shard][*index]);
        }
    }

    /// Returns whether, in every slice of the variable at `range`, the factors take no more bytes than the
    /// dense gradient.
    pub(super) fn factors_fit(
        slice_map: &SliceMap,
        range: Range<usize>,
        terms: usize,
        columns: usize,
    ) -> bool {
        let fits =
            |piece: &SliceRange| factors::fits_as_factors(piece.start, piece.flat.len(), terms, columns);
        slice_map.overlapping(range).all(|(piece, _)| fits(piece))
    }

    /// Encodes the variable at this range of the flat buffer as factors.
    pub(super) fn write_product(
        &mut self,
        slice_map: &SliceMap,
        range: Range<usize>,
        product: &FactoredGradient<'_>,
    ) {
        for (SliceRange { shard, index, start, flat, .. }, _) in slice_map.overlapping(range) {
            product.encode(*start, flat.len(), &mut self.0[*shard][*index]);
        }
    }

    /// Appends a shard's payload to `out`. All of the shard's slices must have been encoded.
    pub(super) fn append_payload(&self, shard: usize, out: &mut Vec<u8>) {
        self.0[shard].iter().for_each(|slice| Codec::Factors.append_slice(slice, out));
    }
}
