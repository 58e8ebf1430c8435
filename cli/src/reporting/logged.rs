//! Turns the metrics that a torchrun script has logged into evaluations, since no other process can evaluate its model.

use std::collections::BTreeMap;

use windlass_common::plan::Plan;
use windlass_common::records::{Evaluation, Metrics, Summary};

pub(super) const WARNING: &str = "The final metrics are the last that rank 0 logged. Outside sync, its parameters \
                                  may then have lacked the other workers' last steps.";
/// The names of each metric, of which the first that the script logs counts.
const ACCURACY: [&str; 4] = ["test_accuracy", "eval_accuracy", "accuracy", "val_accuracy"];
const LOSS: [&str; 4] = ["test_loss", "eval_loss", "val_loss", "loss"];

/// One call of `windlass.log` on rank 0, with the run's progress at that time.
#[derive(Debug)]
pub(super) struct Logged {
    pub(super) at_us: u64,
    pub(super) examples: u64,
    pub(super) step: u64,
    pub(super) metrics: BTreeMap<String, f64>,
}

/// One evaluation for each logged accuracy, or for each loss if there is no accuracy. The last is the final one.
pub(super) fn evaluations(logged: &[Logged], plan: &Plan, summary: &Summary) -> Vec<Evaluation> {
    let [accuracy, loss] = [ACCURACY, LOSS].map(|names| {
        names.into_iter().find(|name| logged.iter().any(|call| call.metrics.contains_key(*name)))
    });
    let evaluation = |call: &Logged| {
        let value = |name: Option<&str>| call.metrics.get(name?).copied();
        value(accuracy.or(loss))?;
        let metrics = Metrics { accuracy: value(accuracy), loss: value(loss), metrics: call.metrics.clone() };
        Some(Evaluation { at_us: call.at_us, ..Evaluation::new(plan, call.examples, call.step, metrics) })
    };
    let mut evaluations = Vec::from_iter(logged.iter().filter_map(evaluation));
    if let Some(last) = evaluations.last_mut() {
        last.examples = summary.examples;
        // The script may log its metrics in separate calls.
        last.metrics.metrics = logged.iter().flat_map(|call| call.metrics.clone()).collect();
        last.metrics.loss = loss.and_then(|name| last.metrics.metrics.get(name).copied());
    }
    evaluations
}
