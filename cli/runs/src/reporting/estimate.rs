//! Keeps simulated times apart from measured ones, and labels them as estimates.

use std::collections::BTreeSet;

use windlass_common::plan::{Plan, SIMULATED_RATE_CHECKED};
use windlass_process::{Failure, Outcome};

use crate::record::RunRecord;

/// What a reader has to know about the times of these runs, or `None` if they were measured.
pub fn describe_estimate<'a>(plans: impl IntoIterator<Item = &'a Plan>) -> Option<String> {
    let plans = Vec::from_iter(plans.into_iter().filter(|plan| plan.is_simulated()));
    let step_times =
        BTreeSet::from_iter(plans.iter().filter_map(|it| Some(it.heterogeneity.step_time?.to_string())));
    let step_time = match step_times.len() {
        1 => format!(" with `--step-time {}`", step_times.first()?),
        _ => step_times.first().map(|_| String::new())?,
    };
    let is_too_fast = |plan: &&Plan| {
        let links = plan.links();
        let slowest = links.link_rate.into_iter().chain(links.server_link_rate).min();
        plan.cluster.workers > 1 && slowest.is_none_or(|rate| rate > SIMULATED_RATE_CHECKED)
    };
    let mut text = format!("Times and traffic are estimates for a cluster that was simulated{step_time}.");
    if plans.iter().any(is_too_fast) {
        text += &format!(
            " Without a `--link-rate` of {SIMULATED_RATE_CHECKED} or less, a real run may be much slower, because \
             the estimate omits the CPU time of communication."
        );
    }
    Some(text)
}

/// Checks that all of these runs are simulated, or none.
pub(super) fn check_same_clock<'a>(records: impl Iterator<Item = &'a RunRecord>) -> Outcome<()> {
    let (simulated, measured): (Vec<_>, Vec<_>) = records.partition(|record| record.plan.is_simulated());
    let Some((simulated, measured)) = simulated.first().zip(measured.first()) else { return Ok(()) };
    let [simulated, measured] = [simulated, measured].map(|record| record.directory.display());
    Err(Failure::usage(format!("{simulated} has simulated times, but {measured} has measured ones"))
        .with_hint("they cannot be ranked together, so make a report of each kind"))
}
