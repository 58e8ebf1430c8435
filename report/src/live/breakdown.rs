//! Draws a breakdown of time by activity as a stacked bar chart.

use super::data::TimeBreakdown;
use super::markup::{TooltipSeries, filled_path, legend, plot_area, with_tooltips};
use crate::format::{Unit, count_tick, format_value, time_unit};
use crate::html::axis::Scale;
use crate::html::canvas::{Canvas, Drawing, Figure, TextAnchor, rectangle_path, text};
use crate::html::plot::{Plot, YAxis};

/// One segment of a stacked bar: its CSS color class, its name, and a function that returns its seconds.
pub(super) type StackSegment = (&'static str, &'static str, fn(&TimeBreakdown) -> f64);

/// The configuration of a stacked bar chart, without its data.
pub(super) struct StackedBarChart<'a> {
    pub(super) title: &'a str,
    /// The label of the horizontal axis, which names what each bar represents.
    pub(super) x_label: &'a str,
    pub(super) caption: &'a str,
    /// The segments of each bar, from bottom to top.
    pub(super) segments: &'a [StackSegment],
    /// Whether a bar shows the mean per push instead of the total.
    pub(super) is_per_push: bool,
}

impl StackedBarChart<'_> {
    /// Renders one bar per numbered breakdown. Returns an empty string if none of them has a push.
    pub(super) fn html(&self, columns: impl Iterator<Item = (u64, TimeBreakdown)>) -> String {
        let seconds = |(number, times): (u64, TimeBreakdown)| {
            let count = if self.is_per_push { times.pushes as f64 } else { 1.0 };
            (number, self.segments.iter().map(|(.., getter)| getter(&times) / count).collect())
        };
        let columns: Vec<(u64, Vec<f64>)> =
            columns.filter(|(_, times)| times.pushes > 0).map(seconds).collect();
        if columns.is_empty() {
            return String::new();
        }
        let tooltip_text = |(i, (number, seconds)): (usize, &(u64, Vec<f64>))| {
            let parts = self.segments.iter().zip(seconds).rev();
            let parts = parts.map(|((_, name, _), seconds)| {
                format!("\n{name}: {}", format_value(Unit::Duration, *seconds))
            });
            (i as f32, format!("{number}{}", parts.collect::<String>()))
        };
        let readout = TooltipSeries {
            name: self.x_label.into(),
            texts: columns.iter().enumerate().map(tooltip_text).collect(),
        };
        let legend = legend(self.segments.iter().map(|(class, name, _)| (*class, *name)));
        with_tooltips(
            &Figure::new(self.title, legend, self.caption.into(), |canvas| self.draw(canvas, &columns)),
            &[readout],
        )
    }

    fn draw(&self, canvas: &Canvas, columns: &[(u64, Vec<f64>)]) -> Drawing {
        let longest = columns.iter().map(|(_, seconds)| seconds.iter().sum()).fold(0.0, f64::max);
        let (unit_s, unit) = time_unit(longest);
        let y_axis =
            YAxis { name: unit.trim(), range: (0.0, longest / unit_s), max: None, format_tick: count_tick };
        let Plot { x, y, mut body } =
            Plot::new(canvas, 180.0, Scale::Linear, (0.0, columns.len() as f64), &y_axis);
        let ((left, right), (bottom, top)) = (x.ends_px(), y.ends_px());
        let width = (0.8 * (x.position_px(1.0) - left)).min(48.0);
        let mut paths = vec![String::new(); self.segments.len()];
        for (i, (number, seconds)) in columns.iter().enumerate() {
            let (middle, mut below) = (x.position_px(i as f64 + 0.5), 0.0);
            for (path, seconds) in paths.iter_mut().zip(seconds) {
                let above = below + seconds / unit_s;
                *path += &rectangle_path(
                    middle - width / 2.0,
                    y.position_px(above),
                    width,
                    y.position_px(below) - y.position_px(above),
                );
                below = above;
            }
            if i.is_multiple_of(columns.len().div_ceil(canvas.wide_or_narrow(10, 5))) {
                body += &text(middle, bottom + 17.0, TextAnchor::Middle, "", &number.to_string());
            }
        }
        body.extend(self.segments.iter().zip(&paths).map(|((class, ..), path)| filled_path(class, path)));
        body += &text(f64::midpoint(left, right), bottom + 37.0, TextAnchor::Middle, "name", self.x_label);
        Drawing { height: bottom + 46.0, body: body + &plot_area(&x, top, bottom) }
    }
}
