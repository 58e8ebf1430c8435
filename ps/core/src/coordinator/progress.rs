//! Aggregates the shards' reports into the overall progress of the run.
//!
//! `ProgressTracker` counts examples, steps and pushes, and maintains moving averages of the loss and of each
//! worker's staleness. Every push goes to every shard, so only shard 0's records are counted. The end of
//! training is detected from the shard that has applied the most examples.

use std::collections::BTreeMap;

use windlass_common::ids::{Examples, ServerId, ShardId, Step, WorkerId};
use windlass_common::wire::{Outcome, ServerMeter, SettledPushRecord};

/// The reported loss is a moving average over approximately this many pushes.
const LOSS_WINDOW_PUSHES: f32 = 50.0;
/// A worker's reported staleness is a moving average over approximately this many of its pushes.
const STALENESS_WINDOW_PUSHES: f32 = 20.0;

/// The progress of the run. Counts are those of shard 0, since every push goes to every shard.
#[derive(Debug, Default)]
pub(crate) struct ProgressTracker {
    /// The number of examples applied.
    examples: Examples,
    /// The highest number of examples applied on any shard. If shards apply pushes independently, their
    /// counts can differ, because a push may be void on only some shards.
    leading_shard_examples: Examples,
    steps: u64,
    /// The number of pushes settled, whether or not they were applied.
    pub(super) pushes: u64,
    /// The moving average of the training loss.
    pub(super) loss: Option<f32>,
    /// The number of pushes averaged in `loss`, capped at [`LOSS_WINDOW_PUSHES`].
    loss_sample_count: f32,
    /// When this lineage applied its first push, in microseconds since the Unix epoch.
    pub(super) first_applied_us: Option<u64>,
    /// The step that each worker has reached, according to its last settled push.
    clocks: BTreeMap<WorkerId, Step>,
    /// The moving average of each worker's staleness, over approximately [`STALENESS_WINDOW_PUSHES`] pushes.
    staleness: BTreeMap<WorkerId, f32>,
    /// The traffic and busy time that each server last reported.
    meters: BTreeMap<ServerId, ServerMeter>,
}

impl ProgressTracker {
    /// Creates a tracker that starts from the counts of a restored run.
    pub(crate) fn restored(examples: Examples, steps: u64) -> Self {
        Self { examples, leading_shard_examples: examples, steps, ..Self::default() }
    }

    /// The number of examples applied on shard 0.
    pub(crate) fn examples(&self) -> Examples {
        self.examples
    }

    /// The number of optimizer steps taken on shard 0.
    pub(crate) fn steps(&self) -> u64 {
        self.steps
    }

    pub(crate) fn add_records(&mut self, shard: ShardId, records: &[SettledPushRecord]) {
        let applied = records.iter().map(|r| r.examples_applied).max().unwrap_or_default();
        self.leading_shard_examples = self.leading_shard_examples.max(applied);
        if shard != ShardId(0) {
            return;
        }
        for record in records {
            self.pushes += 1;
            let clock = match record.outcome {
                Outcome::Late { step } => step,
                Outcome::Applied { .. } | Outcome::Void | Outcome::Rejected => record.step.next(),
            };
            self.clocks.insert(record.worker, clock);
            self.examples = self.examples.max(record.examples_applied);
            if let Outcome::Applied { version, staleness } = record.outcome {
                let latest = staleness as f32;
                let mean = self.staleness.entry(record.worker).or_insert(latest);
                *mean += (latest - *mean) / STALENESS_WINDOW_PUSHES;
                self.steps = self.steps.max(version.0);
                self.first_applied_us.get_or_insert(record.at_us);
                if record.examples == 0 {
                    continue;
                }
                let mean = self.loss.filter(|mean| mean.is_finite());
                self.loss_sample_count =
                    mean.map_or(1.0, |_| LOSS_WINDOW_PUSHES.min(self.loss_sample_count + 1.0));
                self.loss = Some(
                    mean.map_or(record.loss, |mean| mean + (record.loss - mean) / self.loss_sample_count),
                );
            }
        }
    }

    /// The number of examples applied on the shard that is furthest ahead. That shard is the first to notify
    /// workers that training has ended.
    pub(crate) fn leading_shard_examples(&self) -> Examples {
        self.leading_shard_examples
    }

    pub(crate) fn record_server_metrics(&mut self, server: ServerId, meter: ServerMeter) {
        self.meters.insert(server, meter);
    }

    pub(crate) fn clock(&self, worker: WorkerId) -> Step {
        self.clocks.get(&worker).copied().unwrap_or_default()
    }

    /// The mean staleness of a worker's recent pushes, or `None` if none has been applied.
    pub(crate) fn staleness(&self, worker: WorkerId) -> Option<f32> {
        self.staleness.get(&worker).copied()
    }

    /// The traffic and busy time of all servers together.
    pub(crate) fn total_meter(&self) -> ServerMeter {
        let sum = |part: fn(&ServerMeter) -> u64| self.meters.values().map(part).sum();
        ServerMeter {
            process: 0,
            payload_up: sum(|m| m.payload_up),
            payload_down: sum(|m| m.payload_down),
            wire_up: sum(|m| m.wire_up),
            wire_down: sum(|m| m.wire_down),
            shards_us: sum(|m| m.shards_us),
            published: sum(|m| m.published),
            shared_memory: sum(|m| m.shared_memory),
            node_sums: sum(|m| m.node_sums),
        }
    }
}
