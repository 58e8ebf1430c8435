//! Computes the squared norms of updates, and aggregates updates in ways that tolerate outliers.

/// The number of independent accumulators, which let the loop vectorize.
const LANES: usize = 8;

/// Returns the sum of the squares of `values`. The sum cannot overflow, so it is finite if and only if every
/// element is.
pub fn sum_of_squares(values: &[f32]) -> f64 {
    let square = |value: f32| f64::from(value) * f64::from(value);
    let (blocks, rest) = values.as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    for block in blocks {
        sums.iter_mut().zip(block).for_each(|(sum, &value)| *sum += square(value));
    }
    sums.into_iter().chain(rest.iter().copied().map(square)).sum()
}

/// Writes the coordinate-wise mean of `updates`, without the `trim` largest and smallest elements of each coordinate.
/// If that would leave none, the result is the median. Elements are added in ascending order, in f64.
///
/// # Panics
/// If there is no update, or one is shorter than `mean`.
pub fn trimmed_mean(updates: &[&[f32]], trim: usize, mean: &mut [f32]) {
    let trim = trim.min((updates.len() - 1) / 2);
    let mut column = vec![0.0_f32; updates.len()];
    for (index, result) in mean.iter_mut().enumerate() {
        column.iter_mut().zip(updates).for_each(|(element, update)| *element = update[index]);
        column.sort_unstable_by(f32::total_cmp);
        let middle = &column[trim..column.len() - trim];
        *result = (middle.iter().copied().map(f64::from).sum::<f64>() / middle.len() as f64) as f32;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::{Rng, RngPurpose};

    fn combined(updates: &[&[f32]], trim: usize) -> [f32; 2] {
        let mut mean = [0.0; 2];
        trimmed_mean(updates, trim, &mut mean);
        mean
    }

    #[test]
    fn coordinates_are_trimmed_independently() {
        let updates: [&[f32]; 5] = [&[1.0, 9.0], &[1e30, 2.0], &[2.0, -1e30], &[6.0, 4.0], &[-7.0, 3.0]];
        assert_eq!(combined(&updates, 1), [3.0, 3.0]);
        assert_eq!(combined(&updates, usize::MAX), [2.0, 3.0]);
        assert_eq!(combined(&updates[..4], usize::MAX), [4.0, 3.0]);
        assert_eq!(combined(&updates[..1], usize::MAX), [1.0, 9.0]);
    }

    /// Returns integers of widely varying magnitude, with ties. Their sums and the sums of their squares are
    /// exact in f64.
    fn random_integers(rng: &mut Rng, len: usize) -> Vec<i64> {
        let number = |_| (rng.below(9) as i64 - 4) << (4 * rng.below(5));
        (0..len).map(number).collect()
    }

    #[test]
    fn both_kernels_match_integer_arithmetic() {
        for seed in 0..500 {
            let rng = &mut Rng::new(seed, RngPurpose::Simulation(0));
            let [count, len, trim] = [1 + rng.below(9), rng.below(40), rng.below(6)].map(|n| n as usize);
            let integers = Vec::from_iter((0..count).map(|_| random_integers(rng, len)));
            let updates =
                Vec::from_iter(integers.iter().map(|row| Vec::from_iter(row.iter().map(|&n| n as f32))));
            let expected = (0..len).map(|index| {
                let mut column = Vec::from_iter(integers.iter().map(|row| row[index]));
                column.sort_unstable();
                for _ in 0..trim {
                    if let [_, middle @ .., _] = &column[..]
                        && !middle.is_empty()
                    {
                        column = middle.to_vec();
                    }
                }
                (column.iter().sum::<i64>() as f64 / column.len() as f64) as f32
            });
            let mut mean = vec![f32::NAN; len];
            trimmed_mean(&Vec::from_iter(updates.iter().map(Vec::as_slice)), trim, &mut mean);
            assert_eq!(mean, Vec::from_iter(expected), "seed {seed}");
            let squares: i64 = integers[0].iter().map(|n| n * n).sum();
            assert_eq!(sum_of_squares(&updates[0]), squares as f64, "seed {seed}");
        }
    }

    #[test]
    fn the_sum_of_squares_is_finite_exactly_if_every_element_is() {
        assert_eq!(sum_of_squares(&[3.0; 19]), 171.0);
        assert!(sum_of_squares(&[f32::MAX; 19]).is_finite());
        for (index, bad) in [(0, f32::NAN), (9, f32::INFINITY), (18, f32::NEG_INFINITY)] {
            let mut values = [1.0; 19];
            values[index] = bad;
            assert!(!sum_of_squares(&values).is_finite());
        }
    }
}
