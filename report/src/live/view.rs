//! Describes what a reader has chosen to see.

use super::data::RunPosition;
use crate::format::{byte_tick, count_tick};

/// Rows on a page of a long table. A browser takes 55 ms for each change of 200.
const ROWS_PER_PAGE: usize = 50;

/// A page of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tab {
    /// Progress and curves.
    Run,
    /// The graph of its processes.
    Network,
    /// The timeline, and a row for each worker.
    Workers,
    /// Shards and their slices.
    Servers,
    /// Federated rounds and clients.
    Rounds,
}

impl Tab {
    /// Each page, with the last part of its address and its title.
    pub const ALL: [(Self, &str, &str); 5] = [
        (Self::Run, "", "Overview"),
        (Self::Network, "/network", "Network"),
        (Self::Workers, "/workers", "Workers"),
        (Self::Servers, "/servers", "Servers"),
        (Self::Rounds, "/rounds", "Rounds"),
    ];
}

/// What curves are drawn against.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum XAxis {
    /// Seconds.
    #[default]
    Time,
    /// Examples applied.
    Examples,
    /// Bytes on the wire.
    Bytes,
}

impl XAxis {
    const ALL: [(Self, &str); 3] =
        [(Self::Time, "time"), (Self::Examples, "examples"), (Self::Bytes, "bytes")];

    pub(super) fn value_at(self, position: RunPosition) -> Option<f64> {
        match self {
            Self::Time => Some(position.at_s),
            Self::Examples => Some(position.examples as f64),
            Self::Bytes => position.wire_bytes.map(|bytes| bytes as f64),
        }
    }

    /// The name of the axis, and how its numbers are written.
    pub(super) fn label_and_formatter(self) -> (&'static str, fn(f64) -> String) {
        match self {
            Self::Time => ("time (s)", count_tick),
            Self::Examples => ("examples", count_tick),
            Self::Bytes => ("network traffic", byte_tick),
        }
    }
}

/// What a reader wants to see of curves and long tables.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct View {
    /// What they are drawn against.
    pub x_axis: XAxis,
    /// Where they begin, if not at 0.
    pub from: Option<f64>,
    /// Where they end, if not at the newest.
    pub to: Option<f64>,
    /// The page of a long table, from 0.
    pub page: usize,
}

impl View {
    /// The view that the fields of its form ask for. A field that makes no sense is left out.
    pub fn from_query<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Self {
        let number = |name| field(name)?.parse().ok().filter(|number: &f64| number.is_finite());
        let over = XAxis::ALL.into_iter().find(|(_, word)| field("over") == Some(word));
        let page = field("page").and_then(|page| page.parse().ok()).unwrap_or(0);
        Self { page, x_axis: over.unwrap_or_default().0, from: number("from"), to: number("to") }
    }

    pub(super) fn contains(&self, x: f64) -> bool {
        self.from.is_none_or(|from| from <= x) && self.to.is_none_or(|to| x <= to)
    }

    /// The rows of a long table that are in view, and the links to its pages.
    pub(super) fn paginate<'a, T>(&self, rows: &'a [T]) -> (&'a [T], String) {
        let pages = Vec::from_iter(rows.chunks(ROWS_PER_PAGE));
        if pages.len() <= 1 {
            return (rows, String::new());
        }
        let shown = self.page.min(pages.len() - 1);
        let link = |page: usize| {
            let current = if page == shown { " aria-current=\"true\"" } else { "" };
            format!("<a href=\"?page={page}#pages\"{current}>{}</a>", page * ROWS_PER_PAGE)
        };
        let links: String = (0..pages.len()).map(link).collect();
        (pages[shown], format!("<p id=\"pages\" class=\"note pages\">Go to row {links}</p>"))
    }

    /// The form by which it is chosen. It never changes by itself, so that nobody is interrupted.
    pub(super) fn form(&self) -> String {
        let choices = XAxis::ALL.map(|(over, word)| match over == self.x_axis {
            true => format!(
                "<a href=\"?over={word}\" aria-current=\"true\">{word}</a>\
                 <input type=\"hidden\" name=\"over\" value=\"{word}\">"
            ),
            false => format!("<a href=\"?over={word}\">{word}</a>"),
        });
        let fields = [("from", self.from), ("to", self.to)].map(|(name, value)| {
            let value = value.map_or(String::new(), |value| value.to_string());
            format!(
                "<label>{name} <input name=\"{name}\" type=\"number\" step=\"any\" value=\"{value}\"></label>"
            )
        });
        format!(
            "<form><span>X axis: {}</span>{}<button>Apply</button>\
             <span class=\"note\">Drag across a chart to zoom in. Press Escape to reset.</span></form>",
            choices.join(" "),
            fields.concat()
        )
    }
}
