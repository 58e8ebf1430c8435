//! Collects the workers' residuals for each checkpoint, and restores them to workers that have lost them.
//!
//! After capturing its part of a checkpoint, a shard asks each worker for its residuals as of the pushes in
//! that part, before sending the worker any later reply. Training continues in the meantime, and
//! `ResidualCollector` holds the part until all workers have responded. A worker replaces a residual only
//! after all shards have reported the push as settled, so it can supply the exact residual regardless of
//! which shard asks first.
//!
//! - A shard may ask before it has restored a worker's residuals, while other shards have already restored
//!   their parts. The worker then omits those residuals, because this shard's part would be all zeros.
//! - A worker may learn only on rejoining that a later push was applied. It responds that the residual has
//!   been overwritten, and the checkpoint fails.
//! - After a rollback, a worker discards all residuals even if its sequence number is unchanged, because that
//!   number may have referred to a different push.
//! - The replication log contains no residuals. After a promotion, each worker is asked for all of its
//!   residuals. A residual that no worker has in memory is lost until the run rolls back to a checkpoint.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{ClientId, Incarnation, Sequence, WorkerId};
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{Reject, Report, ResumePoint};

use super::{Effect, Reply, ResidualsMessage, ResidualsPart, Shard, ShardImage};
use crate::residuals::{Residual, ResidualTable, Residuals};
use crate::store::PushedGradient;
use crate::{SessionId, Time, comma_list};

/// The number of seconds that a shard's checkpoint part waits for the next piece of a residual.
///
/// A worker responds with its next request, so it may compute for this long first. The timeout is longer than
/// [`CHECKPOINT_CUT_TIMEOUT_S`](crate::coordinator::CHECKPOINT_CUT_TIMEOUT_S) because training is not paused
/// during the wait.
pub const RESIDUAL_TIMEOUT_S: u64 = 60;

/// A shard's stored residuals, and its state for collecting them from workers and restoring them.
#[derive(Debug)]
pub(super) struct ResidualCollector {
    /// The stored residuals, with the push history that determines their validity.
    pub(super) table: ResidualTable,
    client_count: u32,
    /// Whether workers choose the clients that they train.
    workers_choose_clients: bool,
    /// Which residuals each worker's current incarnation already has.
    incarnations: BTreeMap<WorkerId, IncarnationState>,
    /// The worker incarnations that have sent all their residuals for some checkpoint.
    fully_collected: BTreeMap<WorkerId, Incarnation>,
    /// The checkpoint part that is waiting for residuals, if any.
    collection: Option<PendingCollection>,
    /// The workers that have finished the current training stage. They send no requests, so they cannot be
    /// asked for residuals.
    finished_workers: BTreeSet<WorkerId>,
}

/// Tracks which residuals a worker's current incarnation already has.
#[derive(Debug, Default)]
struct IncarnationState {
    /// The sequence number of the incarnation's first push.
    first_sequence: Sequence,
    /// The clients for which the incarnation already has the residual, if one exists.
    known_clients: BTreeSet<ClientId>,
    /// Whether the incarnation has been sent all residuals that the worker stored earlier.
    is_restored: bool,
}

/// A shard's checkpoint part that is waiting for the workers' residuals.
#[derive(Debug)]
struct PendingCollection {
    /// The checkpoint number.
    checkpoint: u64,
    /// The time at which the part was captured, or at which a piece of a residual last arrived.
    last_progress_at: Time,
    /// The captured shard state, to which the residuals are added before it is saved.
    image: Box<ShardImage>,
    /// The workers that have yet to send all their residuals.
    outstanding: BTreeMap<WorkerId, OutstandingRequest>,
}

/// A request for residuals that a worker has not fully answered yet.
#[derive(Debug)]
struct OutstandingRequest {
    /// The worker's first push that is not in the checkpoint part, and the first step that has no push in it.
    next: ResumePoint,
    /// The sessions on which the worker was asked. A response is accepted on any of them. If a later request
    /// canceled an earlier one, part of a response could be dropped while its end was accepted.
    sessions: BTreeSet<SessionId>,
}

impl ResidualCollector {
    /// Creates a collector with these initial residuals. Returns `None` if the push codec is unbiased, and
    /// therefore has no residuals.
    pub(super) fn new(plan: &Plan, residuals: Residuals) -> Option<Self> {
        plan.codecs.push.is_biased().then(|| Self {
            table: ResidualTable::new(plan.mode.is_hosting_balanced(), residuals),
            client_count: plan.clients.count,
            workers_choose_clients: matches!(plan.mode, Mode::Fedbuff { .. } | Mode::Fedasync { .. }),
            incarnations: BTreeMap::new(),
            fully_collected: BTreeMap::new(),
            collection: None,
            finished_workers: BTreeSet::new(),
        })
    }

    /// Records that a push has been accepted.
    pub(super) fn record_push(&mut self, client: ClientId, worker: WorkerId, sequence: Sequence) {
        self.table.record_push(client, worker, sequence);
        self.incarnations.entry(worker).or_default().known_clients.insert(client);
    }

    /// Records that a worker has a new incarnation, which resumes at push `first_sequence`.
    pub(super) fn start_incarnation(&mut self, worker: WorkerId, first_sequence: Sequence) {
        self.incarnations.insert(worker, IncarnationState { first_sequence, ..IncarnationState::default() });
    }

    /// Discards the pending checkpoint and the incarnation records when a lineage ends.
    pub(super) fn leave_lineage(&mut self) {
        self.collection = None;
        self.table.abort_checkpoint();
        self.fully_collected.clear();
        self.incarnations.clear();
    }
}

impl<B: PushedGradient> Shard<B> {
    /// Holds a checkpoint part until the workers' residuals have arrived. If there are none to collect, the
    /// part is saved immediately.
    pub(super) fn start_residual_collection(
        &mut self,
        now: Time,
        checkpoint: u64,
        mut image: Box<ShardImage>,
        out: &mut Vec<Effect>,
    ) {
        let Some(collector) = &mut self.residuals else {
            out.push(Effect::SaveImage { checkpoint, image });
            return;
        };
        // The residuals are added back once all workers have responded.
        image.residuals.clear();
        let unsettled: BTreeMap<WorkerId, Sequence> = self.ledger.first_unsettled().collect();
        collector.table.begin_checkpoint(|worker| unsettled.get(&worker).copied().unwrap_or_default());
        let step = self.open_step;
        let must_send =
            |worker: &WorkerId| !collector.finished_workers.contains(worker) && !self.stage.is_idle();
        let owed = self.ledger.members().filter(must_send).map(|worker| {
            let sequence = unsettled.get(&worker).copied().unwrap_or_default();
            (worker, OutstandingRequest { next: ResumePoint { sequence, step }, sessions: BTreeSet::new() })
        });
        collector.collection =
            Some(PendingCollection { checkpoint, last_progress_at: now, image, outstanding: owed.collect() });
        let parked: Vec<_> = self.parked.iter().map(|(&worker, parked)| (worker, parked.session)).collect();
        for (worker, session) in parked {
            self.request_residuals(worker, session, out);
        }
        self.finish_collection_if_complete(out);
    }

    /// Asks a worker for any residuals that a checkpoint still needs. Must be called before this shard sends
    /// the worker any other reply.
    pub(super) fn request_residuals(&mut self, worker: WorkerId, session: SessionId, out: &mut Vec<Effect>) {
        let Some(collector) = &mut self.residuals else { return };
        let Some(PendingCollection { checkpoint, outstanding, .. }) = &mut collector.collection else {
            return;
        };
        let Some(outstanding) = outstanding.get_mut(&worker) else { return };
        if !outstanding.sessions.insert(session) {
            return;
        }
        // Until the worker has answered, the table may lack some of its residuals.
        let known = collector.fully_collected.remove(&worker);
        let all = known.is_none() || known != self.ledger.incarnation(worker);
        let reply = Reply::CollectResiduals { checkpoint: *checkpoint, next: outstanding.next, all };
        out.push(Effect::Reply { session, reply });
    }

    /// Handles a worker's residuals message. The message is dropped if no checkpoint is waiting for it.
    pub(super) fn handle_residuals(&mut self, now: Time, message: ResidualsMessage, out: &mut Vec<Effect>) {
        let ResidualsMessage { session, run, lineage, worker, incarnation, checkpoint, part } = message;
        if self.check_sender(run, lineage, worker, incarnation).is_err() {
            return;
        }
        let Some(collector) = &mut self.residuals else { return };
        let Some(collection) = collector.collection.as_mut().filter(|k| k.checkpoint == checkpoint) else {
            return;
        };
        if collection.outstanding.get(&worker).is_none_or(|owed| !owed.sessions.contains(&session)) {
            return;
        }
        match part {
            ResidualsPart::Residual { client, residual } => {
                let is_valid_client =
                    if self.is_federated { client.0 < collector.client_count } else { client.0 == worker.0 };
                let (expected, found) = (4 * self.shape.parameter_count(), 4 * residual.len() as u64);
                let reason = match is_valid_client {
                    false => Reject::WrongClient { client, worker },
                    true if expected != found => Reject::WrongPayload { expected, found },
                    true => {
                        collector.table.update(client, worker, residual);
                        return;
                    }
                };
                out.push(Effect::Reply { session, reply: Reply::Rejected { sequence: None, reason } });
            }
            ResidualsPart::InProgress => collection.last_progress_at = now,
            ResidualsPart::Complete => {
                collection.outstanding.remove(&worker);
                collector.fully_collected.insert(worker, incarnation);
                self.finish_collection_if_complete(out);
            }
            ResidualsPart::Overwritten => {
                let why = format!(
                    "{worker} has pushed again and overwritten the residual that the checkpoint needs"
                );
                self.fail_collection(why, out);
            }
        }
    }

    fn finish_collection_if_complete(&mut self, out: &mut Vec<Effect>) {
        let Some(collector) = &mut self.residuals else { return };
        if let Some(PendingCollection { checkpoint, mut image, .. }) =
            collector.collection.take_if(|k| k.outstanding.is_empty())
        {
            collector.table.complete_checkpoint();
            image.residuals = collector.table.snapshot();
            out.push(Effect::SaveImage { checkpoint, image });
        }
    }

    /// Lets checkpoints complete without the residuals of a worker that has finished the current training
    /// stage.
    pub(super) fn skip_residuals_of(&mut self, worker: WorkerId, out: &mut Vec<Effect>) {
        let Some(collector) = &mut self.residuals else { return };
        collector.finished_workers.insert(worker);
        if let Some(collection) = &mut collector.collection {
            collection.outstanding.remove(&worker);
        }
        self.finish_collection_if_complete(out);
    }

    /// Includes the residuals of a returning site in later checkpoints.
    pub(super) fn expect_residuals_of(&mut self, worker: WorkerId) {
        if let Some(collector) = &mut self.residuals {
            collector.finished_workers.remove(&worker);
        }
    }

    /// Discards the residuals of the previous training stage when a new one starts.
    pub(super) fn reset_residuals(&mut self, out: &mut Vec<Effect>) {
        self.fail_collection("the next training began before all residuals had arrived".into(), out);
        if let Some(collector) = &mut self.residuals {
            collector.table.clear();
            collector.fully_collected.clear();
            collector.finished_workers.clear();
        }
    }

    /// Aborts the pending checkpoint part, and reports the reason to the coordinator.
    fn fail_collection(&mut self, reason: String, out: &mut Vec<Effect>) {
        let Some(collector) = &mut self.residuals else { return };
        if let Some(PendingCollection { checkpoint, .. }) = collector.collection.take() {
            collector.table.abort_checkpoint();
            out.push(Effect::Report(Report::CheckpointSaved { checkpoint, part: Err(reason) }));
        }
    }

    /// Aborts the collection for a checkpoint that the coordinator has canceled.
    pub(super) fn cancel_collection_for(&mut self, checkpoint: u64) {
        if let Some(collector) = &mut self.residuals
            && collector.collection.take_if(|k| k.checkpoint == checkpoint).is_some()
        {
            collector.table.abort_checkpoint();
        }
    }

    /// Fails the pending checkpoint part if a worker that it waits for has timed out or left.
    pub(super) fn expire_collection(&mut self, now: Time, out: &mut Vec<Effect>) {
        let Some(PendingCollection { last_progress_at, outstanding, .. }) =
            self.residuals.as_ref().and_then(|collector| collector.collection.as_ref())
        else {
            return;
        };
        let gone = outstanding.keys().find(|worker| !self.ledger.is_member(**worker));
        let reason = match gone {
            Some(worker) => format!("{worker} left before sending its residuals"),
            None if now.seconds_since(*last_progress_at) < RESIDUAL_TIMEOUT_S => return,
            None => {
                let late = comma_list(outstanding.keys());
                format!("{late} did not send residuals within {RESIDUAL_TIMEOUT_S} s")
            }
        };
        self.fail_collection(reason, out);
    }

    /// Sends a worker the residuals of these clients, if its current incarnation may not have them. This
    /// precedes the reply with the parameters on which the clients train.
    pub(super) fn restore_residuals(
        &mut self,
        worker: WorkerId,
        session: SessionId,
        clients: &[ClientId],
        out: &mut Vec<Effect>,
    ) {
        let Some(collector) = &mut self.residuals else { return };
        let state = collector.incarnations.entry(worker).or_default();
        let clients: Vec<ClientId> = match (self.is_federated, collector.workers_choose_clients) {
            (false, _) | (true, true) if state.is_restored => return,
            (false, _) => vec![ClientId(worker.0)],
            (true, true) => collector.table.clients_of(worker).collect(),
            (true, false) => clients.to_vec(),
        };
        state.is_restored = true;
        let mut residuals: Vec<(ClientId, Residual)> = Vec::new();
        for client in clients {
            if state.known_clients.insert(client) {
                let found = collector.table.find(client, worker, state.first_sequence);
                residuals.extend(found.map(|residual| (client, residual.clone())));
            }
        }
        if !residuals.is_empty() {
            out.push(Effect::Reply { session, reply: Reply::RestoreResidual { residuals } });
        }
    }

    /// The total number of elements in the residuals that the shard stores.
    pub(super) fn residual_element_count(&self) -> u64 {
        self.residuals.as_ref().map_or(0, |collector| collector.table.element_count())
    }
}
