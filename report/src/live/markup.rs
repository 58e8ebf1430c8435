//! Writes the pieces that all pages of the dashboard are made of.

use serde::Serialize;

use super::data::LiveRun;
use crate::format::{Unit, format_value};
use crate::html::axis::Axis;
use crate::html::canvas::Figure;
use crate::html::legend::{COLOR_COUNT, swatch_entry};
use crate::html::{escape, px};

/// A part of a page, which is updated when it has changed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Section {
    /// Its id on the page.
    pub id: &'static str,
    /// Its content.
    pub html: String,
}

impl Section {
    pub(super) fn new(id: &'static str, html: String) -> Self {
        Self { id, html }
    }
}

/// The cell of a table. Text gets into one only by being escaped.
pub(super) struct Cell {
    html: String,
    has_value: bool,
}

impl Cell {
    fn new(html: String) -> Self {
        Self { html, has_value: true }
    }

    /// A metric that some runs never report. Other numbers keep their column, so that tables do not jump.
    pub(super) fn optional(unit: Unit, value: Option<f64>) -> Self {
        Self { has_value: value.is_some(), ..Self::number(unit, value) }
    }

    pub(super) fn text(text: &str) -> Self {
        Self::new(format!("<td>{}</td>", escape(text)))
    }

    /// Text that may be folded.
    pub(super) fn wrapping_text(text: &str) -> Self {
        Self::new(format!("<td class=\"words\">{}</td>", escape(text)))
    }

    pub(super) fn number(unit: Unit, value: Option<f64>) -> Self {
        Self::text(&number(unit, value))
    }

    pub(super) fn count(count: Option<impl Into<u64>>) -> Self {
        Self::number(Unit::Count, count.map(|count| count.into() as f64))
    }

    pub(super) fn bytes(bytes: Option<u64>) -> Self {
        Self::number(Unit::Bytes, bytes.map(|bytes| bytes as f64))
    }

    /// Text behind a dot, in the colour of this class.
    pub(super) fn with_dot(class: &str, text: &str) -> Self {
        Self::new(format!("<td class=\"dot {class}\">{}</td>", escape(text)))
    }

    pub(super) fn link(address: &str, text: &str) -> Self {
        Self::new(format!("<td><a href=\"{}\">{}</a></td>", escape(address), escape(text)))
    }
}

/// A table under a heading, with a note below; nothing if it has no rows. A column of [`Cell::optional`]
/// without any value is omitted.
pub(super) fn table<const N: usize>(
    title: &str,
    headings: [&str; N],
    rows: impl Iterator<Item = [Cell; N]>,
    note: &str,
) -> String {
    let rows = Vec::from_iter(rows);
    if rows.is_empty() {
        return String::new();
    }
    let shown = Vec::from_iter((0..N).filter(|&column| rows.iter().any(|cells| cells[column].has_value)));
    let headings: String =
        shown.iter().map(|&column| format!("<th scope=\"col\">{}</th>", headings[column])).collect();
    let row = |cells: &[Cell; N]| String::from_iter(shown.iter().map(|&column| cells[column].html.as_str()));
    let rows: String = rows.iter().map(|cells| format!("<tr>{}</tr>", row(cells))).collect();
    format!(
        "<h3>{title}</h3><div class=\"scroll\" tabindex=\"0\" role=\"region\" aria-label=\"{title}\"><table><thead><tr>{headings}\
         </tr></thead><tbody>{rows}</tbody></table></div>{}",
        self::note(note)
    )
}

pub(super) fn note(text: &str) -> String {
    format!("<p class=\"note\">{}</p>", escape(text))
}

/// A number in its unit, or a dash if it is not known.
pub(super) fn number(unit: Unit, value: Option<f64>) -> String {
    format_value(unit, value.unwrap_or(f64::NAN))
}

/// The address of a run's first page.
pub(super) fn run_url(run: &LiveRun) -> String {
    let byte = |byte: u8| match byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    format!("/runs/{}", run.name.bytes().map(byte).collect::<String>())
}

/// The class with the colour of the worker or shard with this number.
pub(super) fn color_class(number: u32) -> String {
    format!("c{}", number as usize % COLOR_COUNT)
}

/// The class with the colour of a run's mode. The order is that in which modes are compared by default.
pub(super) fn mode_color(run: &LiveRun) -> String {
    let modes = ["sync", "async", "ssp", "fedavg", "fedbuff", "fedasync", "softsync", "batchsync"];
    color_class(modes.iter().position(|mode| run.mode.starts_with(mode)).unwrap_or(modes.len()) as u32)
}

/// A legend of squares, from pairs of a class and its meaning.
pub(super) fn legend<'a>(entries: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let square = |(class, words)| swatch_entry(&filled_path(class, "M1 1h12v12h-12z"), 14, words, "");
    entries.into_iter().map(square).collect()
}

/// A path, filled with the colour of this class.
pub(super) fn filled_path(class: &str, path: &str) -> String {
    format!("<path class=\"fill {class}\" d=\"{path}\"/>")
}

/// What a pointer reads of one series: each text holds from its place on the horizontal axis to that of the next.
#[derive(Serialize)]
pub(super) struct TooltipSeries {
    pub(super) name: String,
    pub(super) texts: Vec<(f32, String)>,
}

/// The area of a drawing in which a pointer reads.
pub(super) fn plot_area(x: &Axis, top: f64, bottom: f64) -> String {
    let (low, high) = (x.low(), x.high());
    let [left, top, width, height] =
        [x.position_px(low), top, x.position_px(high) - x.position_px(low), bottom - top].map(px);
    format!(
        "<rect class=\"plot\" x=\"{left}\" y=\"{top}\" width=\"{width}\" height=\"{height}\" data-low=\"{low}\" \
         data-high=\"{high}\"/>"
    )
}

/// A figure with a [`plot_area`], which is read by pointer or by arrow keys.
pub(super) fn with_tooltips(figure: &Figure, readouts: &[TooltipSeries]) -> String {
    let readouts = serde_json::to_string(readouts).expect("texts and numbers can be written as JSON");
    format!(
        "<div tabindex=\"0\" role=\"group\" aria-label=\"{}: use the arrow keys to inspect\" data-readouts=\"{}\">{}</div>",
        escape(&figure.title),
        escape(&readouts),
        figure.html(None)
    )
}
