//! Draws the curves of one run, or of several on one set of axes.

use std::collections::BTreeMap;

use windlass_common::metric::{ACCURACY, LOSS, Metric};

use super::chart::{ChartLine, LineChart};
use super::data::{EventMarker, LiveEvaluation, LivePoint, LiveRun, evaluation_set};
use super::markup::{Cell, Section, mode_color, run_url, table};
use super::view::{Tab, View, XAxis};
use crate::format::Unit;
use crate::metric::{metric_label, plotted, plotted_max, unit_of};

/// The data source of a curve: evaluations or training progress.
#[derive(Clone, Copy)]
enum CurveSource<'a> {
    Evaluations(&'a Metric),
    TrainingLoss,
    Training(fn(&LiveRun, &LivePoint) -> Option<f64>),
}

/// Renders the charts, events and saved models on a run's overview page.
pub(super) fn sections(run: &LiveRun, view: &View) -> Vec<Section> {
    let row = |mark: &EventMarker| {
        [
            ("time", Cell::number(Unit::Duration, Some(mark.position.at_s))),
            ("type", Cell::with_dot(mark.kind, mark.kind)),
            ("event", Cell::wrapping_text(&mark.what)),
        ]
    };
    let rows = run.marks.iter().rev().map(row);
    let events = table("Events", rows, "These events are also marked in the charts.");
    [
        charts(&[run], &run.marks, view),
        vec![Section::new("events", events), saved_models_section(run, Tab::Run)],
    ]
    .concat()
}

/// Renders the view controls and all charts, with one line per run.
pub(super) fn charts(runs: &[&LiveRun], marks: &[EventMarker], view: &View) -> Vec<Section> {
    let has_rounds = !runs.is_empty() && runs.iter().all(|run| run.study.is_some());
    let x_axis = if view.x_axis == XAxis::Round && !has_rounds { XAxis::Time } else { view.x_axis };
    let view = &View { x_axis, ..*view };
    let draw = |title: &str, y_label: &str, source: CurveSource| {
        let line = |run: &&LiveRun| ChartLine {
            name: run.name.clone(),
            color: mode_color(run),
            points: points(run, source, view),
        };
        let (includes_zero, y_max) = match source {
            CurveSource::Evaluations(metric) => (false, plotted_max(metric)),
            CurveSource::TrainingLoss | CurveSource::Training(_) => (view.from.is_none(), None),
        };
        let chart = LineChart {
            includes_zero,
            y_max,
            title,
            x_axis: view.x_axis.label_and_formatter(),
            y_label,
            caption: "",
            marks,
            view,
        };
        chart.html(runs.iter().map(line).collect())
    };
    let others = BTreeMap::from_iter(
        runs.iter().map(|run| run.other_metric()).map(|metric| (metric.name.clone(), metric)),
    );
    let (initial, rest) = evaluation_set(runs).split_at(1);
    let draw_metric = |metric: &Metric, y_label: &str| {
        let title = format!("{}{rest} {}", initial.to_uppercase(), metric_label(metric));
        draw(&title, y_label, CurveSource::Evaluations(metric))
    };
    let speed = CurveSource::Training(|run, at| at.steps_per_s.filter(|_| run.shows_steps()));
    let staleness = CurveSource::Training(|run, at| at.staleness.filter(|_| run.shows_staleness()));
    vec![
        Section::new("view", view.form(has_rounds)),
        Section::new(
            "test-metric",
            others.values().map(|metric| draw_metric(metric, metric_label(metric))).collect(),
        ),
        Section::new("accuracy", draw_metric(&Metric::standard(ACCURACY), "%")),
        Section::new("loss", draw("Training loss", "mean loss", CurveSource::TrainingLoss)),
        Section::new("test-loss", draw_metric(&Metric::standard(LOSS), "mean loss")),
        Section::new("speed", draw("Throughput", "steps/s", speed)),
        Section::new(
            "rate",
            draw("Server learning rate", "learning rate", CurveSource::Training(|_, at| at.rate)),
        ),
        Section::new("staleness", draw("Staleness", "versions", staleness)),
    ]
}

/// Renders the table of saved global models, with download links.
pub(super) fn saved_models_section(run: &LiveRun, tab: Tab) -> Section {
    let [metric, accuracy] =
        [metric_label(&run.metric), ACCURACY].map(|name| format!("{} {name}", evaluation_set(&[run])));
    let rows = run.models.iter().map(|model| {
        let link = Cell::link(&format!("{}/models/{}", run_url(tab.root(), run), model.file), &model.file);
        let value =
            Cell::optional(unit_of(&run.metric), model.metric_value.filter(|_| run.metric.name != ACCURACY));
        [
            ("download", link),
            ("size", Cell::bytes(Some(model.bytes))),
            (metric.as_str(), value),
            (accuracy.as_str(), Cell::optional(Unit::Fraction, model.accuracy)),
        ]
    });
    let note = match run.study {
        Some(_) => "",
        None => {
            "With --keep all, the model of every round or evaluation is saved in the run's models/ directory."
        }
    };
    Section::new("models", table("Saved models", rows, note))
}

fn points(run: &LiveRun, source: CurveSource, view: &View) -> Vec<(f64, f64)> {
    match source {
        CurveSource::Evaluations(metric) => {
            let value = |at: &LiveEvaluation| match metric.name.as_str() {
                ACCURACY => at.accuracy.map(|accuracy| plotted(metric, accuracy)),
                LOSS => at.loss,
                name => at.metrics.get(name).copied(),
            };
            // Skip the evaluation of the untrained model, which would make the rest of the curve look flat.
            let trained =
                run.evaluations.iter().filter(|at| at.position.examples > 0 && at.position.round != Some(0));
            trained.filter_map(|at| view.x_axis.value_at(at.position).zip(value(at))).collect()
        }
        CurveSource::TrainingLoss if view.x_axis == XAxis::Round => run
            .rounds
            .iter()
            .filter_map(|round| Some((run.round_number(round.round) as f64, round.loss?)))
            .collect(),
        CurveSource::TrainingLoss => points(run, CurveSource::Training(|_, at| at.loss), view),
        CurveSource::Training(value) => {
            run.curve.iter().filter_map(|at| view.x_axis.value_at(at.position).zip(value(run, at))).collect()
        }
    }
}
