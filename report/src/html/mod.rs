//! Renders a comparison as a self-contained HTML page.
//!
//! The page starts with the conclusion, the main figure and the warnings, followed by the tables, the other
//! figures and the setup. Styles are embedded, and each `Figure` is inline SVG in a wide and a narrow
//! version.

pub(crate) mod axis;
mod bars;
pub(crate) mod canvas;
mod clients;
mod curves;
mod escape;
pub(crate) mod heatmap;
pub(crate) mod legend;
pub(crate) mod plot;
mod standalone;
mod sweeps;

use windlass_common::metric::{LOG_LOSS, LOSS, Metric};

use crate::conclusion::conclusion;
use crate::data::Comparison;
use crate::narrative::{findings, setup_facts};
use crate::series::{Series, series};
use crate::sweep::split_by_sweep_value;
use crate::table::{Align, Table};
use crate::tables::tables;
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
    page.push_str(&summary(comparison, figures.first()));
    page.push_str("<h2>Results</h2>\n");
    for (i, table) in tables(comparison).iter().enumerate() {
        page.push_str(&table_html(table, i + 1, &all));
    }
    page.push_str(&list(&findings(comparison)));
    if figures.len() > 1 {
        page.push_str("<h2>More figures</h2>\n<div class=\"figures\">\n");
        for (i, figure) in figures.iter().enumerate().skip(1) {
            page.push_str(&figure.html(Some(i + 1)));
        }
        page.push_str("</div>\n");
    }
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
    let mut files = Vec::<(String, String)>::new();
    for (number, figure) in (1..).zip(figures(comparison, &series(comparison))) {
        let stem = standalone::file_stem(&figure.title);
        let is_taken = files.iter().any(|(name, _)| name.strip_suffix(".svg") == Some(&stem));
        let name = if is_taken { format!("{stem}_{number}.svg") } else { format!("{stem}.svg") };
        let contents = standalone::svg(&name, &figure, &comparison.version);
        files.push((name, contents));
    }
    files
}

/// Renders the top of the page: the conclusion, the main figure and the warnings.
fn summary(comparison: &Comparison, figure: Option<&Figure>) -> String {
    let warning = |text: &String| {
        format!("<p class=\"alert\" role=\"note\"><b>Warning:</b> {}</p>\n", escape_with_code_spans(text))
    };
    format!(
        "<section class=\"summary\">\n{}{}<div class=\"alerts\">\n{}</div>\n</section>\n",
        list(&conclusion(comparison)),
        figure.map(|figure| figure.html(Some(1))).unwrap_or_default(),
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
    let by_loss =
        (![LOSS, LOG_LOSS].contains(&comparison.shown_metric().name.as_str())).then(|| Comparison {
            metric: Metric::standard(LOSS),
            target: None,
            baselines: Vec::new(),
            ..comparison.clone()
        });
    if let Some(sweep) = &comparison.sweep {
        let parts = [comparison].into_iter().chain(&by_loss).flat_map(split_by_sweep_value);
        let curves = parts.filter_map(|(value, part)| {
            let figure = curves::learning_curve_figure(&part, &series(&part), CostAxis::Time)?;
            Some(Figure { title: format!("{} at {}={}", figure.title, sweep.flag, value?), ..figure })
        });
        return sweeps::figures(comparison, sweep, all).into_iter().chain(curves).collect();
    }
    let curve = |cost_axis| curves::learning_curve_figure(comparison, all, cost_axis);
    let loss_curve = |cost_axis| curves::learning_curve_figure(by_loss.as_ref()?, all, cost_axis);
    let figures = [
        (!comparison.sites.is_empty()).then(|| curve(CostAxis::Rounds)).flatten(),
        curve(CostAxis::Time),
        curve(CostAxis::WireBytes),
        curve(CostAxis::GradientEvaluations),
        loss_curve(CostAxis::Time),
        loss_curve(CostAxis::GradientEvaluations),
        bars::idle_figure(all),
        bars::staleness_figure(all),
        clients::accuracy_figure(all),
        clients::contributions_figure(all),
        heatmap::partition_figure(&comparison.class_counts, &comparison.partition),
    ];
    figures.into_iter().flatten().collect()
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
            html.push_str(&match i {
                0 => format!("<th scope=\"row\">{badge}{}</th>", escape(cell)),
                _ if table.columns[i].align == Align::Right => {
                    format!(
                        "<td{}><span>{}</span></td>",
                        classes(i, false),
                        escape(cell).replace(" ± ", "</span> <span>± ")
                    )
                }
                _ => format!("<td{}>{}</td>", classes(i, false), escape(cell)),
            });
        }
        html.push_str("</tr>\n");
    }
    html.push_str("</tbody>\n</table>\n</div>\n");
    for note in &table.notes {
        html.push_str(&format!("<p class=\"note\">{}</p>\n", escape(note)));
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
