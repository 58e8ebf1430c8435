//! Writes a report in every format.

use std::io::IsTerminal;
use std::path::Path;

use windlass_report::Comparison;

use crate::error::Outcome;
use crate::run_dir;
use crate::ui::{print, shell};

/// The width of the tables when standard output is not a terminal.
const WIDTH: usize = 100;

/// Writes the report's files into `out`, and prints it.
pub(crate) fn write(comparison: &Comparison, out: &Path) -> Outcome<()> {
    let mut files = vec![
        ("report.html", windlass_report::html(comparison)),
        ("report.json", windlass_report::json(comparison)),
        ("report.csv", windlass_report::csv(comparison)),
        ("curves.csv", windlass_report::curves_csv(comparison)),
        ("clients.csv", windlass_report::clients_csv(comparison)),
    ];
    let optional = [
        ("sweep.csv", windlass_report::sweep_csv(comparison)),
        ("sites.csv", windlass_report::sites_csv(comparison)),
    ];
    for (name, text) in optional {
        match text {
            Some(text) => files.push((name, text)),
            // One from an earlier report would contradict the other files.
            None => _ = std::fs::remove_file(out.join(name)),
        }
    }
    run_dir::create(out)?;
    for (name, text) in &files {
        run_dir::write_whole(out, name, text)?;
    }
    let size = std::io::stdout().is_terminal().then(crossterm::terminal::size).and_then(Result::ok);
    let width = size.map_or(WIDTH, |(columns, _)| usize::from(columns).max(60));
    print(&windlass_process::sanitize_for_terminal(&windlass_report::terminal(comparison, width)))?;
    print(&format!(
        "\nReport: {} (the same directory has CSV and JSON files)\n",
        shell::path(&out.join(files[0].0))
    ))
}
