//! Draws the results of a sweep over its values, with one line per mode.

use super::axis::{Axis, Scale, extent};
use super::canvas::{Canvas, Drawing, Figure, TextAnchor, line, text};
use super::legend::{LINE, dash, line_entry, marker, path_entry, series_color};
use super::plot::{Plot, YAxis};
use crate::data::{Comparison, Cost, RunResult, Sweep};
use crate::format::{byte_tick, compact_number, count_tick, ellipsize};
use crate::metric::{axis_name, describe_target, metric_label, plotted, plotted_max};
use crate::series::{Series, missing_rows_note};
use crate::statistics::mean;
use crate::sweep::{SweepLine, sweep_lines};

/// A function that returns a row's metric for each seed, or an empty vector if the row has no result.
type SeedValuesFn<'a> = Box<dyn Fn(&SweepLine, &Series) -> Vec<f64> + 'a>;

/// A quantity on the vertical axis.
struct PlottedMetric<'a> {
    title: String,
    axis_name: String,
    format_tick: fn(f64) -> String,
    /// Whether the axis starts at zero.
    starts_at_zero: bool,
    /// The highest value that the quantity can have.
    max: Option<f64>,
    /// Whether the quantity is a cost to the target, which may be an upper bound.
    is_cost_to_target: bool,
    /// The result that perfect scaling would give at each sweep value.
    ideal: Vec<f64>,
    /// Returns a row's result for each seed.
    values: SeedValuesFn<'a>,
}

impl<'a> PlottedMetric<'a> {
    fn new(title: &str, axis_name: &str, values: impl Fn(&SweepLine, &Series) -> Vec<f64> + 'a) -> Self {
        let (title, axis_name, values) = (title.to_owned(), axis_name.to_owned(), Box::new(values));
        Self {
            title,
            axis_name,
            format_tick: compact_number,
            starts_at_zero: true,
            max: None,
            is_cost_to_target: false,
            ideal: Vec::new(),
            values,
        }
    }

    /// Plots a cost to reach the target, for the rows whose runs all reached it.
    fn cost_to_target(title: &str, axis_name: &str, field: fn(&Cost) -> f64) -> Self {
        let values = move |_: &SweepLine, row: &Series| match row.always_reached_target() {
            true => row.costs_at_target().into_iter().map(field).collect(),
            false => Vec::new(),
        };
        Self { is_cost_to_target: true, ..Self::new(title, axis_name, values) }
    }

    fn from_completed_runs(
        title: &str,
        axis_name: &str,
        field: impl Fn(&RunResult) -> Option<f64> + 'a,
    ) -> Self {
        Self::new(title, axis_name, move |_, row| {
            row.completed_runs().into_iter().filter_map(&field).collect()
        })
    }
}

/// The figures of a sweep, with the most important one first.
pub(crate) fn figures(comparison: &Comparison, sweep: &Sweep, all: &[Series]) -> Vec<Figure> {
    let lines = sweep_lines(sweep, all);
    let target = comparison.target.map(|target| describe_target(&comparison.metric, target));
    let mut quantities = Vec::new();
    quantities.extend(
        target.as_ref().map(|target| {
            PlottedMetric::cost_to_target(&format!("Time to {target}"), "seconds", |c| c.seconds)
        }),
    );
    let throughput = PlottedMetric::from_completed_runs("Throughput", "examples per second", |run| {
        Some(run.examples_per_s)
    });
    let throughput = PlottedMetric { format_tick: count_tick, ..throughput };
    if sweep.varies_workers() {
        quantities.push(scaling(sweep));
        quantities.push(final_result(comparison));
    } else {
        let position = if comparison.target_is_default { 0 } else { quantities.len() };
        quantities.insert(position, final_result(comparison));
        quantities.push(throughput);
    }
    quantities.extend(target.map(|target| PlottedMetric {
        format_tick: byte_tick,
        ..PlottedMetric::cost_to_target(
            &format!("Traffic to {target}"),
            "upload and download",
            Cost::wire_bytes,
        )
    }));
    quantities.iter().filter_map(|quantity| figure(sweep, &lines, quantity)).collect()
}

fn final_result(comparison: &Comparison) -> PlottedMetric<'static> {
    let metric = comparison.shown_metric();
    let title = format!("Final {}", metric_label(&metric));
    let (axis, max) = (axis_name(&metric, comparison.evaluated_on.label()), plotted_max(&metric));
    let quantity = PlottedMetric::from_completed_runs(&title, &axis, move |run| {
        Some(plotted(&metric, run.at_end.as_ref()?.value(&metric)))
    });
    PlottedMetric { starts_at_zero: false, max, ..quantity }
}

fn scaling(sweep: &Sweep) -> PlottedMetric<'static> {
    let workers: Vec<f64> = sweep.values.iter().filter_map(|value| value.parse().ok()).collect();
    let fewest = workers.iter().copied().fold(f64::INFINITY, f64::min);
    let speedup = PlottedMetric::new("Speedup", "relative throughput", |line, row| {
        Vec::from_iter(line.scaling(row).map(|scaling| scaling.speedup))
    });
    PlottedMetric { ideal: workers.iter().map(|count| count / fewest).collect(), ..speedup }
}

/// A row's mean, minimum and maximum over seeds at one sweep value.
#[derive(Clone, Copy)]
struct SweepPoint {
    mean: f64,
    /// The minimum over seeds.
    low: f64,
    /// The maximum over seeds.
    high: f64,
    /// Whether the true cost may be lower, because a run's first evaluation already met the target.
    is_upper_bound: bool,
}

fn sweep_point(line: &SweepLine, row: &Series, quantity: &PlottedMetric) -> Option<SweepPoint> {
    let values = (quantity.values)(line, row);
    let mean = mean(values.iter().copied()).filter(|mean| mean.runs == values.len())?.value;
    let (low, high) = extent(values);
    Some(SweepPoint { mean, low, high, is_upper_bound: quantity.is_cost_to_target && row.has_upper_bound() })
}

fn figure(sweep: &Sweep, lines: &[SweepLine], quantity: &PlottedMetric) -> Option<Figure> {
    let of_line =
        |line: &SweepLine| Vec::from_iter(line.rows.iter().map(|row| sweep_point(line, (*row)?, quantity)));
    let marks: Vec<Vec<Option<SweepPoint>>> = lines.iter().map(of_line).collect();
    marks.iter().flatten().flatten().next()?;
    let mut legend: Vec<_> = lines.iter().map(|line| line_entry(line.first_row, &line.name)).collect();
    if !quantity.ideal.is_empty() {
        legend.push(path_entry("baseline", LINE, "ideal"));
    }
    if marks.iter().flatten().flatten().any(|mark| mark.low < mark.high) {
        legend.push(path_entry("cross", "M7 1V13", "range of the seeds"));
    }
    let rows = lines.iter().zip(&marks).flat_map(|(line, marks)| line.rows.iter().zip(marks));
    let absent = rows.filter(|(_, mark)| mark.is_none()).filter_map(|(row, _)| *row);
    let caption = format!(
        "Markers are means over seeds. The values of {} are evenly spaced, not to scale.{}{}",
        sweep.flag,
        if marks.iter().flatten().flatten().any(|it| it.is_upper_bound) {
            " ≤ marks an upper bound."
        } else {
            ""
        },
        missing_rows_note("at least one run has no result", absent)
    );
    let draw = |canvas: &Canvas| draw_sweep(canvas, sweep, lines, &marks, quantity);
    Some(Figure::new(&format!("{} vs. {}", quantity.title, sweep.flag), legend, caption, draw))
}

fn draw_sweep(
    canvas: &Canvas,
    sweep: &Sweep,
    lines: &[SweepLine],
    marks: &[Vec<Option<SweepPoint>>],
    quantity: &PlottedMetric,
) -> Drawing {
    let ends = marks.iter().flatten().flatten().flat_map(|mark| [mark.low, mark.high]);
    let range =
        extent(ends.chain(quantity.ideal.iter().copied()).chain(quantity.starts_at_zero.then_some(0.0)));
    let max = quantity.max.filter(|&max| range.1 <= max);
    let y_axis = YAxis { name: &quantity.axis_name, range, max, format_tick: quantity.format_tick };
    let indices = (-0.5, sweep.values.len() as f64 - 0.5);
    let mut plot = Plot::new(canvas, canvas.wide_or_narrow(280.0, 230.0), Scale::Linear, indices, &y_axis);
    plot.body += &value_axis(canvas, sweep, &plot.x, plot.y.ends_px().0);
    draw_with_gaps(&mut plot, "baseline", "", quantity.ideal.iter().copied().map(Some));
    for (mode, marks) in lines.iter().zip(marks) {
        plot.body += &format!("<g class=\"{}\">\n", series_color(mode.first_row));
        draw_with_gaps(
            &mut plot,
            "mean",
            &dash(mode.first_row.index),
            marks.iter().map(|mark| Some((*mark)?.mean)),
        );
        for (index, mark) in marks.iter().enumerate().filter_map(|(index, mark)| Some((index, (*mark)?))) {
            let [low, (x, y), high] =
                [mark.low, mark.mean, mark.high].map(|value| plot.position_px((index as f64, value)));
            plot.body += &line("cross", low, high);
            plot.body += &marker(mode.first_row, x, y, 4.5);
            if mark.is_upper_bound {
                plot.body += &text(x - 8.0, y + 4.0, TextAnchor::End, "halo", "≤");
            }
        }
        plot.body += "</g>\n";
    }
    plot.finish()
}

/// Draws an axis with the sweep values. If they do not all fit, only every nth is shown.
fn value_axis(canvas: &Canvas, sweep: &Sweep, x: &Axis, bottom: f64) -> String {
    const CHARACTERS_MIN: usize = 6;
    let characters_per_value = (x.position_px(1.0) - x.position_px(0.0)) / canvas.character_width;
    let longest = sweep.values.iter().map(|value| value.chars().count()).max().unwrap_or(1);
    let stride = ((longest.min(CHARACTERS_MIN) + 1) as f64 / characters_per_value).ceil().max(1.0);
    let (left, right) = x.ends_px();
    let mut body = line("axis", (left, bottom), (right, bottom));
    for (index, value) in sweep.values.iter().enumerate().step_by(stride as usize) {
        let value = ellipsize(value, (characters_per_value * stride) as usize);
        body.push_str(&text(x.position_px(index as f64), bottom + 17.0, TextAnchor::Middle, "", &value));
    }
    body + &text(f64::midpoint(left, right), bottom + 37.0, TextAnchor::Middle, "name", &sweep.flag)
}

/// Draws a line through one point per sweep value, leaving a gap where a point is missing.
fn draw_with_gaps(plot: &mut Plot, class: &str, attributes: &str, values: impl Iterator<Item = Option<f64>>) {
    let points = Vec::from_iter(values.enumerate().filter_map(|(index, value)| Some((index as f64, value?))));
    for part in points.chunk_by(|a, b| b.0 == a.0 + 1.0).filter(|part| part.len() > 1) {
        plot.draw_line(class, attributes, part);
    }
}
