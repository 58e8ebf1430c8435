//! Picks a script's evaluations from the metrics that it has logged or printed.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::WorkerId;
use windlass_common::metric::{ACCURACY, LOG_LOSS, LOSS, Metric};
use windlass_common::records::Metrics;
use windlass_report::EvaluationSet;

/// Precedes the validation metrics of Trainer, Lightning and Keras. Earlier versions logged them under such names.
const TRAINER_PREFIX: &str = "trainer/";
/// Precedes the metrics on a script's validation set in its evaluations, however the script has spelled that.
pub const VALIDATION_PREFIX: &str = "val_";

/// The metrics of one call of `windlass.log`, or of one printed line.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Logged {
    pub(super) at_us: u64,
    /// The steps or rounds that rank 0 had completed, if that is known.
    pub(super) step: Option<u64>,
    /// The examples of its local steps since then.
    pub(super) local_examples: u64,
    pub(super) metrics: Vec<(String, f64)>,
}

impl Logged {
    fn value(&self, name: &str) -> Option<f64> {
        self.metrics.iter().find(|(own, _)| own == name).map(|&(_, value)| value)
    }
}

/// What the workers of a run have logged.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Calls {
    of_rank_0: Vec<Logged>,
    /// The validations by each worker's trainer, each with its examples unless it covers those of all workers.
    of_trainers: BTreeMap<WorkerId, Vec<(Logged, Option<u64>)>>,
}

impl Calls {
    pub(super) fn add(&mut self, worker: WorkerId, call: Logged) {
        if call.metrics.iter().any(|(name, _)| name.starts_with(TRAINER_PREFIX)) {
            self.of_trainers.entry(worker).or_default().push((call, Some(1)));
        } else if worker.0 == 0 {
            self.of_rank_0.push(call);
        }
    }

    pub(super) fn add_validation(
        &mut self,
        worker: WorkerId,
        (at_us, step, local_examples): (u64, u64, u64),
        examples: Option<u64>,
        metrics: &[(String, Option<f64>)],
    ) {
        let metrics = metrics
            .iter()
            .map(|(name, value)| (format!("{TRAINER_PREFIX}{name}"), value.unwrap_or(f64::NAN)));
        let call = Logged { at_us, step: Some(step), local_examples, metrics: metrics.collect() };
        self.of_trainers.entry(worker).or_default().push((call, examples));
    }

    /// The calls of rank 0 for which `counts` is true. Each result of its trainer becomes the mean over the examples of all
    /// workers.
    pub(super) fn pooled(&self, counts: impl Fn(&Logged) -> bool) -> Vec<Logged> {
        let workers = self.of_trainers.values().map(|calls| calls.iter().filter(|(call, _)| counts(call)));
        let workers = Vec::from_iter(workers.map(Vec::from_iter));
        let validations = (0..workers.first().map_or(0, Vec::len)).map(|index| {
            let parts = Vec::from_iter(workers.iter().filter_map(|calls| calls.get(index).copied()));
            parts
                .iter()
                .find(|(_, examples)| examples.is_none())
                .map_or_else(|| mean(&parts), |(all, _)| all.clone())
        });
        let mut calls =
            Vec::from_iter(self.of_rank_0.iter().filter(|call| counts(call)).cloned().chain(validations));
        calls.sort_by_key(|call| call.at_us);
        calls
    }
}

/// The mean of the first worker's metrics over the examples of all workers, at the time of the last one.
fn mean(parts: &[&(Logged, Option<u64>)]) -> Logged {
    let mut mean = parts[0].0.clone();
    mean.at_us = parts.iter().map(|(part, _)| part.at_us).fold(0, u64::max);
    for (name, value) in &mut mean.metrics {
        // Summing the differences leaves a value that all workers share exactly as it is.
        let gaps = parts
            .iter()
            .filter_map(|(part, examples)| Some((part.value(name)? - *value, (*examples)? as f64)));
        let (sum, total) =
            gaps.fold((0.0, 0.0), |(sum, total), (gap, weight)| (sum + gap * weight, total + weight));
        *value += if total > 0.0 { sum / total } else { 0.0 };
    }
    mean
}

/// The data that the prefix of a metric's name refers to, from the most to the least preferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Split {
    Test,
    Eval,
    Unnamed,
    Validation,
}

/// The parts of a name such as `val/acc`.
struct Name {
    is_of_trainer: bool,
    split: Split,
    base: String,
}

impl Name {
    fn parse(name: &str) -> Self {
        let lower = name.trim_start_matches(TRAINER_PREFIX).to_lowercase();
        let (split, base) = match lower.split_once(['_', '/', ' ']) {
            Some(("test", base)) => (Split::Test, base),
            Some(("eval", base)) => (Split::Eval, base),
            Some(("val" | "valid" | "validation", base)) => (Split::Validation, base),
            _ => (Split::Unnamed, lower.as_str()),
        };
        let base = if base == "acc" { ACCURACY } else { base };
        Self { is_of_trainer: name.starts_with(TRAINER_PREFIX), split, base: base.to_owned() }
    }

    /// Lower is better. A plain `loss` comes last, because it is usually that of training.
    fn preference(&self) -> (bool, bool, Split) {
        (
            !self.is_of_trainer && self.split == Split::Unnamed && self.base == LOSS,
            self.is_of_trainer,
            self.split,
        )
    }
}

/// The logged name that stands for a metric.
fn find<'a>(names: &BTreeSet<&'a String>, metric: &str) -> Option<&'a String> {
    let wanted = Name::parse(metric);
    let parsed = names.iter().map(|&name| (name, Name::parse(name)));
    let fits = |name: &Name| name.base == wanted.base && [Split::Unnamed, name.split].contains(&wanted.split);
    parsed.filter(|(_, name)| fits(name)).min_by_key(|(_, name)| name.preference()).map(|(name, _)| name)
}

/// Where the evaluations of a script come from, if not from an evaluation function.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    /// Completes "The results are ...".
    pub(crate) description: String,
    pub(crate) set: EvaluationSet,
    /// Whether it is a plain `loss`, which is usually that of training.
    pub(super) is_plain_loss: bool,
}

impl Source {
    fn of(key: &str) -> Self {
        let name = Name::parse(key);
        let set = match name.split {
            Split::Test => EvaluationSet::Test,
            Split::Unnamed if !name.is_of_trainer => EvaluationSet::Reported,
            _ => EvaluationSet::Validation,
        };
        let description = match key.strip_prefix(TRAINER_PREFIX) {
            Some(key) => format!("the trainer's `{key}`, combined over the workers"),
            None => format!("the `{key}` that rank 0 logged"),
        };
        Self { description, set, is_plain_loss: name.preference().0 }
    }
}

/// The names in these calls, as the script has spelled them.
pub(super) fn names(calls: &[Logged]) -> BTreeSet<String> {
    keys(calls).into_iter().map(|name| name.trim_start_matches(TRAINER_PREFIX).to_owned()).collect()
}

fn keys(calls: &[Logged]) -> BTreeSet<&String> {
    calls.iter().flat_map(|call| &call.metrics).map(|(name, _)| name).collect()
}

/// Whether logged metrics take precedence over those of `validate=`. They do only if those lack the metric, because a
/// script that passes `validate=` has its local model after its batches.
pub(super) fn is_preferred(logged: &[Logged], validations: &[Logged], metric: &Metric) -> bool {
    let has_metric = |calls: &[Logged]| find(&keys(calls), &metric.name).is_some();
    has_metric(logged) && !has_metric(validations)
}

/// One evaluation for each call with the ranking metric, or else for each with an accuracy, or else a loss.
pub(super) fn evaluations<'a>(
    calls: &'a [Logged],
    metric: &Metric,
) -> Option<(Source, Vec<(&'a Logged, Metrics)>)> {
    let names = keys(calls);
    let [ranking, accuracy, loss] = [metric.name.as_str(), ACCURACY, LOSS].map(|name| find(&names, name));
    let ranking = ranking.or(loss.filter(|_| metric.name == LOG_LOSS));
    let key = ranking.or(accuracy).or(loss)?;
    let for_tuning = [&metric.name, LOSS].map(|name| format!("{VALIDATION_PREFIX}{name}"));
    let mut aliases = Vec::from(for_tuning.map(|alias| (find(&names, &alias), alias)));
    aliases.push((ranking, metric.name.clone()));
    let convert = |logged: BTreeMap<&String, f64>| {
        let value = |key: Option<&String>| logged.get(key?).copied();
        let mut metrics = BTreeMap::from_iter(logged.iter().map(|(&name, &value)| (name.clone(), value)));
        metrics.extend(aliases.iter().filter_map(|(key, alias)| Some((alias.clone(), value(*key)?))));
        // These may be training metrics, which must not hide the two fields.
        metrics.retain(|name, _| name != ACCURACY && name != LOSS);
        Metrics { accuracy: value(accuracy), loss: value(loss), metrics }
    };
    let merged = |calls: &'a [Logged]| {
        calls.iter().flat_map(|call| &call.metrics).map(|(name, value)| (name, *value)).collect()
    };
    let evaluation = |group: &'a [Logged]| {
        Some((group.iter().find(|call| call.value(key).is_some())?, convert(merged(group))))
    };
    let mut evaluations = Vec::from_iter(groups(calls).into_iter().filter_map(evaluation));
    // The final result has the latest value of every metric.
    evaluations.last_mut()?.1 = convert(merged(calls));
    Some((Source::of(key), evaluations))
}

/// A script may report the metrics of one model in several calls. Those have the same step, and repeat no name.
fn groups(calls: &[Logged]) -> Vec<&[Logged]> {
    let (mut groups, mut start) = (Vec::new(), 0);
    for (index, call) in calls.iter().enumerate() {
        let conflicts = |other: &Logged| {
            (other.step, other.local_examples) != (call.step, call.local_examples)
                || other.metrics.iter().any(|(name, _)| call.value(name).is_some())
        };
        if calls[start..index].iter().any(conflicts) {
            groups.push(&calls[start..index]);
            start = index;
        }
    }
    groups.push(&calls[start..]);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(at_us: u64, name: &str, value: f64) -> Logged {
        Logged { at_us, step: Some(0), local_examples: 0, metrics: [(name.to_owned(), value)].into() }
    }

    #[test]
    fn the_script_takes_precedence_over_its_trainer_except_with_a_plain_loss() {
        for (logged, metric, expected) in [
            ("val_accuracy accuracy test_accuracy", "accuracy", Some("test_accuracy")),
            ("trainer/eval_accuracy Valid/Acc", "accuracy", Some("Valid/Acc")),
            ("loss trainer/eval_loss", "loss", Some("trainer/eval_loss")),
            ("test_f1 trainer/val/f1", "val/f1", Some("trainer/val/f1")),
            ("train_accuracy trainer/val/acc_best", "accuracy", None),
        ] {
            let names = Vec::from_iter(logged.split(' ').map(str::to_owned));
            assert_eq!(find(&names.iter().collect(), metric).map(String::as_str), expected);
        }
    }

    #[test]
    fn separate_calls_are_one_evaluation_at_the_time_of_the_ranking_metric() {
        let calls =
            [call(1, "acc", 0.5), call(2, "val_loss", 2.0), call(3, "acc", 0.7), call(4, "val_loss", 1.0)];
        let (_, found) = evaluations(&calls, &Metric::default()).unwrap();
        let found =
            Vec::from_iter(found.iter().map(|(call, metrics)| (call.at_us, metrics.accuracy, metrics.loss)));
        assert_eq!(found, [(1, Some(0.5), Some(2.0)), (3, Some(0.7), Some(1.0))]);
    }
}
