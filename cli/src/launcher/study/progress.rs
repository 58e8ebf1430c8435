//! Describes the events of a study to its organizer, with the sites' names.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use windlass_common::ids::{Step, WorkerId};
use windlass_common::metric::Metric;
use windlass_common::plan::Plan;
use windlass_common::records::{Event, OUT_OF_EPOCHS};
use windlass_common::wire::{Status, Validation};
use windlass_report::{describe_metric, is_accuracy_or_loss};

use crate::ui::format::{percent, pluralize};
use crate::ui::remark;

/// The organizer is told what the study is waiting for once that has not changed for this long.
const WAIT_REPORTED_AFTER: Duration = Duration::from_secs(2);

/// Returns a function that takes each status, and prints what the study has been waiting for.
pub(super) fn report_waits() -> impl FnMut(&Status) {
    let (mut waiting, mut unreported_since) = (String::new(), None);
    move |status| {
        if status.waiting != waiting {
            waiting.clone_from(&status.waiting);
            unreported_since = Some(Instant::now()).filter(|_| !waiting.is_empty());
        } else if unreported_since.take_if(|since| since.elapsed() >= WAIT_REPORTED_AFTER).is_some() {
            remark(&waiting);
        }
    }
}

/// Turns events into lines of text.
pub(super) struct Narrator {
    names: BTreeMap<WorkerId, String>,
    /// `None` for a combiner, which does not know.
    rounds: Option<u64>,
    metric: Option<Metric>,
}

impl Narrator {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            names: BTreeMap::new(),
            rounds: plan.study_rounds().filter(|_| !plan.is_combiner()),
            metric: plan.metric.clone(),
        }
    }

    /// The line for an event, if it deserves one. Rounds are counted from 1.
    pub(super) fn line(&mut self, event: &Event) -> Option<String> {
        Some(match event {
            Event::Sites { sites } => {
                self.names.extend(sites.iter().map(|site| (site.worker, site.name.clone())));
                return None;
            }
            Event::Membership { worker, what } if what == OUT_OF_EPOCHS => format!(
                "warning: {} {what} before the last round\nhint: while the study continues, a site can return \
                 by repeating its command with more epochs",
                self.name(*worker)
            ),
            Event::Membership { worker, what } => format!("{}: {what}", self.name(*worker)),
            Event::Closed(round) => {
                let names = Vec::from_iter(round.workers.iter().map(|&worker| self.name(worker)));
                format!("{}: aggregated {}", self.round(round.step), names.join(", "))
            }
            Event::Abandoned(round) => {
                format!("{}: too few updates, so the model is unchanged", self.round(round.step))
            }
            Event::Rejection { worker, step, why, .. } => {
                format!("{}: rejected the update of {}, because {why}", self.round(*step), self.name(*worker))
            }
            Event::Validated { mean, .. } => {
                let model = match mean.round {
                    0 => "initial model".to_owned(),
                    round => format!("after round {round}"),
                };
                format!(
                    "{model}: validation {} on {}",
                    metrics(mean, self.metric.clone())?,
                    pluralize(mean.examples, "example")
                )
            }
            _ => return None,
        })
    }

    fn name(&self, worker: WorkerId) -> String {
        self.names.get(&worker).cloned().unwrap_or_else(|| worker.to_string())
    }

    fn round(&self, Step(step): Step) -> String {
        format!("round {}{}", step + 1, self.rounds.map_or_else(String::new, |rounds| format!("/{rounds}")))
    }
}

/// The accuracy, the loss, and the metric that ranks the models.
fn metrics(mean: &Validation, chosen: Option<Metric>) -> Option<String> {
    let ranking = chosen.or_else(|| mean.default_metric()).filter(|metric| !is_accuracy_or_loss(metric));
    let ranking = ranking.and_then(|metric| Some(describe_metric(&metric, mean.metric(&metric.name)?)));
    let accuracy = mean.metric("accuracy").map(|accuracy| format!("accuracy {}", percent(accuracy)));
    let loss = mean.metric("loss").map(|loss| format!("loss {loss:.4}"));
    Some(Vec::from_iter(accuracy.into_iter().chain(loss).chain(ranking)).join(", "))
        .filter(|text| !text.is_empty())
}
