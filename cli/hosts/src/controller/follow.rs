//! Shows a job's output and saves its results, until it has ended. A broken connection is replaced by a new one.

use std::io::Write;
use std::time::Duration;

use tokio::time::{sleep, timeout, timeout_at};
use windlass_common::exit::Exit;
use windlass_process::{Failure, Outcome, ShutdownSignals, remark};

use super::download::Downloads;
use super::job::{Job, Mode};
use super::login::Login;
use crate::channel::{Frame, SILENCE_MAX};
use crate::message::{JobEnd, Message};

/// The leader saves a checkpoint on the first interrupt, and stops on the second. A third does not wait for it.
const INTERRUPTS_MAX: u32 = 2;
/// After an outage, TCP may wait as long again before it retransmits. A new connection does not.
const RECONNECT_AFTER: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the first agent may take to exit once its job has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const LOST_HINT: &str = "once the host is back, repeat a comparison, or continue a run with `--resume`";
pub(super) const DETACHED_HINT: &str = "repeat the command to attach again, or add `--stop` to stop the job";

/// Attaches to the job without its first `skipped` records, unless the first host has no such job.
pub(super) async fn attach(job: &Job, first: &mut Login, skipped: u64) -> Outcome<bool> {
    Ok(matches!(first.ask(Message::Attach { job: job.id.clone(), skipped }).await?, Message::Found(true)))
}

struct Follower<'a> {
    job: &'a Job,
    first: Login,
    downloads: Downloads<'a>,
    /// The number of the job's records that have been handled.
    records: u64,
}

/// Follows the job to which `first` is attached, and returns the leader's exit code.
pub(super) async fn run<'a>(
    job: &'a Job,
    first: Login,
    downloads: Downloads<'a>,
    signals: &mut ShutdownSignals,
) -> Outcome<u8> {
    let (mut follower, mut interrupts) = (Follower { job, first, downloads, records: 0 }, 0);
    let left = || match job.mode {
        Mode::Detached => {
            Failure::new(Exit::Interrupted, "interrupted, but the job continues").with_hint(DETACHED_HINT)
        }
        Mode::Attached | Mode::Stop => Failure::interrupted(),
    };
    if job.mode == Mode::Stop {
        interrupts += 1;
        follower.first.sender.send(Message::Interrupt);
    }
    let end = loop {
        let frame = tokio::select! {
            biased;
            () = signals.next() => {
                interrupts += 1;
                if interrupts > INTERRUPTS_MAX || job.mode == Mode::Detached {
                    return Err(left());
                }
                follower.first.sender.send(Message::Interrupt);
                continue;
            }
            frame = follower.first.receiver.recv() => frame,
            () = follower.first.sender.silence(RECONNECT_AFTER) => None,
        };
        match frame {
            Some((Message::Ended(end), _)) => break end,
            Some(frame) => follower.handle(frame)?,
            None => tokio::select! {
                result = follower.reconnect() => result?,
                () = signals.next() => return Err(left()),
            },
        }
    };
    follower.first.sender.send(Message::Done);
    let _ = timeout(EXIT_TIMEOUT, follower.first.receiver.recv()).await;
    let failed =
        |host: usize, problem| Failure::new(Exit::System, format!("{}: {problem}", job.hosts[host].name));
    match end {
        JobEnd::Exited(Some(code))
            if job.mode == Mode::Stop && code == i32::from(Exit::Interrupted.code()) =>
        {
            remark("the job has stopped");
            Ok(0)
        }
        JobEnd::Exited(Some(code)) => Ok(code as u8),
        JobEnd::Exited(None) if interrupts > 0 => Err(Failure::interrupted()),
        JobEnd::Exited(None) => Err(failed(0, "windlass was killed by a signal".into())),
        JobEnd::Failed(host, problem) => Err(failed(host, problem)),
        JobEnd::Lost(host) => Err(lost(job, host)),
    }
}

fn lost(job: &Job, host: usize) -> Failure {
    Failure::new(Exit::Network, format!("lost the connection to {}", job.hosts[host].name))
        .with_hint(LOST_HINT)
}

impl Follower<'_> {
    fn handle(&mut self, (message, payload): Frame) -> Outcome<()> {
        self.records += u64::from(matches!(message, Message::Stdout | Message::Stderr | Message::Done));
        match message {
            // A closed terminal does not stop the run.
            Message::Stdout => {
                _ = std::io::stdout().write_all(&payload).and_then(|()| std::io::stdout().flush())
            }
            Message::Stderr => _ = std::io::stderr().write_all(&payload),
            Message::Offer(files) => self.first.sender.send(Message::Wanted(self.downloads.choose(files))),
            Message::File(entry) => self.downloads.begin(entry)?,
            Message::Chunk => self.downloads.add(&payload)?,
            Message::Done => self.first.sender.send(Message::Done),
            Message::Failed(problem) => return Err(self.first.failed(&problem)),
            _ => return Err(self.first.unexpected()),
        }
        Ok(())
    }

    /// The old connection stays open until the new one is attached, because its end would stop the job.
    async fn reconnect(&mut self) -> Outcome<()> {
        let (job, deadline, mut details) =
            (self.job, self.first.sender.last_heard() + SILENCE_MAX, Vec::new());
        job.remark(&format!("{} does not answer, so this command connects again", job.hosts[0].name));
        let attempt = async || {
            let mut login = Login::open(job, &job.hosts[0]).await?;
            login.enter(job, &job.hosts[0]).await?;
            Outcome::Ok(attach(job, &mut login, self.records).await?.then_some(login))
        };
        let attempts = async {
            loop {
                match attempt().await {
                    Ok(login) => return login,
                    Err(failure) => details = [vec![failure.message()], failure.details].concat(),
                }
                sleep(RETRY_INTERVAL).await;
            }
        };
        match timeout_at(deadline, attempts).await {
            Ok(Some(login)) => self.first = login,
            Err(_) if job.mode != Mode::Attached => {
                return Err(lost(job, 0).with_details(details).with_hint(DETACHED_HINT));
            }
            Ok(None) | Err(_) => return Err(lost(job, 0).with_details(details)),
        }
        Ok(())
    }
}
