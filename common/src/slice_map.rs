//! Maps each slice of a placement to its range in a flat buffer of the whole model.

use std::ops::Range;

use crate::ids::VariableId;
use crate::layout::Layout;
use crate::placement::Placement;
use crate::wire::PayloadSlice;

/// The location of a slice in its shard, its variable and the flat buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SliceRange {
    /// The slice's index in the placement, and its number of elements.
    pub part: PayloadSlice,
    /// The shard that owns the slice.
    pub shard: usize,
    /// The index among the slices of the shard, which is also the slice's position in a payload.
    pub index: usize,
    /// The variable that the slice belongs to.
    pub variable: VariableId,
    /// The offset of the slice's first element within the variable.
    pub start: u64,
    /// The range of the slice's elements in the flat buffer.
    pub flat: Range<usize>,
}

/// A slice's index in the placement, and its elements in the caller's buffer.
pub type SliceBuffer<'a> = (u32, &'a mut [f32]);

/// The location of each slice in a flat buffer of the whole model.
#[derive(Clone, Debug)]
pub struct SliceMap {
    /// The slices of each shard, in the order in which a payload holds them.
    shards: Vec<Vec<SliceRange>>,
    /// The shard and the index of each slice, in the order of the flat buffer.
    flat_order: Vec<(usize, usize)>,
}

impl SliceMap {
    /// Builds the map from a model's layout and placement.
    pub fn new(layout: &Layout, placement: &Placement) -> Self {
        let mut shards = vec![Vec::new(); placement.shards() as usize];
        let mut flat_order = Vec::with_capacity(placement.slices().len());
        for (slice, s) in (0_u32..).zip(placement.slices()) {
            let (shard, from) = (s.shard.index(), layout.range(s.variable).start + s.start as usize);
            let slices: &mut Vec<SliceRange> = &mut shards[shard];
            flat_order.push((shard, slices.len()));
            slices.push(SliceRange {
                part: placement.part(slice),
                shard,
                index: slices.len(),
                variable: s.variable,
                start: s.start,
                flat: from..from + s.len as usize,
            });
        }
        flat_order.sort_unstable_by_key(|&(shard, index)| shards[shard][index].flat.start);
        Self { shards, flat_order }
    }

    /// Number of shards.
    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    /// The slices of a shard, in the order of its payload.
    ///
    /// # Panics
    /// If there is no such shard.
    pub fn shard_slices(&self, shard: usize) -> &[SliceRange] {
        &self.shards[shard]
    }

    /// Iterates over the slices that overlap a range of the flat buffer, in buffer order, each with the range
    /// of its overlap.
    pub fn overlapping(
        &self,
        range: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = (&SliceRange, Range<usize>)> {
        let slice = |&(shard, index): &(usize, usize)| &self.shards[shard][index];
        let first = self.flat_order.partition_point(|position| slice(position).flat.end <= range.start);
        let end = self.flat_order.partition_point(|position| slice(position).flat.start < range.end);
        self.flat_order[first..end.max(first)].iter().map(move |position| {
            let slice = slice(position);
            (slice, slice.flat.start.max(range.start)..slice.flat.end.min(range.end))
        })
    }

    /// Splits a flat buffer into each shard's slices.
    ///
    /// # Panics
    /// If the buffer is shorter than the model.
    pub fn split<'a>(&self, mut rest: &'a mut [f32]) -> Vec<Vec<SliceBuffer<'a>>> {
        let mut shards: Vec<_> = self.shards.iter().map(|slices| Vec::with_capacity(slices.len())).collect();
        for &(shard, index) in &self.flat_order {
            let SliceRange { part, flat, .. } = &self.shards[shard][index];
            let (head, tail) = std::mem::take(&mut rest).split_at_mut(flat.len());
            rest = tail;
            shards[shard].push((part.slice, head));
        }
        shards
    }
}
