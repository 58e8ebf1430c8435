use windlass_common::ids::{
    ClientId, Examples, Incarnation, MembershipVersion, Sequence, ShardId, Step, Version, WorkerId,
};
use windlass_common::records::{Event, EventLine};
use windlass_common::wire::{Outcome, Record};

use super::super::EventLog;
use super::*;

fn push(number: u64) -> EventLine {
    let record = Record {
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
    EventLine::of_push(ShardId(0), &record)
}

fn other(number: u64) -> EventLine {
    let what = r#"said {"at_us":1,"event":"applied"} and left"#.to_owned();
    EventLine { at_us: number, event: Event::Membership { worker: WorkerId(0), what } }
}

/// The moments of the lines about pushes, and of the others.
fn moments(path: &Path) -> (Vec<u64>, Vec<u64>) {
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().map(|line| serde_json::from_str::<EventLine>(line).unwrap());
    let (pushes, others): (Vec<EventLine>, _) =
        lines.partition(|line| matches!(line.event, Event::Applied(_)));
    let moments = |lines: Vec<EventLine>| lines.iter().map(|line| line.at_us).collect();
    (moments(pushes), moments(others))
}

#[test]
fn the_newest_lines_about_pushes_stay_and_all_others() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("events.jsonl");
    let mut log = EventLog::on(path.clone(), File::create(&path).unwrap());
    (log.pushes_kept, log.pushes_max) = (10_000, most(10_000));
    let mut shortened = 0;
    for number in 1..=1_000 {
        log.write(&push(number));
        if number % 10 == 0 {
            log.write(&other(number));
        }
        if log.is_long() {
            shortened += 1;
            log.shorten();
        }
        // Lines are written while the log is shortened.
        if number % 7 == 0 {
            log.take_shortened(true);
        }
    }
    log.take_shortened(true);
    log.flush();
    assert!(shortened > 10, "{shortened}");
    let (newest, others) = moments(&path);
    assert_eq!(others, (1..=100).map(|n| n * 10).collect::<Vec<_>>());
    assert_eq!(
        newest,
        (1_001 - newest.len() as u64..=1_000).collect::<Vec<_>>(),
        "none is missing in between"
    );
    let bytes = pushes(&path).unwrap();
    assert_eq!(bytes, log.pushes, "a log that is opened again is as long");
    assert!((9_700..17_000).contains(&bytes), "{bytes}");
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "nothing else is left");
}

#[test]
fn a_log_that_cannot_be_shortened_stays_as_it_is() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("events.jsonl");
    fs::create_dir(path.with_extension("jsonl.new")).unwrap();
    let mut log = EventLog::on(path.clone(), File::create(&path).unwrap());
    (log.pushes_kept, log.pushes_max) = (1_000, most(1_000));
    (1..=10).for_each(|number| log.write(&push(number)));
    assert!(log.is_long());
    log.shorten();
    log.take_shortened(true);
    assert!(!log.is_long(), "it is not tried again at once");
    log.flush();
    assert_eq!(moments(&path).0.len(), 10);
}

#[test]
fn the_shortened_log_is_synced_to_its_directory_and_a_failure_to_do_so_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("events.jsonl");
    let mut log = EventLog::on(path.clone(), File::create(&path).unwrap());
    log.pushes_kept = 1_000;
    (1..=10).for_each(|number| log.write(&push(number)));
    log.shorten();
    log.take_shortened_with(true, |synced| {
        assert!(synced == path && moments(&path).0.len() < 10, "the sync follows the rename");
        Err(io::ErrorKind::StorageFull.into())
    });
    log.write(&push(11));
    assert!(!log.sync(), "shards must not forget records that may not be durable");
    assert_eq!(moments(&path).0.last(), Some(&11), "later lines go to the new file");
}
