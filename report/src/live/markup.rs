//! HTML building blocks that all dashboard pages share.

use serde::Serialize;

use super::data::LiveRun;
use crate::format::{Unit, format_value};
use crate::html::axis::Axis;
use crate::html::canvas::Figure;
use crate::html::legend::{COLOR_COUNT, LegendEntry, swatch_entry};
use crate::html::{escape, px};

/// A part of a dashboard page that is updated whenever its content changes.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Section {
    /// The ID of the section's HTML element.
    pub id: &'static str,
    /// The section's content, as HTML.
    pub html: String,
}

impl Section {
    pub(super) fn new(id: &'static str, html: String) -> Self {
        Self { id, html }
    }
}

/// A table cell. All text is escaped when the cell is constructed.
pub(super) struct Cell {
    html: String,
    /// False for an optional metric that is missing. A column of only such cells is hidden.
    has_value: bool,
}

impl Cell {
    fn new(html: String) -> Self {
        Self { html, has_value: true }
    }

    /// Creates a cell for a metric that some runs never report, whose column is hidden if it has no values.
    /// Other numeric columns are always shown, so that the layout stays stable.
    pub(super) fn optional(unit: Unit, value: Option<f64>) -> Self {
        Self { has_value: value.is_some(), ..Self::number(unit, value) }
    }

    /// As [`Self::optional`], for text.
    pub(super) fn optional_text(text: Option<String>) -> Self {
        Self { has_value: text.is_some(), ..Self::text(text.as_deref().unwrap_or("–")) }
    }

    /// Empties the cell unless it applies to its row. A column of only such cells is hidden.
    pub(super) fn only_if(self, applies: bool) -> Self {
        if applies { self } else { Self::optional_text(None) }
    }

    pub(super) fn text(text: &str) -> Self {
        Self::new(format!("<td>{}</td>", escape(text)))
    }

    /// Creates a cell whose text may wrap.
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

    /// Creates a cell with a dot in the color of the CSS class `class`, followed by text.
    pub(super) fn with_dot(class: &str, text: &str) -> Self {
        Self::new(format!("<td class=\"dot {class}\">{}</td>", escape(text)))
    }

    pub(super) fn link(address: &str, text: &str) -> Self {
        Self::new(format!("<td><a href=\"{}\">{}</a></td>", escape(address), escape(text)))
    }
}

/// Renders a table with a title and a note, or returns an empty string if there are no rows. A column of
/// [`Cell::optional`] without any value is omitted. Each cell comes with the heading of its column.
pub(super) fn table<'a, const N: usize>(
    title: &str,
    rows: impl Iterator<Item = [(&'a str, Cell); N]>,
    note: &str,
) -> String {
    let rows = Vec::from_iter(rows);
    let Some(first) = rows.first() else { return String::new() };
    let shown = Vec::from_iter((0..N).filter(|&column| rows.iter().any(|cells| cells[column].1.has_value)));
    let headings: String =
        shown.iter().map(|&column| format!("<th scope=\"col\">{}</th>", escape(first[column].0))).collect();
    let row = |cells: &[(&str, Cell); N]| {
        String::from_iter(shown.iter().map(|&column| cells[column].1.html.as_str()))
    };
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

/// Formats a number with its unit, or as a dash if it is unknown.
pub(super) fn number(unit: Unit, value: Option<f64>) -> String {
    format_value(unit, value.unwrap_or(f64::NAN))
}

/// Returns the URL of a run's overview page. `root` leads from the current page to the list of runs.
pub(super) fn run_url(root: &str, run: &LiveRun) -> String {
    let byte = |byte: u8| match byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    format!("{root}runs/{}", run.name.bytes().map(byte).collect::<String>())
}

/// Returns the CSS color class for a worker or shard ID.
pub(super) fn color_class(number: u32) -> String {
    format!("c{}", number as usize % COLOR_COUNT)
}

/// Returns the CSS color class for a run's mode. Colors follow the default order of modes in a comparison.
pub(super) fn mode_color(run: &LiveRun) -> String {
    let modes = ["sync", "async", "ssp", "fedavg", "fedbuff", "fedasync", "softsync", "batchsync"];
    color_class(modes.iter().position(|mode| run.mode.starts_with(mode)).unwrap_or(modes.len()) as u32)
}

/// Renders a legend of colored squares from pairs of a CSS class and a label.
pub(super) fn legend<'a>(entries: impl IntoIterator<Item = (&'a str, &'a str)>) -> Vec<LegendEntry> {
    let square = |(class, words)| swatch_entry(&filled_path(class, "M1 1h12v12h-12z"), 14, words);
    entries.into_iter().map(square).collect()
}

/// Returns an SVG path filled with the color of the CSS class `class`.
pub(super) fn filled_path(class: &str, path: &str) -> String {
    format!("<path class=\"fill {class}\" d=\"{path}\"/>")
}

/// The tooltip texts of one series. Each text applies from its horizontal position up to that of the next.
#[derive(Serialize)]
pub(super) struct TooltipSeries {
    pub(super) name: String,
    /// Each tooltip's starting value on the horizontal axis, and its text.
    pub(super) texts: Vec<(f32, String)>,
}

/// Returns the SVG rectangle within which hovering shows tooltips.
pub(super) fn plot_area(x: &Axis, top: f64, bottom: f64) -> String {
    let (low, high, (left, right)) = (x.low(), x.high(), x.ends_px());
    let [left, top, width, height] = [left, top, right - left, bottom - top].map(px);
    format!(
        "<rect class=\"plot\" x=\"{left}\" y=\"{top}\" width=\"{width}\" height=\"{height}\" data-low=\"{low}\" \
         data-high=\"{high}\"/>"
    )
}

/// Adds tooltips to a figure that has a [`plot_area`]. They respond to the pointer and to the arrow keys.
pub(super) fn with_tooltips(figure: &Figure, readouts: &[TooltipSeries]) -> String {
    let readouts = serde_json::to_string(readouts).expect("strings and numbers can be serialized as JSON");
    format!(
        "<div tabindex=\"0\" role=\"group\" aria-label=\"{}: use the arrow keys to inspect\" data-readouts=\"{}\">{}</div>",
        escape(&figure.title),
        escape(&readouts),
        figure.html(None, None)
    )
}
