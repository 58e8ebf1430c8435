//! The dashboard's data model. The pages, the metrics and the JSON of `/api/v1` are all generated from a
//! `LiveRun`.

use std::collections::BTreeMap;

use serde::Serialize;
use windlass_common::metric::{AUC, Metric};
use windlass_common::wire::ActivityTimes;

use crate::metric::is_accuracy_or_loss;

/// The current state and history of a run, as shown on the dashboard.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveRun {
    /// The name of the run directory.
    pub name: String,
    /// The name of the model.
    pub model: String,
    /// Whether a script or a custom worker defines the model, in which case `model` is a placeholder.
    #[serde(skip)]
    pub is_custom_model: bool,
    /// The training mode, with its options.
    pub mode: String,
    /// Whether the evaluations are of a validation set, rather than a test set.
    #[serde(skip)]
    pub is_validated: bool,
    /// Whether the mode is federated, so that clients take local steps.
    pub is_federated: bool,
    /// The phase from the run's status, or `unreachable` if the run has not ended and its coordinator does
    /// not respond.
    pub phase: String,
    /// Whether the run's coordinator is responding.
    pub is_live: bool,
    /// The completed fraction of training, from 0 to 1, if known.
    pub progress: Option<f64>,
    /// The seconds of training so far, without pauses.
    pub seconds: f64,
    /// The estimated time remaining in seconds, if known.
    pub left_s: Option<f64>,
    /// The number of optimizer steps so far.
    pub steps: u64,
    /// The number of examples in applied updates.
    pub examples: u64,
    /// The number of examples whose gradients went into late or void pushes.
    pub examples_wasted: u64,
    /// The recent steps per second, or the average over the whole run if it has ended.
    pub steps_per_s: Option<f64>,
    /// Bytes on the wire from workers.
    pub wire_up: u64,
    /// Bytes on the wire to workers.
    pub wire_down: u64,
    /// Why the run failed or cannot be read. Empty if there is no error.
    pub error: String,
    /// A sentence that describes what the run is waiting for.
    pub waiting: String,
    /// Messages that describe detected problems and how to fix them.
    pub advice: Vec<String>,
    /// The names and values of the metrics that scripts report.
    pub metrics: Vec<(String, f64)>,
    /// The samples of training progress, in chronological order.
    pub curve: Vec<LivePoint>,
    /// The metric that ranks the run's models.
    pub metric: Metric,
    /// The evaluation results, in chronological order.
    pub evaluations: Vec<LiveEvaluation>,
    /// The run's recent events.
    pub marks: Vec<EventMarker>,
    /// The workers, ordered by ID.
    pub workers: Vec<LiveWorker>,
    /// The shards, ordered by ID.
    pub shards: Vec<LiveShard>,
    /// The embedding tables, in the model's order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<LiveTable>,
    /// The most recent federated rounds, in order.
    pub rounds: Vec<LiveRound>,
    /// The number of federated clients.
    pub client_count: u32,
    /// The details of the first federated clients, which may be fewer than `client_count`.
    pub clients: Vec<LiveClient>,
    /// The names of the classes, in the order of each client's counts.
    pub classes: Vec<String>,
    /// The progress and the members, if the run is a study.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub study: Option<super::LiveStudy>,
    /// The most recent models that can be downloaded, newest first.
    pub models: Vec<SavedModel>,
}

/// The name of the data that these runs are evaluated on. The sites of a study validate its models.
pub(super) fn evaluation_set(runs: &[&LiveRun]) -> &'static str {
    match runs.iter().filter(|run| run.is_validated || run.study.is_some()).count() {
        0 => "test",
        validated if validated == runs.len() => "validation",
        _ => "held-out",
    }
}

impl LiveRun {
    /// Whether progress is shown in steps. A study counts rounds instead.
    pub(super) fn shows_steps(&self) -> bool {
        self.study.is_none()
    }

    /// Whether updates can be stale, which those of a study's rounds cannot.
    pub(super) fn shows_staleness(&self) -> bool {
        self.study.is_none() || !self.mode.starts_with("fedavg")
    }

    /// The number to show for a round. A study counts from 1, as its server does in the terminal.
    pub(super) fn round_number(&self, index: u64) -> u64 {
        index + u64::from(self.study.is_some())
    }

    /// The name of the site that a worker is.
    pub(super) fn site_name(&self, worker: u32) -> Option<String> {
        self.study.as_ref()?.sites.iter().find(|site| site.worker == worker).map(|site| site.name.clone())
    }

    /// The metric that is shown alongside the accuracy and the loss: the one that ranks the models, or else the AUC.
    pub(super) fn other_metric(&self) -> Metric {
        if is_accuracy_or_loss(&self.metric) { Metric::standard(AUC) } else { self.metric.clone() }
    }
}

/// A run's progress at one moment, measured in time, examples and traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct RunPosition {
    /// The seconds since the run started, excluding any time between stopping and resuming.
    pub at_s: f64,
    /// The number of examples in applied updates.
    pub examples: u64,
    /// Bytes on the wire in both directions, if the log has them.
    pub wire_bytes: Option<u64>,
    /// The number of closed rounds, if the run is a study.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round: Option<u64>,
}

/// A point of the training curves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct LivePoint {
    /// The run's progress at this point.
    #[serde(flatten)]
    pub position: RunPosition,
    /// The number of optimizer steps so far.
    pub steps: u64,
    /// The steps per second over the last second, or since the previous point if that is longer ago.
    pub steps_per_s: Option<f64>,
    /// The mean loss of the pushes since the previous point.
    pub loss: Option<f64>,
    /// The mean staleness of the pushes since the previous point.
    pub staleness: Option<f64>,
    /// The learning rate of the servers.
    pub rate: Option<f64>,
}

/// The result of one evaluation of the model.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveEvaluation {
    /// The run's progress when the evaluated parameters were produced.
    #[serde(flatten)]
    pub position: RunPosition,
    /// Test accuracy, 0 to 1.
    pub accuracy: Option<f64>,
    /// Test loss.
    pub loss: Option<f64>,
    /// The other test metrics, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, f64>,
}

/// An event in a run, which is marked on its charts.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct EventMarker {
    /// The run's progress when the event occurred.
    #[serde(flatten)]
    pub position: RunPosition,
    /// The type of event: `membership`, `checkpoint`, `recovery`, `failure` or `stop`.
    pub kind: &'static str,
    /// A description of the event.
    pub what: String,
}

/// The seconds spent on each activity, and the number of pushes sent or received in that time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[allow(missing_docs, reason = "each field is named after its activity")]
pub struct TimeBreakdown {
    /// The number of pushes sent or received during the measured time.
    pub pushes: u64,
    pub pull_s: f64,
    pub compute_s: f64,
    pub encode_s: f64,
    pub push_s: f64,
    /// The seconds spent waiting for other processes.
    pub wait_s: f64,
    /// The seconds that a shard spent processing pushes and applying updates.
    pub update_s: f64,
}

impl TimeBreakdown {
    /// Returns the total seconds over all activities.
    pub fn total_s(&self) -> f64 {
        self.pull_s + self.compute_s + self.encode_s + self.push_s + self.wait_s + self.update_s
    }
}

impl From<&ActivityTimes> for TimeBreakdown {
    fn from(times: &ActivityTimes) -> Self {
        let &ActivityTimes { pushes, pull_us, compute_us, encode_us, push_us, wait_us, update_us } = times;
        let [pull_s, compute_s, encode_s, push_s, wait_s, update_s] =
            [pull_us, compute_us, encode_us, push_us, wait_us, update_us].map(|us| us as f64 / 1e6);
        Self { pushes, pull_s, compute_s, encode_s, push_s, wait_s, update_s }
    }
}

impl std::ops::AddAssign for TimeBreakdown {
    fn add_assign(&mut self, other: Self) {
        self.pushes = self.pushes.saturating_add(other.pushes);
        self.pull_s += other.pull_s;
        self.compute_s += other.compute_s;
        self.encode_s += other.encode_s;
        self.push_s += other.push_s;
        self.wait_s += other.wait_s;
        self.update_s += other.update_s;
    }
}

/// An interval on a worker's timeline that was spent on one activity.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveSpan {
    /// The activity: `pull`, `compute`, `encode`, `push` or `wait`.
    pub activity: String,
    /// The training step that the span belongs to.
    pub step: u64,
    /// The start time, in seconds since the start of the timeline.
    pub at_s: f64,
    /// The duration of the span.
    pub seconds: f64,
}

/// The status and metrics of one worker.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveWorker {
    /// The worker's ID.
    pub worker: u32,
    /// The worker's state, such as `active` or `dead`.
    pub state: String,
    /// The number of the worker's steps that have a final outcome.
    pub clock: Option<u64>,
    /// The seconds since the last message from the worker.
    pub silent_s: Option<f64>,
    /// The mean staleness of the worker's recent pushes.
    pub staleness: Option<f64>,
    /// The worker's throughput, in pushes per second.
    pub steps_per_s: Option<f64>,
    /// Bytes sent.
    pub bytes_up: Option<u64>,
    /// Bytes received.
    pub bytes_down: Option<u64>,
    /// The longest round-trip time to a server.
    pub round_trip_s: Option<f64>,
    /// The fraction of packets lost on the worker's worst connection.
    pub packet_loss: Option<f64>,
    /// The worker's traffic in bytes per second, summed over both directions.
    pub bytes_per_s: Option<f64>,
    /// The fraction of time that the worker did not spend computing.
    pub idle_share: Option<f64>,
    /// The number of federated clients assigned to the worker.
    pub clients: Option<u32>,
    /// A description of what the worker is waiting for. Empty if it is not waiting.
    pub waits: String,
    /// The number of other workers that are waiting for this one.
    pub holds_up: u32,
    /// The worker's total time, by activity.
    pub times: TimeBreakdown,
    /// The worker's spans on the timeline.
    pub spans: Vec<LiveSpan>,
}

/// The status of one shard, and the servers that host it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveShard {
    /// The shard's ID.
    pub shard: u32,
    /// The ID of the shard's primary server.
    pub server: u32,
    /// The ID of the server that hosts the shard's standby replica, if any.
    pub standby: Option<u32>,
    /// Whether the standby has a complete replica.
    pub is_replicated: bool,
    /// The number of updates that the shard has applied to its parameters.
    pub version: Option<u64>,
    /// The number of requests in the shard's queue.
    pub queue: Option<u32>,
    /// The number of pushes that are waiting for the rest of their step.
    pub held: Option<u32>,
    /// The number of pulls that are blocked on other workers.
    pub parked: Option<u32>,
    /// The shard's memory usage, in bytes.
    pub bytes: Option<u64>,
    /// The seconds since the shard's last report.
    pub silent_s: Option<f64>,
    /// The mean time that the shard takes to process one push, in seconds.
    pub update_s: Option<f64>,
    /// The number of parameters in the shard.
    pub values: u64,
    /// The shard's slices, listed only for the model's first variables.
    pub slices: Vec<LiveSlice>,
}

/// An embedding table, summed over all shards.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveTable {
    /// The table's name in the model, which may be empty.
    pub name: String,
    /// The number of rows in the table.
    pub rows: u64,
    /// The table's memory usage on the servers in bytes, excluding standbys.
    pub bytes: u64,
}

/// A contiguous range of a model variable that is placed on one shard.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveSlice {
    /// The index of the variable in the model.
    pub variable: u32,
    /// The name of the variable.
    pub name: String,
    /// The offset of the slice's first element within the variable.
    pub start: u64,
    /// The number of elements in the slice.
    pub values: u64,
}

/// The statistics of one federated round. In modes without rounds, each model update counts as a round.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveRound {
    /// The round number.
    pub round: u64,
    /// The duration of the round, or `None` if it is still open.
    pub seconds: Option<f64>,
    /// The number of clients selected for the round.
    pub asked: u64,
    /// The number of clients whose updates were aggregated.
    pub used: u64,
    /// The number of clients whose updates arrived too late.
    pub late: u64,
    /// The number of clients that dropped out or sent no update.
    pub lost: u64,
    /// The weighted mean of the training losses that the aggregated clients have reported.
    pub loss: Option<f64>,
    /// The details of the first selected clients, which may be fewer than `asked`.
    pub cohort: Vec<CohortMember>,
    /// The time by activity, summed over the round's clients.
    pub client_times: TimeBreakdown,
    /// The time by activity on shard 0.
    pub server_times: TimeBreakdown,
}

/// A client's participation in one round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct CohortMember {
    /// The client's ID.
    pub client: u32,
    /// The status of the client's update: `asked`, `used`, `late` or `lost`.
    pub outcome: &'static str,
    /// The client's fraction of the round's total aggregation weight, if its update was used.
    pub weight: Option<f64>,
}

/// The statistics of one federated client.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveClient {
    /// The client's value in the column that the data is partitioned by, or else its ID.
    pub name: String,
    /// The client's number of examples per class, if the plan partitions the data.
    pub class_counts: Vec<u64>,
    /// The number of the client's updates that were aggregated.
    pub used: u64,
    /// The number of the client's updates that arrived too late.
    pub late: u64,
    /// The number of rounds that the client dropped out of.
    pub dropped: u64,
    /// The client's most recent training loss.
    pub loss: Option<f64>,
    /// The accuracy of the final model on the client's held-out examples.
    pub accuracy: Option<f64>,
}

/// A model file that a run has saved.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct SavedModel {
    /// The file name.
    pub file: String,
    /// The file size, in bytes.
    pub bytes: u64,
    /// The model's accuracy, if it was evaluated. A model that the test set has selected has none.
    pub accuracy: Option<f64>,
    /// The model's value of [`LiveRun::metric`], if it was evaluated.
    pub metric_value: Option<f64>,
}
