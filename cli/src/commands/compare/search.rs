//! Decides which learning rate to try next, from the results so far.

/// The distances between learning rates, in decades. A third is that of McMahan et al. 2017, section 3.
pub(super) const THIRD: f64 = 1.0 / 3.0;
pub(super) const HALF: f64 = 0.5;
pub(super) const DECADE: f64 = 1.0;
/// How many times a grid may be extended in each direction, and how far a search may move from a neighbor's result.
const EXTENSIONS_MAX: usize = 3;
const MOVES_MAX: usize = 6;

/// The result of a trial. In every field, higher is better, and the first that differs decides.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub(super) struct Score {
    /// How soon it reached the target, if it did.
    pub(super) speed: Option<f64>,
    pub(super) metric: f64,
    /// The negative loss, because small validation sets often tie.
    pub(super) fit: Option<f64>,
}

/// A learning rate, and its score unless its run has diverged.
pub(super) type Trial = (f64, Option<Score>);

/// Where a search begins.
#[derive(Clone, Debug)]
pub(super) enum Start {
    /// Tries all of these, in ascending order.
    Grid(Vec<f64>),
    /// Starts at the best learning rate of a similar row, which had this [`Score::metric`].
    Neighbor { lr: f64, metric: f64 },
}

/// A search that continues while its best learning rate is the lowest or the highest.
#[derive(Clone, Debug)]
pub(super) struct Search {
    pub(super) start: Start,
    /// The distance to each further learning rate. After whole decades, the halves around the best one follow.
    pub(super) step: f64,
}

impl Search {
    /// Returns the next learning rate, given the trials in the order in which this has asked for them.
    pub(super) fn next(&self, trials: &[Trial]) -> Option<f64> {
        let (first, limit) = match &self.start {
            Start::Grid(lrs) => (lrs.as_slice(), EXTENSIONS_MAX),
            Start::Neighbor { lr, .. } => (std::slice::from_ref(lr), MOVES_MAX),
        };
        let extension = |trials: &[Trial]| self.extension(trials, (first[0], first[first.len() - 1]), limit);
        let Some(count) = (first.len()..=trials.len()).find(|&count| extension(&trials[..count]).is_none())
        else {
            return first.get(trials.len()).copied().or_else(|| extension(trials));
        };
        let (best, _) = trials[best(&trials[..count]).filter(|_| self.step == DECADE)?];
        [-HALF, HALF].get(trials.len() - count).map(|&decades| shifted(best, decades))
    }

    fn extension(&self, trials: &[Trial], (low, high): (f64, f64), limit: usize) -> Option<f64> {
        let lrs = || trials.iter().map(|trial| trial.0);
        let (lowest, highest) = (lrs().fold(low, f64::min), lrs().fold(high, f64::max));
        let (below, above) = (lrs().filter(|&lr| lr < low).count(), lrs().filter(|&lr| lr > high).count());
        let down = (below < limit).then(|| shifted(lowest, -self.step));
        let up = (above < limit).then(|| shifted(highest, self.step));
        let Some(best) = best(trials).map(|index| trials[index].0) else { return down };
        let metrics = || trials.iter().filter_map(|trial| Some(trial.1?.metric));
        let (worst, top) = (metrics().fold(f64::MAX, f64::min), metrics().fold(f64::MIN, f64::max));
        let is_tied = trials.iter().all(|trial| trial.1 == trials[0].1);
        let has_one_metric = top == worst && metrics().count() == trials.len();
        match self.start {
            // Equal results do not show the direction.
            Start::Grid(_) if is_tied && below <= above => down,
            Start::Grid(_) if is_tied => up,
            // If only the loss differs, the model may have learned nothing yet.
            Start::Neighbor { .. } if has_one_metric && below > 0 && above == 0 => up,
            _ if best == lowest => down,
            // Where this row collapses to guessing, only noise tells its trials apart.
            Start::Neighbor { metric, .. } if best != highest && top - worst < (metric - top) / 10.0 => down,
            _ => up.filter(|_| best == highest),
        }
    }
}

/// The index of the best trial. Among equals, the earliest wins.
pub(super) fn best(trials: &[Trial]) -> Option<usize> {
    (0..trials.len())
        .filter(|&index| trials[index].1.is_some())
        .reduce(|best, index| if trials[index].1 > trials[best].1 { index } else { best })
}

/// The learning rate so many decades away, rounded to three digits so that directory names stay readable. Series such as
/// 0.1, 0.215, 0.464, 1 continue without rounding drift.
pub(super) fn shifted(lr: f64, decades: f64) -> f64 {
    let in_series = 10_f64.powf((6.0 * lr.log10()).round() / 6.0);
    let exact = 10_f64.powf(decades) * if (in_series / lr - 1.0).abs() < 0.01 { in_series } else { lr };
    format!("{exact:.2e}").parse().unwrap_or(exact)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The best learning rate and the number of trials.
    fn run(search: &Search, metric: impl Fn(f64) -> Option<f64>) -> (Option<f64>, usize) {
        let mut trials = Vec::<Trial>::new();
        while let Some(lr) = search.next(&trials) {
            assert!(trials.iter().all(|trial| trial.0 != lr), "{lr} is repeated");
            trials.push((lr, metric(lr).map(|metric| Score { speed: None, metric, fit: None })));
        }
        (best(&trials).map(|index| trials[index].0), trials.len())
    }

    fn cold() -> Search {
        Search { start: Start::Grid(vec![0.001, 0.01, 0.1]), step: DECADE }
    }

    fn warm(lr: f64) -> Search {
        Search { start: Start::Neighbor { lr, metric: 0.0 }, step: HALF }
    }

    #[test]
    fn a_peak_is_found_from_any_start_and_cheaply_from_a_neighbor() {
        for peak in (-7..=7).map(|halves| shifted(0.01, HALF * f64::from(halves))) {
            let metric = |lr: f64| (lr < 5.0 * peak).then(|| -(lr / peak).log10().abs());
            assert_eq!(run(&cold(), metric).0, Some(peak));
            for (halves, trials) in [(-2.0, 5), (-1.0, 4), (0.0, 3), (1.0, 3), (3.0, 5)] {
                assert_eq!(run(&warm(shifted(peak, HALF * halves)), metric), (Some(peak), trials));
            }
        }
    }

    #[test]
    fn a_search_leaves_a_plateau_of_guessing_and_always_ends() {
        let guessing = |lr: f64| -0.9 - 0.001 * lr.log10().abs();
        assert_eq!(run(&warm(1.0), |lr| Some(if lr == 0.0316 { 0.0 } else { guessing(lr) })).0, Some(0.0316));
        assert_eq!(run(&cold(), |lr| Some(if lr == 10.0 { 0.9 } else { 0.1 })).0, Some(10.0));
        assert_eq!([run(&cold(), |_| None), run(&warm(1.0), |_| Some(0.0))], [(None, 6), (Some(1.0), 3)]);
    }

    #[test]
    fn a_search_looks_upward_even_if_a_model_that_learns_nothing_has_a_better_loss_below() {
        let (search, mut trials) = (warm(1.0), Vec::<Trial>::new());
        while let Some(lr) = search.next(&trials) {
            let metric = if lr == 3.16 { 0.9 } else { 0.3 };
            trials.push((lr, Some(Score { speed: None, metric, fit: Some(-lr) })));
        }
        assert_eq!(Vec::from_iter(trials.iter().map(|trial| trial.0)), [1.0, 0.316, 3.16, 10.0]);
    }

    #[test]
    fn the_target_decides_then_the_metric_then_the_loss() {
        let trials = [(None, 0.9, -0.3), (None, 0.9, -0.2), (None, 0.95, -0.4), (Some(-9.0), 0.8, -0.5)]
            .map(|(speed, metric, fit)| (1.0, Some(Score { speed, metric, fit: Some(fit) })));
        assert_eq!([2, 3, 4].map(|count| best(&trials[..count])), [1, 2, 3].map(Some));
    }

    #[test]
    fn a_series_continues_without_drift() {
        assert_eq!([0.1, 0.215, 0.464, 0.05].map(|lr| shifted(lr, THIRD)), [0.215, 0.464, 1.0, 0.108]);
        assert_eq!([shifted(0.0464, -THIRD), shifted(0.316, HALF)], [0.0215, 1.0]);
    }
}
