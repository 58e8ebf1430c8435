//! Shows the progress of a run: a bar on a terminal, plain lines elsewhere.

use std::io::IsTerminal;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use indicatif::{ProgressBar, ProgressStyle};
use windlass_common::ids::Lineage;
use windlass_common::plan::Plan;
use windlass_common::wire::{CheckpointStatus, Phase, Status};

use super::pace::Pace;
use crate::evaluation::evaluator::{Evaluation, Metrics, Scored};
use crate::ui::format::{bytes, grouped, percent, time};

/// Time between two plain lines.
const LINE_EVERY: Duration = Duration::from_secs(2);

/// The display of a run's progress.
pub(crate) struct ProgressReporter {
    medium: Medium,
    began: Instant,
    examples_per_pass: u64,
    pace: Pace,
    accuracy: Option<f64>,
    /// When the last plain line was written.
    last_line: Option<Instant>,
    waiting: String,
    /// What was last said of checkpoints that failed, and of files that cannot be written.
    failure: String,
    unwritten: String,
}

enum Medium {
    Bar(ProgressBar),
    Lines,
    /// Only what needs to be known, beside what a script writes.
    Notices,
    Nothing,
}

impl ProgressReporter {
    /// Shows nothing if `quiet`, else a bar where standard error is a terminal and lines where it is not.
    pub(crate) fn new(quiet: bool) -> Self {
        let medium = match quiet {
            true => Medium::Nothing,
            false if std::io::stderr().is_terminal() => {
                let style = ProgressStyle::with_template("{bar:40} {prefix}\n{wide_msg}");
                Medium::Bar(
                    ProgressBar::new(1).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar())),
                )
            }
            false => Medium::Lines,
        };
        let (began, waiting) = (Instant::now(), String::new());
        let (pace, failure, unwritten) = (Pace::default(), String::new(), String::new());
        let (accuracy, last_line) = (None, None);
        Self { medium, began, examples_per_pass: 1, pace, accuracy, last_line, waiting, failure, unwritten }
    }

    /// Shows no progress from now on, since a script shows its own.
    pub(crate) fn leave_to_script(&mut self) {
        if !matches!(self.medium, Medium::Nothing) {
            self.medium = Medium::Notices;
        }
    }

    /// Takes the goal of the run and the length of a pass from its plan.
    pub(crate) fn about(&mut self, plan: &Plan) {
        self.examples_per_pass = plan.data.train_examples.max(1);
        if let Medium::Bar(bar) = &self.medium {
            bar.set_length(plan.goal().total());
        }
    }

    /// Shows a status.
    pub(crate) fn status(&mut self, status: &Status) {
        if status.phase == Phase::Training {
            self.pace.add(self.began.elapsed().as_secs_f64(), status);
        }
        for warning in self.warnings(status) {
            self.warn(&warning);
        }
        let is_new = status.waiting != self.waiting;
        if is_new {
            self.waiting.clone_from(&status.waiting);
        }
        let is_due = self.last_line.is_none_or(|last| last.elapsed() >= LINE_EVERY);
        let has_news = is_new && !self.waiting.is_empty();
        match &self.medium {
            Medium::Bar(bar) => {
                bar.set_position(if status.rounds_target > 0 { status.rounds } else { status.examples.0 });
                // Two lines, so that nothing is cut off at 80 columns.
                let (progress, figures) = self.parts(status);
                bar.set_prefix(progress);
                bar.set_message(figures);
            }
            Medium::Lines if is_due || has_news => {
                self.last_line = Some(Instant::now());
                let (progress, figures) = self.parts(status);
                let separator = if progress.is_empty() || figures.is_empty() { "" } else { " | " };
                crate::ui::remark(&format!("{progress}{separator}{figures}"));
            }
            Medium::Lines | Medium::Notices | Medium::Nothing => {}
        }
    }

    /// Measures the pace anew after a rollback, since the pace before says nothing about what is to come.
    pub(crate) fn taken_back(&mut self) {
        self.pace = Pace::default();
    }

    /// Shows a result of the evaluator.
    pub(crate) fn scored(&mut self, scored: &Scored) {
        match scored {
            Scored::Evaluated(evaluation, _) => {
                self.accuracy = evaluation.metrics.accuracy;
                if evaluation.metrics != Metrics::default() {
                    self.notice(&sentence(evaluation));
                }
            }
            Scored::Skipped { examples } => self.notice(&format!(
                "no evaluation at {} examples: training had gone on too far when the one before was done",
                grouped(*examples)
            )),
            Scored::Lost(reason) | Scored::Failed(reason) => {
                self.notice(&format!("no further evaluations: {reason}"))
            }
        }
    }

    /// Shows a message.
    pub(crate) fn notice(&self, text: &str) {
        match &self.medium {
            Medium::Bar(bar) => bar.suspend(|| crate::ui::remark(text)),
            Medium::Lines | Medium::Notices => crate::ui::remark(text),
            Medium::Nothing => {}
        }
    }

    /// What could not be written since the last status. It is said once, while there is time to act.
    fn warnings(&mut self, status: &Status) -> Vec<String> {
        let mut warnings = Vec::new();
        let failure = &status.checkpoints.failure;
        if self.failure.is_empty() && !failure.is_empty() {
            warnings.push(format!("{failure}; the training goes on, and the next checkpoint is tried"));
        }
        if self.unwritten != status.unwritten && !status.unwritten.is_empty() {
            warnings.push(status.unwritten.clone());
        }
        self.failure.clone_from(failure);
        self.unwritten.clone_from(&status.unwritten);
        warnings
    }

    /// Shows a message, also if nothing else is shown.
    fn warn(&self, text: &str) {
        match &self.medium {
            Medium::Nothing => crate::ui::remark(text),
            Medium::Bar(_) | Medium::Lines | Medium::Notices => self.notice(text),
        }
    }

    /// Shows what happens while there is no status yet.
    pub(crate) fn step(&self, text: &str) {
        match &self.medium {
            Medium::Bar(bar) => bar.set_message(text.to_owned()),
            Medium::Lines => crate::ui::remark(text),
            Medium::Notices | Medium::Nothing => {}
        }
    }

    /// Removes the bar.
    pub(crate) fn clear(&self) {
        if let Medium::Bar(bar) = &self.medium {
            bar.finish_and_clear();
        }
    }

    /// The progress with the time left, and all other figures.
    fn parts(&self, status: &Status) -> (String, String) {
        let words = match status.phase {
            Phase::Training => return (self.progress(status), self.figures(status)),
            Phase::Gathering if status.waiting.is_empty() => "servers and workers are joining".to_owned(),
            Phase::Gathering => status.waiting.clone(),
            Phase::Finishing if !status.unwritten.is_empty() => status.unwritten.clone(),
            Phase::Finishing => "the result is being collected".to_owned(),
            Phase::Done => "the result is written".to_owned(),
            Phase::Failed => format!("the run has failed: {}", status.waiting),
        };
        (String::new(), words)
    }

    fn progress(&self, status: &Status) -> String {
        if status.rounds_target > 0 {
            let rounds = format!("round {} of {}", grouped(status.rounds), grouped(status.rounds_target));
            return match self.pace.left_s(status) {
                Some(left) => format!("{rounds} | {} left", time(left)),
                None => rounds,
            };
        }
        if status.examples_target.0 == 0 {
            return format!("{} examples", grouped(status.examples.0));
        }
        let passes = |examples: u64| examples as f64 / self.examples_per_pass as f64;
        let (done, all) = (passes(status.examples.0), short(passes(status.examples_target.0)));
        match self.pace.left_s(status) {
            Some(left) => format!("pass {done:.2} of {all} | {} left", time(left)),
            None => format!("pass {done:.2} of {all}"),
        }
    }

    fn figures(&self, status: &Status) -> String {
        let mut parts = Vec::new();
        parts.extend(status.loss.map(|loss| format!("loss {loss:.4}")));
        parts.extend(self.accuracy.map(|accuracy| format!("accuracy {}", percent(accuracy))));
        if let Some(rates) = self.pace.rates() {
            parts.push(format!("{:.1} steps/s", rates.steps));
            parts.push(format!("{}/s on the wire", bytes(rates.bytes)));
        }
        parts.extend(checkpoints(&status.checkpoints, now_us()));
        if !status.waiting.is_empty() {
            parts.push(status.waiting.clone());
        }
        parts.join(" | ")
    }
}

/// Microseconds since 1970, by the clock of this machine.
pub(crate) fn now_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// The lineage, which grows with each rollback, and the newest checkpoint with its age.
pub(crate) fn checkpoints(status: &CheckpointStatus, now_us: u64) -> Vec<String> {
    let mut parts = Vec::new();
    if status.lineage > Lineage(0) {
        parts.push(format!("lineage {}", status.lineage));
    }
    let age = |at_us: u64| time(now_us.saturating_sub(at_us) as f64 / 1e6);
    parts.extend(status.newest.map(|c| format!("checkpoint {}, {} ago", c.number, age(c.at_us))));
    parts
}

fn sentence(evaluation: &Evaluation) -> String {
    let at = match evaluation.step {
        Some(step) => format!("step {}, the same on every shard", grouped(step)),
        None => format!("the {}", evaluation.consistent),
    };
    format!("evaluation at {} examples ({at}): {}", grouped(evaluation.examples), evaluation.metrics)
}

/// A number of passes, without trailing zeros.
fn short(passes: f64) -> String {
    let text = format!("{passes:.2}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::status;

    #[test]
    fn a_line_says_how_the_run_stands() {
        let mut show = ProgressReporter { examples_per_pass: 1000, ..ProgressReporter::new(true) };
        let parts = |show: &ProgressReporter, status: &Status| {
            let (progress, figures) = show.parts(status);
            format!("{progress}; {figures}")
        };
        assert_eq!(parts(&show, &status(250, 2000)), "pass 0.25 of 2; loss 0.2500");
        show.pace.add(0.0, &status(0, 2500));
        show.pace.add(1.0, &status(500, 2500));
        show.accuracy = Some(0.9);
        let mut now = status(500, 2500);
        let figures = "loss 0.2500 | accuracy 90.00% | 5.0 steps/s | 2.0 kB/s on the wire";
        assert_eq!(parts(&show, &now), format!("pass 0.50 of 2.5 | 4 s left; {figures}"));
        now.waiting = "waiting for worker 1 to come back".into();
        assert!(parts(&show, &now).ends_with("on the wire | waiting for worker 1 to come back"));
        now.phase = Phase::Gathering;
        assert_eq!(show.parts(&now), (String::new(), now.waiting.clone()));
    }

    #[test]
    fn what_cannot_be_written_is_said_once() {
        let (mut show, mut now) = (ProgressReporter::new(true), status(250, 2000));
        assert!(show.warnings(&now).is_empty());
        now.checkpoints.failure = "checkpoint 1 could not be kept: no space".into();
        let said = "checkpoint 1 could not be kept: no space; the training goes on, and the next checkpoint is tried";
        assert_eq!(show.warnings(&now), [said]);
        now.checkpoints.failure = "checkpoint 2 could not be kept: no space".into();
        now.unwritten = "events.jsonl cannot be written".into();
        assert_eq!(show.warnings(&now), ["events.jsonl cannot be written"]);
        assert!(show.warnings(&now).is_empty());
        (now.phase, now.unwritten) = (Phase::Finishing, "the trained model waits".into());
        assert_eq!(show.warnings(&now), ["the trained model waits"]);
        assert_eq!(show.parts(&now).1, "the trained model waits");
        now.checkpoints.failure.clear();
        assert!(show.warnings(&now).is_empty());
        now.checkpoints.failure = "checkpoint 4 could not be kept: no space".into();
        assert_eq!(show.warnings(&now).len(), 1, "it had gone well in between");
    }

    #[test]
    fn the_newest_checkpoint_is_named_with_its_age() {
        let mut status = CheckpointStatus::default();
        assert!(checkpoints(&status, 9).is_empty());
        status.newest = Some(crate::testing::kept(3, 76_800));
        assert_eq!(checkpoints(&status, 12_000_005), ["checkpoint 3, 12 s ago"]);
        status.lineage = Lineage(2);
        assert_eq!(checkpoints(&status, 0), ["lineage 2", "checkpoint 3, 0 s ago"]);
    }

    #[test]
    fn an_evaluation_says_what_its_values_have_in_common() {
        let mut evaluation = Evaluation {
            examples: 60_000,
            pushes: 700,
            at_us: 0,
            step: Some(235),
            metrics: Metrics { accuracy: Some(0.9431), loss: Some(0.19), ..Metrics::default() },
            consistent: "one step".into(),
        };
        assert_eq!(
            sentence(&evaluation),
            "evaluation at 60,000 examples (step 235, the same on every shard): accuracy 94.31%, loss 0.1900"
        );
        (evaluation.step, evaluation.consistent) = (None, "newest of each shard".into());
        assert!(sentence(&evaluation).contains("(the newest of each shard)"));
    }
}
