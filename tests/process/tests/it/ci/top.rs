//! Observes runs with `windlass top` while workers are stopped and killed.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use windlass_process_tests::{child, pushes, send, start, text, train, until};

const RUN_TIMEOUT: Duration = Duration::from_secs(120);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// The current status of the run; `None` if it is unreachable.
fn status(run: &Path) -> Option<Value> {
    let ended = start(
        "windlass",
        &["top", text(run), "--once", "--json"],
        run.parent().expect("a run directory has a parent"),
    )
    .end(COMMAND_TIMEOUT);
    (ended.code == Some(0)).then(|| serde_json::from_str(&ended.stdout).expect("one JSON object"))
}

fn state(status: &Value, worker: usize) -> &str {
    status["workers"][worker]["state"].as_str().expect("a state is a string")
}

fn is_closed(run: &Path) -> bool {
    !run.join("coordinator").exists() && !run.join("observer.pem").exists()
}

#[test]
fn a_stopped_worker_is_shown_as_silent_and_blocking_until_it_continues() {
    let directory = tempfile::tempdir().unwrap();
    let run = directory.path().join("run");
    let flags =
        "--mode sync --model softmax --workers 3 --epochs 1 --link-rate 20mbit --lease 3 --restarts 0";
    let running = train(&run, flags);
    let worker = child(running.id(), "worker-1", None);
    pushes(&run, 30);
    let quiet = status(&run).unwrap();
    assert_eq!((&quiet["format"], &quiet["phase"]), (&Value::from(1), &Value::from("training")));
    assert_eq!(quiet["advice"], Value::Array(Vec::new()), "{quiet}");
    send(worker, Signal::STOP);
    let silent = until("worker 1 is silent and waited for", || {
        let status = status(&run)?;
        (state(&status, 1) == "silent" && status["blocked"].as_array()?.len() >= 2).then_some(status)
    });
    assert!(silent["workers"][1]["silent_us"].as_u64().unwrap() >= 3_000_000, "{silent}");
    let mut waiters = Vec::new();
    for blocked in silent["blocked"].as_array().unwrap() {
        assert_eq!(blocked["wait"]["for"], "pushes", "{silent}");
        assert_eq!(blocked["wait"]["missing"], serde_json::json!([1]), "{silent}");
        waiters.push(blocked["worker"].as_u64().unwrap());
    }
    waiters.sort_unstable();
    waiters.dedup();
    assert_eq!(waiters, [0, 2]);
    let advice = silent["advice"][0].as_str().unwrap();
    assert!(advice.starts_with("Worker 1 has not responded for "), "{advice}");
    assert!(advice.contains("Worker 0 and worker 2 are waiting for it."), "{advice}");
    assert!(silent["waiting"].as_str().unwrap().starts_with("waiting for worker 1 ("), "{silent}");
    send(worker, Signal::CONT);
    until("worker 1 continues and no problem is reported", || {
        let status = status(&run)?;
        (state(&status, 1) == "active" && status["advice"] == Value::Array(Vec::new())).then_some(())
    });
    running.end(RUN_TIMEOUT).well();
    assert!(is_closed(&run));
    let flags = ["top", text(&run)];
    start("windlass", &flags, directory.path()).end(COMMAND_TIMEOUT).failed(3, &["no run is in progress"]);
}

#[test]
fn a_killed_worker_is_shown_as_dead_and_an_elastic_run_completes() {
    let directory = tempfile::tempdir().unwrap();
    let run = directory.path().join("run");
    let running = train(
        &run,
        "--mode async --membership elastic --model softmax --workers 3 --epochs 1 --link-rate 20mbit --restarts 0",
    );
    let worker = child(running.id(), "worker-2", None);
    pushes(&run, 30);
    let watching = start("windlass", &["top", text(&run)], directory.path());
    send(worker, Signal::KILL);
    let dead = until("worker 2 is dead", || status(&run).filter(|status| state(status, 2) == "dead"));
    assert_eq!(dead["workers"][2]["member"], false, "{dead}");
    let advice = dead["advice"][0].as_str().unwrap();
    assert!(advice.starts_with("Worker 2 is dead (") && advice.contains("SIGKILL"), "{advice}");
    assert!(advice.contains("continues without it"), "{advice}");
    running.end(RUN_TIMEOUT).well();
    let watched = watching.end(COMMAND_TIMEOUT).well();
    assert!(watched.stdout.contains("\nWorker 2 is dead ("), "{}", watched.stdout);
    assert!(watched.stdout.ends_with("\nThe run completed.\nrun run completed\n"), "{}", watched.stdout);
    assert!(!watched.stdout.contains('\x1b'), "no escape sequences without a terminal");
}

#[test]
fn top_exits_with_the_reason_when_a_run_fails_or_disappears() {
    let directory = tempfile::tempdir().unwrap();
    let run = directory.path().join("run");
    let running = train(&run, "--mode sync --model softmax --workers 2 --epochs 1000 --link-rate 20mbit");
    pushes(&run, 20);
    let [top, watch] =
        ["top", "watch"].map(|command| start("windlass", &[command, text(&run)], directory.path()));
    until("the run is training", || (status(&run)?["phase"] == "training").then_some(()));
    std::fs::copy(run.join("observer.pem"), directory.path().join("observer.pem")).unwrap();
    let address = std::fs::read_to_string(run.join("coordinator")).unwrap();
    running.signal(Signal::INT);
    assert_eq!(running.end(COMMAND_TIMEOUT).code, Some(130));
    assert!(is_closed(&run));
    for observer in [top, watch] {
        observer.end(COMMAND_TIMEOUT).failed(5, &["run run failed"]);
    }
    let flags = ["top", address.trim(), "--identity", "observer.pem", "--connect-timeout", "1"];
    start("windlass", &flags, directory.path())
        .end(COMMAND_TIMEOUT)
        .failed(4, &[address.trim(), "could not connect"]);
    start("windlass", &flags[..2], directory.path()).end(COMMAND_TIMEOUT).failed(2, &["--identity FILE"]);
}
