//! Describes the setup of a comparison, and its findings beyond the verdict.
//!
//! `findings` covers traffic, lost work and failed runs, and `setup_facts` lists the configuration.

use std::collections::BTreeSet;

use crate::data::{ClientContribution, Comparison, Cost, EvaluationSet, LearningRateChoice, Outcome, Sweep};
use crate::format::{
    self, Unit, capitalize, compact_number, format_value, join_list, percent, pluralize, with_commas,
};
use crate::metric::{describe_goal, metric_label};
use crate::ranking::Leaders;
use crate::series::{Series, all_runs, mean_client_accuracy, series};
use crate::settings::{collect_settings, row_names};

/// What a reader must know to interpret the verdict.
pub(crate) fn conditions(comparison: &Comparison) -> Vec<String> {
    let all = series(comparison);
    let has_misses = !all.iter().all(Series::always_reached_target);
    let target = format!(
        "The target is just short of the best {} that {} runs reached.",
        metric_label(&comparison.metric),
        if has_misses { "the better" } else { "all" }
    );
    comparison.target_is_default.then_some(target).into_iter().chain(comparison.estimate.clone()).collect()
}

/// The findings that the verdict omits, a sentence or two each.
pub(crate) fn findings(comparison: &Comparison) -> Vec<String> {
    let all = series(comparison);
    let mut findings = Vec::from_iter(describe_least_traffic(&all).filter(|_| comparison.sweep.is_none()));
    findings.extend(describe_clients(comparison, &all));
    findings.extend(all.iter().filter_map(describe_early_evaluation));
    findings.extend(all.iter().filter_map(describe_lost_work));
    findings.extend(describe_failures(&all));
    findings
}

/// Returns the setup of the comparison as name-value pairs.
pub(crate) fn setup_facts(comparison: &Comparison) -> Vec<(&'static str, String)> {
    let all = series(comparison);
    let (shared, mut differing): (Vec<_>, Vec<_>) =
        collect_settings(&all).into_iter().partition(|setting| setting.is_shared);
    let distributed = all.iter().filter(|row| !row.mode.is_baseline).count();
    differing.retain(|setting| {
        setting.values[0].1.iter().filter(|row| !row.mode.is_baseline).count() < distributed
    });
    // Settings that differ between rows are shown in the settings table instead.
    let unless_differing = |names: &[&str], value: String| {
        if differing.iter().any(|setting| names.contains(&setting.name)) { String::new() } else { value }
    };
    let processes =
        format!("{}, {}", pluralize(comparison.workers, "worker"), pluralize(comparison.servers, "server"));
    let unused = match comparison.unused_examples {
        0 => String::new(),
        unused => format!("{} not assigned to any client", pluralize(unused, "training example")),
    };
    let target = comparison
        .target
        .map(|target| describe_goal(&comparison.metric, target, comparison.evaluated_on.label()));
    let shared = shared.iter().map(|setting| format!("{} {}", setting.name, setting.values[0].0));
    let software = BTreeSet::from_iter(all_runs(&all).flat_map(|(_, run)| &run.software));
    let mut facts = vec![
        ("Model", unless_differing(&["model", "command"], comparison.model.clone())),
        ("Data", unless_differing(&["data", "validation"], describe_data(comparison))),
        ("Partition", unless_differing(&["partition", "clients"], describe_partition(comparison))),
        ("Unused data", unused),
        ("Processes", unless_differing(&["workers", "servers"], processes)),
        ("Budget", describe_budget(comparison)),
        ("Seeds", comparison.seeds.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")),
        ("Learning rate", describe_learning_rate_choice(comparison)),
        ("Target", target.unwrap_or_default()),
        ("Metric", describe_metric_source(comparison)),
        ("Examples", describe_examples(&all)),
        ("Traffic", describe_traffic(&all)),
        (
            if comparison.estimate.is_some() { "Simulated" } else { "Emulated" },
            comparison.heterogeneity.clone(),
        ),
        ("Machine", comparison.machine.clone()),
        ("Windlass", describe_versions(comparison)),
        ("Software", Vec::from_iter(software.into_iter().cloned()).join(", ")),
        ("In all rows", Vec::from_iter(shared).join("; ")),
    ];
    facts.retain(|(_, value)| !value.is_empty());
    facts
}

fn describe_metric_source(comparison: &Comparison) -> String {
    if comparison.metric_sources.is_empty() {
        return String::new();
    }
    format!(
        "{}. The script's own evaluation is on the clock. Outside sync, it sees the evaluating worker's copy of the model, \
         which may lack the latest steps of the others.",
        join_list(&comparison.metric_sources)
    )
}

fn describe_examples(all: &[Series]) -> String {
    match all.iter().any(|row| row.mode.setting("mean batch size") == Some("1")) {
        true => "each step counts as one, as it does if Windlass cannot see the script's batches".to_owned(),
        false => String::new(),
    }
}

/// Names what makes up a large part of the traffic, other than training.
fn describe_traffic(all: &[Series]) -> String {
    const NOTABLE_FRACTION: f64 = 0.1;
    let runs = all.iter().filter(|row| !row.mode.is_baseline).flat_map(Series::runs);
    let setups = runs.filter_map(|run| Some((run.setup_bytes? as f64, run.at_end.as_ref()?.wire_bytes())));
    let setup =
        setups.filter(|(setup, total)| *setup > NOTABLE_FRACTION * total).map(|it| it.0).reduce(f64::max);
    let setup = setup.map(|bytes| {
        format!("includes up to {} for connecting and for the initial model", format::bytes(bytes))
    });
    let overhead = all
        .iter()
        .any(Series::has_high_overhead)
        .then(|| "much of it is protocol overhead, so the ranking uses the payload".to_owned());
    Vec::from_iter(setup.into_iter().chain(overhead)).join("; ")
}

fn describe_versions(comparison: &Comparison) -> String {
    let runs = comparison.modes.iter().flat_map(|mode| &mode.runs).filter(|run| run.at_end.is_some());
    let mut others =
        BTreeSet::from_iter(runs.map(|run| run.version.as_deref().unwrap_or("an earlier version")));
    others.remove(comparison.version.as_str());
    match others.is_empty() {
        true => comparison.version.clone(),
        false => format!("{}, with runs of {}", comparison.version, join_list(&Vec::from_iter(others))),
    }
}

fn describe_data(comparison: &Comparison) -> String {
    let train = pluralize(comparison.train_examples, "training example");
    match comparison.data.as_str() {
        // The plan of a script that does not report the size of its data holds 1 as a placeholder.
        "" if comparison.train_examples <= 1 => String::new(),
        "" => train,
        name if comparison.evaluated_on == EvaluationSet::Validation => {
            format!("{name}: {train}; evaluated on held-out training examples, not on the test set")
        }
        name if comparison.test_examples == 0 => format!("{name}: {train}"),
        name => format!("{name}: {train}, {}", pluralize(comparison.test_examples, "test example")),
    }
}

fn describe_partition(comparison: &Comparison) -> String {
    match comparison.partition.as_str() {
        "" => String::new(),
        name => format!("{name}; {}", pluralize(comparison.clients, "client")),
    }
}

fn describe_budget(comparison: &Comparison) -> String {
    let epochs = match comparison.budget_passes {
        1.0 => "1 epoch".to_owned(),
        epochs => format!("{} epochs", compact_number(epochs)),
    };
    match comparison.budget_examples {
        Some(examples) => format!("{} per run ({epochs})", pluralize(examples, "example")),
        None if comparison.sites.is_empty()
            && matches!(
                comparison.rate_choice,
                LearningRateChoice::Script | LearningRateChoice::Auto { script_metric: Some(_), .. }
            ) =>
        {
            "set by the script".to_owned()
        }
        None => String::new(),
    }
}

fn describe_learning_rate_choice(comparison: &Comparison) -> String {
    let has_factors = comparison.modes.iter().any(|mode| mode.rate_factor.is_some());
    let unit = if has_factors { " times the script's own," } else { "" };
    match &comparison.rate_choice {
        LearningRateChoice::Common { rate } => format!("{} for all modes", compact_number(*rate)),
        LearningRateChoice::PerMode => String::new(),
        LearningRateChoice::Script => "set by the script".to_owned(),
        LearningRateChoice::Auto {
            grid,
            validation_examples,
            script_metric,
            gradient_evaluations,
            seconds,
        } => {
            format!(
                "tuned where marked, over {}{unit} on {}; the search took {} examples and {}, which the results do not \
             include",
                grid.iter().map(|rate| compact_number(*rate)).collect::<Vec<_>>().join(", "),
                script_metric
                    .clone()
                    .unwrap_or_else(|| pluralize(*validation_examples, "validation example")),
                with_commas(*gradient_evaluations),
                format_value(Unit::Seconds, *seconds)
            )
        }
    }
}

/// If handshakes dominate the traffic, this ranks the payload instead.
fn describe_least_traffic(all: &[Series]) -> Option<String> {
    let (noun, field): (_, fn(&Cost) -> f64) = match all.iter().any(Series::has_high_overhead) {
        true => ("payload", Cost::payload_bytes),
        false => ("traffic", Cost::wire_bytes),
    };
    let rows = Vec::from_iter(all.iter().filter(|row| !row.mode.is_baseline && row.always_reached_target()));
    let leaders = Leaders::by_cost(&rows, field, |_| false);
    let describe =
        |row: &&Series| format!("{} with {}", row.label, row.format_cost_to_target(Unit::Bytes, field));
    let kind = match leaders.rows.len() {
        _ if rows.len() < 2 => return None,
        _ if leaders.is_undecided => "undecided between ",
        1 => "",
        _ => "a tie between ",
    };
    Some(format!(
        "Least {noun} to the target: {kind}{}.",
        join_list(&Vec::from_iter(leaders.rows.iter().map(describe)))
    ))
}

/// Says whether the federated rows have one client on each worker, or simulate a larger population.
fn describe_clients(comparison: &Comparison, all: &[Series]) -> Vec<String> {
    let describe = |row: &Series| {
        let clients = row.mode.clients?;
        let cohort = row.mode.setting("cohort").filter(|cohort| *cohort != clients.to_string());
        let cohort =
            cohort.map(|cohort| format!(", of which each round trains {cohort}")).unwrap_or_default();
        Some(match clients == row.mode.workers {
            true if comparison.sweep.as_ref().is_some_and(Sweep::varies_workers) => {
                format!("each worker is one client{cohort}")
            }
            true => {
                format!("each worker is one client, which makes {}{cohort}", pluralize(clients, "client"))
            }
            false => format!("the workers simulate {}{cohort}", pluralize(clients, "client")),
        })
    };
    let sentence = |text: String| {
        let rows = Vec::from_iter(all.iter().filter(|row| describe(row).as_ref() == Some(&text)));
        format!("In {}, {text}.", join_list(&row_names(comparison, &rows, all)))
    };
    BTreeSet::from_iter(all.iter().filter_map(describe)).into_iter().map(sentence).collect()
}

fn describe_early_evaluation(row: &Series) -> Option<String> {
    let percent = (100.0 * row.early_evaluation()?).floor();
    Some(format!("{} was last evaluated after {percent}% of its examples.", capitalize(&row.label)))
}

fn describe_lost_work(row: &Series) -> Option<String> {
    let (wasted, fraction) = row.wasted_examples();
    let pushes = row.total(|run| run.pushes_late);
    let clients = row.client_totals();
    let total = |field: fn(&ClientContribution) -> u64| clients.iter().map(field).sum::<u64>();
    let (asked, late, dropped) =
        (total(|totals| totals.asked), total(|totals| totals.late), total(|totals| totals.dropped));
    let unfinished = total(ClientContribution::unfinished);
    if pushes + wasted + late + dropped + unfinished == 0 {
        return None;
    }
    let runs = pluralize(row.runs().len() as u64, "run");
    let fraction = fraction.map_or(String::new(), |fraction| format!(", {} of the total", percent(fraction)));
    let lost = format!("Work lost in {} over {runs}", row.label);
    if asked == 0 {
        let noun = if pushes == 1 { "late push" } else { "late pushes" };
        return Some(format!(
            "{lost}: {} {noun} ({}{fraction}).",
            with_commas(pushes),
            pluralize(wasted, "example")
        ));
    }
    let wasted_note = match wasted {
        0 => String::new(),
        _ => format!(" ({} wasted{fraction})", pluralize(wasted, "example")),
    };
    let never = match row.never_aggregated_count() {
        0 => "every client contributed in every run".to_owned(),
        never => {
            format!(
                "up to {never} of {} never contributed in a run",
                pluralize(clients.len() as u64, "client")
            )
        }
    };
    let mut text = format!(
        "{lost}: of {} requested, {} arrived late and {} never arrived{wasted_note}; {never}",
        pluralize(asked, "update"),
        with_commas(late),
        with_commas(dropped + unfinished),
    );
    let (worst, others) = row.split_least_aggregated();
    if let (Some(worst), Some(others)) = (mean_client_accuracy(&worst), mean_client_accuracy(&others)) {
        text.push_str(&format!(
            ". Accuracy is {} on the 10% of clients that lost the most updates and {} on the others",
            percent(worst),
            percent(others)
        ));
    }
    Some(text + ".")
}

fn describe_failures(all: &[Series]) -> Option<String> {
    let total = all_runs(all).count();
    let bad: Vec<String> = all_runs(all)
        .filter(|(_, run)| run.outcome != Outcome::Completed)
        .map(|(row, run)| {
            let word = match run.outcome {
                Outcome::Completed => "completed",
                Outcome::Diverged { .. } => "diverged",
                Outcome::TimedOut { .. } => "timed out",
                Outcome::Failed { .. } => "failed",
            };
            format!("{} with seed {} {word}", row.label, run.seed)
        })
        .collect();
    let (count, runs) = (bad.len(), pluralize(total as u64, "run"));
    (count > 0).then(|| format!("{count} of {runs} did not complete: {}.", bad.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    fn text(comparison: &Comparison) -> String {
        findings(comparison).join("\n")
    }

    #[test]
    fn runs_that_did_not_complete_are_named() {
        let mut comparison = sample::comparison(1, 2);
        assert_eq!(text(&comparison), "");
        comparison.modes[0].runs[1].outcome = Outcome::Failed { reason: "killed".into() };
        assert!(text(&comparison).contains("1 of 2 runs did not complete: sync with seed 2 failed."));
    }
}
