//! Ranks the global models of a study's run.
//!
//! Two models are compared only on the sites that have validated both. A model remains a candidate until another one
//! beats it on all of its sites, so there are several candidates only if the sites have changed.

use std::cmp::Ordering;
use std::path::Path;

use serde::{Deserialize, Serialize};
use windlass_common::exit::Exit;
use windlass_common::metric::{LOSS, Metric};
use windlass_common::wire::Validation;
use windlass_process::{OrExit, Outcome};

use super::SiteResults;

const RANKING_FILE: &str = "best.json";
/// The most candidates, each of which takes the disk space of a model.
const CANDIDATES_MAX: usize = 8;

/// The models that no other has beaten on all of their sites.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ranking {
    pub metric: Metric,
    /// The last one is the best: it has won the latest comparison.
    candidates: Vec<Candidate>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Candidate {
    round: u64,
    sites: SiteResults,
}

impl Ranking {
    pub fn new(metric: Metric) -> Self {
        Self { metric, candidates: Vec::new() }
    }

    pub fn load(run: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(run.join(RANKING_FILE)).ok()?).ok()
    }

    pub fn save(&self, run: &Path) -> Outcome<()> {
        super::write_whole(run, RANKING_FILE, &serde_json::to_string_pretty(self).or_exit(Exit::System)?)
    }

    /// The round of the best model.
    pub fn best(&self) -> Option<u64> {
        self.candidates.last().map(|candidate| candidate.round)
    }

    /// The rounds of all candidates, ending with the best.
    pub fn rounds(&self) -> Vec<u64> {
        self.candidates.iter().map(|candidate| candidate.round).collect()
    }

    /// Ranks the latest model. A round that is repeated discards all later ones.
    pub fn add(&mut self, round: u64, sites: SiteResults) {
        let metric = &self.metric;
        self.candidates.retain(|earlier| earlier.round < round);
        if advantage(metric, &sites, &sites).is_none() {
            return;
        }
        let latest = Candidate { round, sites };
        // The latest model wins a tie, unless it lacks some of the other's sites.
        let is_better = |earlier: &Candidate| match compare(metric, &latest.sites, &earlier.sites) {
            Some(Ordering::Equal) => !latest.covers(earlier, metric),
            ordering => ordering == Some(Ordering::Less),
        };
        self.candidates.retain(|earlier| is_better(earlier) || !latest.covers(earlier, metric));
        let is_beaten =
            self.candidates.iter().any(|earlier| is_better(earlier) && earlier.covers(&latest, metric));
        let winner = self.candidates.iter().rposition(is_better).map(|index| self.candidates.remove(index));
        self.candidates.extend((!is_beaten).then_some(latest).into_iter().chain(winner));
        if self.candidates.len() > CANDIDATES_MAX {
            self.candidates.remove(0);
        }
    }
}

impl Candidate {
    /// Whether every site that has reported the metric for `other` has also reported it for this model.
    fn covers(&self, other: &Self, metric: &Metric) -> bool {
        let has_metric = |result: &Validation| metric.value_in(&result.to_metrics()).is_some();
        other.sites.iter().filter(|(_, result)| has_metric(result)).all(|(site, result)| {
            self.sites.get(site).is_some_and(|own| own.coverage == result.coverage && has_metric(own))
        })
    }
}

/// Compares two models by the metric, and then by their loss.
fn compare(metric: &Metric, one: &SiteResults, other: &SiteResults) -> Option<Ordering> {
    let sign = |metric: &Metric| advantage(metric, one, other)?.partial_cmp(&0.0);
    Some(sign(metric)?.then_with(|| sign(&Metric::standard(LOSS)).unwrap_or(Ordering::Equal)))
}

/// How much better `one` is, summed over the examples of the sites that report the metric for both models.
/// Gains and losses that cancel up to the rounding of float32 are a tie.
fn advantage(metric: &Metric, one: &SiteResults, other: &SiteResults) -> Option<f64> {
    let differences = one.iter().filter_map(|(site, one)| {
        let other = other.get(site).filter(|other| other.coverage == one.coverage)?;
        let (value, rival) = (metric.value_in(&one.to_metrics())?, metric.value_in(&other.to_metrics())?);
        let rounding = (value.abs() + rival.abs()) * f64::from(f32::EPSILON);
        Some([metric.oriented(value - rival), rounding].map(|term| term * one.examples as f64))
    });
    let [sum, rounding] = differences.reduce(|a, b| [a[0] + b[0], a[1] + b[1]])?;
    Some(if sum.abs() <= rounding { 0.0 } else { sum })
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::WorkerId;

    use super::*;

    fn results(name: &str, sites: &[(u32, f64)], coverage: Option<u32>) -> SiteResults {
        let result = |&(site, value): &(u32, f64)| {
            let (examples, metrics) = (100 * (u64::from(site) + 1), vec![(name.to_owned(), value)]);
            (WorkerId(site), Validation { round: 0, examples, metrics, coverage })
        };
        sites.iter().map(result).collect()
    }

    /// The candidates after these rounds. Site n has 100 (n + 1) examples.
    fn rank(name: &str, rounds: &[&[(u32, f64)]]) -> Vec<u64> {
        let mut ranking = Ranking::new(Metric::standard(name));
        (0..).zip(rounds).for_each(|(round, sites)| ranking.add(round, results(name, sites, None)));
        ranking.rounds()
    }

    #[test]
    fn a_site_with_hard_cases_decides_nothing_by_joining_or_leaving() {
        assert_eq!(rank("auc", &[&[(0, 0.8)], &[(0, 0.81), (1, 0.5)]]), [1]);
        assert_eq!(rank("auc", &[&[(0, 0.8), (1, 0.5)], &[(0, 0.79)]]), [0]);
    }

    #[test]
    fn a_model_that_more_sites_validated_wins_ties_and_is_never_discarded() {
        assert_eq!(rank("auc", &[&[(0, 1.0), (1, 0.5)], &[(0, 1.0)]]), [0]);
        assert_eq!(rank("auc", &[&[(0, 0.8), (1, 0.5)], &[(0, 0.9)], &[(0, 0.7), (1, 0.5)]]), [0, 1]);
    }

    #[test]
    fn one_more_correct_example_here_and_one_fewer_there_is_a_tie() {
        for correct in 1..99_u8 {
            let [a, b] = [0, 1].map(|moved| {
                [(0, f64::from(f32::from(correct + moved) / 100.0)), (1, f64::from(150 - moved) / 200.0)]
            });
            assert_eq!([rank("accuracy", &[&a, &b]), rank("accuracy", &[&b, &a])], [[1], [1]]);
        }
    }

    #[test]
    fn sites_count_by_their_examples_in_the_direction_of_the_metric() {
        let rounds: &[&[_]] = &[&[(0, 0.8), (1, 0.5)], &[(0, 0.65), (1, 0.6)]];
        assert_eq!([rank("auc", rounds), rank("loss", rounds)], [[1], [0]]);
    }

    #[test]
    fn a_model_that_cannot_be_compared_waits_for_its_sites_to_return() {
        assert_eq!(rank("auc", &[&[(0, 0.7)], &[(1, 0.9)]]), [0, 1]);
        assert_eq!(rank("auc", &[&[(0, 0.7)], &[(1, 0.9)], &[(0, 0.6), (1, 0.95)]]), [2, 0]);
    }

    #[test]
    fn means_of_a_combiner_are_compared_only_if_they_cover_the_same_sites() {
        let mut ranking = Ranking::new(Metric::standard("auc"));
        for (round, value, coverage) in [(0, 0.7, 12), (1, 0.9, 1), (2, 0.6, 12)] {
            ranking.add(round, results("auc", &[(0, value)], Some(coverage)));
        }
        assert_eq!(ranking.rounds(), [1, 0]);
    }

    #[test]
    fn a_rollback_discards_later_models_and_a_missing_metric_wins_nothing() {
        let mut ranking = Ranking::new(Metric::standard("auc"));
        for (round, name, value) in [(3, "auc", 0.9), (2, "auc", 0.6), (3, "f1", 1.0)] {
            ranking.add(round, results(name, &[(0, value)], None));
        }
        assert_eq!(ranking.rounds(), [2]);
    }
}
