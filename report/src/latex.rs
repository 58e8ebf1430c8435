//! Writes the main table for a paper.

use crate::data::Comparison;
use crate::narrative::conditions;
use crate::overview::overview;
use crate::table::Align;

/// Returns the main table as a LaTeX `table*` that needs the packages `booktabs` and `graphicx`, or `None` without rows.
pub fn latex(comparison: &Comparison) -> Option<String> {
    let table = overview(comparison)?;
    let line = |cells: Vec<&String>| {
        Vec::from_iter(cells.into_iter().map(|cell| escape(cell))).join(" & ") + " \\\\\n"
    };
    let aligns =
        String::from_iter(table.columns.iter().map(|it| if it.align == Align::Left { 'l' } else { 'r' }));
    let caption = [vec![format!("{}.", comparison.title)], table.notes, conditions(comparison)].concat();
    Some(format!(
        "% Requires \\usepackage{{booktabs,graphicx}}\n\\begin{{table*}}\n\\centering\n\\caption{{{}}}\n\
         \\resizebox{{\\linewidth}}{{!}}{{%\n\\begin{{tabular}}{{{aligns}}}\n\\toprule\n{}\\midrule\n{}\\bottomrule\n\
         \\end{{tabular}}}}\n\\end{{table*}}\n",
        escape(&caption.join(" ")),
        line(table.columns.iter().map(|column| &column.heading).collect()),
        String::from_iter(table.rows.iter().map(|row| line(row.cells.iter().collect())))
    ))
}

fn escape(text: &str) -> String {
    let escaped = |character: char| {
        String::from(match character {
            '%' | '&' | '#' | '_' | '$' | '{' | '}' => return format!("\\{character}"),
            // After a line break, LaTeX would take these for its arguments. Two dashes would become one.
            '[' | '*' | '-' => return format!("{{{character}}}"),
            '\\' => "\\textbackslash{}",
            '~' => "\\textasciitilde{}",
            '^' => "\\textasciicircum{}",
            '<' | '>' | '|' => return format!("${character}$"),
            '±' => "$\\pm$",
            '≤' => "$\\leq$",
            '−' => "$-$",
            '–' => "--",
            'µ' => "$\\mu$",
            'ε' => "$\\varepsilon$",
            'δ' => "$\\delta$",
            '∞' => "$\\infty$",
            '`' => "",
            other if other.is_control() => " ",
            other => return other.into(),
        })
    };
    text.chars().map(escaped).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    #[test]
    fn every_row_has_the_same_columns_and_text_stays_text() {
        let mut comparison = sample::comparison(3, 3);
        comparison.modes[0].name = r"[a_b] & \input{c}".into();
        let text = latex(&comparison).unwrap();
        let columns =
            Vec::from_iter(text.lines().filter(|it| it.ends_with(r"\\")).map(|it| it.split(" & ").count()));
        assert_eq!(columns, [9; 4], "{text}");
        assert!(text.contains(r"{[}a\_b] \& \textbackslash{}input\{c\} & "), "{text}");
        assert!(text.is_ascii() && text.contains(r"time to 97\%") && text.contains(r" $\pm$ "), "{text}");
    }
}
