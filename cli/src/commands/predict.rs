//! Says which class the model of a run gives to each row of a table.

use std::fmt::Write as _;

use windlass_common::exit::Exit;
use windlass_worker::data::{self, Gathered};
use windlass_worker::models::by_name;

use crate::args::PredictFlags;
use crate::commands::eval;
use crate::error::{Failure, OrExit, Outcome};

/// Rows that are computed and written at once.
const ROWS: u32 = 1000;

/// Writes the class and its probability for each row.
///
/// # Errors
/// If the directory holds no finished run, or the file lacks columns of its data.
pub(crate) fn run(flags: &PredictFlags) -> Outcome<()> {
    let (plan, values) = eval::result(&flags.run)?;
    let classes = &plan.data.schema.classes;
    if plan.data.schema.features.is_empty() {
        let sentence =
            format!("the run in {} was not trained on CSV files with named columns", flags.run.display());
        return Err(Failure::new(Exit::Input, sentence));
    }
    let mut model = by_name(&plan.model.name).or_exit(Exit::Input)?;
    let rows = data::unlabelled(&plan, &flags.data).or_exit(Exit::Input)?;
    let (mut gathered, mut probabilities) = (Gathered::default(), Vec::new());
    crate::ui::print("class,probability\n")?;
    let count = u32::try_from(rows.len()).expect("rows are numbered with 32 bits");
    for start in (0..count).step_by(ROWS as usize) {
        rows.gather(&(start..count.min(start + ROWS)).collect::<Vec<_>>(), &mut gathered);
        probabilities.clear();
        model.probabilities(&values, gathered.batch(), &mut probabilities);
        let mut text = String::new();
        for row in probabilities.chunks_exact(classes.len()) {
            // Of equal ones the first, as for the accuracy.
            let best = (0..row.len()).rev().max_by(|&a, &b| row[a].total_cmp(&row[b])).unwrap_or(0);
            let _ = writeln!(text, "{},{:.4}", cell(&classes[best]), row[best]);
        }
        crate::ui::print(&text)?;
    }
    Ok(())
}

/// A name as a cell of a CSV file. A spreadsheet would compute what begins like a formula. An apostrophe keeps
/// it a name; numbers are what they are.
fn cell(name: &str) -> String {
    let is_formula = name.starts_with(['=', '+', '-', '@', '\t']) && name.parse::<f64>().is_err();
    let name = if is_formula { format!("'{name}") } else { name.to_owned() };
    match name.contains([',', '"', ';', '\t', '\n']) {
        true => format!("\"{}\"", name.replace('"', "\"\"")),
        false => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_no_formula() {
        assert_eq!(cell("=HYPERLINK(\"x\")"), "\"'=HYPERLINK(\"\"x\"\")\"");
        assert_eq!(["+a", "-a", "@a", "\ta"].map(cell), ["'+a", "'-a", "'@a", "\"'\ta\""]);
        assert_eq!(["-1", "+2.5", "-1e3", "a-b", "été"].map(cell), ["-1", "+2.5", "-1e3", "a-b", "été"]);
        assert_eq!(cell("a\nb"), "\"a\nb\"");
        assert_eq!(cell("a,b"), "\"a,b\"");
    }
}
