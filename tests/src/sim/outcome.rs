//! Collects the outcome of a simulated run, with one history per lineage.

use windlass_common::wire::StopReason;

use super::restore::LineageHistory;
use super::{LINES, SimOutcome, World};
use crate::cluster::Run;
use crate::cluster::result::assemble_parameters;

impl World<'_> {
    pub(super) fn into_outcome(mut self) -> SimOutcome {
        assert!(
            self.ended_at.is_some(),
            "the run is deadlocked, with no pending messages or timeouts: {}",
            self.describe_waits()
        );
        let (mut values, mut partial) = (Vec::new(), Vec::new());
        if self.stop == Some(StopReason::Completed) {
            values =
                assemble_parameters(&self.layout, &self.placement, self.results.values().map(|(s, _)| s));
            partial = self.results.values().map(|(_, missing)| *missing).collect();
        }
        self.counts.add("retransmissions", self.net.retransmissions);
        self.counts.add("messages", self.delivered_messages);
        self.counts.add("virtual seconds", self.now / 1_000_000);
        for (what, count) in [("misread", self.disk.corrupt_reads), ("files lost", self.disk.lost_files)] {
            self.counts.add(what, count);
        }
        let checkpoints = self.saved_checkpoints();
        let log = LINES.with_borrow_mut(std::mem::take);
        let stop = self.stop.take().unwrap_or(StopReason::failed("the coordinator is gone"));
        let mut lineages = std::mem::take(&mut self.lineages);
        let is_replicated = self.has_replicas();
        let last = lineages.remove(&self.lineage).expect("every lineage has a history");
        let rolled_back_run = |history| {
            let stop = StopReason::failed("the run went back");
            self.build_run(history, stop, Vec::new(), Vec::new())
        };
        // A lineage that never started has no outcome.
        let is_started = |history: &LineageHistory| !is_replicated || history.is_started;
        let earlier_lineages = lineages.into_values().filter(is_started).map(rolled_back_run).collect();
        SimOutcome {
            earlier_lineages,
            checkpoints,
            run: self.build_run(last, stop, values, partial),
            counts: self.counts,
            log,
            exits: self.exits,
            ended_at: self.ended_at.unwrap_or(0),
            settled_span: self.settled_span,
        }
    }

    fn build_run(
        &self,
        history: LineageHistory,
        stop: StopReason,
        parameters: Vec<f32>,
        partial_pushes: Vec<u64>,
    ) -> Run {
        Run {
            plan: self.plan.clone(),
            layout: self.layout.clone(),
            placement: self.placement.clone(),
            stop,
            parameters,
            histories: history.histories,
            gradients: history.gradients,
            rolled_back_pushes: history.rolled_back_pushes,
            opened_rounds: history.opened_rounds,
            closed_steps: history.closed_steps,
            memberships: history.memberships,
            done_workers: history.done_workers,
            partial_pushes,
            deliveries: self.delivered_messages,
            deaths: self.counts.get("crashes"),
            connection_losses: self.counts.get("joined again"),
            paused_us: self.total_downtime_us,
        }
    }
}
