//! Gives a built-in model the feature scale of all sites' data.

use windlass_common::plan::{Plan, Schema};
use windlass_common::wire::{Moments, RunState, SiteActivity};
use windlass_process::warning_names::with_name;
use windlass_process::{Outcome, remark};
use windlass_study::{Gate, Member};

use super::setup::{agree_on_next, result_of};

/// Adds a site's moments to the masked sums: first its means, and then its variances around the pooled means.
pub(super) async fn send_masked(member: &mut Member, plan: &Plan, own: &Moments) -> Outcome<()> {
    let activity = |_: &RunState| SiteActivity::default();
    let means = result_of(member, plan, 0, async || own.call_for_means(), activity).await?;
    result_of(member, plan, 1, async || own.call_for_variances(&means), activity).await.map(drop)
}

/// The server's side of [`send_masked`]. Also returns how many sites have contributed, if it has seen them do so.
pub(super) async fn pool_masked(gate: &Gate, plan: &Plan) -> Outcome<(Moments, Option<usize>)> {
    let mut sites = None;
    loop {
        if let [means, variances, ..] = &gate.setup().agreed()[..] {
            return Ok((Moments::from_results(plan.data.schema.scaled_features(), means, variances), sites));
        }
        sites = Some(agree_on_next(gate, plan).await?.1.len()).filter(|&count| count > 0);
    }
}

/// Standardizes the features with the pooled moments, and warns about those for which that fails.
pub(super) fn apply(pooled: &Moments, schema: &mut Schema) {
    let (columns, indicators) = (schema.input_columns(), schema.indicators());
    let is_uncovered = |input: &usize| indicators.binary_search(input).is_err() && !pooled.covers(*input);
    let uncovered =
        Vec::from_iter((0..columns.len()).filter(is_uncovered).map(|input| columns[input].as_str()));
    if !uncovered.is_empty() {
        remark(&format!(
            "warning: too few sites have enough rows to send statistics of these columns, so the sample decides \
             their scaling: {} [too-few-rows]\n\
             hint: start another run without them, or with sites that set a lower `--min-rows`",
            uncovered.join(", ")
        ));
    }
    pooled.standardize(schema);
    if let Some(warning) = schema.precision_warning() {
        remark(&format!("warning: {}", with_name(&warning, "[feature-scale]")));
    }
}
