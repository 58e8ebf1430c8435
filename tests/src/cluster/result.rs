//! Holds the outcome of a simulated run.

use std::collections::BTreeSet;

use windlass_common::ids::{ShardId, Step, WorkerId};
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::Plan;
use windlass_common::wire::{ClientTask, CohortEntry, Member, Outcome, SettledPushRecord, StopReason};

use windlass_ps_core::store::Snapshot;

use super::Cluster;
use super::driver::{RecordedPush, RecordedPushes};
use super::history::History;
use crate::tables::TableContents;

/// The result and recorded history of a simulated run.
#[derive(Debug)]
pub struct Run {
    /// The plan of the run.
    pub plan: Plan,
    /// The position of each variable in the flat parameter vector.
    pub layout: Layout,
    /// The assignment of the model's slices to shards.
    pub placement: Placement,
    /// The reason why the run ended.
    pub stop: StopReason,
    /// The final parameters, in layout order. Empty if the run failed.
    pub parameters: Vec<f32>,
    /// The recorded history of each shard.
    pub histories: Vec<History>,
    /// Every gradient that was computed.
    pub gradients: RecordedPushes,
    /// The pushes that a rollback discarded.
    pub rolled_back_pushes: Vec<(WorkerId, RecordedPush)>,
    /// The rounds that were opened, and the clients selected for each.
    pub opened_rounds: Vec<(Step, Vec<ClientTask>)>,
    /// The steps that the coordinator closed, and their cohorts.
    pub closed_steps: Vec<(Step, Vec<CohortEntry>)>,
    /// For each membership version, the number of steps closed before it began, and its members.
    pub memberships: Vec<(usize, Vec<Member>)>,
    /// The workers that reported that they finished training. The shards may not have been notified.
    pub done_workers: BTreeSet<WorkerId>,
    /// For each shard, the number of pushes that counted on other shards but not on this one.
    pub partial_pushes: Vec<u64>,
    /// The number of messages delivered.
    pub deliveries: u64,
    /// The number of worker crashes.
    pub deaths: u64,
    /// The number of times that a worker lost its connections.
    pub connection_losses: u64,
    /// The total duration of all process pauses and network partitions, in microseconds.
    pub paused_us: u64,
}

impl Cluster<'_> {
    pub(super) fn into_run(self) -> Run {
        let (mut parameters, mut partial_pushes) = (Vec::new(), Vec::new());
        if self.stop == Some(StopReason::Completed) {
            parameters =
                assemble_parameters(&self.layout, &self.placement, self.results.values().map(|(s, _)| s));
            partial_pushes = self.results.values().map(|(_, missing)| *missing).collect();
        }
        Run {
            plan: self.plan,
            layout: self.layout,
            placement: self.placement,
            stop: self.stop.expect("the run has ended before its result is collected"),
            parameters,
            histories: self.histories,
            gradients: self.gradients,
            rolled_back_pushes: Vec::new(),
            opened_rounds: self.opened_rounds,
            closed_steps: self.closed_steps,
            memberships: Vec::new(),
            done_workers: BTreeSet::new(),
            partial_pushes,
            deliveries: self.deliveries,
            deaths: self.deaths,
            connection_losses: self.connection_losses,
            paused_us: 0,
        }
    }
}

/// Assembles the full parameter vector from the final snapshot of each shard.
pub(crate) fn assemble_parameters<'a>(
    layout: &Layout,
    placement: &Placement,
    parts: impl Iterator<Item = &'a Snapshot>,
) -> Vec<f32> {
    let mut values = vec![f32::NAN; layout.total() as usize];
    for snapshot in parts {
        for (part, floats) in snapshot.changed_since(None, &[]) {
            let slice = placement.slices()[part.slice as usize];
            let start = layout.range(slice.variable).start + slice.start as usize;
            values[start..start + floats.len()].copy_from_slice(&floats);
        }
    }
    values
}

impl Run {
    /// Extracts the elements that `shard` owns from a vector that covers the whole model.
    pub fn shard_elements(&self, shard: ShardId, whole: &[f32]) -> Vec<f32> {
        let mut part = Vec::with_capacity(self.placement.values_of(shard) as usize);
        for slice in self.placement.of_shard(shard) {
            let start = self.layout.range(slice.variable).start + slice.start as usize;
            part.extend_from_slice(&whole[start..start + slice.len as usize]);
        }
        part
    }

    /// The final embedding tables of a sync run.
    pub fn tables(&self) -> Vec<TableContents> {
        TableContents::join(self.histories.iter().filter_map(|history| Some(history.final_tables.clone()?.1)))
    }

    /// Returns the number of pushes that `shard` applied.
    pub fn applied_count(&self, shard: ShardId) -> usize {
        let applied = |r: &&SettledPushRecord| matches!(r.outcome, Outcome::Applied { .. });
        self.histories[shard.index()].records().filter(applied).count()
    }
}
