use windlass_common::ids::{
    ClientId, Examples, Incarnation, MembershipVersion, Sequence, ShardId, Step, Version, WorkerId,
};
use windlass_common::records::{Event, EventLine};
use windlass_common::wire::{Outcome, SettledPushRecord};

use super::super::EventLog;
use super::*;

fn push_event(number: u64) -> EventLine {
    let record = SettledPushRecord {
        number,
        at_us: number,
        membership: MembershipVersion(1),
        worker: WorkerId(0),
        incarnation: Incarnation(1),
        sequence: Sequence(number),
        step: Step(number),
        base: Version(number),
        client: ClientId(0),
        examples: 64,
        work: 64,
        examples_applied: Examples(64 * number),
        loss: 0.5,
        outcome: Outcome::Applied { version: Version(number), staleness: 0 },
    };
    EventLine::from_push(ShardId(0), &record)
}

fn membership_event(number: u64) -> EventLine {
    let what = r#"said {"at_us":1,"event":"applied"} and left"#.to_owned();
    EventLine { at_us: number, event: Event::Membership { worker: WorkerId(0), what } }
}

/// Returns the timestamps of the push events, and those of all other events.
fn timestamps(path: &Path) -> (Vec<u64>, Vec<u64>) {
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().map(|line| serde_json::from_str::<EventLine>(line).unwrap());
    let (pushes, others): (Vec<EventLine>, _) =
        lines.partition(|line| matches!(line.event, Event::Applied(_)));
    let to_timestamps = |lines: Vec<EventLine>| lines.iter().map(|line| line.at_us).collect();
    (to_timestamps(pushes), to_timestamps(others))
}

#[test]
fn compaction_removes_only_oldest_push_events() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("events.jsonl");
    let mut log = EventLog::from_file(path.clone(), File::create(&path).unwrap());
    (log.retained_push_bytes, log.push_bytes_max) = (10_000, threshold_bytes(10_000));
    let mut compactions = 0;
    for number in 1..=1_000 {
        log.write(&push_event(number));
        if number % 10 == 0 {
            log.write(&membership_event(number));
        }
        if log.needs_compaction() {
            compactions += 1;
            log.start_compaction();
        }
        // Finish only occasionally, so that lines are written during compaction.
        if number % 7 == 0 {
            log.finish_compaction(true);
        }
    }
    log.finish_compaction(true);
    log.flush();
    assert!(compactions > 10, "{compactions}");
    let (latest, others) = timestamps(&path);
    assert_eq!(others, (1..=100).map(|n| n * 10).collect::<Vec<_>>());
    assert_eq!(
        latest,
        (1_001 - latest.len() as u64..=1_000).collect::<Vec<_>>(),
        "the retained push events have no gaps"
    );
    let bytes = count_push_bytes(&path).unwrap();
    assert_eq!(bytes, log.push_bytes, "the tracked size matches the file");
    assert!((9_700..17_000).contains(&bytes), "{bytes}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "no temporary file remains");
}

#[test]
fn failed_compaction_leaves_log_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("events.jsonl");
    fs::create_dir(path.with_extension("jsonl.new")).unwrap();
    let mut log = EventLog::from_file(path.clone(), File::create(&path).unwrap());
    (log.retained_push_bytes, log.push_bytes_max) = (1_000, threshold_bytes(1_000));
    (1..=10).for_each(|number| log.write(&push_event(number)));
    assert!(log.needs_compaction());
    log.start_compaction();
    log.finish_compaction(true);
    assert!(!log.needs_compaction(), "compaction is not retried immediately");
    log.flush();
    assert_eq!(timestamps(&path).0.len(), 10);
}

#[test]
fn compaction_syncs_directory_and_reports_failure() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("events.jsonl");
    let mut log = EventLog::from_file(path.clone(), File::create(&path).unwrap());
    log.retained_push_bytes = 1_000;
    (1..=10).for_each(|number| log.write(&push_event(number)));
    log.start_compaction();
    log.finish_compaction_with(true, |synced| {
        assert!(synced == path && timestamps(&path).0.len() < 10, "the sync follows the rename");
        Err(io::ErrorKind::StorageFull.into())
    });
    log.write(&push_event(11));
    assert!(!log.sync(), "shards must not forget records that may not be durable");
    assert_eq!(timestamps(&path).0.last(), Some(&11), "later lines go to the new file");
}
