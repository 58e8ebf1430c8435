//! Defines `summary.json`, which server 0 writes when a run ends and the launcher completes.

use serde::{Deserialize, Serialize};

use super::evaluation::{Evaluation, Metrics};
use super::overruns::StepTimeOverruns;
use crate::exit::FailureKind;
use crate::metric::Metric;
use crate::plan::ClientPrivacy;

/// The `reason` of a run that reached its goal, in the summary and in the event `ended`.
pub const COMPLETED: &str = "completed";

/// The results of a run. Pushes, steps and examples are those of shard 0; staleness is over all shards.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// The name in the plan.
    pub name: String,
    /// The run's id, as 16 hexadecimal digits.
    pub run: String,
    /// The version of Windlass. A launcher adds the identifier of its build. Earlier releases did not record it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The mode with its settings.
    pub mode: String,
    /// The name of the model.
    pub model: String,
    /// The final size of each embedding table.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<crate::wire::TableStatus>,
    /// Whether the run reached its goal.
    pub completed: bool,
    /// A human-readable reason why the run ended. It is empty if the run has resumed since.
    pub reason: String,
    /// The kind of failure, if it is one that programs treat specially.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_kind: Option<FailureKind>,
    /// Whether the failure originated in a worker itself, so that it would recur after a restart.
    pub repeats: bool,
    /// The random seed.
    pub seed: u64,
    /// The number of servers.
    pub servers: u32,
    /// The number of shards on all servers.
    pub shards: u32,
    /// The number of planned workers.
    pub workers: u32,
    /// Examples per step of a worker or client; `None` means all examples of a client.
    pub batch: Option<u32>,
    /// Pushes settled: applied, late or void.
    pub pushes: u64,
    /// Pushes that arrived after their step was closed.
    pub pushes_late: u64,
    /// Pushes that were discarded because their worker had moved on without them.
    pub pushes_void: u64,
    /// Pushes that count on some shards only, because their worker died while sending them; summed over
    /// shards.
    pub pushes_partial: u64,
    /// Optimizer steps.
    pub steps: u64,
    /// Examples applied.
    pub examples: u64,
    /// Examples whose gradients were computed for late or void pushes.
    pub examples_wasted: u64,
    /// Federated rounds closed.
    pub rounds: u64,
    /// Closed rounds that were abandoned, and left the model unchanged.
    pub rounds_abandoned: u64,
    /// Steps that were closed without a push, because all of their workers had left.
    pub steps_abandoned: u64,
    /// The last membership version.
    pub terms: u64,
    /// How many times the run was restored.
    pub lineage: u32,
    /// The number of data owners.
    pub clients: u32,
    /// The participation counts of each client, in federated modes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub client_tallies: Vec<ClientTally>,
    /// The applied pushes of each worker. Earlier releases did not record them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub worker_pushes: Vec<u64>,
    /// When step 0 began, in microseconds since 1970.
    pub started_us: Option<u64>,
    /// When the first step was applied, in microseconds since 1970.
    pub first_step_us: Option<u64>,
    /// When the last step was applied, in microseconds since 1970.
    pub last_step_us: u64,
    /// Seconds from the first step to the last, excluding interruptions.
    pub training_s: f64,
    /// Pushes per second of `training_s`.
    pub pushes_per_s: f64,
    /// Steps per second of `training_s`.
    pub steps_per_s: f64,
    /// Examples per second of `training_s`.
    pub examples_per_s: f64,
    /// Mean loss of the last pushes.
    pub train_loss: Option<f32>,
    /// Gradient bytes that servers received, after compression.
    pub payload_bytes_up: u64,
    /// Parameter bytes that servers sent, after compression.
    pub payload_bytes_down: u64,
    /// UDP payload bytes that servers received.
    pub wire_bytes_up: u64,
    /// UDP payload bytes that servers sent.
    pub wire_bytes_down: u64,
    /// The bytes in both directions that went through shared memory. The wire bytes include them.
    pub shared_memory_bytes: u64,
    /// The payload bytes that servers exchanged with each other for the sums of their nodes.
    pub node_sum_bytes: u64,
    /// Mean staleness of the applied pushes.
    pub staleness_mean: Option<f64>,
    /// The 95th percentile of the staleness of the applied pushes.
    pub staleness_p95: Option<u64>,
    /// For each worker, the fraction of its time in which it did not compute; `None` if it did not report.
    pub idle_share: Vec<Option<f64>>,
    /// How workers and shards spent their time.
    pub time_shares: Option<TimeFractions>,
    /// What the time of the run was spent on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_split: Option<TimeSplit>,
    /// How closely workers matched `--step-time`, summed over all workers.
    #[serde(skip_serializing_if = "StepTimeOverruns::is_empty")]
    pub step_time: StepTimeOverruns,
    /// Present if the run's times and wire bytes are estimates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub simulated: Option<Simulated>,
    /// The norms of the applied updates in fedavg, without differential privacy or secure aggregation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_norms: Option<UpdateNorms>,
    /// What a run with client-level differential privacy has spent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub privacy: Option<PrivacySpent>,
    /// The fields that the launcher adds. A summary that only server 0 wrote has none of their keys.
    #[serde(flatten, skip_serializing_if = "LauncherSummary::is_empty")]
    pub launcher: LauncherSummary,
}

impl Summary {
    /// Whether this describes the end of the run's latest launch.
    pub fn is_final(&self) -> bool {
        self.completed || !self.reason.is_empty()
    }

    /// The overruns of `--step-time`, if they [distort the timings](StepTimeOverruns::distort_timings) of this run.
    pub fn step_time_distortion(&self) -> Option<StepTimeOverruns> {
        self.step_time.distort_timings().then_some(self.step_time)
    }
}

/// What the clock of a simulated run has found besides its times.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Simulated {
    /// Bandwidths in bits per second, ascending, each with the factor by which the run would take longer at that
    /// `--link-rate`. It is empty if the training itself would be different there.
    pub time_factors: Vec<(u64, f64)>,
}

/// The distribution of the L2 norms of updates, without their statistics, to two significant digits.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct UpdateNorms {
    /// The 10th percentile.
    pub p10: f32,
    /// The 50th percentile.
    pub median: f32,
    /// The 90th percentile.
    pub p90: f32,
    /// The largest norm.
    pub max: f32,
}

/// The (ε, δ) guarantee that holds for all models of a run together.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PrivacySpent {
    /// The ε that the releases have spent.
    pub epsilon: f64,
    /// The δ for which ε is computed.
    pub delta: f64,
    /// The number of noisy results, including those that a rollback has discarded.
    pub releases: u64,
}

impl PrivacySpent {
    /// The guarantee after `releases` results with these settings.
    pub fn after(releases: u64, privacy: &ClientPrivacy) -> Self {
        Self { epsilon: privacy.loss(releases).epsilon(privacy.delta), delta: privacy.delta, releases }
    }
}

impl std::fmt::Display for PrivacySpent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Rounding down would overstate the guarantee.
        write!(f, "ε = {:.2} at δ = {:e}", (self.epsilon * 100.0).ceil() / 100.0, self.delta)
    }
}

/// The part of a summary that only the launcher knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LauncherSummary {
    /// Accuracy of the final model on the test data, 0 to 1.
    pub test_accuracy: Option<f64>,
    /// Mean loss of the final model on the test data.
    pub test_loss: Option<f64>,
    /// Root mean squared error of a built-in regression or recommender on the test data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test_rmse: Option<f64>,
    /// Area under the ROC curve of the final model on the test data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test_auc: Option<f64>,
    /// The metric that ranks the run's models, if the final model has a value for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metric: Option<Metric>,
    /// The final model's value of `metric`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test_metric: Option<f64>,
    /// The mean of the workers' results of `validate=` for the final model, if nothing else has evaluated it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub validation: Option<Metrics>,
    /// The last result that the script has reported itself, if it is of the final model and there is no other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub script_result: Option<Metrics>,
    /// The mean seconds for which a worker has waited at the ends of epochs, if `--balance` applies to them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch_wait_s: Option<f64>,
    /// Seconds of training as reports count them: from when the workers were ready to the end, without pauses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds: Option<f64>,
    /// Seconds from the start of the launcher until the workers were ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub startup_s: Option<f64>,
    /// Seconds from the start of the launcher to the first step.
    pub launch_to_first_step_s: Option<f64>,
    /// The fraction of CPU time that the hypervisor gave to other virtual machines.
    pub stolen_cpu_share: Option<f64>,
    /// How many times each worker was restarted.
    pub restarts: Vec<u32>,
    /// How many times each server was restarted.
    pub restarts_servers: Vec<u32>,
    /// Accuracy of the final model on each client's held-out examples; `None` for a client without any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub client_accuracy: Vec<Option<f64>>,
    /// Summary statistics of `client_accuracy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_accuracy_spread: Option<AccuracySpread>,
    /// The peak throughput of the machine or its emulated links, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<ThroughputLimit>,
    /// The machine, if all processes ran on one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<Machine>,
    /// The name and the hardware of each host of `--hosts`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<(String, Machine)>,
    /// The learning rate that replaced `{lr}` in the script's arguments, or the highest that `lr_factor` resulted in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub script_lr: Option<f64>,
    /// The factor by which a comparison has multiplied the learning rates of the script's optimizers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lr_factor: Option<f64>,
    /// The script with its arguments, or the custom worker program.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// A hash of the Python and shell files that the command names, as they were when the run started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub script_hash: Option<String>,
    /// The model that the run started from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub init_from: Option<String>,
    /// All evaluations, in order.
    pub evaluations: Vec<Evaluation>,
}

impl LauncherSummary {
    /// Whether the launcher has left all fields unset.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The machine that a run used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The name of the CPU, or the machine's architecture.
    pub cpu: String,
    /// The cores that the run was allowed to use.
    pub cores: u32,
}

/// The participation counts of one client over the rounds of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientTally {
    /// The client's number.
    pub client: u32,
    /// The number of times that the client was selected.
    pub asked: u64,
    /// The number of the client's pushes that were aggregated or, in modes without rounds, applied.
    pub aggregated: u64,
    /// The number of the client's pushes that were late.
    pub late: u64,
    /// The number of times that the client dropped out.
    pub dropped: u64,
}

/// Fractions of the combined time of all workers, and of all shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TimeFractions {
    /// Computing gradients.
    pub compute: f64,
    /// Encoding pushes.
    pub encode: f64,
    /// Waiting for the network.
    pub wire: f64,
    /// Waiting while shards held a request: for the update, and for other workers.
    pub wait: f64,
    /// The fraction of the shards' time in which they were busy.
    pub shards: f64,
}

/// The seconds that the average worker has spent on each activity, by its own clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TimeSplit {
    /// Computing, which includes everything that a script does between two exchanges.
    pub compute_s: f64,
    /// Encoding and transferring data, or waiting for the transfers of another worker.
    pub network_s: f64,
    /// Waiting for other workers.
    pub wait_s: f64,
}

impl TimeSplit {
    /// The sum of the parts.
    pub fn total_s(&self) -> f64 {
        self.compute_s + self.network_s + self.wait_s
    }
}

/// The spread of the clients' accuracies.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct AccuracySpread {
    /// The mean over all clients.
    pub mean: f64,
    /// The population variance.
    pub variance: f64,
    /// The mean over the worst tenth of the clients, at least one.
    pub worst_tenth: f64,
    /// The mean over the best tenth of the clients, at least one.
    pub best_tenth: f64,
}

impl AccuracySpread {
    /// Computes the spread of these accuracies, or returns `None` if the list is empty.
    pub fn from_accuracies(mut values: Vec<f64>) -> Option<Self> {
        if values.is_empty() {
            return None;
        }
        values.sort_by(f64::total_cmp);
        let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
        let (tenth, overall_mean) = ((values.len() / 10).max(1), mean(&values));
        Some(Self {
            mean: overall_mean,
            variance: values.iter().map(|v| (v - overall_mean).powi(2)).sum::<f64>() / values.len() as f64,
            worst_tenth: mean(&values[..tenth]),
            best_tenth: mean(&values[values.len() - tenth..]),
        })
    }
}

/// The peak throughput that CPUs or emulated links allow, and how close a run came to it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ThroughputLimit {
    /// The limit, in pushes per second.
    pub pushes_per_s: f64,
    /// The fraction of the limit that the run reached.
    pub share: f64,
    /// If CPUs are the limit: the number of cores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cores: Option<usize>,
    /// If CPUs are the limit: the minimum CPU time of a push.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub costs: Option<PushCpuCosts>,
    /// If CPUs are the limit: when the costs were measured, in microseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub measured_us: Option<u64>,
}

/// CPU seconds of one push, summed over all processes. Each part is measured while every core does the same
/// work, as in a run, because two hardware threads of one core slow each other down.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PushCpuCosts {
    /// Computing the gradient, with examples of the plan's data.
    pub gradient_s: f64,
    /// Exchanging the push and the pulled parameters over the transport of a run. Bytes that
    /// need not be sent do not count.
    pub wire_s: f64,
    /// Encoding and decoding the push and the pulled parameters, and applying the update.
    pub apply_s: f64,
}

impl PushCpuCosts {
    /// The maximum number of pushes per second on `cores` cores, shared by workers and servers.
    pub fn pushes_per_s(&self, cores: usize) -> f64 {
        cores as f64 / (self.gradient_s + self.wire_s + self.apply_s)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn optional_parts_have_keys_only_when_they_are_present() {
        let mut summary = Summary::default();
        let keys = ["failure_kind", "step_time", "test_accuracy", "evaluations"];
        let written = serde_json::to_value(&summary).unwrap();
        assert_eq!(keys.map(|key| written.get(key)), [None; 4]);

        summary.failure_kind = Some(FailureKind::Diverged);
        summary.step_time = StepTimeOverruns { steps: 4, overruns: 1, emulated_us: 80, lost_us: 2 };
        summary.launcher.restarts = vec![0];
        let written = serde_json::to_value(&summary).unwrap();
        let step_time = json!({"steps": 4, "overruns": 1, "emulated_us": 80, "lost_us": 2});
        let expected = [json!("diverged"), step_time, Value::Null, json!([])];
        assert_eq!(keys.map(|key| written.get(key).cloned()), expected.map(Some));
        assert_eq!(Summary::deserialize(written).unwrap(), summary);
    }

    #[test]
    fn overruns_distort_a_run_beyond_five_percent() {
        let distortion = |lost_us| {
            let step_time = StepTimeOverruns { steps: 50, overruns: 1, emulated_us: 1_000_000, lost_us };
            Summary { step_time, ..Summary::default() }.step_time_distortion().map(|o| o.extra_fraction())
        };
        assert_eq!([980, 50_000, 60_000].map(distortion), [None, None, Some(0.06)]);
        assert_eq!(Summary::default().step_time_distortion(), None);
    }

    #[test]
    fn accuracy_spread_has_mean_variance_and_deciles() {
        let spread = AccuracySpread::from_accuracies((0..20).map(|i| f64::from(i) / 20.0).collect()).unwrap();
        assert!((spread.mean - 0.475).abs() < 1e-12 && (spread.variance - 0.083_125).abs() < 1e-12);
        assert_eq!((spread.worst_tenth, spread.best_tenth), (0.025, 0.925));
        assert_eq!(AccuracySpread::from_accuracies(vec![0.5]).unwrap().worst_tenth, 0.5);
        assert_eq!(AccuracySpread::from_accuracies(Vec::new()), None);
    }
}
