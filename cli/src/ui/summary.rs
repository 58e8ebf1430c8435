//! Formats the metrics of evaluations and of finished runs.

use windlass_common::metric::{AUC, Metric};
use windlass_common::records::{Metrics, Summary, ThroughputLimit, UpdateNorms};
use windlass_common::wire::TableStatus;
use windlass_report::format::compact_number;
use windlass_report::{format_metric, is_accuracy_or_loss, metric_label};

use super::format::{bytes, percent, pluralize, rating, table_name, with_commas};

/// With more workers than this, idle time is shown as a range.
const IDLE_LIST_MAX: usize = 16;
/// With more embedding tables than this, only the largest are listed.
const TABLE_LIST_MAX: usize = 32;

/// The metrics of one evaluation, on one line.
pub(crate) fn format_metrics(metrics: &Metrics) -> String {
    let accuracy = metrics.accuracy.map(|accuracy| format!("accuracy {}", percent(accuracy)));
    let others = metrics.metrics.iter().map(|(name, value)| (name.as_str(), *value));
    let others = metrics.loss.map(|loss| ("loss", loss)).into_iter().chain(others);
    Vec::from_iter(accuracy.into_iter().chain(others.map(|(name, value)| format!("{name} {value:.4}"))))
        .join(", ")
}

/// The main results of a run, as a table. `is_validated` says that it was evaluated on a validation set.
pub(crate) fn format_summary(summary: &Summary, is_validated: bool) -> String {
    let quality = quality(summary, if is_validated { "validation" } else { "test" });
    let quality = quality.iter().map(|(label, value)| (label.as_str(), value.clone())).collect();
    let rows = [quality, work(summary), traffic(summary), efficiency(summary)];
    let row = |(label, value): (&str, Option<String>)| Some(format!("  {label:<22} {}\n", value?));
    rows.into_iter().flatten().filter_map(row).chain(table_lines(&summary.tables)).collect()
}

/// The total size of the embedding tables, and a line for each.
fn table_lines(tables: &[TableStatus]) -> Vec<String> {
    if tables.is_empty() {
        return Vec::new();
    }
    let line = |label: String, tables: &[TableStatus]| {
        let rows: u64 = tables.iter().map(|table| table.rows).sum();
        let memory = bytes(tables.iter().map(|table| table.bytes as f64).sum());
        format!("  {label:<22} {}, {memory}\n", pluralize(rows, "row"))
    };
    let mut listed = tables.to_vec();
    if listed.len() > TABLE_LIST_MAX {
        listed.sort_by_key(|table| std::cmp::Reverse(table.bytes));
    }
    let rest = listed.split_off(listed.len().min(TABLE_LIST_MAX));
    let mut lines = vec![line("embedding tables".into(), tables)];
    lines.extend(listed.into_iter().map(|table| line(format!("  {}", table_name(&table.name)), &[table])));
    lines.extend((!rest.is_empty()).then(|| line(format!("  {} more", rest.len()), &rest)));
    lines
}

/// Labels with their values. A row without a value is omitted.
type Rows = Vec<(&'static str, Option<String>)>;

/// The metrics of the final model on the examples of `set`.
fn quality(summary: &Summary, set: &str) -> Vec<(String, Option<String>)> {
    let launcher = &summary.launcher;
    if let Some(rmse) = launcher.test_rmse {
        return vec![(format!("{set} RMSE"), Some(rating(rmse)))];
    }
    let clients = launcher.client_accuracy_spread.map(|spread| {
        let [mean, worst, best] = [spread.mean, spread.worst_tenth, spread.best_tenth].map(percent);
        format!("mean {mean}, worst tenth {worst}, best tenth {best}, variance {:.5}", spread.variance)
    });
    let mut others = launcher.evaluations.last().map(|last| last.metrics.metrics.clone()).unwrap_or_default();
    let mut own_row = |metric: &Metric| {
        let value = others.remove(&metric.name).map(|value| format_metric(metric, value));
        (format!("{set} {}", metric_label(metric)), value)
    };
    let mut rows = Vec::from_iter(
        launcher.metric.iter().filter(|metric| !is_accuracy_or_loss(metric)).map(&mut own_row),
    );
    rows.push((format!("{set} accuracy"), launcher.test_accuracy.map(percent)));
    rows.extend(launcher.test_auc.map(|_| own_row(&Metric::standard(AUC))));
    let others = format_metrics(&Metrics { metrics: others, ..Metrics::default() });
    rows.extend([
        (format!("{set} loss"), launcher.test_loss.map(|loss| format!("{loss:.4}"))),
        ("other test metrics".into(), Some(others).filter(|text| !text.is_empty())),
        ("validation".into(), launcher.validation.as_ref().map(format_metrics)),
        ("script's last result".into(), launcher.script_result.as_ref().map(format_metrics)),
        ("client accuracy".into(), clients),
    ]);
    rows
}

fn work(summary: &Summary) -> Rows {
    let if_any = |count: u64| (count > 0).then(|| with_commas(count));
    // The servers' clock runs from the first update to the last, so it gives no rate for a run with one update.
    let with_rate = |count: u64, per_s: f64| {
        let per_s = summary
            .launcher
            .seconds
            .filter(|&seconds| seconds > 0.0)
            .map_or(per_s, |seconds| count as f64 / seconds);
        Some(if per_s > 0.0 { format!("{} ({per_s:.1}/s)", with_commas(count)) } else { with_commas(count) })
    };
    let abandoned = if_any(summary.rounds_abandoned).map(|count| format!(", {count} abandoned"));
    let tallies = &summary.client_tallies;
    let unused = tallies.iter().filter(|tally| tally.aggregated == 0).count() as u64;
    vec![
        ("privacy spent", summary.privacy.map(|spent| spent.to_string())),
        ("rounds", if_any(summary.rounds).map(|rounds| rounds + &abandoned.unwrap_or_default())),
        ("update norms", summary.update_norms.map(format_norms)),
        ("steps", with_rate(summary.steps, summary.steps_per_s)),
        ("pushes", with_rate(summary.pushes, summary.pushes_per_s)),
        ("  late", if_any(summary.pushes_late)),
        ("  void", if_any(summary.pushes_void)),
        ("  on some shards only", if_any(summary.pushes_partial)),
        ("  wasted examples", if_any(summary.examples_wasted)),
        ("  clients never used", if_any(unused).map(|unused| format!("{unused} of {}", tallies.len()))),
        ("examples", with_rate(summary.examples, summary.examples_per_s)),
        (
            if summary.simulated.is_some() { "estimated time" } else { "training time" },
            Some(format!("{:.1} s", seconds(summary))),
        ),
        ("startup time", summary.launcher.startup_s.map(|seconds| format!("{seconds:.2} s"))),
    ]
}

/// The training time as reports count it. Without a launcher, a summary has only that of the servers.
fn seconds(summary: &Summary) -> f64 {
    summary.launcher.seconds.unwrap_or(summary.training_s)
}

fn format_norms(UpdateNorms { p10, median, p90, max }: UpdateNorms) -> String {
    let rounded = |norm: f32| compact_number(format!("{norm:.1e}").parse().unwrap_or(norm.into()));
    let [p10, median, p90, max] = [p10, median, p90, max].map(rounded);
    format!("median {median}, middle 80% {p10} to {p90}, largest {max}")
}

fn traffic(summary: &Summary) -> Rows {
    let both = |up: u64, down: u64| format!("{} up, {} down", bytes(up as f64), bytes(down as f64));
    let label = if summary.shared_memory_bytes > 0 { "workers' traffic" } else { "network traffic" };
    let if_used = |count: u64| (count > 0).then(|| bytes(count as f64));
    let (up, down) = (summary.payload_bytes_up, summary.payload_bytes_down);
    let bandwidth =
        (seconds(summary) > 0.0).then(|| format!(" ({}/s)", bytes((up + down) as f64 / seconds(summary))));
    vec![
        ("payload", Some(both(up, down) + &bandwidth.unwrap_or_default())),
        (label, Some(both(summary.wire_bytes_up, summary.wire_bytes_down))),
        ("  in shared memory", if_used(summary.shared_memory_bytes)),
        ("sums between nodes", if_used(summary.node_sum_bytes)),
    ]
}

fn efficiency(summary: &Summary) -> Rows {
    let launcher = &summary.launcher;
    let p95 = summary.staleness_p95.unwrap_or(0);
    let times = summary.time_shares.map(|times| {
        let [compute, encode, network, wait, shards] =
            [times.compute, times.encode, times.wire, times.wait, times.shards].map(percent);
        match summary.simulated {
            Some(_) => format!("compute {compute}, network {network}, wait {wait}"),
            None => format!(
                "compute {compute}, encode {encode}, network {network}, wait {wait}; shards busy {shards}"
            ),
        }
    });
    let restarts = |counts: &[u32]| {
        counts
            .iter()
            .any(|&count| count > 0)
            .then(|| Vec::from_iter(counts.iter().map(u32::to_string)).join(", "))
    };
    let step_time = summary.step_time;
    let overruns = (step_time.overruns > 0)
        .then(|| format!("{} of {} steps", with_commas(step_time.overruns), with_commas(step_time.steps)));
    vec![
        ("throughput", launcher.limit.as_ref().map(format_limit)),
        ("staleness", summary.staleness_mean.map(|mean| format!("mean {mean:.2}, 95th percentile {p95}"))),
        ("idle time per worker", format_idle(&summary.idle_share)),
        ("waiting for stragglers", format_epoch_wait(summary)),
        ("worker time", times),
        ("step-time overruns", overruns),
        ("restarts per worker", restarts(&launcher.restarts)),
        ("restarts per server", restarts(&launcher.restarts_servers)),
        ("CPU steal", launcher.stolen_cpu_share.filter(|&steal| steal > 0.0).map(percent)),
    ]
}

/// `None` unless the wait is long enough to act on. Workers also differ a little in when they start.
fn format_epoch_wait(summary: &Summary) -> Option<String> {
    let wait_s = summary.launcher.epoch_wait_s?;
    let fraction = wait_s / seconds(summary);
    (wait_s >= 0.5 && fraction >= 0.15).then(|| {
        format!("{:.0}% of the time; `--balance` lets fast workers take more of each epoch", 100.0 * fraction)
    })
}

fn format_limit(limit: &ThroughputLimit) -> String {
    let cause = match (limit.cores, limit.costs) {
        (Some(cores), Some(costs)) => {
            let [gradient, network, update] =
                [costs.gradient_s, costs.wire_s, costs.apply_s].map(|seconds| seconds * 1e3);
            format!(
                "{cores} cores: gradient {gradient:.2} ms, network {network:.2} ms, codecs and update {update:.2} ms"
            )
        }
        _ => "link bandwidth".into(),
    };
    format!("{} of the limit of {:.1} pushes/s ({cause})", percent(limit.share), limit.pushes_per_s)
}

/// `None` if no worker has reported its time, which a custom worker need not do.
fn format_idle(idle: &[Option<f64>]) -> Option<String> {
    let mut known: Vec<f64> = idle.iter().copied().flatten().collect();
    known.sort_by(f64::total_cmp);
    let rounded = |fraction: f64| format!("{:.0}%", fraction * 100.0);
    let (least, most) = (rounded(*known.first()?), rounded(*known.last()?));
    Some(match idle.len() > IDLE_LIST_MAX {
        true => format!("{least} to {most}, median {}", rounded(known[known.len() / 2])),
        false => Vec::from_iter(idle.iter().map(|fraction| fraction.map_or("-".into(), rounded))).join(", "),
    })
}

#[cfg(test)]
mod tests {
    use windlass_common::records::StepTimeOverruns;
    use windlass_runs::reporting::overrun_warning;

    use super::*;

    #[test]
    fn the_table_has_only_the_rows_that_apply() {
        let text = r#"{"steps": 1875, "steps_per_s": 150.25, "idle_share": [0.25, null], "staleness_mean": 1.5,
            "staleness_p95": 3, "wire_bytes_up": 7000000, "test_accuracy": 0.975, "restarts": [0, 1], "restarts_servers": [0]}"#;
        let table = format_summary(&serde_json::from_str(text).unwrap(), false);
        for part in [
            "97.50%",
            "1,875 (150.2/s)",
            "mean 1.50, 95th percentile 3",
            "25%, -",
            "7.0 MB up",
            "worker    0, 1\n",
        ] {
            assert!(table.contains(part), "{part} is not in\n{table}");
        }
        for label in ["per server", "late", "test loss", "overruns"] {
            assert!(!table.contains(label), "{label} is in\n{table}");
        }
    }

    #[test]
    fn the_largest_embedding_tables_are_listed() {
        let text =
            format_summary(&Summary { tables: crate::testing::many_tables(), ..Summary::default() }, false);
        for part in
            ["embedding tables       32,640 rows, 32.6 MB", "(unnamed)            255 rows", "224 more"]
        {
            assert!(text.contains(part), "{part} is not in\n{text}");
        }
        assert!(!text.contains('\x1b') && text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }

    #[test]
    fn many_workers_are_shown_as_a_range() {
        let idle: Vec<_> = (0..=100).map(|i| Some(f64::from(i) / 100.0)).collect();
        assert_eq!(format_idle(&idle).unwrap(), "0% to 100%, median 50%");
        assert_eq!(format_idle(&[None]), None);
    }

    #[test]
    fn a_loss_is_shown_without_invented_metrics() {
        assert_eq!(format_metrics(&Metrics { loss: Some(0.5), ..Metrics::default() }), "loss 0.5000");
    }

    #[test]
    fn overruns_are_always_counted_but_warned_about_only_if_they_distort() {
        let with = |lost_us| Summary {
            step_time: StepTimeOverruns { steps: 50, overruns: 1, emulated_us: 1_000_000, lost_us },
            ..Summary::default()
        };
        assert!(
            format_summary(&with(980), false).contains("1 of 50 steps")
                && overrun_warning(&with(980)).is_none()
        );
        assert!(overrun_warning(&with(120_000)).unwrap().starts_with("steps took 12% longer"));
    }
}
