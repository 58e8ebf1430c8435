//! Styles series and their legend entries. The color depends on the mode name, the dash pattern on the row,
//! and the marker on both.

use super::escape::{escape, px};
use crate::series::Series;

/// The number of series colors that the style sheet defines.
pub(crate) const COLOR_COUNT: usize = 12;

/// The paths of [`path_entry`].
pub(crate) const LINE: &str = "M1 7H39";
pub(crate) const SQUARE: &str = "M1 1h12v12h-12z";
pub(crate) const WHISKER: &str = "M1 7H13";
pub(crate) const CROSS: &str = "M2.5 2.5l9 9m0 -9l-9 9";
pub(crate) const RING: &str = "M1 7a6 6 0 1 0 12 0a6 6 0 1 0 -12 0";

/// The SVG `stroke-dasharray` values that distinguish lines. The first is solid.
const DASH_PATTERNS: [&str; 12] = [
    "",
    "8 3",
    "2 2.5",
    "10 3 2 3",
    "5 2.5",
    "14 4",
    "10 2 2 2 2 2",
    "4 2 1.5 2",
    "16 3 4 3",
    "1.5 4",
    "7 5",
    "12 2 5 2",
];

/// Returns the CSS class that gives an element and its children the row's color.
pub(crate) fn series_color(row: &Series) -> String {
    format!("c{}", row.color_index % COLOR_COUNT)
}

/// The attribute for one of the dash patterns; the first is a solid line.
pub(crate) fn dash(index: usize) -> String {
    match DASH_PATTERNS[index % DASH_PATTERNS.len()] {
        "" => String::new(),
        pattern => format!(" stroke-dasharray=\"{pattern}\""),
    }
}

/// Draws the row's marker, centered on `(x, y)` and extending `radius` to each side.
pub(crate) fn marker(row: &Series, x: f64, y: f64, radius: f64) -> String {
    // The marker is hollow if the row's learning rate was set manually. For the seventh to twelfth mode
    // names, which reuse the six shapes, this is inverted.
    let is_hollow =
        (row.mode.rate_was_chosen && row.mode.tuning.is_none()) != ((row.color_index / 6) % 2 == 1);
    let class = if is_hollow { "hollow" } else { "fill" };
    let (left, right, top, bottom) = (px(x - radius), px(x + radius), px(y - radius), px(y + radius));
    let (x, y, radius) = (px(x), px(y), px(radius));
    let path = match row.color_index % 6 {
        0 => return format!("<circle class=\"{class}\" cx=\"{x}\" cy=\"{y}\" r=\"{radius}\"/>"),
        1 => format!("M{left} {top}H{right}V{bottom}H{left}z"),
        2 => format!("M{x} {top}L{right} {bottom}H{left}z"),
        3 => format!("M{x} {top}L{right} {y}L{x} {bottom}L{left} {y}z"),
        4 => format!("M{left} {top}H{right}L{x} {bottom}z"),
        _ => format!("M{left} {top}L{right} {y}L{left} {bottom}z"),
    };
    format!("<path class=\"{class}\" d=\"{path}\"/>")
}

/// Returns a legend entry with the row's line and marker, labeled with `name`.
pub(crate) fn line_entry(row: &Series, name: &str) -> LegendEntry {
    swatch_entry(
        &format!(
            "<g class=\"{}\"><path class=\"mean\"{} d=\"M1 7H39\"/>{}</g>",
            series_color(row),
            dash(row.index),
            marker(row, 20.0, 7.0, 4.0)
        ),
        40,
        name,
    )
}

/// The legend entry of a row: its marker alone.
pub(crate) fn marker_entry(row: &Series) -> LegendEntry {
    let marker = marker(row, 7.0, 7.0, 4.0);
    swatch_entry(&format!("<g class=\"{}\">{marker}</g>", series_color(row)), 14, &row.label)
}

/// A legend entry with a path of this class, which is gray unless the class has its own color.
pub(crate) fn path_entry(class: &str, path: &str, label: &str) -> LegendEntry {
    let width = if path == LINE { 40 } else { 14 };
    swatch_entry(&format!("<g class=\"neutral\"><path class=\"{class}\" d=\"{path}\"/></g>"), width, label)
}

/// Returns a legend entry with a custom swatch of `width` by 14 pixels.
pub(crate) fn swatch_entry(swatch: &str, width: u32, label: &str) -> LegendEntry {
    LegendEntry { swatch: swatch.to_owned(), width, label: label.to_owned(), is_toggle: false }
}

/// A swatch and its label.
#[derive(Debug)]
pub(crate) struct LegendEntry {
    /// The SVG elements of the swatch.
    pub(crate) swatch: String,
    pub(crate) width: u32,
    pub(crate) label: String,
    /// Whether a click hides the line, as on the dashboard.
    pub(crate) is_toggle: bool,
}

impl LegendEntry {
    pub(crate) fn html(&self) -> String {
        let (Self { swatch, width, .. }, label) = (self, escape(&self.label));
        let content = format!(
            "<svg class=\"swatch\" width=\"{width}\" height=\"14\" viewBox=\"0 0 {width} 14\" \
             aria-hidden=\"true\">{swatch}</svg>{label}"
        );
        if self.is_toggle {
            return format!(
                "<li><button type=\"button\" data-of=\"{label}\" aria-pressed=\"true\">{content}</button></li>"
            );
        }
        format!("<li>{content}</li>")
    }
}

/// Returns the row's colored marker as an inline SVG for use in a table.
pub(crate) fn badge(row: &Series) -> String {
    format!(
        "<svg class=\"swatch\" width=\"12\" height=\"12\" viewBox=\"0 0 12 12\" aria-hidden=\"true\"><g \
         class=\"{}\">{}</g></svg>",
        series_color(row),
        marker(row, 6.0, 6.0, 4.0)
    )
}
