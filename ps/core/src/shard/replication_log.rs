//! Writes the replication log on a primary, and replays it on the standby.
//!
//! A shard's state is determined by its sequence of pushes and commands. Pulls and notices do not change it.
//! The standby therefore receives the full state once, followed by a `LogEntry` for each push and command. If
//! a step takes one push from every worker, the standby receives only their mean. Periodic digests verify
//! that the replicas are identical.
//!
//! If the coordinator selects the pushes of a step, the standby receives each push as soon as it is held. The
//! coordinator selects among the pushes that shards have reported, so a reported push must survive the loss
//! of the shard's server.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use windlass_common::blob::Blob;
use windlass_common::codec::Patch;
use windlass_common::embedding::Tables;
use windlass_common::ids::{Lineage, RunId, ShardId, Version};
use windlass_common::kernels::reduce;
use windlass_common::optimizer::OptimizerState;
use windlass_common::plan::{ClientWeighting, Plan, PlanError};
use windlass_common::recycler::Recycler;
use windlass_common::wire::{
    CohortEntry, LogEntry, LoggedPush, Outcome, PreviousSnapshot, PublicationId, SettledPushRecord,
    ShardCommand, ShardCopy, StateSize,
};

use super::publications::{Publications, ScriptState};
use super::{Effect, HeldPush, NO_SESSION, Shard};
use crate::Time;
use crate::ledger::Ledger;
use crate::rules;
use crate::store::{
    CompensatedPush, ParameterStore, PushedGradient, ShardShape, SharedSlice, SliceState, UpdateCounters,
    take_or_allocate,
};

/// The number of versions between comparisons of the primary's and the standby's digests.
pub const DIGEST_INTERVAL_VERSIONS: u64 = 1000;

/// The maximum number of free buffers retained for gradients that are computed for the standby. Any others
/// are deallocated.
const SPARE_GRADIENTS_MAX: usize = 8;

/// The tensor data that accompanies a replication log entry.
#[derive(Clone, Debug)]
pub enum LogPayload<B> {
    /// The entry has no payload.
    None,
    /// A gradient, sent as its worker encoded it.
    Gradient(B),
    /// Float vectors, sent concatenated.
    Pieces(Vec<Arc<Vec<f32>>>),
    /// Float vectors as in `Pieces`, plus embedding tables whose blocks are sent ahead of the entry.
    WithTables(Vec<Arc<Vec<f32>>>, Tables),
}

impl<B> LogPayload<B> {
    fn with_tables(pieces: Vec<Arc<Vec<f32>>>, tables: Tables) -> Self {
        if tables.is_empty() { Self::Pieces(pieces) } else { Self::WithTables(pieces, tables) }
    }
}

/// Why a standby cannot apply a log entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum ReplicationError {
    #[error("its digest at version {version} is {found:016x}, but the primary's is {expected:016x}")]
    DigestMismatch { version: Version, expected: u64, found: u64 },
    #[error("it is at version {found}, but the primary is at {expected}")]
    VersionMismatch { expected: Version, found: Version },
    #[error("it rejected a push that the primary accepted: {0}")]
    Rejected(String),
    #[error("received {found} floats, expected {expected}")]
    LengthMismatch { expected: u64, found: u64 },
    #[error("it received an update before the full state")]
    MissingState,
}

/// A shard's outgoing replication log, and the push records that it retains for the run's log.
#[derive(Debug)]
pub(super) struct ReplicationLog<B> {
    /// Whether the run has standbys. If so, the shard retains the data that a standby may need later.
    is_enabled: bool,
    /// Whether the log is currently being streamed to a standby.
    is_streaming: bool,
    /// Entries that have not been sent yet.
    unsent: VecDeque<(LogEntry, LogPayload<B>)>,
    /// The push records that have not been confirmed as written to the run's log.
    pub(super) unconfirmed_records: VecDeque<SettledPushRecord>,
    /// The pushes with which the coordinator closed the last step.
    last_cohort: Vec<CohortEntry>,
    /// Reusable buffers for gradients that are computed for the standby. The most recent ones may still be in
    /// flight.
    spare_gradients: Recycler<Vec<f32>>,
}

impl<B> ReplicationLog<B> {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            is_enabled: plan.cluster.replicas > 0,
            is_streaming: false,
            unsent: VecDeque::new(),
            unconfirmed_records: VecDeque::new(),
            last_cohort: Vec::new(),
            spare_gradients: Recycler::default(),
        }
    }

    /// Returns a buffer to the pool, to be reused after it has been sent.
    fn recycle(&mut self, buffer: SharedSlice) {
        self.spare_gradients.recycle(buffer);
        self.spare_gradients.trim_free(SPARE_GRADIENTS_MAX);
    }
}

impl<B: PushedGradient> Shard<B> {
    /// Removes and returns the next unsent log entry. There is one entry for each [`Effect::Replicate`].
    pub fn next_log_entry(&mut self) -> Option<(LogEntry, LogPayload<B>)> {
        self.log.unsent.pop_front()
    }

    /// Starts streaming to a standby: first the full state, and then every change.
    pub fn begin_replication(&mut self, out: &mut Vec<Effect>) {
        self.log.unsent.clear();
        self.log.is_streaming = true;
        let (full_state, floats) = self.full_state();
        self.append_to_log(
            LogEntry::FullCopy(Box::new(full_state)),
            LogPayload::with_tables(floats, self.tables.clone()),
            out,
        );
        // If a step takes one push from every worker, only their mean is logged, once all have arrived.
        if self.closes_steps_locally() {
            return;
        }
        let entries = self.held.values().map(|held| match held.gradient.clone() {
            Some(gradient) => (LogEntry::Held(held.to_logged()), LogPayload::Gradient(gradient)),
            None => (LogEntry::Folded(held.to_logged()), LogPayload::None),
        });
        for (log_entry, payload) in Vec::from_iter(entries) {
            self.append_to_log(log_entry, payload, out);
        }
    }

    /// Stops streaming and discards the unsent entries, because the standby is gone.
    pub fn end_replication(&mut self) {
        self.log.is_streaming = false;
        self.log.unsent.clear();
    }

    /// Logs that the standby has the full state. From this point, the primary exposes only changes that the
    /// standby has confirmed.
    pub fn log_sync_complete(&mut self, out: &mut Vec<Effect>) {
        self.append_to_log(LogEntry::InSync, LogPayload::None, out);
    }

    fn append_to_log(&mut self, log_entry: LogEntry, floats: LogPayload<B>, out: &mut Vec<Effect>) {
        if self.log.is_streaming {
            self.log.unsent.push_back((log_entry, floats));
            out.push(Effect::Replicate);
        }
    }

    pub(super) fn log_command(&mut self, now: Time, command: &ShardCommand, out: &mut Vec<Effect>) {
        if self.log.is_streaming {
            self.append_to_log(
                LogEntry::Command { at_us: now.0, command: command.clone() },
                LogPayload::None,
                out,
            );
        }
    }

    pub(super) fn log_push(&mut self, now: Time, held: &HeldPush<B>, out: &mut Vec<Effect>) {
        if let (true, Some(gradient)) = (self.log.is_streaming, held.gradient.clone()) {
            let log_entry = LogEntry::Push { at_us: now.0, logged: held.to_logged(), is_compensated: false };
            self.append_to_log(log_entry, LogPayload::Gradient(gradient), out);
        }
    }

    /// Logs a push with delay compensation. The standby does not know which parameters the worker pulled, so
    /// it receives the corrected gradient.
    pub(super) fn log_compensated(
        &mut self,
        now: Time,
        held: &HeldPush<B>,
        push: CompensatedPush<'_>,
        out: &mut Vec<Effect>,
    ) {
        if !self.log.is_streaming {
            return;
        }
        let mut shared =
            take_or_allocate(&mut self.log.spare_gradients, self.shape.parameter_count() as usize);
        let corrected = Arc::get_mut(&mut shared).expect("a spare buffer has no readers");
        self.store.write_compensated(push, corrected);
        let log_entry = LogEntry::Push { at_us: now.0, logged: held.to_logged(), is_compensated: true };
        self.append_to_log(log_entry, LogPayload::Pieces(vec![shared.clone()]), out);
        self.log.recycle(shared);
    }

    /// Logs the mean of a step's pushes, and returns it. `None` if there is no standby or no push.
    pub(super) fn log_step(
        &mut self,
        now: Time,
        members: &BTreeMap<CohortEntry, HeldPush<B>>,
        out: &mut Vec<Effect>,
    ) -> Option<SharedSlice> {
        if !self.log.is_streaming || members.is_empty() {
            return None;
        }
        let mut shared =
            take_or_allocate(&mut self.log.spare_gradients, self.shape.parameter_count() as usize);
        let mean = Arc::get_mut(&mut shared).expect("a spare buffer has no readers");
        let parts = members.values().map(|h| h.contribution(ClientWeighting::Examples));
        reduce::weighted_mean(parts, mean).expect("pushes are checked when they arrive");
        let pushes = members.values().map(HeldPush::to_logged).collect();
        let payload_bytes = 4 * shared.len() as u64;
        let log_entry = LogEntry::Step { at_us: now.0, pushes, payload_bytes };
        self.append_to_log(log_entry, LogPayload::Pieces(vec![shared.clone()]), out);
        self.log.recycle(shared.clone());
        Some(shared)
    }

    pub(super) fn log_assignment(
        &mut self,
        publication: PublicationId,
        slices: &[SharedSlice],
        state: Option<&ScriptState>,
        tables: Tables,
        out: &mut Vec<Effect>,
    ) {
        let floats = Vec::from_iter(slices.iter().chain(state.map(|state| state.part.words())).cloned());
        let payload_bytes = floats.iter().map(|floats| 4 * floats.len() as u64).sum();
        let log_entry = LogEntry::Assign { publication, state: state.map(ScriptState::size), payload_bytes };
        self.append_to_log(log_entry, LogPayload::with_tables(floats, tables), out);
    }

    /// Replays the assignment of published parameters on the standby.
    fn replay_assignment(
        &mut self,
        publication: PublicationId,
        size: Option<StateSize>,
        floats: &[f32],
    ) -> Result<(), ReplicationError> {
        let (mut rest, state) = split_state(floats, size.unwrap_or_default())?;
        let (expected, found) = (self.shape.parameter_count(), rest.len() as u64);
        if expected != found {
            return Err(ReplicationError::LengthMismatch { expected, found });
        }
        let slices = self.shape.parts.iter().map(|part| {
            let (slice, later) = rest.split_at(part.elements as usize);
            rest = later;
            Arc::new(slice.to_vec())
        });
        self.assign_between_steps(publication, slices.collect(), size.map(|_| state));
        Ok(())
    }

    pub(super) fn log_digest_if_due(&mut self, out: &mut Vec<Effect>) {
        let version = self.store.version();
        if self.log.is_streaming && version.0.is_multiple_of(DIGEST_INTERVAL_VERSIONS) {
            let digest = self.digest();
            self.append_to_log(LogEntry::Digest { version, digest }, LogPayload::None, out);
        }
    }

    /// Emits the record of a settled push. With standbys, the record is also retained until it is confirmed
    /// as written to the run's log.
    pub(super) fn emit_record(&mut self, mut record: SettledPushRecord, out: &mut Vec<Effect>) {
        // In the event log, versions count optimizer steps.
        let assignments = self.publications.assignments;
        record.base.0 = record.base.0.saturating_sub(assignments);
        if let Outcome::Applied { version, .. } = &mut record.outcome {
            version.0 -= assignments;
        }
        if self.log.is_enabled {
            self.log.unconfirmed_records.push_back(record);
        }
        out.push(Effect::Record(record));
    }

    pub(super) fn confirm_records(&mut self, records: u64) {
        while self.log.unconfirmed_records.front().is_some_and(|record| record.number <= records) {
            self.log.unconfirmed_records.pop_front();
        }
    }

    /// Records the pushes with which the coordinator has closed a step.
    pub(super) fn set_last_cohort(&mut self, cohort: &[CohortEntry]) {
        if self.log.is_enabled {
            cohort.clone_into(&mut self.log.last_cohort);
        }
    }

    /// The pushes with which the coordinator closed the step before the open one.
    pub fn last_cohort(&self) -> &[CohortEntry] {
        &self.log.last_cohort
    }

    /// Whether the run has standbys. If so, push payloads are retained in their original encoding, since any
    /// of them may be sent to a standby.
    pub fn is_replicated(&self) -> bool {
        self.log.is_enabled
    }

    /// Whether the coordinator has ended training, and will open no further round.
    pub fn is_concluded(&self) -> bool {
        self.is_concluded
    }

    /// The lineage that the shard is in.
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// A digest of the parameters, the optimizer state, the clocks and a subset of the embedding rows. It is
    /// identical on every replica.
    pub fn digest(&self) -> u64 {
        let mut lanes = [0x9e37_79b9_7f4a_7c15_u64; 8];
        let mut add = |lane: usize, value: u64| {
            lanes[lane] = (lanes[lane] ^ value).wrapping_mul(0xff51_afd7_ed55_8ccd).rotate_left(31);
        };
        for slice in self.store.slices() {
            let vectors = std::iter::once(&slice.parameters).chain(&slice.optimizer_state.vectors);
            for vector in vectors.chain(&slice.reference) {
                for chunk in vector.chunks(8) {
                    chunk.iter().enumerate().for_each(|(lane, x)| add(lane, x.to_bits().into()));
                }
            }
            add(0, slice.optimizer_state.updates);
        }
        self.tables
            .iter()
            .for_each(|(_, table)| add(2, table.digest(self.store.version().0 / DIGEST_INTERVAL_VERSIONS)));
        let clocks = self.ledger.first_unsettled().flat_map(|(worker, sequence)| {
            let clock = self.ledger.clock(worker).unwrap_or_default();
            [worker.0.into(), sequence.0, clock.0]
        });
        [self.store.version().0, self.open_step.0, self.counters.examples.0, self.counters.pushes]
            .into_iter()
            .chain(clocks)
            .for_each(|value| add(1, value));
        lanes
            .into_iter()
            .fold(0, |all: u64, lane| (all ^ lane).wrapping_mul(0xc4ce_b9fe_1a85_ec53) ^ (all >> 29))
    }

    fn full_state(&mut self) -> (ShardCopy, Vec<Arc<Vec<f32>>>) {
        let slices = self.store.slices();
        let updates = slices.iter().map(|s| s.optimizer_state.updates).collect();
        let mut floats = Vec::new();
        for SliceState { parameters, optimizer_state, reference } in slices {
            floats.push(parameters);
            floats.extend(optimizer_state.vectors);
            floats.extend(reference);
        }
        if let Some(previous) = &self.previous_snapshot {
            floats.extend(previous.parameters().cloned());
        }
        floats.extend(self.running_sum.elements.clone());
        let script_state = &self.publications.state;
        floats.extend((!script_state.part.is_empty()).then(|| Arc::clone(script_state.part.words())));
        let previous = self.previous_snapshot.as_ref().map(|p| PreviousSnapshot {
            version: p.version,
            step: p.step,
            examples: p.examples,
            pushes: p.pushes,
            updated_at_us: p.updated_at.0,
        });
        // The standby settles the held pushes when it gets the mean of their step.
        let mut ledger = self.ledger.clone();
        if self.closes_steps_locally() {
            self.held.iter().for_each(|(entry, held)| ledger.undo_held_push(entry.worker, held.push.step));
        }
        let full_state = ShardCopy {
            version: self.store.version(),
            open_step: self.open_step,
            examples: self.counters.examples,
            pushes: self.counters.pushes,
            updated_at_us: self.counters.updated_at.0,
            partial: self.partial_pushes,
            started: self.has_started,
            concluded: self.is_concluded,
            membership: ledger.membership(),
            tasks: self.tasks.clone(),
            last_cohort: self.log.last_cohort.clone(),
            workers: ledger.clocks(),
            records: self.log.unconfirmed_records.iter().copied().collect(),
            updates,
            previous,
            has_running_sum: self.running_sum.elements.is_some(),
            stage: self.stage,
            publication: self.publications.last,
            assignments: self.publications.assignments,
            state: script_state.size(),
            payload_bytes: floats.iter().map(|f| 4 * f.len() as u64).sum(),
        };
        (full_state, floats)
    }

    /// Creates a replica of another server's shard from its full state and the accompanying floats.
    ///
    /// # Errors
    /// If the number of floats does not match the shard, or the plan's variables cannot be placed on shards.
    ///
    /// # Panics
    /// Does not panic with a validated plan.
    pub(crate) fn from_full_state(
        plan: &Plan,
        (run, lineage, id): (RunId, Lineage, ShardId),
        full_state: ShardCopy,
        floats: &[f32],
        tables: Tables,
    ) -> Result<Self, ReplicationError> {
        let plan_error = |error: PlanError| ReplicationError::Rejected(error.to_string());
        let shape = ShardShape::new(&plan.placement().map_err(plan_error)?, id, plan.codecs);
        let (floats, state) = split_state(floats, full_state.state)?;
        let vectors = plan.server_optimizer().state_names().len();
        let has_reference = Patch::for_codec(plan.codecs.pull).is_some();
        let (parameters, has_previous) = (shape.parameter_count(), full_state.previous.is_some());
        let optional = [has_reference, has_previous, full_state.has_running_sum].map(u64::from);
        let expected = parameters * (1 + vectors as u64 + optional.iter().sum::<u64>());
        if expected != floats.len() as u64 || full_state.updates.len() != shape.parts.len() {
            return Err(ReplicationError::LengthMismatch { expected, found: floats.len() as u64 });
        }
        let mut rest = floats;
        let mut take = |len: u64| {
            let (head, later) = rest.split_at(len as usize);
            rest = later;
            head.to_vec()
        };
        let parts = shape.parts;
        let slices = parts.iter().zip(&full_state.updates).map(|(part, &updates)| {
            let parameters = Arc::new(take(part.elements));
            let vectors = (0..vectors).map(|_| Arc::new(take(part.elements))).collect();
            let reference = has_reference.then(|| Arc::new(take(part.elements)));
            SliceState { parameters, optimizer_state: OptimizerState { vectors, updates }, reference }
        });
        let slices = slices.collect();
        let mut shard =
            Self::with_slices(plan, (run, lineage, id), full_state.version, slices).map_err(plan_error)?;
        shard.tables.replace(tables);
        shard.stage = full_state.stage;
        shard.publications = Publications::restored(full_state.publication, full_state.assignments, state);
        shard.previous_snapshot = full_state.previous.map(|p| {
            let slices = parts.iter().map(|&part| (part, Arc::new(take(part.elements)))).collect();
            let counters =
                UpdateCounters { examples: p.examples, pushes: p.pushes, updated_at: Time(p.updated_at_us) };
            ParameterStore::snapshot_from_slices(p.version, p.step, counters, slices)
        });
        shard.running_sum.elements = full_state.has_running_sum.then(|| Arc::new(take(parameters)));
        shard.ledger =
            Ledger::from_clocks(rules::outcomes_max(plan), full_state.membership, full_state.workers);
        (shard.open_step, shard.partial_pushes) = (full_state.open_step, full_state.partial);
        shard.counters = UpdateCounters {
            examples: full_state.examples,
            pushes: full_state.pushes,
            updated_at: Time(full_state.updated_at_us),
        };
        (shard.has_started, shard.is_concluded, shard.tasks) =
            (full_state.started, full_state.concluded, full_state.tasks);
        shard.log.last_cohort = full_state.last_cohort;
        shard.log.unconfirmed_records = full_state.records.into();
        shard.resume_snapshots();
        Ok(shard)
    }

    /// Applies a log entry. The resulting effects are discarded, because a standby does not reply to workers.
    pub(crate) fn replay_entry(
        &mut self,
        log_entry: LogEntry,
        floats: B,
        tables: Tables,
    ) -> Result<(), ReplicationError> {
        let mut discarded = Vec::new();
        match log_entry {
            LogEntry::Held(logged) => self.restore_held(logged, Some(floats)),
            LogEntry::Folded(logged) => self.restore_held(logged, None),
            LogEntry::Push { at_us, logged, .. } => {
                self.handle_push(Time(at_us), HeldPush::from_logged(logged, Some(floats)), &mut discarded)
                    .map_err(|reason| ReplicationError::Rejected(reason.to_string()))?;
            }
            LogEntry::Step { at_us, pushes, .. } => {
                let (expected, found) = (self.shape.parameter_count(), floats.count() as u64);
                if expected != found {
                    return Err(ReplicationError::LengthMismatch { expected, found });
                }
                let mut members = BTreeMap::new();
                for logged in pushes {
                    let held = HeldPush::from_logged(logged, None);
                    let (worker, push) = (held.worker, &held.push);
                    let is_next =
                        self.ledger.next_push(worker).is_some_and(|next| next.sequence == push.sequence);
                    if !is_next {
                        let what = format!("push {} of {worker} is out of order", push.sequence);
                        return Err(ReplicationError::Rejected(what));
                    }
                    self.tables.check_gradients(&push.rows).map_err(ReplicationError::Rejected)?;
                    self.accept_push(&held, push.step.next());
                    members.insert(held.entry(), held);
                }
                self.apply_step(Time(at_us), members, BTreeMap::new(), Some(floats.floats()), &mut discarded);
            }
            LogEntry::Command { at_us, command } => self.handle_command(Time(at_us), command, &mut discarded),
            LogEntry::Assign { publication, state, .. } => {
                self.tables.replace(tables);
                self.replay_assignment(publication, state, floats.floats())?
            }
            LogEntry::Digest { version, digest: expected } => {
                if version != self.store.version() {
                    return Err(ReplicationError::VersionMismatch {
                        expected: version,
                        found: self.store.version(),
                    });
                }
                let found = self.digest();
                if expected != found {
                    return Err(ReplicationError::DigestMismatch { version, expected, found });
                }
            }
            LogEntry::FullCopy(_) | LogEntry::InSync => {}
        }
        Ok(())
    }

    fn restore_held(&mut self, logged: LoggedPush, gradient: Option<B>) {
        let held = HeldPush::from_logged(logged, gradient);
        self.held.insert(held.entry(), held);
    }

    /// Moves the shard into a new lineage, preserving every settled or held push.
    ///
    /// No worker is a member until it rejoins, and pending requests are dropped. The records after number
    /// `logged` are missing from the run's log, and are emitted again.
    #[must_use]
    pub fn into_lineage(mut self, lineage: Lineage, logged: u64, out: &mut Vec<Effect>) -> Self {
        self.lineage = lineage;
        self.has_started = false;
        self.last_report_at = Time(0);
        self.groups.clear();
        let Publications { last, assignments, state, .. } = std::mem::take(&mut self.publications);
        self.publications = Publications::restored(last, assignments, state);
        self.ledger.clear_membership();
        self.parked.clear();
        self.deferred_requests.clear();
        self.unannounced_tasks.clear();
        self.base_snapshots.clear();
        self.tasks.clear();
        self.cut = super::CutState::None;
        if let Some(collector) = &mut self.residuals {
            collector.leave_lineage();
        }
        self.end_replication();
        self.held.values_mut().for_each(|held| held.session = NO_SESSION);
        self.snapshots.clear_waiters();
        self.confirm_records(logged);
        out.extend(self.log.unconfirmed_records.iter().copied().map(Effect::Record));
        self
    }
}

/// Splits the script's state off the end of a log entry's floats.
fn split_state(floats: &[f32], size: StateSize) -> Result<(&[f32], ScriptState), ReplicationError> {
    let (expected, found) = (size.part.div_ceil(4), floats.len() as u64);
    let start = found.checked_sub(expected).ok_or(ReplicationError::LengthMismatch { expected, found })?;
    let (before, words) = floats.split_at(start as usize);
    let part = Blob::from_words(words.to_vec(), size.part as usize);
    Ok((before, ScriptState { part, total: size.total }))
}

#[cfg(test)]
mod tests;
