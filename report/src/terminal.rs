//! Writes a report for a terminal.

use crate::conclusion::conclusion;
use crate::data::Comparison;
use crate::layout::wrap;
use crate::narrative::{findings, setup_facts};
use crate::tables::{overview, tables};

/// Renders a comparison as text, with lines of at most `width` characters.
///
/// The details come first, so that the conclusion stays on the screen. Below about 60 columns, tables may
/// overflow even with wrapped cells.
pub fn terminal(comparison: &Comparison, width: usize) -> String {
    let mut parts = Vec::from_iter(tables(comparison).iter().map(|table| table.render_text(width)));
    parts.push(findings(comparison).iter().map(|finding| hanging_indent("- ", finding, width)).collect());
    let facts = setup_facts(comparison);
    let longest = facts.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    parts.push(
        facts
            .iter()
            .map(|(name, value)| hanging_indent(&format!("{name:longest$}  "), value, width))
            .collect(),
    );
    parts.push(format!("Command:  {}\n", comparison.command));
    parts.push(wrap(&comparison.title, width, "").join("\n") + "\n");
    parts.extend(overview(comparison).map(|table| table.render_text(width)));
    parts.push(conclusion(comparison).iter().map(|sentence| hanging_indent("- ", sentence, width)).collect());
    if !comparison.warnings.is_empty() {
        parts.push(
            comparison.warnings.iter().map(|warning| hanging_indent("warning: ", warning, width)).collect(),
        );
    }
    parts.join("\n")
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
}
