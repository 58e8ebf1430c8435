//! Explains how to get a metric from a script that has reported none.

use std::collections::VecDeque;

use regex_lite::{Captures, Regex};
use windlass_common::metric::{ACCURACY, LOSS};
use windlass_process::{Failure, Outcome, shell};
use windlass_report::format::{compact_number, join_list};
use windlass_runs::record::RunRecord;
use windlass_runs::run_dir::transcript;

use super::setup::Setup;
use crate::config::ScriptHints;

/// How many lines of the script's output are shown, and how many characters of each.
const LINES_MAX: usize = 6;
const CHARACTERS_MAX: usize = 200;
const REUSE: &str = "the finished run will be reused";

/// Checks that a completed run of a script can be ranked.
pub(super) fn check(record: &RunRecord, setup: &Setup) -> Outcome<()> {
    if record.best_accuracy() > 1.001 {
        let accuracy = compact_number(record.best_accuracy() * 100.0);
        return Err(Failure::usage(format!("the script reported an accuracy of {accuracy}"))
            .with_hint("report a fraction or a percentage, or rank a count with `--metric correct:max`"));
    }
    let metric = record.shown_metric();
    if record.metrics().any(|metrics| metric.value_in(metrics).is_some()) {
        return Ok(());
    }
    if let Some(problem) = record.unreported_metric().filter(|_| record.metrics().next().is_some()) {
        return Err(Failure::usage(format!("the script cannot be compared by `--metric`: {problem}"))
            .with_hint("choose one of those, or have the script report this one"));
    }
    let (mut lines, mut suggester) = (VecDeque::new(), Suggester::new());
    transcript::read(&record.directory, |line| {
        if line.text.contains(|c: char| c.is_ascii_digit()) {
            suggester.read(&line.text);
            lines.push_back(line.text.chars().filter(|c| !c.is_control()).take(CHARACTERS_MAX).collect());
            lines.drain(..lines.len().saturating_sub(LINES_MAX));
        }
    });
    let logged = Vec::from_iter(record.logged_names());
    let problem = match (&setup.flags.metric_pattern, &record.plan.metric) {
        (Some(_), _) => format!("`--metric-pattern` finds no {} in the script's output", setup.metric.name),
        _ if logged.is_empty() || record.plan.training.share.is_none() => {
            "`compare` requires a metric, but the script reported none".to_owned()
        }
        (_, Some(metric)) => format!("the script did not log `{}`, only {}", metric.name, join_list(&logged)),
        _ => format!("`compare` requires `--metric`, because the script logged only {}", join_list(&logged)),
    };
    let hint = match suggester.best {
        Some((_, metric, pattern)) => {
            format!("try `--metric {metric} --metric-pattern {}`; {REUSE}", shell::word(&pattern))
        }
        None => {
            let command = setup.groups[0].conditions.workload.script().unwrap_or_default();
            ScriptHints::new(command).missing_metric(&record.plan)
        }
    };
    let heading = (!lines.is_empty()).then(|| "its last lines with numbers were:".to_owned());
    Err(Failure::usage(problem).with_details(heading.into_iter().chain(lines).collect()).with_hint(hint))
}

/// Looks for the printed number that is most likely a validation metric.
struct Suggester {
    /// A word for a data split, the words of a metric, and a number.
    candidate: Regex,
    /// Whether the best so far is of held-out data, its metric, and its pattern.
    best: Option<(bool, &'static str, String)>,
}

impl Suggester {
    fn new() -> Self {
        let candidate = r"(?i)(?<split>\b(?:val|eval|test|dev)\D{0,20}?)?(?<name>loss|acc[a-z]*)(?<gap>[^\w.]{1,8}?)-?[0-9][0-9.]*(?:[^0-9./]|$)";
        Self { candidate: Regex::new(candidate).expect("it is valid"), best: None }
    }

    fn read(&mut self, line: &str) {
        for found in self.candidate.captures_iter(line) {
            let is_held_out = found.name("split").is_some();
            if self.best.as_ref().is_none_or(|best| is_held_out && !best.0) {
                let metric = if found["name"].eq_ignore_ascii_case(LOSS) { LOSS } else { ACCURACY };
                self.best = Some((is_held_out, metric, pattern_of(&found)));
            }
        }
    }
}

fn pattern_of(found: &Captures) -> String {
    let label =
        [found.name("split").map_or("", |it| it.as_str()), &found["name"], found["gap"].trim_end()].concat();
    format!(r"{} *([-+.\w]+)", regex_lite::escape(&label))
}

#[cfg(test)]
mod tests {
    use windlass_runs::record::MetricPattern;

    use super::*;

    #[test]
    fn the_suggested_pattern_finds_the_held_out_metric() {
        for (line, metric) in [
            ("step 5: train loss 1.5, val loss 0.25", LOSS),
            ("Test set: Accuracy: 98/100, test loss (mean)? test_loss=0.25", LOSS),
            ("{'val/acc':   0.25}", ACCURACY),
        ] {
            let mut suggester = Suggester::new();
            ["loss 3.0", line, "iter 7: loss 2.0"].into_iter().for_each(|line| suggester.read(line));
            let (_, found, pattern) = suggester.best.unwrap();
            let value =
                |text| pattern.parse::<MetricPattern>().unwrap().find(&line.replace("0.25", text), "m")["m"];
            assert_eq!((found, value("0.25"), value("-2e-05")), (metric, 0.25, -2e-5));
            assert!(value("nan").is_nan());
        }
    }
}
