//! Draws the frame and the lines that the charts of reports and of the dashboard share.

use super::axis::{Axis, Scale};
use super::canvas::{Canvas, Drawing, TextAnchor, axis_below, line, text};
use super::escape::px;

/// The vertical axis of a [`Plot`].
pub(crate) struct YAxis<'a> {
    pub(crate) name: &'a str,
    /// The lowest and the highest value to show. The axis extends to the next ticks.
    pub(crate) range: (f64, f64),
    /// The value beyond which the axis must not extend, such as 100 for percentages.
    pub(crate) max: Option<f64>,
    pub(crate) format_tick: fn(f64) -> String,
}

/// A chart with two axes, while it is being drawn.
pub(crate) struct Plot {
    pub(crate) x: Axis,
    pub(crate) y: Axis,
    /// The SVG elements so far.
    pub(crate) body: String,
}

impl Plot {
    /// Starts a chart by drawing its vertical axis. `scale` and `range` are those of the horizontal axis.
    pub(crate) fn new(
        canvas: &Canvas,
        height_px: f64,
        scale: Scale,
        range: (f64, f64),
        y_axis: &YAxis,
    ) -> Self {
        let &YAxis { name, range: (low, high), max, format_tick } = y_axis;
        let (left, right, top) = (canvas.wide_or_narrow(66.0, 58.0), canvas.width - 28.0, 32.0);
        let (bottom, ticks) = (top + height_px, (height_px / 40.0).ceil() as usize);
        let y = Axis::with_round_bounds(low, high, ticks, bottom, top).at_most(max);
        let mut body = text(2.0, top - 10.0, TextAnchor::Start, "name", name);
        for tick in y.ticks(ticks) {
            let at = y.position_px(tick);
            body += &line("grid", (left, at), (right, at));
            body += &text(left - 6.0, at + 4.0, TextAnchor::End, "", &format_tick(tick));
        }
        body += &line("axis", (left, bottom), (left, top));
        Self { x: Axis::new(scale, range.0, range.1, left, right), y, body }
    }

    /// Draws the horizontal axis, with up to about `ticks` grid lines.
    pub(crate) fn draw_x_axis(&mut self, name: &str, ticks: usize, format_tick: fn(f64) -> String) {
        let (bottom, top) = self.y.ends_px();
        self.body += &axis_below(&self.x, ticks, format_tick, top, bottom, name);
    }

    pub(crate) fn position_px(&self, (x, y): (f64, f64)) -> (f64, f64) {
        (self.x.position_px(x), self.y.position_px(y))
    }

    /// Draws a line through the points, or a dot if there is only one.
    pub(crate) fn draw_line(&mut self, class: &str, attributes: &str, points: &[(f64, f64)]) {
        let mut places: Vec<(f64, f64)> = points.iter().map(|&point| self.position_px(point)).collect();
        // Zero has no place on a log scale.
        places.retain(|at| at.0.is_finite());
        let Some(last) = places.pop() else { return };
        if places.is_empty() {
            return self.draw_dot(points[points.len() - 1]);
        }
        // Points within a pixel of the previous one are invisible, and would only increase the file size.
        places.dedup_by(|next, kept| (next.0 - kept.0).abs() < 1.0 && (next.1 - kept.1).abs() < 1.0);
        places.push(last);
        let data = Vec::from_iter(places.iter().map(|&(x, y)| format!("{} {}", px(x), px(y)))).join("L");
        self.body += &format!("<path class=\"{class}\"{attributes} d=\"M{data}\"/>\n");
    }

    pub(crate) fn draw_dot(&mut self, point: (f64, f64)) {
        let (x, y) = self.position_px(point);
        self.body += &format!("<circle class=\"fill\" cx=\"{}\" cy=\"{}\" r=\"3\"/>\n", px(x), px(y));
    }

    pub(crate) fn finish(self) -> Drawing {
        Drawing { height: self.y.ends_px().0 + 46.0, body: self.body }
    }
}
