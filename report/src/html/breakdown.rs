//! Draws each row's time to the target as the product of its examples and its time per example.

use super::canvas::{Canvas, Drawing, Figure, TextAnchor, line, rectangle, text};
use super::legend::{LINE, SQUARE, path_entry};
use crate::causes::{Breakdown, breakdowns};
use crate::data::Comparison;
use crate::format::{ellipsize, ratio};
use crate::overview::ACTIVITIES;
use crate::series::Series;

const HEADING_PX: f64 = 40.0;
const ROW_PX: f64 = 42.0;
const BAR_PX: f64 = 16.0;
/// The room for the number that follows a bar.
const NUMBER_PX: f64 = 44.0;

/// One of the three columns of bars.
struct Panel {
    heading: [&'static str; 2],
    value: fn(&Breakdown) -> Option<f64>,
    is_split: bool,
}

const PANELS: [Panel; 3] = [
    Panel { heading: ["examples", "to the target"], value: |it| it.examples(), is_split: false },
    Panel { heading: ["× time", "per example"], value: |it| it.time_per_example(), is_split: true },
    Panel { heading: ["= time", "to the target"], value: |it| it.time(), is_split: true },
];

/// Returns `None` unless several rows can be compared with a reference, and the time of some is split.
pub(super) fn figure(comparison: &Comparison, all: &[Series]) -> Option<Figure> {
    let mut rows = breakdowns(comparison, all);
    rows.retain(|it| it.time_per_example().is_some());
    if rows.len() < 2 || rows.iter().all(|it| it.fractions.is_none()) {
        return None;
    }
    let is_of_one_worker = rows.iter().all(|it| it.reference.is_some_and(|row| row.mode.is_baseline));
    let reference = if is_of_one_worker { "one worker" } else { "the row that needs the fewest examples" };
    if rows.iter().filter(|it| it.row.mode.is_baseline).count() > 1 {
        rows.retain(|it| !it.row.mode.is_baseline);
    }
    let mut legend = Vec::from_iter(ACTIVITIES.map(|name| path_entry(name, SQUARE, name)));
    legend.extend([path_entry("faint", SQUARE, "not split"), path_entry("target", LINE, reference)]);
    let caption = format!(
        "All numbers are relative to {reference}, and lower is better. The parts of a bar are the fractions that the \
         workers have measured over the whole run.{}",
        if rows.iter().all(|it| it.time().is_some()) {
            ""
        } else {
            " A dash means that a row has no exact cost to the target."
        }
    );
    Some(Figure::new("Where the time goes", legend, caption, |canvas| draw(canvas, &rows)))
}

fn draw(canvas: &Canvas, rows: &[Breakdown]) -> Drawing {
    let (width, height) = (canvas.width / PANELS.len() as f64, HEADING_PX + ROW_PX * rows.len() as f64);
    let top = |index: usize| HEADING_PX + ROW_PX * (index + 1) as f64 - BAR_PX - 4.0;
    let mut body = String::new();
    for (column, panel) in PANELS.iter().enumerate() {
        let left = 2.0 + width * column as f64;
        let unit_px = (width - NUMBER_PX) / rows.iter().filter_map(panel.value).fold(1.0, f64::max);
        for (words, y) in panel.heading.into_iter().zip([14.0, 29.0]) {
            body += &text(left, y, TextAnchor::Start, "name", words);
        }
        for (index, row) in rows.iter().enumerate() {
            let (value, y, mut x) = ((panel.value)(row), top(index), left);
            let parts = match row.fractions.filter(|_| panel.is_split) {
                Some(fractions) => Vec::from_iter(ACTIVITIES.into_iter().zip(fractions)),
                None => vec![("neutral faint", 1.0)],
            };
            for (class, fraction) in parts {
                let length = value.unwrap_or(0.0) * fraction * unit_px;
                body += &rectangle(class, x, y, length, BAR_PX);
                x += length;
            }
            if value.is_some() {
                body += &line("target", (left + unit_px, y), (left + unit_px, y + BAR_PX));
            }
            if value.is_some() && (x..x + NUMBER_PX / 1.5).contains(&(left + unit_px)) {
                x = left + unit_px;
            }
            let number = value.map_or("–".to_owned(), ratio);
            body += &text(x + 4.0, y + BAR_PX - 3.5, TextAnchor::Start, "halo", &number);
        }
    }
    for (index, Breakdown { row, .. }) in rows.iter().enumerate() {
        let label = ellipsize(&row.label, (canvas.width / canvas.character_width) as usize);
        body += &text(2.0, top(index) - 5.0, TextAnchor::Start, "", &label);
    }
    Drawing { height: height + 4.0, body }
}
