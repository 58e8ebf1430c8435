//! Shows the progress of a run: a bar on a terminal, and plain lines elsewhere.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use windlass_common::metric::{ACCURACY, AUC, LOSS, Metric};
use windlass_common::plan::Plan;
use windlass_common::records::{Evaluation, Metrics};
use windlass_common::wire::{CheckpointStatus, Phase, Status, Validation};
use windlass_process::warning_names::with_name;
use windlass_process::{remark, unix_us};
use windlass_report::{format_metric, metric_label};
use windlass_runs::evaluation::evaluator::EvalEvent;

use super::format::{bytes, percent, rating, time, with_commas};
use super::pace::Pace;
use super::summary::format_metrics;

/// The time between two plain lines.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Reports a run's progress on standard error.
pub(crate) struct ProgressReporter {
    output: Output,
    started: Instant,
    examples_per_epoch: u64,
    pace: Pace,
    metric: Metric,
    /// The result of the latest evaluation.
    latest: Metrics,
    last_line: Option<Instant>,
    /// What the run was last reported to be waiting for.
    waiting: String,
    checkpoints_are_failing: bool,
    has_reported_rejections: bool,
    /// The last reported error in writing the run directory.
    write_error: String,
}

enum Output {
    Bar(ProgressBar),
    Lines,
    /// Notices without progress, alongside a script's own output.
    Notices,
    Quiet,
}

impl ProgressReporter {
    /// With `quiet`, only warnings are shown.
    pub(crate) fn new(quiet: bool) -> Self {
        let output = match quiet {
            true => Output::Quiet,
            false if std::io::stderr().is_terminal() => {
                let style = ProgressStyle::with_template("{bar:40} {prefix}\n{wide_msg}")
                    .expect("the template is valid");
                Output::Bar(ProgressBar::new(1).with_style(style))
            }
            false => Output::Lines,
        };
        Self {
            output,
            started: Instant::now(),
            examples_per_epoch: 1,
            pace: Pace::default(),
            metric: Metric::default(),
            latest: Metrics::default(),
            last_line: None,
            waiting: String::new(),
            checkpoints_are_failing: false,
            has_reported_rejections: false,
            write_error: String::new(),
        }
    }

    /// Stops showing progress, because a script shows its own.
    pub(crate) fn show_notices_only(&mut self) {
        if !matches!(self.output, Output::Quiet) {
            self.output = Output::Notices;
        }
    }

    /// Takes the metric, and the length of the run and of an epoch, from the plan.
    pub(crate) fn set_plan(&mut self, plan: &Plan) {
        self.metric = plan.ranking_metric();
        self.examples_per_epoch = plan.data.train_examples.max(1);
        if let Output::Bar(bar) = &self.output {
            bar.set_length(plan.study_rounds().unwrap_or(plan.goal().total()));
        }
    }

    pub(crate) fn show_status(&mut self, status: &Status) {
        self.pace.add(self.started.elapsed().as_secs_f64(), status);
        for warning in self.new_warnings(status) {
            let warning = format!("warning: {warning}");
            if let Output::Quiet = self.output { remark(&warning) } else { self.notice(&warning) }
        }
        let waits_for_something_new = status.waiting != self.waiting && !status.waiting.is_empty();
        self.waiting.clone_from(&status.waiting);
        let is_due = self.last_line.is_none_or(|last| last.elapsed() >= LINE_INTERVAL);
        match &self.output {
            Output::Bar(bar) => {
                bar.set_position(if status.rounds_target > 0 { status.rounds } else { status.examples.0 });
                // Two lines, so that nothing is cut off at 80 columns.
                let (position, details) = self.describe(status);
                bar.set_prefix(position);
                bar.set_message(details);
            }
            Output::Lines if is_due || waits_for_something_new => {
                self.last_line = Some(Instant::now());
                let (position, details) = self.describe(status);
                let separator = if position.is_empty() || details.is_empty() { "" } else { " | " };
                remark(&format!("{position}{separator}{details}"));
            }
            Output::Lines | Output::Notices | Output::Quiet => {}
        }
    }

    /// Forgets the throughput so far, which a rollback makes meaningless.
    pub(crate) fn reset_throughput(&mut self) {
        self.pace = Pace::default();
    }

    pub(crate) fn show_evaluation(&mut self, event: &EvalEvent) {
        match event {
            EvalEvent::Evaluated(evaluation, _) => {
                self.latest.clone_from(&evaluation.metrics);
                if evaluation.metrics != Metrics::default() {
                    self.notice(&format_evaluation(evaluation));
                }
            }
            EvalEvent::Skipped { examples } => self.notice(&format!(
                "skipped the evaluation at {} examples, because evaluation is slower than training",
                with_commas(*examples)
            )),
            EvalEvent::Lost(reason) | EvalEvent::Failed(reason) => {
                self.notice(&format!("evaluation has stopped: {reason}"))
            }
        }
    }

    /// Prints a message above the bar.
    pub(crate) fn notice(&self, text: &str) {
        match &self.output {
            Output::Bar(bar) => bar.suspend(|| remark(text)),
            Output::Lines | Output::Notices => remark(text),
            Output::Quiet => {}
        }
    }

    /// Shows what the launcher is doing while there is no status.
    pub(crate) fn set_activity(&self, text: &str) {
        match &self.output {
            Output::Bar(bar) => bar.set_message(text.to_owned()),
            Output::Lines => remark(text),
            Output::Notices | Output::Quiet => {}
        }
    }

    /// Removes the bar.
    pub(crate) fn clear(&self) {
        if let Output::Bar(bar) = &self.output {
            bar.finish_and_clear();
        }
    }

    /// The problems that have appeared since the last status. Each is reported once, while there is time to act.
    fn new_warnings(&mut self, status: &Status) -> Vec<String> {
        let mut warnings = Vec::new();
        let failure = &status.checkpoints.failure;
        if !self.checkpoints_are_failing && !failure.is_empty() {
            warnings.push(format!(
                "{failure}; training continues, and the next checkpoint will be attempted [write-failed]"
            ));
        }
        if self.write_error != status.unwritten && !status.unwritten.is_empty() {
            warnings.push(with_name(&status.unwritten, "[write-failed]"));
        }
        if status.rejected_updates > 0 && !std::mem::replace(&mut self.has_reported_rejections, true) {
            warnings.push(
                "a client's update was rejected, and is not part of the model [rejected-update]\n\
                 hint: each `rejection` in events.jsonl names the client and the reason, such as NaN"
                    .into(),
            );
        }
        self.checkpoints_are_failing = !failure.is_empty();
        self.write_error.clone_from(&status.unwritten);
        warnings
    }

    /// The position with the remaining time, and everything else.
    fn describe(&self, status: &Status) -> (String, String) {
        let activity = match status.phase {
            Phase::Training => return (self.position(status), self.details(status)),
            Phase::Gathering if status.waiting.is_empty() => "waiting for servers and workers".to_owned(),
            Phase::Gathering => status.waiting.clone(),
            Phase::Finishing if !status.unwritten.is_empty() => status.unwritten.clone(),
            Phase::Finishing => "saving the final model".to_owned(),
            Phase::Done => "saved the final model".to_owned(),
            Phase::Failed => format!("the run failed: {}", status.waiting),
        };
        (String::new(), activity)
    }

    fn position(&self, status: &Status) -> String {
        let epochs = |examples: u64| format!("{:.2}", examples as f64 / self.examples_per_epoch as f64);
        let position = match (status.rounds_target, status.examples_target.0) {
            (0, 0) if status.shown_round() > 0 => format!("round {}", with_commas(status.shown_round())),
            (0, 0) => format!("{} examples", with_commas(status.examples.0)),
            (0, total) => {
                format!(
                    "epoch {} of {}",
                    epochs(status.examples.0),
                    epochs(total).trim_end_matches('0').trim_end_matches('.')
                )
            }
            (total, _) => format!("round {} of {}", with_commas(status.shown_round()), with_commas(total)),
        };
        match self.pace.left_s(status) {
            Some(left) => format!("{position} | {} left", time(left)),
            None => position,
        }
    }

    fn details(&self, status: &Status) -> String {
        let mut parts = Vec::new();
        parts.extend(status.loss.map(|loss| format!("loss {loss:.4}")));
        parts.extend(self.metric.value_in(&self.latest).map(|value| match self.metric.name.as_str() {
            ACCURACY => format!("accuracy {}", percent(value)),
            LOSS => format!("test loss {value:.4}"),
            name => format!("{name} {}", rating(value)),
        }));
        let auc = self.latest.metrics.get(AUC).filter(|_| self.metric.name != AUC);
        parts.extend(auc.map(|auc| format!("{AUC} {auc:.4}")));
        parts.extend(latest_validation(status, &self.metric));
        if let Some(rates) = self.pace.rates().filter(|_| status.study.is_none()) {
            parts.extend([format!("{:.1} steps/s", rates.steps), format!("{}/s", bytes(rates.bytes))]);
        }
        parts.extend(latest_checkpoint(&status.checkpoints, unix_us(Instant::now())));
        parts.extend(Some(status.waiting.clone()).filter(|waiting| !waiting.is_empty()));
        parts.join(" | ")
    }
}

/// The latest validation result of a study.
pub(crate) fn latest_validation(status: &Status, metric: &Metric) -> Option<String> {
    let result = describe_validation(status.study.as_ref()?.validation.as_ref()?, metric)?;
    Some(format!("validation {result}"))
}

/// Describes a result by this metric, or by its default metric if it lacks that one.
pub(crate) fn describe_validation(validation: &Validation, metric: &Metric) -> Option<String> {
    [metric.clone()].into_iter().chain(validation.default_metric()).find_map(|metric| {
        let value = format_metric(&metric, metric.value_in(&validation.to_metrics())?);
        Some(format!("{} {value} after round {}", metric_label(&metric), validation.round))
    })
}

/// The latest checkpoint with its age.
pub(crate) fn latest_checkpoint(status: &CheckpointStatus, now_us: u64) -> Option<String> {
    let age = |at_us: u64| time(now_us.saturating_sub(at_us) as f64 / 1e6);
    status.newest.map(|latest| format!("checkpoint {}, {} ago", latest.number, age(latest.at_us)))
}

fn format_evaluation(evaluation: &Evaluation) -> String {
    let step = evaluation.step.map_or_else(String::new, |step| format!(" (step {})", with_commas(step)));
    format!(
        "evaluation at {} examples{step}: {}",
        with_commas(evaluation.examples),
        format_metrics(&evaluation.metrics)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{kept, plan_of_model, status};

    #[test]
    fn a_line_shows_position_and_throughput() {
        let mut reporter = ProgressReporter { examples_per_epoch: 1000, ..ProgressReporter::new(true) };
        assert_eq!(reporter.describe(&status(250, 2000)), ("epoch 0.25 of 2".into(), "loss 0.2500".into()));
        reporter.pace.add(0.0, &status(0, 2500));
        reporter.pace.add(1.0, &status(500, 2500));
        reporter.latest.accuracy = Some(0.9);
        let mut now = status(500, 2500);
        let details = "loss 0.2500 | accuracy 90.00% | 5.0 steps/s | 2.0 kB/s";
        assert_eq!(reporter.describe(&now), ("epoch 0.50 of 2.5 | 4 s left".into(), details.into()));
        now.waiting = "waiting for worker 1".into();
        assert_eq!(reporter.describe(&now).1, format!("{details} | waiting for worker 1"));
        now.phase = Phase::Gathering;
        assert_eq!(reporter.describe(&now), (String::new(), now.waiting.clone()));
    }

    #[test]
    fn each_write_error_is_reported_once() {
        let (mut reporter, mut now) = (ProgressReporter::new(true), status(250, 2000));
        assert!(reporter.new_warnings(&now).is_empty());
        now.checkpoints.failure = "checkpoint 1 failed".into();
        assert!(reporter.new_warnings(&now)[0].starts_with("checkpoint 1 failed; training continues"));
        (now.checkpoints.failure, now.unwritten) = ("checkpoint 2 failed".into(), "the log failed".into());
        assert_eq!(reporter.new_warnings(&now), ["the log failed [write-failed]"]);
        assert!(reporter.new_warnings(&now).is_empty());
        (now.phase, now.unwritten) = (Phase::Finishing, "the model failed".into());
        assert_eq!(reporter.new_warnings(&now), ["the model failed [write-failed]"]);
        assert_eq!(reporter.describe(&now).1, "the model failed");
        now.checkpoints.failure.clear();
        assert!(reporter.new_warnings(&now).is_empty());
        now.checkpoints.failure = "checkpoint 4 failed".into();
        assert_eq!(reporter.new_warnings(&now).len(), 1, "a checkpoint succeeded in between");
    }

    #[test]
    fn the_latest_checkpoint_is_shown_with_its_age() {
        let mut status = CheckpointStatus::default();
        assert_eq!(latest_checkpoint(&status, 9), None);
        status.newest = Some(kept(3, 76_800));
        assert_eq!(latest_checkpoint(&status, 12_000_005).unwrap(), "checkpoint 3, 12 s ago");
        assert_eq!(latest_checkpoint(&status, 0).unwrap(), "checkpoint 3, 0 s ago");
    }

    #[test]
    fn an_evaluation_names_its_step_if_all_shards_share_it() {
        let metrics = Metrics { accuracy: Some(0.9431), loss: Some(0.19), ..Metrics::default() };
        let mut evaluation = Evaluation::new(&plan_of_model("softmax", 1, 1), 60_000, 235, metrics);
        assert_eq!(
            format_evaluation(&evaluation),
            "evaluation at 60,000 examples (step 235): accuracy 94.31%, loss 0.1900"
        );
        evaluation.step = None;
        assert!(format_evaluation(&evaluation).starts_with("evaluation at 60,000 examples: "));
    }
}
