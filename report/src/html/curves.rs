//! Draws learning curves: a metric against rounds, time, traffic or examples processed.

use windlass_common::metric::{ACCURACY, Direction, LOG_LOSS, LOSS, Metric};

use super::axis::{Axis, Scale};
use super::canvas::{Canvas, Drawing, Figure, TextAnchor, axis_below, axis_left, line, text};
use super::escape::px;
use super::legend::{LegendEntry, dash, line_entry, marker, series_color, swatch_entry};
use crate::data::{Comparison, Cost, LearningCurvePoint, Outcome};
use crate::format::{byte_tick, compact_number, count_tick};
use crate::metric::{axis_name, describe_target, format_metric, metric_label, plotted};
use crate::series::{Series, missing_rows_note};
use crate::statistics::mean_curve;
use crate::table::wrap_text;

/// The cost on the horizontal axis of a learning curve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CostAxis {
    Rounds,
    Time,
    WireBytes,
    GradientEvaluations,
}

impl CostAxis {
    fn labels(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Rounds => (
                "rounds",
                "rounds",
                "Curves further left need fewer rounds. In fedbuff, a round is a server step.",
            ),
            Self::Time => (
                "time",
                "time since all workers were ready (s)",
                "Curves further left train faster on this machine.",
            ),
            Self::WireBytes => (
                "network traffic",
                "upload and download (log scale)",
                "Curves further left use less network traffic. The horizontal axis is logarithmic.",
            ),
            Self::GradientEvaluations => (
                "examples processed",
                "examples",
                "Curves further left are more sample-efficient. Time spent waiting does not count here.",
            ),
        }
    }

    fn value_at(self, point: &LearningCurvePoint) -> f64 {
        match self {
            Self::Rounds => point.steps as f64,
            Self::Time => point.seconds,
            Self::WireBytes => Cost::from(point).wire_bytes(),
            Self::GradientEvaluations => point.gradient_evaluations as f64,
        }
    }

    fn scale(self) -> Scale {
        if self == Self::WireBytes { Scale::Log } else { Scale::Linear }
    }

    fn tick_formatter(self) -> fn(f64) -> String {
        match self {
            Self::Rounds | Self::Time => compact_number,
            Self::WireBytes => byte_tick,
            Self::GradientEvaluations => count_tick,
        }
    }
}

/// A run's `(cost, metric)` points, sorted by cost. An accuracy is in percent.
type Curve = Vec<(f64, f64)>;

/// The learning curves of one row of the comparison.
struct SeriesCurves<'a> {
    series: &'a Series<'a>,
    /// Each run's curve, and whether the run completed.
    runs: Vec<(Curve, bool)>,
    /// The mean curve of the completed runs.
    mean: Curve,
}

/// Draws the learning curves of all rows, or returns `None` if there are no points.
pub(crate) fn learning_curve_figure(
    comparison: &Comparison,
    all: &[Series],
    cost_axis: CostAxis,
) -> Option<Figure> {
    let metric = &comparison.shown_metric();
    let lines: Vec<SeriesCurves> = all.iter().map(|one| series_curves(one, cost_axis, metric)).collect();
    if lines.iter().all(|lines| lines.runs.iter().all(|(curve, _)| curve.is_empty())) {
        return None;
    }
    let (against, name, reading) = cost_axis.labels();
    let subject = match metric.name.as_str() {
        ACCURACY => "Accuracy",
        LOSS => "Loss",
        LOG_LOSS => "Log loss",
        _ => metric_label(metric),
    };
    let title = format!("{subject} vs. {against}");
    let mut legend = Vec::from_iter(all.iter().map(line_entry));
    let mut add_reference = |class: &str, words: String| {
        let entry = swatch_entry(&format!("<path class=\"{class}\" d=\"M1 7H39\"/>"), 40, &words);
        legend.push(LegendEntry { is_narrow_only: true, ..entry });
    };
    if let Some(target) = shown_target(comparison) {
        add_reference("target", format!("T: target {}", describe_target(metric, target)));
    }
    for (letter, baseline) in letters().zip(&comparison.baselines) {
        add_reference(
            "baseline",
            format!("{letter}: {}, {}", baseline.name, format_metric(metric, baseline.metric_value)),
        );
    }
    let ends = metric_axis_range(comparison, metric, &lines);
    let mut caption = String::from(
        "Thin lines are individual runs. Thick lines are the mean of the completed runs, in which a run that has \
         ended keeps its final result. ",
    );
    if lines.iter().any(|lines| lines.runs.iter().any(|(_, completed)| !completed)) {
        caption.push_str("A cross marks the end of a run that did not complete. ");
    }
    caption.push_str(reading);
    caption.push_str(if metric.direction == Direction::Min {
        " The vertical axis does not start at zero, and early evaluations may lie above its range."
    } else if metric.name != ACCURACY || ends.0 > 1.0 {
        " The vertical axis does not start at zero, and early evaluations may lie below its range."
    } else {
        ""
    });
    let is_empty = |lines: &&SeriesCurves| lines.runs.iter().all(|(curve, _)| curve.is_empty());
    let reason = if cost_axis == CostAxis::WireBytes {
        "no evaluation has recorded traffic"
    } else {
        "there are no evaluations"
    };
    caption.push_str(&missing_rows_note(reason, lines.iter().filter(is_empty).map(|lines| lines.series)));
    let draw = |canvas: &Canvas| draw_curves(canvas, comparison, &lines, cost_axis, name, ends);
    Some(Figure::new(&title, legend, caption, draw))
}

fn series_curves<'a>(series: &'a Series<'a>, cost_axis: CostAxis, metric: &Metric) -> SeriesCurves<'a> {
    let metric_value = |point: &LearningCurvePoint| plotted(metric, point.value(metric));
    let curve = |points: &[LearningCurvePoint]| {
        let coordinates = points.iter().map(|point| (cost_axis.value_at(point), metric_value(point)));
        let mut coordinates: Curve = coordinates.filter(|(x, y)| x.is_finite() && y.is_finite()).collect();
        coordinates.retain(|(x, _)| cost_axis.scale() == Scale::Linear || *x > 0.0);
        coordinates.sort_by(|a, b| a.0.total_cmp(&b.0));
        // If several evaluations have the same cost, keep the last one.
        coordinates.dedup_by(|later, kept| {
            let is_same = later.0 == kept.0;
            if is_same {
                kept.1 = later.1;
            }
            is_same
        });
        coordinates
    };
    let runs: Vec<(Curve, bool)> =
        series.runs().iter().map(|run| (curve(&run.curve), run.outcome == Outcome::Completed)).collect();
    let whole = runs.iter().filter(|(curve, completed)| *completed && !curve.is_empty());
    let mean = mean_curve(&whole.map(|(curve, _)| curve.clone()).collect::<Vec<_>>());
    SeriesCurves { series, runs, mean }
}

/// The target, unless the curves show another metric.
fn shown_target(comparison: &Comparison) -> Option<f64> {
    comparison.target.filter(|_| comparison.shown_metric() == comparison.metric)
}

/// Returns the bounds of the vertical axis. Modes differ mostly near their best results, so the worst fifth of the
/// evaluations may be cut off. The target, every run's best result and every nearby baseline stay visible.
fn metric_axis_range(comparison: &Comparison, metric: &Metric, lines: &[SeriesCurves]) -> (f64, f64) {
    // In all of these values, higher is better.
    let oriented = |(curve, _): &(Curve, bool)| Vec::from_iter(curve.iter().map(|at| metric.oriented(at.1)));
    let runs = Vec::from_iter(lines.iter().flat_map(|lines| &lines.runs).map(oriented));
    let reference = |value| metric.oriented(plotted(metric, value));
    let target = shown_target(comparison).map(reference);
    let baselines = comparison.baselines.iter().map(|baseline| reference(baseline.metric_value));
    let mut values = runs.concat();
    values.sort_by(f64::total_cmp);
    let top = values.last().copied().unwrap_or(0.0);
    let (span_min, floor) =
        if *metric == Metric::default() { (2.0, 0.0) } else { (0.01 * top.abs(), f64::MIN) };
    let bests = runs.iter().filter_map(|run| run.iter().copied().reduce(f64::max));
    let low = bests.chain(target).chain(values.get(values.len() / 5).copied()).fold(top - span_min, f64::min);
    let near = low - (top - low) * 0.3;
    let worst = baselines.clone().filter(|value| *value >= near).fold(low, f64::min).max(floor);
    let best = baselines.chain(target).fold(top, f64::max);
    match metric.direction {
        Direction::Max => (worst, best),
        Direction::Min => (-best, -worst),
    }
}

fn draw_curves(
    canvas: &Canvas,
    comparison: &Comparison,
    lines: &[SeriesCurves],
    cost_axis: CostAxis,
    name: &str,
    (low, high): (f64, f64),
) -> Drawing {
    let has_labels = shown_target(comparison).is_some() || !comparison.baselines.is_empty();
    // Percentages have the shortest tick labels.
    let metric = comparison.shown_metric();
    let (left, top) =
        (canvas.wide_or_narrow(46.0, 38.0) + if metric.name == ACCURACY { 0.0 } else { 16.0 }, 32.0);
    let right = canvas.width
        - if has_labels { canvas.wide_or_narrow(150.0, 24.0) } else { canvas.wide_or_narrow(26.0, 24.0) };
    let bottom = top + canvas.wide_or_narrow(310.0, 240.0);
    let all: Vec<(f64, f64)> =
        lines.iter().flat_map(|lines| &lines.runs).flat_map(|(curve, _)| curve.iter().copied()).collect();
    let ends = |values: &mut dyn Iterator<Item = f64>| {
        values
            .fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), value| (low.min(value), high.max(value)))
    };
    let (x_low, x_high) = ends(&mut all.iter().map(|at| at.0));
    let x_low = match cost_axis.scale() {
        Scale::Linear => x_low.min(0.0),
        // A log scale has no natural origin, so start near the first visible point and waste no space on
        // points outside the vertical range.
        Scale::Log => {
            ends(&mut all.iter().filter(|at| (low..=high).contains(&at.1)).map(|at| at.0 * 0.8)).0.max(x_low)
        }
    };
    let x = Axis::new(cost_axis.scale(), x_low, x_high, left, right);
    let y_name = axis_name(&metric, comparison.evaluated_on.label());
    let y = Axis::with_round_bounds(low, high, canvas.wide_or_narrow(8, 6), bottom, top);
    let mut body = axis_left(&y, canvas.wide_or_narrow(8, 6), compact_number, left, right, &y_name);
    body.push_str(&axis_below(
        &x,
        canvas.wide_or_narrow(7, 4),
        cost_axis.tick_formatter(),
        top,
        bottom,
        name,
    ));
    let labels = draw_reference_lines(canvas, comparison, &y, (left, right), &mut body);
    // A nested SVG element clips everything outside the axes.
    let (width, height) = (right - left, bottom - top);
    body.push_str(&format!(
        "<svg x=\"{0}\" y=\"{1}\" width=\"{2}\" height=\"{3}\" viewBox=\"{0} {1} {2} {3}\">\n",
        px(left),
        px(top),
        px(width),
        px(height)
    ));
    if cost_axis == CostAxis::GradientEvaluations {
        body.push_str(&baseline_curves(comparison, &x, &y));
    }
    for one in lines {
        body.push_str(&format!("<g class=\"{}\">\n", series_color(one.series)));
        for (curve, completed) in &one.runs {
            body.push_str(&path("run", "", curve, &x, &y));
            if let (false, Some(last)) = (completed, curve.last()) {
                let (at_x, at_y) = (
                    x.position_px(last.0).min(right - 5.0),
                    y.position_px(last.1).clamp(top + 5.0, bottom - 5.0),
                );
                body.push_str(&format!(
                    "<path class=\"cross\" d=\"M{} {}l9 9m0 -9l-9 9\"/>\n",
                    px(at_x - 4.5),
                    px(at_y - 4.5)
                ));
            }
        }
        body.push_str("</g>\n");
    }
    for (i, one) in lines.iter().enumerate() {
        body.push_str(&format!("<g class=\"{}\">\n", series_color(one.series)));
        body.push_str(&path("mean", &dash(one.series), &one.mean, &x, &y));
        body.push_str(&markers(one, i, &x, &y, (left, width)));
        body.push_str("</g>\n");
    }
    body.push_str("</svg>\n");
    body.push_str(&labels);
    Drawing { height: bottom + 46.0, body }
}

fn path(class: &str, attributes: &str, curve: &[(f64, f64)], x: &Axis, y: &Axis) -> String {
    if curve.len() < 2 {
        // A single evaluation is a dot.
        let dot = |at: &(f64, f64)| {
            format!(
                "<circle class=\"fill\" cx=\"{}\" cy=\"{}\" r=\"2.5\"/>\n",
                px(x.position_px(at.0)),
                px(y.position_px(at.1))
            )
        };
        return curve.iter().map(dot).collect();
    }
    let mut data = String::new();
    let mut last = (f64::NEG_INFINITY, f64::NEG_INFINITY);
    for (i, at) in curve.iter().enumerate() {
        let place = (x.position_px(at.0), y.position_px(at.1));
        // Skip points within a pixel of the previous one. They are invisible and would only increase the file
        // size.
        if i + 1 < curve.len() && (place.0 - last.0).abs() < 1.0 && (place.1 - last.1).abs() < 1.0 {
            continue;
        }
        data.push_str(&format!("{}{} {}", if data.is_empty() { "M" } else { "L" }, px(place.0), px(place.1)));
        last = place;
    }
    format!("<path class=\"{class}\"{attributes} d=\"{data}\"/>\n")
}

/// Draws three markers along the mean curve, staggered by row so that they do not overlap.
fn markers(one: &SeriesCurves, row: usize, x: &Axis, y: &Axis, (left, width): (f64, f64)) -> String {
    let mut text = String::new();
    let mut last = None;
    for third in 0..3 {
        let wanted = left + width * (0.10 + 0.3 * third as f64 + 0.022 * (row % 12) as f64);
        let distance = |at: &&(f64, f64)| (x.position_px(at.0) - wanted).abs();
        let nearest = one.mean.iter().min_by(|a, b| distance(a).total_cmp(&distance(b)));
        let Some(nearest) = nearest else { break };
        if last != Some(*nearest) {
            text.push_str(&marker(one.series, x.position_px(nearest.0), y.position_px(nearest.1), 4.0));
            last = Some(*nearest);
        }
    }
    text + "\n"
}

fn baseline_curves(comparison: &Comparison, x: &Axis, y: &Axis) -> String {
    let mut text = String::new();
    for baseline in &comparison.baselines {
        let coordinates = baseline
            .metric_curve
            .iter()
            .map(|&(examples, value)| (examples as f64, plotted(&comparison.metric, value)));
        let curve: Curve = coordinates.filter(|at| at.1.is_finite()).collect();
        if curve.len() > 1 {
            text.push_str(&path("baseline", "", &curve, x, y));
        }
    }
    text
}

/// Draws the target and the baselines into `body`, and returns their labels, which go to the right of the
/// plot.
fn draw_reference_lines(
    canvas: &Canvas,
    comparison: &Comparison,
    y: &Axis,
    (left, right): (f64, f64),
    body: &mut String,
) -> String {
    let mut labels: Vec<(f64, f64, &str, Vec<String>)> = Vec::new();
    let metric = &comparison.metric;
    let mut add = |value: f64, letter: String, name: String, class: &'static str| {
        let value = plotted(metric, value);
        if !value.is_finite() {
            return;
        }
        // Rounding can put the best value just outside the axis.
        let slack = 1e-6 * (y.high() - y.low());
        let arrow = match value {
            _ if value < y.low() - slack => "▾ ",
            _ if value > y.high() + slack => "▴ ",
            _ => "",
        };
        let at = y.position_px(value.clamp(y.low(), y.high()));
        if arrow.is_empty() {
            body.push_str(&line(class, (left, at), (right, at)));
        }
        let words = match canvas.is_narrow {
            true => vec![format!("{}{letter}", arrow.trim_end())],
            false => wrap_text(&format!("{arrow}{name}"), 19),
        };
        labels.push((at, at, class, words));
    };
    if let Some(target) = shown_target(comparison) {
        add(target, "T".to_owned(), format!("target {}", describe_target(metric, target)), "target");
    }
    for (letter, baseline) in letters().zip(&comparison.baselines) {
        let name = format!("{} {}", baseline.name, format_metric(metric, baseline.metric_value));
        add(baseline.metric_value, letter.to_string(), name, "baseline");
    }
    labels.sort_by(|a, b| a.0.total_cmp(&b.0));
    separate_labels(&mut labels, y);
    let mut svg = String::new();
    for (value_at, middle, class, words) in labels {
        let begin = middle - (words.len() as f64 - 1.0) * LINE_HEIGHT_PX / 2.0;
        svg.push_str(&line("leader", (right, value_at), (right + canvas.wide_or_narrow(9.0, 5.0), middle)));
        for (i, words) in words.iter().enumerate() {
            let class = if class == "target" { "" } else { "soft" };
            let at = (right + canvas.wide_or_narrow(12.0, 7.0), begin + i as f64 * LINE_HEIGHT_PX + 4.0);
            svg.push_str(&text(at.0, at.1, TextAnchor::Start, class, words));
        }
    }
    svg
}

const LINE_HEIGHT_PX: f64 = 15.0;

/// Shifts labels vertically so that they do not overlap. They must be sorted from top to bottom.
fn separate_labels(labels: &mut [(f64, f64, &str, Vec<String>)], y: &Axis) {
    let height = |label: &(f64, f64, &str, Vec<String>)| label.3.len() as f64 * LINE_HEIGHT_PX;
    let mut free = f64::NEG_INFINITY;
    for label in labels.iter_mut() {
        label.1 = label.1.max(free + height(label) / 2.0);
        free = label.1 + height(label) / 2.0 + 2.0;
    }
    let mut free = y.position_px(y.low()) + 8.0;
    for label in labels.iter_mut().rev() {
        label.1 = label.1.min(free - height(label) / 2.0);
        free = label.1 - height(label) / 2.0 - 2.0;
    }
}

fn letters() -> impl Iterator<Item = char> {
    'a'..='z'
}
