//! Writes the replication log of a primary, and applies it on the standby.
//!
//! A shard's state follows from its pushes and orders, in their order. Pulls and notices do not change it. So
//! the standby gets the whole state once, and then each push and order. If a step takes one push of every
//! worker, the standby gets only their mean.
//!
//! If the coordinator chooses the pushes of a step, the standby gets each push as it is held. The coordinator
//! chooses among the pushes that shards have reported, and a shard must not lose a push that it has reported
//! when it loses its server.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use windlass_common::blob::Blob;
use windlass_common::codec::Patch;
use windlass_common::embedding::Tables;
use windlass_common::ids::{Lineage, RunId, ShardId, Version, WorkerId};
use windlass_common::kernels::reduce;
use windlass_common::optimizer::State;
use windlass_common::plan::{Plan, PlanError, Weights};
use windlass_common::recycler::Recycler;
use windlass_common::wire::{
    Entry, LogEntry, Order, Outcome, Previous, PublicationId, Push, Record, ShardCopy, StateSize,
};

use super::publications::{Publications, ScriptState};
use super::{Effect, Held, NOBODY, Shard};
use crate::Time;
use crate::ledger::Ledger;
use crate::rules;
use crate::store::{Compensated, Made, PushedGradient, Shape, SliceState, SliceValues, Store, spare};

/// Versions between two comparisons of the digests of primary and standby.
pub const DIGEST_EVERY: u64 = 1000;

/// Buffers with gradients made for the standby that are kept for reuse. Others are freed.
const MADE_MAX: usize = 8;

/// The floats of a log entry.
#[derive(Clone, Debug)]
pub enum LoggedFloats<B> {
    /// There are none.
    None,
    /// A gradient, sent as its worker encoded it.
    Gradient(B),
    /// Vectors, sent end to end.
    Pieces(Vec<Arc<Vec<f32>>>),
    /// The same, and embedding tables, whose blocks are sent ahead of the entry.
    WithTables(Vec<Arc<Vec<f32>>>, Tables),
}

impl<B> LoggedFloats<B> {
    fn with_tables(pieces: Vec<Arc<Vec<f32>>>, tables: Tables) -> Self {
        if tables.is_empty() { Self::Pieces(pieces) } else { Self::WithTables(pieces, tables) }
    }
}

/// Why a standby cannot apply a log entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum ReplicationError {
    #[error("its digest at version {version} is {found:016x}, but the primary's is {expected:016x}")]
    Digest { version: Version, expected: u64, found: u64 },
    #[error("it is at version {found}, but the primary is at {expected}")]
    Version { expected: Version, found: Version },
    #[error("it rejected a push that the primary accepted: {0}")]
    Refused(String),
    #[error("received {found} floats, expected {expected}")]
    Length { expected: u64, found: u64 },
    #[error("it received an update before the full state")]
    Empty,
}

/// The replication log of a shard, and what is kept for the log of the run.
#[derive(Debug)]
pub(super) struct ReplicationLog<B> {
    /// Whether the run has standbys. Then the shard keeps what one may need later.
    is_kept: bool,
    /// Whether a standby is being sent the log.
    is_told: bool,
    /// Entries that have not been sent yet.
    untold: VecDeque<(LogEntry, LoggedFloats<B>)>,
    /// Records that the log of the run is not known to hold.
    pub(super) records: VecDeque<Record>,
    /// The pushes with which the coordinator closed the last step.
    closed: Vec<Entry>,
    /// Buffers for gradients made for the standby. The last ones may still be on their way.
    made: Recycler<Vec<f32>>,
}

impl<B> ReplicationLog<B> {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            is_kept: plan.cluster.replicas > 0,
            is_told: false,
            untold: VecDeque::new(),
            records: VecDeque::new(),
            closed: Vec::new(),
            made: Recycler::default(),
        }
    }

    /// Keeps a buffer for reuse once it has been sent.
    fn keep(&mut self, buffer: SliceValues) {
        self.made.give(buffer);
        self.made.leave(MADE_MAX);
    }
}

impl<B: PushedGradient> Shard<B> {
    /// The next log entry. There is one for each [`Effect::Replicate`].
    pub fn next_entry(&mut self) -> Option<(LogEntry, LoggedFloats<B>)> {
        self.log.untold.pop_front()
    }

    /// Begins a log for a standby: the whole state, and from then on each change.
    pub fn begin_replication(&mut self, out: &mut Vec<Effect>) {
        self.log.untold.clear();
        self.log.is_told = true;
        let (whole, floats) = self.whole();
        self.tell(
            LogEntry::Whole(Box::new(whole)),
            LoggedFloats::with_tables(floats, self.tables.clone()),
            out,
        );
        let held: Vec<_> =
            self.held.iter().filter_map(|(e, h)| Some((h.logged(e.worker), h.gradient.clone()?))).collect();
        // If a step takes one push of every worker, their mean follows when all have come.
        if self.is_held_for_all() {
            return;
        }
        for (logged, gradient) in held {
            self.tell(LogEntry::Held(logged), LoggedFloats::Gradient(gradient), out);
        }
    }

    /// Ends the log, since the standby is gone.
    pub fn end_replication(&mut self) {
        self.log.is_told = false;
        self.log.untold.clear();
    }

    /// Logs that the standby has the whole state. From here on the primary shows only what it has confirmed.
    pub fn all_logged(&mut self, out: &mut Vec<Effect>) {
        self.tell(LogEntry::Full, LoggedFloats::None, out);
    }

    fn tell(&mut self, log_entry: LogEntry, floats: LoggedFloats<B>, out: &mut Vec<Effect>) {
        if self.log.is_told {
            self.log.untold.push_back((log_entry, floats));
            out.push(Effect::Replicate);
        }
    }

    pub(super) fn log_order(&mut self, now: Time, order: &Order, out: &mut Vec<Effect>) {
        if self.log.is_told {
            self.tell(LogEntry::Order { at_us: now.0, order: order.clone() }, LoggedFloats::None, out);
        }
    }

    pub(super) fn log_push(&mut self, now: Time, held: &Held<B>, worker: WorkerId, out: &mut Vec<Effect>) {
        if let (true, Some(gradient)) = (self.log.is_told, held.gradient.clone()) {
            let log_entry =
                LogEntry::Push { at_us: now.0, logged: held.logged(worker), is_compensated: false };
            self.tell(log_entry, LoggedFloats::Gradient(gradient), out);
        }
    }

    /// The same for a push with delay compensation. The standby does not know what the worker was sent, so it
    /// gets the corrected gradient.
    pub(super) fn log_compensated(
        &mut self,
        now: Time,
        held: &Held<B>,
        worker: WorkerId,
        push: Compensated<'_>,
        out: &mut Vec<Effect>,
    ) {
        if !self.log.is_told {
            return;
        }
        let mut shared = spare(&mut self.log.made, self.shape.values() as usize);
        let made = Arc::get_mut(&mut shared).expect("a spare buffer has no readers");
        self.store.write_compensated(push, made);
        let log_entry = LogEntry::Push { at_us: now.0, logged: held.logged(worker), is_compensated: true };
        self.tell(log_entry, LoggedFloats::Pieces(vec![shared.clone()]), out);
        self.log.keep(shared);
    }

    /// Logs the mean of a step's pushes, and returns it. `None` if there is no standby or no push.
    pub(super) fn log_step(
        &mut self,
        now: Time,
        members: &BTreeMap<Entry, Held<B>>,
        out: &mut Vec<Effect>,
    ) -> Option<SliceValues> {
        if !self.log.is_told || members.is_empty() {
            return None;
        }
        let mut shared = spare(&mut self.log.made, self.shape.values() as usize);
        let mean = Arc::get_mut(&mut shared).expect("a spare buffer has no readers");
        let parts = members.values().map(|h| h.contribution(Weights::Examples));
        reduce::weighted_mean(parts, mean).expect("pushes are checked when they arrive");
        let pushes = members.iter().map(|(entry, held)| held.logged(entry.worker)).collect();
        let payload_bytes = 4 * shared.len() as u64;
        let log_entry = LogEntry::Step { at_us: now.0, pushes, payload_bytes };
        self.tell(log_entry, LoggedFloats::Pieces(vec![shared.clone()]), out);
        self.log.keep(shared.clone());
        Some(shared)
    }

    pub(super) fn log_assignment(
        &mut self,
        publication: PublicationId,
        slices: &[SliceValues],
        state: Option<&ScriptState>,
        tables: Tables,
        out: &mut Vec<Effect>,
    ) {
        let floats = Vec::from_iter(slices.iter().chain(state.map(|state| state.part.words())).cloned());
        let payload_bytes = floats.iter().map(|floats| 4 * floats.len() as u64).sum();
        let log_entry = LogEntry::Assign { publication, state: state.map(ScriptState::size), payload_bytes };
        self.tell(log_entry, LoggedFloats::with_tables(floats, tables), out);
    }

    /// Repeats an assignment on the standby.
    fn follow_assignment(
        &mut self,
        publication: PublicationId,
        size: Option<StateSize>,
        floats: &[f32],
    ) -> Result<(), ReplicationError> {
        let (mut rest, state) = split_state(floats, size.unwrap_or_default())?;
        let (expected, found) = (self.shape.values(), rest.len() as u64);
        if expected != found {
            return Err(ReplicationError::Length { expected, found });
        }
        let slices = self.shape.parts.iter().map(|part| {
            let (slice, later) = rest.split_at(part.values as usize);
            rest = later;
            Arc::new(slice.to_vec())
        });
        self.assign_between_steps(publication, slices.collect(), size.map(|_| state));
        Ok(())
    }

    pub(super) fn log_digest_if_due(&mut self, out: &mut Vec<Effect>) {
        let version = self.store.version();
        if self.log.is_told && version.0.is_multiple_of(DIGEST_EVERY) {
            let digest = self.digest();
            self.tell(LogEntry::Digest { version, digest }, LoggedFloats::None, out);
        }
    }

    /// Reports what became of a push, and keeps the record until the log of the run is known to hold it.
    pub(super) fn record(&mut self, mut record: Record, out: &mut Vec<Effect>) {
        // In the event log, versions count optimizer steps.
        let assignments = self.publications.assignments;
        record.base.0 = record.base.0.saturating_sub(assignments);
        if let Outcome::Applied { version, .. } = &mut record.outcome {
            version.0 -= assignments;
        }
        if self.log.is_kept {
            self.log.records.push_back(record);
        }
        out.push(Effect::Record(record));
    }

    pub(super) fn logged(&mut self, records: u64) {
        while self.log.records.front().is_some_and(|record| record.number <= records) {
            self.log.records.pop_front();
        }
    }

    /// Notes the pushes with which the coordinator has closed a step.
    pub(super) fn note_closed(&mut self, cohort: &[Entry]) {
        if self.log.is_kept {
            cohort.clone_into(&mut self.log.closed);
        }
    }

    /// The pushes with which the coordinator closed the step before the open one.
    pub fn closed(&self) -> &[Entry] {
        &self.log.closed
    }

    /// Whether the run has standbys. Then payloads are kept as their workers encoded them, since each may go
    /// to a standby.
    pub fn is_replicated(&self) -> bool {
        self.log.is_kept
    }

    /// Whether the coordinator opens no further round.
    pub fn is_concluded(&self) -> bool {
        self.concluded
    }

    /// The lineage that the shard is in.
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// A digest of the values, the optimizer's state, the clocks and some of the rows, the same on every copy.
    pub fn digest(&self) -> u64 {
        let mut lanes = [0x9e37_79b9_7f4a_7c15_u64; 8];
        let mut add = |lane: usize, value: u64| {
            lanes[lane] = (lanes[lane] ^ value).wrapping_mul(0xff51_afd7_ed55_8ccd).rotate_left(31);
        };
        for slice in self.store.slices() {
            let vectors = std::iter::once(&slice.values).chain(&slice.state.vectors);
            for vector in vectors.chain(&slice.reference) {
                for chunk in vector.chunks(8) {
                    chunk.iter().enumerate().for_each(|(lane, x)| add(lane, x.to_bits().into()));
                }
            }
            add(0, slice.state.updates);
        }
        self.tables.iter().for_each(|(_, table)| add(2, table.digest(self.store.version().0 / DIGEST_EVERY)));
        let clocks = self.ledger.unsettled().flat_map(|(worker, sequence)| {
            let clock = self.ledger.clock(worker).unwrap_or_default();
            [worker.0.into(), sequence.0, clock.0]
        });
        [self.store.version().0, self.open.0, self.made.examples.0, self.made.pushes]
            .into_iter()
            .chain(clocks)
            .for_each(|value| add(1, value));
        lanes
            .into_iter()
            .fold(0, |all: u64, lane| (all ^ lane).wrapping_mul(0xc4ce_b9fe_1a85_ec53) ^ (all >> 29))
    }

    fn whole(&mut self) -> (ShardCopy, Vec<Arc<Vec<f32>>>) {
        let slices = self.store.slices();
        let updates = slices.iter().map(|s| s.state.updates).collect();
        let mut floats = Vec::new();
        for SliceState { values, state, reference } in slices {
            floats.push(values);
            floats.extend(state.vectors);
            floats.extend(reference);
        }
        if let Some(previous) = &self.previous {
            floats.extend(previous.values().cloned());
        }
        let state = &self.publications.state;
        floats.extend((!state.part.is_empty()).then(|| Arc::clone(state.part.words())));
        let previous = self.previous.as_ref().map(|p| Previous {
            version: p.version,
            step: p.step,
            examples: p.examples,
            pushes: p.pushes,
            made_us: p.made.0,
        });
        // The standby settles the held pushes when it gets the mean of their step.
        let mut ledger = self.ledger.clone();
        if self.is_held_for_all() {
            self.held.iter().for_each(|(entry, held)| ledger.take_back(entry.worker, held.push.step));
        }
        let whole = ShardCopy {
            version: self.store.version(),
            open: self.open,
            examples: self.made.examples,
            pushes: self.made.pushes,
            made_us: self.made.at.0,
            partial: self.partial,
            started: self.started,
            concluded: self.concluded,
            membership: ledger.membership(),
            tasks: self.tasks.clone(),
            closed: self.log.closed.clone(),
            workers: ledger.clocks(),
            records: self.log.records.iter().copied().collect(),
            updates,
            previous,
            stage: self.stage,
            publication: self.publications.last,
            assignments: self.publications.assignments,
            state: state.size(),
            payload_bytes: floats.iter().map(|f| 4 * f.len() as u64).sum(),
        };
        (whole, floats)
    }

    /// Makes a copy of another server's shard from its whole state, with the floats that came with it.
    ///
    /// # Errors
    /// If there are not as many floats as the shard has.
    ///
    /// # Panics
    /// If the plan cannot be placed; a checked plan can.
    pub(crate) fn copied(
        plan: &Plan,
        (run, lineage, id): (RunId, Lineage, ShardId),
        whole: ShardCopy,
        floats: &[f32],
        tables: Tables,
    ) -> Result<Self, ReplicationError> {
        let placed = |error: PlanError| ReplicationError::Refused(error.to_string());
        let shape = Shape::new(&plan.placement().map_err(placed)?, id, plan.codecs);
        let (floats, state) = split_state(floats, whole.state)?;
        let vectors = plan.optimizer.state_names().len();
        let has_reference = Patch::of(plan.codecs.pull).is_some();
        let (values, has_previous) = (shape.values(), whole.previous.is_some());
        let expected = values * (1 + vectors as u64 + u64::from(has_reference) + u64::from(has_previous));
        if expected != floats.len() as u64 || whole.updates.len() != shape.parts.len() {
            return Err(ReplicationError::Length { expected, found: floats.len() as u64 });
        }
        let mut rest = floats;
        let mut take = |len: u64| {
            let (now, later) = rest.split_at(len as usize);
            rest = later;
            now.to_vec()
        };
        let parts = shape.parts;
        let slices = parts.iter().zip(&whole.updates).map(|(part, &updates)| {
            let values = Arc::new(take(part.values));
            let vectors = (0..vectors).map(|_| Arc::new(take(part.values))).collect();
            let reference = has_reference.then(|| Arc::new(take(part.values)));
            SliceState { values, state: State { vectors, updates }, reference }
        });
        let slices = slices.collect();
        let mut shard = Self::with_slices(plan, (run, lineage, id), whole.version, slices).map_err(placed)?;
        shard.tables.replace(tables);
        shard.stage = whole.stage;
        shard.publications = Publications::restored(whole.publication, whole.assignments, state);
        shard.previous = whole.previous.map(|p| {
            let slices = parts.iter().map(|&part| (part, Arc::new(take(part.values)))).collect();
            let made = Made { examples: p.examples, pushes: p.pushes, at: Time(p.made_us) };
            Store::shown_before(p.version, p.step, made, slices)
        });
        shard.ledger = Ledger::copied(rules::outcomes_max(plan), whole.membership, whole.workers);
        (shard.open, shard.partial) = (whole.open, whole.partial);
        shard.made = Made { examples: whole.examples, pushes: whole.pushes, at: Time(whole.made_us) };
        (shard.started, shard.concluded, shard.tasks) = (whole.started, whole.concluded, whole.tasks);
        shard.log.closed = whole.closed;
        shard.log.records = whole.records.into();
        shard.snapshots.go_on_at(shard.position());
        shard.keep_snapshot_if_due(&mut Vec::new());
        if shard.is_finished() {
            shard.snapshots.end(&mut Vec::new());
        }
        Ok(shard)
    }

    /// Applies a log entry. The effects are dropped, since a copy answers no worker.
    pub(crate) fn follow(
        &mut self,
        log_entry: LogEntry,
        floats: B,
        tables: Tables,
    ) -> Result<(), ReplicationError> {
        let mut unheard = Vec::new();
        match log_entry {
            LogEntry::Held(logged) => {
                let Push { client, sequence, .. } = logged.push;
                let entry = Entry { client, worker: logged.worker, sequence };
                self.held.insert(entry, Held::of(logged, Some(floats)));
            }
            LogEntry::Push { at_us, logged, .. } => {
                let worker = logged.worker;
                let held = Held::of(logged, Some(floats));
                self.push(Time(at_us), held, worker, &mut unheard)
                    .map_err(|reason| ReplicationError::Refused(reason.to_string()))?;
            }
            LogEntry::Step { at_us, pushes, .. } => {
                let (expected, found) = (self.shape.values(), floats.count() as u64);
                if expected != found {
                    return Err(ReplicationError::Length { expected, found });
                }
                let mut members = BTreeMap::new();
                for logged in pushes {
                    let (worker, push) = (logged.worker, &logged.push);
                    let entry = Entry { client: push.client, worker, sequence: push.sequence };
                    let is_next = self.ledger.next(worker).is_some_and(|next| next.sequence == push.sequence);
                    if !is_next {
                        let what = format!("push {} of {worker} is out of order", push.sequence);
                        return Err(ReplicationError::Refused(what));
                    }
                    self.tables.check_gradients(&push.rows).map_err(ReplicationError::Refused)?;
                    self.ledger.take(worker, push.step.next());
                    if let Some(left) = &mut self.left {
                        left.taken(push.client, worker, push.sequence);
                    }
                    members.insert(entry, Held::of(logged, None));
                }
                self.close_with(Time(at_us), members, BTreeMap::new(), Some(floats.floats()), &mut unheard);
            }
            LogEntry::Order { at_us, order } => self.order(Time(at_us), order, &mut unheard),
            LogEntry::Assign { publication, state, .. } => {
                self.tables.replace(tables);
                self.follow_assignment(publication, state, floats.floats())?
            }
            LogEntry::Digest { version, digest: expected } => {
                if version != self.store.version() {
                    return Err(ReplicationError::Version { expected: version, found: self.store.version() });
                }
                let found = self.digest();
                if expected != found {
                    return Err(ReplicationError::Digest { version, expected, found });
                }
            }
            LogEntry::Whole(_) | LogEntry::Full => {}
        }
        Ok(())
    }

    /// Takes the shard into a new lineage, with every push that was settled or held. No worker is a member
    /// yet, and requests that waited are dropped. Records that the log of the run does not hold are reported
    /// again.
    #[must_use]
    pub fn into_lineage(mut self, lineage: Lineage, logged: u64, out: &mut Vec<Effect>) -> Self {
        self.lineage = lineage;
        self.started = false;
        self.told = Time(0);
        self.groups.clear();
        let Publications { last, assignments, state, .. } = std::mem::take(&mut self.publications);
        self.publications = Publications::restored(last, assignments, state);
        self.ledger.nobody_takes_part();
        self.parked.clear();
        self.aside.clear();
        self.anew.clear();
        self.bases.clear();
        self.tasks.clear();
        self.cut = super::Cut::None;
        if let Some(left) = &mut self.left {
            left.leave_lineage();
        }
        self.end_replication();
        self.held.values_mut().for_each(|held| held.session = NOBODY);
        self.snapshots.forget_all();
        self.logged(logged);
        out.extend(self.log.records.iter().copied().map(Effect::Record));
        self
    }
}

/// Splits the script's state off the end of a log entry's floats.
fn split_state(floats: &[f32], size: StateSize) -> Result<(&[f32], ScriptState), ReplicationError> {
    let (expected, found) = (size.part.div_ceil(4), floats.len() as u64);
    let start = found.checked_sub(expected).ok_or(ReplicationError::Length { expected, found })?;
    let (before, words) = floats.split_at(start as usize);
    let part = Blob::from_words(words.to_vec(), size.part as usize);
    Ok((before, ScriptState { part, total: size.total }))
}

#[cfg(test)]
mod tests;
