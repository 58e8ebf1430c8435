//! Describes what is known of a run. Pages, metrics and the JSON of `/api/v1` are all made from this.

use serde::Serialize;

/// What is known of a run by now.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveRun {
    /// The name of its directory.
    pub name: String,
    /// The model.
    pub model: String,
    /// Whether a script or a custom worker defines the model, in which case `model` is a placeholder.
    #[serde(skip)]
    pub is_custom_model: bool,
    /// The mode, with its parameters.
    pub mode: String,
    /// Whether clients train by themselves.
    pub is_federated: bool,
    /// That of the status; `unreachable` if the run has not ended and its coordinator does not answer.
    pub phase: String,
    /// Whether its coordinator answers.
    pub is_live: bool,
    /// The share of the training that is done, 0 to 1, if that is known.
    pub progress: Option<f64>,
    /// Seconds left, if that is known.
    pub left_s: Option<f64>,
    /// Optimizer steps.
    pub steps: u64,
    /// Examples applied.
    pub examples: u64,
    /// Examples whose gradients were computed for late or void pushes.
    pub examples_wasted: u64,
    /// Steps in a second: lately, or over all of a run that has ended.
    pub steps_per_s: Option<f64>,
    /// Bytes on the wire from workers.
    pub wire_up: u64,
    /// Bytes on the wire to workers.
    pub wire_down: u64,
    /// Why it has failed, or cannot be read; empty otherwise.
    pub error: String,
    /// What it waits for, in a sentence.
    pub waiting: String,
    /// What is wrong and what to do.
    pub advice: Vec<String>,
    /// What scripts measure, by name.
    pub metrics: Vec<(String, f64)>,
    /// Its progress, in order of time.
    pub curve: Vec<LivePoint>,
    /// In order of time.
    pub evaluations: Vec<LiveEvaluation>,
    /// What has happened to it lately.
    pub marks: Vec<EventMarker>,
    /// Ordered by number.
    pub workers: Vec<LiveWorker>,
    /// Ordered by number.
    pub shards: Vec<LiveShard>,
    /// The embedding tables, in the model's order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<LiveTable>,
    /// The newest federated rounds, in order.
    pub rounds: Vec<LiveRound>,
    /// The number of federated clients.
    pub client_count: u32,
    /// The first of them.
    pub clients: Vec<LiveClient>,
    /// The names of the classes, in the order of each client's counts.
    pub classes: Vec<String>,
    /// The sites and combiners, if it is a study.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub study: Option<super::LiveStudy>,
    /// The newest models that can be downloaded, the newest first.
    pub models: Vec<SavedModel>,
}

/// How far a run had come at some moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct RunPosition {
    /// Seconds since its beginning, without the time between an end and going on.
    pub at_s: f64,
    /// Examples applied.
    pub examples: u64,
    /// Bytes on the wire in both directions, if the log has them.
    pub wire_bytes: Option<u64>,
}

/// A point of the training curves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct LivePoint {
    /// Where it is.
    #[serde(flatten)]
    pub position: RunPosition,
    /// Optimizer steps.
    pub steps: u64,
    /// Over the second before, or since the point before if that is longer ago.
    pub steps_per_s: Option<f64>,
    /// Mean loss of the pushes since the point before.
    pub loss: Option<f64>,
    /// Their mean staleness.
    pub staleness: Option<f64>,
    /// The learning rate of the servers.
    pub rate: Option<f64>,
}

/// An evaluation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct LiveEvaluation {
    /// When its values were made.
    #[serde(flatten)]
    pub position: RunPosition,
    /// Test accuracy, 0 to 1.
    pub accuracy: Option<f64>,
    /// Test loss.
    pub loss: Option<f64>,
}

/// Something that has happened to a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct EventMarker {
    /// When.
    #[serde(flatten)]
    pub position: RunPosition,
    /// `membership`, `checkpoint`, `recovery` or `failure`.
    pub kind: &'static str,
    /// What, in words.
    pub what: String,
}

/// Seconds by activity, and the pushes made or taken in meanwhile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[allow(missing_docs, reason = "each field is named after its activity")]
pub struct TimeBreakdown {
    pub pushes: u64,
    pub pull_s: f64,
    pub compute_s: f64,
    pub encode_s: f64,
    pub push_s: f64,
    pub wait_s: f64,
    pub update_s: f64,
}

impl TimeBreakdown {
    /// All seconds.
    pub fn total_s(&self) -> f64 {
        self.pull_s + self.compute_s + self.encode_s + self.push_s + self.wait_s + self.update_s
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

/// A stretch of a worker's time.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveSpan {
    /// `pull`, `compute`, `encode`, `push` or `wait`.
    pub activity: String,
    /// The step that it belongs to.
    pub step: u64,
    /// Its beginning, in seconds since that of the timeline.
    pub at_s: f64,
    /// Its length.
    pub seconds: f64,
}

/// A worker.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveWorker {
    /// Its number.
    pub worker: u32,
    /// `active`, `dead` and so on.
    pub state: String,
    /// Its settled steps.
    pub clock: Option<u64>,
    /// Seconds since its last word.
    pub silent_s: Option<f64>,
    /// Mean staleness of its last pushes.
    pub staleness: Option<f64>,
    /// Pushes in a second.
    pub steps_per_s: Option<f64>,
    /// Bytes sent.
    pub bytes_up: Option<u64>,
    /// Bytes received.
    pub bytes_down: Option<u64>,
    /// The longest round-trip time to a server.
    pub round_trip_s: Option<f64>,
    /// The fraction of its packets that its worst connection has lost.
    pub packet_loss: Option<f64>,
    /// Bytes in a second, in both directions.
    pub bytes_per_s: Option<f64>,
    /// The share of its time in which it has not computed.
    pub idle_share: Option<f64>,
    /// Clients that are assigned to it.
    pub clients: Option<u32>,
    /// What it waits for, in words; empty if for nothing.
    pub waits: String,
    /// How many workers wait for it.
    pub holds_up: u32,
    /// All its time.
    pub times: TimeBreakdown,
    /// Its part of the timeline.
    pub spans: Vec<LiveSpan>,
}

/// A shard, and the servers that have it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveShard {
    /// Its number.
    pub shard: u32,
    /// Its server.
    pub server: u32,
    /// The server with its copy.
    pub standby: Option<u32>,
    /// Whether that copy is complete.
    pub is_replicated: bool,
    /// Updates of its values.
    pub version: Option<u64>,
    /// Requests that wait for it.
    pub queue: Option<u32>,
    /// Pushes that are held for a step.
    pub held: Option<u32>,
    /// Pulls that wait for others.
    pub parked: Option<u32>,
    /// Its memory.
    pub bytes: Option<u64>,
    /// Seconds since its last report.
    pub silent_s: Option<f64>,
    /// Mean seconds of its work for one push.
    pub update_s: Option<f64>,
    /// The number of its values.
    pub values: u64,
    /// Its slices of the model's first variables.
    pub slices: Vec<LiveSlice>,
}

/// An embedding table, summed over all shards.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveTable {
    /// Its name in the model, which may be empty.
    pub name: String,
    /// The number of its rows.
    pub rows: u64,
    /// Its memory on the servers, without standbys.
    pub bytes: u64,
}

/// A part of a variable.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveSlice {
    /// The number of the variable in the model.
    pub variable: u32,
    /// The name of the variable.
    pub name: String,
    /// Its first value within the variable.
    pub start: u64,
    /// The number of its values.
    pub values: u64,
}

/// A federated round. In modes without rounds each step of the model stands for one.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveRound {
    /// Its number.
    pub round: u64,
    /// From its opening to its close, if it is closed.
    pub seconds: Option<f64>,
    /// Clients that were asked.
    pub asked: u64,
    /// Those whose updates count.
    pub used: u64,
    /// Those whose updates came too late.
    pub late: u64,
    /// Those that have dropped out, or sent nothing.
    pub lost: u64,
    /// The first of those that were asked.
    pub cohort: Vec<CohortMember>,
    /// The time of all its clients together.
    pub client_times: TimeBreakdown,
    /// The time of shard 0.
    pub server_times: TimeBreakdown,
}

/// A client in a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct CohortMember {
    /// Its number.
    pub client: u32,
    /// `asked`, `used`, `late` or `lost`.
    pub outcome: &'static str,
    /// Its share of the round's update, if it is used.
    pub weight: Option<f64>,
}

/// A federated client.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveClient {
    /// Its value in the column that the data are dealt by, or else its number.
    pub name: String,
    /// Its examples of each class, where the plan deals the data.
    pub class_counts: Vec<u64>,
    /// Its updates that count.
    pub used: u64,
    /// Those that came too late.
    pub late: u64,
    /// Rounds that it has dropped out of.
    pub dropped: u64,
    /// The loss of its last training.
    pub loss: Option<f64>,
    /// The accuracy of the result on its held-out examples.
    pub accuracy: Option<f64>,
}

/// A model that a run has kept.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct SavedModel {
    /// The name of its file.
    pub file: String,
    /// The size of that.
    pub bytes: u64,
    /// Its test accuracy, if it was evaluated.
    pub accuracy: Option<f64>,
}
