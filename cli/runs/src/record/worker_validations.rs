//! Averages what the workers of a run outside a study have reported with `validate=`.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::WorkerId;
use windlass_common::wire::Validation;

/// The workers' results, in the order of the log.
#[derive(Debug, Default, PartialEq)]
pub(super) struct WorkerValidations(Vec<Report>);

#[derive(Debug, PartialEq)]
struct Report {
    at_us: u64,
    worker: WorkerId,
    result: Validation,
}

impl WorkerValidations {
    pub(super) fn add(&mut self, at_us: u64, worker: WorkerId, result: &Validation) {
        self.0.push(Report { at_us, worker, result: result.clone() });
    }

    /// The mean results, each with its time. The last is that of the last model.
    pub(super) fn curve(&self) -> Vec<(u64, Validation)> {
        curve_of(&self.0)
    }
}

/// Every mean covers the same workers: those that have validated the last model. If they do not all get every model,
/// it has the latest result of each, and is taken whenever all that still train have a new one.
fn curve_of(reports: &[Report]) -> Vec<(u64, Validation)> {
    let last_round = reports.last().map(|last| last.result.round);
    let (last, mut earlier): (Vec<_>, Vec<_>) =
        reports.iter().partition(|report| Some(report.result.round) == last_round);
    let last = BTreeMap::from_iter(last.into_iter().map(|report| (report.worker, report)));
    earlier.retain(|report| last.contains_key(&report.worker));
    let ends = BTreeMap::from_iter(earlier.iter().enumerate().map(|(index, report)| (report.worker, index)));
    let (mut curve, mut latest, mut awaited) =
        (Vec::new(), BTreeMap::new(), BTreeSet::from_iter(last.keys()));
    for (index, report) in earlier.into_iter().enumerate() {
        latest.insert(report.worker, report);
        awaited.remove(&report.worker);
        if awaited.is_empty() {
            curve.extend(mean_of(&latest));
            awaited.extend(ends.iter().filter(|(_, end)| **end > index).map(|(worker, _)| worker));
        }
    }
    curve.extend(mean_of(&last));
    curve
}

fn mean_of(reports: &BTreeMap<WorkerId, &Report>) -> Option<(u64, Validation)> {
    let newest = reports.values().max_by_key(|report| report.at_us)?;
    Some((newest.at_us, Validation::mean(newest.result.round, reports.values().map(|report| &report.result))))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The mean losses for these pairs of a worker and a round. Worker 0 reports the round, and worker 1 adds 100.
    fn losses(reports: &[(u32, u64)]) -> Vec<f64> {
        let report = |(at_us, &(worker, round)): (u64, &(u32, u64))| {
            let metrics = vec![("loss".to_owned(), round as f64 + f64::from(100 * worker))];
            let result = Validation { round, examples: 10, metrics, coverage: None };
            Report { at_us, worker: WorkerId(worker), result }
        };
        let curve = curve_of(&Vec::from_iter((0..).zip(reports).map(report)));
        curve.iter().map(|(_, mean)| mean.metric("loss").unwrap()).collect()
    }

    #[test]
    fn every_mean_covers_the_same_workers() {
        assert_eq!(losses(&[(0, 0), (1, 0), (1, 1), (0, 1), (0, 2), (1, 2)]), [50.0, 51.0, 52.0]);
        let with_straggler = [(0, 0), (0, 1), (0, 2), (1, 2), (1, 3), (1, 4), (0, 4), (1, 4)];
        assert_eq!(losses(&with_straggler), [52.0, 52.5, 54.0]);
        assert_eq!(losses(&[(0, 0), (1, 0), (0, 1), (0, 2)]), [0.0, 1.0, 2.0], "worker 1 is lost");
    }
}
