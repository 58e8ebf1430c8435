//! Holds the coordinator thread's state of its exchange with the aggregator.

use std::collections::BTreeMap;

use bytes::Bytes;
use crossbeam::channel::Sender;
use windlass_common::ids::{ShardId, Step};
use windlass_common::wire::CohortEntry;
use windlass_ps_core::shard::RoundPart;

use crate::aggregator::AggregatorThread;
use crate::connections::push_payload::Gradient;

/// One lineage's exchange with the aggregator.
#[derive(Default)]
pub(super) struct AggregatorLink {
    pub(super) thread: Option<AggregatorThread>,
    pub(super) export: Option<Export>,
    /// Whether the aggregator is working on a round.
    pub(super) is_busy: bool,
    /// The aggregator's state after the last round that it has closed.
    pub(super) state: Bytes,
    /// Its state for the checkpoint in progress.
    pub(super) state_at_cut: Bytes,
    /// Its state after the result that the core is handling.
    pub(super) proposed_state: Option<Bytes>,
    /// Whether that result changes the model. Noise does so even without a cohort.
    pub(super) is_applying: bool,
    /// Is dropped with the lineage, which wakes an aggregator that is waiting for a release.
    pub(super) lifetime: Option<Sender<()>>,
}

/// A round that some shards have yet to export.
pub(super) struct Export {
    pub(super) step: Step,
    pub(super) cohort: Vec<CohortEntry>,
    pub(super) quorum: usize,
    pub(super) parts: BTreeMap<ShardId, Option<RoundPart<Gradient>>>,
}
