//! The dashboard's display options: the tab, the chart axis and range, and the table page.

use super::data::RunPosition;
use crate::format::{byte_tick, count_tick};

/// The number of rows per page of a long table. With 200 rows, a browser takes 55 ms for each update.
const ROWS_PER_PAGE: usize = 50;

/// One of a run's dashboard pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tab {
    /// Progress and curves.
    Run,
    /// The topology graph of the run's processes.
    Network,
    /// The timeline, and a row for each worker.
    Workers,
    /// Shards and their slices.
    Servers,
    /// Federated rounds and clients.
    Rounds,
}

impl Tab {
    /// All tabs, each with its URL suffix and title.
    pub const ALL: [(Self, &str, &str); 5] = [
        (Self::Run, "", "Overview"),
        (Self::Network, "/network", "Network"),
        (Self::Workers, "/workers", "Workers"),
        (Self::Servers, "/servers", "Servers"),
        (Self::Rounds, "/rounds", "Rounds"),
    ];

    /// The URL of the list of runs, relative to this tab. Every link is relative, so that a proxy can add a path prefix.
    pub fn root(self) -> &'static str {
        if self == Self::Run { "../" } else { "../../" }
    }
}

/// The quantity on the horizontal axis of the training curves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum XAxis {
    /// The number of closed rounds. Only studies have this axis, and other runs use the time instead.
    #[default]
    Round,
    /// The elapsed time, in seconds.
    Time,
    /// The number of examples in applied updates.
    Examples,
    /// Bytes on the wire.
    Bytes,
}

impl XAxis {
    const ALL: [(Self, &str); 4] =
        [(Self::Round, "round"), (Self::Time, "time"), (Self::Examples, "examples"), (Self::Bytes, "bytes")];

    pub(super) fn value_at(self, position: RunPosition) -> Option<f64> {
        match self {
            Self::Round => position.round.map(|round| round as f64),
            Self::Time => Some(position.at_s),
            Self::Examples => Some(position.examples as f64),
            Self::Bytes => position.wire_bytes.map(|bytes| bytes as f64),
        }
    }

    /// Returns the axis label and the tick formatter.
    pub(super) fn label_and_formatter(self) -> (&'static str, fn(f64) -> String) {
        match self {
            Self::Round => ("round", count_tick),
            Self::Time => ("time (s)", count_tick),
            Self::Examples => ("examples", count_tick),
            Self::Bytes => ("network traffic", byte_tick),
        }
    }
}

/// The user's display options for charts and long tables.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct View {
    /// The quantity on the charts' horizontal axis.
    pub x_axis: XAxis,
    /// The start of the visible range, or `None` to start at 0.
    pub from: Option<f64>,
    /// The end of the visible range, or `None` to end at the latest point.
    pub to: Option<f64>,
    /// The zero-based page index for long tables.
    pub page: usize,
}

impl View {
    /// Builds a view from URL query fields, ignoring invalid ones.
    pub fn from_query<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Self {
        let number = |name| field(name)?.parse().ok().filter(|number: &f64| number.is_finite());
        let over = XAxis::ALL.into_iter().find(|(_, word)| field("over") == Some(word));
        let page = field("page").and_then(|page| page.parse().ok()).unwrap_or(0);
        Self { page, x_axis: over.unwrap_or_default().0, from: number("from"), to: number("to") }
    }

    pub(super) fn contains(&self, x: f64) -> bool {
        self.from.is_none_or(|from| from <= x) && self.to.is_none_or(|to| x <= to)
    }

    /// Returns the rows on the selected page, and the HTML links to all pages.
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

    /// Renders the form that controls the view. It contains no live data, so updates never interrupt the
    /// user's input.
    pub(super) fn form(&self, has_rounds: bool) -> String {
        let axes = XAxis::ALL.into_iter().filter(|(axis, _)| has_rounds || *axis != XAxis::Round);
        let choices = axes.map(|(over, word)| match over == self.x_axis {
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
            Vec::from_iter(choices).join(" "),
            fields.concat()
        )
    }
}
