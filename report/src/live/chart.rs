//! Draws line charts with event markers.

use super::data::EventMarker;
use super::markup::{TooltipSeries, note, plot_area, with_tooltips};
use super::view::{View, XAxis};
use crate::format::{compact_number, count_tick};
use crate::html::axis::{Scale, extent};
use crate::html::canvas::{Canvas, Drawing, Figure, line};
use crate::html::legend::{LegendEntry, dash, swatch_entry};
use crate::html::plot::{Plot, YAxis};
use crate::html::{escape, px};

/// The maximum number of points drawn per line. `CHART_POINTS_MAX` limits the total over all lines. Beyond
/// these limits, neighboring points are averaged.
const LINE_POINTS_MAX: usize = 200;
/// The maximum number of points drawn over all lines of a chart.
const CHART_POINTS_MAX: usize = 2000;

/// One data series of a line chart.
pub(super) struct ChartLine {
    pub(super) name: String,
    /// The CSS color class. Lines with the same color get different dash patterns.
    pub(super) color: String,
    pub(super) points: Vec<(f64, f64)>,
}

/// The configuration of a line chart, without its data.
pub(super) struct LineChart<'a> {
    pub(super) title: &'a str,
    /// The label and tick formatter of the horizontal axis.
    pub(super) x_axis: (&'a str, fn(f64) -> String),
    pub(super) y_label: &'a str,
    /// Whether the vertical axis includes 0, so that small changes are not exaggerated.
    pub(super) includes_zero: bool,
    /// The highest value that the quantity can have.
    pub(super) y_max: Option<f64>,
    pub(super) caption: &'a str,
    /// The run's events, which are drawn as vertical lines.
    pub(super) marks: &'a [EventMarker],
    /// The user's choice of horizontal axis and visible range.
    pub(super) view: &'a View,
}

impl LineChart<'_> {
    /// Renders the points within the view's range. Returns an empty string if the lines have no points at
    /// all.
    pub(super) fn html(&self, mut lines: Vec<ChartLine>) -> String {
        lines.retain(|line| !line.points.is_empty());
        let Some(points_max) = CHART_POINTS_MAX.checked_div(lines.len()) else { return String::new() };
        for line in &mut lines {
            line.points.retain(|(x, y)| self.view.contains(*x) && y.is_finite());
            line.points = downsample(&line.points, points_max.clamp(2, LINE_POINTS_MAX));
        }
        if lines.iter().all(|line| line.points.is_empty()) {
            return note(&format!("{}: no data in this range.", self.title));
        }
        let legend = (0..lines.len()).map(|i| legend_entry(&lines, i)).collect();
        let figure = Figure::new(self.title, legend, self.caption.into(), |canvas| self.draw(canvas, &lines));
        with_tooltips(&figure, &lines.iter().map(|line| self.readout(line)).collect::<Vec<_>>())
    }

    fn draw(&self, canvas: &Canvas, lines: &[ChartLine]) -> Drawing {
        let points = || lines.iter().flat_map(|line| &line.points);
        let (y_low, y_high) = extent(points().map(|at| at.1));
        // A script may report a metric on another scale.
        let max = self.y_max.filter(|&max| y_high <= max);
        // For a constant line, start the vertical axis at 0.
        let is_flat = y_low >= 0.0 && y_high - y_low <= 1e-4 * y_high;
        let (y_low, y_high) =
            if is_flat { (0.0, if y_high > 0.0 { y_high * 1.2 } else { 1.0 }) } else { (y_low, y_high) };
        let y_low = if self.includes_zero { y_low.min(0.0) } else { y_low };
        let marks =
            self.marks.iter().filter_map(|mark| Some((self.view.x_axis.value_at(mark.position)?, mark)));
        let marks = marks.filter(|(at, _)| self.view.contains(*at));
        let (_, x_high) = extent(points().map(|at| at.0).chain(marks.clone().map(|(at, _)| at)));
        let x_range = (self.view.from.unwrap_or(0.0), self.view.to.unwrap_or(x_high));
        let y_axis = YAxis { name: self.y_label, range: (y_low, y_high), max, format_tick: count_tick };
        let mut plot =
            Plot::new(canvas, canvas.wide_or_narrow(190.0, 160.0), Scale::Linear, x_range, &y_axis);
        let (x, (bottom, top)) = (plot.x, plot.y.ends_px());
        let mut x_ticks = canvas.wide_or_narrow(7, 4);
        if self.view.x_axis == XAxis::Round {
            // No tick falls between two rounds.
            x_ticks = usize::min(x_ticks, (x.high() - x.low()) as usize);
        }
        plot.draw_x_axis(self.x_axis.0, x_ticks, self.x_axis.1);
        plot.body += &plot_area(&x, top, bottom);
        for (i, one) in lines.iter().enumerate() {
            let Some(&last) = one.points.last() else { continue };
            plot.body += &format!("<g class=\"{}\" data-of=\"{}\">", one.color, escape(&one.name));
            plot.draw_line("mean", &line_dash(lines, i), &one.points);
            plot.draw_dot(last);
            plot.body += "</g>";
        }
        // If markers of the same kind overlap, as when all workers join together, draw only the first.
        let mut marks: Vec<_> = marks.map(|(at, mark)| (x.position_px(at), mark)).collect();
        marks.dedup_by(|next, first| next.1.kind == first.1.kind && (next.0 - first.0).abs() < 8.0);
        for (at, EventMarker { kind, what, .. }) in marks {
            let (rule, at, what) = (line("mark", (at, top), (at, bottom)), px(at), escape(what));
            // Each kind gets its own row, because a failure and its recovery often have the same position.
            let row =
                ["checkpoint", "membership", "failure"].iter().take_while(|other| *other != kind).count();
            let y = top + 9.0 * row as f64;
            let dot = format!("<circle class=\"fill\" cx=\"{at}\" cy=\"{y}\" r=\"4\"/>");
            plot.body += &format!("<g class=\"{kind}\"><title>{what}</title>{rule}{dot}</g>");
        }
        plot.finish()
    }

    fn readout(&self, line: &ChartLine) -> TooltipSeries {
        let text = |(i, &(x, y)): (usize, &(f64, f64))| {
            let from = f64::midpoint(line.points[i.saturating_sub(1)].0, x);
            (from as f32, format!("{} at {}", compact_number(y), self.x_axis.1(x)))
        };
        TooltipSeries { name: line.name.clone(), texts: line.points.iter().enumerate().map(text).collect() }
    }
}

/// Reduces a line to at most `points_max` points by averaging consecutive ones.
fn downsample(points: &[(f64, f64)], points_max: usize) -> Vec<(f64, f64)> {
    let mean = |chunk: &[(f64, f64)]| {
        let (x, y) = chunk.iter().fold((0.0, 0.0), |sum, at| (sum.0 + at.0, sum.1 + at.1));
        (x / chunk.len() as f64, y / chunk.len() as f64)
    };
    points.chunks(points.len().div_ceil(points_max).max(1)).map(mean).collect()
}

/// Returns the SVG attribute for the dash pattern of line `i`.
fn line_dash(lines: &[ChartLine], i: usize) -> String {
    dash(lines[..i].iter().filter(|other| other.color == lines[i].color).count())
}

fn legend_entry(lines: &[ChartLine], i: usize) -> LegendEntry {
    let swatch = format!("<path class=\"mean {}\"{} d=\"M1 7H31\"/>", lines[i].color, line_dash(lines, i));
    LegendEntry { is_toggle: true, ..swatch_entry(&swatch, 32, &lines[i].name) }
}
