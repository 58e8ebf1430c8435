//! Names, colors and aggregates the rows of a report.
//!
//! A `Series` wraps one `ModeResult`, and computes means over its runs and totals for its federated
//! clients. Every row has a unique label, and rows with the same mode name have the same color.

use std::collections::BTreeMap;

use crate::data::{
    ClientContribution, Comparison, Cost, LearningCurvePoint, ModeResult, Outcome, RunResult, SettingKind,
};
use crate::format::{Unit, compact_number, format_mean};
use crate::statistics::{Mean, mean};

/// The placeholder text for a measurement that a run did not record.
pub(crate) const MISSING: &str = "missing";

/// One row of the comparison, with its label and chart style.
#[derive(Debug)]
pub(crate) struct Series<'a> {
    /// The row's position in the comparison, which determines its dash pattern.
    pub(crate) index: usize,
    /// The position of the mode's name among the distinct names, which determines the color and the marker
    /// shape.
    pub(crate) color_index: usize,
    /// The mode's name, plus whatever distinguishes this row from others of that mode, except the learning
    /// rate and the sweep value.
    pub(crate) name: String,
    /// `name` with the learning rate, if that tells the row from another.
    pub(crate) full_name: String,
    /// A display name that is unique among the rows.
    pub(crate) label: String,
    /// The settings and runs of the training mode in this row.
    pub(crate) mode: &'a ModeResult,
}

impl ClientContribution {
    /// The updates that were not sent, because their round or the run had ended.
    pub(crate) fn unfinished(&self) -> u64 {
        self.asked.saturating_sub(self.aggregated + self.late + self.dropped)
    }

    /// Returns the fraction of requested updates that were aggregated, or `None` if none were requested.
    pub(crate) fn aggregated_fraction(&self) -> Option<f64> {
        (self.asked > 0).then(|| self.aggregated as f64 / self.asked as f64)
    }
}

/// Builds the rows of a comparison, in display order.
pub(crate) fn series(comparison: &Comparison) -> Vec<Series<'_>> {
    let swept = comparison.sweep.as_ref().map(|sweep| sweep.flag.as_str());
    let mut modes: Vec<&str> = Vec::new();
    let mut labels: Vec<String> = Vec::new();
    let mut all = Vec::new();
    for (index, mode) in comparison.modes.iter().enumerate() {
        let color_index = modes.iter().position(|name| *name == mode.name).unwrap_or_else(|| {
            modes.push(&mode.name);
            modes.len() - 1
        });
        let is_twin =
            |other: &&ModeResult| (&other.name, &other.sweep_value) == (&mode.name, &mode.sweep_value);
        let twins: Vec<&ModeResult> = comparison.modes.iter().filter(is_twin).collect();
        let has_own_learning_rate =
            twins.iter().any(|twin| twin.rate.total_cmp(&mode.rate).is_ne()) && !mode.rate.is_nan();
        let name = match distinguishing_label(mode, &twins, has_own_learning_rate) {
            Some(distinction) => format!("{} ({distinction})", mode.name),
            None => mode.name.clone(),
        };
        let mut label = if has_own_learning_rate {
            format!("{name} (lr {})", compact_number(mode.rate))
        } else {
            name.clone()
        };
        let full_name = label.clone();
        let varying = swept.filter(|&flag| !mode.is_baseline || flag != "workers");
        if let (Some(flag), Some(value)) = (varying, &mode.sweep_value) {
            label.push_str(&format!(" at {flag}={value}"));
        }
        let same = labels.iter().filter(|other| **other == label).count();
        labels.push(label.clone());
        let label = if same == 0 { label } else { format!("{label} ({})", same + 1) };
        all.push(Series { index, color_index, name, full_name, label, mode });
    }
    all
}

/// Returns a label that distinguishes `mode` among `twins`, which are all rows of that mode including itself.
/// The label is the only differing setting if that is short, or else the run directory.
fn distinguishing_label(
    mode: &ModeResult,
    twins: &[&ModeResult],
    has_own_learning_rate: bool,
) -> Option<String> {
    const VALUE_CHARACTERS_MAX: usize = 20;
    let settings = twins.iter().flat_map(|twin| &twin.settings);
    let names = settings
        .filter(|s| s.kind != SettingKind::Derived && !["lr", "script lr", "lr factor"].contains(&&*s.name))
        .map(|s| s.name.as_str());
    let mut differing: Vec<&str> =
        names.filter(|name| twins.iter().any(|twin| twin.setting(name) != mode.setting(name))).collect();
    differing.sort_unstable();
    differing.dedup();
    let value = |name| mode.setting(name).unwrap_or("none");
    let is_short =
        |name| twins.iter().all(|twin| twin.setting(name).is_none_or(|v| v.len() <= VALUE_CHARACTERS_MAX));
    match differing[..] {
        [] if twins.len() == 1 || has_own_learning_rate => None,
        [name] if is_short(name) => Some(format!("{name}={}", value(name))),
        _ => mode.runs.first().map(|run| run.directory.clone()).filter(|directory| !directory.is_empty()),
    }
}

impl<'a> Series<'a> {
    /// The learning rate, with a mark if a search chose it; empty for a script.
    pub(crate) fn learning_rate_label(&self) -> String {
        let tuned = match self.mode.rate_factor {
            Some(factor) => format!(" (tuned: factor {})", compact_number(factor)),
            None if self.mode.tuning.is_some() => " (tuned)".to_owned(),
            None => String::new(),
        };
        if self.mode.rate.is_nan() {
            String::new()
        } else {
            format!("{}{tuned}", compact_number(self.mode.rate))
        }
    }

    /// Whether there are runs, and all of them reached the target.
    pub(crate) fn always_reached_target(&self) -> bool {
        !self.runs().is_empty() && self.costs_at_target().len() == self.runs().len()
    }

    /// Whether the workers have a real or a simulated machine each, or at least more than one in total.
    pub(crate) fn is_on_cluster(&self) -> bool {
        let has_nodes = self.mode.setting("nodes").is_some_and(|nodes| nodes != "1");
        self.mode.workers > 1 && (has_nodes || self.mode.setting("simulate").is_some())
    }

    /// Whether the cost to the target is only an upper bound in some run.
    pub(crate) fn has_upper_bound(&self) -> bool {
        self.runs().iter().any(|run| run.target_is_upper_bound)
    }

    /// Whether the connections' fixed costs, such as handshakes, are a large part of the traffic to the target, or
    /// of all traffic if no run reached one.
    pub(crate) fn has_high_overhead(&self) -> bool {
        const OVERHEAD_MAX: f64 = 1.25;
        let ratio = |cost: &Cost| cost.wire_bytes() / cost.payload_bytes();
        !self.mode.is_baseline
            && self
                .mean_at_target(ratio)
                .or(self.mean_at_end(ratio))
                .is_some_and(|ratio| ratio.value > OVERHEAD_MAX)
    }

    /// Whether the row's workers each simulate several clients.
    pub(crate) fn simulates_clients(&self) -> bool {
        self.runs().iter().flat_map(|run| &run.curve).any(|point| point.separate_client_bytes.is_some())
    }

    /// The mean cost to the target as text, marked if it is an upper bound.
    pub(crate) fn format_cost_to_target(&self, unit: Unit, field: fn(&Cost) -> f64) -> String {
        match self.mean_at_target(field) {
            None if !self.costs_at_target().is_empty() => MISSING.to_owned(),
            mean if self.has_upper_bound() => format!("≤ {}", format_mean(unit, mean)),
            mean => format_mean(unit, mean),
        }
    }

    /// All runs, however they ended.
    pub(crate) fn runs(&self) -> &'a [RunResult] {
        &self.mode.runs
    }

    /// The sum of a count over all runs.
    pub(crate) fn total(&self, count: fn(&RunResult) -> u64) -> u64 {
        self.runs().iter().map(count).sum()
    }

    /// Returns the cost to reach the target for each run that reached it.
    pub(crate) fn costs_at_target(&self) -> Vec<&'a Cost> {
        self.runs().iter().filter_map(|run| run.at_target.as_ref()).collect()
    }

    /// The runs that completed.
    pub(crate) fn completed_runs(&self) -> Vec<&'a RunResult> {
        self.runs().iter().filter(|run| run.outcome == Outcome::Completed).collect()
    }

    /// A mean over the runs that reached the target, if all of them recorded the cost.
    pub(crate) fn mean_at_target(&self, field: fn(&Cost) -> f64) -> Option<Mean> {
        let costs = self.costs_at_target();
        self.mean(costs.iter().copied().map(field)).filter(|mean| mean.runs == costs.len())
    }

    /// Returns the mean of a final cost or metric over the completed runs.
    pub(crate) fn mean_at_end(&self, field: impl Fn(&Cost) -> f64) -> Option<Mean> {
        let ends = self.completed_runs().into_iter().filter_map(|run| run.at_end.as_ref());
        self.mean(ends.map(field))
    }

    /// A mean over the runs that completed.
    pub(crate) fn mean_over_completed(&self, field: impl Fn(&RunResult) -> f64) -> Option<Mean> {
        self.mean(self.completed_runs().into_iter().map(field))
    }

    /// Copies of one run have no confidence interval.
    pub(crate) fn mean(&self, values: impl Iterator<Item = f64>) -> Option<Mean> {
        mean(values)
            .map(|mean| Mean { half_width: mean.half_width.filter(|_| !self.repeats_one_run()), ..mean })
    }

    /// Whether there are several seeds, which are all known to have started from the same weights.
    pub(crate) fn has_fixed_weights(&self) -> bool {
        let runs = self.completed_runs();
        runs.len() > 1
            && runs
                .iter()
                .all(|run| run.initial_weights.is_some() && run.initial_weights == runs[0].initial_weights)
    }

    /// Whether the seeds have changed neither the initial weights nor any result.
    pub(crate) fn repeats_one_run(&self) -> bool {
        let result = |point: &'a LearningCurvePoint| (point.accuracy.to_bits(), point.loss.to_bits());
        let last = |run: &'a RunResult| run.curve.last().map(|point| &point.metrics);
        let agree = |pair: &[&'a RunResult]| {
            let has_standard =
                pair[0].curve.iter().any(|point| point.accuracy.is_finite() || point.loss.is_finite());
            // Other metrics may include timings.
            pair[0].curve.iter().map(result).eq(pair[1].curve.iter().map(result))
                && (has_standard || last(pair[0]) == last(pair[1]))
        };
        self.has_fixed_weights() && self.completed_runs().windows(2).all(agree)
    }

    /// The mean fraction of the examples that the last evaluation includes, in the runs that have no final one.
    pub(crate) fn early_evaluation(&self) -> Option<f64> {
        let early = self.completed_runs().into_iter().filter(|run| run.examples_unevaluated > 0);
        let evaluated = |run: &RunResult| 1.0 - run.examples_unevaluated as f64 / run.examples_applied as f64;
        mean(early.map(evaluated)).map(|mean| mean.value)
    }

    /// Whether clients were asked for updates.
    pub(crate) fn is_federated(&self) -> bool {
        self.runs().iter().any(|run| !run.client_contributions.is_empty())
    }

    /// Whether any update was late or did not arrive.
    pub(crate) fn has_lost_updates(&self) -> bool {
        self.runs().iter().any(|run| {
            run.pushes_late + run.examples_late + run.rounds_abandoned > 0
                || run.client_contributions.iter().any(|client| client.aggregated < client.asked)
        })
    }

    /// Returns the number of examples in late pushes over all runs, and their fraction of all examples
    /// processed.
    pub(crate) fn wasted_examples(&self) -> (u64, Option<f64>) {
        let wasted = self.total(|run| run.examples_late);
        let known = self.runs().iter().filter_map(|run| Some((run.examples_late, run.at_end.as_ref()?)));
        let (late, all) = known.fold((0.0, 0.0), |(late, all), (run_late, end)| {
            (late + run_late as f64, all + end.gradient_evaluations)
        });
        (wasted, (all > 0.0).then_some(late / all))
    }

    /// Returns each client's update outcomes over all runs, ordered by client ID. Its accuracy is averaged over the
    /// runs that measured it.
    pub(crate) fn client_totals(&self) -> Vec<ClientContribution> {
        let mut clients: BTreeMap<u64, (ClientContribution, Vec<f64>)> = BTreeMap::new();
        for part in self.runs().iter().flat_map(|run| &run.client_contributions) {
            let (totals, accuracies) = clients.entry(part.client).or_default();
            (totals.client, totals.examples) = (part.client, part.examples);
            totals.asked += part.asked;
            totals.aggregated += part.aggregated;
            totals.late += part.late;
            totals.dropped += part.dropped;
            accuracies.extend(part.accuracy);
        }
        let finish = |(mut totals, accuracies): (ClientContribution, Vec<f64>)| {
            totals.accuracy = mean(accuracies).map(|mean| mean.value);
            totals
        };
        clients.into_values().map(finish).collect()
    }

    /// Returns the largest number of clients in any single run that never had an update aggregated.
    pub(crate) fn never_aggregated_count(&self) -> usize {
        let of =
            |run: &RunResult| run.client_contributions.iter().filter(|client| client.aggregated == 0).count();
        self.runs().iter().map(of).max().unwrap_or(0)
    }

    /// Splits the clients that were ever selected into the 10% with the lowest fraction of aggregated
    /// updates, and the rest. Both lists are empty if no update was lost.
    pub(crate) fn split_least_aggregated(&self) -> (Vec<ClientContribution>, Vec<ClientContribution>) {
        let mut asked: Vec<ClientContribution> =
            self.client_totals().into_iter().filter(|totals| totals.asked > 0).collect();
        asked.sort_by(|a, b| {
            a.aggregated_fraction().unwrap_or(0.0).total_cmp(&b.aggregated_fraction().unwrap_or(0.0))
        });
        if asked.first().and_then(ClientContribution::aggregated_fraction).is_none_or(|served| served >= 1.0)
        {
            return (Vec::new(), Vec::new());
        }
        let others = asked.split_off(asked.len().div_ceil(10));
        (asked, others)
    }
}

/// Every run, with its row.
pub(crate) fn all_runs<'a>(all: &'a [Series<'a>]) -> impl Iterator<Item = (&'a Series<'a>, &'a RunResult)> {
    all.iter().flat_map(|row| row.runs().iter().map(move |run| (row, run)))
}

/// Whether any run has applied a stale push.
pub(crate) fn has_staleness(all: &[Series]) -> bool {
    all_runs(all).any(|(_, run)| run.staleness_mean > 0.0)
}

/// Returns the mean accuracy over the clients for which it was measured.
pub(crate) fn mean_client_accuracy(clients: &[ClientContribution]) -> Option<f64> {
    mean(clients.iter().filter_map(|totals| totals.accuracy)).map(|mean| mean.value)
}

/// Returns a caption sentence that lists the rows without data in a figure, so that no row is omitted
/// silently. Empty if there are no such rows.
pub(crate) fn missing_rows_note<'a>(reason: &str, rows: impl Iterator<Item = &'a Series<'a>>) -> String {
    let labels: Vec<&str> = rows.map(|row| row.label.as_str()).collect();
    if labels.is_empty() {
        String::new()
    } else {
        format!(" Not shown because {reason}: {}.", labels.join(", "))
    }
}

/// Describes how a run ended.
pub(crate) fn describe_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Completed => "completed".to_owned(),
        Outcome::Diverged { reason } => format!("diverged: {reason}"),
        Outcome::TimedOut { after_s } => format!("timed out after {after_s} s"),
        Outcome::Failed { reason } => format!("failed: {reason}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    #[test]
    fn labels_are_unique_and_colors_follow_the_mode() {
        let mut comparison = sample::comparison(3, 1);
        comparison.modes.push(comparison.modes[0].clone());
        comparison.modes[3].rate = 0.05;
        comparison.modes.push(comparison.modes[3].clone());
        let all = series(&comparison);
        let labels: Vec<&str> = all.iter().map(|row| row.label.as_str()).collect();
        assert_eq!(labels[0], "sync (lr 0.1)");
        assert_eq!(labels[3..], ["sync (lr 0.05)", "sync (lr 0.05) (2)"]);
        assert_eq!(all.iter().map(|row| row.color_index).collect::<Vec<_>>(), [0, 1, 2, 0, 0]);
    }

    #[test]
    fn rows_of_one_mode_are_named_by_what_differs() {
        let mut comparison = sample::comparison(1, 1);
        comparison.modes.push(comparison.modes[0].clone());
        for (mode, directory) in comparison.modes.iter_mut().zip(["here", "there"]) {
            mode.runs[0].directory = directory.into();
        }
        let labels =
            |comparison: &Comparison| Vec::from_iter(series(comparison).into_iter().map(|row| row.label));
        assert_eq!(labels(&comparison), ["sync (here)", "sync (there)"]);
        sample::set_setting(&mut comparison.modes[1], "workers", "8", SettingKind::Cluster);
        assert_eq!(labels(&comparison), ["sync (workers=4)", "sync (workers=8)"]);
    }

    #[test]
    fn means_report_their_run_count() {
        let mut comparison = sample::comparison(1, 3);
        comparison.modes[0].runs[1].outcome = Outcome::Diverged { reason: "loss is NaN".into() };
        comparison.modes[0].runs[1].at_target = None;
        let all = series(&comparison);
        assert_eq!(all[0].mean_at_target(|cost| cost.seconds).unwrap().runs, 2);
        assert_eq!(all[0].mean_at_end(|cost| cost.seconds).unwrap().runs, 2);
    }

    #[test]
    fn least_aggregated_clients_are_split_off() {
        let comparison = sample::comparison(8, 3);
        let all = series(&comparison);
        let federated = all.iter().find(|row| row.is_federated()).unwrap();
        let (worst, others) = federated.split_least_aggregated();
        assert_eq!((worst.len(), others.len()), (10, 90));
        let served = |clients: &[ClientContribution]| {
            clients.iter().filter_map(ClientContribution::aggregated_fraction).sum::<f64>()
                / clients.len() as f64
        };
        assert!(served(&worst) < served(&others));
    }
}
