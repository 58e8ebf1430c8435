//! Converts the summary of an experiment to what the report shows.

use windlass_common::records::{Evaluation, Summary};
use windlass_report::{ClientContribution, Cost, Outcome as RunStatus, Point, RunResult, crossing};

use crate::config::Planned;

/// A run that has ended.
#[derive(Debug)]
pub(crate) struct ExperimentResult {
    pub(crate) planned: Planned,
    pub(crate) summary: Summary,
    pub(crate) status: RunStatus,
    /// Whether the run is from an earlier invocation.
    pub(crate) is_cached: bool,
}

impl ExperimentResult {
    /// The run as the report shows it.
    pub(crate) fn for_report(&self, target: Option<f64>) -> RunResult {
        let plan = &self.planned.plan;
        RunResult {
            client_contributions: self.contributions(),
            ..run_result(plan.seed, self.status.clone(), &self.summary, target)
        }
    }

    fn contributions(&self) -> Vec<ClientContribution> {
        let (tallies, accuracies) = (&self.summary.client_tallies, &self.summary.launcher.client_accuracy);
        if tallies.is_empty() && accuracies.is_empty() {
            return Vec::new();
        }
        let clients = &self.planned.plan.clients;
        let contribution = |client: u32| {
            // The tallies are sorted by client, and omit clients that were never selected.
            let found = tallies.binary_search_by_key(&client, |tally| tally.client);
            let tally = found.map(|index| tallies[index]).unwrap_or_default();
            ClientContribution {
                client: client.into(),
                asked: tally.asked,
                aggregated: tally.aggregated,
                late: tally.late,
                dropped: tally.dropped,
                examples: clients.sizes.get(client as usize).copied().unwrap_or(0).into(),
                accuracy: accuracies.get(client as usize).copied().flatten(),
            }
        };
        (0..clients.count).map(contribution).collect()
    }
}

/// The report's entry for a run that could not start.
pub(crate) fn failed_run(seed: u64, reason: String) -> RunResult {
    run_result(seed, RunStatus::Failed { reason }, &Summary::default(), None)
}

fn run_result(seed: u64, outcome: RunStatus, summary: &Summary, target: Option<f64>) -> RunResult {
    let curve: Vec<Point> =
        summary.launcher.evaluations.iter().map(|evaluation| point(summary, evaluation)).collect();
    RunResult {
        seed,
        outcome,
        at_target: target.and_then(|target| crossing(&curve, target)),
        at_end: curve.last().map(Cost::from),
        best_accuracy: curve.iter().map(|point| point.accuracy).fold(f64::NAN, f64::max),
        staleness_mean: summary.staleness_mean.unwrap_or(f64::NAN),
        staleness_p95: summary.staleness_p95.map_or(f64::NAN, |staleness| staleness as f64),
        idle_share: summary.idle_share.iter().map(|idle| idle.unwrap_or(f64::NAN)).collect(),
        pushes_late: summary.pushes_late,
        examples_late: summary.examples_wasted,
        client_contributions: Vec::new(),
        curve,
    }
}

/// An evaluation with its cost so far. Bytes and wasted work are known only for the whole run, so they are prorated
/// by pushes.
fn point(summary: &Summary, evaluation: &Evaluation) -> Point {
    let prorated =
        |total: u64| (total as f64 * evaluation.pushes as f64 / summary.pushes.max(1) as f64).round() as u64;
    Point {
        seconds: evaluation.at_us.saturating_sub(summary.started_us.unwrap_or(0)) as f64 / 1e6,
        steps: evaluation.step.unwrap_or(evaluation.pushes),
        pushes: evaluation.pushes,
        gradient_evaluations: evaluation.examples + prorated(summary.examples_wasted),
        payload_bytes_up: prorated(summary.payload_bytes_up),
        payload_bytes_down: prorated(summary.payload_bytes_down),
        wire_bytes_up: prorated(summary.wire_bytes_up),
        wire_bytes_down: prorated(summary.wire_bytes_down),
        accuracy: evaluation.metrics.accuracy.unwrap_or(f64::NAN),
        loss: evaluation.metrics.loss.unwrap_or(f64::NAN),
    }
}
