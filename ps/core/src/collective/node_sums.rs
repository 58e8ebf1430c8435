//! Sums the chunks that the workers of one node send to a shard on another node, so that only one sum crosses
//! the network.
//!
//! This is the design of BytePS (Jiang et al., OSDI 2020). Workers send chunk 0 of a call directly to its
//! shard. The result of that chunk confirms that their calls match and lists the participating members, so
//! [`NodeSums`] knows which workers to wait for.
//!
//! This module neither retries nor retains results. After any fault or a long wait, the call is *declined*,
//! and the workers send the remaining chunks directly. The shard then performs the same additions in the same
//! order, and recognizes the chunks that it has already received.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::blob::Blob;
use windlass_common::ids::{Incarnation, WorkerId};
use windlass_common::kernels::elementwise::Reduction;
use windlass_common::plan::Codecs;
use windlass_common::wire::{CallId, Chunk, ChunkResult, Codec, NodeSum, Reject, WINDOW_MAX};

use super::{combine, sum};
use crate::shard::Reply;
use crate::{SessionId, Time};

/// How many seconds a chunk waits for the node's other workers. After that, the shard needs to know which
/// workers are missing, because the shard enforces timeouts and reports stalls.
const COLLECT_TIMEOUT_S: u64 = 2;

/// One worker's chunk.
#[derive(Clone, Debug)]
pub struct WorkerChunk {
    /// The stream on which to send the result.
    pub session: SessionId,
    /// The sender.
    pub worker: WorkerId,
    /// The sender's incarnation, which the shard checks.
    pub incarnation: Incarnation,
    /// All workers of the node that send this chunk, in order of rank.
    pub members: Vec<WorkerId>,
    /// The description of the payload.
    pub chunk: Chunk,
    /// The elements followed by the chunk's note. The length is the one that the chunk declares.
    pub payload: Blob,
}

/// An input to [`NodeSums`].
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

/// An I/O action that `NodeSums` asks the shell to perform.
#[derive(Debug)]
pub enum Effect {
    /// Send this sum and the pieces of its payload to the shard.
    Forward(NodeSum, Vec<Blob>),
    /// Send this reply to a worker.
    Reply(SessionId, Reply),
}

/// Sums the chunks that one node's workers in a group send to one shard.
#[derive(Debug, Default)]
pub struct NodeSums {
    /// The latest call that a worker has begun.
    call: CallId,
    /// Whether summing has been abandoned for `call`, so workers must send directly to the shard.
    is_declined: bool,
    /// The chunks that still lack contributions, by index, each with the arrival time of its first
    /// contribution.
    collecting: BTreeMap<u32, (Time, BTreeMap<WorkerId, WorkerChunk>)>,
    /// The chunks that have been forwarded to the shard, by index, each with the streams that wait for its
    /// result.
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

/// Sums the workers' chunks into one message for the shard. Returns `None` if the chunks do not match.
fn sum_chunks(summands: Vec<WorkerChunk>) -> Option<Effect> {
    let (chunks, payloads): (_, Vec<_>) =
        summands.into_iter().map(|own| ((own.worker, own.incarnation, own.chunk), own.payload)).unzip();
    let header = NodeSum { chunks };
    header.check(Codecs::default()).ok()?;
    if let Some(element) = header.chunks[0].2.call.operation.half_sum() {
        let sum = combine::reduce_tensors(payloads.iter(), element, Reduction::Sum);
        return Some(Effect::Forward(header, vec![sum]));
    }
    let (chunks, mut terms, mut notes) =
        (header.chunks.iter().map(|(.., chunk)| chunk), Vec::new(), Vec::new());
    for (chunk, payload) in chunks.clone().zip(payloads) {
        notes.extend_from_slice(&payload[payload.len() - chunk.note_bytes()..]);
        if let (_, weight) = sum::size_and_weight(chunk)
            && weight > 0.0
        {
            let elements = combine::decode_elements(chunk, &payload, Codec::Native).ok()?;
            terms.push((sum::Term::Owned(elements), weight as f32));
        }
    }
    let sum = sum::NodeForm::of(chunks).and_then(|form| form.encode(terms));
    Some(Effect::Forward(header, vec![sum.unwrap_or_default(), notes[..].into()]))
}
