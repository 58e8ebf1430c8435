//! Renders run summaries: the table of all runs, and the header of each run's pages.

use windlass_common::metric::ACCURACY;

use super::curves::charts;
use super::data::{LiveRun, evaluation_set};
use super::markup::{Cell, Section, mode_color, number, run_url, table};
use super::sites::LiveStudy;
use super::view::{Tab, View};
use crate::format::{Unit, duration, with_commas};
use crate::html::escape;
use crate::metric::{describe_metric, format_metric, is_accuracy_or_loss, metric_label};

/// Renders the page that lists all runs. `omitted_count` is the number of older runs that are not shown.
pub fn overview(runs: &[&LiveRun], omitted_count: usize, view: &View) -> Vec<Section> {
    let [metric, accuracy, loss] =
        ["metric", "accuracy", "loss"].map(|name| format!("{} {name}", evaluation_set(runs)));
    let rows = runs.iter().map(|run| {
        let last = run.evaluations.last().cloned().unwrap_or_default();
        let other = run.other_metric();
        let value = last.metrics.get(&other.name).map(|&value| describe_metric(&other, value));
        let progress = match &run.study {
            Some(study) => Cell::text(&study.position()),
            None => Cell::number(Unit::Fraction, run.progress),
        };
        [
            ("run", Cell::link(&run_url("./", run), &run.name)),
            ("model", Cell::text(model_name(run))),
            ("mode", Cell::with_dot(&mode_color(run), &run.mode)),
            ("phase", Cell::text(&run.phase)),
            ("progress", progress),
            (metric.as_str(), Cell::optional_text(value)),
            (accuracy.as_str(), Cell::optional(Unit::Fraction, last.accuracy)),
            (loss.as_str(), Cell::number(Unit::Loss, last.loss)),
            ("steps", Cell::count(Some(run.steps)).only_if(run.shows_steps())),
            ("steps/s", Cell::number(Unit::Count, run.steps_per_s).only_if(run.shows_steps())),
            ("traffic", Cell::bytes(Some(run.wire_up + run.wire_down))),
        ]
    });
    let note = if omitted_count == 0 {
        String::new()
    } else {
        format!("Older runs not listed: {omitted_count}. Open them at runs/NAME.")
    };
    let list = match runs.is_empty() {
        true => "<p>No runs yet. Start one with <code>windlass train</code>.</p>".to_owned(),
        false => table("Runs", rows, &note),
    };
    [vec![Section::new("runs", list)], charts(runs, &[], view)].concat()
}

fn model_name(run: &LiveRun) -> &str {
    if run.is_custom_model { "custom model" } else { &run.model }
}

/// Renders a run's key metrics, errors and warnings.
pub(super) fn status_header(run: &LiveRun) -> String {
    let last = run.evaluations.last().cloned().unwrap_or_default();
    let wasted = run.examples_wasted as f64 / (run.examples + run.examples_wasted) as f64;
    let other = run.other_metric();
    let [other_name, accuracy, loss] =
        [metric_label(&other), "accuracy", "loss"].map(|name| format!("{} {name}", evaluation_set(&[run])));
    let mut tiles = vec![("phase", run.phase.clone())];
    tiles.extend(run.study.as_ref().map(LiveStudy::position).map(|position| ("progress", position)));
    tiles.push(("training time", format!("{:.1} s", run.seconds)));
    tiles.push(("time left", run.left_s.map_or_else(|| "–".to_owned(), duration)));
    tiles.extend(
        last.metrics.get(&other.name).map(|&value| (other_name.as_str(), format_metric(&other, value))),
    );
    tiles.extend(last.accuracy.map(|_| (accuracy.as_str(), number(Unit::Fraction, last.accuracy))));
    let is_ranked_by_loss = is_accuracy_or_loss(&run.metric) && run.metric.name != ACCURACY;
    if is_ranked_by_loss || last.accuracy.is_none() {
        tiles.extend(last.loss.map(|_| (loss.as_str(), number(Unit::Loss, last.loss))));
    }
    if run.shows_steps() {
        tiles.extend([
            ("steps", with_commas(run.steps)),
            ("steps/s", number(Unit::Count, run.steps_per_s)),
            ("examples", with_commas(run.examples)),
            ("wasted work", number(Unit::Fraction, Some(wasted))),
        ]);
    }
    tiles.extend([
        ("upload", number(Unit::Bytes, Some(run.wire_up as f64))),
        ("download", number(Unit::Bytes, Some(run.wire_down as f64))),
    ]);
    tiles.extend(run.metrics.iter().map(|(name, value)| (name.as_str(), number(Unit::Loss, Some(*value)))));
    let tile = |(name, value): &(&str, String)| {
        format!("<div><b>{}</b><span>{}</span></div>", escape(value), escape(name))
    };
    let (model, mode, tiles) =
        (escape(model_name(run)), escape(&run.mode), String::from_iter(tiles.iter().map(tile)));
    let mut html =
        format!("<p class=\"dot {}\">{model}, {mode}</p><div class=\"tiles\">{tiles}</div>", mode_color(run));
    if let Some(fraction) = run.progress {
        html += &format!("<progress value=\"{fraction:.4}\" max=\"1\" aria-label=\"progress\"></progress>");
    }
    for sentence in [&run.error, &run.waiting].into_iter().chain(&run.advice).filter(|s| !s.is_empty()) {
        html += &format!("<p class=\"warning\">{}</p>", escape(sentence));
    }
    html
}

/// The links to the pages of a run.
pub(super) fn tabs(run: &LiveRun, current_tab: Tab) -> String {
    let link = |(tab, path, title)| {
        let current = if tab == current_tab { " aria-current=\"page\"" } else { "" };
        format!("<a href=\"{}{path}\"{current}>{title}</a>", run_url(current_tab.root(), run))
    };
    let tabs = Tab::ALL.into_iter().filter(|(tab, ..)| *tab != Tab::Rounds || run.is_federated);
    format!("<nav>{}</nav>", tabs.map(link).collect::<String>())
}
