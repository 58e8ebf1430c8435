//! Writes a report in every format.

use std::io::IsTerminal;
use std::path::Path;

use windlass_process::warning_names::is_ignored;
use windlass_process::{Outcome, print, shell};
use windlass_report::Comparison;
use windlass_runs::run_dir;

/// The width of the tables when standard output is not a terminal.
const WIDTH: usize = 100;
/// The file that every finished comparison has.
pub(crate) const REPORT_FILE: &str = "report.json";
const FIGURES: &str = "figures";

/// Writes the report's files into `out`, and prints it. Only the files have the warnings that are silenced.
pub(crate) fn write(comparison: &Comparison, out: &Path) -> Outcome<()> {
    let mut files = vec![
        ("report.html", windlass_report::html(comparison)),
        (REPORT_FILE, windlass_report::json(comparison)),
        ("report.csv", windlass_report::csv(comparison)),
        ("curves.csv", windlass_report::curves_csv(comparison)),
        ("clients.csv", windlass_report::clients_csv(comparison)),
    ];
    let optional = [
        ("table.tex", windlass_report::latex(comparison)),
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
    write_figures(comparison, &out.join(FIGURES))?;
    let size = std::io::stdout().is_terminal().then(crossterm::terminal::size).and_then(Result::ok);
    let width = size.map_or(WIDTH, |(columns, _)| usize::from(columns).max(60));
    let mut shown = comparison.clone();
    shown.warnings.retain(|warning| !is_ignored(warning));
    print(&windlass_process::sanitize_for_terminal(&windlass_report::terminal(&shown, width)))?;
    print(&format!(
        "\nReport: {} (the same directory has CSV, JSON, LaTeX and SVG files)\n",
        shell::path(&out.join(files[0].0))
    ))
}

/// Replaces the figures of an earlier report, which may have had others. Any other file stays.
fn write_figures(comparison: &Comparison, directory: &Path) -> Outcome<()> {
    for path in std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let is_svg = path.extension().is_some_and(|extension| extension == "svg");
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if is_svg && std::fs::read_to_string(&path).is_ok_and(|text| windlass_report::is_figure(&name, &text))
        {
            let _ = std::fs::remove_file(&path);
        }
    }
    run_dir::create(directory)?;
    windlass_report::svg_figures(comparison)
        .iter()
        .try_for_each(|(name, text)| run_dir::write_whole(directory, name, text))
}
