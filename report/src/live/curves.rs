//! Draws the curves of one run, or of several on one set of axes.

use std::collections::BTreeMap;

use windlass_common::metric::ACCURACY;

use super::chart::{ChartLine, LineChart};
use super::data::{EventMarker, LiveEvaluation, LivePoint, LiveRun};
use super::markup::{Cell, Section, mode_color, run_url, table};
use super::view::View;
use crate::format::Unit;
use crate::metric::{metric_label, unit_of};

/// The data source of a curve: evaluations or training progress.
#[derive(Clone, Copy)]
enum CurveSource<'a> {
    Test(&'a dyn Fn(&LiveEvaluation) -> Option<f64>),
    Training(fn(&LivePoint) -> Option<f64>),
}

/// The section ID, title, vertical axis label and data source of each chart.
const CURVES: [(&str, &str, &str, CurveSource); 6] = [
    ("accuracy", "Test accuracy", "%", CurveSource::Test(&|at| Some(at.accuracy? * 100.0))),
    ("loss", "Training loss", "mean loss", CurveSource::Training(|at| at.loss)),
    ("test-loss", "Test loss", "mean loss", CurveSource::Test(&|at| at.loss)),
    ("speed", "Throughput", "steps/s", CurveSource::Training(|at| at.steps_per_s)),
    ("rate", "Server learning rate", "learning rate", CurveSource::Training(|at| at.rate)),
    ("staleness", "Staleness", "versions", CurveSource::Training(|at| at.staleness)),
];

/// Renders the charts, events and saved models on a run's overview page.
pub(super) fn sections(run: &LiveRun, view: &View) -> Vec<Section> {
    let row = |mark: &EventMarker| {
        let at = Cell::number(Unit::Duration, Some(mark.position.at_s));
        [at, Cell::with_dot(mark.kind, mark.kind), Cell::wrapping_text(&mark.what)]
    };
    let rows = run.marks.iter().rev().map(row);
    let events =
        table("Events", ["time", "type", "event"], rows, "These events are also marked in the charts.");
    [charts(&[run], &run.marks, view), vec![Section::new("events", events), saved_models_section(run)]]
        .concat()
}

/// Renders the view controls and all charts, with one line per run.
pub(super) fn charts(runs: &[&LiveRun], marks: &[EventMarker], view: &View) -> Vec<Section> {
    let draw = |title: &str, y_label: &str, source: CurveSource| {
        let line = |run: &&LiveRun| ChartLine {
            name: run.name.clone(),
            color: mode_color(run),
            points: points(run, source, view),
        };
        let includes_zero = matches!(source, CurveSource::Training(_)) && view.from.is_none();
        let chart = LineChart {
            includes_zero,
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
    let others = others.iter().map(|(name, metric)| {
        let label = metric_label(metric);
        draw(&format!("Test {label}"), label, CurveSource::Test(&|at| at.metrics.get(name).copied()))
    });
    let charts = CURVES.map(|(id, title, y_label, source)| Section::new(id, draw(title, y_label, source)));
    [Section::new("view", view.form()), Section::new("test-metric", others.collect())]
        .into_iter()
        .chain(charts)
        .collect()
}

/// Renders the table of saved global models, with download links.
pub(super) fn saved_models_section(run: &LiveRun) -> Section {
    let rows = run.models.iter().map(|model| {
        let link = Cell::link(&format!("{}/models/{}", run_url(run), model.file), &model.file);
        let value =
            Cell::optional(unit_of(&run.metric), model.metric_value.filter(|_| run.metric.name != ACCURACY));
        [link, Cell::bytes(Some(model.bytes)), value, Cell::optional(Unit::Fraction, model.accuracy)]
    });
    let note =
        "With --keep all, the model of every round or evaluation is saved in the run's models/ directory.";
    let metric = format!("test {}", metric_label(&run.metric));
    Section::new("models", table("Saved models", ["download", "size", &metric, "test accuracy"], rows, note))
}

fn points(run: &LiveRun, source: CurveSource, view: &View) -> Vec<(f64, f64)> {
    match source {
        CurveSource::Test(getter) => {
            // Skip the evaluation of the untrained model, which would make the rest of the curve look flat.
            let trained = run.evaluations.iter().filter(|at| at.position.examples > 0);
            trained.filter_map(|at| view.x_axis.value_at(at.position).zip(getter(at))).collect()
        }
        CurveSource::Training(getter) => {
            run.curve.iter().filter_map(|at| view.x_axis.value_at(at.position).zip(getter(at))).collect()
        }
    }
}
