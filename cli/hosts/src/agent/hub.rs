//! Runs a job on its first host: starts the leader, and passes messages between it and the other hosts.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::sync::Arc;

use futures_util::future::join_all;
use rustix::process::Signal;
use tokio::io::AsyncRead;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome, ShutdownSignals};
use windlass_transport::Identity;

use super::Agent;
use super::attachment::{self, Action, Attachment};
use super::exchange::{Exchange, Member};
use super::journal::Journal;
use super::process::{DRAIN_TIMEOUT, GRACE_PERIOD};
use crate::channel::{self, Frame, Receiver, Sender, read_some};
use crate::left_out;
use crate::link::{self, CLOSE_TIMEOUT};
use crate::local_process::{LocalProcess, SignalScope};
use crate::message::{AGENT_VARIABLE, Command, FIRST_PORT, JobEnd, JobSpec, Message, PORTS};

/// A reason to stop the leader.
enum Stop {
    /// The user has pressed Ctrl-C, and can do so again.
    Interrupted,
    /// Nobody is waiting for the job.
    Abandoned,
    /// The remaining runs would have other conditions.
    Failed(JobEnd),
}

type Stops = mpsc::UnboundedSender<Stop>;

fn fail(stops: &Stops, failure: &Failure) {
    let _ = stops.send(Stop::Failed(JobEnd::Failed(0, failure.to_string())));
}

/// Waits for the other hosts, and runs the job to its end.
pub(super) async fn run(
    mut agent: Agent,
    job: JobSpec,
    identity: &Identity,
    mut controller: Attachment,
    mut signals: ShutdownSignals,
) -> Outcome<()> {
    // The servers take the ports from the other end. A single host needs none.
    let ports = (FIRST_PORT..FIRST_PORT + PORTS).rev();
    let listening = (job.hosts.len() > 1).then(|| link::bind(identity, ports)).transpose()?;
    let mut links = Vec::new();
    if let Some((port, endpoint)) = &listening {
        controller.sender.send(Message::Listening { port: *port });
        tokio::select! {
            all = link::accept(endpoint, job.hosts.len()) => links = all,
            _ = controller.receiver.recv() => {}
            () = signals.next() => {}
        }
    }
    let mut result = Ok(());
    if links.len() + 1 == job.hosts.len() {
        result = run_linked(&mut agent, job, links, controller, signals).await;
    }
    if let Some((_, endpoint)) = listening {
        endpoint.shutdown(CLOSE_TIMEOUT).await;
    }
    result
}

async fn run_linked(
    agent: &mut Agent,
    job: JobSpec,
    links: Vec<(Sender, Receiver)>,
    controller: Attachment,
    signals: ShutdownSignals,
) -> Outcome<()> {
    let (journal, is_detached) = (Arc::new(Journal::create(&job.id, agent.version)?), job.is_detached);
    let (listener, (stops, reasons)) = (journal.listen(agent.scratch.path())?, mpsc::unbounded_channel());
    let (served, of_controller) = (Arc::clone(&journal), stops.clone());
    let on_action = move |action| match action {
        Action::Interrupt => _ = of_controller.send(Stop::Interrupted),
        Action::Leave if is_detached => {}
        Action::Leave => _ = of_controller.send(Stop::Abandoned),
    };
    tokio::spawn(async move { attachment::serve(&served, controller, listener, on_action).await });
    let end = lead(agent, job, links, &journal, (stops, reasons), signals).await;
    agent.claim = None;
    journal.end(end.unwrap_or_else(|failure| JobEnd::Failed(0, failure.to_string())));
    journal.close(is_detached).await;
    Ok(())
}

async fn lead(
    agent: &mut Agent,
    job: JobSpec,
    links: Vec<(Sender, Receiver)>,
    journal: &Arc<Journal>,
    (stops, reasons): (Stops, mpsc::UnboundedReceiver<Stop>),
    signals: ShutdownSignals,
) -> Outcome<JobEnd> {
    agent.workspace.begin_job(job.taken);
    let (mut process, (leader, mut requests)) =
        start_leader(&job.arguments, &agent.environment).or_fail(Exit::System, "could not start windlass")?;
    let (stdout, stderr) = (process.child.stdout.take(), process.child.stderr.take());
    let output = [
        tokio::spawn(record(stdout, || Message::Stdout, Arc::clone(journal), stops.clone())),
        tokio::spawn(record(stderr, || Message::Stderr, Arc::clone(journal), stops.clone())),
    ];
    let supervisor = tokio::spawn(supervise(process, reasons, signals));
    let (mut members, mut listeners) = (Vec::new(), Vec::new());
    for (index, (sender, receiver)) in (1..).zip(links) {
        let (queue, replies) = channel::queue();
        listeners.push(tokio::spawn(listen(index, receiver, queue, leader.clone(), stops.clone())));
        members.push(Member::new(job.hosts[index].clone(), sender, replies));
    }
    let exchange = Exchange::new(&mut agent.workspace.outputs, job.hosts[0].info.is_copy, members);
    let mut hub = Hub { exchange, leader, journal };

    if job.has_script {
        hub.exchange.share_with_all().await.unwrap_or_else(|failure| fail(&stops, &failure));
    }
    let own_name = job.hosts[0].name.clone();
    hub.leader.send(Message::Hosts { hosts: job.hosts, environment: job.environment });
    while let Some(request) = requests.recv().await {
        hub.handle(request).await.unwrap_or_else(|failure| fail(&stops, &failure));
    }

    let end = supervisor.await.or_exit(Exit::System)?;
    let _ = timeout(DRAIN_TIMEOUT, join_all(output)).await;
    let offered = hub.end_run().await.and(hub.report_left_out(&own_name).await);
    let lost = hub.exchange.members.iter().position(Member::is_lost);
    // An agent ends its channel once its processes have stopped.
    hub.exchange.members.iter().for_each(|member| member.sender.close());
    let mut ends = join_all(listeners).await;
    match (end, lost) {
        (JobEnd::Exited(Some(0)), Some(member)) => ends.swap_remove(member).or_exit(Exit::System),
        (end, _) => offered.map(|()| end),
    }
}

struct Hub<'a> {
    exchange: Exchange<'a>,
    leader: Sender,
    journal: &'a Journal,
}

impl Hub<'_> {
    async fn handle(&mut self, (request, payload): Frame) -> Outcome<()> {
        match request {
            Message::Produces(directory) => self.exchange.outputs.add_result(directory),
            Message::ToHost(host, message) => {
                if let Message::Start(_, Command { is_restart: true, .. }) = *message {
                    self.gather().await?;
                    self.exchange.share(host - 1).await?;
                }
                self.exchange.members[host - 1].sender.send_with(*message, payload);
            }
            Message::EndRun => {
                self.end_run().await?;
                // Copying must not slow down the next run.
                self.journal.delivered().await;
                if !self.exchange.members.iter().any(Member::is_lost) {
                    self.leader.send(Message::Done);
                }
            }
            _ => return Err(Failure::new(Exit::Run, "received an unexpected message")),
        }
        Ok(())
    }

    async fn gather(&mut self) -> Outcome<()> {
        let notes = self.exchange.gather().await?;
        notes.into_iter().try_for_each(|note| self.remark(note))
    }

    async fn report_left_out(&mut self, own_name: &str) -> Outcome<()> {
        let list = left_out::describe(&self.exchange.left_out(own_name).await);
        list.into_iter().try_for_each(|list| self.remark(format!("note: not copied from the hosts: {list}")))
    }

    fn remark(&self, note: String) -> Outcome<()> {
        self.journal.append(&(Message::Stderr, (note + "\n").into()))
    }

    /// Offers the results of all hosts. Those of this one are offered even if the others cannot be saved.
    async fn end_run(&mut self) -> Outcome<()> {
        self.exchange.members.iter().for_each(|member| member.sender.send(Message::EndRun));
        let gathered = self.gather().await;
        self.journal.append(&(Message::Offer(self.exchange.take_results()), Vec::new())).and(gathered)
    }
}

fn start_leader(
    arguments: &[OsString],
    environment: &BTreeMap<String, OsString>,
) -> io::Result<(LocalProcess, (Sender, Receiver))> {
    let (own, other) = UnixStream::pair()?;
    let mut command = tokio::process::Command::new(std::env::current_exe()?);
    command
        .args(arguments)
        .envs(environment)
        .env(AGENT_VARIABLE, std::process::id().to_string())
        .stdin(OwnedFd::from(other.into_std()?))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let (process, (reader, writer)) =
        (LocalProcess::spawn(&mut command, SignalScope::Process)?, own.into_split());
    Ok((process, channel::open(reader, writer)))
}

async fn record(
    mut stream: Option<impl AsyncRead + Unpin>,
    kind: fn() -> Message,
    journal: Arc<Journal>,
    stops: Stops,
) {
    while stream.is_some() {
        journal
            .append(&(kind(), read_some(&mut stream).await))
            .unwrap_or_else(|failure| fail(&stops, &failure));
    }
}

/// Waits for the leader to exit. It saves a checkpoint on its first interrupt, and stops at once on the second.
async fn supervise(
    mut leader: LocalProcess,
    mut reasons: mpsc::UnboundedReceiver<Stop>,
    mut signals: ShutdownSignals,
) -> JobEnd {
    let (mut failure, mut is_stopping, mut deadline) = (None, false, None);
    loop {
        let reason = tokio::select! {
            status = leader.wait() => {
                return failure.unwrap_or(JobEnd::Exited(status.ok().and_then(|status| status.code())));
            }
            Some(reason) = reasons.recv() => reason,
            () = signals.next() => Stop::Abandoned,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                leader.signal(Signal::KILL);
                deadline = None;
                continue;
            }
        };
        if !std::mem::replace(&mut is_stopping, true) || matches!(reason, Stop::Interrupted) {
            leader.signal(Signal::INT);
        }
        match reason {
            Stop::Interrupted => {}
            Stop::Abandoned => deadline = deadline.or(Some(Instant::now() + GRACE_PERIOD)),
            Stop::Failed(end) => failure = failure.or(Some(end)),
        }
    }
}

/// Passes the events of another host to the leader, and its replies to `queue`. Returns how its channel has ended.
async fn listen(
    host: usize,
    mut receiver: Receiver,
    queue: mpsc::Sender<Frame>,
    leader: Sender,
    stops: Stops,
) -> JobEnd {
    let end = loop {
        match receiver.recv().await {
            Some((event @ Message::Event(..), payload)) => leader.send_with(event, payload),
            Some((Message::Failed(problem), _)) => break JobEnd::Failed(host, problem),
            Some(reply) => _ = queue.send(reply).await,
            None => break JobEnd::Lost(host),
        }
    };
    let _ = stops.send(Stop::Failed(end.clone()));
    leader.send(Message::Lost(host));
    end
}
