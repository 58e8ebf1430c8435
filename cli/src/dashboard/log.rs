//! Follows the logs of a run, and keeps of them what is drawn.

use std::collections::VecDeque;
use std::path::Path;

use serde::Deserialize;
use windlass_common::plan::{Mode, Plan};
use windlass_ps::CurvePoint;
use windlass_report::live::{LivePoint, Mark, Position};

use super::files::{JsonFile, Tail};
use super::rounds::Rounds;
use crate::evaluation::evaluator::Evaluation;
use crate::run_dir::{EVALUATIONS_FILE, EVENTS_FILE, SUMMARY_FILE};

/// The newest marks that are kept.
const MARKS_MAX: usize = 100;
/// In a log without points, one is made of the pushes of so many seconds, or of this part of the time so far.
const POINT_EVERY_S: f64 = 0.25;
const POINT_PARTS: f64 = 200.0;

/// What the logs of a run tell.
pub(super) struct RunLog {
    events: Tail<History>,
    evaluations: Tail<Vec<Evaluation>>,
    /// The first release wrote evaluations into the summary alone.
    summary: JsonFile<Evaluated>,
}

#[derive(Deserialize)]
struct Evaluated {
    evaluations: Vec<Evaluation>,
}

impl RunLog {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            events: Tail::new(directory.join(EVENTS_FILE)),
            evaluations: Tail::new(directory.join(EVALUATIONS_FILE)),
            summary: JsonFile::new(directory.join(SUMMARY_FILE)),
        }
    }

    /// Reads what is new, and returns all that is known.
    pub(super) fn read(&mut self, plan: &Plan) -> (&History, &[Evaluation]) {
        self.events.follow(|history, line| history.take(line, &plan.mode));
        self.evaluations.follow(|all, line| {
            let Ok(new) = serde_json::from_str::<Evaluation>(line) else { return };
            // A run that has gone back makes its evaluations again.
            all.truncate(all.partition_point(|earlier| earlier.examples < new.examples));
            all.push(new);
        });
        let evaluations = match &self.evaluations.state[..] {
            [] => self.summary.read().map_or(&[][..], |summary| &summary.evaluations),
            some => some,
        };
        (&self.events.state, evaluations)
    }
}

/// The fields of a line of events.jsonl that curves and marks are made of.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Line {
    at_us: u64,
    event: String,
    shard: u32,
    worker: u32,
    server: u32,
    version: u64,
    examples_applied: u64,
    loss: Option<f64>,
    staleness: Option<f64>,
    what: String,
    reason: String,
    number: u64,
}

/// What events.jsonl tells.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) began_us: u64,
    pub(super) curve: Vec<LivePoint>,
    pub(super) rounds: Rounds,
    /// The newest line `progress`.
    pub(super) progress: Option<CurvePoint>,
    /// Why the run has ended, unless it has gone on since.
    pub(super) ended: Option<String>,
    /// Their times, kinds and words.
    marks: VecDeque<(u64, &'static str, String)>,
    last_us: u64,
    /// From and until when the run did not exist, before each time that it went on.
    pauses: Vec<(u64, u64)>,
    /// The number of pushes since the last point, and the sums of their loss and staleness.
    pushes: (f64, f64, f64),
}

impl History {
    /// How far the run had come at this time, between the points before and after.
    pub(super) fn position(&self, at_us: u64) -> Position {
        let at_s = self.at_s(at_us);
        let next = self.curve.partition_point(|point| point.position.at_s <= at_s);
        let origin = Position { wire_bytes: self.progress.map(|_| 0), ..Position::default() };
        let before = next.checked_sub(1).map_or(origin, |last| self.curve[last].position);
        let Some(after) = self.curve.get(next).map(|point| point.position) else {
            return Position { at_s, ..before };
        };
        let share = (at_s - before.at_s) / (after.at_s - before.at_s);
        let between = |(from, to): (u64, u64)| (from as f64 + share * (to as f64 - from as f64)) as u64;
        let wire_bytes = before.wire_bytes.zip(after.wire_bytes).map(between);
        Position { at_s, examples: between((before.examples, after.examples)), wire_bytes }
    }

    pub(super) fn marks(&self) -> Vec<Mark> {
        self.marks
            .iter()
            .cloned()
            .map(|(at_us, kind, what)| Mark { position: self.position(at_us), kind, what })
            .collect()
    }

    fn at_s(&self, at_us: u64) -> f64 {
        let paused: u64 =
            self.pauses.iter().map(|&(from, until)| until.min(at_us).saturating_sub(from)).sum();
        at_us.saturating_sub(self.began_us + paused) as f64 / 1e6
    }

    fn take(&mut self, text: &str, mode: &Mode) {
        // Nearly all lines are about pushes, and are not worth parsing where the log has points.
        let is_push = text.contains(r#""event":"applied""#);
        if is_push && !text.contains(r#""shard":0,"#) {
            return;
        }
        if mode.local().is_some() {
            self.rounds.take(text, mode);
        }
        if is_push && self.progress.is_some() {
            return;
        }
        let Ok(line) = serde_json::from_str::<Line>(text) else { return };
        if self.began_us == 0 {
            self.began_us = line.at_us;
        }
        if matches!(line.event.as_str(), "restored" | "went on") && self.ended.take().is_some() {
            self.pauses.push((self.last_us, line.at_us));
        }
        self.last_us = line.at_us;
        match line.event.as_str() {
            "applied" => self.push(&line),
            "progress" => {
                serde_json::from_str(text).into_iter().for_each(|point| self.progress(line.at_us, point))
            }
            "ended" => self.ended = Some(line.reason.clone()),
            _ => {}
        }
        // The run of a script begins from a checkpoint, which has its initial values.
        if let Some((kind, what)) =
            mark(&line).filter(|(kind, _)| *kind != "recovery" || line.at_us > self.began_us)
        {
            if self.marks.len() == MARKS_MAX {
                // Checkpoints come all the time, and would push out all else.
                self.marks.remove(self.marks.iter().position(|(_, other, _)| *other == kind).unwrap_or(0));
            }
            self.marks.push_back((line.at_us, kind, what));
        }
    }

    fn progress(&mut self, at_us: u64, point: CurvePoint) {
        // A server that is started again counts its bytes from 0.
        let counted = self.progress.replace(point).map_or(0, |before| before.wire_bytes);
        let so_far = self.curve.last().and_then(|last| last.position.wire_bytes).unwrap_or(0);
        let wire_bytes = Some(so_far + point.wire_bytes.saturating_sub(counted));
        let position = Position { at_s: self.at_s(at_us), examples: point.examples, wire_bytes };
        let CurvePoint { steps, loss, staleness, rate, .. } = point;
        self.add(LivePoint {
            position,
            steps,
            steps_per_s: None,
            loss,
            staleness,
            rate: rate.map(f64::from),
        });
    }

    /// Makes points of pushes, for the logs of the first release, which have none.
    fn push(&mut self, line: &Line) {
        let (count, loss, staleness) = self.pushes;
        self.pushes =
            (count + 1.0, loss + line.loss.unwrap_or(f64::NAN), staleness + line.staleness.unwrap_or(0.0));
        let at_s = self.at_s(line.at_us);
        if self
            .curve
            .last()
            .is_none_or(|last| at_s - last.position.at_s >= POINT_EVERY_S.max(at_s / POINT_PARTS))
        {
            let (count, loss, staleness) = std::mem::take(&mut self.pushes);
            let [loss, staleness] =
                [loss, staleness].map(|sum| Some(sum / count).filter(|mean| mean.is_finite()));
            // Next to nothing has travelled before the first push.
            let wire_bytes = self.curve.is_empty().then_some(0);
            let position = Position { at_s, examples: line.examples_applied, wire_bytes };
            self.add(LivePoint { position, steps: line.version, loss, staleness, ..LivePoint::default() });
        }
    }

    fn add(&mut self, point: LivePoint) {
        let since = |earlier: &LivePoint| point.position.at_s - earlier.position.at_s;
        let earlier = self.curve.iter().rfind(|earlier| since(earlier) >= 1.0);
        let steps_per_s =
            earlier.map(|earlier| point.steps.saturating_sub(earlier.steps) as f64 / since(earlier));
        self.curve.push(LivePoint { steps_per_s, ..point });
    }
}

/// The kind and words of a line's mark, if it gets one.
fn mark(line: &Line) -> Option<(&'static str, String)> {
    let Line { worker, what, number, reason, shard, server, .. } = line;
    Some(match line.event.as_str() {
        "membership" => ("membership", format!("worker {worker} {what}")),
        "checkpoint" => ("checkpoint", format!("checkpoint {number} is complete")),
        "replicated" => {
            ("checkpoint", format!("the standby of shard {shard} on server {server} is complete"))
        }
        "no checkpoint" => ("failure", format!("no checkpoint {number}: {reason}")),
        "interrupted" | "rolled back" => ("failure", reason.clone()),
        "ended" if reason != "completed" => ("failure", format!("the run has ended: {reason}")),
        "restored" => ("recovery", "the run goes on from a checkpoint".into()),
        "went on" => ("recovery", "standbys are promoted, and the run goes on".into()),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The history of lines, each given by its second and its other fields.
    fn history(lines: &[(u64, &str)]) -> History {
        let mut history = History::default();
        for (second, fields) in lines {
            history
                .take(&format!(r#"{{"at_us":{second}000000,"event":{fields}}}"#), &Mode::Sync { backup: 0 });
        }
        history
    }

    #[test]
    fn time_and_bytes_go_on_where_a_resumed_run_left_off() {
        let point = |steps: u64, bytes: u64| {
            format!(
                r#""progress","steps":{steps},"examples":{steps}0,"examples_wasted":0,"wire_bytes":{bytes}"#
            )
        };
        let history = history(&[
            (100, r#""started""#),
            (110, &point(10, 5000)),
            (110, r#""ended","reason":"told to""#),
            (900, r#""restored""#),
            (900, &point(10, 0)),
            (904, &point(30, 2000)),
        ]);
        assert_eq!(
            history.position(901_000_000),
            Position { at_s: 11.0, examples: 150, wire_bytes: Some(5500) }
        );
        assert_eq!(history.curve[2].steps_per_s, Some(5.0));
        assert_eq!(Vec::from_iter(history.marks().iter().map(|mark| mark.kind)), ["failure", "recovery"]);
        assert_eq!(history.ended, None);
    }

    #[test]
    fn a_log_without_points_gets_them_from_the_pushes_of_shard_0() {
        let push =
            |shard: u32, loss: u32| format!(r#""applied","shard":{shard},"loss":{loss},"staleness":2"#);
        let history = history(&[(1, &push(0, 9)), (1, &push(0, 3)), (2, &push(1, 7)), (2, &push(0, 1))]);
        assert_eq!(Vec::from_iter(history.curve.iter().map(|point| point.loss)), [Some(9.0), Some(2.0)]);
    }

    #[test]
    fn checkpoints_do_not_push_out_a_failure() {
        let mut lines = vec![(2, r#""checkpoint""#); 3 * MARKS_MAX];
        lines[0] = (1, r#""rolled back","reason":"server 1 is gone""#);
        let marks = history(&lines).marks();
        assert_eq!((marks.len(), marks[0].what.as_str()), (MARKS_MAX, "server 1 is gone"));
    }
}
