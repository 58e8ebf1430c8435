//! Exports a comparison as CSV, with one row per run, evaluation, client or sweep point.
//!
//! Unknown and non-finite numbers become empty cells. Every record goes through `csv_row`, which keeps
//! spreadsheets from evaluating text as a formula.

use csv::{QuoteStyle, WriterBuilder};
use windlass_common::metric::{AUC, Metric};

use crate::data::{Comparison, Cost, Outcome, RunResult};
use crate::privacy;
use crate::series::{Series, all_runs, series};
use crate::statistics::{Mean, mean};
use crate::sweep::{scaled_rows, throughput};

/// Reads one number of a [`Cost`].
type CostField = fn(&Cost) -> f64;

/// The columns that describe a [`Cost`].
const COST_COLUMNS: [(&str, CostField); 9] = [
    ("seconds", |cost| cost.seconds),
    ("steps", |cost| cost.steps),
    ("pushes", |cost| cost.pushes),
    ("gradient_evaluations", |cost| cost.gradient_evaluations),
    ("payload_bytes_up", |cost| cost.payload_bytes_up),
    ("payload_bytes_down", |cost| cost.payload_bytes_down),
    ("wire_bytes_up", |cost| cost.wire_bytes_up),
    ("wire_bytes_down", |cost| cost.wire_bytes_down),
    ("accuracy", |cost| cost.accuracy),
];

/// Returns CSV with one row per mode, learning rate and seed. Unknown values are empty.
pub fn csv(comparison: &Comparison) -> String {
    let (metric, auc, all) = (&comparison.metric, &Metric::standard(AUC), series(comparison));
    let mut sheet = Sheet::new(all_runs(&all));
    sheet.add("mode", |(row, _)| &row.mode.name);
    sheet.add("rate", |(row, _)| number(row.mode.rate));
    sheet.add("rate_was_chosen", |(row, _)| row.mode.rate_was_chosen);
    sheet.add("seed", |(_, run)| run.seed);
    sheet.add("outcome", |(_, run)| outcome_and_reason(&run.outcome).0);
    sheet.add("reason", |(_, run)| outcome_and_reason(&run.outcome).1);
    for (name, field) in COST_COLUMNS {
        sheet.add(&format!("target_{name}"), move |(_, run)| at_target(run, field));
    }
    for (name, field) in COST_COLUMNS {
        sheet.add(&format!("end_{name}"), move |(_, run)| at_end(run, field));
    }
    sheet.add("best_accuracy", |(_, run)| number(run.best_accuracy));
    sheet.add("staleness_mean", |(_, run)| number(run.staleness_mean));
    sheet.add("staleness_p95", |(_, run)| number(run.staleness_p95));
    sheet.add("idle_share", |(_, run)| optional(mean(run.idle_share.iter().copied()).map(|it| it.value)));
    sheet.add("pushes_late", |(_, run)| run.pushes_late);
    sheet.add("examples_late", |(_, run)| run.examples_late);
    sheet.add("label", |(row, _)| &row.label);
    sheet.add("sweep_value", |(row, _)| optional(row.mode.sweep_value.as_ref()));
    sheet.add("directory", |(_, run)| &run.directory);
    sheet.add("workers", |(row, _)| row.mode.workers);
    sheet.add("batch_size", |(row, _)| optional(row.mode.batch_size));
    sheet.add("effective_batch_size", |(row, _)| optional(row.mode.effective_batch_size));
    sheet.add("target_is_upper_bound", |(_, run)| {
        optional(run.at_target.as_ref().map(|_| run.target_is_upper_bound))
    });
    sheet.add("target_separate_client_bytes", |(_, run)| at_target(run, |cost| cost.separate_client_bytes));
    sheet.add("end_separate_client_bytes", |(_, run)| at_end(run, |cost| cost.separate_client_bytes));
    sheet.add("end_loss", |(_, run)| at_end(run, |cost| cost.loss));
    sheet.add("examples_applied", |(_, run)| run.examples_applied);
    sheet.add("examples_per_s", |(_, run)| number(run.examples_per_s));
    sheet.add("rounds", |(_, run)| run.rounds);
    sheet.add("rounds_abandoned", |(_, run)| run.rounds_abandoned);
    sheet.add("absent_workers", |(_, run)| optional(run.absent_workers.as_ref().map(Vec::len)));
    sheet.add("learned_nothing", |(_, run)| run.learned_nothing);
    sheet.add("metric", |_| metric);
    sheet.add("target_metric", |(_, run)| at_target(run, |cost| cost.value(metric)));
    sheet.add("end_metric", |(_, run)| at_end(run, |cost| cost.value(metric)));
    sheet.add("best_metric", |(_, run)| number(run.best(metric)));
    sheet.add("end_auc", |(_, run)| at_end(run, |cost| cost.value(auc)));
    sheet.add("epsilon", |(_, run)| optional(run.privacy.map(|spent| spent.epsilon)));
    sheet.add("delta", |(_, run)| optional(run.privacy.map(|spent| spent.delta)));
    sheet.add("simulated", |_| comparison.estimate.is_some());
    sheet.add("rate_factor", |(row, _)| optional(row.mode.rate_factor.map(number)));
    sheet.add("compute_seconds", |(_, run)| optional(run.time_split.map(|split| split.compute_s)));
    sheet.add("network_seconds", |(_, run)| optional(run.time_split.map(|split| split.network_s)));
    sheet.add("wait_seconds", |(_, run)| optional(run.time_split.map(|split| split.wait_s)));
    sheet.into_text()
}

/// Returns CSV with one row per evaluation of each run.
pub fn curves_csv(comparison: &Comparison) -> String {
    let (metric, auc, all) = (&comparison.metric, &Metric::standard(AUC), series(comparison));
    let points = all_runs(&all).flat_map(|(row, run)| run.curve.iter().map(move |point| (row, run, point)));
    let mut sheet = Sheet::new(points);
    sheet.add("mode", |(row, ..)| &row.mode.name);
    sheet.add("rate", |(row, ..)| number(row.mode.rate));
    sheet.add("seed", |(_, run, _)| run.seed);
    for (name, field) in COST_COLUMNS {
        sheet.add(name, move |(.., point)| number(field(&Cost::from(point))));
    }
    sheet.add("loss", |(.., point)| number(point.loss));
    sheet.add("label", |(row, ..)| &row.label);
    sheet.add("sweep_value", |(row, ..)| optional(row.mode.sweep_value.as_ref()));
    sheet.add("separate_client_bytes", |(.., point)| optional(point.separate_client_bytes));
    sheet.add("metric", |_| metric);
    sheet.add("metric_value", |(.., point)| number(point.value(metric)));
    sheet.add("auc", |(.., point)| number(point.value(auc)));
    sheet.add("simulated", |_| comparison.estimate.is_some());
    sheet.into_text()
}

/// Returns CSV with one row per client of each federated run.
pub fn clients_csv(comparison: &Comparison) -> String {
    let all = series(comparison);
    let parts = all_runs(&all)
        .flat_map(|(row, run)| run.client_contributions.iter().map(move |part| (row, run, part)));
    let mut sheet = Sheet::new(parts);
    sheet.add("mode", |(row, ..)| &row.mode.name);
    sheet.add("rate", |(row, ..)| number(row.mode.rate));
    sheet.add("seed", |(_, run, _)| run.seed);
    sheet.add("client", |(.., part)| part.client);
    sheet.add("asked", |(.., part)| part.asked);
    sheet.add("aggregated", |(.., part)| part.aggregated);
    sheet.add("late", |(.., part)| part.late);
    sheet.add("dropped", |(.., part)| part.dropped);
    sheet.add("examples", |(.., part)| part.examples);
    sheet.add("accuracy", |(.., part)| optional(part.accuracy.map(number)));
    sheet.add("label", |(row, ..)| &row.label);
    sheet.add("sweep_value", |(row, ..)| optional(row.mode.sweep_value.as_ref()));
    sheet.into_text()
}

/// Returns CSV with one row per mode and sweep value, averaged over seeds, or `None` if there is no sweep.
pub fn sweep_csv(comparison: &Comparison) -> Option<String> {
    let (metric, auc, all) = (&comparison.metric, &Metric::standard(AUC), series(comparison));
    let time = |row: &Series| row.mean_at_target(|cost| cost.seconds).filter(|_| row.always_reached_target());
    let value = |mean: Option<Mean>| optional(mean.map(|mean| mean.value));
    let mut sheet = Sheet::new(scaled_rows(comparison.sweep.as_ref()?, &all).into_iter());
    sheet.add("mode", |(row, _)| &row.mode.name);
    sheet.add("label", |(row, _)| &row.label);
    sheet.add("sweep_value", |(row, _)| optional(row.mode.sweep_value.as_ref()));
    sheet.add("examples_per_s", |(row, _)| value(throughput(row)));
    sheet.add("speedup", |(_, scaling)| optional(scaling.map(|scaling| scaling.speedup)));
    sheet.add("efficiency", |(_, scaling)| optional(scaling.map(|scaling| scaling.efficiency)));
    sheet.add("target_seconds", |(row, _)| value(time(row)));
    sheet.add("target_is_upper_bound", |(row, _)| optional(time(row).map(|_| row.has_upper_bound())));
    sheet.add("end_accuracy", |(row, _)| value(row.mean_at_end(|cost| cost.accuracy)));
    sheet.add("end_loss", |(row, _)| value(row.mean_at_end(|cost| cost.loss)));
    sheet.add("staleness_mean", |(row, _)| value(row.mean_over_completed(|run| run.staleness_mean)));
    sheet.add("metric", |_| metric);
    sheet.add("end_metric", |(row, _)| value(row.mean_at_end(|cost| cost.value(metric))));
    sheet.add("end_auc", |(row, _)| value(row.mean_at_end(|cost| cost.value(auc))));
    sheet.add("epsilon", |(row, _)| optional(privacy::spent(row).map(|spent| spent.epsilon)));
    sheet.add("delta", |(row, _)| optional(privacy::spent(row).map(|spent| spent.delta)));
    sheet.add("simulated", |_| comparison.estimate.is_some());
    Some(sheet.into_text())
}

/// A CSV file with one row per item, which is defined column by column.
struct Sheet<'a, T> {
    items: Vec<T>,
    header: Vec<String>,
    columns: Vec<Box<dyn Fn(T) -> String + 'a>>,
}

impl<'a, T: Copy> Sheet<'a, T> {
    fn new(items: impl Iterator<Item = T>) -> Self {
        Self { items: items.collect(), header: Vec::new(), columns: Vec::new() }
    }

    fn add<C: ToString>(&mut self, name: &str, cell: impl Fn(T) -> C + 'a) {
        self.header.push(name.to_owned());
        self.columns.push(Box::new(move |item| cell(item).to_string()));
    }

    fn into_text(self) -> String {
        let row = |&item: &T| csv_row(&Vec::from_iter(self.columns.iter().map(|cell| cell(item))));
        std::iter::once(csv_row(&self.header)).chain(self.items.iter().map(row)).collect()
    }
}

fn outcome_and_reason(outcome: &Outcome) -> (&'static str, String) {
    match outcome {
        Outcome::Completed => ("completed", String::new()),
        Outcome::Diverged { reason } => ("diverged", reason.clone()),
        Outcome::TimedOut { after_s } => ("timed_out", format!("after {after_s} s")),
        Outcome::Failed { reason } => ("failed", reason.clone()),
    }
}

fn at_target(run: &RunResult, field: impl Fn(&Cost) -> f64) -> String {
    number(run.at_target.as_ref().map_or(f64::NAN, field))
}

fn at_end(run: &RunResult, field: impl Fn(&Cost) -> f64) -> String {
    number(run.at_end.as_ref().map_or(f64::NAN, field))
}

fn optional(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Formats a number as the shortest text that parses back to it, or as an empty string if it is not finite.
fn number(value: f64) -> String {
    if value.is_finite() { value.to_string() } else { String::new() }
}

/// One CSV record with its line break, safe to open in a spreadsheet.
///
/// A spreadsheet evaluates a cell that starts like a formula, so such text gets a leading apostrophe. Some
/// spreadsheets also split cells at semicolons and tabs, so text that contains either is quoted.
pub fn csv_row(cells: &[impl AsRef<str>]) -> String {
    let is_numeric = |cell: &str| cell.parse::<f64>().is_ok();
    let cells = || cells.iter().map(AsRef::as_ref);
    let could_split = cells().any(|cell| cell.contains([';', '\t']));
    let style = if could_split { QuoteStyle::NonNumeric } else { QuoteStyle::Necessary };
    let escaped =
        cells().map(|cell| match cell.starts_with(['=', '+', '-', '@', '\t', '\r']) && !is_numeric(cell) {
            true => format!("'{cell}"),
            false => cell.to_owned(),
        });
    let mut writer = WriterBuilder::new().quote_style(style).buffer_capacity(256).from_writer(Vec::new());
    writer.write_record(escaped).expect("writing to memory cannot fail");
    String::from_utf8(writer.into_inner().expect("writing to memory cannot fail"))
        .expect("the cells are UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    #[test]
    fn csv_has_one_full_row_per_run_and_point() {
        let mut comparison = sample::comparison(8, 3);
        comparison.modes[0].runs[0].at_target = None;
        let all = series(&comparison);
        let points: usize = all_runs(&all).map(|(_, run)| run.curve.len()).sum();
        let clients: usize = all_runs(&all).map(|(_, run)| run.client_contributions.len()).sum();
        let sheets = [csv(&comparison), curves_csv(&comparison), clients_csv(&comparison)];
        for (sheet, rows) in sheets.iter().zip([24, points, clients]) {
            assert_eq!(sheet.lines().count(), rows + 1);
            // The reader rejects a record whose width differs from the header's.
            assert!(
                csv::Reader::from_reader(sheet.as_bytes()).records().all(|record| record.is_ok()),
                "{sheet}"
            );
        }
        let sweep = sweep_csv(&sample::sweep(&[1, 4], 1)).unwrap();
        assert_eq!(csv::Reader::from_reader(sweep.as_bytes()).records().flatten().count(), 4);
        assert!(sweep.contains("async,async at workers=4,4,4000,4,1,"), "{sweep}");
    }

    #[test]
    fn spreadsheets_do_not_evaluate_text_as_a_formula() {
        let row = |cell| csv_row(&[cell, "0.5"]).strip_suffix(",0.5\n").unwrap().to_owned();
        assert_eq!(row("=HYPERLINK(\"x\")"), "\"'=HYPERLINK(\"\"x\"\")\"");
        assert_eq!(["+a", "-a", "@a", "\ta"].map(row), ["'+a", "'-a", "'@a", "\"'\ta\""]);
        assert_eq!(["a;=1+1", "a\t=1+1", "a\nb"].map(row), ["\"a;=1+1\"", "\"a\t=1+1\"", "\"a\nb\""]);
        for unchanged in ["-1", "+2.5", "-1e3", "a-b", "été"] {
            assert_eq!(row(unchanged), unchanged);
        }
        let mut comparison = sample::comparison(1, 1);
        comparison.modes[0].runs[0].outcome = Outcome::Failed { reason: "=1+1".into() };
        assert!(csv(&comparison).contains(",failed,'=1+1,"));
    }

    #[test]
    fn cells_are_quoted_and_non_finite_numbers_are_empty() {
        assert_eq!(csv_row(&["a,b", "say \"x\"", "c"]), "\"a,b\",\"say \"\"x\"\"\",c\n");
        assert_eq!([1.5, f64::NAN, f64::INFINITY].map(number), ["1.5", "", ""]);
    }
}
