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

/// The outcome of a run.
#[derive(Debug)]
pub struct Run {
    /// The plan of the run.
    pub plan: Plan,
    /// Its variables end to end.
    pub layout: Layout,
    /// The shard that owns each of them.
    pub placement: Placement,
    /// How it ended.
    pub stop: StopReason,
    /// The result, in layout order; empty if the run failed.
    pub parameters: Vec<f32>,
    /// What each shard did.
    pub histories: Vec<History>,
    /// Every gradient that was computed.
    pub gradients: RecordedPushes,
    /// The pushes that the run has gone back over.
    pub rolled_back_pushes: Vec<(WorkerId, RecordedPush)>,
    /// The rounds that were opened, and the clients that they asked.
    pub opened_rounds: Vec<(Step, Vec<ClientTask>)>,
    /// The steps that the coordinator closed, and their cohorts.
    pub closed_steps: Vec<(Step, Vec<CohortEntry>)>,
    /// The members of each membership version, and how many steps had been closed when it began.
    pub memberships: Vec<(usize, Vec<Member>)>,
    /// Workers that have said that their part is done. Shards may not have heard of it.
    pub done_workers: BTreeSet<WorkerId>,
    /// For each shard the pushes that count elsewhere and not on it.
    pub partial_pushes: Vec<u64>,
    /// Messages delivered.
    pub deliveries: u64,
    /// Workers that died.
    pub deaths: u64,
    /// Times that a worker lost its connections.
    pub connection_losses: u64,
    /// Microseconds for which processes were stopped and links cut, altogether.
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
            stop: self.stop.expect("a run is over when it is handed out"),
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

/// Puts the whole model together from the values that each shard had at the end.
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
    /// The values of the whole model that one shard owns.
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

    /// Pushes that changed the model, on one shard.
    pub fn applied_count(&self, shard: ShardId) -> usize {
        let applied = |r: &&SettledPushRecord| matches!(r.outcome, Outcome::Applied { .. });
        self.histories[shard.index()].records().filter(applied).count()
    }
}
