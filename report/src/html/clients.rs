//! Draws the update outcomes and the accuracy of each client in federated modes.

use super::axis::{Axis, Scale, extent};
use super::canvas::{Canvas, Drawing, Figure, TextAnchor, line, rectangle_path, text};
use super::legend::{marker, marker_entry, series_color, swatch_entry};
use super::plot::{Plot, YAxis};
use crate::data::ClientContribution;
use crate::format::{compact_number, count_tick, ellipsize};
use crate::series::Series;

/// A function that reads an update count from a client's totals.
type CountGetter = fn(&ClientContribution) -> u64;

/// Draws the outcomes of each client's updates, in the federated rows that have lost any.
pub(crate) fn contributions_figure(all: &[Series]) -> Option<Figure> {
    let strips: Vec<(&Series, Vec<ClientContribution>)> = all
        .iter()
        .filter(|row| row.is_federated() && row.has_lost_updates())
        .map(|row| (row, row.client_totals()))
        .collect();
    let first = series_color(strips.first()?.0);
    let swatch =
        |class: &str| format!("<g class=\"{first}\"><path class=\"{class}\" d=\"M1 1h12v12h-12z\"/></g>");
    let legend = [("fill", "aggregated"), ("faint", "late"), ("gone", "dropped")]
        .map(|(class, words)| swatch_entry(&swatch(class), 14, words))
        .into();
    let caption = "Each column is one client and shows the outcome of its requested updates, summed over all runs. \
                   Clients are in the same order for every mode. A column with little solid color is a client whose \
                   data barely contributed to the model.";
    let draw = |canvas: &Canvas| draw_strips(canvas, &strips);
    Some(Figure::new("Update outcomes per client", legend, caption.to_owned(), draw))
}

fn draw_strips(canvas: &Canvas, strips: &[(&Series, Vec<ClientContribution>)]) -> Drawing {
    let (left, right) = (canvas.wide_or_narrow(46.0, 38.0), canvas.width - 16.0);
    let (above, height, gap) = (22.0, canvas.wide_or_narrow(76.0, 64.0), 14.0);
    let client_totals = || strips.iter().flat_map(|(_, client_totals)| client_totals);
    let last = client_totals().map(|totals| totals.client).max().unwrap_or(0);
    let updates_max = client_totals()
        .map(|totals| totals.asked.max(totals.aggregated + totals.late + totals.dropped))
        .max()
        .unwrap_or(0);
    let x = Axis::new(Scale::Linear, 0.0, last as f64 + 1.0, left, right);
    let column = x.position_px(1.0) - x.position_px(0.0);
    let bottom = strips.len() as f64 * (above + height + gap);
    let mut body = String::new();
    for (i, (row, client_totals)) in strips.iter().enumerate() {
        let top = i as f64 * (above + height + gap) + above;
        let y = Axis::new(Scale::Linear, 0.0, updates_max.max(1) as f64, top + height, top);
        body.push_str(&text(left, top - 7.0, TextAnchor::Start, "", &ellipsize(&row.label, 40)));
        for tick in y.ticks(2) {
            let at = y.position_px(tick);
            body.push_str(&line("grid", (left, at), (right, at)));
            body.push_str(&text(left - 6.0, at + 4.0, TextAnchor::End, "", &count_tick(tick)));
        }
        body.push_str(&format!("<g class=\"{}\">\n", series_color(row)));
        let parts: [(&str, CountGetter, CountGetter); 3] = [
            ("fill", |_| 0, |totals| totals.aggregated),
            ("faint", |totals| totals.aggregated, |totals| totals.late),
            ("gone", |totals| totals.aggregated + totals.late, |totals| totals.dropped),
        ];
        // Omit the gap between columns if it would take more than a quarter of their width.
        let wide = if column >= 4.0 { column - 1.0 } else { column };
        for (class, below, count) in parts {
            let cells: String = client_totals
                .iter()
                .map(|totals| {
                    let (from, to) = (below(totals) as f64, (below(totals) + count(totals)) as f64);
                    rectangle_path(
                        x.position_px(totals.client as f64),
                        y.position_px(to),
                        wide,
                        y.position_px(from) - y.position_px(to),
                    )
                })
                .collect();
            if !cells.is_empty() {
                body.push_str(&format!("<path class=\"{class}\" d=\"{cells}\"/>\n"));
            }
        }
        body.push_str("</g>\n");
        body.push_str(&line("axis", (left, top + height), (right, top + height)));
    }
    body.push_str(&client_axis(&x, last, canvas, bottom - gap));
    Drawing { height: bottom - gap + 46.0, body }
}

/// Draws an axis with client indices centered under their columns.
pub(crate) fn client_axis(x: &Axis, last: u64, canvas: &Canvas, bottom: f64) -> String {
    let mut body = String::new();
    let ticks =
        Axis::new(Scale::Linear, 0.0, last.max(1) as f64, 0.0, 1.0).ticks(canvas.wide_or_narrow(10, 5));
    for tick in ticks.into_iter().filter(|tick| tick.fract() == 0.0 && *tick <= last as f64) {
        let at = x.position_px(tick + 0.5);
        body.push_str(&line("axis", (at, bottom), (at, bottom + 4.0)));
        body.push_str(&text(at, bottom + 17.0, TextAnchor::Middle, "", &compact_number(tick)));
    }
    let middle = (x.position_px(x.low()) + x.position_px(x.high())) / 2.0;
    body.push_str(&text(middle, bottom + 37.0, TextAnchor::Middle, "name", "client"));
    body
}

/// Draws the clients' accuracies in ascending order, if they were measured.
pub(crate) fn accuracy_figure(all: &[Series]) -> Option<Figure> {
    let sorted = |row: &Series| {
        let mut values: Vec<f64> = row
            .client_totals()
            .iter()
            .filter_map(|totals| totals.accuracy)
            .map(|share| share * 100.0)
            .collect();
        values.sort_by(f64::total_cmp);
        values
    };
    let rows: Vec<(&Series, Vec<f64>)> =
        all.iter().map(|row| (row, sorted(row))).filter(|(_, values)| !values.is_empty()).collect();
    if rows.is_empty() {
        return None;
    }
    let legend = rows.iter().map(|(row, _)| marker_entry(row)).collect();
    let caption = "Each marker is the accuracy of the final model on one client's held-out examples, averaged over \
                   seeds. Clients are sorted from worst to best within each mode. A steep drop on the left means that \
                   the model is much less accurate for some clients than for others.";
    let draw = |canvas: &Canvas| draw_dots(canvas, &rows);
    Some(Figure::new("Accuracy per client", legend, caption.to_owned(), draw))
}

fn draw_dots(canvas: &Canvas, rows: &[(&Series, Vec<f64>)]) -> Drawing {
    let range = extent(rows.iter().flat_map(|(_, values)| values).copied());
    let y_axis =
        YAxis { name: "held-out accuracy (%)", range, max: Some(100.0), format_tick: compact_number };
    let count = rows.iter().map(|(_, values)| values.len()).max().unwrap_or(1);
    let (height_px, radius) = canvas.wide_or_narrow((280.0, 3.0), (230.0, 2.2));
    let mut plot = Plot::new(canvas, height_px, Scale::Linear, (0.0, count as f64 + 1.0), &y_axis);
    plot.draw_x_axis("clients, sorted by accuracy", canvas.wide_or_narrow(8, 4), compact_number);
    for (row, values) in rows {
        plot.body += &format!("<g class=\"{} dots\">\n", series_color(row));
        for (rank, value) in values.iter().enumerate() {
            let (x, y) = plot.position_px((rank as f64 + 1.0, *value));
            plot.body += &marker(row, x, y, radius);
        }
        plot.body += "\n</g>\n";
    }
    plot.finish()
}
