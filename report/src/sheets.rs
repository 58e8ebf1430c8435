//! Writes a comparison as CSV: one row for each run, each evaluation or each client.

use csv::{QuoteStyle, WriterBuilder};

use crate::data::{Comparison, Cost, ModeResult, Outcome, RunResult};

const COSTS: [&str; 9] = [
    "seconds",
    "steps",
    "pushes",
    "gradient_evaluations",
    "payload_bytes_up",
    "payload_bytes_down",
    "wire_bytes_up",
    "wire_bytes_down",
    "accuracy",
];

/// One row for each mode, rate and seed. What is not known is empty; the idle shares of the workers are
/// joined by semicolons.
pub fn csv(comparison: &Comparison) -> String {
    let mut head =
        ["mode", "rate", "rate_was_chosen", "seed", "outcome", "reason"].map(String::from).to_vec();
    head.extend(COSTS.map(|cost| format!("target_{cost}")));
    head.extend(COSTS.map(|cost| format!("end_{cost}")));
    let last =
        ["best_accuracy", "staleness_mean", "staleness_p95", "idle_share", "pushes_late", "examples_late"];
    head.extend(last.map(String::from));
    let mut text = csv_row(&head);
    for (mode, run) in runs(comparison) {
        let (outcome, reason) = match &run.outcome {
            Outcome::Completed => ("completed", String::new()),
            Outcome::Diverged { reason } => ("diverged", reason.clone()),
            Outcome::TimedOut { after_s } => ("timed_out", format!("after {after_s} s")),
            Outcome::Failed { reason } => ("failed", reason.clone()),
        };
        let mut cells = vec![
            mode.name.clone(),
            number(mode.rate),
            mode.rate_was_chosen.to_string(),
            run.seed.to_string(),
            outcome.to_owned(),
            reason,
        ];
        cells.extend(costs(run.at_target.as_ref()));
        cells.extend(costs(run.at_end.as_ref()));
        cells.extend([run.best_accuracy, run.staleness_mean, run.staleness_p95].map(number));
        cells.push(run.idle_share.iter().map(|share| number(*share)).collect::<Vec<_>>().join(";"));
        cells.extend([run.pushes_late, run.examples_late].map(|count| count.to_string()));
        text.push_str(&csv_row(&cells));
    }
    text
}

/// One row for each evaluation of each run.
pub fn curves_csv(comparison: &Comparison) -> String {
    let mut head = ["mode", "rate", "seed"].map(String::from).to_vec();
    head.extend(COSTS.map(String::from));
    head.push("loss".to_owned());
    let mut text = csv_row(&head);
    for (mode, run) in runs(comparison) {
        for point in &run.curve {
            let mut cells = vec![mode.name.clone(), number(mode.rate), run.seed.to_string()];
            cells.extend(costs(Some(&Cost::from(point))));
            cells.push(number(point.loss));
            text.push_str(&csv_row(&cells));
        }
    }
    text
}

/// One row for each client of each federated run.
pub fn clients_csv(comparison: &Comparison) -> String {
    let head =
        ["mode", "rate", "seed", "client", "asked", "aggregated", "late", "dropped", "examples", "accuracy"];
    let mut text = csv_row(&head);
    for (mode, run) in runs(comparison) {
        for part in &run.client_contributions {
            let mut cells = vec![mode.name.clone(), number(mode.rate), run.seed.to_string()];
            let counts = [part.client, part.asked, part.aggregated, part.late, part.dropped, part.examples];
            cells.extend(counts.map(|count| count.to_string()));
            cells.push(part.accuracy.map_or(String::new(), number));
            text.push_str(&csv_row(&cells));
        }
    }
    text
}

fn runs(comparison: &Comparison) -> impl Iterator<Item = (&ModeResult, &RunResult)> {
    comparison.modes.iter().flat_map(|mode| mode.runs.iter().map(move |run| (mode, run)))
}

fn costs(cost: Option<&Cost>) -> Vec<String> {
    let Some(cost) = cost else { return vec![String::new(); COSTS.len()] };
    let fields = [
        cost.seconds,
        cost.steps,
        cost.pushes,
        cost.gradient_evaluations,
        cost.payload_bytes_up,
        cost.payload_bytes_down,
        cost.wire_bytes_up,
        cost.wire_bytes_down,
        cost.accuracy,
    ];
    fields.map(number).to_vec()
}

/// The shortest text that reads back as the same number; empty if it is not finite.
fn number(value: f64) -> String {
    if value.is_finite() { value.to_string() } else { String::new() }
}

/// One CSV record with its line break, safe to open in a spreadsheet.
///
/// A spreadsheet evaluates a cell that starts like a formula, so such text gets a leading apostrophe. Some
/// spreadsheets also split cells at semicolons and tabs, so text that contains either is quoted.
pub fn csv_row(cells: &[impl AsRef<str>]) -> String {
    let is_numeric = |cell: &str| cell.split(';').all(|part| part.is_empty() || part.parse::<f64>().is_ok());
    let cells = || cells.iter().map(AsRef::as_ref);
    let could_split = cells().any(|cell| cell.contains([';', '\t']) && !is_numeric(cell));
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
    fn there_is_a_row_for_every_run_and_point_and_all_are_as_wide_as_the_head() {
        let mut comparison = sample::comparison(8, 3);
        comparison.modes[0].runs[0].at_target = None;
        let points: usize = runs(&comparison).map(|(_, run)| run.curve.len()).sum();
        let clients: usize = runs(&comparison).map(|(_, run)| run.client_contributions.len()).sum();
        let sheets = [csv(&comparison), curves_csv(&comparison), clients_csv(&comparison)];
        for (sheet, rows) in sheets.iter().zip([24, points, clients]) {
            assert_eq!(sheet.lines().count(), rows + 1);
            let width = sheet.lines().next().unwrap().split(',').count();
            assert!(sheet.lines().all(|line| line.split(',').count() == width), "{sheet}");
        }
    }

    #[test]
    fn spreadsheets_do_not_evaluate_text_as_a_formula() {
        let row = |cell| csv_row(&[cell, "0.5"]).strip_suffix(",0.5\n").unwrap().to_owned();
        assert_eq!(row("=HYPERLINK(\"x\")"), "\"'=HYPERLINK(\"\"x\"\")\"");
        assert_eq!(["+a", "-a", "@a", "\ta"].map(row), ["'+a", "'-a", "'@a", "\"'\ta\""]);
        assert_eq!(["a;=1+1", "a\t=1+1", "a\nb"].map(row), ["\"a;=1+1\"", "\"a\t=1+1\"", "\"a\nb\""]);
        for unchanged in ["-1", "+2.5", "-1e3", "0.1;;0.2", "a-b", "été"] {
            assert_eq!(row(unchanged), unchanged);
        }
        let mut comparison = sample::comparison(1, 1);
        comparison.modes[0].runs[0].outcome = Outcome::Failed { reason: "=1+1".into() };
        assert!(csv(&comparison).contains(",failed,'=1+1,"));
    }

    #[test]
    fn cells_are_quoted_and_what_is_not_finite_is_empty() {
        assert_eq!(csv_row(&["a,b", "say \"x\"", "c"]), "\"a,b\",\"say \"\"x\"\"\",c\n");
        assert_eq!([1.5, f64::NAN, f64::INFINITY].map(number), ["1.5", "", ""]);
    }
}
