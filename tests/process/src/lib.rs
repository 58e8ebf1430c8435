//! Starts the real programs, waits for them with a deadline, and reads what they leave behind.
//!
//! The programs come from the directory in `WINDLASS_BIN`, or else from the same profile as the test.
//! `cargo test` builds them, unless `--package` or `--test` restricts it.

pub mod by_hand;
mod data;
pub mod hosts;
pub mod kills;
pub mod ledger;
pub mod messages;
pub mod relay;
pub mod replay;
pub mod schedule;
mod signals;

use std::fs;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

pub use crate::data::{few_digits, gzipped_mnist, mnist};

/// Time between two looks at something that is waited for, if looking is quick.
const LOOK: Duration = Duration::from_millis(5);
/// The pause after a look is this many times as long as the look. Reading a log takes a while, and the
/// processes that write it need the cores.
const PAUSE: u32 = 5;
/// A wait without any progress for this long is taken for a hang. It is several times the 10 s after which the
/// programs give up a silent connection.
const HANG: Duration = Duration::from_secs(60);

/// Flags for a run that must end without waiting for a lost process. If it waited, it would outlast the test.
pub const NO_TIMEOUTS: &str = "--join-timeout 3600 --rejoin-timeout 3600";

/// The path of a program.
///
/// # Panics
/// If it has not been built.
pub fn program(name: &str) -> PathBuf {
    let folder = std::env::var_os("WINDLASS_BIN").map(PathBuf::from).unwrap_or_else(|| {
        let own = std::env::current_exe().expect("a test has a path");
        let directory = own.ancestors().find(|directory| directory.join(name).is_file());
        directory.unwrap_or(Path::new("target")).to_owned()
    });
    let path = folder.join(name);
    assert!(path.exists(), "{} is missing: run `cargo build` first", path.display());
    path
}

/// Reserves a loopback address for a server that binds it later, until this test process exits.
///
/// A port that was bound and released could meanwhile be assigned to any client socket. These ports lie below
/// the range that the system assigns. Tests lock one against each other by holding the TCP port of the same number.
///
/// # Panics
/// If no port is free.
pub fn reserve_address() -> SocketAddr {
    let reserve = |port| {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let lock = TcpListener::bind(address).ok()?;
        UdpSocket::bind(address).ok()?;
        std::mem::forget(lock);
        Some(address)
    };
    (20_000..32_000).find_map(reserve).expect("a port is free")
}

/// A running program. It is killed when dropped.
#[derive(Debug)]
pub struct Running {
    child: Child,
    stdout: Option<Receiver<Vec<u8>>>,
    stderr: Option<Receiver<Vec<u8>>>,
    /// The part of its standard error that has already been received.
    log_so_far: Vec<u8>,
    what: String,
}

/// How a program ended.
#[derive(Debug)]
pub struct Ended {
    /// Its exit code; `None` if a signal ended it.
    pub code: Option<i32>,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error, which has the log.
    pub stderr: String,
    /// How long [`Running::end`] waited for it.
    pub took: Duration,
}

/// Starts a program with these arguments, in this folder.
///
/// # Panics
/// If it cannot be started.
pub fn start(name: &str, arguments: &[&str], folder: &Path) -> Running {
    start_with(&[], name, arguments, folder)
}

/// The same, with environment variables.
///
/// # Panics
/// If it cannot be started.
pub fn start_with(environment: &[(&str, &str)], name: &str, arguments: &[&str], folder: &Path) -> Running {
    let mut command = Command::new(program(name));
    command.envs(environment.iter().copied()).args(arguments).current_dir(folder);
    run(command, &format!("{name} {}", arguments.join(" ")))
}

/// Runs a command, which `what` names where it fails.
fn run(mut command: Command, what: &str) -> Running {
    // With --exit-with-stdin the program ends with this process, however that ends.
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    signals::use_defaults(&mut command);
    let mut child = command.spawn().expect("it is a program");
    let stdout = child.stdout.take().map(collect);
    let stderr = child.stderr.take().map(collect);
    Running { child, stdout, stderr, log_so_far: Vec::new(), what: what.to_owned() }
}

fn collect(mut stream: impl Read + Send + 'static) -> Receiver<Vec<u8>> {
    let (sender, chunks) = mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = [0; 8192];
        while let Ok(count @ 1..) = stream.read(&mut buffer) {
            // The stream is drained even without a receiver, so that its writers never block.
            let _ = sender.send(buffer[..count].to_vec());
        }
    });
    chunks
}

impl Running {
    /// Its process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Waits until it has ended.
    ///
    /// # Panics
    /// If it has not within this time, since a test must not hang.
    pub fn end(mut self, within: Duration) -> Ended {
        let start = Instant::now();
        let status: ExitStatus = loop {
            if let Some(status) = self.child.try_wait().expect("it is our child") {
                break status;
            }
            if start.elapsed() > within {
                let _ = self.child.kill();
                let (out, err) = (self.text(true), self.text(false));
                panic!("{} had not ended after {within:?}\n{out}\n{err}", self.what);
            }
            std::thread::sleep(LOOK);
        };
        let exited = Instant::now();
        let (stdout, stderr) = (self.text(true), self.text(false));
        assert!(exited.elapsed() < HANG, "a child of {} has outlived it\n{stdout}\n{stderr}", self.what);
        Ended { code: status.code(), stdout, stderr, took: start.elapsed() }
    }

    /// Waits until its standard error contains this text.
    ///
    /// # Panics
    /// If it ends before that, or writes nothing for 60 s.
    pub fn wait_for_log(&mut self, text: &str) {
        while !String::from_utf8_lossy(&self.log_so_far).contains(text) {
            let Some(chunk) = self.stderr.as_ref().and_then(|chunks| chunks.recv_timeout(HANG).ok()) else {
                panic!("{} did not log {text:?}:\n{}", self.what, String::from_utf8_lossy(&self.log_so_far));
            };
            self.log_so_far.extend(chunk);
        }
    }

    /// Whether it has ended.
    pub fn has_ended(&mut self) -> bool {
        self.code().is_some()
    }

    /// `None` while it runs, and then its exit code, which is `None` if a signal ended it.
    pub fn code(&mut self) -> Option<Option<i32>> {
        self.child.try_wait().ok().flatten().map(|status| status.code())
    }

    /// Kills it and waits until it is gone.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills it if it is still running. Returns how it ended, with all its output.
    pub fn last_words(mut self) -> String {
        let code = self.code();
        self.kill();
        let (out, err) = (self.text(true), self.text(false));
        format!("== {} ended with {code:?}\n{out}{err}", self.what)
    }

    /// Reads a stream to its end. The wait is bounded, because a child of the program may keep the pipe open.
    fn text(&mut self, out: bool) -> String {
        let chunks = if out { self.stdout.take() } else { self.stderr.take() };
        let deadline = Instant::now() + HANG;
        let next = || chunks.as_ref()?.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
        let mut bytes = if out { Vec::new() } else { std::mem::take(&mut self.log_so_far) };
        bytes.extend(std::iter::from_fn(next).flatten());
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Sends it a signal.
    ///
    /// # Panics
    /// If it has ended.
    pub fn signal(&self, signal: Signal) {
        send(self.id(), signal);
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Sends a signal to a process that a test has started.
///
/// # Panics
/// If there is no such process.
pub fn send(process: u32, signal: Signal) {
    let id = i32::try_from(process).ok().and_then(Pid::from_raw).expect("a process id is positive");
    kill_process(id, signal).expect("the process is there");
}

impl Ended {
    /// Checks that it ended well.
    ///
    /// # Panics
    /// If it did not.
    pub fn well(self) -> Self {
        assert_eq!(self.code, Some(0), "stdout:\n{}\nstderr:\n{}", self.stdout, self.stderr);
        self
    }

    /// Checks that it ended with this exit code, without a panic, and that its error contains all of these
    /// texts.
    ///
    /// # Panics
    /// If it did not.
    pub fn failed(self, code: i32, says: &[&str]) -> Self {
        let Self { stdout, stderr, .. } = &self;
        assert_eq!(self.code, Some(code), "stdout:\n{stdout}\nstderr:\n{stderr}");
        for word in says {
            assert!(stderr.contains(word), "{word:?} is not in\n{stderr}");
        }
        assert!(!stderr.contains("panicked"), "{stderr}");
        self
    }
}

/// Starts `windlass train` on the real MNIST with these further arguments and this run directory.
pub fn train(run: &Path, arguments: &str) -> Running {
    let data = mnist();
    let mut all = vec!["train", "--quiet", "--data", text(&data), "--run-dir", text(run)];
    all.extend(arguments.split_whitespace());
    start("windlass", &all, run.parent().expect("a run directory lies in a folder"))
}

/// A path as text.
///
/// # Panics
/// If it is not valid UTF-8.
pub fn text(path: &Path) -> &str {
    path.to_str().expect("test paths are text")
}

/// The child process with this identity, such as `worker-1`, once there is one other than `but`.
///
/// # Panics
/// If there is none within 60 s.
pub fn child(parent: u32, identity: &str, but: Option<u32>) -> u32 {
    until(&format!("{identity} runs"), || {
        let children =
            fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap_or_default();
        let others = fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten();
        let all = others
            .map(|t| fs::read_to_string(t.path().join("children")).unwrap_or_default())
            .fold(children, |all, more| all + " " + &more);
        let mut ids = all.split_whitespace().filter_map(|id| id.parse().ok());
        ids.find(|&id: &u32| {
            let line = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
            but != Some(id) && String::from_utf8_lossy(&line).contains(&format!("{identity}.pem"))
        })
    })
}

/// Waits until the log of a run holds this many lines about pushes.
///
/// # Panics
/// Like [`in_time`].
pub fn pushes(run: &Path, count: usize) {
    reach(run, count, "pushes", || count_of_pushes(&log(run)));
}

/// Waits until a count in a run is this high.
///
/// # Panics
/// Like [`in_time`].
pub fn reach(run: &Path, count: usize, of: &str, mut look: impl FnMut() -> usize) {
    let mut seen = look();
    while seen < count {
        seen = in_time(run, &format!("there are more than {seen} of {count} {of}"), || {
            Some(look()).filter(|&now| now > seen)
        });
    }
}

/// Waits for an answer as long as a run makes progress. When a run reaches one of its steps depends on what
/// else the machine does. To begin and to be restored, it waits for the disk several times, each time for up
/// to 5 s if other processes write much.
///
/// # Panics
/// If the run's log does not grow for 60 s and no process of the run makes a file; or if there is no answer
/// within 4 minutes, whatever the run does.
pub fn in_time<T>(run: &Path, what: &str, look: impl FnMut() -> Option<T>) -> T {
    let files = |folder: &Path| fs::read_dir(folder).map_or(0, |files| files.count() as u64);
    let log = || fs::metadata(run.join("events.jsonl")).map_or(0, |log| log.len());
    until_or_idle(what, || log() + files(run) + files(&run.join("logs")), look)
}

/// Waits for an answer.
///
/// # Panics
/// If there is none within 60 s.
pub fn until<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    until_or_idle(what, || 0, look)
}

/// Waits for an answer, until `progress` has not changed for 60 s.
fn until_or_idle<T>(what: &str, progress: impl Fn() -> u64, mut look: impl FnMut() -> Option<T>) -> T {
    let (mut start, mut seen) = (Instant::now(), progress());
    let first = start;
    loop {
        let begun = Instant::now();
        if let Some(found) = look() {
            return found;
        }
        let now = progress();
        if now != seen {
            (start, seen) = (begun, now);
        }
        let is_in_vain = start.elapsed() >= HANG || first.elapsed() >= kills::WITHIN;
        assert!(!is_in_vain, "waited in vain until {what}");
        std::thread::sleep(pause(begun));
    }
}

/// The pause after a look that began at this time.
fn pause(begun: Instant) -> Duration {
    LOOK.max(begun.elapsed() * PAUSE)
}

/// The text of a run's log, as far as it is written. Counting in the text takes a fraction of the time of
/// [`lines`], and leaves the cores to the processes that write it.
pub fn log(run: &Path) -> String {
    fs::read_to_string(run.join("events.jsonl")).unwrap_or_default()
}

/// The number of lines in a log with this event.
pub fn count_of(event: &str, log: &str) -> usize {
    log.matches(&format!("\"event\":\"{event}\"")).count()
}

/// The number of lines in a log about pushes.
pub fn count_of_pushes(log: &str) -> usize {
    log.matches("\"sequence\":").count()
}

/// The part of a log since the last of these events.
pub fn since<'a>(events: &[&str], log: &'a str) -> &'a str {
    let last = |event: &&str| log.rfind(&format!("\"event\":\"{event}\""));
    &log[events.iter().filter_map(last).max().unwrap_or(0)..]
}

/// The lines of a run's log, as far as they are written.
pub fn lines(run: &Path) -> Vec<Value> {
    log(run).lines().filter_map(|l| serde_json::from_str::<Value>(l).ok()).collect()
}

/// The applied, late and void pushes in a run's log, as far as they are written.
pub fn events(run: &Path) -> Vec<Value> {
    lines(run).into_iter().filter(|v| v["sequence"].is_u64()).collect()
}

/// A run's summary.
///
/// # Panics
/// If there is none.
pub fn summary(run: &Path) -> Value {
    let bytes = fs::read(run.join("summary.json")).expect("a run that ended has a summary");
    serde_json::from_slice(&bytes).expect("the summary is JSON")
}

/// The bytes of a run's result.
///
/// # Panics
/// If there is none.
pub fn model(run: &Path) -> Vec<u8> {
    fs::read(run.join("model.safetensors")).expect("a complete run has a result")
}
