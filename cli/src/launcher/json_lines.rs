//! Prints the lines of `--json`.

use std::time::UNIX_EPOCH;

use serde::Serialize;
use windlass_common::records::{Evaluation, Summary};
use windlass_process::{Outcome, print};

use super::options::LaunchOptions;

#[derive(Serialize)]
struct EvaluationLine<'a> {
    /// Seconds from the launch until the evaluated parameters were computed.
    time_s: f64,
    #[serde(flatten)]
    evaluation: &'a Evaluation,
}

#[derive(Serialize)]
struct SummaryLine<'a> {
    summary: &'a Summary,
}

/// Prints an evaluation, if the options ask for JSON.
pub(super) fn print_evaluation(evaluation: &Evaluation, options: &LaunchOptions) -> Outcome<()> {
    if !options.json {
        return Ok(());
    }
    let started_s = options.started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    print_line(&EvaluationLine { time_s: (evaluation.at_us as f64 / 1e6 - started_s).max(0.0), evaluation })
}

/// Prints the last line.
pub(crate) fn print_summary_line(summary: &Summary) -> Outcome<()> {
    print_line(&SummaryLine { summary })
}

fn print_line(value: &impl Serialize) -> Outcome<()> {
    print(&(serde_json::to_string(value).expect("its keys are strings") + "\n"))
}
