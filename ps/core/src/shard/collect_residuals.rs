//! Collects the workers' residuals for each checkpoint, and restores them to workers that have lost them.
//!
//! When a shard has taken its part of a checkpoint, it asks each worker for the residuals as of the pushes in
//! that part, before it sends the worker anything later. The shard goes on meanwhile. The part is complete
//! when all workers have answered. A worker replaces a residual only when it has heard from all shards that
//! the push is settled. So it can give the residual exactly, whichever shard asks first.
//!
//! - A shard may ask before it has restored a worker's residuals, while other shards have restored theirs.
//!   The worker then gives it nothing of these: its part would be zeros.
//! - A worker that joins again may only then learn that a later push has counted. It answers that it has gone
//!   on, and the checkpoint fails.
//! - After a rollback a worker forgets all residuals, even at the same push number: that may have been
//!   another push.
//! - The replication log has no residuals. After a promotion each worker is asked for all that it has. A
//!   residual that no worker has in memory is lost until the run goes back to a checkpoint.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{ClientId, Incarnation, Sequence, WorkerId};
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{Reject, Report, ResumePoint};

use super::{Effect, Reply, ResidualsMessage, ResidualsPart, Shard, ShardImage};
use crate::residuals::{Residual, ResidualTable, Residuals};
use crate::store::PushedGradient;
use crate::{SessionId, Time};

/// Seconds that a part of a checkpoint waits for the next piece of a residual. A worker answers with its next
/// request, so it may compute for this long. That is longer than
/// [`CHECKPOINT_CUT_TIMEOUT_S`](crate::coordinator::CHECKPOINT_CUT_TIMEOUT_S), since nothing stands still meanwhile.
pub const RESIDUAL_TIMEOUT_S: u64 = 60;

/// What a shard knows of residuals.
#[derive(Debug)]
pub(super) struct ResidualCollector {
    pub(super) table: ResidualTable,
    /// Number of clients.
    client_count: u32,
    /// Whether workers choose the clients that they train.
    workers_choose_clients: bool,
    incarnations: BTreeMap<WorkerId, IncarnationState>,
    /// The incarnations that have given all their residuals for some checkpoint.
    fully_collected: BTreeMap<WorkerId, Incarnation>,
    collection: Option<PendingCollection>,
    /// The workers that have finished the current training. They send no requests, so they cannot be asked.
    finished_workers: BTreeSet<WorkerId>,
}

/// What a shard knows of a worker's present incarnation.
#[derive(Debug, Default)]
struct IncarnationState {
    /// The push that it began with.
    first_sequence: Sequence,
    /// The clients whose residuals it has, as far as there are any.
    known_clients: BTreeSet<ClientId>,
    /// Whether it has been sent all residuals that the worker gave before.
    is_restored: bool,
}

/// A part of a checkpoint that waits for residuals.
#[derive(Debug)]
struct PendingCollection {
    checkpoint: u64,
    /// When the part was taken, or a piece of a residual last arrived.
    last_progress_at: Time,
    image: Box<ShardImage>,
    outstanding: BTreeMap<WorkerId, OutstandingRequest>,
}

/// What a worker has yet to give.
#[derive(Debug)]
struct OutstandingRequest {
    /// The first of its pushes that is not in the part, and the first step of which no push is.
    next: ResumePoint,
    /// The sessions on which it was asked. An answer counts on each of them: if a later request cancelled an earlier
    /// one, part of an answer could be dropped and its end accepted.
    sessions: BTreeSet<SessionId>,
}

impl ResidualCollector {
    /// What is known when a shard begins. `None` if the codec is unbiased, and so has no residuals.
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

    /// Notes that a push has been taken in.
    pub(super) fn record_push(&mut self, client: ClientId, worker: WorkerId, sequence: Sequence) {
        self.table.record_push(client, worker, sequence);
        let state = self.incarnations.entry(worker).or_default();
        if !state.known_clients.contains(&client) {
            state.known_clients.insert(client);
        }
    }

    /// Notes that a worker has a new incarnation, which goes on with this push.
    pub(super) fn start_incarnation(&mut self, worker: WorkerId, first_sequence: Sequence) {
        self.incarnations.insert(worker, IncarnationState { first_sequence, ..IncarnationState::default() });
    }

    /// Forgets the checkpoint and the incarnations of the lineage that ends.
    pub(super) fn leave_lineage(&mut self) {
        self.collection = None;
        self.table.abort_checkpoint();
        self.fully_collected.clear();
        self.incarnations.clear();
    }
}

impl<B: PushedGradient> Shard<B> {
    /// Keeps a part of a checkpoint until the residuals have come. It is complete at once if there are none
    /// to give.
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
        // All residuals are added when the workers have answered.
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

    /// Asks a worker for the residuals that it owes, before it is sent anything else by this shard.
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

    /// Takes in what a worker gives for a checkpoint. It is dropped if no checkpoint waits for it.
    pub(super) fn handle_residuals(&mut self, now: Time, message: ResidualsMessage, out: &mut Vec<Effect>) {
        let ResidualsMessage { session, run, lineage, worker, incarnation, checkpoint, part } = message;
        if self.check_sender(run, lineage, worker, incarnation).is_err() {
            return;
        }
        let (parameter_count, is_federated) = (self.shape.parameter_count(), self.is_federated);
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
                    if is_federated { client.0 < collector.client_count } else { client.0 == worker.0 };
                let (expected, found) = (4 * parameter_count, 4 * residual.len() as u64);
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

    /// Completes checkpoints without the residuals of a worker that has finished the current training.
    pub(super) fn skip_residuals_of(&mut self, worker: WorkerId, out: &mut Vec<Effect>) {
        let Some(collector) = &mut self.residuals else { return };
        collector.finished_workers.insert(worker);
        if let Some(collection) = &mut collector.collection {
            collection.outstanding.remove(&worker);
        }
        self.finish_collection_if_complete(out);
    }

    /// Starts a training without the residuals of the one before.
    pub(super) fn reset_residuals(&mut self, out: &mut Vec<Effect>) {
        self.fail_collection("the next training began before all residuals had arrived".into(), out);
        if let Some(collector) = &mut self.residuals {
            collector.table.clear();
            collector.fully_collected.clear();
            collector.finished_workers.clear();
        }
    }

    /// Gives up the part of a checkpoint, and reports why.
    fn fail_collection(&mut self, reason: String, out: &mut Vec<Effect>) {
        if let Some(checkpoint) = self.abort_collection() {
            out.push(Effect::Report(Report::CheckpointSaved { checkpoint, part: Err(reason) }));
        }
    }

    fn abort_collection(&mut self) -> Option<u64> {
        let collector = self.residuals.as_mut()?;
        let collection = collector.collection.take()?;
        collector.table.abort_checkpoint();
        Some(collection.checkpoint)
    }

    /// Notes that the coordinator has given up a checkpoint.
    pub(super) fn cancel_collection_for(&mut self, checkpoint: u64) {
        let is_same_checkpoint = |collector: &ResidualCollector| {
            collector.collection.as_ref().is_some_and(|k| k.checkpoint == checkpoint)
        };
        if self.residuals.as_ref().is_some_and(is_same_checkpoint) {
            self.abort_collection();
        }
    }

    /// Gives up a part that has waited too long for a worker, or whose worker has left.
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
                let late: Vec<String> = outstanding.keys().map(ToString::to_string).collect();
                let late = late.join(", ");
                format!("{late} did not send residuals within {RESIDUAL_TIMEOUT_S} s")
            }
        };
        self.fail_collection(reason, out);
    }

    /// Sends a worker the residuals of these clients, if its incarnation may not have them. Values for the
    /// clients follow.
    pub(super) fn restore_residuals(
        &mut self,
        worker: WorkerId,
        session: SessionId,
        clients: &[ClientId],
        out: &mut Vec<Effect>,
    ) {
        let is_federated = self.is_federated;
        let Some(collector) = &mut self.residuals else { return };
        let state = collector.incarnations.entry(worker).or_default();
        let own = [ClientId(worker.0)];
        let clients: Vec<ClientId> = match (is_federated, collector.workers_choose_clients) {
            (false, _) if state.is_restored => return,
            (false, _) => own.to_vec(),
            (true, true) if state.is_restored => return,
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

    /// Number of values in the residuals that the shard keeps.
    pub(super) fn residual_element_count(&self) -> u64 {
        self.residuals.as_ref().map_or(0, |collector| collector.table.element_count())
    }
}
