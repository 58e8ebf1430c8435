//! Numbers the evaluation points of a run.

use super::Training;

/// With [`Training::evaluate_early`], the first points are closer than the interval by up to this many halvings.
const HALVINGS_MAX: u32 = 4;
/// Each early spacing is used for this many points before it doubles, except the first, which is used for twice as many.
const POINTS_PER_SPACING: u128 = 4;

impl Training {
    /// The last evaluation point at or before this position, in examples or rounds.
    pub fn evaluation_point(&self, position: u64) -> u64 {
        let units = (u128::from(position) << self.halvings()) / u128::from(self.evaluate_every.max(1));
        let doublings = (units / POINTS_PER_SPACING).checked_ilog2().unwrap_or(0).min(self.halvings());
        (POINTS_PER_SPACING * u128::from(doublings) + (units >> doublings)) as u64
    }

    /// The position at which an evaluation point is reached.
    pub fn evaluation_position(&self, point: u64) -> u64 {
        let point = u128::from(point);
        let doublings = (point / POINTS_PER_SPACING).saturating_sub(1).min(self.halvings().into());
        let intervals = (point - POINTS_PER_SPACING * doublings).saturating_mul(self.evaluate_every.into());
        intervals.div_ceil(1 << (u128::from(self.halvings()) - doublings)).try_into().unwrap_or(u64::MAX)
    }

    fn halvings(&self) -> u32 {
        if self.evaluate_early { self.evaluate_every.max(1).ilog2().min(HALVINGS_MAX) } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn training(evaluate_every: u64, evaluate_early: bool) -> Training {
        let text = format!("batch = 1\npasses = 1\ncompute_threads = 1\nevaluate_every = {evaluate_every}");
        Training { evaluate_early, ..toml::from_str(&text).unwrap() }
    }

    #[test]
    fn early_points_are_at_most_a_quarter_apart_until_they_have_the_interval() {
        let positions = |early| Vec::from_iter((0..23).map(|n| training(16, early).evaluation_position(n)));
        assert_eq!(positions(false)[..3], [0, 16, 32]);
        assert_eq!(positions(true)[7..], [7, 8, 10, 12, 14, 16, 20, 24, 28, 32, 40, 48, 56, 64, 80, 96]);
    }

    #[test]
    fn each_point_begins_at_its_position() {
        for (every, early) in
            [1, 2, 3, 15, 16, 17, 6000, 1 << 50].into_iter().flat_map(|n| [(n, false), (n, true)])
        {
            let training = training(every, early);
            for point in 1..300 {
                let position = training.evaluation_position(point);
                let around = [position - 1, position].map(|position| training.evaluation_point(position));
                assert_eq!(around, [point - 1, point], "every {every}");
            }
        }
    }
}
