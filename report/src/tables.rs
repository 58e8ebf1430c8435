//! Builds the detailed tables of a report.
//!
//! These follow the [main table](crate::overview). A table or a column is omitted if it has nothing to tell.

use windlass_common::metric::{ACCURACY, AUC, LOG_LOSS, LOSS, Metric};

use crate::data::{ClientContribution, Comparison, Cost, EvaluationSet, Outcome, RunResult};
use crate::format::{Unit, format_mean, format_value, percent, with_commas};
use crate::metric::{describe_goal, format_metric, metric_label, unit_of};
use crate::privacy;
use crate::series::{
    MISSING, Series, all_runs, describe_outcome, has_staleness, mean_client_accuracy, series,
};
use crate::settings::collect_settings;
use crate::sites::sites_table;
use crate::sweep::{scaled_rows, throughput};
use crate::table::{Column, Table, TableBuilder};

/// Returns all nonempty tables, in display order.
pub(crate) fn tables(comparison: &Comparison) -> Vec<Table> {
    let all = series(comparison);
    let all_tables = [
        scaling_table(comparison, &all),
        cost_to_target_table(comparison, &all),
        final_results_table(comparison, &all),
        sites_table(comparison),
        settings_table(comparison, &all),
        incomplete_runs_table(comparison, &all),
        baselines_table(comparison),
        lost_updates_table(comparison, &all),
    ];
    all_tables.into_iter().flatten().collect()
}

/// The metric that ranks the rows, followed by those of `others` that some final model has.
fn shown_metrics(comparison: &Comparison, others: &[&str]) -> Vec<Metric> {
    let (first, all) = (comparison.shown_metric(), series(comparison));
    let is_new = |other: &Metric| other.name != first.name && !(other.name == LOSS && first.name == LOG_LOSS);
    let is_known = |other: &Metric| all.iter().any(|one| one.mean_at_end(|cost| cost.value(other)).is_some());
    let others = others.iter().copied().map(Metric::standard).filter(is_new).filter(is_known);
    std::iter::once(first.clone()).chain(others).collect()
}

/// The footnote that explains the "as separate clients" traffic column.
const SEPARATE_CLIENTS_NOTE: &str = "A worker that simulates several clients shares downloads among them. \"As separate \
                                clients\" is calculated, not measured: the uploaded payload, plus one whole model for \
                                each client that trains, without protocol overhead.";

/// Starts a table with the columns that identify the row of each item.
pub(crate) fn series_table<'a, T: Copy>(
    title: &'static str,
    comparison: &Comparison,
    items: impl IntoIterator<Item = T>,
    row_of: impl Fn(T) -> &'a Series<'a>,
) -> TableBuilder<T> {
    let mut table = TableBuilder::new(title, items, |item| Some(row_of(item).index));
    let kind = if comparison.sites.is_empty() { "mode" } else { "run" };
    let swept = comparison.sweep.as_ref().map_or("", |sweep| &sweep.flag);
    table.add(Column::left(kind, 0), |item| row_of(item).name.clone());
    table.add(Column::left(swept, 0), |item| row_of(item).mode.sweep_value.clone());
    table.add(Column::left("lr", 2), |item| row_of(item).learning_rate_label());
    table
}

fn scaling_table(comparison: &Comparison, all: &[Series]) -> Option<Table> {
    let sweep = comparison.sweep.as_ref().filter(|sweep| sweep.varies_workers())?;
    let mut table = series_table("Scaling with workers", comparison, scaled_rows(sweep, all), |(row, _)| row);
    table.add(Column::right("examples/s", 0), |(row, _)| format_mean(Unit::Count, throughput(row)));
    table.add(Column::right("speedup", 0), |(_, scaling)| {
        format_value(Unit::Plain, scaling.map_or(f64::NAN, |scaling| scaling.speedup))
    });
    table.add(Column::right("efficiency", 0), |(_, scaling)| {
        percent(scaling.map_or(f64::NAN, |scaling| scaling.efficiency))
    });
    table.add(Column::right("processes per core", 0), |(Series { mode, .. }, _)| {
        mode.cores.map(|cores| format!("{:.1}", (mode.workers + mode.servers) as f64 / cores as f64))
    });
    let has_one_worker = all.iter().any(|row| row.mode.is_baseline && throughput(row).is_some());
    let reference = if has_one_worker { "one worker" } else { "the same mode with the fewest workers" };
    table.note(&format!(
        "Speedup is the throughput relative to {reference}. Efficiency is the speedup divided by the ratio of workers."
    ));
    table.finish()
}

/// Every setting that is not the same in all rows.
fn settings_table(comparison: &Comparison, all: &[Series]) -> Option<Table> {
    let settings = collect_settings(all);
    let shown = settings.iter().filter(|setting| !setting.is_shared);
    let mut table = TableBuilder::new("Settings that differ", shown, |_| None);
    table.add(Column::left("setting", 0), |setting| setting.name.to_owned());
    table.add(Column::left("values", 0), |setting| setting.describe(comparison, all));
    table.note(
        "A setting is unused, or off, in the rows that it does not list. The effective batch size is the number \
         of examples per optimizer step. In federated modes, lr and optimizer are those of the clients.",
    );
    table.finish()
}

fn cost_to_target_table(comparison: &Comparison, all: &[Series]) -> Option<Table> {
    let target = comparison.target.filter(|_| all.iter().any(|row| !row.costs_at_target().is_empty()))?;
    let mut table = series_table("Cost to reach the target", comparison, all, |row| row);
    let cost = |unit, field| move |row: &Series| row.format_cost_to_target(unit, field);
    table.add(Column::left("reached", 0), |row| {
        let has_misses = !all.iter().all(Series::always_reached_target);
        has_misses.then(|| format!("{} of {}", row.costs_at_target().len(), row.runs().len()))
    });
    table.add(Column::right("time", 0), cost(Unit::Duration, |cost| cost.seconds));
    table.add(Column::right("steps", 2), cost(Unit::Count, |cost| cost.steps));
    table.add(Column::right("pushes", 5), cost(Unit::Count, |cost| cost.pushes));
    table.add(Column::right("examples", 1), cost(Unit::Count, |cost| cost.gradient_evaluations));
    table.add(Column::right("traffic", 0), cost(Unit::Bytes, Cost::wire_bytes));
    let separate = cost(Unit::Bytes, |cost| cost.separate_client_bytes);
    table.add(Column::right("as separate clients", 1), |row| row.simulates_clients().then(|| separate(row)));
    table.add(Column::right("payload", 4), cost(Unit::Bytes, Cost::payload_bytes));
    table.note(&format!(
        "The target is {}. The point at which a run reaches it is interpolated between \
         evaluations, using the best {} so far (McMahan et al., 2017).",
        describe_goal(&comparison.metric, target, comparison.evaluated_on.label()),
        metric_label(&comparison.metric)
    ));
    if all.iter().any(|row| row.costs_at_target().len() < row.runs().len()) {
        table.note(
            "Runs that missed the target are excluded from the mean, which makes their mode look better.",
        );
    }
    table.finish()
}

fn final_results_table(comparison: &Comparison, all: &[Series]) -> Option<Table> {
    let mut table = series_table("Final results", comparison, all, |row| row);
    let metrics = shown_metrics(comparison, &[ACCURACY, AUC, LOSS]);
    let has_failures = all.iter().any(|row| row.completed_runs().len() < row.runs().len());
    table.add(Column::left("completed", 0), |row| {
        has_failures.then(|| format!("{} of {}", row.completed_runs().len(), row.runs().len()))
    });
    for metric in &metrics {
        table.add(Column::right(metric_label(metric), 0), at_end(unit_of(metric), |cost| cost.value(metric)));
    }
    privacy::add_columns(&mut table, all);
    // The best of many evaluations on the test set is not a test result.
    if !matches!(comparison.evaluated_on, EvaluationSet::Test | EvaluationSet::Mixed) {
        let best = over_completed(unit_of(&metrics[0]), |run| run.best(&metrics[0]));
        table.add(Column::right(&format!("best {}", metric_label(&metrics[0])), 5), best);
    }
    table.add(Column::right("time", 0), at_end(Unit::Duration, |cost| cost.seconds));
    table.add(Column::right("examples", 2), at_end(Unit::Count, |cost| cost.gradient_evaluations));
    table.add(Column::right("examples/s", 4), |row| format_mean(Unit::Count, throughput(row)));
    table.add(Column::right("traffic", 1), at_end(Unit::Bytes, Cost::wire_bytes));
    let separate = at_end(Unit::Bytes, |cost| cost.separate_client_bytes);
    let column = Column::right("as separate clients", if comparison.target.is_some() { 4 } else { 2 });
    table.add(column, |row| row.simulates_clients().then(|| separate(row)));
    if has_staleness(all) {
        table.add(Column::right("staleness", 3), over_completed(Unit::Plain, |run| run.staleness_mean));
        table.add(Column::right("staleness p95", 6), over_completed(Unit::Plain, |run| run.staleness_p95));
    }
    if has_failures {
        table.note("Runs that did not complete are excluded from the means and listed separately.");
    }
    if all.iter().any(Series::simulates_clients) {
        table.note(SEPARATE_CLIENTS_NOTE);
    }
    table.finish()
}

pub(crate) fn at_end(unit: Unit, field: impl Fn(&Cost) -> f64) -> impl Fn(&Series) -> String {
    move |row| match row.mean_at_end(&field) {
        None if !row.completed_runs().is_empty() => MISSING.to_owned(),
        mean => format_mean(unit, mean),
    }
}

fn over_completed(unit: Unit, field: impl Fn(&RunResult) -> f64) -> impl Fn(&Series) -> String {
    move |row| format_mean(unit, row.mean_over_completed(&field))
}

fn incomplete_runs_table(comparison: &Comparison, all: &[Series]) -> Option<Table> {
    let metric = comparison.shown_metric();
    let incomplete = all_runs(all).filter(|(_, run)| run.outcome != Outcome::Completed);
    let mut table = series_table("Runs that did not complete", comparison, incomplete, |(row, _)| row);
    table.add(Column::right("seed", 0), |(_, run)| run.seed.to_string());
    table.add(Column::left("outcome", 0), |(_, run)| describe_outcome(&run.outcome));
    table.add(Column::right(&format!("best {}", metric_label(&metric)), 2), |(_, run)| {
        let best = run.best(&metric);
        best.is_finite().then(|| format_metric(&metric, best))
    });
    table.add(Column::left("target", 3), |(_, run)| {
        comparison.target.map(|_| if run.at_target.is_some() { "reached" } else { "not reached" }.to_owned())
    });
    table.finish()
}

fn baselines_table(comparison: &Comparison) -> Option<Table> {
    let metric = &comparison.metric;
    let mut table = TableBuilder::new("Clients that train alone", &comparison.baselines, |_| None);
    table.add(Column::left("baseline", 0), |baseline| baseline.name.clone());
    let column = Column::right(metric_label(metric), 0);
    table.add(column, |baseline| format_metric(metric, baseline.metric_value));
    table.add(Column::left("note", 0), |baseline| baseline.note.clone());
    table.finish()
}

fn lost_updates_table(comparison: &Comparison, all: &[Series]) -> Option<Table> {
    let rows = all.iter().filter(|row| row.has_lost_updates());
    let mut table = series_table("Late and dropped updates", comparison, rows, |row| row);
    table.add(Column::right("late pushes", 3), |row| with_commas(row.total(|run| run.pushes_late)));
    table.add(Column::right("wasted examples", 3), |row| with_commas(row.wasted_examples().0));
    table.add(Column::right("wasted", 0), |row| percent(row.wasted_examples().1.unwrap_or(f64::NAN)));
    table.note("Totals over all runs of a mode, including runs that did not complete.");
    if all.iter().any(Series::is_federated) {
        add_client_columns(&mut table, all);
    }
    table.finish()
}

/// These columns are empty in the rows that are not federated.
fn add_client_columns(table: &mut TableBuilder<&Series>, all: &[Series]) {
    let clients = Vec::from_iter(all.iter().map(Series::client_totals));
    let total = |row: &Series, count: fn(&ClientContribution) -> u64| {
        row.is_federated().then(|| clients[row.index].iter().map(count).sum::<u64>())
    };
    let requested = |row: &Series| total(row, |client| client.asked);
    let fraction =
        |count| move |row: &Series| Some(percent(total(row, count)? as f64 / requested(row)? as f64));
    table.add(Column::right("abandoned rounds", 0), |row| {
        let (abandoned, rounds) = (row.total(|run| run.rounds_abandoned), row.total(|run| run.rounds));
        (row.is_federated() && rounds > 0)
            .then(|| format!("{} of {}", with_commas(abandoned), with_commas(rounds)))
    });
    table.add(Column::right("requested", 5), |row| requested(row).map(with_commas));
    table.add(Column::right("aggregated", 0), fraction(|client| client.aggregated));
    table.add(Column::right("late", 2), fraction(|client| client.late));
    table.add(Column::right("dropped", 0), fraction(|client| client.dropped));
    table.add(Column::right("unfinished", 2), fraction(ClientContribution::unfinished));
    table.add(Column::right("never aggregated", 1), |row| {
        row.is_federated()
            .then(|| format!("{} of {}", row.never_aggregated_count(), clients[row.index].len()))
    });
    let split = Vec::from_iter(all.iter().map(Series::split_least_aggregated));
    let accuracy = |clients| mean_client_accuracy(clients).map(percent);
    table.add(Column::right("worst 10% acc", 0), |row| accuracy(&split[row.index].0));
    table.add(Column::right("others acc", 0), |row| accuracy(&split[row.index].1));
    table.note(
        "Aggregated, late, dropped and unfinished are percentages of the requested updates. An unfinished update \
         was not sent because its round had closed. Without rounds, a client that drops out is replaced at \
         once. Never aggregated is the largest number of clients that did not contribute to the model in one run.",
    );
    if split.iter().any(|(worst, _)| mean_client_accuracy(worst).is_some()) {
        table.note(
            "Worst 10% are the clients with the smallest fraction of aggregated updates. Their accuracy is that of \
             the final model on their own held-out data.",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    #[test]
    fn incomplete_runs_are_listed() {
        let mut comparison = sample::comparison(2, 3);
        let count = |comparison: &Comparison, title: &str| {
            let all = tables(comparison);
            all.iter().find(|table| table.title == title).map_or(0, |table| table.rows.len())
        };
        assert_eq!(count(&comparison, "Runs that did not complete"), 0);
        comparison.modes[1].runs[0].outcome = Outcome::TimedOut { after_s: 600 };
        comparison.modes[1].runs[0].at_target = None;
        assert_eq!(count(&comparison, "Runs that did not complete"), 1);
        let all = tables(&comparison);
        assert_eq!(
            (all[0].rows[1].cells[2].as_str(), all[1].rows[1].cells[2].as_str()),
            ("2 of 3", "2 of 3")
        );
        assert!(all[0].notes.iter().any(|note| note.contains("excluded")));
    }

    #[test]
    fn every_row_has_a_cell_for_every_column() {
        for modes in [0, 1, 8, 12] {
            for table in tables(&sample::comparison(modes, 2)) {
                assert!(table.rows.iter().all(|row| row.cells.len() == table.columns.len()), "{table:?}");
            }
        }
    }
}
