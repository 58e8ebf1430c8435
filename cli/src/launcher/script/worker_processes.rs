//! Runs the processes of a worker with `--nproc-per-worker`, which the launcher then treats as one.
//!
//! They stay in the Unix process group of this process. The launcher, the script's watchdog and schedulers all send
//! SIGTERM to each of them, so this process does not forward it: a second one would end a script at once.

use std::io;
use std::net::Ipv4Addr;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::ExitStatus;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rustix::process::{Signal, getpid, kill_process_group};
use tokio::net::TcpSocket;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome, remark};

use crate::args::WorkerProcessesFlags;
use crate::launcher::children::describe_exit;

/// How long the others may run after a process has exited with an error. The cause may be one that is still printing
/// its traceback, or one whose death has not been reported yet.
const ERROR_GRACE: Duration = Duration::from_millis(500);
/// How long the processes may outlive the launcher. The watchdog of a script that has connected allows the same.
const ORPHAN_GRACE: Duration = Duration::from_secs(4);

/// Runs the processes until all have succeeded. If one fails, this process exits in the same way.
///
/// # Errors
/// If they cannot be started.
pub(crate) async fn run(flags: WorkerProcessesFlags) -> Outcome<()> {
    let (port, _reservation) =
        reserve_port().or_fail(Exit::System, "could not find a free port for MASTER_PORT")?;
    let mut children =
        (0..flags.count).map(|index| start(&flags, index, port)).collect::<Outcome<Vec<_>>>()?;
    // An earlier SIGTERM would miss some of the processes, so it ends the whole worker.
    let _ignored = signal(SignalKind::terminate()).or_fail(Exit::System, "could not listen for SIGTERM")?;
    let mut is_orphaned = watch_launcher();
    let abandoned = async {
        let _ = is_orphaned.changed().await;
        sleep(ORPHAN_GRACE).await;
    };
    let failure = tokio::select! {
        failure = wait_for_failure(&mut children) => failure,
        () = abandoned => None,
    };
    if *is_orphaned.borrow() {
        let _ = kill_process_group(getpid(), Signal::KILL);
    }
    for child in &mut children {
        let _ = child.start_kill();
    }
    // Their successors need the memory of their GPUs.
    for child in &mut children {
        let _ = child.wait().await;
    }
    match failure {
        Some(status) => exit_with(status),
        None => Ok(()),
    }
}

/// Finds a free port. On Linux, the socket keeps the system from assigning it again, while PyTorch can still listen
/// on it, because both set `SO_REUSEADDR` and this one never listens.
fn reserve_port() -> io::Result<(u16, Option<TcpSocket>)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
    Ok((socket.local_addr()?.port(), cfg!(target_os = "linux").then_some(socket)))
}

/// Starts a process with the variables of `torchrun --standalone`. The launcher has set those that describe the run.
fn start(flags: &WorkerProcessesFlags, index: u32, port: u16) -> Outcome<Child> {
    let (program, arguments) = flags.command.split_first().expect("a command is required");
    let sizes = ["WORLD_SIZE", "LOCAL_WORLD_SIZE", "ROLE_WORLD_SIZE", "WINDLASS_NPROC_PER_WORKER"];
    Command::new(program)
        .args(arguments)
        .envs(["RANK", "LOCAL_RANK", "ROLE_RANK"].map(|name| (name, index.to_string())))
        .envs(sizes.map(|name| (name, flags.count.to_string())))
        .envs([("GROUP_RANK", "0"), ("GROUP_WORLD_SIZE", "1"), ("ROLE_NAME", "default")])
        .env("MASTER_ADDR", "127.0.0.1")
        .env("MASTER_PORT", port.to_string())
        // Process 0 hosts the store, even if torchrun has started the launcher.
        .env_remove("TORCHELASTIC_USE_AGENT_STORE")
        .kill_on_drop(true)
        .spawn()
        .or_fail(Exit::System, format!("could not start {}", program.display()))
}

/// Becomes true when standard input closes, which happens however the launcher ends.
fn watch_launcher() -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        sender.send_replace(true);
    });
    receiver
}

/// Returns the status of the first process that is killed, or else of the first that exits with an error.
async fn wait_for_failure(children: &mut [Child]) -> Option<ExitStatus> {
    let exits = children.iter_mut().enumerate().map(|(index, child)| async move {
        let status = child.wait().await.expect("nothing else reaps the process");
        if !status.success() {
            remark(&format!("process {index} of this worker {}", describe_exit(status)));
        }
        status
    });
    let mut failures =
        FuturesUnordered::from_iter(exits).filter(|status| std::future::ready(!status.success()));
    let first = failures.next().await?;
    let (mut latest, deadline) = (first, Instant::now() + ERROR_GRACE);
    // Shells report signals as codes from 128.
    while matches!(latest.code(), Some(..128)) {
        match timeout_at(deadline, failures.next()).await {
            Ok(Some(status)) => latest = status,
            _ => return Some(first),
        }
    }
    Some(latest)
}

fn exit_with(status: ExitStatus) -> ! {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    if let Some(number) = status.signal() {
        // This process handles SIGTERM and SIGSEGV, among others. Becoming a shell resets that without unsafe code.
        let script = format!("ulimit -c 0; kill -{number} $$; exit {code}");
        let _ = std::process::Command::new("/bin/sh").args(["-c", &script]).exec();
    }
    std::process::exit(code)
}
