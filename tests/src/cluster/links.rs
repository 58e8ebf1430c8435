//! In-memory links that deliver messages in FIFO order. A seed decides which link delivers next.

use std::collections::{BTreeMap, VecDeque};

use windlass_common::ids::{Incarnation, Lineage, ServerId, ShardId, WorkerId};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::Body;
use windlass_ps_core::{coordinator, shard};

use super::push_contents::PushContents;
use crate::sim::ReplicationMessage;

/// A sender or receiver of messages in the in-memory cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Node {
    /// The coordinator.
    Coordinator,
    /// A server process, as opposed to its shards. Its only action is to join the run.
    Server(ServerId),
    /// A shard.
    Shard(ShardId),
    /// A worker and its process number, which increases with each restart or reconnection.
    Worker(WorkerId, u32),
}

/// One direction of one connection. A restarted worker gets new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    /// The sender.
    pub from: Node,
    /// The receiver.
    pub to: Node,
}

/// A message in transit between two parts of the simulated cluster.
#[derive(Debug)]
pub(crate) enum Message {
    /// An event for the coordinator.
    Coordinator(coordinator::Event),
    /// An event for a shard.
    Shard(shard::Event<PushContents>),
    /// A control message from the coordinator, with the incarnation issued to the receiving worker and the
    /// coordinator's lineage.
    Control(Body, Incarnation, Lineage),
    /// A reply from a shard to a worker.
    Reply(shard::Reply),
    /// An entry of the replication log, from a primary to its standby.
    Replicate(Box<ReplicationMessage>),
    /// The standby has applied every entry up to this number.
    ReplicationAck(u64),
}

/// The relative speeds of the links, modeled as each link's probability of delivering next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkSpeeds {
    /// All links with a pending message are equally likely to deliver next.
    Uniform,
    /// Some links are up to 64 times as likely to deliver as others. The weights are fixed for the whole run.
    Skewed,
}

/// One link's in-flight messages and its chance of delivering next.
#[derive(Debug)]
struct LinkQueue {
    /// The link's relative probability of delivering next.
    weight: u64,
    messages: VecDeque<Message>,
}

/// All links and their in-flight messages.
#[derive(Debug)]
pub(super) struct Links {
    /// Whether all links are equally likely to deliver next.
    speeds: LinkSpeeds,
    rng: Rng,
    queues: BTreeMap<Link, LinkQueue>,
}

impl Links {
    pub(super) fn new(seed: u64, speeds: LinkSpeeds) -> Self {
        Self { speeds, rng: Rng::new(seed, RngPurpose::Delivery), queues: BTreeMap::new() }
    }

    pub(super) fn send(&mut self, link: Link, message: Message) {
        let (rng, pace) = (&mut self.rng, self.speeds);
        let mut weight = || match pace {
            LinkSpeeds::Uniform => 1,
            LinkSpeeds::Skewed => 1 << (2 * rng.below(4)),
        };
        let queue = self
            .queues
            .entry(link)
            .or_insert_with(|| LinkQueue { weight: weight(), messages: VecDeque::new() });
        queue.messages.push_back(message);
    }

    /// Removes and returns the next message of a link that is chosen at random from the seed.
    pub(super) fn deliver(&mut self) -> Option<(Link, Message)> {
        let waiting = || self.queues.iter().filter(|(_, q)| !q.messages.is_empty());
        let total: u64 = waiting().map(|(_, q)| q.weight).sum();
        if total == 0 {
            return None;
        }
        let mut at = self.rng.below(total);
        let (&link, _) = waiting().find(|(_, q)| match at.checked_sub(q.weight) {
            Some(rest) => {
                at = rest;
                false
            }
            None => true,
        })?;
        let message = self.queues.get_mut(&link)?.messages.pop_front()?;
        Some((link, message))
    }

    /// Disconnects a process that has died, and drops the messages in flight to it. On each outgoing link,
    /// the seed decides how many of the messages that it already sent still arrive.
    pub(super) fn disconnect(&mut self, node: Node) {
        self.queues.retain(|link, _| link.to != node);
        for queue in self.queues.iter_mut().filter(|(link, _)| link.from == node).map(|(_, q)| q) {
            let surviving = self.rng.below(queue.messages.len() as u64 + 1);
            queue.messages.truncate(surviving as usize);
        }
    }

    /// Returns the links on which `node` is the sender.
    pub(super) fn outgoing(&self, node: Node) -> Vec<Link> {
        self.queues.keys().filter(|link| link.from == node).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::Step;
    use windlass_common::wire::{Report, ShardCommand};
    use windlass_ps_core::shard::Event;

    use super::*;

    fn link(shard: u32) -> Link {
        Link { from: Node::Coordinator, to: Node::Shard(ShardId(shard)) }
    }

    fn numbered_message(step: u64) -> Message {
        Message::Shard(Event::Command(ShardCommand::Close { step: Step(step), cohort: Vec::new() }))
    }

    fn delivery_order(seed: u64, pace: LinkSpeeds) -> Vec<(Link, u64)> {
        let mut links = Links::new(seed, pace);
        for step in 0..20 {
            (0..3).for_each(|shard| links.send(link(shard), numbered_message(step)));
        }
        let step = |message| match message {
            Message::Shard(Event::Command(ShardCommand::Close { step, .. })) => step.0,
            other => panic!("{other:?}"),
        };
        std::iter::from_fn(|| links.deliver()).map(|(link, message)| (link, step(message))).collect()
    }

    #[test]
    fn links_are_fifo_and_interleaved_by_seed() {
        for pace in [LinkSpeeds::Uniform, LinkSpeeds::Skewed] {
            let command = delivery_order(1, pace);
            assert_eq!(command, delivery_order(1, pace), "the same seed must give the same order");
            assert_ne!(command, delivery_order(2, pace), "a different seed must give a different order");
            for shard in 0..3 {
                let steps: Vec<u64> =
                    command.iter().filter(|(l, _)| *l == link(shard)).map(|(_, s)| *s).collect();
                assert_eq!(steps, (0..20).collect::<Vec<_>>());
            }
            assert!(command.chunks(3).any(|c| c.iter().any(|(l, _)| *l == c[0].0 && *l != c[1].0)));
        }
    }

    #[test]
    fn prefix_of_dead_process_messages_is_delivered() {
        let (dead, shard) = (Node::Worker(WorkerId(0), 0), Node::Shard(ShardId(0)));
        let mut surviving = Vec::new();
        for seed in 0..50 {
            let mut links = Links::new(seed, LinkSpeeds::Uniform);
            for step in 0..3 {
                links.send(Link { from: dead, to: shard }, numbered_message(step));
                let report = Message::Coordinator(coordinator::Event::Report {
                    shard: ShardId(0),
                    report: Report::Records(Vec::new()),
                });
                links.send(Link { from: shard, to: dead }, report);
            }
            links.disconnect(dead);
            let left: Vec<_> = std::iter::from_fn(|| links.deliver()).collect();
            assert!(left.iter().all(|(link, _)| link.from == dead));
            surviving.push(left.len());
        }
        assert!((0..=3).all(|n| surviving.contains(&n)), "{surviving:?}");
    }
}
