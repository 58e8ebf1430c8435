//! Splits variables into slices, and assigns each slice to a shard.
//!
//! A `Placement` lists every `Slice`, and each parameter belongs to exactly one slice. A large variable is
//! spread over all shards, so that each layer is transferred to all of them in parallel. A small variable is
//! not split. Slices start at multiples of [`BLOCK`] parameters, and any remainder goes to the least loaded
//! shards. Shard sizes therefore differ by at most one block (for large variables) or one small variable.
//!
//! If each server has several large shards, the model is first divided into that many consecutive *buckets*,
//! and each bucket is spread over one shard of every server. A shard then receives its whole push early in
//! the exchange, and can reply while the other buckets are still being computed or sent.

use std::ops::Range;

use crate::codec::Precision;
use crate::ids::{ShardId, VariableId};
use crate::layout::Layout;
use crate::wire::PayloadSlice;

/// The alignment of slices within their variable, in parameters. It ensures that a codec block never
/// straddles two slices.
pub const BLOCK: u64 = 64;
/// The size of the largest variable that is never split across shards, in parameters.
pub const UNSPLIT_PARAMETERS_MAX: u64 = 1024;
/// The maximum number of shards in a run.
pub const SHARDS_MAX: u32 = 4096;
/// The minimum number of parameters per shard (1 MiB in f32) for a model to be divided into buckets.
pub const BUCKET_SHARD_PARAMETERS_MIN: u64 = 1 << 18;

/// A contiguous part of one variable, owned by one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slice {
    /// The shard that owns the slice.
    pub shard: ShardId,
    /// The variable that the slice is part of.
    pub variable: VariableId,
    /// The offset of the slice within its variable, which is a multiple of [`BLOCK`].
    pub start: u64,
    /// The number of parameters in the slice, which is never 0.
    pub len: u64,
}

/// The reason why a model cannot be distributed over the shards.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum PlacementError {
    #[error("the number of shards cannot be {found}; hint: use 1 to {SHARDS_MAX} shards")]
    Shards { found: u32 },
    #[error(
        "{shards} shards are too many for a model of {values} parameters: {empty} would be empty; hint: \
         lower `--servers` or `--shards-per-server`"
    )]
    Empty { shards: u32, values: u64, empty: ShardId },
}

/// The assignment of a model's parameters to shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// All slices, ordered by shard, then variable, then start. A slice's number is its index in this list.
    slices: Vec<Slice>,
    /// The range of each shard's slices in `slices`.
    ranges: Vec<Range<usize>>,
    /// The number of consecutive parts of the model that are each placed on their own shards.
    buckets: u32,
    /// For each variable, whether it is sent as float32 with any codec. It is empty if none is.
    is_exact: Vec<bool>,
    /// The precision of each variable. It is empty if all are float32.
    precisions: Vec<Precision>,
}

/// The part of a variable that lies in one bucket.
#[derive(Clone, Copy)]
struct BucketSegment {
    variable: VariableId,
    /// The index of the segment's first parameter within the variable.
    start: u64,
    len: u64,
}

impl Placement {
    /// Distributes the model's variables over `shards` shards, as a single bucket.
    ///
    /// # Errors
    /// Fails if `shards` is 0 or exceeds `SHARDS_MAX`, or if a shard would be empty.
    pub fn new(layout: &Layout, shards: u32) -> Result<Self, PlacementError> {
        Self::on_servers(layout, shards, 1)
    }

    /// Distributes the model's variables over the shards of `servers` servers. Each server's shards have
    /// consecutive ids.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Self::new`].
    pub fn on_servers(layout: &Layout, servers: u32, shards_per_server: u32) -> Result<Self, PlacementError> {
        let placement = Self::allowing_empty_shards(layout, servers, shards_per_server)?;
        match placement.ranges.iter().position(Range::is_empty) {
            Some(empty) => Err(PlacementError::Empty {
                shards: placement.shards(),
                values: layout.total(),
                empty: ShardId(empty as u32),
            }),
            None => Ok(placement),
        }
    }

    /// Like [`Self::on_servers`], but allows shards without slices. If the model has embedding tables, such
    /// shards still serve rows.
    ///
    /// # Errors
    /// Fails if the number of shards is 0 or exceeds `SHARDS_MAX`.
    pub fn allowing_empty_shards(
        layout: &Layout,
        servers: u32,
        shards_per_server: u32,
    ) -> Result<Self, PlacementError> {
        let shards = servers.saturating_mul(shards_per_server);
        if shards == 0 || shards > SHARDS_MAX {
            return Err(PlacementError::Shards { found: shards });
        }
        let buckets = if layout.total() / u64::from(shards) >= BUCKET_SHARD_PARAMETERS_MIN {
            shards_per_server
        } else {
            1
        };
        let mut slices = Vec::new();
        for (bucket, segments) in (0..).zip(divide_into_buckets(layout, buckets)) {
            let bucket_slices = place_bucket(&segments, shards / buckets).into_iter();
            slices.extend(
                bucket_slices
                    .map(|slice| Slice { shard: ShardId(slice.shard.0 * buckets + bucket), ..slice }),
            );
        }
        slices.sort_by_key(|s| (s.shard, s.variable, s.start));
        let ranges: Vec<_> = (0..shards)
            .map(|shard| {
                let from = slices.partition_point(|s| s.shard.0 < shard);
                from..slices.partition_point(|s| s.shard.0 <= shard)
            })
            .collect();
        Ok(Self { slices, ranges, buckets, is_exact: Vec::new(), precisions: Vec::new() })
    }

    /// Specifies which variables are sent as float32 with any codec, and the precision of each.
    #[must_use]
    pub fn with_formats(self, is_exact: Vec<bool>, precisions: Vec<Precision>) -> Self {
        Self { is_exact, precisions, ..self }
    }

    /// Describes the slice with this number for a payload.
    ///
    /// # Panics
    /// If there is no such slice.
    pub fn part(&self, slice: u32) -> PayloadSlice {
        let Slice { variable, len, .. } = self.slices[slice as usize];
        let is_exact = self.is_exact.get(variable.index()) == Some(&true);
        PayloadSlice {
            slice,
            elements: len,
            is_exact,
            precision: Precision::at(&self.precisions, variable.index()),
        }
    }

    /// Describes all slices of a shard for a payload.
    pub fn parts_of(&self, shard: ShardId) -> Vec<PayloadSlice> {
        let all = (0_u32..).zip(&self.slices);
        all.filter(|(_, slice)| slice.shard == shard).map(|(number, _)| self.part(number)).collect()
    }

    /// The number of buckets. Shard `n` holds a part of bucket `n % buckets`, and bucket 0 has the first variables.
    pub fn buckets(&self) -> u32 {
        self.buckets
    }

    /// All slices, ordered by shard, then variable, then start.
    pub fn slices(&self) -> &[Slice] {
        &self.slices
    }

    /// Number of shards.
    pub fn shards(&self) -> u32 {
        self.ranges.len() as u32
    }

    /// The slices of one shard, ordered by variable, then start.
    ///
    /// # Panics
    /// If there is no such shard.
    pub fn of_shard(&self, shard: ShardId) -> &[Slice] {
        &self.slices[self.ranges[shard.index()].clone()]
    }

    /// Returns the number of parameters that a shard owns.
    pub fn values_of(&self, shard: ShardId) -> u64 {
        self.of_shard(shard).iter().map(|s| s.len).sum()
    }

    /// Returns the ratio of the largest shard size to the mean shard size. A perfectly balanced placement has
    /// a ratio of 1.
    pub fn imbalance(&self) -> f64 {
        let sizes: Vec<u64> = (0..self.shards()).map(|s| self.values_of(ShardId(s))).collect();
        let largest = sizes.iter().max().copied().unwrap_or(0) as f64;
        largest * sizes.len() as f64 / sizes.iter().sum::<u64>() as f64
    }
}

/// Divides the model into consecutive buckets of nearly equal size.
fn divide_into_buckets(layout: &Layout, buckets: u32) -> Vec<Vec<BucketSegment>> {
    let size = layout.total().div_ceil(buckets.into());
    let mut segments = vec![Vec::new(); buckets as usize];
    for (variable, range) in (0..).map(VariableId).zip(layout.ranges()) {
        let (offset, variable_len, mut start) = (range.start as u64, range.len() as u64, 0);
        while start < variable_len {
            let bucket = (offset + start) / size;
            let cut = ((bucket + 1) * size - offset).next_multiple_of(BLOCK);
            let end =
                if variable_len <= UNSPLIT_PARAMETERS_MAX { variable_len } else { cut.min(variable_len) };
            segments[bucket as usize].push(BucketSegment { variable, start, len: end - start });
            start = end;
        }
    }
    segments
}

/// Distributes one bucket over `shards` shards.
fn place_bucket(segments: &[BucketSegment], shards: u32) -> Vec<Slice> {
    let (mut load, mut slices) = (vec![0_u64; shards as usize], Vec::new());
    let (large, mut small): (Vec<BucketSegment>, Vec<BucketSegment>) =
        segments.iter().partition(|segment| segment.len > UNSPLIT_PARAMETERS_MAX);
    for segment in large {
        spread_across_shards(segment, &mut load, &mut slices);
    }
    // Place the small segments from largest to smallest, to even out the load that the large ones left.
    small.sort_by_key(|segment| (std::cmp::Reverse(segment.len), segment.variable));
    for BucketSegment { variable, start, len } in small {
        let shard = least_loaded(&load);
        load[shard] += len;
        slices.push(Slice { shard: ShardId(shard as u32), variable, start, len });
    }
    slices
}

/// Gives each shard the same number of whole blocks. The least loaded shards each get one of the remaining
/// blocks.
fn spread_across_shards(segment: BucketSegment, load: &mut [u64], slices: &mut Vec<Slice>) {
    let shards = load.len() as u64;
    let blocks = segment.len.div_ceil(BLOCK);
    let mut blocks_per_shard = vec![blocks / shards; load.len()];
    let mut order: Vec<usize> = (0..load.len()).collect();
    order.sort_by_key(|&shard| (load[shard], shard));
    for &shard in order.iter().take((blocks % shards) as usize) {
        blocks_per_shard[shard] += 1;
    }
    let (variable, mut start, end) = (segment.variable, segment.start, segment.start + segment.len);
    for (shard, &blocks) in blocks_per_shard.iter().enumerate().filter(|&(_, &blocks)| blocks > 0) {
        let len = (blocks * BLOCK).min(end - start);
        slices.push(Slice { shard: ShardId(shard as u32), variable, start, len });
        load[shard] += len;
        start += len;
    }
}

fn least_loaded(load: &[u64]) -> usize {
    (0..load.len()).min_by_key(|&shard| (load[shard], shard)).expect("there is at least one shard")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::layout::{Initializer, Variable};

    fn layout(shapes: &[&[u64]]) -> Layout {
        let variables = shapes.iter().enumerate();
        Layout::new(variables.map(|(i, s)| Variable::new(format!("v{i}"), s, Initializer::Zeros)).collect())
            .unwrap()
    }

    fn models() -> [(&'static str, Layout); 3] {
        [
            ("softmax", layout(&[&[784, 10], &[10]])),
            ("2nn", layout(&[&[784, 200], &[200], &[200, 200], &[200], &[200, 10], &[10]])),
            (
                "cnn",
                layout(&[
                    &[5, 5, 1, 32],
                    &[32],
                    &[5, 5, 32, 64],
                    &[64],
                    &[3136, 512],
                    &[512],
                    &[512, 10],
                    &[10],
                ]),
            ),
        ]
    }

    #[test]
    fn the_largest_shard_is_within_five_percent_of_the_mean() {
        for (name, layout) in models() {
            for shards in 1..=8 {
                let imbalance = Placement::new(&layout, shards).unwrap().imbalance();
                assert!(imbalance <= 1.05, "{name} on {shards} shards: {imbalance}");
            }
        }
    }

    #[test]
    fn a_shard_that_would_own_nothing_is_an_error() {
        let error = Placement::new(&layout(&[&[10]]), 2).unwrap_err();
        assert_eq!(error, PlacementError::Empty { shards: 2, values: 10, empty: ShardId(1) });
        assert_eq!(Placement::new(&layout(&[&[10]]), 0).unwrap_err(), PlacementError::Shards { found: 0 });
    }

    /// Checks that the slices cover the model exactly once, and returns them in the order of the flat buffer.
    fn in_model_order(placement: &Placement, layout: &Layout) -> Vec<Slice> {
        let mut slices = placement.slices().to_vec();
        slices.sort_by_key(|s| (s.variable, s.start));
        let mut next = 0;
        for s in &slices {
            let variable = layout.range(s.variable);
            assert_eq!(variable.start as u64 + s.start, next);
            assert!(s.start % BLOCK == 0 && s.len > 0);
            next += s.len;
            assert!(next <= variable.end as u64);
        }
        assert_eq!(next, layout.total());
        slices
    }

    fn vectors(lengths: &[u64]) -> Layout {
        layout(&lengths.iter().map(std::slice::from_ref).collect::<Vec<_>>())
    }

    fn size_difference(placement: &Placement) -> u64 {
        let sizes = || (0..placement.shards()).map(|s| placement.values_of(ShardId(s)));
        sizes().max().unwrap() - sizes().min().unwrap()
    }

    #[test]
    fn small_shards_form_one_bucket() {
        let layout = vectors(&[6 * BUCKET_SHARD_PARAMETERS_MIN - 1]);
        assert_eq!(Placement::on_servers(&layout, 2, 3), Placement::new(&layout, 6));
    }

    proptest! {
        #[test]
        fn every_parameter_has_one_owner(lengths in prop::collection::vec(1_u64..5000, 1..12), shards in 1_u32..9) {
            let layout = vectors(&lengths);
            let Ok(placement) = Placement::new(&layout, shards) else { return Ok(()) };
            in_model_order(&placement, &layout);
            prop_assert!(size_difference(&placement) <= UNSPLIT_PARAMETERS_MAX + BLOCK * lengths.len() as u64);
        }

        #[test]
        fn buckets_are_consecutive_and_even(
            mut lengths in prop::collection::vec(prop_oneof![1_u64..2000, 1_u64..2_000_000], 1..40),
            servers in 1_u32..5,
            buckets in 1_u32..9,
        ) {
            lengths.insert(lengths.len() / 2, u64::from(servers * buckets) * BUCKET_SHARD_PARAMETERS_MIN);
            let layout = vectors(&lengths);
            let placement = Placement::on_servers(&layout, servers, buckets).unwrap();
            prop_assert_eq!((placement.shards(), placement.buckets()), (servers * buckets, buckets));
            prop_assert!(in_model_order(&placement, &layout).is_sorted_by_key(|s| s.shard.0 % buckets));
            prop_assert!(size_difference(&placement) <= 4 * UNSPLIT_PARAMETERS_MAX + BLOCK * lengths.len() as u64);
        }
    }
}
