//! Draws the curves of one run, or of several on one set of axes.

use super::chart::{Chart, Line};
use super::data::{LiveEvaluation, LivePoint, LiveRun, Mark};
use super::markup::{Cell, Section, address, mode_colour, table};
use super::view::View;
use crate::format::Unit;

/// Where the values of a curve come from.
#[derive(Clone, Copy)]
enum Values {
    Test(fn(&LiveEvaluation) -> Option<f64>),
    Training(fn(&LivePoint) -> Option<f64>),
}

/// The id, title and unit of each chart, and its values.
const CURVES: [(&str, &str, &str, Values); 6] = [
    ("accuracy", "Test accuracy", "%", Values::Test(|at| Some(at.accuracy? * 100.0))),
    ("loss", "Training loss", "mean loss", Values::Training(|at| at.loss)),
    ("test-loss", "Test loss", "mean loss", Values::Test(|at| at.loss)),
    ("speed", "Throughput", "steps/s", Values::Training(|at| at.steps_per_s)),
    ("rate", "Server learning rate", "learning rate", Values::Training(|at| at.rate)),
    ("staleness", "Staleness", "versions", Values::Training(|at| at.staleness)),
];

/// The first page of a run.
pub(super) fn sections(run: &LiveRun, view: &View) -> Vec<Section> {
    let row = |mark: &Mark| {
        let at = Cell::number(Unit::Duration, Some(mark.position.at_s));
        [at, Cell::dotted(mark.kind, mark.kind), Cell::words(&mark.what)]
    };
    let rows = run.marks.iter().rev().map(row);
    let events =
        table("Events", ["time", "type", "event"], rows, "These events are also marked in the charts.");
    [charts(&[run], &run.marks, view), vec![Section::new("events", events), models(run)]].concat()
}

/// The form for the view, and each chart with a line for each run.
pub(super) fn charts(runs: &[&LiveRun], marks: &[Mark], view: &View) -> Vec<Section> {
    let charts = CURVES.map(|(id, title, y, values)| {
        let line = |run: &&LiveRun| Line {
            name: run.name.clone(),
            colour: mode_colour(run),
            points: points(run, values, view),
        };
        let has_zero = matches!(values, Values::Training(_)) && view.from.is_none();
        let chart = Chart { has_zero, title, x: view.over.axis(), y, caption: "", marks, view };
        Section::new(id, chart.html(runs.iter().map(line).collect()))
    });
    [Section::new("view", view.form())].into_iter().chain(charts).collect()
}

/// The trail of global models.
pub(super) fn models(run: &LiveRun) -> Section {
    let rows = run.models.iter().map(|model| {
        let link = Cell::link(&format!("{}/models/{}", address(run), model.file), &model.file);
        [link, Cell::bytes(Some(model.bytes)), Cell::optional(Unit::Share, model.accuracy)]
    });
    let note =
        "With --keep all, the model of every round or evaluation is saved in the run's models/ directory.";
    Section::new("models", table("Saved models", ["download", "size", "test accuracy"], rows, note))
}

fn points(run: &LiveRun, values: Values, view: &View) -> Vec<(f64, f64)> {
    match values {
        Values::Test(of) => {
            // The score of the initial values would flatten what follows.
            let trained = run.evaluations.iter().filter(|at| at.position.examples > 0);
            trained.filter_map(|at| view.over.of(at.position).zip(of(at))).collect()
        }
        Values::Training(of) => {
            run.curve.iter().filter_map(|at| view.over.of(at.position).zip(of(at))).collect()
        }
    }
}
