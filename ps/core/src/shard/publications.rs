//! Replaces a shard's parameters with those that a worker publishes, and answers fetches.
//!
//! A worker first sends an `Upload` to every shard. The coordinator then commands all shards to assign the
//! uploaded parameters, at the same position in each command stream. As a result, a publication has no effect
//! if its worker dies midway, and a checkpoint includes it on either all shards or none.

use std::collections::BTreeMap;

use windlass_common::blob::{Blob, even_part};
use windlass_common::embedding::Tables;
use windlass_common::ids::{Version, WorkerId};
use windlass_common::wire::{Fetch, PublicationId, Reject, StateSize, WorkCounts};

use super::{Effect, Reply, Shard};
use crate::rules::ApplyRule;
use crate::store::{PushedGradient, SharedSlice, UpdateCounters};
use crate::{SessionId, Time};

/// A shard's part of a script's opaque state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScriptState {
    /// The bytes on this shard. The state is split evenly over the shards, in order.
    pub part: Blob,
    /// The length of the whole state across all shards, in bytes.
    pub total: u64,
}

impl ScriptState {
    /// The lengths of this shard's part and of the whole state.
    pub fn size(&self) -> StateSize {
        StateSize { part: self.part.len() as u64, total: self.total }
    }
}

/// One shard's part of the parameters and state that a worker publishes.
#[derive(Clone, Debug)]
pub struct Upload {
    /// The sequence number of this upload among the worker's uploads.
    pub number: u64,
    /// The shard's slices, in order. An empty one stands for the parameters that it has when the upload arrives.
    pub slices: Vec<SharedSlice>,
    /// The new script state, or `None` to keep the stored state.
    pub state: Option<ScriptState>,
    /// The shard's part of the embedding tables that are replaced.
    pub tables: Tables,
}

/// A shard's record of the latest publication, with its pending uploads and fetches.
#[derive(Debug, Default)]
pub(super) struct Publications {
    /// The ID of the latest publication.
    pub(super) last: PublicationId,
    /// The number of versions that were created by publications instead of optimizer steps.
    pub(super) assignments: u64,
    /// This shard's part of the script state that was last published.
    pub(super) state: ScriptState,
    /// The number of each worker's latest upload, and the upload itself until it is assigned.
    uploads: BTreeMap<WorkerId, (u64, Option<Upload>)>,
    /// The fetches that wait for the run to start, at most one per stream.
    fetches: BTreeMap<SessionId, (WorkerId, Fetch)>,
}

impl Publications {
    pub(super) fn restored(last: PublicationId, assignments: u64, state: ScriptState) -> Self {
        Self { last, assignments, state, ..Self::default() }
    }

    /// Drops the upload and the fetch of a worker's earlier incarnation.
    pub(super) fn forget(&mut self, worker: WorkerId) {
        self.uploads.remove(&worker);
        self.fetches.retain(|_, (requester, _)| *requester != worker);
    }

    /// Drops the fetch of a stream that has ended.
    pub(super) fn on_session_closed(&mut self, session: SessionId) {
        self.fetches.remove(&session);
    }

    pub(super) fn fetching_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.fetches.keys().copied()
    }
}

impl<B: PushedGradient> Shard<B> {
    pub(super) fn handle_upload(
        &mut self,
        session: SessionId,
        worker: WorkerId,
        mut upload: Upload,
        out: &mut Vec<Effect>,
    ) -> Result<(), Reject> {
        for (slice, current) in upload.slices.iter_mut().zip(self.store.parameters()) {
            if slice.is_empty() {
                *slice = current;
            }
        }
        let lengths = upload.slices.iter().map(|slice| slice.len() as u64);
        let is_even = |state: &ScriptState| {
            state.part.len() == even_part(state.total, self.shard_count, self.shape.shard.0).len()
        };
        if !lengths.eq(self.shape.parts.iter().map(|part| part.elements)) || !upload.state.iter().all(is_even)
        {
            let reason = format!("the upload does not have the lengths of {}", self.shape.shard);
            return Err(Reject::InvalidCall { reason });
        }
        // A duplicate that was delayed on a broken stream must not replace a later upload.
        if self.publications.uploads.get(&worker).is_none_or(|(latest, _)| upload.number > *latest) {
            self.publications.uploads.insert(worker, (upload.number, Some(upload)));
        }
        let counts = self.averaging.as_ref().map(|averaging| averaging.counts).unwrap_or_default();
        out.push(Effect::Reply { session, reply: Reply::Uploaded { counts } });
        Ok(())
    }

    /// Executes the coordinator's command to replace the parameters with a worker's upload.
    pub(super) fn assign_upload(
        &mut self,
        now: Time,
        (worker, number): (WorkerId, u64),
        publication: PublicationId,
        counts: WorkCounts,
        out: &mut Vec<Effect>,
    ) {
        let latest = self.publications.uploads.get_mut(&worker).filter(|(latest, _)| *latest == number);
        let Some(Upload { slices, state, tables, .. }) = latest.and_then(|(_, upload)| upload.take()) else {
            return;
        };
        self.tables.replace(tables.clone());
        let Some(averaging) = &mut self.averaging else {
            self.log_assignment(publication, &slices, state.as_ref(), tables, out);
            self.assign_between_steps(publication, slices, state);
            return;
        };
        if counts.records >= averaging.counts.records {
            averaging.counts = counts;
        }
        self.store.assign(slices, Version(counts.steps.0));
        self.publications.last = publication;
        self.open_step = counts.steps;
        self.counters = UpdateCounters {
            examples: counts.examples,
            pushes: counts.records,
            updated_at: self.recorded_time(now),
        };
        if let Some(state) = state {
            self.publications.state = state;
            self.set_restart_point(out);
        }
        self.after_apply(now, out);
    }

    /// Assigns parameters in a run whose workers push updates. The assignment creates a new version, but does
    /// not count as a step.
    pub(super) fn assign_between_steps(
        &mut self,
        publication: PublicationId,
        slices: Vec<SharedSlice>,
        state: Option<ScriptState>,
    ) {
        self.store.assign(slices, self.store.version().next());
        if let ApplyRule::Mix { .. } = self.apply_rule {
            // Otherwise, a stale push would mix the replaced parameters back in.
            self.base_snapshots
                .replace(&self.store.snapshot(self.open_step, self.counters).parameters_only());
        }
        self.publications.last = publication;
        self.publications.assignments += 1;
        if let Some(state) = state {
            self.publications.state = state;
        }
    }

    pub(super) fn handle_fetch(
        &mut self,
        session: SessionId,
        worker: WorkerId,
        wanted: Fetch,
        out: &mut Vec<Effect>,
    ) {
        self.publications.fetches.insert(session, (worker, wanted));
        self.answer_fetches(out);
    }

    pub(super) fn answer_fetches(&mut self, out: &mut Vec<Effect>) {
        if !self.has_started {
            return;
        }
        for (session, (_, wanted)) in std::mem::take(&mut self.publications.fetches) {
            let Publications { last: publication, ref state, .. } = self.publications;
            let mut slices = if wanted.parameters { self.store.parameters() } else { Vec::new() };
            for (values, part) in slices.iter_mut().zip(&self.shape.parts) {
                if wanted.constants.matches(part.slice, values) {
                    *values = SharedSlice::default();
                }
            }
            let state = if wanted.state { state.clone() } else { ScriptState::default() };
            let codecs = self.shape.parts.iter().map(|&part| wanted.codec_of(part)).collect();
            out.push(Effect::Reply { session, reply: Reply::Fetched { publication, slices, codecs, state } });
        }
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{Lineage, RunId, ShardId};
    use windlass_common::layout::{Initializer, Variable};
    use windlass_common::plan::Mode;
    use windlass_common::wire::Constants;

    use super::*;
    use crate::fixtures;

    #[test]
    fn uploads_keep_omitted_slices_and_fetches_omit_unchanged_constants() {
        let mut plan = fixtures::plan(Mode::Sync { backup: 0 }, 1, 1);
        plan.model.variables =
            ["a", "b", "c"].map(|name| Variable::new(name, &[1], Initializer::Zeros)).into();
        let mut shard = Shard::<Vec<f32>>::new(&plan, RunId(1), Lineage(0), ShardId(0)).unwrap();
        shard.has_started = true;
        let (session, worker, out) = (SessionId(0), WorkerId(0), &mut Vec::new());
        for (number, slices) in [(1, [vec![1.0], vec![2.0], vec![3.0]]), (2, [vec![], vec![5.0], vec![]])] {
            let slices = slices.map(SharedSlice::new).into();
            let upload = Upload { number, slices, state: None, tables: Tables::default() };
            shard.handle_upload(session, worker, upload, out).unwrap();
            shard.assign_upload(
                Time(0),
                (worker, number),
                PublicationId::default(),
                WorkCounts::default(),
                out,
            );
        }
        let constants = Constants::of([(0, &[1.0][..]), (1, &[2.0][..])].into_iter());
        shard.handle_fetch(
            session,
            worker,
            Fetch { parameters: true, state: false, constants, is_rounded: false },
            out,
        );
        let Some(Effect::Reply { reply: Reply::Fetched { slices, .. }, .. }) = out.pop() else {
            panic!("the fetch was not answered")
        };
        assert_eq!(slices, [vec![], vec![5.0], vec![3.0]].map(SharedSlice::new));
    }
}
