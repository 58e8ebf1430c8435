//! Draws learning curves: a metric against rounds, time, traffic or examples processed.

use windlass_common::metric::{ACCURACY, Direction, LOG_LOSS, LOSS, Metric};

use super::axis::{Scale, extent};
use super::canvas::{Canvas, Drawing, Figure};
use super::escape::px;
use super::legend::{
    CROSS, LINE, LegendEntry, dash, line_entry, marker, path_entry, series_color, swatch_entry,
};
use super::plot::{Plot, YAxis};
use crate::data::{Comparison, Cost, LearningCurvePoint, Outcome};
use crate::format::{byte_tick, compact_number, count_tick};
use crate::metric::{axis_name, describe_target, format_metric, metric_label, plotted};
use crate::series::{Series, missing_rows_note};
use crate::statistics::mean_curve;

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
            Self::Time => ("time", "seconds of training", "Curves further left train faster."),
            Self::WireBytes => {
                ("network traffic", "upload and download", "Curves further left use less network traffic.")
            }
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
    let rows = all.iter().filter(|row| cost_axis != CostAxis::WireBytes || !row.mode.is_baseline);
    let lines: Vec<SeriesCurves> = rows.map(|one| series_curves(one, cost_axis, metric)).collect();
    if lines.iter().all(|lines| lines.runs.iter().all(|(curve, _)| curve.is_empty())) {
        return None;
    }
    let (against, _, reading) = cost_axis.labels();
    let subject = match metric.name.as_str() {
        ACCURACY => "Accuracy",
        LOSS => "Loss",
        LOG_LOSS => "Log loss",
        _ => metric_label(metric),
    };
    let title = format!("{subject} vs. {against}");
    let ends = metric_axis_range(comparison, metric, &lines);
    let legend = legend(comparison, &lines, ends);
    let mut caption = String::new();
    if comparison.seeds.len() > 1 {
        caption.push_str("Thick lines are the mean of the completed runs, in which a run that has ended keeps its final result. ");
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
    let draw = |canvas: &Canvas| draw_curves(canvas, comparison, &lines, cost_axis, ends);
    Some(Figure::new(&title, legend, caption, draw))
}

fn legend(comparison: &Comparison, lines: &[SeriesCurves], (low, high): (f64, f64)) -> Vec<LegendEntry> {
    let (metric, mut runs) = (&comparison.metric, lines.iter().flat_map(|it| &it.runs));
    let mut legend = Vec::from_iter(lines.iter().map(|it| line_entry(it.series, &it.series.label)));
    legend.extend((comparison.seeds.len() > 1).then(|| path_entry("run", LINE, "one seed")));
    legend.extend(
        runs.any(|(_, completed)| !completed).then(|| path_entry("cross", CROSS, "did not complete")),
    );
    legend.extend(
        shown_target(comparison).map(|target| {
            path_entry("target", LINE, &format!("target: {}", describe_target(metric, target)))
        }),
    );
    for (index, baseline) in comparison.baselines.iter().enumerate() {
        let value = baseline.metric_value;
        if (low..=high).contains(&plotted(metric, value)) {
            let swatch = format!("<path class=\"baseline\"{} d=\"{LINE}\"/>", dash(2 * index));
            legend.push(swatch_entry(
                &swatch,
                40,
                &format!("{}: {}", baseline.name, format_metric(metric, value)),
            ));
        }
    }
    legend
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

/// Returns the bounds of the vertical axis. Modes differ mostly near the target and their best results, so
/// the early evaluations may be cut off. The target, every run's best result and every nearby baseline stay visible.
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
    let below_target = target
        .zip(values.first())
        .map(|(target, &first)| (target - (top - target).max(0.1 * (target - first))).max(first).min(target));
    let early = below_target.or(values.get(values.len() / 5).copied());
    let low = bests.chain(early).fold(top - span_min, f64::min);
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
    (low, high): (f64, f64),
) -> Drawing {
    let points = || lines.iter().flat_map(|lines| &lines.runs).flat_map(|(curve, _)| curve);
    let (x_low, x_high) = extent(points().map(|at| at.0));
    let scale = if is_crowded_near_zero(lines, cost_axis, x_high) { Scale::Log } else { cost_axis.scale() };
    let x_low = match scale {
        Scale::Linear => x_low.min(0.0),
        // A log scale has no natural origin, so start near the first visible point and waste no space on
        // points outside the vertical range.
        Scale::Log => {
            let visible = points().filter(|at| at.0 > 0.0 && (low..=high).contains(&at.1));
            extent(visible.map(|at| at.0 * 0.7)).0
        }
    };
    let name = &axis_name(&comparison.shown_metric(), comparison.evaluated_on.label());
    let y_axis = YAxis { name, range: (low, high), max: None, format_tick: compact_number };
    let height_px = canvas.wide_or_narrow(310.0, 240.0);
    let mut plot = Plot::new(canvas, height_px, scale, (x_low, x_high), &y_axis);
    let x_name = format!("{}{}", cost_axis.labels().1, if scale == Scale::Log { ", log scale" } else { "" });
    plot.draw_x_axis(&x_name, canvas.wide_or_narrow(7, 4), cost_axis.tick_formatter());
    draw_reference_lines(&mut plot, comparison, (low, high));
    // A nested SVG element clips everything outside the axes.
    let ((left, right), (_, top)) = (plot.x.ends_px(), plot.y.ends_px());
    let [x, y, width, height] = [left, top, right - left, height_px].map(px);
    plot.body += &format!(
        "<svg x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" viewBox=\"{x} {y} {width} {height}\">\n"
    );
    for one in lines {
        draw_runs(&mut plot, one);
    }
    for one in lines {
        draw_mean(&mut plot, one);
    }
    plot.body += "</svg>\n";
    plot.finish()
}

/// Whether a row reaches the target so early that a linear axis up to `end` would not show when.
fn is_crowded_near_zero(lines: &[SeriesCurves], cost_axis: CostAxis, end: f64) -> bool {
    const FRACTION_MIN: f64 = 0.1;
    let cost =
        |cost: &Cost| if cost_axis == CostAxis::Time { cost.seconds } else { cost.gradient_evaluations };
    let mut crossings = lines.iter().flat_map(|it| it.series.costs_at_target()).map(cost);
    cost_axis != CostAxis::Rounds && crossings.any(|at| at > 0.0 && at < FRACTION_MIN * end)
}

/// Draws each run of a row, with a cross at its end if it did not complete.
fn draw_runs(plot: &mut Plot, one: &SeriesCurves) {
    let ((_, right), (bottom, top)) = (plot.x.ends_px(), plot.y.ends_px());
    plot.body += &format!("<g class=\"{}\">\n", series_color(one.series));
    for (curve, completed) in &one.runs {
        plot.draw_line("run", "", curve);
        if let (false, Some(&last)) = (completed, curve.last()) {
            let (x, y) = plot.position_px(last);
            let (x, y) = (x.min(right - 5.0), y.clamp(top + 5.0, bottom - 5.0));
            plot.body +=
                &format!("<path class=\"cross\" d=\"M{} {}l9 9m0 -9l-9 9\"/>\n", px(x - 4.5), px(y - 4.5));
        }
    }
    plot.body += "</g>\n";
}

/// Draws the mean curve with three markers, staggered by row so that they do not overlap.
fn draw_mean(plot: &mut Plot, SeriesCurves { series, mean, .. }: &SeriesCurves) {
    plot.body += &format!("<g class=\"{}\">\n", series_color(series));
    plot.draw_line("mean", &dash(series.index), mean);
    let (left, right) = plot.x.ends_px();
    let nearest = |fraction: f64| {
        let wanted = left + (right - left) * (fraction + 0.022 * (series.index % 12) as f64);
        let places = mean.iter().map(|&point| plot.position_px(point)).filter(|at| at.0.is_finite());
        places.min_by(|a, b| (a.0 - wanted).abs().total_cmp(&(b.0 - wanted).abs()))
    };
    let mut places: Vec<_> = [0.1, 0.4, 0.7].into_iter().filter_map(nearest).collect();
    places.dedup();
    plot.body.extend(places.into_iter().map(|(x, y)| marker(series, x, y, 4.0)));
    plot.body += "\n</g>\n";
}

/// Draws the target, and the baselines that lie within `low` and `high`.
fn draw_reference_lines(plot: &mut Plot, comparison: &Comparison, (low, high): (f64, f64)) {
    let (left, right) = (plot.x.low(), plot.x.high());
    let target = shown_target(comparison).map(|target| ("target", 0, target));
    let baselines =
        (0..).zip(&comparison.baselines).map(|(index, it)| ("baseline", 2 * index, it.metric_value));
    for (class, pattern, value) in target.into_iter().chain(baselines) {
        let value = plotted(&comparison.metric, value);
        if (low..=high).contains(&value) {
            plot.draw_line(class, &dash(pattern), &[(left, value), (right, value)]);
        }
    }
}
