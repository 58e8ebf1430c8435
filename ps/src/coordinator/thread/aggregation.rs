//! Passes rounds from the shards to the aggregator, and its results to the coordinator core.

use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use crossbeam::channel;
use windlass_common::ids::{ShardId, Step};
use windlass_common::records::ReleasedSum;
use windlass_common::slice_map::SliceMap;
use windlass_ps_core::coordinator::{Aggregated, Event};
use windlass_ps_core::shard::RoundPart;

use super::CoordinatorThread;
use crate::aggregator::Round;
use crate::connections::push_payload::Gradient;
use crate::coordinator::aggregator_link::Export;
use crate::coordinator::decisions::DECISIONS_FILE;
use crate::coordinator::message::CoordinatorInput;

impl CoordinatorThread {
    /// Adds a shard's part, and starts the aggregator once the round is whole.
    pub(super) fn add_round_part(&mut self, shard: ShardId, part: Option<RoundPart<Gradient>>) {
        let whole = self.aggregator.export.take_if(|export| {
            export.parts.insert(shard, part);
            export.parts.len() == self.plan.cluster.shards() as usize
        });
        let Some(Export { step, cohort, quorum, parts }) = whole else { return };
        let Some(parts) = parts.into_values().collect() else {
            return self.on_aggregated(Ok(Aggregated::Retry), self.aggregator.state.clone());
        };
        let (layout, placement) =
            self.plan.layout().ok().zip(self.plan.placement().ok()).expect("the plan is valid");
        let round = Round {
            plan: Arc::new(self.plan.clone()),
            run: self.run,
            step,
            quorum,
            released: self.decisions.released().to_vec(),
            state: self.aggregator.state.clone(),
            cohort,
            slices: SliceMap::new(&layout, &placement),
            parts,
            released_sums: self.decisions.released_sums().to_vec(),
            record_release: Box::new(self.release_recorder(step)),
        };
        let inputs = self.input_sender.clone();
        let done = move |result, state| drop(inputs.send(CoordinatorInput::Aggregated { result, state }));
        let thread =
            self.aggregator.thread.as_ref().expect("the server starts only with its plan's aggregator");
        thread.submit(round, Box::new(done));
        self.aggregator.is_busy = true;
    }

    pub(super) fn on_aggregated(&mut self, result: Result<Aggregated, String>, state: Bytes) {
        (self.aggregator.proposed_state, self.aggregator.is_busy) = (Some(state), false);
        self.aggregator.is_applying = matches!(result, Ok(Aggregated::Apply { .. }));
        self.handle_event(Event::Aggregated { lineage: self.core.lineage(), result });
        self.aggregator.is_applying = false;
        self.aggregator.proposed_state = None;
    }

    /// Returns the function with which the aggregator has this thread log a release.
    fn release_recorder(
        &mut self,
        round: Step,
    ) -> impl Fn(Option<ReleasedSum>) -> anyhow::Result<()> + use<> {
        let (inputs, (lifetime, ended)) = (self.input_sender.clone(), channel::bounded(0));
        self.aggregator.lifetime = Some(lifetime);
        move |sum| {
            let (done, recorded) = channel::bounded(1);
            let _ = inputs.send(CoordinatorInput::Release { round, sum, done });
            let result = channel::select! {
                recv(recorded) -> result => result.ok(),
                recv(ended) -> _ => None,
            };
            result
                .context("the run has rolled back or ended")?
                .with_context(|| format!("{DECISIONS_FILE} cannot be written"))
        }
    }
}
