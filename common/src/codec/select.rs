//! Selects the elements of largest magnitude in a variable, for top-k sparsification.
//!
//! Ties go to the lowest index.

use super::CodecScratch;
use super::kind::TopKFraction;

/// The number of samples used to estimate the threshold. Sampling pays off only if the variable has at least
/// `ELEMENTS_PER_SAMPLE_MIN` elements per sample.
const SAMPLES: usize = 1024;
/// The smallest ratio of a variable's length to `SAMPLES` at which sampling is used.
const ELEMENTS_PER_SAMPLE_MIN: usize = 4;

/// The elements of a variable that top-k selects, described by a magnitude threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopKSelection {
    /// The smallest selected magnitude, as the bit pattern of an f32. These bit patterns sort by magnitude,
    /// with NaN as the largest.
    threshold: u32,
    /// Elements whose magnitude equals the threshold are selected only below this index.
    ties_end: u64,
}

impl TopKSelection {
    /// The selection that includes every element.
    pub const ALL: Self = Self { threshold: 0, ties_end: u64::MAX };

    /// Calls `visit` with the slice-relative index of each selected element, in ascending order. The slice
    /// begins at element `start` of its variable.
    pub(super) fn for_each_index(self, values: &[f32], start: u64, mut visit: impl FnMut(usize)) {
        for_each_at_least(values, self.threshold, |index| {
            if start + (index as u64) < self.ties_end || magnitude(values[index]) > self.threshold {
                visit(index);
            }
        });
    }
}

/// Selects the given fraction of the variable's elements, by largest magnitude. Non-finite elements are
/// selected first.
pub fn select(variable: &[f32], fraction: TopKFraction, scratch: &mut CodecScratch) -> TopKSelection {
    let selected_count = fraction.selected_count(variable.len() as u64) as usize;
    if selected_count == variable.len() {
        return TopKSelection::ALL;
    }
    let magnitudes = &mut scratch.magnitudes;
    // Reserve for the worst case, so that later variables of this size never allocate, however many
    // candidates they have.
    magnitudes.clear();
    magnitudes.reserve(variable.len());
    let mut floor = estimate_threshold(variable, selected_count, magnitudes);
    gather_candidates(variable, floor, magnitudes);
    if magnitudes.len() < selected_count {
        floor = 0;
        gather_candidates(variable, floor, magnitudes);
    }
    let pivot = magnitudes.len() - selected_count;
    let (_, &mut threshold, above) = magnitudes.select_nth_unstable(pivot);
    let above = above.iter().filter(|&&magnitude| magnitude > threshold).count();
    let (mut ties, found) =
        (selected_count - above, magnitudes.iter().filter(|&&magnitude| magnitude == threshold).count());
    if ties == found {
        return TopKSelection { threshold, ties_end: u64::MAX };
    }
    let mut ties_end = 0;
    for_each_at_least(variable, threshold, |index| {
        if ties > 0 && magnitude(variable[index]) == threshold {
            (ties, ties_end) = (ties - 1, index as u64 + 1);
        }
    });
    TopKSelection { threshold, ties_end }
}

/// Estimates a magnitude that at least `selected_count` elements probably reach, but not many more.
///
/// The estimate is the sample that ranks three standard deviations below the threshold's expected rank. A
/// wrong estimate costs time, but does not affect the result.
fn estimate_threshold(variable: &[f32], selected_count: usize, scratch: &mut Vec<u32>) -> u32 {
    if variable.len() < ELEMENTS_PER_SAMPLE_MIN * SAMPLES {
        return 0;
    }
    // Take one sample from each part. Vary the offset, because a fixed stride could line up with the
    // variable's rows and columns.
    let part = variable.len() / SAMPLES;
    scratch.clear();
    scratch.extend((0..SAMPLES).map(|i| {
        let offset = (i as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        magnitude(variable[i * part + (offset as usize) % part])
    }));
    let rank = selected_count as f64 * SAMPLES as f64 / variable.len() as f64;
    let rank = (rank + 3.0 * rank.sqrt() + 4.0) as usize;
    if rank >= SAMPLES { 0 } else { *scratch.select_nth_unstable(SAMPLES - 1 - rank).1 }
}

fn gather_candidates(variable: &[f32], floor: u32, magnitudes: &mut Vec<u32>) {
    magnitudes.clear();
    if floor == 0 {
        magnitudes.extend(variable.iter().map(|&value| magnitude(value)));
    } else {
        for_each_at_least(variable, floor, |index| magnitudes.push(magnitude(variable[index])));
    }
}

fn magnitude(value: f32) -> u32 {
    value.abs().to_bits()
}

/// Calls `visit` with the index of each element whose magnitude is at least `threshold`, in ascending order.
fn for_each_at_least(values: &[f32], threshold: u32, mut visit: impl FnMut(usize)) {
    let (groups, rest) = values.as_chunks::<64>();
    // Compare as signed integers, which SSE2 supports. The sign bit is clear, so the order is the same.
    let below = threshold as i32 - 1;
    for (i, group) in groups.iter().enumerate() {
        let mut mask = super::mask(group, |value| magnitude(value) as i32 > below);
        while mask != 0 {
            visit(i * 64 + mask.trailing_zeros() as usize);
            mask &= mask - 1;
        }
    }
    for (i, &value) in rest.iter().enumerate() {
        if magnitude(value) >= threshold {
            visit(groups.len() * 64 + i);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::conformance::sample_values;
    use super::*;

    fn fraction(millionths: u32) -> TopKFraction {
        TopKFraction::from_millionths(millionths).unwrap()
    }

    fn selected_indices(variable: &[f32], fraction: TopKFraction, scratch: &mut CodecScratch) -> Vec<usize> {
        let mut indices = Vec::new();
        select(variable, fraction, scratch).for_each_index(variable, 0, |index| indices.push(index));
        indices
    }

    /// Selects by fully sorting the elements by magnitude, with NaN first and ties broken by index.
    fn oracle(variable: &[f32], fraction: TopKFraction) -> Vec<usize> {
        let mut order: Vec<usize> = (0..variable.len()).collect();
        let size = |i: usize| if variable[i].is_nan() { f64::INFINITY } else { f64::from(variable[i].abs()) };
        order.sort_by(|&a, &b| {
            let nan = variable[b].is_nan().cmp(&variable[a].is_nan());
            nan.then(size(b).total_cmp(&size(a))).then(a.cmp(&b))
        });
        order.truncate(fraction.selected_count(variable.len() as u64) as usize);
        order.sort_unstable();
        order
    }

    #[test]
    fn largest_magnitudes_are_selected_for_any_distribution() {
        let mut scratch = CodecScratch::default();
        for len in [1, 2, 63, 64, 65, 1_000, 5_000, 40_000] {
            let normal = sample_values(len as u64, len);
            let mut sorted = normal.clone();
            sorted.sort_by(f32::total_cmp);
            // The large elements are all at the end, to mislead an estimate from a few samples.
            let jump = (0..len).map(|i| if i * 10 > len * 9 { 1.0 + i as f32 } else { 1e-3 }).collect();
            let rows = (0..len).map(|i| ((i % 200) as f32 - 100.0) * 1e-3).collect();
            let few = (0..len).map(|i| if i % 997 == 5 { -2.0 } else { 0.0 }).collect();
            let nan = (0..len).map(|i| if i % 50 == 7 { f32::NAN } else { i as f32 }).collect();
            for variable in [normal, sorted, jump, rows, few, nan, vec![0.0; len], vec![-3.0; len]] {
                for millionths in [1, 1_000, 10_000, 100_000, 500_000, 999_000, 1_000_000] {
                    let found = selected_indices(&variable, fraction(millionths), &mut scratch);
                    let expected = oracle(&variable, fraction(millionths));
                    assert!(
                        found == expected,
                        "{millionths} millionths of {len}: {found:?}, not {expected:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn ties_go_to_the_lowest_index() {
        let variable = [1.0, -2.0, 2.0, 0.5, -2.0, 3.0, 2.0, 0.0, 0.0, 0.0];
        assert_eq!(selected_indices(&variable, fraction(100_000), &mut CodecScratch::default()), [5]);
        assert_eq!(selected_indices(&variable, fraction(300_000), &mut CodecScratch::default()), [1, 2, 5]);
        assert_eq!(
            selected_indices(&variable, fraction(700_000), &mut CodecScratch::default()),
            [0, 1, 2, 3, 4, 5, 6]
        );
        assert_eq!(
            selected_indices(&variable, fraction(800_000), &mut CodecScratch::default()),
            [0, 1, 2, 3, 4, 5, 6, 7]
        );
    }

    #[test]
    fn scratch_is_allocated_once() {
        let mut scratch = CodecScratch::default();
        selected_indices(&sample_values(1, 20_000), fraction(10_000), &mut scratch);
        let (memory, size) = (scratch.magnitudes.as_ptr(), scratch.magnitudes.capacity());
        for (seed, len) in [(2, 20_000), (3, 100), (4, 20_000)] {
            for millionths in [1, 10_000, 900_000] {
                selected_indices(&sample_values(seed, len), fraction(millionths), &mut scratch);
            }
        }
        assert_eq!((scratch.magnitudes.as_ptr(), scratch.magnitudes.capacity()), (memory, size));
    }

    proptest! {
        #[test]
        fn selection_matches_the_oracle_for_any_fraction(seed: u64, len in 1_usize..10_000, millionths in 1_u32..=1_000_000) {
            let variable = sample_values(seed, len);
            let found = selected_indices(&variable, fraction(millionths), &mut CodecScratch::default());
            prop_assert_eq!(found, oracle(&variable, fraction(millionths)));
        }
    }
}
