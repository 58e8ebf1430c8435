//! Builds the tables of a report.
//!
//! `tables` returns the detailed tables for the terminal and HTML reports, and `overview` returns the
//! terminal's summary. Tables without rows and columns without values are omitted.

use windlass_common::metric::{ACCURACY, AUC, LOG_LOSS, LOSS, Metric};

use crate::data::{Comparison, Cost, EvaluationSet, Outcome, RunResult};
use crate::format::{Unit, format_mean, format_value, percent, with_commas};
use crate::metric::{describe_goal, format_metric, metric_label, unit_of};
use crate::privacy;
use crate::series::{ClientTotals, MISSING, Series, describe_outcome, mean_client_accuracy, series};
use crate::settings::collect_settings;
use crate::sites::sites_table;
use crate::statistics::mean;
use crate::sweep::{sweep_lines, throughput};
use crate::table::{Column, Row, Table};

/// Returns all nonempty tables, in display order.
pub(crate) fn tables(comparison: &Comparison) -> Vec<Table> {
    let all = series(comparison);
    let all_tables = [
        scaling_table(comparison, &all),
        cost_to_target_table(comparison, &all),
        Some(final_results_table(comparison, &all)),
        Some(sites_table(comparison)),
        Some(settings_table(comparison, &all)),
        Some(incomplete_runs_table(comparison, &all)),
        Some(baselines_table(comparison)),
        Some(lost_updates_table(comparison, &all)),
    ];
    all_tables
        .into_iter()
        .flatten()
        .filter(|table| !table.rows.is_empty())
        .map(Table::without_empty_columns)
        .collect()
}

/// The main results of every row, without notes.
pub(crate) fn overview(comparison: &Comparison) -> Option<Table> {
    let (all, metrics) = (series(comparison), shown_metrics(comparison, &[AUC]));
    let headings = [("time to target", 0), ("time", 0), ("examples/s", 2), ("traffic", 1)];
    let cells = |one: &Series| {
        let end = |metric: &Metric| format_mean(unit_of(metric), one.mean_at_end(|cost| cost.value(metric)));
        let costs = [
            comparison
                .target
                .map(|_| one.format_cost_to_target(Unit::Seconds, |cost| cost.seconds))
                .unwrap_or_default(),
            format_mean(Unit::Seconds, one.mean_at_end(|cost| cost.seconds)),
            format_mean(Unit::Count, throughput(one)),
            format_mean(Unit::Bytes, one.mean_at_end(Cost::wire_bytes)),
        ];
        metrics.iter().map(end).chain(privacy::cells(one, &all)).chain(costs).collect()
    };
    let results = metrics.iter().map(|metric| Column::right(metric_label(metric), 0));
    let costs = headings.map(|(heading, rank)| Column::right(heading, rank));
    let columns = columns(comparison, results.chain(privacy::columns()).chain(costs));
    let rows = all.iter().map(|one| row(one, cells(one))).collect();
    (!all.is_empty())
        .then(|| Table { title: "Summary", columns, rows, notes: Vec::new() }.without_empty_columns())
}

/// The metric that ranks the rows, followed by those of `others` that some final model has.
fn shown_metrics(comparison: &Comparison, others: &[&str]) -> Vec<Metric> {
    let (first, all) = (comparison.shown_metric(), series(comparison));
    let is_new = |other: &Metric| other.name != first.name && !(other.name == LOSS && first.name == LOG_LOSS);
    let is_known = |other: &Metric| all.iter().any(|one| one.mean_at_end(|cost| cost.value(other)).is_some());
    let others = others.iter().copied().map(Metric::standard).filter(is_new).filter(is_known);
    std::iter::once(first.clone()).chain(others).collect()
}

const CONFIDENCE_INTERVAL_NOTE: &str = "Results are means over seeds. ± gives the 95% confidence interval (Student's t) and is \
                         omitted for a single run.";

/// The footnote that explains the "as separate clients" traffic column.
const SEPARATE_CLIENTS_NOTE: &str = "A worker that simulates several clients shares downloads among them. \"As separate \
                                clients\" is calculated, not measured: the uploaded payload, plus one whole model for \
                                each client that trains, without protocol overhead.";

/// Returns the columns that identify a row, followed by `others`.
fn columns(comparison: &Comparison, others: impl IntoIterator<Item = Column>) -> Vec<Column> {
    let swept = comparison.sweep.as_ref().map_or("", |sweep| &sweep.flag);
    [if comparison.sites.is_empty() { "mode" } else { "run" }, swept, "lr"]
        .map(|heading| Column::left(heading, 0))
        .into_iter()
        .chain(others)
        .collect()
}

fn row(one: &Series, cells: Vec<String>) -> Row {
    let names =
        vec![one.name.clone(), one.mode.sweep_value.clone().unwrap_or_default(), one.learning_rate_label()];
    Row { series: Some(one.index), cells: [names, cells].concat() }
}

fn scaling_table(comparison: &Comparison, all: &[Series]) -> Option<Table> {
    let sweep = comparison.sweep.as_ref().filter(|sweep| sweep.varies_workers())?;
    let others = ["examples/s", "speedup", "efficiency", "time to target", "processes per core"];
    let mut rows = Vec::new();
    for line in sweep_lines(sweep, all) {
        for one in line.rows.iter().flatten() {
            let (scaling, mode) = (line.scaling(one), one.mode);
            let per_core = mode.cores.map(|cores| (mode.workers + mode.servers) as f64 / cores as f64);
            let time =
                comparison.target.map(|_| one.format_cost_to_target(Unit::Seconds, |cost| cost.seconds));
            let cells = vec![
                format_mean(Unit::Count, throughput(one)),
                format_value(Unit::Plain, scaling.map_or(f64::NAN, |scaling| scaling.speedup)),
                format_value(Unit::Fraction, scaling.map_or(f64::NAN, |scaling| scaling.efficiency)),
                time.unwrap_or_default(),
                per_core.map(|per_core| format!("{per_core:.1}")).unwrap_or_default(),
            ];
            rows.push(row(one, cells));
        }
    }
    let note = "Speedup is the throughput relative to the same mode with the fewest workers. Efficiency is the \
                speedup divided by the ratio of workers.";
    let columns = columns(comparison, others.map(|heading| Column::right(heading, 0)));
    Some(Table { title: "Scaling with workers", columns, rows, notes: vec![note.to_owned()] })
}

/// The batch sizes, and every setting that is not the same in all rows.
fn settings_table(comparison: &Comparison, all: &[Series]) -> Table {
    let shown = collect_settings(all)
        .into_iter()
        .filter(|setting| !setting.is_shared || setting.name.contains("batch"));
    let rows = shown.map(|setting| Row {
        series: None,
        cells: vec![setting.name.to_owned(), setting.describe(comparison, all)],
    });
    let note = "A setting is unused, or off, in the rows that it does not list. The effective batch size is the number \
                of examples per optimizer step. In federated modes, lr and optimizer are those of the clients.";
    Table {
        title: "Batch sizes, and settings that differ",
        columns: vec![Column::left("setting", 0), Column::left("values", 0)],
        rows: rows.collect(),
        notes: vec![note.to_owned()],
    }
}

fn cost_to_target_table(comparison: &Comparison, all: &[Series]) -> Option<Table> {
    let target = comparison.target?;
    let others = [
        Column::left("reached", 0),
        Column::right("time", 0),
        Column::right("steps", 2),
        Column::right("pushes", 5),
        Column::right("examples", 1),
        Column::right("traffic", 0),
        Column::right("as separate clients", 1),
        Column::right("upload", 6),
        Column::right("download", 6),
        Column::right("payload", 4),
    ];
    let cells = |one: &Series| {
        vec![
            format!("{} of {}", one.costs_at_target().len(), one.runs().len()),
            one.format_cost_to_target(Unit::Seconds, |cost| cost.seconds),
            one.format_cost_to_target(Unit::Count, |cost| cost.steps),
            one.format_cost_to_target(Unit::Count, |cost| cost.pushes),
            one.format_cost_to_target(Unit::Count, |cost| cost.gradient_evaluations),
            one.format_cost_to_target(Unit::Bytes, |cost| cost.wire_bytes()),
            match one.simulates_clients() {
                true => one.format_cost_to_target(Unit::Bytes, |cost| cost.separate_client_bytes),
                false => String::new(),
            },
            one.format_cost_to_target(Unit::Bytes, |cost| cost.wire_bytes_up),
            one.format_cost_to_target(Unit::Bytes, |cost| cost.wire_bytes_down),
            one.format_cost_to_target(Unit::Bytes, |cost| cost.payload_bytes()),
        ]
    };
    let mut notes = vec![
        format!(
            "The target is {}. The point at which a run reaches it is interpolated between \
             evaluations, using the best {} so far (McMahan et al., 2017).",
            describe_goal(&comparison.metric, target, comparison.evaluated_on.label()),
            metric_label(&comparison.metric)
        ),
        CONFIDENCE_INTERVAL_NOTE.to_owned(),
    ];
    if all.iter().any(|one| one.costs_at_target().len() < one.runs().len()) {
        let note =
            "Runs that missed the target are excluded from the mean, which makes their mode look better.";
        notes.push(note.to_owned());
    }
    Some(Table {
        title: "Cost to reach the target",
        columns: columns(comparison, others),
        rows: all.iter().map(|one| row(one, cells(one))).collect(),
        notes,
    })
}

fn final_results_table(comparison: &Comparison, all: &[Series]) -> Table {
    let metrics = shown_metrics(comparison, &[ACCURACY, AUC, LOSS]);
    let ranking = &metrics[0];
    let mut others = vec![Column::left("completed", 0)];
    others.extend(metrics.iter().map(|metric| Column::right(metric_label(metric), 0)));
    others.extend(privacy::columns());
    others.extend([
        Column::right(&format!("best {}", metric_label(ranking)), 5),
        Column::right("time", 0),
        Column::right("examples", 2),
        Column::right("examples/s", 4),
        Column::right("traffic", 1),
        Column::right("as separate clients", if comparison.target.is_some() { 4 } else { 2 }),
        Column::right("staleness", 3),
        Column::right("staleness p95", 6),
        Column::right("idle", 3),
    ]);
    // The best of many evaluations on the test set is not a test result.
    let shows_best = !matches!(comparison.evaluated_on, EvaluationSet::Test | EvaluationSet::Mixed);
    let idle = |run: &RunResult| mean(run.idle_share.iter().copied()).map_or(f64::NAN, |mean| mean.value);
    let cells = |one: &Series| {
        let at_end = |unit, field: &dyn Fn(&Cost) -> f64| match one.mean_at_end(field) {
            None if !one.completed_runs().is_empty() => MISSING.to_owned(),
            mean => format_mean(unit, mean),
        };
        let only_if = |applies: bool, cell: String| if applies { cell } else { String::new() };
        let mut cells = vec![format!("{} of {}", one.completed_runs().len(), one.runs().len())];
        cells.extend(metrics.iter().map(|metric| at_end(unit_of(metric), &|cost| cost.value(metric))));
        cells.extend(privacy::cells(one, all));
        cells.extend([
            only_if(
                shows_best,
                format_mean(unit_of(ranking), one.mean_over_completed(|run| run.best(ranking))),
            ),
            at_end(Unit::Seconds, &|cost| cost.seconds),
            at_end(Unit::Count, &|cost| cost.gradient_evaluations),
            format_mean(Unit::Count, throughput(one)),
            at_end(Unit::Bytes, &Cost::wire_bytes),
            only_if(one.simulates_clients(), at_end(Unit::Bytes, &|cost| cost.separate_client_bytes)),
            format_mean(Unit::Plain, one.mean_over_completed(|run| run.staleness_mean)),
            format_mean(Unit::Plain, one.mean_over_completed(|run| run.staleness_p95)),
            format_mean(Unit::Fraction, one.mean_over_completed(idle)),
        ]);
        cells
    };
    let mut notes = vec![CONFIDENCE_INTERVAL_NOTE.to_owned()];
    if all.iter().any(|one| one.completed_runs().len() < one.runs().len()) {
        notes
            .push("Runs that did not complete are excluded from the means and listed separately.".to_owned());
    }
    if all.iter().any(Series::simulates_clients) {
        notes.push(SEPARATE_CLIENTS_NOTE.to_owned());
    }
    Table {
        title: "Final results",
        columns: columns(comparison, others),
        rows: all.iter().map(|one| row(one, cells(one))).collect(),
        notes,
    }
}

fn incomplete_runs_table(comparison: &Comparison, all: &[Series]) -> Table {
    let metric = comparison.shown_metric();
    let others = [
        Column::right("seed", 0),
        Column::left("outcome", 0),
        Column::right(&format!("best {}", metric_label(&metric)), 2),
        Column::left("target", 3),
    ];
    let mut rows = Vec::new();
    for one in all {
        for run in one.runs().iter().filter(|run| run.outcome != Outcome::Completed) {
            let reached = match (comparison.target, &run.at_target) {
                (None, _) => "",
                (_, Some(_)) => "reached",
                (_, None) => "not reached",
            };
            let best = run.best(&metric);
            rows.push(row(
                one,
                vec![
                    run.seed.to_string(),
                    describe_outcome(&run.outcome),
                    if best.is_finite() { format_metric(&metric, best) } else { String::new() },
                    reached.to_owned(),
                ],
            ));
        }
    }
    Table {
        title: "Runs that did not complete",
        columns: columns(comparison, others),
        rows,
        notes: Vec::new(),
    }
}

fn baselines_table(comparison: &Comparison) -> Table {
    let metric = &comparison.metric;
    let columns =
        vec![Column::left("baseline", 0), Column::right(metric_label(metric), 0), Column::left("note", 0)];
    let rows = comparison.baselines.iter().map(|baseline| Row {
        series: None,
        cells: vec![
            baseline.name.clone(),
            format_metric(metric, baseline.metric_value),
            baseline.note.clone(),
        ],
    });
    Table { title: "Baselines", columns, rows: rows.collect(), notes: Vec::new() }
}

fn lost_updates_table(comparison: &Comparison, all: &[Series]) -> Table {
    let is_federated = all.iter().any(Series::is_federated);
    let mut others = vec![
        Column::right("late pushes", 3),
        Column::right("wasted examples", 3),
        Column::right("wasted", 0),
    ];
    if is_federated {
        others.extend([
            Column::right("abandoned rounds", 0),
            Column::right("requested", 5),
            Column::right("aggregated", 0),
            Column::right("late", 2),
            Column::right("dropped", 0),
            Column::right("unfinished", 2),
            Column::right("never aggregated", 1),
            Column::right("worst 10% acc", 0),
            Column::right("others acc", 0),
        ]);
    }
    let has_lost_updates = |one: &Series| {
        one.is_federated() || one.runs().iter().any(|run| run.pushes_late > 0 || run.examples_late > 0)
    };
    let rows = all.iter().filter(|one| has_lost_updates(one)).map(|one| {
        let (wasted, fraction) = one.wasted_examples();
        let late = one.runs().iter().map(|run| run.pushes_late).sum();
        let mut cells = vec![with_commas(late), with_commas(wasted), percent(fraction.unwrap_or(f64::NAN))];
        if is_federated {
            cells.extend(client_cells(one));
        }
        row(one, cells)
    });
    let mut notes = vec!["Totals over all runs of a mode, including runs that did not complete.".to_owned()];
    if is_federated {
        notes.push(
            "Aggregated, late, dropped and unfinished are percentages of the requested updates. An unfinished update \
             was not sent because its round had closed. Without rounds, a client that drops out is replaced at \
             once. Never aggregated is the largest number of clients that did not contribute to the model in one run."
                .to_owned(),
        );
    }
    if all.iter().any(|one| mean_client_accuracy(&one.split_least_aggregated().0).is_some()) {
        notes.push(
            "Worst 10% are the clients with the smallest fraction of aggregated updates. Their accuracy is that of \
             the final model on their own held-out data."
                .to_owned(),
        );
    }
    Table {
        title: "Late and dropped updates",
        columns: columns(comparison, others),
        rows: rows.collect(),
        notes,
    }
}

fn client_cells(one: &Series) -> Vec<String> {
    let client_totals = one.client_totals();
    if client_totals.is_empty() {
        return vec![String::new(); 9];
    }
    let requested: u64 = client_totals.iter().map(|totals| totals.requested).sum();
    let fraction =
        |count: u64| percent(if requested == 0 { f64::NAN } else { count as f64 / requested as f64 });
    let total = |count: fn(&RunResult) -> u64| one.runs().iter().map(count).sum::<u64>();
    let abandoned = match total(|run| run.rounds) {
        0 => String::new(),
        rounds => format!("{} of {}", with_commas(total(|run| run.rounds_abandoned)), with_commas(rounds)),
    };
    let (worst, others) = one.split_least_aggregated();
    let accuracy = |client_totals: &[ClientTotals]| {
        mean_client_accuracy(client_totals)
            .map_or_else(String::new, |mean| format_mean(Unit::Fraction, Some(mean)))
    };
    vec![
        abandoned,
        with_commas(requested),
        fraction(client_totals.iter().map(|totals| totals.aggregated).sum()),
        fraction(client_totals.iter().map(|totals| totals.late).sum()),
        fraction(client_totals.iter().map(|totals| totals.dropped).sum()),
        fraction(client_totals.iter().map(ClientTotals::unfinished).sum()),
        format!("{} of {}", one.never_aggregated_count(), client_totals.len()),
        accuracy(&worst),
        accuracy(&others),
    ]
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
