//! Writes a report for a terminal.

use crate::data::Comparison;
use crate::format::{join_list, pluralize};
use crate::layout::wrap;
use crate::narrative::conditions;
use crate::overview::{overview, sweep_overview};
use crate::verdict::verdict;

/// The lines that a report of up to [`ROWS_MAX`] rows may take. It leaves two of 30 for the path of the full report.
const LINES_MAX: usize = 28;
const ROWS_MAX: usize = 4;

/// Renders the verdict, the main table and the warnings as text, with lines of at most `width` characters.
///
/// Below about 60 columns, the table may overflow even with wrapped cells.
pub fn terminal(comparison: &Comparison, width: usize) -> String {
    let paragraph = |text: &String| hanging_indent("", text, width);
    let mut text = String::from_iter(verdict(comparison).iter().map(paragraph));
    // Flags are not wrapped, so that they can be copied.
    text.extend(comparison.next_step.iter().map(|flags| format!("Try next: {flags}\n")));
    let (table, mut notes) = match &comparison.sweep {
        Some(sweep) => {
            let table = sweep_overview(comparison, sweep);
            let notes = Vec::from_iter(table.iter().flat_map(|table| table.notes.clone()));
            (table, notes)
        }
        None => (overview(comparison), Vec::new()),
    };
    text.extend(table.iter().map(|table| format!("\n{}", table.render_text(width))));
    notes.extend(conditions(comparison));
    text.extend((!notes.is_empty()).then(|| paragraph(&notes.join(" "))));
    if !comparison.warnings.is_empty() {
        let further_rows =
            if comparison.sweep.is_some() { 0 } else { comparison.modes.len().saturating_sub(ROWS_MAX) };
        text += "\n";
        text += &warnings(
            &comparison.warnings,
            width,
            (LINES_MAX + further_rows).saturating_sub(text.lines().count()),
        );
    }
    text
}

/// As many warnings as fit in `lines_max`, and at least one, followed by the names of the others.
fn warnings(all: &[String], width: usize, lines_max: usize) -> String {
    let with_first = |count: usize| {
        let (shown, others) = all.split_at(count);
        let names = Vec::from_iter(others.iter().filter_map(|it| it.rfind('[').map(|start| &it[start..])));
        let rest = (!others.is_empty()).then(|| {
            format!(
                "The report has {}: {}",
                pluralize(others.len() as u64, "more warning"),
                join_list(&names)
            )
        });
        String::from_iter(
            shown.iter().chain(&rest).map(|warning| hanging_indent("warning: ", warning, width)),
        )
    };
    let mut texts = (1..=all.len()).rev().map(with_first);
    texts.find(|text| text.lines().count() <= lines_max).unwrap_or_else(|| with_first(1))
}

/// Wraps `text` after `label`, indenting continuation lines by the width of the label.
fn hanging_indent(label: &str, text: &str, width: usize) -> String {
    let indent = label.chars().count();
    let lines = wrap(text, width.saturating_sub(indent), "");
    format!("{label}{}\n", lines.join(&format!("\n{}", " ".repeat(indent))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    #[test]
    fn lines_fit_and_every_mode_is_there() {
        for modes in 1..=12 {
            let mut comparison = sample::comparison(modes, 3);
            comparison.command = "windlass compare".into();
            for width in [80, 100, 160] {
                let text = terminal(&comparison, width);
                let longest = text.lines().map(|line| line.chars().count()).max().unwrap();
                assert!(longest <= width, "{longest} > {width} with {modes} modes:\n{text}");
                assert!(comparison.modes.iter().all(|mode| text.contains(&mode.name)));
                assert!(!text.contains("NaN") && !text.contains("inf "), "{text}");
            }
        }
    }

    #[test]
    fn warnings_that_do_not_fit_on_the_screen_are_named() {
        let mut comparison = sample::comparison(4, 3);
        comparison.warnings = (0..9).map(|n| format!("{}[name-{n}]", "word ".repeat(30))).collect();
        let text = terminal(&comparison, 100);
        assert!(text.lines().count() <= LINES_MAX && text.contains("more warnings: "), "{text}");
        assert!((0..9).all(|n| text.contains(&format!("[name-{n}]"))), "{text}");
    }
}
