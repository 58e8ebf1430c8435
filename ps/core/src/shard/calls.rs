//! Dispatches script requests, and routes the chunks of collective calls to their groups.
//!
//! A shard has one `GroupCalls` per group, and supplies it with each member's state from the ledger. A chunk
//! is accepted only for the current stage, and only from a worker that has not finished. Calls are neither
//! replicated nor checkpointed.

use std::collections::BTreeSet;
use std::sync::Arc;

use windlass_common::blob::Blob;
use windlass_common::ids::{GroupId, Step, WorkerId};
use windlass_common::wire::{Chunk, CollectiveOp, Envelope, NodeSum, Reject, WaitReason};

use super::{ChunkPayload, Effect, Reply, ScriptRequest, ScriptRequestKind, Shard, rows};
use crate::collective::{self, ChunkContribution, GroupCalls, LentElements, MemberState, PartialSum};
use crate::ledger::Ledger;
use crate::store::PushedGradient;
use crate::{SessionId, Time};

/// The maximum number of collective groups that a shard tracks in one stage.
pub const GROUPS_MAX: usize = 4096;

impl<B: PushedGradient> Shard<B> {
    pub(super) fn handle_script_request(&mut self, now: Time, request: ScriptRequest, out: &mut Vec<Effect>) {
        let ScriptRequest { session, from, kind } = request;
        let checked = self.check_sender(from.run, from.lineage, from.worker, from.incarnation);
        let handled = checked.and_then(|()| match kind {
            ScriptRequestKind::Chunk(chunk, payload) => {
                let call = chunk.call.id;
                if let Err(reason) = self.handle_chunk(now, session, from.worker, (*chunk, payload), out) {
                    out.push(Effect::Reply { session, reply: Reply::CallFailed { call, reason } });
                }
                Ok(())
            }
            ScriptRequestKind::NodeSum(sum, payload) => {
                self.handle_node_sum(now, session, from, (sum, payload), out)
            }
            ScriptRequestKind::Upload(upload) => self.handle_upload(session, from.worker, upload, out),
            ScriptRequestKind::Lookup(step, request) => self
                .lookup(from.worker, step, &request)
                .map(|reply| out.push(Effect::Reply { session, reply })),
            ScriptRequestKind::FetchTable(id) => {
                let table = self.tables.get(id).map_err(rows::invalid_rows)?.snapshot();
                out.push(Effect::Reply { session, reply: Reply::Table([(id, table)].into_iter().collect()) });
                Ok(())
            }
            ScriptRequestKind::Fetch(wanted) => {
                self.handle_fetch(session, from.worker, wanted, out);
                Ok(())
            }
        });
        if let Err(reason) = handled {
            out.push(Effect::Reply { session, reply: Reply::Rejected { sequence: None, reason } });
        }
    }

    fn handle_chunk(
        &mut self,
        now: Time,
        session: SessionId,
        worker: WorkerId,
        (chunk, payload): (Chunk, ChunkPayload),
        out: &mut Vec<Effect>,
    ) -> Result<(), Reject> {
        chunk.check(worker, self.shape.codecs).map_err(invalid_call)?;
        let (group, index, codec) =
            (chunk.call.group.id, chunk.index, chunk.call.operation.codecs(self.shape.codecs).push);
        let ((elements, opaque), lent) = match payload {
            ChunkPayload::Copied(payload) => (collective::decode(&chunk, payload, codec)?, None),
            ChunkPayload::Lent(lent) => {
                let (expected, found) = (chunk.payload_bytes(), 4 * lent.len() as u64);
                if expected != found || !LentElements::suit(&chunk) {
                    return Err(Reject::WrongPayload { expected, found });
                }
                (Default::default(), Some(lent))
            }
        };
        let (partial_sum, sessions) = (None, vec![session]);
        self.contribute(
            worker,
            ChunkContribution { chunk, elements, opaque, lent, partial_sum, sessions, arrived_at: now },
            out,
        )?;
        self.complete_chunk(now, group, index, out);
        Ok(())
    }

    /// Counts a node's sum as one contribution from each of the node's workers.
    fn handle_node_sum(
        &mut self,
        now: Time,
        session: SessionId,
        from: Envelope,
        (sum, payload): (NodeSum, Blob),
        out: &mut Vec<Effect>,
    ) -> Result<(), Reject> {
        sum.check(self.shape.codecs).map_err(invalid_call)?;
        if self.worker_nodes.is_empty() || sum.payload_bytes() != payload.len() as u64 {
            return Err(invalid_call("a node's sum does not fit the plan or its payload".into()));
        }
        let (.., first) = &sum.chunks[0];
        let (group, index, mut notes) =
            (first.call.group.id, first.index, &payload[sum.sum_bytes() as usize..]);
        let partial_sum = PartialSum::decode(&sum, &payload)?;
        let added = sum.chunks.into_iter().try_for_each(|(worker, incarnation, chunk)| {
            self.check_sender(from.run, from.lineage, worker, incarnation)?;
            let contribution = ChunkContribution {
                opaque: notes.split_off(..chunk.note_bytes()).unwrap_or_default().into(),
                chunk,
                elements: Arc::default(),
                lent: None,
                partial_sum: Some(partial_sum.clone()),
                sessions: vec![session],
                arrived_at: now,
            };
            self.contribute(worker, contribution, out)
        });
        // The result can reuse this memory only if nothing else refers to it.
        drop((payload, partial_sum));
        self.complete_chunk(now, group, index, out);
        added
    }

    fn contribute(
        &mut self,
        worker: WorkerId,
        contribution: ChunkContribution,
        out: &mut Vec<Effect>,
    ) -> Result<(), Reject> {
        let chunk = &contribution.chunk;
        let (call, group) = (&chunk.call, chunk.call.group.id);
        // Calls are neither replicated nor part of a checkpoint cut, so they can safely update rows only in
        // runs where every failure causes a rollback.
        if call.operation == CollectiveOp::UpdateRows && (self.averaging.is_none() || group != GroupId::WORLD)
        {
            return Err(invalid_call(
                "only all workers of an averaging run can update rows in a collective call".into(),
            ));
        }
        self.check_rows(&chunk.rows)?;
        // Shards learn at different times that a worker has finished, so its chunks would count on only some
        // shards.
        if call.id.stage != self.stage || self.ledger.is_done(worker) {
            return Err(Reject::OutOfStep { worker, tag: call.tag.clone() });
        }
        if self.groups.len() >= GROUPS_MAX && !self.groups.contains_key(&group) {
            return Err(invalid_call(format!("the limit of {GROUPS_MAX} groups is reached")));
        }
        self.groups.entry(group).or_insert_with(|| GroupCalls::new(&self.worker_nodes)).add(
            worker,
            contribution,
            out,
        )
    }

    /// Answers every chunk that has been unblocked by a change to the members or their states.
    pub(super) fn complete_chunks(&mut self, now: Time, out: &mut Vec<Effect>) {
        let open = |(&group, calls): (&GroupId, &GroupCalls)| (group, calls.open_indices());
        for (group, indices) in Vec::from_iter(self.groups.iter().map(open)) {
            indices.into_iter().for_each(|index| self.complete_chunk(now, group, index, out));
        }
    }

    fn complete_chunk(&mut self, now: Time, group: GroupId, index: u32, out: &mut Vec<Effect>) {
        let Some(calls) = self.groups.get_mut(&group).filter(|_| self.has_started) else { return };
        let presence = member_states(&self.ledger, &self.exiting_workers, self.stage.is_idle());
        let Some(complete) = calls.take_if_complete(index, presence, out) else { return };
        if let Some(gradients) = complete.row_gradients() {
            self.apply_summed_rows(gradients);
        }
        let progress = match (group, index) {
            (GroupId::WORLD, 0) => self.count_work(now, &Vec::from_iter(complete.work()), out),
            _ => Default::default(),
        };
        self.groups.entry(group).or_default().reduce_and_reply(
            now,
            complete,
            self.shape.codecs,
            progress,
            out,
        );
    }

    /// Fails the calls that have timed out.
    pub(super) fn expire_calls(&mut self, now: Time, out: &mut Vec<Effect>) {
        let presence = member_states(&self.ledger, &self.exiting_workers, self.stage.is_idle());
        self.groups.values_mut().for_each(|calls| calls.expire(now, &presence, out));
    }

    /// Discards the calls, uploads and fetches of a worker's previous incarnation.
    pub(super) fn forget_requests_of(&mut self, worker: WorkerId) {
        // No call completes before training starts, and calls do not need a worker that has finished.
        let is_needed = self.has_started && !self.ledger.is_done(worker);
        self.groups.values_mut().for_each(|calls| calls.on_worker_rejoined(worker, is_needed));
        self.publications.forget(worker);
    }

    /// The workers that are blocked in a collective call, each with its step and wait reason.
    pub(super) fn waiting_calls(&self) -> impl Iterator<Item = (WorkerId, Step, WaitReason)> {
        let waiting = |calls| {
            GroupCalls::waiting_members(
                calls,
                member_states(&self.ledger, &self.exiting_workers, self.stage.is_idle()),
            )
        };
        let all = self.groups.values().flat_map(waiting);
        all.map(|(worker, (own, wait))| {
            (worker, own.chunk.step, if self.has_started { wait } else { WaitReason::Start })
        })
    }

    /// Sends keep-alives to the workers that are blocked in a collective call or a fetch.
    pub(super) fn notify_waiting_calls(&self, out: &mut Vec<Effect>) {
        let mut sessions: BTreeSet<SessionId> = self.publications.fetching_sessions().collect();
        for calls in self.groups.values() {
            sessions.extend(calls.sessions());
        }
        out.extend(sessions.into_iter().map(|session| Effect::Reply { session, reply: Reply::KeepAlive }));
    }

    /// The memory that collective calls use on this shard, in bytes.
    pub fn call_bytes(&self) -> u64 {
        self.groups.values().map(GroupCalls::bytes).sum()
    }
}

fn invalid_call(reason: String) -> Reject {
    Reject::InvalidCall { reason }
}

fn member_states<'a>(
    ledger: &'a Ledger,
    exiting: &'a BTreeSet<WorkerId>,
    is_idle: bool,
) -> impl Fn(WorkerId) -> MemberState {
    move |worker| match (ledger.is_done(worker), ledger.is_member(worker)) {
        (true, _) if !is_idle => MemberState::Finished,
        (false, true) if exiting.contains(&worker) => MemberState::Exiting,
        (false, true) => MemberState::Present,
        _ => MemberState::Gone,
    }
}
