//! Adds up the chunks that the workers of one node send to a shard on another node, so that one sum crosses the network.
//!
//! This is the arrangement of BytePS (Jiang et al., OSDI 2020). Workers send chunk 0 of a call directly to its shard. Its
//! result shows that their calls match and names the members that take part, so [`NodeSums`] is told whom to wait for.
//!
//! Nothing is retried or retained here. After any fault or a long wait, the call is *declined*, and the workers send the
//! rest of it directly. The shard then does the same additions in the same order, and recognizes what it already has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use windlass_common::blob::Blob;
use windlass_common::ids::{Incarnation, WorkerId};
use windlass_common::plan::Codecs;
use windlass_common::wire::{CallId, Chunk, ChunkResult, NodeSum, Reject, WINDOW_MAX};

use super::sum;
use crate::shard::Reply;
use crate::{SessionId, Time};

/// How long a chunk waits for the node's other workers. After that, the shard must know who is missing, because it
/// enforces timeouts and reports stalls.
const COLLECT_TIMEOUT_S: u64 = 2;

/// One worker's chunk.
#[derive(Clone, Debug)]
pub struct WorkerChunk {
    /// Where the result goes.
    pub session: SessionId,
    /// The sender.
    pub worker: WorkerId,
    /// Its incarnation, which the shard checks.
    pub incarnation: Incarnation,
    /// All workers of the node that send this chunk, in order of rank.
    pub members: Vec<WorkerId>,
    /// The description of the payload.
    pub chunk: Chunk,
    /// The elements and the note, with the length that the chunk announces.
    pub payload: Blob,
}

/// What can happen to [`NodeSums`].
#[derive(Clone, Debug)]
pub enum Event {
    /// A worker has sent a chunk.
    WorkerChunk(Box<WorkerChunk>),
    /// The shard has sent a result, with its payload.
    Result(Box<ChunkResult>, Vec<Blob>),
    /// The shard has rejected a sum, or the stream to it has broken.
    ShardFailed,
    /// Time has passed.
    Tick,
}

/// What the shell must do.
#[derive(Debug)]
pub enum Effect {
    /// Send this sum and the pieces of its payload to the shard.
    Forward(NodeSum, Vec<Blob>),
    /// Send this reply to a worker.
    Reply(SessionId, Reply),
}

/// The sums of one group of workers for one shard.
#[derive(Debug, Default)]
pub struct NodeSums {
    /// The latest call that a worker has begun.
    call: CallId,
    is_declined: bool,
    /// The chunks that wait for workers, by index, with the time of their first summand.
    collecting: BTreeMap<u32, (Time, BTreeMap<WorkerId, WorkerChunk>)>,
    /// The chunks that wait for their results, with the streams that these go to.
    forwarded: BTreeMap<u32, Vec<SessionId>>,
}

impl NodeSums {
    /// Handles one event.
    pub fn handle(&mut self, now: Time, event: Event, out: &mut Vec<Effect>) {
        let is_late = |(since, _): &(Time, _)| now.seconds_since(*since) >= COLLECT_TIMEOUT_S;
        match event {
            Event::WorkerChunk(summand) => self.collect(now, *summand, out),
            Event::Result(result, payload) if result.call == self.call => {
                let reply = || Reply::ChunkResult { result: result.clone(), payload: payload.clone() };
                let sessions = self.forwarded.remove(&result.index).unwrap_or_default();
                out.extend(sessions.into_iter().map(|session| Effect::Reply(session, reply())));
            }
            Event::ShardFailed => self.decline(out),
            Event::Tick if self.collecting.values().any(is_late) => self.decline(out),
            Event::Result(..) | Event::Tick => {}
        }
    }

    fn collect(&mut self, now: Time, summand: WorkerChunk, out: &mut Vec<Effect>) {
        let (call, index, members) = (summand.chunk.call.id, summand.chunk.index, summand.members.clone());
        if call > self.call {
            self.decline(out);
            (self.call, self.is_declined) = (call, false);
        }
        if call < self.call || self.is_declined {
            return out.push(decline_reply(summand.session, call));
        }
        let (_, summands) = self.collecting.entry(index).or_insert_with(|| (now, BTreeMap::new()));
        summands.insert(summand.worker, summand);
        if summands.keys().eq(&members) {
            let summands = Vec::from_iter(std::mem::take(summands).into_values());
            self.collecting.remove(&index);
            self.forwarded.entry(index).or_default().extend(summands.iter().map(|own| own.session));
            match sum_chunks(summands) {
                Some(forward) => out.push(forward),
                None => self.decline(out),
            }
        }
        if self.collecting.len() + self.forwarded.len() > WINDOW_MAX as usize {
            self.decline(out);
        }
    }

    fn decline(&mut self, out: &mut Vec<Effect>) {
        let mut sessions = BTreeSet::from_iter(std::mem::take(&mut self.forwarded).into_values().flatten());
        for (_, summands) in std::mem::take(&mut self.collecting).into_values() {
            sessions.extend(summands.values().map(|own| own.session));
        }
        out.extend(sessions.into_iter().map(|session| decline_reply(session, self.call)));
        self.is_declined = true;
    }
}

fn decline_reply(session: SessionId, call: CallId) -> Effect {
    let reason = Reject::InvalidCall { reason: "the node's server cannot add up this call".into() };
    Effect::Reply(session, Reply::CallFailed { call, reason })
}

/// Returns `None` if the chunks do not match.
fn sum_chunks(summands: Vec<WorkerChunk>) -> Option<Effect> {
    let (len, _) = sum::size_and_weight(&summands.first()?.chunk);
    let (mut chunks, mut terms, mut notes) = (Vec::new(), Vec::new(), Vec::new());
    for WorkerChunk { worker, incarnation, chunk, payload, .. } in summands {
        let (_, weight) = sum::size_and_weight(&chunk);
        terms.extend((weight > 0.0).then(|| (Arc::clone(payload.words()), weight as f32)));
        notes.extend_from_slice(&payload[payload.len() - chunk.note_bytes()..]);
        chunks.push((worker, incarnation, chunk));
    }
    let header = NodeSum { chunks };
    header.check(Codecs::default()).ok()?;
    let sum = sum::add(terms, len, None).map(|sum| Blob::from_words(sum, 4 * len));
    Some(Effect::Forward(header, vec![sum.unwrap_or_default(), notes[..].into()]))
}
