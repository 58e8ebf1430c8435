//! Mixes the running statistics of stale pushes, such as those of BatchNorm, into the servers' own.
//!
//! Each worker moves a statistic toward the same batch statistics, so a sum of stale changes overshoots, and
//! with enough workers it diverges. A convex combination of the workers' values cannot leave their range.

use super::reduce::ScaledContribution;

/// The weight of a push with this staleness.
///
/// With a weight of 1, workers that push in turn would each get their own values back. With 1 / (1 + staleness),
/// the statistics would follow the parameters only half as fast as in sync.
pub fn statistics_weight(staleness: u64) -> f32 {
    (1.0 + staleness as f32).sqrt().recip()
}

/// Moves `statistics` toward the values that the pushes hold from `offset` on. Their scales add up to at most 1.
///
/// An element whose bits are all zero is one that the worker has not changed, so that a push can omit constant
/// buffers. A worker sends the value zero as -0.0.
///
/// # Panics
/// If a push is too short.
pub fn mix_statistics(statistics: &mut [f32], pushes: &[ScaledContribution<'_>], offset: usize) {
    for (index, statistic) in (offset..).zip(statistics) {
        let changed = pushes.iter().filter(|push| push.values[index].to_bits() != 0);
        let (sum, weight) = changed.fold((0.0, 0.0), |(sum, weight), push| {
            (sum + push.scale * push.values[index], weight + push.scale)
        });
        if weight > 0.0 {
            // No term is subtracted, so rounding cannot make a variance negative.
            *statistic = f32::max(1.0 - weight, 0.0) * *statistic + sum;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_elements_move_toward_the_pushed_values() {
        let push = |values, scale| ScaledContribution { values, scale };
        let mut statistics = [8.0; 4];
        let pushes = [push(&[9.0, 0.0, 4.0, -0.0, 4.0], 0.5), push(&[9.0, 0.0, 0.0, 0.0, 16.0], 0.25)];
        mix_statistics(&mut statistics, &pushes, 1);
        assert_eq!(statistics, [8.0, 6.0, 4.0, 8.0]);
        assert_eq!([0, 3, 15].map(statistics_weight), [1.0, 0.5, 0.25]);
    }

    #[test]
    fn a_variance_converges_with_any_number_of_workers() {
        for workers in [1, 2, 8, 16, 100] {
            let (mut variance, mut pulled) = ([1.0], vec![1.0_f32; workers]);
            for worker in (0..workers).cycle().take(150 * workers) {
                let values = [0.9 * pulled[worker] + 0.1 * 0.01];
                let push =
                    ScaledContribution { values: &values, scale: statistics_weight(workers as u64 - 1) };
                mix_statistics(&mut variance, &[push], 0);
                assert!((0.00999..=1.0).contains(&variance[0]), "{workers} workers: {variance:?}");
                pulled[worker] = variance[0];
            }
            assert!(variance[0] < 0.0101, "{workers} workers: {variance:?}");
        }
    }
}
