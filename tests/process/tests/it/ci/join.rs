//! `windlass join` with three ranks on one machine, which share a directory.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use windlass_process_tests::replay::plan;
use windlass_process_tests::{
    Running, child, count_of, log, mnist, model, pushes, reach, send, since, start, start_with, summary,
    text, train,
};

const WITHIN: Duration = Duration::from_secs(180);

fn all(folder: &Path) -> [Running; 3] {
    ranks(folder, "run --model softmax --epochs 3 --json")
}

/// Starts the same command with each rank.
fn ranks(folder: &Path, arguments: &str) -> [Running; 3] {
    let command = format!("join {arguments} --workers 3 --host 127.0.0.1 --data {}", text(&mnist()));
    let arguments: Vec<&str> = command.split(' ').collect();
    ["0", "1", "2"].map(|rank| start_with(&[("WINDLASS_RANK", rank)], "windlass", &arguments, folder))
}

#[test]
fn ranks_start_a_run_resume_it_and_leave_it_alone_when_it_is_complete() {
    let folder = tempfile::tempdir().unwrap();
    let run = folder.path().join("run");
    let begun = all(folder.path());
    pushes(&run, 300);
    // As a scheduler does that wants the machines for another job.
    begun.iter().for_each(|running| running.signal(Signal::TERM));
    for running in begun {
        running.end(WITHIN).failed(130, &[]);
    }
    let kept = std::fs::read_dir(run.join("checkpoints")).unwrap().count();
    // One may have been asked for before the servers heard that they are to end, and the last one follows it.
    assert!((1..=2).contains(&kept), "{kept} checkpoints");

    let [first, others @ ..] = all(folder.path()).map(|running| running.end(WITHIN).well());
    let newest = format!("resuming from checkpoint {kept}");
    assert!(first.stderr.contains(&newest), "{}", first.stderr);
    assert!(others.iter().all(|other| other.stdout.is_empty() && other.stderr.is_empty()));
    let lines: Vec<Value> = first.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let (last, evaluations) = lines.split_last().unwrap();
    assert_eq!(last["summary"], summary(&run));
    assert!(evaluations.iter().all(|line| line["accuracy"].as_f64().is_some_and(|found| found > 0.8)));
    assert_eq!(evaluations.last().unwrap()["accuracy"], last["summary"]["test_accuracy"]);
    assert!(run.join("logs/worker-2.log").exists() && !run.join("identities").exists());

    for running in all(folder.path()) {
        running.end(WITHIN).well();
    }
    for (flags, error) in [("--epochs 4", "cannot change its length"), ("--seed 2", "`--seed` differs")] {
        for running in ranks(folder.path(), &format!("run --model softmax {flags}")) {
            running.end(WITHIN).failed(2, &[error]);
        }
    }
}

#[test]
fn all_ranks_stop_at_the_target_and_can_start_from_the_result() {
    let folder = tempfile::tempdir().unwrap();
    let train = |arguments: &str| ranks(folder.path(), arguments).map(|running| running.end(WITHIN).well());
    for mode in ["sync", "async"] {
        train(&format!(
            "{mode} --mode {mode} --model softmax --epochs 1000 --warmup 0 --evaluate-every 6000 --target 0.8"
        ));
        let summary = summary(&folder.path().join(mode));
        assert!(summary["completed"] == true && summary["examples"].as_u64() < Some(60_000_000), "{summary}");
        let evaluated = start("windlass", &["eval", mode, "--json"], folder.path()).end(WITHIN).well();
        assert_eq!(
            serde_json::from_str::<Value>(&evaluated.stdout).unwrap()["test_accuracy"],
            summary["test_accuracy"]
        );
    }
    train("next --init-from sync --epochs 0.1 --evaluate-every 3000");
    let (before, next) = (summary(&folder.path().join("sync")), summary(&folder.path().join("next")));
    assert_eq!(
        (&next["model"], &next["evaluations"][0]["accuracy"]),
        (&before["model"], &before["test_accuracy"])
    );
}

/// The others do not know of a run yet, and would wait for ten minutes.
#[test]
fn rank_0_tells_the_others_if_it_fails_at_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let data = mnist();
    let arguments = ["join", "run", "--model", "softmax", "--checkpoints", "", "--data", text(&data)];
    let machines = ["2", "1", "0"].map(|rank| {
        let launcher =
            [("OMPI_COMM_WORLD_RANK", rank), ("OMPI_COMM_WORLD_SIZE", "3"), ("PMIX_NAMESPACE", "7")];
        start_with(&launcher, "windlass", &arguments, folder.path())
    });
    let [others @ .., first] = machines.map(|running| running.end(WITHIN));
    first.failed(2, &["--checkpoints"]);
    for other in others {
        other.failed(2, &["rank 0 failed: ", "--checkpoints"]);
    }
}

fn ranks_of(size: u32, folder: &Path, flags: &str) -> Vec<Running> {
    let command = format!("join run {flags} --host 127.0.0.1 --data {}", text(&mnist()));
    let (arguments, size_text) = (Vec::from_iter(command.split(' ')), size.to_string());
    let start = |rank: u32| {
        start_with(
            &[("WINDLASS_RANK", &rank.to_string()), ("WINDLASS_SIZE", &size_text)],
            "windlass",
            &arguments,
            folder,
        )
    };
    (0..size).map(start).collect()
}

#[test]
fn server_nodes_train_the_same_model_through_a_killed_server_and_a_resume_without_them() {
    const TRAINING: &str =
        "--model softmax --epochs 1 --seed 7 --link-rate 20mbit --checkpoint-every 50steps";
    let folder = tempfile::tempdir().unwrap();
    let (run, plain) = (folder.path().join("run"), folder.path().join("plain"));
    let oracle = train(&plain, &format!("{TRAINING} --workers 2"));
    let ranks =
        ranks_of(4, folder.path(), &format!("{TRAINING} --server-nodes 2 --congestion-control cubic"));
    pushes(&run, 150);
    let server = child(ranks[3].id(), "server-2", None);
    for process in [server, child(ranks[1].id(), "worker-1", None)] {
        let environment = std::fs::read(format!("/proc/{process}/environ")).unwrap();
        assert!(String::from_utf8_lossy(&environment).contains("WINDLASS_CONGESTION_CONTROL=cubic"));
    }
    send(server, Signal::KILL);
    reach(&run, 1, "rollbacks", || count_of("restored", &log(&run)));
    reach(&run, 20, "pushes", || count_of("applied", since(&["restored"], &log(&run))));
    ranks.iter().for_each(|rank| rank.signal(Signal::TERM));
    ranks.into_iter().for_each(|rank| drop(rank.end(WITHIN).failed(130, &[])));
    let cluster = plan(&run).cluster;
    assert_eq!((cluster.workers, cluster.shards(), cluster.dedicated), (2, 2, true));
    assert!(!run.join("logs/worker-2.log").exists());

    ranks_of(2, folder.path(), TRAINING).into_iter().for_each(|rank| drop(rank.end(WITHIN).well()));
    oracle.end(WITHIN).well();
    assert!(!plan(&run).cluster.dedicated && model(&run) == model(&plain));
}

#[test]
fn server_nodes_complete_a_run_with_standbys() {
    let folder = tempfile::tempdir().unwrap();
    let ranks =
        ranks_of(3, folder.path(), "--model softmax --mode async --epochs 0.2 --server-nodes 2 --replicas 1");
    ranks.into_iter().for_each(|rank| drop(rank.end(WITHIN).well()));
    assert!(summary(&folder.path().join("run"))["test_accuracy"].as_f64() > Some(0.8));
}

#[test]
fn invalid_settings_for_nodes_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    for (flags, error) in [
        ("--server-nodes 2", "leaves none of the 2 ranks for a worker"),
        ("--server-nodes 1 --servers 1", "cannot be used with"),
        ("--server-nodes 1 --replicas 1", "`--server-nodes 2` or more"),
        ("--congestion-control reno", "tolerant, cubic or bbr"),
    ] {
        ranks_of(2, folder.path(), flags)
            .into_iter()
            .for_each(|rank| drop(rank.end(WITHIN).failed(2, &[error])));
    }
}
