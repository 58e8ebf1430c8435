//! Collects the chunks of one group's collective calls on one shard, and decides when each chunk is complete.
//!
//! `GroupCalls` holds one `ChunkContribution` per member and chunk. A chunk is complete when every member has
//! sent it or has finished training. Its result is retained until each member has acknowledged it, so a retry
//! gets the same result and counts only once.
//!
//! Mismatched calls are also reported only after every member has arrived. All members then fail the same
//! call, and their sequence numbers stay aligned.

mod combine;
mod lent;
mod mismatch;
pub mod node_sums;
mod sum;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use windlass_common::blob::Blob;
use windlass_common::ids::{Step, WorkerId};
use windlass_common::plan::Codecs;
use windlass_common::wire::{
    CallId, CallWork, Chunk, ChunkResult, CollectiveOp, OnFinished, Reject, RowGradients, Signals, WaitReason,
};

pub(crate) use combine::decode;
pub use lent::LentElements;
pub(crate) use sum::PartialSum;

use crate::shard::{Effect, Reply};
use crate::{SessionId, Time};

/// The maximum number of streams on which one contribution waits for its result. Retries arrive on new
/// streams.
const SESSIONS_MAX: usize = 8;

/// Whether a member can still take part in calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberState {
    Present,
    /// The member has finished the current training stage.
    Finished,
    /// The member has left the groups that require all their members.
    Exiting,
    /// The member has left the run, or is idle and has moved on.
    Gone,
}

/// One member's part of a chunk.
#[derive(Debug)]
pub(crate) struct ChunkContribution {
    /// The header that identifies the call and describes the payload.
    pub(crate) chunk: Chunk,
    /// The decoded elements, possibly followed by other data. Empty if the chunk has none.
    pub(crate) elements: Arc<Vec<f32>>,
    /// The raw bytes that are forwarded to other members, or reduced in a `Combine` call.
    pub(crate) opaque: Blob,
    /// The whole payload, in place of `elements` and `opaque`, if it has not been copied.
    pub(crate) lent: Option<LentElements>,
    /// The sum that includes this member's elements, if they were sent through the server on its node.
    pub(crate) partial_sum: Option<PartialSum>,
    /// The streams that wait for the result. Each retry may add one.
    pub(crate) sessions: Vec<SessionId>,
    pub(crate) arrived_at: Time,
}

impl ChunkContribution {
    fn bytes(&self) -> usize {
        let summed = self.partial_sum.as_ref().map_or(0, |sum| sum.elements.len() / sum.members.len());
        let lent = self.lent.as_deref().map_or(0, <[f32]>::len);
        4 * (self.elements.len() + lent + summed) + self.opaque.len() + RowGradients::bytes(&self.chunk.rows)
    }
}

/// A chunk that all members have sent, and whose result has not been computed yet.
#[derive(Debug)]
pub(crate) struct CompleteChunk(BTreeMap<WorkerId, ChunkContribution>);

impl CompleteChunk {
    /// The work that each member reports, with the call's sequence number.
    pub(crate) fn work(&self) -> impl Iterator<Item = (WorkerId, u64, CallWork)> {
        let work = |(&worker, own): (&WorkerId, &ChunkContribution)| {
            Some((worker, own.chunk.call.id.sequence, own.chunk.work?))
        };
        self.0.iter().filter_map(work)
    }

    /// The members' row gradients in order of rank, if the call updates rows.
    pub(crate) fn row_gradients(&self) -> Option<impl Iterator<Item = &[RowGradients]>> {
        let is_update = self.0.values().next()?.chunk.call.operation == CollectiveOp::UpdateRows;
        is_update.then(|| self.0.values().map(|own| &own.chunk.rows[..]))
    }
}

/// A position in a member's stream of chunks: the call's sequence number and the chunk's index.
type ChunkPosition = (u64, u32);

/// The result of a chunk, for all members.
#[derive(Debug)]
struct ChunkOutcome {
    /// The header of the reply.
    result: ChunkResult,
    /// The encoded result of the reduction. Empty if a contribution was not finite.
    mean: Blob,
    /// The raw bytes to forward, each with its sender.
    opaque: Vec<(WorkerId, Blob)>,
}

impl ChunkOutcome {
    fn bytes(&self) -> u64 {
        (self.mean.len() + self.opaque.iter().map(|(_, bytes)| bytes.len()).sum::<usize>()) as u64
    }
}

/// The state of one group's collective calls during one stage.
#[derive(Debug, Default)]
pub(crate) struct GroupCalls {
    /// The node of each worker. Empty if contributions are summed in rank order instead of by node.
    worker_nodes: Arc<[u32]>,
    /// For each member, the position before which it has received all results.
    acknowledged: BTreeMap<WorkerId, ChunkPosition>,
    /// The chunks that still lack contributions, by chunk index.
    open_chunks: BTreeMap<u32, BTreeMap<WorkerId, ChunkContribution>>,
    /// The results that each member has not acknowledged.
    retained_results: BTreeMap<WorkerId, BTreeMap<ChunkPosition, Result<Arc<ChunkOutcome>, Reject>>>,
    /// A member that has rejoined since it first took part. No further call can succeed.
    desynced_worker: Option<WorkerId>,
}

impl GroupCalls {
    pub(crate) fn new(nodes: &Arc<[u32]>) -> Self {
        Self { worker_nodes: Arc::clone(nodes), ..Self::default() }
    }

    /// Accepts a contribution. A retry of a chunk that is already complete is answered at once.
    ///
    /// # Errors
    /// If the worker has more chunks in flight than its window allows.
    pub(crate) fn add(
        &mut self,
        worker: WorkerId,
        contribution: ChunkContribution,
        out: &mut Vec<Effect>,
    ) -> Result<(), Reject> {
        let Chunk { call, index, answered_below, .. } = &contribution.chunk;
        let position = (call.id.sequence, *index);
        if position < self.acknowledge(worker, (call.id.sequence, *answered_below)) {
            return Ok(());
        }
        let retained = self.retained_results.entry(worker).or_default();
        if let Some(outcome) = retained.get(&position) {
            send_outcome(worker, &contribution, outcome, 0, out);
            return Ok(());
        }
        if let Some(first) = self.open_chunks.get_mut(index).and_then(|open| open.get_mut(&worker)) {
            first.sessions.retain(|session| !contribution.sessions.contains(session));
            first.sessions.extend(contribution.sessions);
            first.sessions.drain(..first.sessions.len().saturating_sub(SESSIONS_MAX));
            return Ok(());
        }
        let held = self.open_chunks.values().filter(|open| open.contains_key(&worker)).count();
        let window = contribution.chunk.window;
        if held + retained.len() >= window as usize {
            let reason = format!("{worker} has more than {window} chunks of a call in flight");
            return Err(Reject::InvalidCall { reason });
        }
        self.open_chunks.entry(*index).or_default().insert(worker, contribution);
        Ok(())
    }

    /// Frees the results and chunks that a member no longer needs. Returns the furthest position that the
    /// member has acknowledged.
    fn acknowledge(&mut self, worker: WorkerId, position: ChunkPosition) -> ChunkPosition {
        let furthest = self.acknowledged.entry(worker).or_default();
        let is_new_call = position.0 > furthest.0;
        *furthest = position.max(*furthest);
        let furthest = *furthest;
        self.retained_results.entry(worker).or_default().retain(|retained, _| *retained >= furthest);
        if is_new_call {
            // A call that has failed on another shard leaves chunks behind here.
            self.drop_open(|sender, own| sender == worker && own.chunk.call.id.sequence < furthest.0);
        }
        furthest
    }

    fn drop_open(&mut self, is_dropped: impl Fn(WorkerId, &ChunkContribution) -> bool) {
        self.open_chunks.values_mut().for_each(|open| open.retain(|&worker, own| !is_dropped(worker, own)));
        self.open_chunks.retain(|_, open| !open.is_empty());
    }

    /// The indices of the chunks that still lack contributions.
    pub(crate) fn open_indices(&self) -> Vec<u32> {
        self.open_chunks.keys().copied().collect()
    }

    /// Removes and returns a chunk if it is complete. If the chunk can never succeed, its senders receive an
    /// error.
    pub(crate) fn take_if_complete(
        &mut self,
        index: u32,
        presence: impl Fn(WorkerId) -> MemberState,
        out: &mut Vec<Effect>,
    ) -> Option<CompleteChunk> {
        // A finished worker has completed all its calls, so any remaining contribution is left over from a
        // failed call.
        let open = self.open_chunks.get_mut(&index)?;
        open.retain(|&worker, _| presence(worker) != MemberState::Finished);
        if open.is_empty() {
            self.open_chunks.remove(&index);
        }
        let verdict = self.verdict(index, self.open_chunks.get(&index)?, presence)?;
        let contributions = self.open_chunks.remove(&index)?;
        match verdict {
            Ok(()) => Some(CompleteChunk(contributions)),
            Err(reason) => {
                self.deliver(Time(0), contributions, &Err(reason), out);
                None
            }
        }
    }

    /// Decides whether a chunk succeeds or fails. Returns `None` if the chunk must keep waiting.
    fn verdict(
        &self,
        index: u32,
        open: &BTreeMap<WorkerId, ChunkContribution>,
        presence: impl Fn(WorkerId) -> MemberState,
    ) -> Option<Result<(), Reject>> {
        let call = &open.values().next()?.chunk.call;
        let is_absent = |&worker: &WorkerId| match presence(worker) {
            MemberState::Present => false,
            MemberState::Finished | MemberState::Exiting => call.group.on_finished == OnFinished::Fail,
            MemberState::Gone => !open.contains_key(&worker),
        };
        if let Some(worker) = call.group.members.iter().copied().find(is_absent) {
            return Some(Err(Reject::Absent { worker, waiting: format!("and are {}", call.tag) }));
        }
        if let Some(worker) = self.desynced_worker {
            return Some(Err(Reject::OutOfStep { worker, tag: call.tag.clone() }));
        }
        if missing_members(open, &presence).next().is_some() {
            return None;
        }
        // Mismatched calls are reported only on chunk 0. A member that received the error from another shard
        // first would move on and withdraw its chunk 0. Later chunks may also be left over from a failed
        // call, until their senders replace them.
        if index > 0 && open.values().any(|own| own.chunk.call != *call) {
            return None;
        }
        let (&behind, earliest) = open.iter().min_by_key(|(_, own)| own.chunk.call.id)?;
        if open.values().any(|own| own.chunk.call.id != earliest.chunk.call.id) {
            return Some(Err(Reject::OutOfStep { worker: behind, tag: call.tag.clone() }));
        }
        if let Some(worker) = sum::find_outdated(open, &self.worker_nodes) {
            return Some(Err(Reject::OutOfStep { worker, tag: call.tag.clone() }));
        }
        Some(mismatch::find(open).map_or(Ok(()), Err))
    }

    /// Computes the result of a complete chunk, and sends it to its members.
    pub(crate) fn reduce_and_reply(
        &mut self,
        now: Time,
        CompleteChunk(mut contributions): CompleteChunk,
        codecs: Codecs,
        (signals, steps): (Signals, Option<Step>),
        out: &mut Vec<Effect>,
    ) {
        let mean = combine::reduce(&mut contributions, &self.worker_nodes, codecs);
        let Some(first) = contributions.values().next() else { return };
        let result = ChunkResult {
            call: first.chunk.call.id,
            index: first.chunk.index,
            is_finite: mean.is_some(),
            mean_bytes: mean.as_ref().map_or(0, |mean| mean.len() as u32),
            opaque: contributions.iter().map(|(&worker, own)| (worker, own.chunk.opaque)).collect(),
            signals,
            can_sum: contributions
                .iter()
                .filter(|(_, own)| own.chunk.can_sum)
                .map(|(&worker, _)| worker)
                .collect(),
            steps,
            held_us: 0,
        };
        let is_reduced = matches!(first.chunk.call.operation, CollectiveOp::Combine { .. });
        let senders = contributions.iter().filter(|(_, own)| !is_reduced && !own.opaque.is_empty());
        let opaque = senders.map(|(&worker, own)| (worker, own.opaque.clone())).collect();
        let outcome = ChunkOutcome { result, mean: mean.unwrap_or_default(), opaque };
        self.deliver(now, contributions, &Ok(Arc::new(outcome)), out);
    }

    fn deliver(
        &mut self,
        now: Time,
        contributions: BTreeMap<WorkerId, ChunkContribution>,
        outcome: &Result<Arc<ChunkOutcome>, Reject>,
        out: &mut Vec<Effect>,
    ) {
        let mut answered = BTreeSet::new();
        for (worker, mut own) in contributions {
            // A node's server needs only one result for all its workers.
            own.sessions.retain(|&session| answered.insert(session));
            let position = (own.chunk.call.id.sequence, own.chunk.index);
            self.retained_results.entry(worker).or_default().insert(position, outcome.clone());
            send_outcome(worker, &own, outcome, now.0.saturating_sub(own.arrived_at.0), out);
        }
    }

    /// Fails each chunk for which a member has waited longer than that member's timeout.
    pub(crate) fn expire(
        &mut self,
        now: Time,
        presence: impl Fn(WorkerId) -> MemberState,
        out: &mut Vec<Effect>,
    ) {
        let timeout = |own: &ChunkContribution| {
            let after_us = own.chunk.timeout_us.filter(|&us| now.0.saturating_sub(own.arrived_at.0) >= us)?;
            Some((own.chunk.call.tag.clone(), after_us))
        };
        for index in self.open_indices() {
            let Some((tag, after_us)) = self.open_chunks[&index].values().find_map(timeout) else { continue };
            let missing = Vec::from_iter(missing_members(&self.open_chunks[&index], &presence));
            // With no member missing, the chunk waits for the verdict on chunk 0.
            if !missing.is_empty()
                && let Some(contributions) = self.open_chunks.remove(&index)
            {
                self.deliver(now, contributions, &Err(Reject::TimedOut { missing, tag, after_us }), out);
            }
        }
    }

    /// Discards the state of a worker's previous incarnation. If that incarnation took part in a call and
    /// `is_needed` is set, no further call of this group can succeed, because the worker may number its calls
    /// from 0 again.
    pub(crate) fn on_worker_rejoined(&mut self, worker: WorkerId, is_needed: bool) {
        if self.acknowledged.remove(&worker).is_some() && is_needed {
            self.desynced_worker.get_or_insert(worker);
        }
        self.retained_results.remove(&worker);
        self.drop_open(|sender, _| sender == worker);
    }

    /// Records that a stream has closed. The contributions that arrived on it still count.
    pub(crate) fn on_session_closed(&mut self, session: SessionId) {
        for own in self.open_chunks.values_mut().flat_map(BTreeMap::values_mut) {
            own.sessions.retain(|known| *known != session);
        }
    }

    /// The streams on which chunks wait for their results.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.open_chunks.values().flat_map(BTreeMap::values).flat_map(|own| own.sessions.iter().copied())
    }

    /// The members that are blocked on other members, each with its first open chunk and the reason for the
    /// wait.
    pub(crate) fn waiting_members(
        &self,
        presence: impl Fn(WorkerId) -> MemberState,
    ) -> BTreeMap<WorkerId, (&ChunkContribution, WaitReason)> {
        let mut waiting = BTreeMap::new();
        for open in self.open_chunks.values() {
            let missing: Vec<WorkerId> = missing_members(open, &presence).collect();
            // A worker closes its streams when a call fails, and then no longer waits for its other chunks.
            for (&worker, own) in open.iter().filter(|(_, own)| !own.sessions.is_empty()) {
                let wait = || WaitReason::Call { tag: own.chunk.call.tag.clone(), missing: missing.clone() };
                waiting.entry(worker).or_insert_with(|| (own, wait()));
            }
        }
        waiting
    }

    /// The total size in bytes of the stored contributions and results.
    pub(crate) fn bytes(&self) -> u64 {
        let open = self.open_chunks.values().flat_map(BTreeMap::values);
        let open: usize = open.map(ChunkContribution::bytes).sum();
        let outcomes = self.retained_results.values().flatten();
        let outcomes = outcomes.filter_map(|(position, outcome)| Some((position, outcome.as_ref().ok()?)));
        let outcomes: BTreeMap<_, _> = outcomes.collect();
        open as u64 + outcomes.values().map(|outcome| outcome.bytes()).sum::<u64>()
    }
}

/// The members that a chunk waits for.
fn missing_members<'a>(
    open: &'a BTreeMap<WorkerId, ChunkContribution>,
    presence: &'a impl Fn(WorkerId) -> MemberState,
) -> impl Iterator<Item = WorkerId> + 'a {
    let members = open.values().next().into_iter().flat_map(|first| &first.chunk.call.group.members);
    let is_awaited = |worker| matches!(presence(worker), MemberState::Present | MemberState::Exiting);
    members.copied().filter(move |worker| !open.contains_key(worker) && is_awaited(*worker))
}

/// Sends an outcome to every stream on which a contribution has arrived.
fn send_outcome(
    worker: WorkerId,
    own: &ChunkContribution,
    outcome: &Result<Arc<ChunkOutcome>, Reject>,
    held_us: u64,
    out: &mut Vec<Effect>,
) {
    let call: CallId = own.chunk.call.id;
    let reply = || match outcome {
        Err(reason) => Reply::CallFailed { call, reason: reason.clone() },
        Ok(outcome) => {
            let mut result = Box::new(ChunkResult { held_us, ..outcome.result.clone() });
            let operation = &own.chunk.call.operation;
            let is_receiver = operation.delivers_to(worker);
            let gets = |sender: WorkerId| is_receiver && operation.forwards(sender, worker);
            let mut payload = vec![if is_receiver { outcome.mean.clone() } else { Blob::default() }];
            result.mean_bytes = payload[0].len() as u32;
            let forwarded = outcome.opaque.iter().filter(|(sender, _)| gets(*sender));
            payload.extend(forwarded.map(|(_, bytes)| bytes.clone()));
            result.opaque.iter_mut().filter(|(sender, _)| !gets(*sender)).for_each(|(_, own)| own.bytes = 0);
            Reply::ChunkResult { result, payload }
        }
    };
    out.extend(own.sessions.iter().map(|&session| Effect::Reply { session, reply: reply() }));
}
