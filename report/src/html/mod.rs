//! Renders a comparison as a self-contained HTML page.
//!
//! The page starts with the verdict, the main figure and the warnings, followed by the main table, the causes,
//! the details and the setup. Styles are embedded, and each `Figure` is inline SVG in a wide and a narrow
//! version.

pub(crate) mod axis;
mod bars;
mod breakdown;
pub(crate) mod canvas;
mod clients;
mod curves;
mod escape;
pub(crate) mod heatmap;
pub(crate) mod legend;
pub(crate) mod plot;
mod standalone;
mod sweeps;
mod tuning;

use windlass_common::metric::{LOG_LOSS, LOSS, Metric};

use crate::data::{Comparison, Sweep};
use crate::narrative::{conditions, findings, setup_facts};
use crate::overview::overview;
use crate::series::{Series, series};
use crate::sweep::split_by_sweep_value;
use crate::table::{Align, Table};
use crate::tables::tables;
use crate::verdict::verdict;
use canvas::Figure;
use curves::CostAxis;
pub(crate) use escape::{escape, px};
pub use standalone::is_figure;

/// Columns with at least this drop priority are omitted in print, where a table cannot scroll.
const PRINT_DROP_PRIORITY_MIN: u8 = 4;

/// The CSS that is embedded in reports and dashboard pages.
pub(crate) const STYLE: &str = concat!(include_str!("style.css"), include_str!("figure.css"));
/// The part of it that styles drawings.
const FIGURE_STYLE: &str = include_str!("figure.css");

/// Generates the repetitive CSS rules for the twelve series colors and the twelve heatmap shades.
pub(crate) fn generated_css() -> String {
    let colors = (0..12).map(|i| format!(".c{i} {{ --c: var(--c{i}); }}\n"));
    String::from_iter(colors) + &shade_css()
}

fn shade_css() -> String {
    (0..=12)
        .map(|i| format!(".h{i} {{ fill: var(--heat); fill-opacity: {:.2}; }}\n", shade_opacity(i)))
        .collect()
}

/// Returns the opacity of a heatmap shade. The first shade is stronger than one twelfth, so that small counts
/// stay visible.
fn shade_opacity(step: u32) -> f64 {
    if step == 0 { 0.0 } else { 0.1 + 0.9 * f64::from(step) / 12.0 }
}

/// Renders the findings, tables and figures as one HTML page, which works offline and can be printed.
pub fn html(comparison: &Comparison) -> String {
    let all = series(comparison);
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" \
         content=\"width=device-width, initial-scale=1\">\n<title>{0}</title>\n<style>\n{STYLE}{1}</style>\n\
         </head>\n<body>\n<h1>{0}</h1>\n",
        escape(&comparison.title),
        generated_css()
    );
    let figures = figures(comparison, &all);
    let figures = figures.iter().zip(files(comparison, &figures)).zip(1..);
    let mut figures = figures.map(|((figure, file), number)| figure.html(Some(number), Some(&file)));
    page.push_str(&summary(comparison, &figures.next().unwrap_or_default()));
    let tables = Vec::from_iter(overview(comparison).into_iter().chain(tables(comparison)));
    let mut tables = tables.iter().zip(1..).map(|(table, number)| table_html(table, number, &all));
    page.push_str("<h2>Results</h2>\n");
    page.extend(tables.next());
    page.push_str(&list(&findings(comparison)));
    page.push_str(&format!("<div class=\"figures\">\n{}</div>\n", String::from_iter(figures)));
    page.push_str("<h2>Details</h2>\n");
    page.extend(tables);
    page.push_str("<h2>Setup and method</h2>\n<dl>\n");
    for (name, value) in setup_facts(comparison) {
        page.push_str(&format!("<dt>{}</dt><dd>{}</dd>\n", escape(name), escape(&value)));
    }
    page.push_str(&format!("</dl>\n<pre>{}</pre>\n", escape(&comparison.command)));
    page.push_str(
        "<footer>Byte units are decimal (1 MB is one million bytes). Traffic is UDP payload, including QUIC and \
         Windlass overhead. Payload counts only gradients, updates and parameters. An example counts each time that \
         its gradient is computed, even if that work is discarded.</footer>\n</body>\n</html>\n",
    );
    page
}

/// Returns the name and the contents of an SVG file for each figure of the page.
pub fn svg_figures(comparison: &Comparison) -> Vec<(String, String)> {
    files(comparison, &figures(comparison, &series(comparison)))
}

fn files(comparison: &Comparison, figures: &[Figure]) -> Vec<(String, String)> {
    let mut files = Vec::<(String, String)>::new();
    for (number, figure) in (1..).zip(figures) {
        let stem = standalone::file_stem(&figure.title);
        let is_taken = files.iter().any(|(name, _)| name.strip_suffix(".svg") == Some(&stem));
        let name = if is_taken { format!("{stem}_{number}.svg") } else { format!("{stem}.svg") };
        let contents = standalone::svg(&name, figure, &comparison.version);
        files.push((name, contents));
    }
    files
}

/// Renders the top of the page: the verdict, the main figure and the warnings.
fn summary(comparison: &Comparison, figure: &str) -> String {
    let warning = |text: &String| {
        format!("<p class=\"alert\" role=\"note\"><b>Warning:</b> {}</p>\n", escape_with_code_spans(text))
    };
    let paragraph = |class: &str, text: &String| format!("<p{class}>{}</p>\n", escape_with_code_spans(text));
    let mut text = String::from_iter(verdict(comparison).iter().map(|text| paragraph("", text)));
    text.extend(comparison.next_step.iter().map(|flags| paragraph("", &format!("Try next: `{flags}`"))));
    text.extend(conditions(comparison).iter().map(|text| paragraph(" class=\"note\"", text)));
    let emphasis =
        if comparison.sweep.as_ref().is_none_or(Sweep::varies_workers) { " with-lead" } else { "" };
    format!(
        "<section class=\"summary\">\n<div class=\"verdict{emphasis}\">\n{text}</div>\n{figure}<div class=\"alerts\">\n{}</div>\n</section>\n",
        comparison.warnings.iter().map(warning).collect::<String>()
    )
}

/// Escapes a message, and formats text between backticks as code.
fn escape_with_code_spans(message: &str) -> String {
    let count = message.matches('`').count();
    let mark = |(index, part): (usize, &str)| match index % 2 == 1 && index < count {
        true => format!("<code>{}</code>", escape(part)),
        false => escape(part),
    };
    message.split('`').enumerate().map(mark).collect()
}

fn list(sentences: &[String]) -> String {
    let items: String = sentences.iter().map(|sentence| format!("<li>{}</li>\n", escape(sentence))).collect();
    format!("<ul class=\"findings\">\n{items}</ul>\n")
}

/// All figures, with the main one first.
fn figures(comparison: &Comparison, all: &[Series]) -> Vec<Figure> {
    let mut figures = draw_figures(comparison, all);
    if comparison.estimate.is_some() {
        figures.iter_mut().for_each(|figure| figure.add_footnote("Estimate from a simulated cluster"));
    }
    figures
}

fn draw_figures(comparison: &Comparison, all: &[Series]) -> Vec<Figure> {
    if let Some(sweep) = &comparison.sweep {
        let mut figures = sweeps::figures(comparison, sweep, all);
        figures.splice(figures.len().min(1)..figures.len().min(1), breakdown::figure(comparison, all));
        for (value, mut part) in split_by_sweep_value(comparison) {
            if part.modes.iter().all(|mode| mode.is_baseline) {
                continue;
            }
            if sweep.varies_workers() {
                part.modes.extend(comparison.modes.iter().filter(|mode| mode.is_baseline).cloned());
            }
            let rows = in_colors_of(series(&part), all);
            let of_value =
                [curves::learning_curve_figure(&part, &rows, CostAxis::Time), tuning::figure(&rows)];
            let title =
                |figure: &Figure| format!("{} at {}={}", figure.title, sweep.flag, value.unwrap_or_default());
            figures.extend(of_value.into_iter().flatten().map(|it| Figure { title: title(&it), ..it }));
        }
        return figures;
    }
    let curve = |cost_axis| curves::learning_curve_figure(comparison, all, cost_axis);
    let loss_curve = || {
        let metric = Metric::standard(LOSS);
        let by_loss = Comparison { metric, target: None, baselines: Vec::new(), ..comparison.clone() };
        curves::learning_curve_figure(&by_loss, all, CostAxis::Time)
    };
    let is_by_loss = [LOSS, LOG_LOSS].contains(&comparison.shown_metric().name.as_str());
    let is_skewed = all.iter().any(|row| row.mode.is_skewed);
    let figures = [
        (!comparison.sites.is_empty()).then(|| curve(CostAxis::Rounds)).flatten(),
        curve(CostAxis::Time),
        breakdown::figure(comparison, all),
        curve(CostAxis::GradientEvaluations),
        curve(CostAxis::WireBytes),
        tuning::figure(all),
        (!is_by_loss).then(loss_curve).flatten(),
        bars::idle_figure(all),
        bars::staleness_figure(all),
        clients::accuracy_figure(all),
        clients::contributions_figure(all),
        is_skewed
            .then(|| heatmap::partition_figure(&comparison.class_counts, &comparison.partition))
            .flatten(),
    ];
    figures.into_iter().flatten().collect()
}

/// Gives the rows of one sweep value the styles that their modes have in the figures of the whole sweep.
fn in_colors_of<'a>(mut rows: Vec<Series<'a>>, all: &[Series]) -> Vec<Series<'a>> {
    for row in &mut rows {
        if let Some(first) = all.iter().find(|other| other.full_name == row.full_name) {
            (row.index, row.color_index) = (first.index, first.color_index);
        }
    }
    rows
}

fn table_html(table: &Table, number: usize, all: &[Series]) -> String {
    let is_omitted = |column: usize| table.columns[column].drop_priority >= PRINT_DROP_PRIORITY_MIN;
    let classes = |column: usize, is_head: bool| {
        let is_wordy = !is_head && column > 0 && has_long_text(table, column);
        let all = [
            ("right", table.columns[column].align == Align::Right),
            ("words", table.columns[column].align == Align::Left && is_wordy),
            ("screen-only", is_omitted(column)),
        ];
        let names: Vec<&str> =
            all.into_iter().filter(|(_, applies)| *applies).map(|(name, _)| name).collect();
        if names.is_empty() { String::new() } else { format!(" class=\"{}\"", names.join(" ")) }
    };
    let heads =
        table.columns.iter().enumerate().map(|(i, column)| {
            format!("<th scope=\"col\"{}>{}</th>", classes(i, true), escape(&column.heading))
        });
    let mut html = format!(
        "<section class=\"table\">\n<h3>Table {number}. {}</h3>\n<div class=\"scroll\" tabindex=\"0\">\n\
         <table>\n<thead><tr>{}</tr></thead>\n<tbody>\n",
        escape(table.title),
        heads.collect::<String>()
    );
    for row in &table.rows {
        let badge = row.series.and_then(|at| all.get(at)).map_or(String::new(), legend::badge);
        html.push_str("<tr>");
        for (i, cell) in row.cells.iter().enumerate() {
            let attributes =
                format!("{} data-label=\"{}\"", classes(i, false), escape(&table.columns[i].heading));
            html.push_str(&match i {
                0 => format!("<th scope=\"row\">{badge}{}</th>", escape(cell)),
                _ if cell.is_empty() => format!("<td{attributes}></td>"),
                _ if table.columns[i].align == Align::Right => {
                    let parts =
                        escape(cell).replace(" ± ", "</span> <span>± ").replace(" (", "</span> <span>(");
                    format!("<td{attributes}><span>{parts}</span></td>")
                }
                _ => format!("<td{attributes}>{}</td>", escape(cell)),
            });
        }
        html.push_str("</tr>\n");
    }
    html.push_str("</tbody>\n</table>\n</div>\n");
    if !table.notes.is_empty() {
        html.push_str(&format!("<p class=\"note\">{}</p>\n", escape(&table.notes.join(" "))));
    }
    let omitted: Vec<&str> = (0..table.columns.len())
        .filter(|i| is_omitted(*i))
        .map(|i| table.columns[i].heading.as_str())
        .collect();
    if !omitted.is_empty() {
        let words = escape(&omitted.join(", "));
        html.push_str(&format!("<p class=\"note print-only\">Omitted in print: {words}.</p>\n"));
    }
    html + "</section>\n"
}

/// Returns whether a column contains long text, which is allowed to wrap.
fn has_long_text(table: &Table, column: usize) -> bool {
    table.rows.iter().any(|row| row.cells[column].chars().count() > 24)
}

#[cfg(test)]
mod tests;
