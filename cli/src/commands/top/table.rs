//! Defines the colored lines and tables of the screen.

use windlass_report::layout::{Column, Grid};

/// The severity of a line, which determines its color.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Severity {
    #[default]
    Normal,
    /// Something needs attention.
    Warning,
    /// A process or the run has failed.
    Error,
}

/// A line of output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) text: String,
    pub(super) severity: Severity,
}

impl Line {
    pub(super) fn plain(text: impl Into<String>) -> Self {
        Self { text: text.into(), severity: Severity::Normal }
    }
}

/// Formats the header and one row per severity, without the columns that are empty.
pub(super) fn table(
    mut columns: Vec<(Column, Vec<String>)>,
    severities: &[Severity],
    width: usize,
) -> Vec<Line> {
    columns.retain(|(_, cells)| cells.iter().any(|cell| !cell.is_empty()));
    let rows = Grid::new(columns, width).rows().into_iter();
    rows.zip([Severity::Normal].iter().chain(severities))
        .map(|(text, &severity)| Line { text, severity })
        .collect()
}
