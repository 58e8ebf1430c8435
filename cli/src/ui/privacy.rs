//! Describes the client-level differential privacy of a run.

use windlass_common::plan::{ClientPrivacy, Plan};
use windlass_common::records::Summary;

use super::format::pluralize;

/// The mechanism and the limits of its guarantee, if the plan has one.
pub(crate) fn describe(plan: &Plan) -> Option<String> {
    let ClientPrivacy { clip, noise, sampling_rate, population, .. } = plan.aggregator.privacy?;
    Some(format!(
        "differential privacy: clipping norm {clip}, noise multiplier {noise:.4}, sampling rate {sampling_rate:.4} of {}\n  \
         ε does not cover the initial model, logs, metrics or the choice of best.safetensors",
        pluralize(population, "client")
    ))
}

/// A warning if the budget has ended a run before its last round.
pub(crate) fn budget_warning(plan: &Plan, summary: &Summary) -> Option<String> {
    let (privacy, releases) = (plan.aggregator.privacy?, summary.privacy?.releases);
    let lost = match releases.saturating_sub(summary.rounds.saturating_sub(summary.rounds_abandoned)) {
        0 => String::new(),
        count => format!("; the budget includes {} lost to failures", pluralize(count, "round")),
    };
    (summary.rounds < plan.goal().total() && !privacy.allows(releases + 1)).then(|| {
        format!(
            "training ended after {}, because another would exceed `--dp-epsilon`{lost} [privacy-budget]",
            pluralize(summary.rounds, "round")
        )
    })
}

/// A warning if no update has counted. Such a run does not fail, because that would depend on single clients.
pub(crate) fn noise_warning(summary: &Summary) -> Option<String> {
    (summary.privacy?.releases > 0 && summary.examples == 0).then(|| {
        "no round had a valid update, so only noise has changed the model [no-learning]\n\
         hint: lower the clients' learning rate, or check the data for NaN"
            .to_owned()
    })
}
