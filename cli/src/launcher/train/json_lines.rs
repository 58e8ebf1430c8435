//! Writes the lines of `windlass train --json`.

use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;

use crate::error::Outcome;
use crate::evaluation::evaluator::Evaluation;
use crate::run_dir::summary::Summary;

#[derive(Serialize)]
struct Evaluated<'a> {
    /// From the start of this program until the values were made.
    time_s: f64,
    #[serde(flatten)]
    evaluation: &'a Evaluation,
}

#[derive(Serialize)]
struct Ended<'a> {
    summary: &'a Summary,
}

/// Writes an evaluation of a program that began at this time.
pub(super) fn evaluated(evaluation: &Evaluation, began: SystemTime) -> Outcome<()> {
    let began_s = began.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    line(&Evaluated { time_s: (evaluation.at_us as f64 / 1e6 - began_s).max(0.0), evaluation })
}

/// Writes the last line.
pub(super) fn ended(summary: &Summary) -> Outcome<()> {
    line(&Ended { summary })
}

fn line(value: &impl Serialize) -> Outcome<()> {
    let text = serde_json::to_string(value).expect("its keys are strings");
    crate::ui::print(&format!("{text}\n"))
}
