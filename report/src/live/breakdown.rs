//! Draws what time has gone into, as stacked columns.

use super::data::Breakdown;
use super::markup::{Readout, filled, legend, plot_area, readable};
use crate::format::{Unit, count_tick, single, time_unit};
use crate::html::axis::{Axis, Scale};
use crate::html::canvas::{Anchor, Canvas, Drawing, Figure, axis_left, cell, text};

/// A part of a column: the class of its colour, its name, and its seconds.
pub(super) type Part = (&'static str, &'static str, fn(&Breakdown) -> f64);

/// A chart of columns without them.
pub(super) struct Columns<'a> {
    pub(super) title: &'a str,
    /// What a column stands for.
    pub(super) x: &'a str,
    pub(super) caption: &'a str,
    /// From the bottom to the top.
    pub(super) parts: &'a [Part],
    /// Whether a column shows the mean for one push, and not the sum.
    pub(super) is_per_push: bool,
}

impl Columns<'_> {
    /// The chart of these columns, each with its number; nothing if none has a push.
    pub(super) fn html(&self, columns: impl Iterator<Item = (u64, Breakdown)>) -> String {
        let seconds = |(number, times): (u64, Breakdown)| {
            let count = if self.is_per_push { times.pushes as f64 } else { 1.0 };
            (number, self.parts.iter().map(|(.., of)| of(&times) / count).collect())
        };
        let columns: Vec<(u64, Vec<f64>)> =
            columns.filter(|(_, times)| times.pushes > 0).map(seconds).collect();
        if columns.is_empty() {
            return String::new();
        }
        let said = |(i, (number, seconds)): (usize, &(u64, Vec<f64>))| {
            let parts = self.parts.iter().zip(seconds).rev();
            let parts = parts
                .map(|((_, name, _), seconds)| format!("\n{name}: {}", single(Unit::Duration, *seconds)));
            (i as f32, format!("{number}{}", parts.collect::<String>()))
        };
        let readout = Readout { name: self.x.into(), texts: columns.iter().enumerate().map(said).collect() };
        let legend = legend(self.parts.iter().map(|(class, name, _)| (*class, *name)));
        readable(
            &Figure::new(self.title, legend, self.caption.into(), |canvas| self.draw(canvas, &columns)),
            &[readout],
        )
    }

    fn draw(&self, canvas: &Canvas, columns: &[(u64, Vec<f64>)]) -> Drawing {
        let (left, right, top, bottom) = (canvas.pick(56.0, 44.0), canvas.width - 24.0, 32.0, 212.0);
        let longest = columns.iter().map(|(_, seconds)| seconds.iter().sum()).fold(0.0, f64::max);
        let (unit_s, unit) = time_unit(longest);
        let x = Axis::new(Scale::Linear, 0.0, columns.len() as f64, left, right);
        let y = Axis::round(0.0, longest / unit_s, 5, bottom, top);
        let mut body = axis_left(&y, 5, count_tick, left, right, unit.trim());
        let width = (0.8 * (x.place(1.0) - left)).min(48.0);
        let mut paths = vec![String::new(); self.parts.len()];
        for (i, (number, seconds)) in columns.iter().enumerate() {
            let (middle, mut below) = (x.place(i as f64 + 0.5), 0.0);
            for (path, seconds) in paths.iter_mut().zip(seconds) {
                let above = below + seconds / unit_s;
                *path += &cell(middle - width / 2.0, y.place(above), width, y.place(below) - y.place(above));
                below = above;
            }
            if i.is_multiple_of(columns.len().div_ceil(canvas.pick(10, 5))) {
                body += &text(middle, bottom + 17.0, Anchor::Middle, "", &number.to_string());
            }
        }
        body.extend(self.parts.iter().zip(&paths).map(|((class, ..), path)| filled(class, path)));
        body += &text(f64::midpoint(left, right), bottom + 37.0, Anchor::Middle, "name", self.x);
        Drawing { height: bottom + 46.0, body: body + &plot_area(&x, top, bottom) }
    }
}
