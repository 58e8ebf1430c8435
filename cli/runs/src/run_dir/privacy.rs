//! Reads the privacy that runs have spent from their decision logs, which are complete even after a crash.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_common::privacy::PrivacyLoss;
use windlass_common::records::{Decision, PrivacySpent};
use windlass_process::{Failure, Outcome};
use windlass_study::run_directory;

use super::{DECISIONS_FILE, EVENTS_FILE, PLAN_FILE, read_plan, summary};

/// What a run has spent, or `None` if it has no differential privacy or no intact log.
pub fn spent(run: &Path, plan: &Plan) -> Option<PrivacySpent> {
    let privacy = plan.aggregator.privacy?;
    Some(PrivacySpent::after(releases(run)?, &privacy))
}

/// Checks that a run whose privacy depends on its record of releases still has that record.
///
/// # Errors
/// If the record is missing, or older than the summary.
pub fn check_releases(run: &Path, plan: &Plan) -> Outcome<()> {
    if plan.aggregator.records_releases() && run.join(EVENTS_FILE).exists() && releases(run).is_none() {
        let problem =
            format!("{} lacks rounds that this run has released", run.join(DECISIONS_FILE).display());
        return Err(Failure::new(Exit::Input, problem)
            .with_hint("the run's privacy depends on this file, so restore its latest version"));
    }
    Ok(())
}

fn releases(run: &Path) -> Option<u64> {
    let known = summary::read(run).ok().flatten().unwrap_or_default();
    let log = std::fs::read_to_string(run.join(DECISIONS_FILE)).ok().filter(|log| !log.is_empty())?;
    let lines =
        log.lines().filter(|line| matches!(serde_json::from_str(line), Ok(Decision::Released { .. })));
    Some(lines.count() as u64)
        .filter(|&count| count >= known.privacy.map_or(known.steps, |spent| spent.releases))
}

/// What these runs of a study have spent together.
///
/// # Errors
/// Returns a run that has no differential privacy, or whose files are gone.
pub fn spent_by_all<'a>(study: &Path, runs: &'a [String], delta: f64) -> Result<PrivacySpent, &'a str> {
    let of_run = |name: &str| {
        let run = run_directory(study, name);
        let plan = read_plan(&run.join(PLAN_FILE)).ok()?;
        let releases = spent(&run, &plan)?.releases;
        Some((plan.aggregator.privacy?.loss(releases), releases))
    };
    let (losses, releases): (Vec<PrivacyLoss>, Vec<u64>) =
        runs.iter().map(|name| of_run(name).ok_or(name.as_str())).collect::<Result<_, _>>()?;
    let epsilon = losses.into_iter().sum::<PrivacyLoss>().epsilon(delta);
    Ok(PrivacySpent { epsilon, delta, releases: releases.iter().sum() })
}
