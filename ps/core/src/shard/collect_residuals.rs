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
use windlass_common::wire::{Reject, Report, Resume};

use super::{Effect, Image, Reply, ResidualsPart, ResidualsSent, Shard};
use crate::residuals::{Residual, ResidualTable, Residuals};
use crate::store::PushedGradient;
use crate::{SessionId, Time};

/// Seconds that a part of a checkpoint waits for the next piece of a residual. A worker answers with its next
/// request, so it may compute for this long. That is longer than
/// [`TAKEN_WITHIN_S`](crate::coordinator::TAKEN_WITHIN_S), since nothing stands still meanwhile.
pub const GIVEN_WITHIN_S: u64 = 60;

/// What a shard knows of residuals.
#[derive(Debug)]
pub(super) struct ResidualCollector {
    pub(super) table: ResidualTable,
    /// Number of clients.
    clients: u32,
    /// Whether workers choose the clients that they train.
    is_at_will: bool,
    lives: BTreeMap<WorkerId, WorkerLife>,
    /// The incarnations that have given all their residuals for some checkpoint.
    known: BTreeMap<WorkerId, Incarnation>,
    keeping: Option<Collecting>,
    /// The workers that have finished the current training. They send no requests, so they cannot be asked.
    excused: BTreeSet<WorkerId>,
}

/// What a shard knows of a worker's present incarnation.
#[derive(Debug, Default)]
struct WorkerLife {
    /// The push that it began with.
    first: Sequence,
    /// The clients whose residuals it has, as far as there are any.
    has: BTreeSet<ClientId>,
    /// Whether it has been sent all residuals that the worker gave before.
    is_told: bool,
}

/// A part of a checkpoint that waits for residuals.
#[derive(Debug)]
struct Collecting {
    checkpoint: u64,
    /// When the part was taken, or a piece of a residual last arrived.
    since: Time,
    image: Box<Image>,
    owed: BTreeMap<WorkerId, Owed>,
}

/// What a worker has yet to give.
#[derive(Debug)]
struct Owed {
    /// The first of its pushes that is not in the part, and the first step of which no push is.
    next: Resume,
    /// The sessions on which it was asked. An answer counts on each of them: if a later request cancelled an earlier
    /// one, part of an answer could be dropped and its end accepted.
    asked: BTreeSet<SessionId>,
}

impl ResidualCollector {
    /// What is known when a shard begins. `None` if the codec is unbiased, and so has no residuals.
    pub(super) fn new(plan: &Plan, residuals: Residuals) -> Option<Self> {
        plan.codecs.push.is_biased().then(|| Self {
            table: ResidualTable::new(plan.mode.is_hosting_balanced(), residuals),
            clients: plan.clients.count,
            is_at_will: matches!(plan.mode, Mode::Fedbuff { .. } | Mode::Fedasync { .. }),
            lives: BTreeMap::new(),
            known: BTreeMap::new(),
            keeping: None,
            excused: BTreeSet::new(),
        })
    }

    /// Notes that a push has been taken in.
    pub(super) fn taken(&mut self, client: ClientId, worker: WorkerId, sequence: Sequence) {
        self.table.taken(client, worker, sequence);
        let life = self.lives.entry(worker).or_default();
        if !life.has.contains(&client) {
            life.has.insert(client);
        }
    }

    /// Notes that a worker has a new incarnation, which goes on with this push.
    pub(super) fn begins(&mut self, worker: WorkerId, first: Sequence) {
        self.lives.insert(worker, WorkerLife { first, ..WorkerLife::default() });
    }

    /// Forgets the checkpoint and the incarnations of the lineage that ends.
    pub(super) fn leave_lineage(&mut self) {
        self.keeping = None;
        self.table.give_up();
        self.known.clear();
        self.lives.clear();
    }
}

impl<B: PushedGradient> Shard<B> {
    /// Keeps a part of a checkpoint until the residuals have come. It is complete at once if there are none
    /// to give.
    pub(super) fn keep(&mut self, now: Time, checkpoint: u64, mut image: Box<Image>, out: &mut Vec<Effect>) {
        let Some(left) = &mut self.left else {
            out.push(Effect::Image { checkpoint, image });
            return;
        };
        // All residuals are added when the workers have answered.
        image.residuals.clear();
        let unsettled: BTreeMap<WorkerId, Sequence> = self.ledger.unsettled().collect();
        left.table.cut(|worker| unsettled.get(&worker).copied().unwrap_or_default());
        let step = self.open;
        let is_owing = |worker: &WorkerId| !left.excused.contains(worker) && !self.stage.is_idle();
        let owed = self.ledger.members().filter(is_owing).map(|worker| {
            let sequence = unsettled.get(&worker).copied().unwrap_or_default();
            (worker, Owed { next: Resume { sequence, step }, asked: BTreeSet::new() })
        });
        left.keeping = Some(Collecting { checkpoint, since: now, image, owed: owed.collect() });
        let parked: Vec<_> = self.parked.iter().map(|(&worker, parked)| (worker, parked.session)).collect();
        for (worker, session) in parked {
            self.ask_to_give(worker, session, out);
        }
        self.whole_if_given(out);
    }

    /// Asks a worker for the residuals that it owes, before it is sent anything else by this shard.
    pub(super) fn ask_to_give(&mut self, worker: WorkerId, session: SessionId, out: &mut Vec<Effect>) {
        let Some(left) = &mut self.left else { return };
        let Some(Collecting { checkpoint, owed, .. }) = &mut left.keeping else { return };
        let Some(owed) = owed.get_mut(&worker) else { return };
        if !owed.asked.insert(session) {
            return;
        }
        // Until the worker has answered, the table may lack some of its residuals.
        let known = left.known.remove(&worker);
        let all = known.is_none() || known != self.ledger.incarnation(worker);
        let reply = Reply::CollectResiduals { checkpoint: *checkpoint, next: owed.next, all };
        out.push(Effect::Reply { session, reply });
    }

    /// Takes in what a worker gives for a checkpoint. It is dropped if no checkpoint waits for it.
    pub(super) fn given(&mut self, now: Time, given: ResidualsSent, out: &mut Vec<Effect>) {
        let ResidualsSent { session, run, lineage, worker, incarnation, checkpoint, part } = given;
        if self.hear(run, lineage, worker, incarnation).is_err() {
            return;
        }
        let (values, by_client) = (self.shape.values(), self.by_client);
        let Some(left) = &mut self.left else { return };
        let Some(keeping) = left.keeping.as_mut().filter(|k| k.checkpoint == checkpoint) else { return };
        if keeping.owed.get(&worker).is_none_or(|owed| !owed.asked.contains(&session)) {
            return;
        }
        match part {
            ResidualsPart::Residual { client, residual } => {
                let is_its_own = if by_client { client.0 < left.clients } else { client.0 == worker.0 };
                let (expected, found) = (4 * values, 4 * residual.len() as u64);
                let reason = match is_its_own {
                    false => Reject::WrongClient { client, worker },
                    true if expected != found => Reject::WrongPayload { expected, found },
                    true => {
                        left.table.renew(client, worker, residual);
                        return;
                    }
                };
                out.push(Effect::Reply { session, reply: Reply::Rejected { sequence: None, reason } });
            }
            ResidualsPart::Arriving => keeping.since = now,
            ResidualsPart::All => {
                keeping.owed.remove(&worker);
                left.known.insert(worker, incarnation);
                self.whole_if_given(out);
            }
            ResidualsPart::GoneOn => {
                let why = format!(
                    "{worker} has pushed again and overwritten the residual that the checkpoint needs"
                );
                self.comes_to_nothing(why, out);
            }
        }
    }

    fn whole_if_given(&mut self, out: &mut Vec<Effect>) {
        let Some(left) = &mut self.left else { return };
        if let Some(Collecting { checkpoint, mut image, .. }) = left.keeping.take_if(|k| k.owed.is_empty()) {
            left.table.complete();
            image.residuals = left.table.image();
            out.push(Effect::Image { checkpoint, image });
        }
    }

    /// Completes checkpoints without the residuals of a worker that has finished the current training.
    pub(super) fn excuse_from_residuals(&mut self, worker: WorkerId, out: &mut Vec<Effect>) {
        let Some(left) = &mut self.left else { return };
        left.excused.insert(worker);
        if let Some(keeping) = &mut left.keeping {
            keeping.owed.remove(&worker);
        }
        self.whole_if_given(out);
    }

    /// Starts a training without the residuals of the one before.
    pub(super) fn reset_residuals(&mut self, out: &mut Vec<Effect>) {
        self.comes_to_nothing("the next training began before all residuals had arrived".into(), out);
        if let Some(left) = &mut self.left {
            left.table.clear();
            left.known.clear();
            left.excused.clear();
        }
    }

    /// Gives up the part of a checkpoint, and reports why.
    fn comes_to_nothing(&mut self, why: String, out: &mut Vec<Effect>) {
        if let Some(checkpoint) = self.give_up_keeping() {
            out.push(Effect::Report(Report::Kept { checkpoint, part: Err(why) }));
        }
    }

    fn give_up_keeping(&mut self) -> Option<u64> {
        let left = self.left.as_mut()?;
        let keeping = left.keeping.take()?;
        left.table.give_up();
        Some(keeping.checkpoint)
    }

    /// Notes that the coordinator has given up a checkpoint.
    pub(super) fn keep_no_more(&mut self, checkpoint: u64) {
        let is_it =
            |left: &ResidualCollector| left.keeping.as_ref().is_some_and(|k| k.checkpoint == checkpoint);
        if self.left.as_ref().is_some_and(is_it) {
            self.give_up_keeping();
        }
    }

    /// Gives up a part that has waited too long for a worker, or whose worker has left.
    pub(super) fn look_who_owes(&mut self, now: Time, out: &mut Vec<Effect>) {
        let Some(Collecting { since, owed, .. }) = self.left.as_ref().and_then(|left| left.keeping.as_ref())
        else {
            return;
        };
        let gone = owed.keys().find(|worker| !self.ledger.is_member(**worker));
        let why = match gone {
            Some(worker) => format!("{worker} left before sending its residuals"),
            None if now.seconds_since(*since) < GIVEN_WITHIN_S => return,
            None => {
                let late: Vec<String> = owed.keys().map(ToString::to_string).collect();
                let late = late.join(", ");
                format!("{late} did not send residuals within {GIVEN_WITHIN_S} s")
            }
        };
        self.comes_to_nothing(why, out);
    }

    /// Sends a worker the residuals of these clients, if its incarnation may not have them. Values for the
    /// clients follow.
    pub(super) fn recall(
        &mut self,
        worker: WorkerId,
        session: SessionId,
        clients: &[ClientId],
        out: &mut Vec<Effect>,
    ) {
        let by_client = self.by_client;
        let Some(left) = &mut self.left else { return };
        let life = left.lives.entry(worker).or_default();
        let own = [ClientId(worker.0)];
        let clients: Vec<ClientId> = match (by_client, left.is_at_will) {
            (false, _) if life.is_told => return,
            (false, _) => own.to_vec(),
            (true, true) if life.is_told => return,
            (true, true) => left.table.given_by(worker).collect(),
            (true, false) => clients.to_vec(),
        };
        life.is_told = true;
        let mut residuals: Vec<(ClientId, Residual)> = Vec::new();
        for client in clients {
            if life.has.insert(client) {
                let found = left.table.find(client, worker, life.first);
                residuals.extend(found.map(|residual| (client, residual.clone())));
            }
        }
        if !residuals.is_empty() {
            out.push(Effect::Reply { session, reply: Reply::RestoreResidual { residuals } });
        }
    }

    /// Number of values in the residuals that the shard keeps.
    pub(super) fn left_out(&self) -> u64 {
        self.left.as_ref().map_or(0, |left| left.table.values())
    }
}
