//! Runs over several hosts, started by the documented commands, that lose processes, hosts and names.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;
use windlass_process_tests::hosts::Hosts;
use windlass_process_tests::{
    Running, count_of, count_of_pushes, in_time, lines, log, mnist, pushes, since, start, summary, text,
    until,
};

const WITHIN: Duration = Duration::from_secs(60);
const COORDINATOR: &str = "host0:7171";

/// A run on three hosts: server n on host n, and the workers in turn from host 0 on.
struct Cluster {
    // Dropped before the hosts that they are on.
    servers: Vec<Running>,
    workers: Vec<Running>,
    hosts: Hosts,
    folder: TempDir,
}

impl Cluster {
    /// Makes the hosts, identities and a plan with these flags, and starts nothing.
    fn new(servers: usize, workers: usize, flags: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let data = mnist();
        let model = if flags.contains("--model") { "" } else { "--model mlp:784-32-10" };
        for arguments in [
            format!("identities --out ids --servers {servers} --workers {workers}"),
            format!(
                "plan {model} --batch-size 32 --seed 7 --name run --out plan.toml --data {} \
                 --servers {servers} --workers {workers} {flags}",
                text(&data)
            ),
        ] {
            let arguments: Vec<&str> = arguments.split_whitespace().collect();
            start("windlass", &arguments, folder.path()).end(WITHIN).well();
        }
        Self { servers: Vec::new(), workers: Vec::new(), hosts: Hosts::new(3), folder }
    }

    /// The same, and starts all processes.
    fn start(servers: usize, workers: usize, flags: &str) -> Self {
        let mut this = Self::new(servers, workers, flags);
        this.begin(servers, workers, "");
        this
    }

    /// Starts all processes, server 0 with more flags.
    fn begin(&mut self, servers: usize, workers: usize, first: &str) {
        self.servers = (0..servers).map(|n| self.server(n, n, if n == 0 { first } else { "" })).collect();
        self.workers = (0..workers).map(|n| self.worker(n)).collect();
    }

    fn server(&self, n: usize, host: usize, more: &str) -> Running {
        let part =
            if n == 0 { "--plan plan.toml".to_owned() } else { format!("--coordinator {COORDINATOR}") };
        self.launch(host, "windlass-ps", &format!("--identity ids/server-{n}.pem {part} {more}"))
    }

    fn worker(&self, n: usize) -> Running {
        let flags = format!("--identity ids/worker-{n}.pem --coordinator {COORDINATOR}");
        self.launch(n % 3, "windlass-worker", &flags)
    }

    fn launch(&self, host: usize, program: &str, arguments: &str) -> Running {
        let arguments: Vec<&str> = arguments.split_whitespace().chain(["--exit-with-stdin"]).collect();
        self.hosts.start(host, program, &arguments, self.folder.path())
    }

    fn run(&self) -> PathBuf {
        self.folder.path().join("runs/run")
    }

    /// What `windlass top` says on the last host.
    fn top(&self) -> String {
        let arguments = ["top", COORDINATOR, "--identity", "ids/observer.pem", "--once"];
        self.hosts.start(2, "windlass", &arguments, self.folder.path()).end(WITHIN).stdout
    }

    /// Tells every process at once to end, as schedulers do. Returns their exit codes, servers first.
    fn tell_all_to_end(&mut self) -> Vec<Option<i32>> {
        let all: Vec<Running> = self.servers.drain(..).chain(self.workers.drain(..)).collect();
        all.iter().for_each(|running| running.signal(Signal::TERM));
        all.into_iter().map(|running| running.end(WITHIN).code).collect()
    }

    /// Waits until all processes have ended well.
    fn finish(&mut self) {
        for running in self.servers.drain(..).chain(self.workers.drain(..)) {
            running.end(WITHIN).well();
        }
        assert_eq!(summary(&self.run())["completed"], true);
    }
}

/// The pushes in a run's log that its newest checkpoint does not have.
fn lost(run: &Path) -> usize {
    count_of_pushes(since(&["checkpoint"], &log(run)))
}

#[test]
#[ignore = "needs root and iproute2 to create network namespaces"]
fn a_scheduler_that_ends_all_processes_costs_the_last_moments_at_most() {
    for (servers, flags) in [
        (2, "--mode async --epochs 0.3 --link-rate 100mbit"),
        (1, "--mode sync --epochs 0.2 --link-rate 100mbit --push-codec int8"),
    ] {
        let mut cluster = Cluster::start(servers, 2, &format!("{flags} --checkpoint-every 1000s"));
        let run = cluster.run();
        pushes(&run, 200);
        let codes = cluster.tell_all_to_end();
        assert_eq!(count_of("checkpoint", &log(&run)), 1, "{flags}: a last checkpoint is kept");
        assert_eq!(codes, vec![Some(130); servers + 2], "{flags}");
        assert!(lost(&run) < 50, "{flags}: {} pushes are lost", lost(&run));
        cluster.begin(servers, 2, "--resume");
        cluster.finish();
        assert_eq!(count_of("restored", &log(&run)), 1, "{flags}");
    }
}

#[test]
#[ignore = "needs root and iproute2 to create network namespaces"]
fn a_push_that_takes_longer_than_every_timeout_does_not_end_the_run() {
    // One step, in which worker 1 pushes about 10 MB at 2 Mbit/s. QUIC accepts all of it at once.
    let flags = "--model mlp:784-6144-10 --epochs 0.001 --stall-timeout 15s --checkpoint-every never";
    let mut cluster = Cluster::new(1, 2, flags);
    cluster.hosts.limit_rate(0, "2mbit");
    cluster.begin(1, 2, "");
    cluster.finish();
}

/// Runs that take some seconds more than it takes to notice who is gone, which is ten.
const SLOW: &str = "--link-rate 20mbit --checkpoint-every 1s";

#[test]
#[ignore = "needs root and iproute2 to create network namespaces"]
fn whoever_is_lost_comes_back_or_is_named() {
    // Most of what they do is wait.
    std::thread::scope(|scope| {
        scope.spawn(a_host_is_cut_off);
        scope.spawn(the_first_host_is_cut_off);
        scope.spawn(the_first_server_moves);
        scope.spawn(a_worker_stays_away);
    });
}

fn a_host_is_cut_off() {
    let mut cluster = Cluster::start(2, 3, &format!("--mode sync --epochs 0.06 {SLOW}"));
    pushes(&cluster.run(), 30);
    cluster.hosts.cut(1);
    until("it is named", || cluster.top().contains("check whether server 1 at 10.78.0.2").then_some(()));
    until("it is given up", || (count_of("rolled back", &log(&cluster.run())) == 1).then_some(()));
    until("it is missing", || cluster.top().contains("waiting for server 1").then_some(()));
    cluster.hosts.join(1);
    cluster.finish();
}

fn the_first_host_is_cut_off() {
    let mut cluster = Cluster::start(2, 3, &format!("--mode async --epochs 0.1 --replicas 1 {SLOW}"));
    let run = cluster.run();
    in_time(&run, "both standbys have all", || (count_of("replicated", &log(&run)) == 2).then_some(()));
    cluster.hosts.cut(0);
    std::thread::sleep(Duration::from_secs(12));
    cluster.hosts.join(0);
    cluster.finish();
    assert_eq!(count_of("rolled back", &log(&run)), 0, "nothing is lost");
}

/// Its name is that of its old host for some time, as with a pod that is made anew.
fn the_first_server_moves() {
    let flags = "--mode fedavg --clients 20 --fraction 0.3 --local-epochs 1 --rounds 12";
    let mut cluster = Cluster::start(2, 3, &format!("{flags} {SLOW}"));
    pushes(&cluster.run(), 30);
    cluster.servers[0].kill();
    cluster.servers[0] = cluster.server(0, 2, "--resume");
    std::thread::sleep(Duration::from_secs(13));
    cluster.hosts.rename(0, 2);
    cluster.finish();
}

fn a_worker_stays_away() {
    let mut cluster = Cluster::start(2, 3, &format!("--mode async --epochs 10 --rejoin-timeout 2 {SLOW}"));
    pushes(&cluster.run(), 30);
    cluster.workers.remove(1).kill();
    let server = cluster.servers.remove(0).end(WITHIN);
    server.failed(5, &["worker 1 was lost", "did not rejoin within 2 s"]);
}

#[test]
#[ignore = "needs root and iproute2 to create network namespaces"]
fn a_standby_on_the_first_server_is_filled_and_saves_the_run() {
    let flags = "--mode async --epochs 0.2 --link-rate 50mbit --replicas 1 --checkpoint-every never";
    let mut cluster = Cluster::start(2, 2, flags);
    let run = cluster.run();
    in_time(&run, "both standbys have all", || (count_of("replicated", &log(&run)) == 2).then_some(()));
    cluster.servers.pop().unwrap().kill();
    cluster.finish();
    assert_eq!(count_of("went on", &log(&run)), 1);
}

#[test]
#[ignore = "needs root and iproute2 to create network namespaces"]
fn a_standby_that_cannot_be_filled_is_named() {
    let mut cluster = Cluster::new(2, 1, "--mode async --epochs 100 --step-time const:5ms --replicas 1");
    let ended = cluster.server(0, 0, "--advertise 0.0.0.0:7171").end(WITHIN);
    ended.failed(2, &["--advertise 0.0.0.0:7171"]);
    cluster.begin(2, 1, "--advertise 10.78.0.99:7171");
    pushes(&cluster.run(), 20);
    let said = until("the standby is named", || {
        let said = cluster.top();
        said.contains("The standby of shard 1 has failed to sync").then_some(said)
    });
    assert!(said.contains("10.78.0.99:7171"), "{said}");
}

/// What looks for server 0 before its name is that of its new host finds it after that.
#[test]
#[ignore = "needs root and iproute2 to create network namespaces"]
fn a_server_is_found_at_the_address_that_its_name_has_now() {
    let cluster = Cluster::new(2, 1, "--mode async --epochs 0.2");
    cluster.hosts.rename(0, 2);
    let processes = [cluster.server(1, 1, ""), cluster.worker(0)];
    let first = cluster.server(0, 0, "");
    let top = ["top", COORDINATOR, "--identity", "ids/observer.pem"];
    let observer = cluster.hosts.start(1, "windlass", &top, cluster.folder.path());
    std::thread::sleep(Duration::from_secs(2));
    cluster.hosts.rename(0, 0);
    observer.end(WITHIN).well();
    for running in processes.into_iter().chain([first]) {
        running.end(WITHIN).well();
    }
    assert!(lines(&cluster.run()).iter().any(|line| line["event"] == "applied"));
}
