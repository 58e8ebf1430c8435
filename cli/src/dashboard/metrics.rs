//! Exports the state of runs in the Prometheus text format.

use std::fmt::Write as _;

use windlass_report::live::{LiveClient, LiveRun, LiveShard, LiveTable, LiveWorker};

/// The name, help text and value of a metric. Names of counters end in `_total`.
type Metric<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

const RUN_METRICS: &[Metric<LiveRun>] = &[
    (
        "windlass_live",
        "1 while the run's coordinator is reachable. Healthy: 1 until the run finishes.",
        |run| Some(run.is_live.into()),
    ),
    ("windlass_steps_total", "Optimizer steps. Healthy: increases during training.", |run| {
        Some(run.steps as f64)
    }),
    (
        "windlass_examples_total",
        "Training examples applied to the model. Healthy: increases during training.",
        |run| Some(run.examples as f64),
    ),
    (
        "windlass_training_seconds",
        "Training time, without pauses. Healthy: increases during training.",
        |run| Some(run.seconds),
    ),
    ("windlass_test_loss", "Test loss at the latest evaluation. Healthy: decreases.", |run| {
        run.evaluations.last()?.loss
    }),
    (
        "windlass_wasted_examples_total",
        "Examples whose updates were discarded. Healthy: constant, unless the run has backup workers or over-selects clients.",
        |run| Some(run.examples_wasted as f64),
    ),
    ("windlass_progress_ratio", "Fraction of training completed. Healthy: increases to 1.", |run| {
        run.progress
    }),
    (
        "windlass_wire_up_bytes_total",
        "UDP payload sent to servers. Healthy: its rate stays below the link bandwidth.",
        |run| Some(run.wire_up as f64),
    ),
    (
        "windlass_wire_down_bytes_total",
        "UDP payload sent to workers. Healthy: its rate stays below the link bandwidth.",
        |run| Some(run.wire_down as f64),
    ),
    ("windlass_train_loss", "Mean training loss of recent pushes. Healthy: decreases.", |run| {
        run.curve.last()?.loss
    }),
    (
        "windlass_test_accuracy_ratio",
        "Test accuracy at the latest evaluation. Healthy: increases toward 1.",
        |run| run.evaluations.last()?.accuracy,
    ),
    (
        "windlass_round_seconds",
        "Duration of the latest federated round. Healthy: below the round deadline.",
        |run| run.rounds.iter().rev().find_map(|round| round.seconds),
    ),
    ("windlass_advice", "Number of problems detected in the run. Healthy: 0.", |run| {
        Some(run.advice.len() as f64)
    }),
];

const WORKER_METRICS: &[Metric<LiveWorker>] = &[
    (
        "windlass_worker_steps_total",
        "Steps completed by the worker. Healthy: increases at a similar rate for all workers.",
        |worker| Some(worker.clock? as f64),
    ),
    ("windlass_worker_silent_seconds", "Time since the worker's last message. Healthy: below 5.", |worker| {
        worker.silent_s
    }),
    (
        "windlass_worker_staleness_versions",
        "Mean staleness of the worker's pushes. Healthy: 0 in sync mode, otherwise about the number of workers minus 1.",
        |worker| worker.staleness,
    ),
    (
        "windlass_worker_idle_ratio",
        "Fraction of time the worker is not computing. Healthy: below 0.5.",
        |worker| worker.idle_share,
    ),
    (
        "windlass_worker_waits",
        "1 if the worker has been blocked by others for at least a second. Healthy: mostly 0.",
        |worker| Some((!worker.waits.is_empty()).into()),
    ),
];

const SHARD_METRICS: &[Metric<LiveShard>] = &[
    ("windlass_shard_queue_requests", "Requests queued at the shard. Healthy: below 128.", |shard| {
        Some(shard.queue?.into())
    }),
    (
        "windlass_shard_update_seconds",
        "Mean time to process one push. Healthy: well below the time between pushes.",
        |shard| shard.update_s,
    ),
    ("windlass_shard_memory_bytes", "Memory used by the shard. Healthy: levels off.", |shard| {
        Some(shard.bytes? as f64)
    }),
];

const TABLE_METRICS: &[Metric<LiveTable>] = &[
    ("windlass_table_rows", "Rows of the embedding table. Healthy: levels off.", |table| {
        Some(table.rows as f64)
    }),
    (
        "windlass_table_memory_bytes",
        "Memory of the embedding table on all shards. Healthy: below the servers' memory.",
        |table| Some(table.bytes as f64),
    ),
];

const CLIENT_METRICS: &[Metric<LiveClient>] = &[(
    "windlass_client_updates_total",
    "Updates from the client that were aggregated. Healthy: increases for all clients.",
    |client| Some(client.used as f64),
)];

const INFO: &[Metric<LiveRun>] = &[(
    "windlass_run_info",
    "Always 1; the labels describe the run. Healthy: the error label is empty.",
    |_| Some(1.0),
)];

/// Formats all metrics of these runs.
pub(super) fn text(runs: &[&LiveRun]) -> String {
    let state =
        |run: &LiveRun| label("mode", &run.mode) + &label("phase", &run.phase) + &label("error", &run.error);
    [
        families(runs, INFO, std::slice::from_ref, state),
        families(runs, RUN_METRICS, std::slice::from_ref, |_| String::new()),
        families(runs, WORKER_METRICS, |run| &run.workers, |worker| label("worker", &worker.worker)),
        families(runs, SHARD_METRICS, |run| &run.shards, |shard| label("shard", &shard.shard)),
        families(runs, TABLE_METRICS, |run| &run.tables, |table| label("table", &table.name)),
        families(runs, CLIENT_METRICS, |run| &run.clients, |client| label("client", &client.name)),
    ]
    .concat()
}

/// Formats metrics with one sample for each part of a run, such as each worker.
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

/// Formats a label with a leading comma.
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
    fn the_grafana_dashboard_uses_exactly_the_exported_metrics() {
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
