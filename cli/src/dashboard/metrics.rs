//! Writes what is known of runs in the text format of Prometheus.

use std::fmt::Write as _;

use windlass_report::live::{LiveClient, LiveRun, LiveShard, LiveWorker};

/// A metric: its name, what it is with its healthy value, and its value. Names of counters end in `_total`.
type Metric<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

const OF_RUNS: &[Metric<LiveRun>] = &[
    ("windlass_live", "1 while its coordinator answers. Healthy: 1 until the run is done.", |run| {
        Some(run.is_live.into())
    }),
    ("windlass_steps_total", "Optimizer steps. Healthy: grows while the run trains.", |run| {
        Some(run.steps as f64)
    }),
    ("windlass_examples_total", "Examples applied. Healthy: grows while the run trains.", |run| {
        Some(run.examples as f64)
    }),
    (
        "windlass_wasted_examples_total",
        "Examples of late or void pushes. Healthy: constant, but for spare workers or clients.",
        |run| Some(run.examples_wasted as f64),
    ),
    ("windlass_progress_ratio", "Share of the training that is done. Healthy: grows to 1.", |run| {
        run.progress
    }),
    (
        "windlass_wire_up_bytes_total",
        "UDP payload to servers. Healthy: grows slower than the links allow.",
        |run| Some(run.wire_up as f64),
    ),
    (
        "windlass_wire_down_bytes_total",
        "UDP payload to workers. Healthy: grows slower than the links allow.",
        |run| Some(run.wire_down as f64),
    ),
    ("windlass_train_loss", "Mean loss of the last pushes. Healthy: falls.", |run| run.curve.last()?.loss),
    (
        "windlass_test_accuracy_ratio",
        "Test accuracy of the last evaluation. Healthy: rises towards 1.",
        |run| run.evaluations.last()?.accuracy,
    ),
    ("windlass_round_seconds", "Time of the last federated round. Healthy: below its deadline.", |run| {
        run.rounds.iter().rev().find_map(|round| round.seconds)
    }),
    ("windlass_advice", "Things that are wrong with the run. Healthy: 0.", |run| {
        Some(run.advice.len() as f64)
    }),
];

const OF_WORKERS: &[Metric<LiveWorker>] = &[
    ("windlass_worker_steps_total", "Settled steps of a worker. Healthy: all grow alike.", |worker| {
        Some(worker.clock? as f64)
    }),
    ("windlass_worker_silent_seconds", "Time since its last word. Healthy: below 5.", |worker| {
        worker.silent_s
    }),
    (
        "windlass_worker_staleness_versions",
        "Mean staleness of its pushes. Healthy: 0 in sync, else about the workers less one.",
        |worker| worker.staleness,
    ),
    ("windlass_worker_idle_ratio", "Share of its time without computing. Healthy: below 0.5.", |worker| {
        worker.idle_share
    }),
    ("windlass_worker_waits", "1 if it has waited for others for a second. Healthy: mostly 0.", |worker| {
        Some((!worker.waits.is_empty()).into())
    }),
];

const OF_SHARDS: &[Metric<LiveShard>] = &[
    ("windlass_shard_queue_requests", "Requests that wait for a shard. Healthy: below 128.", |shard| {
        Some(shard.queue?.into())
    }),
    (
        "windlass_shard_update_seconds",
        "Mean work for one push. Healthy: well below the time between pushes.",
        |shard| shard.update_s,
    ),
    ("windlass_shard_memory_bytes", "Memory of a shard. Healthy: levels off.", |shard| {
        Some(shard.bytes? as f64)
    }),
];

const OF_CLIENTS: &[Metric<LiveClient>] = &[(
    "windlass_client_updates_total",
    "Updates of a client that count. Healthy: grows for all clients.",
    |client| Some(client.used as f64),
)];

const INFO: &[Metric<LiveRun>] =
    &[("windlass_run_info", "Always 1, with the state in labels. Healthy: error is empty.", |_| Some(1.0))];

/// All metrics of these runs.
pub(super) fn text(runs: &[&LiveRun]) -> String {
    let state =
        |run: &LiveRun| label("mode", &run.mode) + &label("phase", &run.phase) + &label("error", &run.error);
    [
        families(runs, INFO, std::slice::from_ref, state),
        families(runs, OF_RUNS, std::slice::from_ref, |_| String::new()),
        families(runs, OF_WORKERS, |run| &run.workers, |worker| label("worker", &worker.worker)),
        families(runs, OF_SHARDS, |run| &run.shards, |shard| label("shard", &shard.shard)),
        families(runs, OF_CLIENTS, |run| &run.clients, |client| label("client", &client.name)),
    ]
    .concat()
}

/// These metrics of some parts of each run, which have further labels.
fn families<T>(
    runs: &[&LiveRun],
    metrics: &[Metric<T>],
    parts: fn(&LiveRun) -> &[T],
    labels: fn(&T) -> String,
) -> String {
    let mut text = String::new();
    for (name, help, value) in metrics {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (run, part) in runs.iter().flat_map(|run| parts(run).iter().map(move |part| (run, part))) {
            if let Some(value) = value(part) {
                let _ = writeln!(text, "{name}{{run={}{}}} {value}", quoted(&run.name), labels(part));
            }
        }
    }
    text
}

/// A label that follows another.
fn label(name: &str, value: &impl ToString) -> String {
    format!(",{name}={}", quoted(&value.to_string()))
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grafana_shows_each_metric_and_no_other() {
        let dashboard: serde_json::Value =
            serde_json::from_str(include_str!("../../../scripts/grafana/windlass.json")).unwrap();
        let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let mut shown = std::collections::BTreeSet::new();
        for target in
            dashboard["panels"].as_array().unwrap().iter().flat_map(|p| p["targets"].as_array().unwrap())
        {
            let query = target["expr"].as_str().unwrap();
            let names = query.split(|c| !is_part(c)).filter(|word| word.starts_with("windlass_"));
            shown.extend(names.map(str::to_owned));
        }
        let text = text(&[]);
        let known = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
        assert_eq!(shown, known.map(str::to_owned).collect());
    }
}
