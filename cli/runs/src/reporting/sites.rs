//! Puts the runs of a study on equal terms, by averaging every model's results over the same sites.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::plan::CUSTOM_MODEL;
use windlass_common::wire::Validation;
use windlass_report::format::{join_list, pluralize};
use windlass_report::{Comparison, SiteResult};

use crate::record::{RunRecord, Validations, final_round};
use crate::run_dir::ranking::Ranking;
use crate::run_dir::received::stored_result;

/// Whose data a result is about: a site's name, and for a combiner, the sites that it covered.
type Source = (String, Option<u32>);

/// The validations of one run that have its ranking metric, by round.
struct Rounds(BTreeMap<u64, BTreeMap<Source, Validation>>);

impl Rounds {
    fn new(validations: Validations, record: &RunRecord) -> Self {
        let (mut rounds, metric) = (BTreeMap::<u64, BTreeMap<_, _>>::new(), record.plan.ranking_metric());
        // Without an accuracy, the report shows the loss.
        let needs_metric = record.unreported_metric().is_none();
        for (site, result) in validations.by_round.into_values().flatten() {
            let is_usable = !needs_metric || metric.value_in(&result.to_metrics()).is_some();
            if let Some(name) = validations.names.get(&site).filter(|_| is_usable) {
                rounds.entry(result.round).or_default().insert((name.clone(), result.coverage), result);
            }
        }
        Self(rounds)
    }

    /// The mean of the metrics that all of these sources have reported for a round.
    fn mean(&self, round: u64, sources: &BTreeSet<Source>) -> Option<Validation> {
        let results: Vec<_> =
            sources.iter().map(|source| self.0.get(&round)?.get(source)).collect::<Option<_>>()?;
        let mut mean = Validation::mean(round, results.iter().copied());
        mean.metrics.retain(|(name, _)| results.iter().all(|result| result.metric(name).is_some()));
        (!results.is_empty()).then_some(mean)
    }
}

/// Restricts the evaluations of these runs to the sites that have validated the last model of each. Sites that only
/// validate after the end are external, and stay out of the means. Returns warnings about what is omitted.
pub(super) fn use_common_sites(records: &mut [&mut RunRecord]) -> Vec<String> {
    let present = BTreeSet::from_iter(records.iter().flat_map(|record| sources_during(record)));
    let runs = Vec::from_iter(records.iter().map(|record| Rounds::new(record.all_validations(), record)));
    let mut common = present.clone();
    for (record, rounds) in records.iter().zip(&runs) {
        if let Some(last) = record.evaluations.last().and_then(|last| rounds.0.get(&last.step?)) {
            common.retain(|source| last.contains_key(source));
        }
    }
    let mut shortened = Vec::new();
    for (record, rounds) in records.iter_mut().zip(&runs) {
        let before = record.evaluations.len();
        record.evaluations.retain_mut(|evaluation| {
            let mean = evaluation.step.and_then(|round| rounds.mean(round, &common));
            mean.map(|mean| evaluation.metrics = mean.to_metrics()).is_some()
        });
        shortened.extend((record.evaluations.len() < before).then(|| record.run_name()));
    }
    warnings(&present, &common, &shortened)
}

fn sources_during(record: &RunRecord) -> BTreeSet<Source> {
    let Validations { names, by_round, .. } = &record.history().validations;
    by_round
        .values()
        .flatten()
        .filter_map(|(site, result)| Some((names.get(site)?.clone(), result.coverage)))
        .collect()
}

/// Names the sites whose updates a run has rejected, if any.
pub(super) fn rejection_warning(record: &RunRecord) -> Option<String> {
    let rejections = Some(&record.history().rejections).filter(|rejections| !rejections.is_empty())?;
    let names = &record.history().validations.names;
    let counts = rejections
        .iter()
        .filter_map(|(site, &count)| Some(format!("{} of {}", pluralize(count, "update"), names.get(site)?)));
    Some(format!(
        "The run {} rejected {} as too large or not finite. [rejected-update]",
        record.run_name(),
        join_list(&Vec::from_iter(counts))
    ))
}

fn warnings(present: &BTreeSet<Source>, common: &BTreeSet<Source>, shortened: &[String]) -> Vec<String> {
    if common.is_empty() && !present.is_empty() {
        return vec![
            "No site has validated the last model of every run, so only the results per site are shown. \
             [partial-validation]"
                .into(),
        ];
    }
    let [present, common] =
        [present, common].map(|sources| BTreeSet::from_iter(sources.iter().map(|(name, _)| name)));
    let (omitted, mut warnings) = (Vec::from_iter(present.difference(&common)), Vec::new());
    if !omitted.is_empty() {
        warnings.push(format!(
            "All means omit {}, which did not report the ranking metric for the last model of every run. \
             [partial-validation]",
            join_list(&omitted)
        ));
    }
    if !shortened.is_empty() {
        warnings.push(format!(
            "The results of {} omit the rounds that only some sites validated. [partial-validation]",
            join_list(shortened)
        ));
    }
    warnings
}

/// Removes what a study's plan has only as placeholders, because the server never sees the sites' data.
pub(super) fn describe_study(comparison: &mut Comparison) {
    comparison.title = "Results of the federated study".into();
    (comparison.train_examples, comparison.budget_examples) = (0, None);
    comparison.data.clear();
    comparison.partition.clear();
    if comparison.model == CUSTOM_MODEL {
        comparison.model = "defined by the sites' scripts".into();
    }
}

/// How a report calls these runs: by their names if those are unique, and otherwise by their directories.
pub(super) fn naming<'a>(mut records: impl Iterator<Item = &'a RunRecord>) -> fn(&RunRecord) -> String {
    let mut names = BTreeSet::new();
    match records.all(|record| names.insert(record.run_name())) {
        true => RunRecord::run_name,
        false => |record| record.directory.display().to_string(),
    }
}

/// Every validation of these runs, by run, site and round.
pub(super) fn results(records: &[&mut RunRecord]) -> Vec<SiteResult> {
    let name = naming(records.iter().map(|record| &**record));
    records.iter().flat_map(|record| results_of(record, &name(record))).collect()
}

fn results_of(record: &RunRecord, run: &str) -> Vec<SiteResult> {
    let Validations { names, by_round, .. } = record.all_validations();
    let last = record.completed().map(|summary| final_round(&record.plan, summary));
    let best = Ranking::load(&record.directory).and_then(|ranking| ranking.best());
    // A combiner receives its best model from the server above.
    let best = best.or_else(|| stored_result(&record.directory)?.best_round.or(last));
    let mut results = Vec::from_iter(by_round.into_values().flatten().map(|(site, validation)| SiteResult {
        run: run.to_owned(),
        site: names.get(&site).cloned().unwrap_or_else(|| site.to_string()),
        round: validation.round,
        is_final: Some(validation.round) == last,
        is_best: Some(validation.round) == best,
        examples: validation.examples,
        metrics: validation.to_metrics(),
    }));
    results.sort_by(|a, b| a.site.cmp(&b.site));
    results
}
