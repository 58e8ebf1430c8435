//! A deliberately simple computation of the reference parameters that workers hold when pulls are sent as
//! patches.

use std::cell::RefCell;
use std::ops::Range;

use windlass_common::codec::Codec;

/// Returns whether this pull codec sends parameters as patches to a reference.
pub(super) fn uses_patches(pull: Codec) -> bool {
    matches!(pull, Codec::TopK { .. } | Codec::Int4)
}

/// Computes the reference parameters that workers hold for each version of one shard.
#[derive(Debug)]
pub(super) struct ReferenceOracle {
    pull_codec: Codec,
    /// The lengths of the shard's slices.
    slice_lengths: Vec<usize>,
    /// The references for all versions up to the highest one requested so far.
    cache: RefCell<Vec<Vec<f32>>>,
}

impl ReferenceOracle {
    /// Creates the oracle for a shard whose slices have these lengths.
    pub(super) fn new(pull_codec: Codec, slice_lengths: Vec<usize>) -> Self {
        Self { pull_codec, slice_lengths, cache: RefCell::default() }
    }

    /// Returns the parameters that workers compute on at `version`. If pulls are not sent as patches, these
    /// are the parameters before encoding.
    pub(super) fn at_version(&self, versions: &[Vec<f32>], version: usize) -> Vec<f32> {
        if !uses_patches(self.pull_codec) {
            return versions[version].clone();
        }
        let mut cache = self.cache.borrow_mut();
        while cache.len() <= version {
            let mut next = cache.last().unwrap_or(&versions[0]).clone();
            match self.pull_codec {
                _ if cache.is_empty() => {}
                Codec::TopK { share } => {
                    self.apply_top_k_patch(share.as_millionths().into(), &versions[cache.len()], &mut next)
                }
                _ => self.apply_int4_patch(&versions[cache.len()], &mut next),
            }
            cache.push(next);
        }
        cache[version].clone()
    }

    /// Moves the reference toward the parameters, in multiples of one seventh of the largest difference in
    /// each block of 64.
    fn apply_int4_patch(&self, values: &[f32], reference: &mut [f32]) {
        for block in self.blocks() {
            let distances: Vec<f32> = block.clone().map(|i| values[i] - reference[i]).collect();
            let step = distances.iter().fold(0.0, |most, distance| distance.abs().max(most)) / 7.0;
            let is_finite = distances.iter().all(|distance| distance.is_finite());
            for (i, distance) in block.zip(distances) {
                let steps = if step.is_normal() { (distance / step).round_ties_even() as i8 } else { 0 };
                reference[i] += if is_finite { f32::from(steps) * step } else { f32::NAN };
            }
        }
    }

    fn blocks(&self) -> Vec<Range<usize>> {
        let (mut start, mut blocks) = (0, Vec::new());
        for len in &self.slice_lengths {
            blocks.extend((start..start + len).step_by(64).map(|block| block..(block + 64).min(start + len)));
            start += len;
        }
        blocks
    }

    /// In each block of 64, copies the parameters that differ most into the reference. Ties go to the lowest
    /// index.
    fn apply_top_k_patch(&self, millionths: u64, values: &[f32], reference: &mut [f32]) {
        for block in self.blocks() {
            let count = (block.len() as u64 * millionths + 500_000) / 1_000_000;
            let size = |i: usize| {
                let distance = (values[i] - reference[i]).abs();
                if distance.is_nan() { (true, 0.0) } else { (false, distance) }
            };
            let sizes: Vec<(bool, f32)> = block.clone().map(size).collect();
            let mut remaining: Vec<usize> = (0..sizes.len()).collect();
            for _ in 0..count.max(1) {
                let mut furthest = 0;
                for place in 1..remaining.len() {
                    if sizes[remaining[place]] > sizes[remaining[furthest]] {
                        furthest = place;
                    }
                }
                let selected = block.start + remaining.remove(furthest);
                reference[selected] = values[selected];
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_matches_hand_computation() {
        let references = ReferenceOracle::new("topk:2%".parse().unwrap(), vec![64, 3]);
        let mut second = vec![0.0; 67];
        (second[5], second[6], second[65], second[66]) = (1.0, -2.0, 3.0, -3.0);
        let versions = vec![vec![0.0; 67], second.clone(), second.clone()];
        let last = references.at_version(&versions, 2);
        let first = references.at_version(&versions, 1);
        assert_eq!((first[5], first[6], first[65], first[66]), (0.0, -2.0, 3.0, 0.0));
        assert_eq!((last[5], last[66]), (1.0, -3.0));
        assert_eq!(references.at_version(&versions, 0), versions[0]);
    }
}
