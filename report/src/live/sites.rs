//! Draws the sites and the combiners of a study.

use serde::Serialize;

use super::data::LiveRun;
use super::markup::{Cell, Section, table};
use crate::format::{Unit, compact_number, format_value};

/// The members of a study.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveStudy {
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
    /// The site's state: `invited`, `online`, `offline`, `left` or `revoked`.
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

impl LiveValidation {
    fn metric(&self, name: &str) -> Option<f64> {
        self.metrics.iter().find(|(found, _)| found == name).map(|(_, value)| *value)
    }
}

pub(super) fn sections(run: &LiveRun) -> Vec<Section> {
    let [sites, combiners] =
        run.study.as_ref().map(|study| [site_table(study), combiner_table(study)]).unwrap_or_default();
    vec![Section::new("sites", sites), Section::new("combiners", combiners)]
}

fn site_table(study: &LiveStudy) -> String {
    let row = |name: &str, role: &str, state: Cell, result: Option<&LiveValidation>| {
        let others = result.into_iter().flat_map(|result| &result.metrics);
        let others = others.filter(|(name, _)| name != "accuracy" && name != "loss");
        [
            Cell::text(name),
            Cell::text(role),
            state,
            Cell::count(result.map(|result| result.round)),
            Cell::count(result.map(|result| result.examples)),
            Cell::optional(Unit::Fraction, result.and_then(|result| result.metric("accuracy"))),
            Cell::optional(Unit::Loss, result.and_then(|result| result.metric("loss"))),
            Cell::wrapping_text(
                &Vec::from_iter(others.map(|(name, value)| format!("{name} {}", compact_number(*value))))
                    .join(", "),
            ),
        ]
    };
    let rows = study
        .sites
        .iter()
        .map(|site| row(&site.name, site.role, state_cell(site.state), site.validation.as_ref()));
    let mean = study.mean.iter().map(|mean| row("weighted mean", "", Cell::text(""), Some(mean)));
    let heads =
        ["site", "role", "state", "after round", "held-out examples", "accuracy", "loss", "other metrics"];
    let note = describe_worst_site(study)
        .unwrap_or_else(|| "No site has reported a validation accuracy or loss yet.".into());
    table("Sites", heads, rows.chain(mean), &note)
}

/// Names the site with the lowest accuracy, or else with the highest loss, among those in the mean.
fn describe_worst_site(study: &LiveStudy) -> Option<String> {
    let round = study.mean.as_ref()?.round;
    let lowest = |metric, sign: f64| {
        let result =
            |site: &LiveSite| site.validation.as_ref().filter(|result| result.round >= round)?.metric(metric);
        let results = study.sites.iter().filter_map(|site| Some((&site.name, result(site)?)));
        results.min_by(|a, b| (sign * a.1).total_cmp(&(sign * b.1)))
    };
    let by_accuracy = lowest("accuracy", 1.0)
        .map(|(name, value)| (name, "an accuracy", format_value(Unit::Fraction, value)));
    let (name, metric, value) = by_accuracy.or_else(|| {
        lowest("loss", -1.0).map(|(name, value)| (name, "a loss", format_value(Unit::Loss, value)))
    })?;
    Some(format!("The worst site is {name}, with {metric} of {value}."))
}

fn combiner_table(study: &LiveStudy) -> String {
    let rows = study.combiners.iter().map(|combiner| {
        let [trainers, validators] =
            [combiner.trainers, combiner.validators].map(|count| Cell::count(Some(count)));
        [Cell::text(&combiner.name), state_cell(&combiner.state), trainers, validators]
    });
    let heads = ["name", "state", "active trainers", "active validators"];
    table("Server and combiners", heads, rows, "Each row counts the sites that are connected directly to it.")
}

fn state_cell(state: &str) -> Cell {
    let class = match state {
        "online" | "this server" => "good",
        "offline" => "bad",
        _ => "away",
    };
    Cell::with_dot(class, state)
}
