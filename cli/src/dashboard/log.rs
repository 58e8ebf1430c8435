//! Follows the logs of a run and derives its training curves and event markers.

use std::collections::VecDeque;
use std::path::Path;

use windlass_common::ids::{ShardId, WorkerId};
use windlass_common::plan::{Mode, Plan};
use windlass_common::records::{COMPLETED, CurvePoint, Evaluation, Event, EventLine, PushRecord, Summary};
use windlass_common::wire::Site;
use windlass_report::live::{EventMarker, LivePoint, RunPosition};
use windlass_runs::run_dir::metrics::EvaluationLog;
use windlass_runs::run_dir::tail::{Tail, parse_unless_push};
use windlass_runs::run_dir::{EVENTS_FILE, SUMMARY_FILE};

use super::files::JsonFile;
use super::rounds::Rounds;

/// Only this many recent markers are retained.
const MARKS_MAX: usize = 100;
/// If a log has no `progress` events, its pushes are averaged into points at least this many seconds apart.
const POINT_INTERVAL_MIN_S: f64 = 0.25;
/// That interval grows to the elapsed time divided by this number.
const POINT_INTERVAL_DIVISOR: f64 = 200.0;

/// The event and evaluation logs of a run.
pub(super) struct RunLog {
    events: Tail<History>,
    evaluations: EvaluationLog,
    /// The first release saved evaluations only in the summary.
    summary: JsonFile<Summary>,
}

impl RunLog {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            events: Tail::new(directory.join(EVENTS_FILE)),
            evaluations: EvaluationLog::new(directory),
            summary: JsonFile::new(directory.join(SUMMARY_FILE)),
        }
    }

    /// Reads the new lines and returns everything read so far. Lines that cannot be parsed are skipped.
    pub(super) fn read(&mut self, plan: &Plan) -> (&History, &[Evaluation]) {
        self.events.follow(|history, line| {
            let needs_pushes = history.progress.is_none() || plan.mode.local().is_some();
            let parse = if needs_pushes { EventLine::parse } else { parse_unless_push };
            if let Some(line) = parse(line) {
                history.add(&line, &plan.mode);
            }
        });
        let evaluations = match self.evaluations.read(plan) {
            [] => self.summary.read().map_or(&[][..], |summary| &summary.launcher.evaluations),
            logged => logged,
        };
        (&self.events.state, evaluations)
    }
}

/// The state accumulated from `events.jsonl`.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) start_us: u64,
    pub(super) curve: Vec<LivePoint>,
    pub(super) rounds: Rounds,
    /// The latest `progress` event.
    pub(super) progress: Option<CurvePoint>,
    /// Whether the run has ended and has not been resumed since.
    pub(super) has_ended: bool,
    /// The time, kind and description of each marker.
    marks: VecDeque<(u64, &'static str, String)>,
    /// The roster, if the run is a study.
    sites: Vec<Site>,
    /// When each round of a study closed, and the number of closed rounds then.
    closed_rounds: Vec<(u64, u64)>,
    last_us: u64,
    /// The intervals between each end of the run and the following resume.
    pauses: Vec<(u64, u64)>,
    pending: PushSums,
}

/// Sums over the pushes since the last point of the curve.
#[derive(Debug, Default)]
struct PushSums {
    count: f64,
    loss: f64,
    staleness: f64,
}

impl History {
    /// The run's progress at this time, interpolated between the surrounding points.
    pub(super) fn position(&self, at_us: u64) -> RunPosition {
        let (at_s, round) = (self.elapsed_s(at_us), self.round_at(at_us));
        let next = self.curve.partition_point(|point| point.position.at_s <= at_s);
        let origin = RunPosition { wire_bytes: self.progress.map(|_| 0), ..RunPosition::default() };
        let before = next.checked_sub(1).map_or(origin, |last| self.curve[last].position);
        let Some(after) = self.curve.get(next).map(|point| point.position) else {
            return RunPosition { at_s, round, ..before };
        };
        let fraction = (at_s - before.at_s) / (after.at_s - before.at_s);
        let interpolate =
            |(from, to): (u64, u64)| (from as f64 + fraction * (to as f64 - from as f64)) as u64;
        let wire_bytes = before.wire_bytes.zip(after.wire_bytes).map(interpolate);
        RunPosition { at_s, examples: interpolate((before.examples, after.examples)), wire_bytes, round }
    }

    /// The number of rounds that a study had closed at this time.
    pub(super) fn round_at(&self, at_us: u64) -> Option<u64> {
        let closed = &self.closed_rounds[..self.closed_rounds.partition_point(|&(at, _)| at <= at_us)];
        (!self.sites.is_empty()).then(|| closed.last().map_or(0, |&(_, round)| round))
    }

    pub(super) fn marks(&self) -> Vec<EventMarker> {
        let marks = self.marks.iter().cloned();
        marks.map(|(at_us, kind, what)| EventMarker { position: self.position(at_us), kind, what }).collect()
    }

    /// Seconds since the start of the run, excluding pauses.
    fn elapsed_s(&self, at_us: u64) -> f64 {
        let paused: u64 =
            self.pauses.iter().map(|&(from, until)| until.min(at_us).saturating_sub(from)).sum();
        at_us.saturating_sub(self.start_us + paused) as f64 / 1e6
    }

    fn add(&mut self, line: &EventLine, mode: &Mode) {
        let &EventLine { at_us, ref event } = line;
        // Every shard logs every push. Those of shard 0 represent the run.
        if matches!(event, Event::Applied(push) | Event::Late(push) | Event::Rejected(push) if push.shard != ShardId(0))
        {
            return;
        }
        if mode.local().is_some() {
            self.rounds.add(line, mode);
        }
        if self.start_us == 0 {
            self.start_us = at_us;
        }
        let is_recovery = matches!(event, Event::Restored { .. } | Event::WentOn { .. });
        if is_recovery && std::mem::take(&mut self.has_ended) {
            self.pauses.push((self.last_us, at_us));
        }
        self.last_us = at_us;
        match event {
            Event::Applied(push) if self.progress.is_none() => self.add_push(at_us, push),
            Event::Progress(point) => self.add_progress(at_us, *point),
            Event::Sites { sites } => self.sites.clone_from(sites),
            Event::Closed(round) | Event::Abandoned(round) if !self.sites.is_empty() => {
                self.closed_rounds.push((at_us, round.step.0 + 1));
            }
            Event::Ended { .. } => self.has_ended = true,
            _ => {}
        }
        // A script's run starts from a checkpoint with the initial parameters, which is not a recovery.
        let is_initial_restore = is_recovery && at_us <= self.start_us;
        if let Some((kind, what)) = mark(event, &self.sites).filter(|_| !is_initial_restore) {
            if self.marks.len() == MARKS_MAX {
                // Evict a marker of the same kind, so that frequent checkpoints do not displace rare failures.
                self.marks.remove(self.marks.iter().position(|(_, other, _)| *other == kind).unwrap_or(0));
            }
            self.marks.push_back((at_us, kind, what));
        }
    }

    fn add_progress(&mut self, at_us: u64, point: CurvePoint) {
        // A restarted server counts its bytes from 0 again.
        let previous_count = self.progress.replace(point).map_or(0, |previous| previous.wire_bytes);
        let total = self.curve.last().and_then(|last| last.position.wire_bytes).unwrap_or(0);
        let wire_bytes = Some(total + point.wire_bytes.saturating_sub(previous_count));
        let position = RunPosition {
            at_s: self.elapsed_s(at_us),
            examples: point.examples,
            wire_bytes,
            round: self.round_at(at_us),
        };
        let CurvePoint { steps, loss, staleness, rate, .. } = point;
        self.add_point(LivePoint {
            position,
            steps,
            steps_per_s: None,
            loss,
            staleness,
            rate: rate.map(f64::from),
        });
    }

    /// Derives the curve from pushes, because logs of the first release have no `progress` events.
    fn add_push(&mut self, at_us: u64, push: &PushRecord) {
        self.pending.count += 1.0;
        self.pending.loss += push.loss.map_or(f64::NAN, f64::from);
        self.pending.staleness += push.staleness.unwrap_or(0) as f64;
        let at_s = self.elapsed_s(at_us);
        let interval_s = POINT_INTERVAL_MIN_S.max(at_s / POINT_INTERVAL_DIVISOR);
        if self.curve.last().is_none_or(|last| at_s - last.position.at_s >= interval_s) {
            let PushSums { count, loss, staleness } = std::mem::take(&mut self.pending);
            let [loss, staleness] =
                [loss, staleness].map(|sum| Some(sum / count).filter(|mean| mean.is_finite()));
            // Traffic before the first push is negligible.
            let wire_bytes = self.curve.is_empty().then_some(0);
            let position = RunPosition {
                at_s,
                examples: push.examples_applied.0,
                wire_bytes,
                round: self.round_at(at_us),
            };
            let steps = push.version.map_or(0, |version| version.0);
            self.add_point(LivePoint { position, steps, loss, staleness, ..LivePoint::default() });
        }
    }

    fn add_point(&mut self, point: LivePoint) {
        let since = |earlier: &LivePoint| point.position.at_s - earlier.position.at_s;
        let earlier = self.curve.iter().rfind(|earlier| since(earlier) >= 1.0);
        let steps_per_s =
            earlier.map(|earlier| point.steps.saturating_sub(earlier.steps) as f64 / since(earlier));
        self.curve.push(LivePoint { steps_per_s, ..point });
    }
}

/// The kind and description of an event's marker, if it has one.
fn mark(event: &Event, sites: &[Site]) -> Option<(&'static str, String)> {
    let name = |worker: &WorkerId| {
        sites
            .iter()
            .find(|site| site.worker == *worker)
            .map_or_else(|| worker.to_string(), |site| site.name.clone())
    };
    Some(match event {
        Event::Membership { worker, what } => ("membership", format!("{} {what}", name(worker))),
        Event::Rejection { worker, why, .. } => {
            ("failure", format!("rejected an update of {}, because {why}", name(worker)))
        }
        // A study saves one after every round.
        Event::Checkpoint { .. } if !sites.is_empty() => return None,
        Event::Checkpoint { number } => ("checkpoint", format!("saved checkpoint {number}")),
        Event::Replicated { shard, server } => {
            ("checkpoint", format!("the standby of {shard} on {server} is ready"))
        }
        Event::NoCheckpoint { number, reason } => {
            ("failure", format!("checkpoint {number} failed: {reason}"))
        }
        Event::Interrupted { reason } | Event::RolledBack { reason } => ("failure", reason.clone()),
        Event::Ended { reason } if reason != COMPLETED => ("failure", format!("the run stopped: {reason}")),
        Event::Restored { checkpoint: None, .. } => ("recovery", "started from the beginning".into()),
        Event::Restored { .. } => ("recovery", "resumed from a checkpoint".into()),
        Event::WentOn { .. } => ("recovery", "failed over to the standbys".into()),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::Lineage;

    use super::*;

    /// The history of these events, each with its time in seconds.
    fn history(events: impl IntoIterator<Item = (u64, Event)>) -> History {
        let mut history = History::default();
        for (second, event) in events {
            history.add(&EventLine { at_us: second * 1_000_000, event }, &Mode::Sync { backup: 0 });
        }
        history
    }

    #[test]
    fn time_and_traffic_continue_after_a_resume() {
        let point = |steps: u64, wire_bytes: u64| {
            Event::Progress(CurvePoint { steps, examples: 10 * steps, wire_bytes, ..CurvePoint::default() })
        };
        let history = history([
            (100, Event::Started),
            (110, point(10, 5000)),
            (110, Event::Ended { reason: "interrupted".into() }),
            (900, Event::Restored { lineage: Lineage(1), checkpoint: Some(1) }),
            (900, point(10, 0)),
            (904, point(30, 2000)),
        ]);
        assert_eq!(
            history.position(901_000_000),
            RunPosition { at_s: 11.0, examples: 150, wire_bytes: Some(5500), round: None }
        );
        assert_eq!(history.curve[2].steps_per_s, Some(5.0));
        assert_eq!(Vec::from_iter(history.marks().iter().map(|mark| mark.kind)), ["failure", "recovery"]);
        assert!(!history.has_ended);
    }

    #[test]
    fn a_log_without_progress_events_uses_the_pushes_of_shard_0() {
        let push = |shard: u32, loss: f32| {
            Event::Applied(PushRecord { shard: ShardId(shard), loss: Some(loss), ..PushRecord::default() })
        };
        let history = history([(1, push(0, 9.0)), (1, push(0, 3.0)), (2, push(1, 7.0)), (2, push(0, 1.0))]);
        assert_eq!(Vec::from_iter(history.curve.iter().map(|point| point.loss)), [Some(9.0), Some(2.0)]);
    }

    #[test]
    fn the_tag_matches_applied_pushes_and_no_quoted_text() {
        let has_tag =
            |event| EventLine::is_applied(&serde_json::to_string(&EventLine { at_us: 0, event }).unwrap());
        assert!(has_tag(Event::Applied(PushRecord::default())));
        assert!(!has_tag(Event::Ended { reason: r#""event":"applied""#.into() }));
    }

    #[test]
    fn checkpoint_markers_do_not_displace_a_failure() {
        let mut events = vec![(2, Event::Checkpoint { number: 1 }); 3 * MARKS_MAX];
        events[0] = (1, Event::RolledBack { reason: "server 1 is gone".into() });
        let marks = history(events).marks();
        assert_eq!((marks.len(), marks[0].what.as_str()), (MARKS_MAX, "server 1 is gone"));
    }
}
