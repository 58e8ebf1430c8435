//! Holds the requests of a simulated run until its clock releases them, and matches the replies to those requests.

use std::collections::{BTreeMap, HashMap};

use windlass_common::ids::{Sequence, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::wire::{Chunk, CollectiveOp, ControlRequest, ServerMeter, Stamp};
use windlass_ps_core::coordinator::Event;
use windlass_ps_core::shard::{self, ScriptRequest, ScriptRequestKind};
use windlass_ps_core::simulation::{Clock, PAYLOAD_FRACTION, Request, RequestId, RequestKind};
use windlass_ps_core::{SessionId, Time};

use crate::connections::push_payload::Gradient;
use crate::shard::message::ReplyNote;

/// A worker's request, or the news of its departure.
pub(crate) enum HeldInput {
    /// For the shard, with the bytes that it has carried.
    Shard(shard::Event<Gradient>, u64),
    Control(Event),
}

/// A released request that still lacks a reply. A stream has at most one.
#[derive(Debug)]
struct Awaited {
    id: RequestId,
    /// The push that has yet to be acknowledged.
    push: Option<Sequence>,
    /// The size of the reply, or `None` until that has been sent.
    reply_bytes: Option<u64>,
    /// The size of a call, as a multiple of its first chunk.
    chunks: f64,
}

/// The state of a simulated run in the coordinator's thread.
pub(super) struct Gate {
    pub(super) clock: Clock<HeldInput>,
    /// The time in the log at which the clock has started.
    origin: Time,
    awaited: HashMap<SessionId, Awaited>,
    /// The later chunks of each call whose first one is held.
    followers: HashMap<SessionId, Vec<shard::Event<Gradient>>>,
    /// The worker of each control stream.
    pub(super) workers: HashMap<SessionId, WorkerId>,
    /// When each worker has last ended an epoch, and how long it has waited for the others since.
    epoch_waits: BTreeMap<WorkerId, (u64, Time, u64)>,
    /// The payloads up and down, and the fetched bytes.
    bytes: [u64; 3],
}

impl Gate {
    pub(super) fn new(plan: &Plan, origin: Time) -> Self {
        let (awaited, followers, workers, epoch_waits, bytes) = Default::default();
        Self { clock: Clock::new(plan), origin, awaited, followers, workers, epoch_waits, bytes }
    }

    /// The time for the log.
    pub(super) fn now(&self) -> Time {
        Time(self.origin.0 + self.clock.now())
    }

    /// Lets the log's time catch up with the real time, which the workers' setup takes.
    pub(super) fn catch_up(&mut self, real: Time) {
        self.origin.0 += real.0.saturating_sub(self.now().0);
    }

    /// The traffic so far. The wire bytes are those of the modelled links.
    pub(super) fn meter(&self) -> ServerMeter {
        let [up, down, fetched] = self.bytes;
        let [wire_up, wire_down] = [up, down + fetched].map(|bytes| (bytes as f64 / PAYLOAD_FRACTION) as u64);
        ServerMeter { payload_up: up, payload_down: down, wire_up, wire_down, ..ServerMeter::default() }
    }

    /// Holds a request until its turn.
    pub(super) fn hold(&mut self, worker: WorkerId, stamp: Stamp, input: HeldInput) {
        let (kind, bytes) = match &input {
            HeldInput::Control(Event::WorkerRequest { .. }) => (RequestKind::Query, 0),
            HeldInput::Control(_) => (RequestKind::Notice, 0),
            HeldInput::Shard(shard::Event::Script(ScriptRequest { session, kind, .. }), bytes) => {
                match kind {
                    ScriptRequestKind::Chunk(chunk, _) => {
                        self.followers.insert(*session, Vec::new());
                        (RequestKind::Call, call_bytes(chunk, *bytes))
                    }
                    // A publication serves evaluations and the final model, and is no part of training.
                    ScriptRequestKind::Upload(_) => (RequestKind::Query, 0),
                    _ => (RequestKind::Query, *bytes),
                }
            }
            HeldInput::Shard(
                shard::Event::Request(shard::Request { push: Some(_), pull: Some(_), .. }),
                bytes,
            ) => (RequestKind::PushPull, *bytes),
            HeldInput::Shard(_, bytes) => (RequestKind::Query, *bytes),
        };
        let is_news = match &input {
            HeldInput::Control(Event::WorkerRequest { question, .. }) => matches!(
                question,
                ControlRequest::Post { .. }
                    | ControlRequest::EndEpoch { .. }
                    | ControlRequest::Barrier { .. }
            ),
            HeldInput::Control(event) => matches!(event, Event::WorkerDone { .. } | Event::WorkerLeft { .. }),
            HeldInput::Shard(..) => false,
        };
        let input =
            if let HeldInput::Shard(event, _) = input { HeldInput::Shard(event, bytes) } else { input };
        self.clock.submit(worker, Request { stamp, kind, bytes, is_news }, input);
    }

    /// Holds a later chunk behind the first one of its call, or returns it if that has been released.
    pub(super) fn follow(&mut self, event: shard::Event<Gradient>) -> Option<shard::Event<Gradient>> {
        let shard::Event::Script(ScriptRequest { session, .. }) = &event else { return Some(event) };
        let Some(followers) = self.followers.get_mut(session) else { return Some(event) };
        followers.push(event);
        None
    }

    /// Returns the next request, its worker, and the chunks that were held behind it.
    pub(super) fn release(&mut self) -> Option<(WorkerId, HeldInput, Vec<shard::Event<Gradient>>)> {
        let (id, input) = self.clock.release()?;
        let mut awaited = Awaited { id, push: None, reply_bytes: None, chunks: 1.0 };
        let session = match &input {
            HeldInput::Control(Event::WorkerRequest { session, .. }) => *session,
            HeldInput::Shard(shard::Event::Request(request), _) => {
                awaited.push = request.push.as_ref().map(|(push, _)| push.sequence);
                awaited.reply_bytes = request.pull.is_none().then_some(0);
                request.session
            }
            HeldInput::Shard(shard::Event::Script(request), _) => {
                if let ScriptRequestKind::Chunk(chunk, _) = &request.kind {
                    awaited.chunks = chunks_in_call(chunk);
                }
                request.session
            }
            _ => return Some((id.worker, input, Vec::new())),
        };
        if let HeldInput::Shard(_, bytes) = input {
            self.bytes[0] += bytes;
        }
        self.awaited.insert(session, awaited);
        Some((id.worker, input, self.followers.remove(&session).unwrap_or_default()))
    }

    /// Records a reply, and tells the clock if it has completed a request.
    pub(super) fn note_reply(&mut self, session: SessionId, note: ReplyNote) {
        let Some(awaited) = self.awaited.get_mut(&session) else { return };
        let mut counter = 1;
        match note {
            ReplyNote::Acknowledged(sequence) => drop(awaited.push.take_if(|push| *push == sequence)),
            // The stream has ended if the size never comes.
            ReplyNote::Parameters(size) => awaited.reply_bytes = Some(size.recv().unwrap_or(0)),
            ReplyNote::FirstResult { reduced, opaque } => {
                awaited.reply_bytes = Some((reduced as f64 * awaited.chunks) as u64 + opaque);
            }
            ReplyNote::Last { bytes, is_payload } => {
                (awaited.reply_bytes, counter) = (Some(bytes), if is_payload { 1 } else { 2 });
            }
        }
        if let Awaited { id, push: None, reply_bytes: Some(bytes), .. } = *awaited {
            self.awaited.remove(&session);
            self.bytes[counter] += bytes;
            self.clock.answer(id, bytes);
        }
    }

    /// Records that a worker asks, for the first time or again, whether this epoch is over.
    pub(super) fn note_epoch_end(&mut self, worker: WorkerId, epoch: u64) {
        let now = self.now();
        let since = self.epoch_waits.get(&worker).filter(|wait| wait.0 == epoch).map_or(now, |wait| wait.1);
        self.epoch_waits.insert(worker, (epoch, since, now.0 - since.0));
    }

    /// Returns the seconds for which a worker has waited at the end of its last epoch.
    pub(super) fn take_epoch_wait_s(&mut self, worker: WorkerId) -> f64 {
        self.epoch_waits.remove(&worker).map_or(0.0, |(.., waited_us)| waited_us as f64 / 1e6)
    }
}

/// The size of a reduction, as a multiple of its first chunk.
fn chunks_in_call(first: &Chunk) -> f64 {
    match first.call.operation {
        CollectiveOp::Mean { elements, .. } => elements as f64 / first.elements().max(1) as f64,
        CollectiveOp::Combine { bytes, .. } => bytes as f64 / f64::from(first.opaque.bytes.max(1)),
        _ => 1.0,
    }
}

/// What a member sends in a whole call, whose first chunk has carried `first_bytes`. Codecs shrink all chunks alike.
fn call_bytes(first: &Chunk, first_bytes: u64) -> u64 {
    match first.call.operation {
        CollectiveOp::Mean { .. } | CollectiveOp::Combine { .. } => {
            (first_bytes as f64 * chunks_in_call(first)) as u64
        }
        CollectiveOp::Copy { bytes, .. } if first_bytes > 0 => bytes,
        _ => first_bytes.max(first.opaque.total),
    }
}
