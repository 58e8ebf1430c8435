//! Tests the reader against seeded histories, whose truth is tracked separately.

use std::fs::{self, OpenOptions};
use std::io::Write;

use tempfile::TempDir;
use windlass_common::ids::{ClientId, Examples, Lineage, ShardId, Step, Version, WorkerId};
use windlass_common::records::{CurvePoint, Event, Milestone, PushRecord, RoundRecord};
use windlass_common::rng::{Rng, RngPurpose};

use super::*;
use crate::run_dir::transcript::PrintedLine;
use crate::testing::{built_in_plan, script_plan};

const SECOND: u64 = 1_000_000;

/// The logs of a run, as its processes would write them.
#[derive(Default)]
struct Logs {
    now_us: u64,
    events: String,
    printed: String,
}

impl Logs {
    /// Adds an event after this many seconds.
    fn add(&mut self, seconds: u64, event: Event) -> &mut Self {
        self.now_us += seconds * SECOND + 1;
        self.events += &(serde_json::to_string(&EventLine { at_us: self.now_us, event }).unwrap() + "\n");
        self
    }

    /// Adds a step of 10 examples, which takes a second and sends 100 bytes.
    fn step(&mut self, step: u64, client: u32) -> &mut Self {
        let (steps, examples) = (step + 1, 10 * (step + 1));
        let (client, worker, step) = (ClientId(client), WorkerId(0), Step(step));
        let round = RoundRecord::new(step, [(client, worker)].into_iter());
        let (version, examples_applied) = (Some(Version(steps)), Examples(examples));
        let push =
            PushRecord { number: steps, step, client, version, examples_applied, ..PushRecord::default() };
        let point = CurvePoint {
            steps,
            examples,
            wire_bytes: 100 * steps,
            wire_bytes_up: Some(0),
            ..Default::default()
        };
        self.add(0, Event::Opened(round.clone())).add(1, Event::Applied(push));
        self.add(0, Event::Applied(PushRecord { shard: ShardId(1), ..push }));
        self.add(0, Event::Closed(round)).add(0, Event::Progress(point))
    }

    fn print(&mut self, text: &str) -> &mut Self {
        self.now_us += 1;
        let line = PrintedLine { at_us: self.now_us, text: text.into(), script: None };
        self.printed += &(serde_json::to_string(&line).unwrap() + "\n");
        self
    }

    fn restore(&mut self, seconds: u64, steps: u64) -> &mut Self {
        let restored =
            Event::Restored { lineage: Lineage(1), checkpoint: Some(1), examples: Some(10 * steps) };
        self.add(seconds, restored).add(3, Event::Started)
    }

    fn files(&self) -> [(&str, &str); 2] {
        [(EVENTS_FILE, &self.events), (transcript::FILE, &self.printed)]
    }

    fn read(&self, plan: Plan) -> RunRecord {
        let (run, mut record) = open(plan, !self.printed.is_empty());
        self.files().iter().for_each(|(name, text)| fs::write(run.path().join(name), text).unwrap());
        record.refresh().unwrap();
        record
    }
}

fn open(plan: Plan, has_pattern: bool) -> (TempDir, RunRecord) {
    let run = tempfile::tempdir().unwrap();
    let pattern = has_pattern.then(|| r"loss (\S+)".to_owned());
    MetricChoice { metric: Some(Metric::standard(LOSS)), pattern }.save(run.path()).unwrap();
    let record = RunRecord::new(run.path(), plan);
    (run, record)
}

fn losses(record: &RunRecord) -> Vec<(u64, f64)> {
    record.evaluations.iter().map(|it| (it.examples, it.metrics.loss.unwrap())).collect()
}

fn markers(record: &RunRecord) -> Vec<String> {
    record.markers().iter().map(|marker| format!("{}: {}", marker.kind, marker.what)).collect()
}

/// Logs with rollbacks, stops and kills, the client and the printed loss of each surviving step, and the seconds of training.
fn random_history(seed: u64) -> (Logs, Vec<(u32, f64)>, u64) {
    let (mut rng, mut logs) = (Rng::new(seed, RngPurpose::Partition), Logs::default());
    let (mut steps, mut seconds) = (Vec::new(), 0);
    logs.add(1000, Event::Started);
    for _ in 0..40 {
        if rng.below(6) == 0 {
            match rng.below(3) {
                0 => logs.add(2, Event::RolledBack { reason: "server 1 is gone".into() }),
                1 => logs.add(2, Event::Ended { reason: "interrupted".into() }),
                _ => &mut logs,
            };
            steps.truncate(rng.below(steps.len() as u64 + 1) as usize);
            seconds *= u64::from(!steps.is_empty());
            logs.restore(rng.below(500), steps.len() as u64);
            logs.add(
                7,
                Event::Milestone {
                    worker: WorkerId(0),
                    milestone: Milestone::Ready { model: None, software: Vec::new() },
                },
            );
        }
        let (client, loss) = (rng.below(3) as u32, rng.below(1000) as f64);
        logs.step(steps.len() as u64, client).print("running loss 1e9").print(&format!("loss {loss}"));
        steps.push((client, loss));
        seconds += 1;
    }
    (logs, steps, seconds)
}

#[test]
fn reading_in_pieces_equals_reading_whole_and_shows_only_the_surviving_steps() {
    for (seed, mode) in (0..45).zip(["sync", "async", "fedavg"].into_iter().cycle()) {
        let (logs, steps, seconds) = random_history(seed);
        let (run, mut record) = open(script_plan(mode), true);
        let (mut rng, mut rests) = (Rng::new(seed + 100, RngPurpose::Partition), logs.files());
        while rests.iter().any(|(_, rest)| !rest.is_empty()) {
            let (name, rest) = &mut rests[rng.below(2) as usize];
            let piece;
            (piece, *rest) = rest.split_at(rest.len().min(rng.below(3000) as usize));
            let file = OpenOptions::new().create(true).append(true).open(run.path().join(name));
            file.unwrap().write_all(piece.as_bytes()).unwrap();
            record.refresh().unwrap();
            let curve = record.history().live_curve();
            assert!(curve.is_sorted_by_key(|point| point.position.examples), "seed {seed}");
            assert!(curve.is_sorted_by_key(|point| point.position.wire_bytes), "seed {seed}");
            assert!(record.evaluations.is_sorted_by_key(|it| it.examples), "seed {seed}");
        }
        let whole = logs.read(script_plan(mode));
        assert_eq!(
            (record.history(), &record.evaluations),
            (whole.history(), &whole.evaluations),
            "seed {seed}"
        );
        let expected = Vec::from_iter((1..).zip(&steps).map(|(step, &(_, loss))| (10 * step, loss)));
        assert_eq!(losses(&whole), expected, "seed {seed}");
        assert_eq!(
            (whole.history().live_curve().len(), whole.seconds().round()),
            (steps.len(), seconds as f64),
            "seed {seed}"
        );
        for client in (0..3).filter(|_| mode == "fedavg") {
            let used = steps.iter().filter(|step| step.0 == client).count() as u64;
            assert_eq!(whole.history().rounds.of_client(client).used, used, "seed {seed}");
        }
    }
}

#[test]
fn each_way_to_stop_has_its_own_marker() {
    let mut logs = Logs::default();
    logs.restore(1, 0).step(0, 0).restore(60, 1).step(1, 0);
    logs.add(1, Event::Ended { reason: "server 0 was interrupted".into() }).restore(60, 2).step(2, 0);
    logs.add(1, Event::Ended { reason: "server 0 was interrupted".into() });
    let mut record = logs.read(built_in_plan());
    let (resumed, interrupted) = ("recovery: resumed from a checkpoint", "stop: the run was interrupted");
    assert_eq!(
        markers(&record),
        ["failure: server 0 or the whole run was killed", resumed, interrupted, resumed, interrupted]
    );
    assert!(record.was_interrupted() && record.seconds().round() == 3.0);
    record.set_summary(Some(Summary {
        completed: true,
        reason: "the target is reached".into(),
        ..Summary::default()
    }));
    assert!(!record.was_interrupted() && markers(&record)[4] == "stop: the target is reached");
}

#[test]
fn checkpoint_markers_do_not_displace_a_failure() {
    let mut logs = Logs::default();
    logs.add(1, Event::RolledBack { reason: "server 1 is gone".into() });
    (0..300).for_each(|number| _ = logs.add(1, Event::Checkpoint { number }));
    let markers = markers(&logs.read(built_in_plan()));
    assert_eq!((markers.len(), markers[0].as_str()), (100, "failure: server 1 is gone"));
}

#[test]
fn a_recovery_is_marked_at_the_examples_of_its_checkpoint() {
    let point = |steps| Event::Progress(CurvePoint { steps, examples: 10 * steps, ..CurvePoint::default() });
    let mut logs = Logs::default();
    logs.add(1, Event::Started).add(1, point(1)).add(5, point(9)).restore(2, 3).add(1, point(8));
    let markers = logs.read(built_in_plan()).markers();
    assert_eq!(markers.last().map(|it| (it.kind, it.position.examples)), Some(("recovery", 30)));
}

#[test]
fn the_traffic_of_an_earlier_version_continues_after_a_resume() {
    let point = |steps, wire_bytes| {
        Event::Progress(CurvePoint { steps, examples: steps, wire_bytes, ..CurvePoint::default() })
    };
    let mut logs = Logs::default();
    logs.add(1, Event::Started).add(1, point(1, 500)).add(1, point(9, 900));
    logs.add(9, Event::Restored { lineage: Lineage(1), checkpoint: Some(1), examples: None })
        .add(1, Event::Started);
    let record = logs.add(1, point(2, 0)).add(1, point(3, 200)).read(built_in_plan());
    let curve = record.history().live_curve();
    assert_eq!(Vec::from_iter(curve.iter().filter_map(|point| point.position.wire_bytes)), [500, 500, 700]);
    assert!(!record.history().has_total_traffic());
}

#[test]
fn a_log_without_progress_events_uses_the_pushes_of_shard_0() {
    let mut logs = Logs::default();
    for (seconds, shard, loss) in [(1, 0, 9.0), (0, 0, 3.0), (1, 1, 7.0), (0, 0, 1.0)] {
        logs.add(
            seconds,
            Event::Applied(PushRecord { shard: ShardId(shard), loss: Some(loss), ..PushRecord::default() }),
        );
    }
    let curve = logs.read(built_in_plan()).history().live_curve();
    assert_eq!(Vec::from_iter(curve.iter().map(|point| point.loss)), [Some(9.0), Some(2.0)]);
}

#[test]
fn a_trainers_results_are_weighted_by_examples_unless_one_covers_all_workers() {
    for (pooled, expected) in [([false, false], 4.0), ([true, true], 1.0), ([false, true], 5.0)] {
        let mut logs = Logs::default();
        logs.add(1, Event::Started).step(0, 0);
        for (worker, examples, loss) in [(1, 300, 5.0), (0, 100, 1.0)] {
            let metrics = vec![("val_loss".into(), Some(loss))];
            let milestone = Milestone::Validated {
                step: 1,
                local_examples: 0,
                examples,
                pooled: pooled[worker],
                metrics,
            };
            logs.add(0, Event::Milestone { worker: WorkerId(worker as u32), milestone });
        }
        assert_eq!(losses(&logs.read(script_plan("sync"))), [(10, expected)]);
    }
}

#[test]
fn a_rollback_undoes_the_launchers_evaluations_at_once() {
    let (run, mut record) = open(built_in_plan(), false);
    let (mut logs, mut writer) = (Logs::default(), crate::MetricsWriter::new(run.path(), &record.plan));
    logs.add(1, Event::Started);
    for step in 0..3 {
        let metrics = Metrics { loss: Some(1.0), ..Metrics::default() };
        let at_us = logs.step(step, 0).now_us;
        writer.add_evaluation(&Evaluation {
            at_us,
            ..Evaluation::new(&record.plan, 10 * step + 10, step + 1, metrics)
        });
    }
    fs::write(run.path().join(EVENTS_FILE), &logs.restore(1, 2).events).unwrap();
    record.refresh().unwrap();
    assert_eq!(losses(&record), [(10, 1.0), (20, 1.0)]);
}
