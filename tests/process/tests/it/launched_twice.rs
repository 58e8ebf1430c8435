//! A program that is started twice, or is left from an earlier run, does not harm the run.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;
use windlass_process_tests::{Running, count_of, log, model, pushes, reserve_address, start, summary, until};

const WITHIN: Duration = Duration::from_secs(120);
/// Flags for a run of about a second.
const SHORT: &str = "--epochs 2 --step-time const:10ms";
const ENDLESS: &str = "--epochs 100000 --step-time const:10ms";

/// A directory with data and the identities of two servers and a worker, and the address of server 0.
struct Cluster {
    directory: TempDir,
    address: SocketAddr,
}

impl Cluster {
    fn new() -> Self {
        let cluster = Self { directory: tempfile::tempdir().unwrap(), address: reserve_address() };
        let rows: String = (0..500).map(|row| format!("{},{},c{}\n", row % 2, row % 7, row % 2)).collect();
        fs::write(cluster.path("data.csv"), format!("x,y,label\n{rows}")).unwrap();
        cluster.start("windlass identities --out ids --servers 2 --workers 1").end(WITHIN).well();
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn start(&self, command: &str) -> Running {
        let words = Vec::from_iter(command.split_whitespace());
        start(words[0], &words[1..], self.directory.path())
    }

    fn plan(&self, name: &str, flags: &str) {
        let same = "--data data.csv --model mlp:2-64-2 --workers 1 --batch-size 8";
        self.start(&format!("windlass plan {same} {flags} --out {name}.toml")).end(WITHIN).well();
    }

    fn coordinator(&self, listen: impl std::fmt::Display, flags: &str) -> Running {
        self.start(&format!("windlass-ps --identity ids/server-0.pem --listen {listen} {flags}"))
    }

    fn server(&self, listen: impl std::fmt::Display) -> Running {
        let address = self.address;
        self.start(&format!(
            "windlass-ps --identity ids/server-1.pem --listen {listen} --coordinator {address}"
        ))
    }

    fn worker(&self) -> Running {
        self.start(&format!("windlass-worker --identity ids/worker-0.pem --coordinator {}", self.address))
    }

    /// The files at the top of a run directory.
    fn files(&self, run: &str) -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = fs::read_dir(self.path(run)).unwrap().map(|entry| entry.unwrap().path());
        paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?))).collect()
    }
}

#[test]
fn a_rejected_server_0_changes_nothing() {
    let cluster = Cluster::new();
    let rejects = |listen: &str, flags: &str, code: i32, message: &str| {
        let before = cluster.files("run");
        cluster.coordinator(listen, &format!("--run-dir run {flags}")).end(WITHIN).failed(code, &[message]);
        assert!(before == cluster.files("run"), "{flags} has changed the run directory");
    };
    let (free, taken) = ("127.0.0.1:0", &cluster.address.to_string());
    cluster.plan("own", "--servers 1 --epochs 1 --lr 0.1");
    cluster.plan("async", "--servers 1 --epochs 1 --lr 0.1 --mode async");
    cluster.plan("faster", "--servers 1 --epochs 1 --lr 0.2");

    // The run is stopped, so that it writes nothing itself.
    let mut first = cluster.coordinator(taken, "--plan own.toml --run-dir run");
    until("the run has begun", || cluster.path("run/events.jsonl").exists().then_some(()));
    first.signal(Signal::STOP);
    rejects(free, "--plan faster.toml --resume", 3, "in use by another server 0");
    rejects(taken, "--plan faster.toml --resume", 4, taken);
    rejects(free, "--plan faster.toml", 2, "already contains a run");

    first.kill();
    rejects(free, "--plan async.toml --resume", 2, "differs from the plan in its mode");
    rejects(free, "--plan faster.toml --resume=auto", 2, "differs from the plan in its learning rate");

    let resumed =
        [cluster.coordinator(taken, "--plan own.toml --run-dir run --resume=auto"), cluster.worker()];
    resumed.into_iter().for_each(|running| drop(running.end(WITHIN).well()));
    rejects(free, "--plan async.toml --resume=auto", 2, "differs from the plan in its mode");
    rejects(free, "--plan faster.toml --resume=auto", 2, "differs from the plan in its learning rate");
    rejects(free, "--plan own.toml --resume=auto", 0, "nothing to do");
}

#[test]
fn a_second_copy_of_a_server_is_rejected() {
    let cluster = Cluster::new();
    // Without checkpoints, the run could not survive a change of servers.
    cluster.plan("run", &format!("--servers 2 --checkpoint-every never {SHORT}"));
    let coordinator = cluster.coordinator(cluster.address, "--plan run.toml --run-dir run");
    let (server, worker) = (cluster.server("127.0.0.1:0"), cluster.worker());
    pushes(&cluster.path("run"), 1);
    // The run cannot end before the copy has asked to join.
    worker.signal(Signal::STOP);
    let mut copy = cluster.server("127.0.0.1:0");
    copy.wait_for_log("server 1 is already running");
    worker.signal(Signal::CONT);
    [coordinator, server, worker].into_iter().for_each(|running| drop(running.end(WITHIN).well()));
    assert_eq!(summary(&cluster.path("run"))["completed"], true);
}

#[test]
fn the_processes_of_an_earlier_run_are_rejected() {
    let cluster = Cluster::new();
    let port = reserve_address();
    let launch = |run: &str, plan: &str| {
        let coordinator =
            cluster.coordinator(cluster.address, &format!("--plan {plan}.toml --run-dir {run}"));
        [coordinator, cluster.server(port), cluster.worker()]
    };
    cluster.plan("endless", &format!("--servers 2 --mode async {ENDLESS}"));
    cluster.plan("short", &format!("--servers 2 {SHORT}"));
    let [mut coordinator, old_server, old_worker] = launch("earlier", "endless");
    pushes(&cluster.path("earlier"), 1);
    old_worker.signal(Signal::STOP);
    coordinator.kill();

    // The old server has the port of the new one, and the old worker asks to join after the new one.
    let next = launch("next", "short");
    old_server.end(WITHIN).failed(5, &["a different run"]);
    pushes(&cluster.path("next"), 1);
    next[2].signal(Signal::STOP);
    old_worker.signal(Signal::CONT);
    old_worker.end(WITHIN).failed(5, &["a different run"]);
    next[2].signal(Signal::CONT);
    next.into_iter().for_each(|running| drop(running.end(WITHIN).well()));
    assert_eq!(count_of("rolled back", &log(&cluster.path("next"))), 0);

    launch("undisturbed", "short").into_iter().for_each(|running| drop(running.end(WITHIN).well()));
    assert_eq!(model(&cluster.path("next")), model(&cluster.path("undisturbed")));
}
