//! Passes messages between the leader and the agents, until the leader has exited and its results are here.

use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use futures_util::future::select_all;
use rustix::process::Signal;
use windlass_process::ShutdownSignals;

use super::download::Downloads;
use super::login::Login;
use crate::error::{Failure, Outcome, interrupted};
use crate::hosts::channel::Frame;
use crate::hosts::message::{Control, Event, LEADER, Message};

/// The leader saves a checkpoint on the first interrupt, and stops on the second. A third does not wait for it.
const INTERRUPTS_MAX: u32 = 2;
const LOST_HINT: &str = "once the host is back, repeat a comparison, or continue a run with `--resume`";

struct Relay<'a> {
    logins: &'a mut [Login],
    downloads: Downloads<'a>,
    /// For each host that is not lost, the `EndRun` messages that it has yet to answer.
    unanswered: Vec<Option<u32>>,
    leader_status: Option<ExitStatus>,
    failure: Option<Failure>,
}

/// Returns the leader's exit code.
pub(super) async fn run<'a>(
    logins: &'a mut [Login],
    downloads: Downloads<'a>,
    signals: &mut ShutdownSignals,
) -> Outcome<u8> {
    let unanswered = vec![Some(0); logins.len()];
    let (mut relay, mut interrupts) =
        (Relay { logins, downloads, unanswered, leader_status: None, failure: None }, 0);
    while relay.unanswered[0].is_some() && !(relay.leader_status.is_some() && relay.have_all_answered()) {
        tokio::select! {
            (host, frame) = relay.next() => match frame {
                Some(frame) => relay.handle(host, frame)?,
                None => {
                    let failure = relay.logins[host].lost().await;
                    relay.lose(host, failure.with_hint(LOST_HINT));
                }
            },
            () = signals.next() => {
                interrupts += 1;
                if interrupts > INTERRUPTS_MAX || relay.leader_status.is_some() {
                    return Err(interrupted());
                }
                relay.interrupt_leader();
            }
        }
    }
    match (relay.failure, relay.leader_status.and_then(|status| status.code())) {
        (Some(failure), _) => Err(failure),
        (None, Some(code)) => Ok(code as u8),
        (None, None) if interrupts > 0 => Err(interrupted()),
        (None, None) => Err(relay.logins[0].failed("windlass was killed by a signal")),
    }
}

impl Relay<'_> {
    async fn next(&mut self) -> (usize, Option<Frame>) {
        let present = self.logins.iter_mut().enumerate().filter(|(host, _)| self.unanswered[*host].is_some());
        select_all(present.map(|(host, login)| Box::pin(async move { (host, login.receiver.recv().await) })))
            .await
            .0
    }

    fn handle(&mut self, host: usize, (message, payload): Frame) -> Outcome<()> {
        match (host, message) {
            (_, Message::Failed(problem)) => self.lose(host, self.logins[host].failed(&problem)),
            (_, Message::Done) => {
                self.unanswered[host] = self.unanswered[host].map(|count| count.saturating_sub(1));
                if self.have_all_answered() && self.failure.is_none() {
                    self.send_to_leader(Message::Done, payload);
                }
            }
            // A closed terminal does not stop the run.
            (0, Message::Event(LEADER, Event::Stdout)) => {
                let _ = std::io::stdout().write_all(&payload).and_then(|()| std::io::stdout().flush());
            }
            (0, Message::Event(LEADER, Event::Stderr)) => _ = std::io::stderr().write_all(&payload),
            (0, Message::Event(LEADER, Event::Exited { status, .. })) => {
                self.leader_status = Some(ExitStatus::from_raw(status));
                self.end_run();
            }
            (0, Message::EndRun) => self.end_run(),
            (0, Message::ToHost(to, message)) if to < self.logins.len() => {
                self.logins[to].sender.send_with(*message, payload)
            }
            (0, Message::Offer(files)) => {
                self.logins[0]
                    .sender
                    .send(Message::Wanted { paths: self.downloads.choose(files), others: Vec::new() });
            }
            (0, Message::File(entry)) => self.downloads.begin(entry)?,
            (0, Message::Chunk) => self.downloads.add(&payload)?,
            (1.., event @ Message::Event(..)) => self.send_to_leader(event, payload),
            _ => return Err(self.logins[host].unexpected()),
        }
        Ok(())
    }

    fn send_to_leader(&self, message: Message, payload: Vec<u8>) {
        self.logins[0].sender.send_with(Message::ToLeader(Box::new(message)), payload);
    }

    fn interrupt_leader(&self) {
        self.logins[0].sender.send(Message::Control(LEADER, Control::Signal(Signal::INT.as_raw())));
    }

    fn end_run(&mut self) {
        self.logins.iter().for_each(|login| login.sender.send(Message::EndRun));
        self.unanswered.iter_mut().flatten().for_each(|count| *count += 1);
    }

    fn have_all_answered(&self) -> bool {
        self.unanswered.iter().flatten().all(|&count| count == 0)
    }

    /// Ends the command, since its remaining runs would have other conditions.
    fn lose(&mut self, host: usize, failure: Failure) {
        self.unanswered[host] = None;
        if self.failure.is_none() {
            self.failure = Some(failure);
            self.interrupt_leader();
        }
        self.send_to_leader(Message::Lost(host), Vec::new());
    }
}
