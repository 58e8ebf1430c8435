//! Describes the setup of a comparison, and its findings beyond the conclusion.

use crate::data::{Comparison, EvaluationSet, Outcome, RateChoice};
use crate::format::{Unit, counted, grouped, level, measured, short, single};
use crate::series::{Fate, Series, accuracy_of, series};
use crate::settings::spreads;
use crate::statistics::mean;

/// The findings that the conclusion omits, a sentence or two each.
pub(crate) fn findings(comparison: &Comparison) -> Vec<String> {
    let all = series(comparison);
    let mut findings = Vec::from_iter(against_baselines(comparison, &all));
    findings.extend(all.iter().filter_map(losses));
    findings.extend(idleness(&all));
    findings.extend(failures(&all));
    findings
}

/// What was run and on what, as pairs of a name and its value.
pub(crate) fn facts(comparison: &Comparison) -> Vec<(&'static str, String)> {
    let all = series(comparison);
    let (shared, differing): (Vec<_>, Vec<_>) =
        spreads(&all).into_iter().partition(|spread| spread.is_shared);
    // What differs between the rows is in their table of settings.
    let unless_differing = |names: &[&str], value: String| {
        if differing.iter().any(|spread| names.contains(&spread.name)) { String::new() } else { value }
    };
    let processes =
        format!("{}, {}", counted(comparison.workers, "worker"), counted(comparison.servers, "server"));
    let unused = match comparison.unused_examples {
        0 => String::new(),
        unused => format!("{} not assigned to any client", counted(unused, "training example")),
    };
    let target = comparison
        .target
        .map(|target| format!("{} {} accuracy", level(target), comparison.evaluated_on.word()));
    let shared = shared.iter().map(|spread| format!("{} {}", spread.name, spread.values[0].0));
    let mut facts = vec![
        ("Model", unless_differing(&["model", "command"], comparison.model.clone())),
        ("Data", unless_differing(&["data", "validation"], data(comparison))),
        ("Partition", unless_differing(&["partition", "clients"], partition(comparison))),
        ("Unused data", unused),
        ("Processes", unless_differing(&["workers", "servers"], processes)),
        ("Budget", budget(comparison)),
        ("Seeds", comparison.seeds.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")),
        ("Learning rate", rate_choice(&comparison.rate_choice)),
        ("Target", target.unwrap_or_default()),
        ("Emulated", comparison.heterogeneity.clone()),
        ("Machine", comparison.machine.clone()),
        ("In all rows", Vec::from_iter(shared).join("; ")),
    ];
    facts.retain(|(_, value)| !value.is_empty());
    facts
}

fn data(comparison: &Comparison) -> String {
    let train = counted(comparison.train_examples, "training example");
    match comparison.data.as_str() {
        // The plan of a script that does not report the size of its data holds 1 as a placeholder.
        "" if comparison.train_examples <= 1 => String::new(),
        "" => train,
        name if comparison.evaluated_on == EvaluationSet::Validation => {
            format!("{name}: {train}; evaluated on held-out training examples, not on the test set")
        }
        name if comparison.test_examples == 0 => format!("{name}: {train}"),
        name => format!("{name}: {train}, {}", counted(comparison.test_examples, "test example")),
    }
}

fn partition(comparison: &Comparison) -> String {
    match comparison.partition.as_str() {
        "" => String::new(),
        name => format!("{name}; {}", counted(comparison.clients, "client")),
    }
}

fn budget(comparison: &Comparison) -> String {
    let epochs = match comparison.budget_passes {
        1.0 => "1 epoch".to_owned(),
        epochs => format!("{} epochs", short(epochs)),
    };
    match comparison.budget_examples {
        Some(examples) => format!("{} per run ({epochs})", counted(examples, "example")),
        None if matches!(
            comparison.rate_choice,
            RateChoice::Script | RateChoice::Auto { script_metric: Some(_), .. }
        ) =>
        {
            "set by the script".to_owned()
        }
        None => String::new(),
    }
}

fn rate_choice(choice: &RateChoice) -> String {
    match choice {
        RateChoice::Common { rate } => format!("{} for all modes", short(*rate)),
        RateChoice::PerMode => String::new(),
        RateChoice::Script => "set by the script".to_owned(),
        RateChoice::Auto { grid, validation_examples, script_metric, gradient_evaluations, seconds } => {
            format!(
                "tuned where marked, over {} on {}; the search took {} examples and {}, which the results do not \
             include",
                grid.iter().map(|rate| short(*rate)).collect::<Vec<_>>().join(", "),
                script_metric.clone().unwrap_or_else(|| counted(*validation_examples, "validation example")),
                grouped(*gradient_evaluations),
                single(Unit::Seconds, *seconds)
            )
        }
    }
}

fn against_baselines(comparison: &Comparison, all: &[Series]) -> Option<String> {
    let ends = all.iter().filter_map(|one| one.at_end(|cost| cost.accuracy)).map(|mean| mean.value);
    let (low, high) =
        ends.fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), end| (low.min(end), high.max(end)));
    if comparison.baselines.is_empty() || !low.is_finite() {
        return None;
    }
    let described = comparison
        .baselines
        .iter()
        .map(|baseline| format!("{} {}", baseline.name, single(Unit::Share, baseline.accuracy)));
    let described = described.collect::<Vec<_>>().join(", ");
    let (low, high) = (single(Unit::Share, low), single(Unit::Share, high));
    let set = comparison.evaluated_on.word();
    Some(match low == high {
        true => format!("Final {set} accuracy was {low}. Baselines: {described}."),
        false => format!("Final {set} accuracy ranged from {low} to {high}. Baselines: {described}."),
    })
}

fn losses(one: &Series) -> Option<String> {
    let (wasted, share) = one.wasted();
    let pushes: u64 = one.runs().iter().map(|run| run.pushes_late).sum();
    let fates = one.fates();
    let total = |field: fn(&Fate) -> u64| fates.iter().map(field).sum::<u64>();
    let (asked, late, dropped) =
        (total(|fate| fate.asked), total(|fate| fate.late), total(|fate| fate.dropped));
    let unfinished = total(Fate::unfinished);
    if pushes + wasted + late + dropped + unfinished == 0 {
        return None;
    }
    let runs = counted(one.runs().len() as u64, "run");
    let share = share.map_or(String::new(), |share| format!(", {} of the total", single(Unit::Share, share)));
    let mut text = format!("Work lost in {} over {runs}: ", one.label);
    if asked == 0 {
        let noun = if pushes == 1 { "late push" } else { "late pushes" };
        text.push_str(&format!("{} {noun} ({}{share})", grouped(pushes), counted(wasted, "example")));
        return Some(text + ".");
    }
    let vain = match wasted {
        0 => String::new(),
        _ => format!(" ({} wasted{share})", counted(wasted, "example")),
    };
    let never = match one.never_aggregated() {
        0 => "every client contributed in every run".to_owned(),
        never => {
            format!("up to {never} of {} never contributed in a run", counted(fates.len() as u64, "client"))
        }
    };
    text.push_str(&format!(
        "of {} requested, {} arrived late and {} never arrived{vain}; {never}",
        counted(asked, "update"),
        grouped(late),
        grouped(dropped + unfinished),
    ));
    let (worst, others) = one.worst_served();
    if let (Some(worst), Some(others)) = (accuracy_of(&worst), accuracy_of(&others)) {
        text.push_str(&format!(
            ". Accuracy is {} on the 10% of clients that lost the most updates and {} on the others",
            measured(Unit::Share, Some(worst)),
            measured(Unit::Share, Some(others))
        ));
    }
    Some(text + ".")
}

fn idleness(all: &[Series]) -> Option<String> {
    let idle = |one: &Series| {
        let shares: Vec<f64> = one.completed().iter().flat_map(|run| run.idle_share.clone()).collect();
        mean(&shares).map(|mean| mean.value)
    };
    let mut order: Vec<(&Series, f64)> = all.iter().filter_map(|one| Some((one, idle(one)?))).collect();
    order.sort_by(|a, b| b.1.total_cmp(&a.1));
    let (most, least) = (order.first()?, order.last()?);
    if most.0.index == least.0.index {
        return Some(format!("Workers were idle {} of the time.", single(Unit::Share, most.1)));
    }
    Some(format!(
        "Worker idle time was highest in {} ({}) and lowest in {} ({}).",
        most.0.label,
        single(Unit::Share, most.1),
        least.0.label,
        single(Unit::Share, least.1)
    ))
}

fn failures(all: &[Series]) -> Option<String> {
    let runs = all.iter().flat_map(|one| one.runs().iter().map(move |run| (one, run)));
    let total = runs.clone().count();
    let bad: Vec<String> = runs
        .filter(|(_, run)| run.outcome != Outcome::Completed)
        .map(|(one, run)| {
            let word = match run.outcome {
                Outcome::Completed => "completed",
                Outcome::Diverged { .. } => "diverged",
                Outcome::TimedOut { .. } => "timed out",
                Outcome::Failed { .. } => "failed",
            };
            format!("{} with seed {} {word}", one.label, run.seed)
        })
        .collect();
    match (bad.len(), total) {
        (_, 0) => None,
        (0, 1) => Some("The run completed.".to_owned()),
        (0, 2) => Some("Both runs completed.".to_owned()),
        (0, _) => Some(format!("All {total} runs completed.")),
        (count, _) => {
            Some(format!("{count} of {} did not complete: {}.", counted(total as u64, "run"), bad.join("; ")))
        }
    }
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
        assert!(text(&comparison).contains("Both runs completed."));
        comparison.modes[0].runs[1].outcome = Outcome::Failed { reason: "killed".into() };
        assert!(text(&comparison).contains("1 of 2 runs did not complete: sync with seed 2 failed."));
    }
}
