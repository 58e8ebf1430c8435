//! Draws horizontal bar charts of worker idle time and push staleness.

use super::axis::{Axis, extent};
use super::canvas::{Canvas, Drawing, Figure, TextAnchor, axis_below, line, rectangle, text};
use super::legend::{LegendEntry, SQUARE, WHISKER, path_entry, series_color};
use crate::format::{Unit, compact_number, ellipsize, format_value};
use crate::series::{Series, missing_rows_note};
use crate::statistics::mean;

/// The bars of one row of the comparison.
struct BarGroup<'a> {
    row: &'a Series<'a>,
    bars: Vec<Bar>,
}

#[derive(Default)]
struct Bar {
    value: f64,
    /// The minimum and maximum over seeds.
    min_max: Option<(f64, f64)>,
    /// The value of a lighter bar that is drawn behind this one.
    background_value: Option<f64>,
    /// The label to the left of the bar, which is shown if there is room.
    name: String,
    /// The formatted value, which is shown to the right of the bar.
    value_label: String,
}

impl Bar {
    /// Creates a bar for the mean of the finite values, if there are any.
    fn from_values(values: &[f64]) -> Option<Self> {
        let value = mean(values.iter().copied())?.value;
        let ends = extent(values.iter().copied().filter(|value| value.is_finite()));
        Some(Self { value, min_max: (values.len() > 1).then_some(ends), ..Self::default() })
    }

    /// The highest value that the bar, its whisker or its background reaches.
    fn end(&self) -> f64 {
        self.background_value.unwrap_or(0.0).max(self.min_max.map_or(self.value, |ends| ends.1))
    }
}

/// The rows that have bars, if any, and a sentence that names the others.
fn bar_groups<'a>(
    all: &'a [Series<'a>],
    bars: fn(&Series) -> Vec<Bar>,
) -> Option<(Vec<BarGroup<'a>>, String)> {
    let (missing, groups): (Vec<_>, Vec<_>) =
        all.iter().map(|row| BarGroup { row, bars: bars(row) }).partition(|group| group.bars.is_empty());
    let note = missing_rows_note("no completed run measured it", missing.iter().map(|group| group.row));
    (!groups.is_empty()).then_some((groups, note))
}

/// Draws each worker's idle fraction, if the workers of any row differ in it.
pub(crate) fn idle_figure(all: &[Series]) -> Option<Figure> {
    const DIFFERENCE_MIN_PERCENT: f64 = 20.0;
    let (mut groups, note) = bar_groups(all, idle_bars)?;
    groups.retain(|group| group.bars.len() > 1);
    let mut extents = groups.iter().map(|group| extent(group.bars.iter().map(|bar| bar.value)));
    extents.find(|(low, high)| high - low >= DIFFERENCE_MIN_PERCENT)?;
    let caption = "Each bar is one worker, with worker 0 at the top. It shows the fraction of time spent waiting for \
                   servers or other workers, averaged over seeds. A short bar among long ones is a worker that computes while the others wait.";
    let draw = |canvas: &Canvas| draw_groups(canvas, &groups, "idle time (%)", 100.0);
    Some(Figure::new(
        "Idle time per worker",
        legend(&groups, &[("fill", "a worker")]),
        format!("{caption}{note}"),
        draw,
    ))
}

/// Names the classes of the bars, and the whiskers if there are any.
fn legend(groups: &[BarGroup], classes: &[(&str, &str)]) -> Vec<LegendEntry> {
    let has_whiskers = groups.iter().flat_map(|group| &group.bars).any(|bar| bar.min_max.is_some());
    let whisker = has_whiskers.then(|| path_entry("whisker", WHISKER, "range of the seeds"));
    classes.iter().map(|(class, label)| path_entry(class, SQUARE, label)).chain(whisker).collect()
}

fn idle_bars(row: &Series) -> Vec<Bar> {
    let runs = row.completed_runs();
    let count = runs.iter().map(|run| run.idle_share.len()).max().unwrap_or(0);
    let worker_bar = |worker: usize| {
        let percentages: Vec<f64> =
            runs.iter().filter_map(|run| run.idle_share.get(worker)).map(|share| share * 100.0).collect();
        Bar { name: worker.to_string(), ..Bar::from_values(&percentages).unwrap_or_default() }
    };
    (0..count).map(worker_bar).collect()
}

/// Draws the staleness of applied pushes, if several rows have any.
pub(crate) fn staleness_figure(all: &[Series]) -> Option<Figure> {
    let (mut groups, note) = bar_groups(all, |row| Vec::from_iter(staleness_bar(row)))?;
    groups.retain(|group| group.bars[0].value > 0.0);
    groups.get(1)?;
    let high = groups.iter().flat_map(|group| &group.bars).map(Bar::end).fold(1.0, f64::max);
    let caption = "Staleness is the number of model updates between the parameters that a gradient was computed on and \
                   the parameters that it was applied to. The first number is the mean, and the second is the 95th \
                   percentile. Both are averaged over seeds.";
    let draw = |canvas: &Canvas| draw_groups(canvas, &groups, "staleness (versions)", high);
    Some(Figure::new(
        "Staleness of applied pushes",
        legend(&groups, &[("fill", "mean"), ("faint", "95th percentile")]),
        format!("{caption}{note}"),
        draw,
    ))
}

fn staleness_bar(row: &Series) -> Option<Bar> {
    let means: Vec<f64> = row.completed_runs().iter().map(|run| run.staleness_mean).collect();
    let background_value = row.mean_over_completed(|run| run.staleness_p95).map(|mean| mean.value);
    let bar = Bar::from_values(&means)?;
    let value_label = format!(
        "{}, {}",
        format_value(Unit::Plain, bar.value),
        format_value(Unit::Plain, background_value.unwrap_or(f64::NAN))
    );
    Some(Bar { background_value, value_label, ..bar })
}

fn draw_groups(canvas: &Canvas, groups: &[BarGroup], name: &str, high: f64) -> Drawing {
    let bars_max = groups.iter().map(|group| group.bars.len()).max().unwrap_or(1);
    let has_value_labels =
        groups.iter().any(|group| group.bars.iter().any(|bar| !bar.value_label.is_empty()));
    let thickness = if bars_max == 1 { 16.0 } else { (72.0 / bars_max as f64).clamp(2.0, 13.0) };
    // Show worker indices only if the bars are at least as thick as the text is tall.
    let has_names = bars_max > 1 && thickness >= 12.0;
    let label = groups.iter().map(|group| group.row.label.chars().count()).max().unwrap_or(0).min(26);
    let labels_width = canvas.wide_or_narrow(label as f64 * canvas.character_width + 14.0, 0.0);
    let left = labels_width + if has_names { 18.0 } else { 6.0 };
    let right = canvas.width - if has_value_labels { 82.0 } else { 24.0 };
    let axis = Axis::with_round_bounds(0.0, high, canvas.wide_or_narrow(6, 4), left, right);
    let above = canvas.wide_or_narrow(0.0, 18.0);
    let gap = 10.0;
    let top = 6.0;
    let height = groups.iter().map(|group| above + group.bars.len() as f64 * thickness + gap).sum::<f64>();
    let bottom = top + height;
    let mut body = axis_below(&axis, canvas.wide_or_narrow(6, 4), compact_number, top, bottom, name);
    let mut y = top;
    for group in groups {
        let group_height = group.bars.len() as f64 * thickness;
        let words = ellipsize(&group.row.label, canvas.wide_or_narrow(26, 40));
        body.push_str(&match canvas.is_narrow {
            true => text(2.0, y + 13.0, TextAnchor::Start, "halo", &words),
            false => text(labels_width - 8.0, y + group_height / 2.0 + 9.0, TextAnchor::End, "", &words),
        });
        y += above + gap / 2.0;
        body.push_str(&format!("<g class=\"{}\">\n", series_color(group.row)));
        for (i, bar) in group.bars.iter().enumerate() {
            body.push_str(&draw_bar(bar, &axis, y + i as f64 * thickness, thickness, has_names));
        }
        body.push_str("</g>\n");
        y += group_height + gap / 2.0;
    }
    Drawing { height: bottom + 46.0, body }
}

fn draw_bar(bar: &Bar, axis: &Axis, top: f64, thickness: f64, has_name: bool) -> String {
    let from = axis.position_px(0.0);
    let (middle, inner) = (top + thickness / 2.0, (thickness - 1.5).max(1.0));
    let mut body = String::new();
    if let Some(behind) = bar.background_value {
        body.push_str(&rectangle("faint", from, top, axis.position_px(behind) - from, inner));
    }
    let inset = if bar.background_value.is_some() { 4.0 } else { 0.0 };
    body.push_str(&rectangle(
        "fill",
        from,
        top + inset,
        axis.position_px(bar.value) - from,
        inner - 2.0 * inset,
    ));
    let middle_of_bar = top + inner / 2.0;
    if let Some((low, high)) = bar.min_max.filter(|(low, high)| high > low) {
        body.push_str(&line(
            "whisker",
            (axis.position_px(low), middle_of_bar),
            (axis.position_px(high), middle_of_bar),
        ));
    }
    if has_name {
        body.push_str(&text(from - 4.0, middle + 3.5, TextAnchor::End, "tiny", &bar.name));
    }
    if !bar.value_label.is_empty() {
        let x = axis.position_px(bar.end()) + 6.0;
        body.push_str(&text(x, middle + 4.0, TextAnchor::Start, "", &bar.value_label));
    }
    body
}
