//! Presents the results of a study's runs at each of its sites.

use serde::{Deserialize, Serialize};
use windlass_common::metric::{ACCURACY, LOSS};
use windlass_common::records::Metrics;

use crate::csv_export::csv_row;
use crate::data::Comparison;
use crate::format::with_commas;
use crate::metric::{format_metric, metric_label};
use crate::table::{Column, Table, TableBuilder};

/// One site's validation of one model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SiteResult {
    /// The name of the run.
    pub run: String,
    /// The name of the site.
    pub site: String,
    /// The number of rounds before the model.
    pub round: u64,
    /// Whether this is the run's final model.
    pub is_final: bool,
    /// Whether the run has saved this model as its best.
    pub is_best: bool,
    /// The number of held-out examples.
    pub examples: u64,
    /// What the site has reported.
    pub metrics: Metrics,
}

/// Returns CSV with one row per run, site, round and metric, or `None` if no site has validated.
pub fn sites_csv(comparison: &Comparison) -> Option<String> {
    let mut text = csv_row(&["run", "site", "round", "is_final", "is_best", "examples", "metric", "value"]);
    for SiteResult { run, site, round, is_final, is_best, examples, metrics } in &comparison.sites {
        let standard = [(ACCURACY, metrics.accuracy), (LOSS, metrics.loss)];
        let standard = standard.into_iter().filter_map(|(name, value)| Some((name, value?)));
        for (name, value) in
            standard.chain(metrics.metrics.iter().map(|(name, value)| (name.as_str(), *value)))
        {
            let cells: [&dyn ToString; 8] = [run, site, round, is_final, is_best, examples, &name, &value];
            text.push_str(&csv_row(&cells.map(ToString::to_string)));
        }
    }
    (!comparison.sites.is_empty()).then_some(text)
}

/// The final and the best model of each run at each site. The results are grouped by run, and then by site.
pub(crate) fn sites_table(comparison: &Comparison) -> Option<Table> {
    let metric = comparison.shown_metric();
    let value = |result: Option<&SiteResult>| {
        format_metric(&metric, result.and_then(|result| metric.value_in(&result.metrics)).unwrap_or(f64::NAN))
    };
    let mut groups = Vec::from_iter(comparison.sites.chunk_by(|a, b| (&a.run, &a.site) == (&b.run, &b.site)));
    groups.sort_by_key(|results| &results[0].site);
    let rows = groups.into_iter().map(|results| {
        let (latest, best) = (&results[results.len() - 1], results.iter().find(|result| result.is_best));
        (latest, results.iter().find(|result| result.is_final), best)
    });
    let (mut table, label) = (TableBuilder::new("Results per site", rows, |_| None), metric_label(&metric));
    table.add(Column::left("site", 0), |(latest, ..)| latest.site.clone());
    table.add(Column::left("run", 0), |(latest, ..)| latest.run.clone());
    table.add(Column::right("examples", 1), |(latest, ..)| with_commas(latest.examples));
    table.add(Column::right(&format!("final {label}"), 0), |(_, last, _)| value(last));
    table.add(Column::right(&format!("{label} of best model"), 0), |(latest, _, best)| {
        match best.filter(|best| best.examples != latest.examples) {
            Some(other) => format!("{} on {} examples", value(best), with_commas(other.examples)),
            None => value(best),
        }
    });
    table.add(Column::right("its round", 2), |(.., best)| best.map(|best| best.round.to_string()));
    table.note(
        "Each run chose its best model by its own metric, on the validation data of the sites that took part, so \
         that model's results at those sites are optimistic. A dash means that the site has no result for the model.",
    );
    table.finish()
}
