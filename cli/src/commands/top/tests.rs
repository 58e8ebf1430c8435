//! Tests rendering with synthetic statuses.

use windlass_common::ids::{Incarnation, Lineage, MembershipVersion, ShardId, Step, Version, WorkerId};
use windlass_common::plan::{CUSTOM_MODEL, Plan};
use windlass_common::wire::{
    BlockedPull, Phase, ShardStatus, Status, StopReason, WaitReason, WorkerState, WorkerStatus,
};

use super::final_status;
use super::screen::{Size, render};
use super::table::{Line, Severity};
use crate::testing::{plan_of_model, status as progress};
use crate::ui::pace::Pace;

pub(super) fn plan(workers: u32) -> Plan {
    let mut plan = plan_of_model("softmax", 1, 2);
    plan.cluster.workers = workers;
    plan
}

/// A healthy run.
pub(super) fn status(workers: u32) -> Status {
    let workers = (0..workers).map(|w| worker(w, WorkerState::Active)).collect();
    Status { workers, ..progress(250, 2000) }
}

pub(super) fn worker(worker: u32, state: WorkerState) -> WorkerStatus {
    WorkerStatus {
        worker: WorkerId(worker),
        state,
        incarnation: Incarnation(1),
        member: true,
        clock: Step(4),
        step: Step(5),
        silent_us: Some(400_000),
        staleness: Some(0.5),
        bytes_up: 2_500_000,
        bytes_down: 1_000,
        round_trip_us: None,
        packet_loss: None,
        clients: 1,
    }
}

pub(super) fn shard(shard: u32) -> ShardStatus {
    let (version, open) = (Version(4), Step(4));
    let (held, parked, bytes, silent_us) = (1, 2, 62_800, 300_000);
    ShardStatus { shard: ShardId(shard), version, open, queue: 0, held, parked, bytes, silent_us }
}

pub(super) fn blocked(worker: u32, missing: &[u32], since_us: u64) -> BlockedPull {
    let missing = missing.iter().copied().map(WorkerId).collect();
    let wait = WaitReason::Pushes { step: Step(4), missing };
    BlockedPull { shard: ShardId(0), worker: WorkerId(worker), step: Step(5), wait, since_us }
}

fn rendered(status: &Status, workers: u32, width: usize, height: usize) -> Vec<Line> {
    let lines = render(status, (&plan(workers), None), &Pace::default(), Size { width, height });
    assert!(lines.len() <= height, "{} lines: {lines:#?}", lines.len());
    for line in &lines {
        assert!(line.text.chars().count() <= width, "{line:?} is wider than {width}");
        assert_eq!(line.text, line.text.trim_end());
    }
    lines
}

fn text(lines: &[Line]) -> String {
    lines.iter().map(|line| format!("{}\n", line.text)).collect()
}

fn with_severity(lines: &[Line], severity: Severity) -> Vec<&str> {
    lines.iter().filter(|l| l.severity == severity).map(|l| l.text.as_str()).collect()
}

#[test]
fn a_healthy_run_reports_no_problems() {
    let mut status = status(2);
    status.shards = vec![shard(0), shard(1)];
    let lines = rendered(&status, 2, 100, 40);
    let expected = "\
run: softmax, sync, 1 server, 2 shards, 2 workers                            training, membership v1
step 2   epoch 0.42 of 3.33   12.50%
loss 0.2500   750 B up   250 B down

WORKER  STATE   CLOCK  STEP  LAST SEEN  STALENESS    SENT  RECEIVED  INCARNATION
     0  active      4     5      0.4 s        0.5  2.5 MB    1.0 kB            1
     1  active      4     5      0.4 s        0.5  2.5 MB    1.0 kB            1

SHARD  VERSION  OPEN STEP  QUEUE  HELD  WAITING   MEMORY  LAST SEEN
    0        4          4      0     1        2  62.8 kB      0.3 s
    1        4          4      0     1        2  62.8 kB      0.3 s

No problems detected.
";
    assert_eq!(text(&lines), expected);
    assert!(lines.iter().all(|l| l.severity == Severity::Normal));
}

#[test]
fn a_script_shows_no_placeholders_from_its_plan() {
    let mut plan = plan(1);
    (plan.model.name, plan.training.passes, plan.data.train_examples) =
        (CUSTOM_MODEL.into(), f64::INFINITY, 1);
    let status = Status { loss: Some(f32::NAN), ..status(1) };
    let lines = render(&status, (&plan, None), &Pace::default(), Size { width: 100, height: 30 });
    assert!(lines[0].text.starts_with("run: custom model, sync"), "{lines:?}");
    assert_eq!(text(&lines[1..3]), "step 2   250 examples\n750 B up   250 B down\n");
}

#[test]
fn a_worker_shows_its_round_trip_time_and_packet_loss() {
    let mut status = status(1);
    (status.workers[0].round_trip_us, status.workers[0].packet_loss) = (Some(80_400), Some(0.0125));
    let screen = text(&render(&status, (&plan(1), None), &Pace::default(), Size { width: 100, height: 30 }));
    assert!(screen.contains("RTT   LOST") && screen.contains("80.4 ms  1.25%"), "{screen}");
}

#[test]
fn fedavg_shows_rounds_and_remaining_time() {
    let mut status = status(1);
    (status.rounds, status.rounds_target) = (12, 100);
    let mut plan = plan(1);
    plan.mode = windlass_common::plan::Mode::Fedavg(windlass_common::plan::Fedavg {
        rounds: 100,
        cohort: 1,
        asked: 1,
        quorum: 1,
        deadline_ms: None,
        sampler: Default::default(),
        weights: Default::default(),
        hosting: Default::default(),
        local: Default::default(),
    });
    let mut pace = Pace::default();
    pace.add(0.0, &Status { rounds: 2, ..status.clone() });
    pace.add(5.0, &status);
    let lines = text(&render(&status, (&plan, None), &pace, Size { width: 90, height: 30 }));
    assert!(lines.contains("round 12 of 100   12.00%   44 s left"), "{lines}");
}

#[test]
fn lost_workers_are_listed_first_and_highlighted() {
    let mut fixed = status(4);
    fixed.workers[2].state = WorkerState::Silent;
    fixed.workers[3].state = WorkerState::Dead;
    fixed.workers[3].silent_us = Some(83_000_000);
    fixed.advice = vec!["Worker 3 is dead.".into(), "Worker 2 has been silent for 5 s.".into()];
    let lines = rendered(&fixed, 4, 90, 24);
    assert!(lines[5].text.starts_with("     2  silent"), "{}", text(&lines));
    assert!(lines[6].text.starts_with("     3  dead") && lines[6].text.contains("1 min 23 s"));
    assert_eq!(with_severity(&lines, Severity::Error), [&lines[6].text]);
    assert_eq!(
        with_severity(&lines, Severity::Warning),
        [&lines[5].text, "Worker 3 is dead.", "Worker 2 has been silent for 5 s."]
    );
    assert_eq!(lines.last().unwrap().text, "Worker 2 has been silent for 5 s.");

    let mut elastic = fixed.clone();
    elastic.workers[3].member = false;
    elastic.workers.push(WorkerStatus { silent_us: None, ..worker(4, WorkerState::Expected) });
    let lines = text(&rendered(&elastic, 4, 110, 24));
    assert!(lines.contains("removed from the run\n"), "{lines}");
    assert!(lines.contains("and 1 more: 1 not joined\n"), "{lines}");
    elastic.phase = Phase::Gathering;
    assert!(text(&rendered(&elastic, 4, 90, 24)).contains("     4  expected"));
}

#[test]
fn a_straggler_is_shown_with_the_workers_it_blocks() {
    let mut status = status(5);
    let wait = |w| blocked(w, &[3], 12_000_000 + u64::from(w));
    status.blocked = [0, 1, 4].map(wait).to_vec();
    status.blocked.extend([0, 1].map(|w| BlockedPull { shard: ShardId(1), ..wait(w) }));
    status
        .blocked
        .push(BlockedPull { wait: WaitReason::Cohort { step: Step(4) }, ..blocked(2, &[], 90_000_000) });
    let lines = rendered(&status, 5, 110, 24);
    let all = text(&lines);
    assert!(
        lines[5].text.starts_with("     3  active") && lines[5].text.ends_with("blocking 3 workers for 12 s"),
        "{all}"
    );
    assert_eq!(lines[5].severity, Severity::Warning);
    let waits = "BLOCKED WORKERS\n\
                 workers 0, 1 and 4: waiting 12 s for a push from worker 3 in step 4 (shards 0 and 1)\n\
                 worker 2: waiting 1 min 30 s for a round that selects its clients; round 4 does not (shard 0)\n";
    assert!(all.contains(waits), "{all}");
}

#[test]
fn the_header_shows_the_latest_checkpoint() {
    let mut status = status(2);
    status.checkpoints.newest = Some(crate::testing::kept(3, 200));
    status.checkpoints.lineage = Lineage(1);
    let stats = rendered(&status, 2, 100, 24).remove(2).text;
    assert!(stats.contains("250 B down   lineage 1   checkpoint 3, ") && stats.ends_with(" ago"), "{stats}");
}

#[test]
fn a_full_queue_and_a_silent_shard_come_first() {
    let mut status = status(1);
    status.shards = (0..12).map(shard).collect();
    status.shards[7].queue = 256;
    status.shards[11].silent_us = 7_000_000;
    let lines = rendered(&status, 1, 80, 20);
    let all = text(&lines);
    let heading = lines.iter().position(|l| l.text.starts_with("SHARD")).unwrap();
    assert!(lines[heading + 1].text.starts_with("    7") && lines[heading + 1].text.contains("256"), "{all}");
    assert!(lines[heading + 2].text.starts_with("   11"), "{all}");
    assert!(all.contains("more: ") && all.contains(" healthy\n"), "{all}");
}

#[test]
fn forty_workers_fit_on_a_small_screen() {
    let mut status = status(40);
    status.shards = vec![shard(0), shard(1)];
    status.workers[38].state = WorkerState::Dead;
    status.workers[17].state = WorkerState::Silent;
    status.blocked = vec![blocked(0, &[30], 4_000_000)];
    status.advice = vec!["Worker 17 is silent.".into(), "Worker 38 is dead.".into()];
    let lines = rendered(&status, 40, 80, 24);
    let all = text(&lines);
    assert_eq!(lines.len(), 24, "no line is left empty: {all}");
    let order: Vec<&str> = lines[5..9].iter().map(|l| l.text.split_whitespace().next().unwrap()).collect();
    assert_eq!(order, ["17", "38", "30", "0"], "{all}");
    assert!(all.contains("and 32 more: 32 active\n"), "{all}");
    assert!(all.ends_with("Worker 17 is silent.\nWorker 38 is dead.\n"));
    // The footer is shown even on the smallest screens.
    for height in 9..24 {
        assert!(text(&rendered(&status, 40, 80, height)).ends_with("Worker 38 is dead.\n"), "{height}");
    }
}

#[test]
fn narrow_screens_drop_columns_and_wrap_sentences() {
    let mut status = status(3);
    status.shards = vec![shard(0)];
    status.blocked = vec![blocked(0, &[1], 4_000_000)];
    status.advice =
        vec!["Worker 0 has waited 4 s for worker 1, which is connected and at step 4. Check its log.".into()];
    let narrow = text(&rendered(&status, 3, 60, 40));
    assert!(narrow.contains("CLOCK  LAST SEEN  STALENESS") && !narrow.contains("INCARNATION"), "{narrow}");
    assert!(narrow.ends_with("which is connected and\n  at step 4. Check its log.\n"), "{narrow}");
    let wide = text(&rendered(&status, 3, 200, 40));
    assert!(wide.contains("INCARNATION") && wide.ends_with(&format!("{}\n", status.advice[0])), "{wide}");
}

#[test]
fn long_advice_leaves_room_for_the_rest() {
    let mut status = status(4);
    status.advice = (0..30).map(|n| format!("Problem {n}.")).collect();
    let lines = rendered(&status, 4, 80, 24);
    assert_eq!(lines.last().unwrap().text, "19 more lines; enlarge the window or use --once");
    assert!(text(&lines).contains("     3  active"));
}

#[test]
fn the_outcome_replaces_the_last_status() {
    let mut status = status(2);
    (status.advice, status.blocked) = (vec!["Worker 1 is dead.".into()], vec![blocked(0, &[1], 4_000_000)]);
    let done = text(&rendered(&final_status(status.clone(), &StopReason::Completed), 2, 80, 24));
    assert!(done.contains("done, membership v1") && done.ends_with("The run completed.\n"), "{done}");
    let stop = StopReason::failed("worker 1 was lost");
    let failed = final_status(status, &stop);
    let lines = rendered(&failed, 2, 80, 24);
    assert_eq!(
        lines.last().unwrap(),
        &Line { text: "The run failed: worker 1 was lost".into(), severity: Severity::Error }
    );
    assert_eq!((failed.membership, failed.phase), (MembershipVersion(1), Phase::Failed));
}

#[test]
fn the_largest_embedding_tables_fit_on_the_screen() {
    let status = Status { tables: crate::testing::many_tables(), shards: vec![shard(0)], ..status(2) };
    let lines = render(&status, (&plan(2), None), &Pace::default(), Size { width: 80, height: 24 });
    let text = String::from_iter(lines.iter().map(|line| line.text.as_str()));
    assert!(lines.len() <= 24 && !text.contains(char::is_control), "{lines:#?}");
    for part in ["SHARD", "EMBEDDING TABLE", "(unnamed)", "255", " kB", "smaller"] {
        assert!(text.contains(part), "{part} is not in {lines:#?}");
    }
}
