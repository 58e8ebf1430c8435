//! Encodes slices of unknown length: gradients of weights as sufficient factors, and other values as they
//! are.

use std::ops::Range;

use windlass_common::codec::Codec;
use windlass_common::codec::factors::{self, FactoredGradient};
use windlass_common::slice_map::{SliceMap, SliceRange};

/// The slices of each shard, as they are encoded.
#[derive(Clone, Debug)]
pub(super) struct FactoredSlices(Vec<Vec<Vec<u8>>>);

impl FactoredSlices {
    /// Empty slices.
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

    /// Encodes the values from number `from` of the flat buffer on, as they are.
    pub(super) fn write(&mut self, slice_map: &SliceMap, from: usize, values: &[f32]) {
        for (SliceRange { shard, index, flat, .. }, overlap) in
            slice_map.overlapping(from..from + values.len())
        {
            let values = &values[overlap.start - from..overlap.end - from];
            factors::write(values, overlap.start - flat.start, flat.len(), &mut self.0[*shard][*index]);
        }
    }

    /// Whether the factors of the variable at this range of the flat buffer take no more bytes than its
    /// values, in each slice.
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

    /// Appends the payload of a shard. All its slices have been encoded.
    pub(super) fn append_payload(&self, shard: usize, out: &mut Vec<u8>) {
        self.0[shard].iter().for_each(|slice| Codec::Factors.append_slice(slice, out));
    }
}
