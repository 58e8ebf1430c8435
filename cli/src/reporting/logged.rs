//! Turns the metrics that a torchrun script has logged into evaluations, since no other process can evaluate its model.

use std::collections::BTreeMap;

use windlass_common::metric;
use windlass_common::plan::Plan;
use windlass_common::records::{Evaluation, Metrics, Summary};

pub(super) const WARNING: &str = "The final metrics are the last that rank 0 logged. Outside sync, its parameters \
                                  may then have lacked the other workers' last steps.";
/// The prefixes of a metric's name, of which the first that the script logs counts.
const PREFIXES: [&str; 4] = ["test_", "eval_", "", "val_"];
/// The same for the loss, which without a prefix is usually the training loss.
const LOSS_PREFIXES: [&str; 4] = ["test_", "eval_", "val_", ""];

/// One call of `windlass.log` on rank 0, with the run's progress at that time.
#[derive(Debug)]
pub(super) struct Logged {
    pub(super) at_us: u64,
    pub(super) examples: u64,
    pub(super) step: u64,
    pub(super) metrics: BTreeMap<String, f64>,
}

/// One evaluation for each logged value of the plan's ranking metric, or else for each accuracy or each loss. The last
/// is the final one.
pub(super) fn evaluations(logged: &[Logged], plan: &Plan, summary: &Summary) -> Vec<Evaluation> {
    let is_logged = |name: &String| logged.iter().any(|call| call.metrics.contains_key(name));
    let find = |name: &str| {
        let prefixes = if name == metric::LOSS { LOSS_PREFIXES } else { PREFIXES };
        prefixes.into_iter().map(|prefix| format!("{prefix}{name}")).find(is_logged)
    };
    let name = plan.ranking_metric().name;
    let [ranking, accuracy, loss] = [name.as_str(), metric::ACCURACY, metric::LOSS].map(find);
    let ranking = ranking.or(loss.clone().filter(|_| name == metric::LOG_LOSS));
    let convert = |mut metrics: BTreeMap<String, f64>| {
        let [ranking, accuracy, loss] =
            [&ranking, &accuracy, &loss].map(|key| metrics.get(key.as_ref()?).copied());
        metrics.extend(ranking.map(|value| (name.clone(), value)));
        // These may be training metrics, which must not hide the two fields.
        metrics.retain(|key, _| key != metric::ACCURACY && key != metric::LOSS);
        Metrics { accuracy, loss, metrics }
    };
    let evaluation = |call: &Logged| {
        call.metrics.get([&ranking, &accuracy, &loss].into_iter().flatten().next()?)?;
        let metrics = convert(call.metrics.clone());
        Some(Evaluation { at_us: call.at_us, ..Evaluation::new(plan, call.examples, call.step, metrics) })
    };
    let mut evaluations = Vec::from_iter(logged.iter().filter_map(evaluation));
    if let Some(last) = evaluations.last_mut() {
        last.examples = summary.examples;
        // The script may log its metrics in separate calls.
        last.metrics = convert(logged.iter().flat_map(|call| call.metrics.clone()).collect());
    }
    evaluations
}
