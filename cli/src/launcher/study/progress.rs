//! Describes the events of a study to its organizer, with the sites' names.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use windlass_common::ids::{Step, WorkerId};
use windlass_common::metric::{ACCURACY, LOSS};
use windlass_common::plan::Plan;
use windlass_common::records::{Event, OUT_OF_EPOCHS};
use windlass_common::wire::{Site, Status, Validation};
use windlass_process::{remark, remark_once};
use windlass_report::{format_metric, is_accuracy_or_loss, metric_label};

use crate::ui::format::{percent, pluralize};

/// The organizer is told what the study is waiting for once that has not changed for this long.
const WAIT_REPORTED_AFTER: Duration = Duration::from_secs(2);

/// Returns a function that takes each status, and prints what the study has been waiting for.
pub(super) fn report_waits() -> impl FnMut(&Status) {
    let (mut waiting, mut unreported_since) = (String::new(), None);
    move |status| {
        if status.waiting != waiting {
            waiting.clone_from(&status.waiting);
            unreported_since = (!waiting.is_empty()).then(Instant::now);
        } else if unreported_since.take_if(|since| since.elapsed() >= WAIT_REPORTED_AFTER).is_some() {
            remark(&waiting);
        }
    }
}

/// Turns events into lines of text.
pub(super) struct Narrator {
    plan: Plan,
    names: BTreeMap<WorkerId, String>,
    /// Each site's latest result.
    validations: BTreeMap<WorkerId, Validation>,
}

impl Narrator {
    pub(super) fn new(plan: &Plan) -> Self {
        Self { plan: plan.clone(), names: BTreeMap::new(), validations: BTreeMap::new() }
    }

    /// The line for an event, if it deserves one. Rounds are counted from 1.
    pub(super) fn line(&mut self, event: &Event) -> Option<String> {
        Some(match event {
            Event::Sites { sites } => {
                self.names.extend(sites.iter().map(|site| (site.worker, site.name.clone())));
                self.check_population(sites);
                return None;
            }
            Event::Membership { worker, what } if what == OUT_OF_EPOCHS => format!(
                "warning: {} {what} before the last round [out-of-epochs]\n\
                 hint: the site can return by repeating its command with more epochs; if a quorum needs it, \
                 the study ends after waiting for `--rejoin-timeout`",
                self.name(*worker)
            ),
            Event::Membership { worker, what } => format!("{}: {what}", self.name(*worker)),
            Event::Closed(round) => {
                let names = Vec::from_iter(round.workers.iter().map(|&worker| self.name(worker)));
                format!("{}: aggregated {}", self.round(round.step), names.join(", "))
            }
            Event::Abandoned(round) => {
                // The event does not say whether the aggregator has abandoned the round.
                let outcome = if self.plan.aggregator.is_none() { "too few updates" } else { "no result" };
                format!("{}: {outcome}, so the model is unchanged", self.round(round.step))
            }
            Event::Rejection { worker, step, why, .. } => {
                format!("{}: rejected the update of {}, because {why}", self.round(*step), self.name(*worker))
            }
            Event::Validation { worker, validation } => {
                self.validations.insert(*worker, validation.clone());
                return None;
            }
            Event::Validated { mean, .. } => {
                let model = match mean.round {
                    0 => "initial model".to_owned(),
                    round => format!("after round {round}"),
                };
                format!(
                    "{model}: validation {} on {}",
                    self.metrics(mean)?,
                    pluralize(mean.examples, "example")
                )
            }
            _ => return None,
        })
    }

    fn check_population(&self, sites: &[Site]) {
        let count = sites.iter().filter(|site| site.trains()).count();
        let population = self.plan.aggregator.privacy.map(|privacy| privacy.population);
        if let Some(population) = population.filter(|&population| count > population as usize) {
            remark_once(&format!(
                "warning: the study has invited {count} sites, but this private run divides the sum of the updates \
                 by `--sites {population}`, so its steps are too large if more than {population} train \
                 [private-population]\n\
                 hint: in that case, start another run with a larger `--sites`"
            ));
        }
    }

    fn name(&self, worker: WorkerId) -> String {
        self.names.get(&worker).cloned().unwrap_or_else(|| worker.to_string())
    }

    fn round(&self, Step(step): Step) -> String {
        match self.plan.study_rounds() {
            // A combiner does not know the number of rounds.
            Some(rounds) if step < rounds && !self.plan.is_combiner() => {
                format!("round {}/{rounds}", step + 1)
            }
            _ => format!("round {}", step + 1),
        }
    }

    /// The accuracy, the loss, and the metric that ranks the models.
    fn metrics(&self, mean: &Validation) -> Option<String> {
        let describe = |name: &str, label: &str, format: &dyn Fn(f64) -> String| {
            let value = format(mean.metric(name)?);
            Some(format!("{label} {value}{}", self.omissions(name, mean.round)))
        };
        let ranking = self.plan.metric.clone().or_else(|| mean.default_metric());
        let parts = [
            describe(ACCURACY, ACCURACY, &percent),
            describe(LOSS, LOSS, &|loss| format!("{loss:.4}")),
            ranking.filter(|metric| !is_accuracy_or_loss(metric)).and_then(|metric| {
                describe(&metric.name, metric_label(&metric), &|value| format_metric(&metric, value))
            }),
        ];
        Some(Vec::from_iter(parts.into_iter().flatten()).join(", ")).filter(|text| !text.is_empty())
    }

    /// Names the sites that have validated a round without this metric, and warns about each of them once.
    fn omissions(&self, metric: &str, round: u64) -> String {
        let lacking = self
            .validations
            .iter()
            .filter(|(_, result)| result.round == round && result.metric(metric).is_none());
        let names = Vec::from_iter(lacking.map(|(&site, _)| self.name(site)));
        for name in &names {
            remark_once(&format!(
                "warning: {name} reported no valid `{metric}`, so its data does not count where that metric \
                 decides the best model or `--target` [missing-metric]\n\
                 hint: all sites must use the same name for it, and report a finite value"
            ));
        }
        if names.is_empty() { String::new() } else { format!(" (without {})", names.join(", ")) }
    }
}
