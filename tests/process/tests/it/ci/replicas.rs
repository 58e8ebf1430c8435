//! Kills servers whose shards have standbys, and shows that nothing is lost and nothing counts twice.
//!
//! Three servers are killed in each run, the coordinator's among them, or as many as `WINDLASS_TORTURE` says.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use windlass_process_tests::ledger::Ledger;
use windlass_process_tests::schedule::{Draws, seeds};
use windlass_process_tests::{
    Running, child, count_of, events, in_time, lines, log, model, reach, send, since, start, summary, text,
    train, until,
};

const WITHIN: Duration = Duration::from_secs(300);
const SYNC: &str = "--mode sync --model mlp:784-16-10 --servers 2 --replicas 1 --workers 2 \
                    --batch-size 32 --seed 7 --name run";
const ASYNC: &str = "--mode async --model mlp:784-100-10 --servers 2 --replicas 1 --workers 3 \
                     --batch-size 32 --seed 7 --name run";
/// Over links, where values are on their way before the standby has confirmed, with pushes that it is told of
/// as encoded.
const FEDAVG: &str = "--mode fedavg --model mlp:784-32-10 --servers 2 --replicas 1 --workers 2 \
                      --clients 20 --fraction 0.2 --local-epochs 1 --batch-size 50 --seed 7 --name run \
                      --link-rate 100mbit --push-codec int8-stochastic";

/// The log since the run went on last, in one way or the other.
fn since_gone_on(log: &str) -> &str {
    since(&["went on", "restored"], log)
}

fn count(lines: &[Value], event: &str) -> usize {
    lines.iter().filter(|line| line["event"] == event).count()
}

/// Waits until both standbys have all, and a number of pushes has been made since then.
fn until_full(run: &Path, running: &mut Running, pushes: usize) {
    let mut count = |event| {
        assert_eq!(running.code(), None, "the run goes on");
        count_of(event, since_gone_on(&log(run)))
    };
    reach(run, 2, "standbys that have all", || count("replicated"));
    reach(run, pushes, "pushes", || count("applied"));
}

/// A run whose servers are killed, server 0 as often as the other; each is so after its standby had all.
fn killed(folder: &Path, flags: &str, every: u64) -> (PathBuf, Vec<f64>) {
    let (run, times) = (folder.join("killed"), seeds(3));
    let (count_of_kills, mut draws) = (times.end - times.start, Draws::new(times.start));
    let mut running = train(&run, &format!("{flags} --restarts 1000"));
    for time in 0..count_of_kills {
        until_full(&run, &mut running, draws.number(every / 4..every) as usize);
        let server = if time % 2 == 0 { "server-1" } else { "server-0" };
        send(child(running.id(), server, None), Signal::KILL);
        // Parsing the growing log here would take so long that the run could finish before the last kill.
        until("it makes a step", || {
            let log = log(&run);
            let has_failed_over = count_of("went on", &log) as u64 > time;
            (has_failed_over && count_of("applied", since_gone_on(&log)) > 0).then_some(())
        });
    }
    running.end(WITHIN).well();
    let all = lines(&run);
    assert_eq!(count(&all, "went on") as u64, count_of_kills);
    assert_eq!(count(&all, "restored"), 0, "nothing went back");
    let times_of = |event: &str| {
        let lines = all.iter().filter(|line| line["event"] == event);
        BTreeSet::from_iter(lines.map(|line| line["at_us"].as_u64().expect("every line has its time")))
    };
    let steps = times_of("applied");
    let mut waits = Vec::from_iter(times_of("went on").into_iter().map(|failover| {
        let before = steps.range(..failover).next_back().expect("it has made steps before");
        let after = steps.range(failover..).next().expect("it has made steps since");
        (after - before) as f64 / 1e6
    }));
    waits.sort_unstable_by(f64::total_cmp);
    println!("from the last step before to the first after, in seconds: {waits:?}");
    (run, waits)
}

/// As many passes over the data as so many kills take.
fn passes(flags: &str) -> String {
    let times = seeds(3);
    format!("{flags} --epochs {}", (times.end - times.start).div_ceil(5) * 3)
}

/// Values go down in patches, so that a standby that is filled later needs the most vectors that a shard can
/// have.
#[test]
fn a_sync_run_whose_servers_are_killed_ends_in_the_same_bytes() {
    let folder = tempfile::tempdir().unwrap();
    let whole = folder.path().join("whole");
    let flags = passes(&format!("{SYNC} --pull-codec topk:10%"));
    train(&whole, &flags.replace("--replicas 1", "")).end(WITHIN).well();
    let (killed, _) = killed(folder.path(), &flags, 400);
    assert_eq!(model(&whole), model(&killed));
    for number in ["steps", "examples", "pushes"] {
        assert_eq!(summary(&whole)[number], summary(&killed)[number], "{number}");
    }
    let pushes = events(&killed);
    let settled: BTreeSet<_> =
        pushes.iter().map(|p| ["shard", "worker", "sequence"].map(|of| p[of].as_u64())).collect();
    assert_eq!(settled.len(), pushes.len(), "each push is settled once on each shard");
    assert!(pushes.iter().all(|push| push["event"] == "applied"));
}

#[test]
fn no_push_of_async_is_lost_or_doubled_when_servers_are_killed() {
    let folder = tempfile::tempdir().unwrap();
    let (killed, _) = killed(folder.path(), &passes(ASYNC), 400);
    let ledger = Ledger::read(&killed);
    assert!((0..3).all(|worker| ledger.pushes(worker) > 0));
    assert!(summary(&killed)["test_accuracy"].as_f64().unwrap() > 0.93);
}

/// What serves a worker feeds the standbys, too: it ends with the worker, and they are as full as before.
#[test]
fn a_worker_that_is_killed_takes_no_standby_with_it() {
    let folder = tempfile::tempdir().unwrap();
    let run = folder.path().join("run");
    let small = ASYNC.replace("-100-", "-32-");
    let mut running = train(&run, &format!("{small} --push-codec topk:1% --epochs 4 --restarts 5"));
    for worker in ["worker-0", "worker-1"] {
        until_full(&run, &mut running, 200);
        let before = count_of("membership", &log(&run));
        send(child(running.id(), worker, None), Signal::KILL);
        until("it has joined again", || (count_of("membership", &log(&run)) > before).then_some(()));
    }
    running.end(WITHIN).well();
    let all = lines(&run);
    let found = ["replicated", "went on", "restored"].map(|event| count(&all, event));
    assert_eq!(found, [2, 0, 0], "both standbys are full once, and stay so");
    let ledger = Ledger::read(&run);
    assert!((0..3).all(|worker| ledger.pushes(worker) > 0));
}

#[test]
fn a_federated_run_whose_servers_are_killed_ends_in_the_same_bytes() {
    let folder = tempfile::tempdir().unwrap();
    let whole = folder.path().join("whole");
    let times = seeds(3);
    let flags = format!("{FEDAVG} --rounds {}", 20 + 10 * (times.end - times.start));
    train(&whole, &flags.replace("--replicas 1", "")).end(WITHIN).well();
    let (killed, _) = killed(folder.path(), &flags, 40);
    assert_eq!(model(&whole), model(&killed));
    for number in ["rounds", "steps"] {
        assert_eq!(summary(&whole)[number], summary(&killed)[number], "{number}");
    }
}

#[test]
fn who_is_killed_before_its_standby_has_all_costs_a_checkpoint() {
    let folder = tempfile::tempdir().unwrap();
    let [whole, run] = ["whole", "run"].map(|name| folder.path().join(name));
    let flags = format!("{SYNC} --epochs 2");
    train(&whole, &flags).end(WITHIN).well();
    let mut running = train(&run, &format!("{flags} --checkpoint-every 40steps --restarts 9"));
    until_full(&run, &mut running, 300);
    // The second goes while the first is not yet there, so that what it alone has is lost.
    let [first, second] = ["server-1", "server-0"].map(|server| child(running.id(), server, None));
    send(first, Signal::KILL);
    send(second, Signal::KILL);
    in_time(&run, "it goes back", || {
        lines(&run).into_iter().find(|line| line["event"] == "rolled back").map(|line| {
            let reason = line["reason"].as_str().unwrap();
            assert!(reason.contains("no server has a complete copy of shard 0, shard 1"), "{reason}");
        })
    });
    running.end(WITHIN).well();
    assert_eq!(count(&lines(&run), "restored"), 1);
    assert_eq!(model(&whole), model(&run));

    let run = folder.path().join("without");
    let mut running = train(&run, &format!("{flags} --checkpoint-every never --restarts 9"));
    until_full(&run, &mut running, 300);
    let [first, second] = ["server-1", "server-0"].map(|server| child(running.id(), server, None));
    send(first, Signal::KILL);
    send(second, Signal::KILL);
    let ended = running.end(WITHIN);
    assert_ne!(ended.code, Some(0));
    assert!(ended.stderr.contains("no server has a complete copy of shard 0, shard 1"), "{}", ended.stderr);
}

#[test]
fn a_server_is_emptied_while_the_training_goes_on() {
    let folder = tempfile::tempdir().unwrap();
    let run = folder.path().join("run");
    let flags = ASYNC.replace("--servers 2", "--servers 3");
    let running = train(&run, &format!("{flags} --push-codec bf16 --epochs 2"));
    in_time(&run, "standbys that have all", || (count(&lines(&run), "replicated") == 3).then_some(()));
    let drain = |server| start("windlass", &["drain", server, text(&run)], folder.path()).end(WITHIN);
    drain("0").failed(5, &["it runs the coordinator"]);
    drain("7").failed(2, &["has no server 7", "from 0 to 2"]);
    let drained = drain("2").well();
    assert!(drained.stdout.contains("server 2 is drained"), "{}", drained.stdout);
    let went_on = lines(&run).into_iter().find(|line| line["event"] == "went on").unwrap();
    for seats in ["primaries", "standbys"] {
        assert!(went_on[seats].as_array().unwrap().iter().all(|server| *server != 2), "{went_on}");
    }
    send(child(running.id(), "server-2", None), Signal::TERM);
    running.end(WITHIN).well();
    Ledger::read(&run);
}

#[test]
fn a_server_takes_over_all_shards_of_the_largest_servers() {
    let folder = tempfile::tempdir().unwrap();
    let run = folder.path().join("run");
    // Server 0 ends up with all 160 shards, each of which needs a stream.
    let (servers, shards) = (5, 5 * 32);
    let flags =
        "--model mlp:784-32-10 --servers 5 --shards-per-server 32 --replicas 1 --workers 1 --epochs 1000";
    let running = train(&run, flags);
    for server in (1..servers).rev() {
        reach(&run, shards, "standbys that have all", || count_of("replicated", since_gone_on(&log(&run))));
        start("windlass", &["drain", &server.to_string(), text(&run)], folder.path()).end(WITHIN).well();
    }
    reach(&run, 3 * shards, "pushes", || count_of("applied", since_gone_on(&log(&run))));
    running.signal(Signal::INT);
    running.end(WITHIN).failed(130, &[]);
}
