//! Logs and counts the events of a simulated run.

use std::collections::BTreeMap;
use std::fmt;

use windlass_common::wire::{Body, Report, ShardCommand};
use windlass_ps_core::{coordinator, shard};

use super::network::ProcessId;
use crate::cluster::links::Message;

/// The maximum length of a message's description in the log, in characters.
const DESCRIPTION_CHARS_MAX: usize = 160;

/// The number of times that each kind of event occurred, keyed by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventCounts(BTreeMap<&'static str, u64>);

impl EventCounts {
    pub(crate) fn add(&mut self, name: &'static str, count: u64) {
        if count > 0 {
            *self.0.entry(name).or_default() += count;
        }
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(name, count)| self.add(name, *count));
    }

    /// Returns the number of times that the named event occurred.
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }
}

impl fmt::Display for EventCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> = self.0.iter().map(|(name, count)| format!("{name} {count}")).collect();
        f.write_str(&parts.join(", "))
    }
}

/// The text log of a run, which stays empty if logging is disabled.
#[derive(Clone, Debug, Default)]
pub(super) struct Log {
    is_enabled: bool,
    pub(super) lines: Vec<String>,
}

impl Log {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, lines: Vec::new() }
    }

    pub(super) fn note(&mut self, now: u64, line: impl FnOnce() -> String) {
        if self.is_enabled {
            self.lines.push(format!("{:>12.6} {}", now as f64 / 1e6, line()));
        }
    }

    pub(super) fn message(&mut self, now: u64, (from, to): (ProcessId, ProcessId), message: &Message) {
        self.note(now, || format!("{from} -> {to} {}", describe_message(message)));
    }
}

/// Returns a short description of a message.
pub(super) fn describe_message(message: &Message) -> String {
    let text = match message {
        Message::Shard(shard::Event::Request(request)) => {
            let push = request.push.as_ref().map_or(String::new(), |(p, _)| {
                format!("push {} step {} base {} client {} ", p.sequence, p.step, p.base_version, p.client.0)
            });
            let pull = request.pull.as_ref().map_or(String::new(), |p| format!("pull step {}", p.step));
            format!("{push}{pull} (incarnation {})", request.incarnation)
        }
        Message::Shard(shard::Event::Command(command)) => describe_command(command),
        Message::Shard(event) => format!("{event:?}"),
        Message::Coordinator(coordinator::Event::Report { shard, report }) => match report {
            Report::Records(records) => format!("{shard}: {} records", records.len()),
            other => format!("{shard}: {other:?}"),
        },
        Message::Coordinator(event) => format!("{event:?}"),
        Message::Control(Body::Welcome(welcome), incarnation, lineage) => {
            format!("welcome, next {:?}, incarnation {incarnation}, lineage {lineage}", welcome.next)
        }
        Message::Control(Body::Command { shard, command }, ..) => {
            format!("{shard}: {}", describe_command(command))
        }
        Message::Control(body, ..) => format!("{body:?}"),
        Message::Reply(shard::Reply::Parameters { step, snapshot, clients, .. }) => {
            format!("values step {step} version {} clients {clients:?}", snapshot.version)
        }
        Message::Reply(reply) => format!("{reply:?}"),
        Message::Replicate(entry) => {
            format!("lineage {} number {}: {:?}", entry.lineage, entry.number, entry.log_entry)
        }
        Message::ReplicationAck(number) => format!("confirmed {number}"),
    };
    text.chars().take(DESCRIPTION_CHARS_MAX).collect()
}

fn describe_command(command: &ShardCommand) -> String {
    match command {
        ShardCommand::Membership { membership, members, .. } => {
            let members: Vec<String> =
                members.iter().map(|m| format!("w{}.{}", m.worker.0, m.incarnation)).collect();
            format!("membership {membership}: {}", members.join(" "))
        }
        other => format!("{other:?}"),
    }
}
