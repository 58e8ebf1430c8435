//! Draws the sites and the combiners of a study.

use serde::Serialize;
use windlass_common::metric::{ACCURACY, LOSS, Metric};

use super::data::LiveRun;
use super::markup::{Cell, Section, table};
use crate::format::{Unit, compact_number, with_commas};
use crate::metric::{format_metric, metric_label, unit_of};

/// The progress and the members of a study.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveStudy {
    /// The round in progress, counted from 1. Outside training, the number of closed rounds.
    pub round: u64,
    /// The planned number of rounds, which a combiner does not know.
    pub rounds: Option<u64>,
    /// The direct members, ordered by worker.
    pub sites: Vec<LiveSite>,
    /// The server, followed by its combiners.
    pub combiners: Vec<LiveCombiner>,
    /// The weighted mean of the sites' results for the latest or the previous model. Its round is the
    /// earliest among those results.
    pub mean: Option<LiveValidation>,
}

/// A site, or a combiner as its server sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveSite {
    /// The name in the site's invitation.
    pub name: String,
    /// The site's worker ID, which is also its client ID.
    pub worker: u32,
    /// The site's role: `trainer`, `validator` or `combiner`.
    pub role: &'static str,
    /// The site's state: `invited`, `online`, `offline`, `out of epochs`, `left` or `revoked`.
    pub state: &'static str,
    /// The site's latest validation result.
    pub validation: Option<LiveValidation>,
}

/// A server or a combiner, with the sites that are connected to it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveCombiner {
    /// The name of the server or combiner.
    pub name: String,
    /// The combiner's state as in [`LiveSite::state`], or `this server`.
    pub state: String,
    /// The number of sites that train.
    pub trainers: u32,
    /// The number of sites that evaluate the global model, whether or not they also train.
    pub validators: u32,
}

/// The metrics of a global model on held-out data.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveValidation {
    /// The number of rounds that the evaluated model was trained for.
    pub round: u64,
    /// The number of held-out examples.
    pub examples: u64,
    /// The metrics by name.
    pub metrics: Vec<(String, f64)>,
}

impl LiveStudy {
    /// The position in words, such as `round 2 of 8`.
    pub(super) fn position(&self) -> String {
        let total = self.rounds.map(|rounds| format!(" of {}", with_commas(rounds)));
        format!("round {}{}", with_commas(self.round), total.unwrap_or_default())
    }
}

impl LiveValidation {
    fn metric(&self, name: &str) -> Option<f64> {
        self.metrics.iter().find(|(found, _)| found == name).map(|(_, value)| *value)
    }
}

pub(super) fn sections(run: &LiveRun) -> Vec<Section> {
    let [sites, combiners] =
        run.study.as_ref().map(|study| [site_table(run, study), combiner_table(study)]).unwrap_or_default();
    vec![Section::new("sites", sites), Section::new("combiners", combiners)]
}

fn site_table(run: &LiveRun, study: &LiveStudy) -> String {
    let metric = run.other_metric();
    let row = |name: &str, role: &str, state: Cell, result: Option<&LiveValidation>| {
        let others = result.into_iter().flat_map(|result| &result.metrics);
        let others = others.filter(|(name, _)| ![ACCURACY, LOSS, &metric.name].contains(&name.as_str()));
        let others = Vec::from_iter(others.map(|(name, value)| format!("{name} {}", compact_number(*value))));
        let value = |name: &str| result?.metric(name);
        [
            ("site", Cell::text(name)),
            ("role", Cell::text(role)),
            ("state", state),
            ("after round", Cell::count(result.map(|result| result.round))),
            ("validation examples", Cell::count(result.map(|result| result.examples))),
            (metric_label(&metric), Cell::optional(unit_of(&metric), value(&metric.name))),
            ("accuracy", Cell::optional(Unit::Fraction, value(ACCURACY))),
            ("loss", Cell::optional(Unit::Loss, value(LOSS))),
            ("other metrics", Cell::wrapping_text(&others.join(", ")).only_if(!others.is_empty())),
        ]
    };
    let rows = study
        .sites
        .iter()
        .map(|site| row(&site.name, site.role, state_cell(site.state), site.validation.as_ref()));
    let mean = study.mean.iter().map(|mean| row("weighted mean", "", Cell::text(""), Some(mean)));
    let note = describe_worst_site(study, &run.metric)
        .unwrap_or_else(|| format!("No site has reported a validation {} yet.", metric_label(&run.metric)));
    table("Sites", rows.chain(mean), &note)
}

/// Names the worst site among those in the mean, by the run's metric, or else by accuracy or loss.
fn describe_worst_site(study: &LiveStudy, metric: &Metric) -> Option<String> {
    let round = study.mean.as_ref()?.round;
    [metric, &Metric::standard(ACCURACY), &Metric::standard(LOSS)].into_iter().find_map(|metric| {
        let result = |site: &LiveSite| {
            site.validation.as_ref().filter(|result| result.round >= round)?.metric(&metric.name)
        };
        let results = study.sites.iter().filter_map(|site| Some((&site.name, result(site)?)));
        let (name, value) = results.min_by(|a, b| metric.oriented(a.1).total_cmp(&metric.oriented(b.1)))?;
        let (label, value) = (metric_label(metric), format_metric(metric, value));
        Some(format!("The worst site is {name}, with a validation {label} of {value}."))
    })
}

fn combiner_table(study: &LiveStudy) -> String {
    let rows = study.combiners.iter().map(|combiner| {
        [
            ("name", Cell::text(&combiner.name)),
            ("state", state_cell(&combiner.state)),
            ("active trainers", Cell::count(Some(combiner.trainers))),
            ("active validators", Cell::count(Some(combiner.validators))),
        ]
    });
    table("Server and combiners", rows, "Each row counts the sites that are connected directly to it.")
}

fn state_cell(state: &str) -> Cell {
    let class = match state {
        "online" | "this server" => "good",
        "offline" => "bad",
        "out of epochs" => "waits",
        _ => "away",
    };
    Cell::with_dot(class, state)
}
