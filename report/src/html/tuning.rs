//! Draws the trials of the search for each row's learning rate.

use super::axis::{Scale, extent};
use super::canvas::{Canvas, Drawing, Figure};
use super::escape::px;
use super::legend::{CROSS, RING, dash, line_entry, marker, path_entry, series_color};
use super::plot::{Plot, YAxis};
use crate::data::LearningRateSearch;
use crate::format::compact_number;
use crate::metric::{axis_name, plotted, plotted_max};
use crate::series::Series;

type Search<'a> = (&'a Series<'a>, &'a LearningRateSearch);

/// Draws the searches that used the same metric as the first, or returns `None` if no row was tuned.
pub(super) fn figure(all: &[Series]) -> Option<Figure> {
    let mut searches = Vec::from_iter(all.iter().filter_map(|row| Some((row, row.mode.tuning.as_ref()?))));
    let metric = &searches.first()?.1.metric;
    searches.retain(|(_, search)| search.metric == *metric);
    let mut legend = Vec::from_iter(searches.iter().map(|(row, _)| line_entry(row, &row.label)));
    legend.push(path_entry("ring", RING, "chosen"));
    if searches.iter().flat_map(|(_, search)| &search.trials).any(|(_, value)| value.is_none()) {
        legend.push(path_entry("cross", CROSS, "diverged or failed"));
    }
    let caption = "Each marker is the result of one trial. A trial that is far worse than the chosen ones is drawn at the \
                   edge.";
    Some(Figure::new("Learning rate search", legend, caption.to_owned(), |canvas| draw(canvas, &searches)))
}

fn draw(canvas: &Canvas, searches: &[Search]) -> Drawing {
    let (first, LearningRateSearch { metric, .. }) = searches[0];
    let trials = || searches.iter().flat_map(|(_, search)| &search.trials);
    // In all of these values, higher is better.
    let oriented = |value: &f64| metric.oriented(plotted(metric, *value));
    let mut values = Vec::from_iter(trials().filter_map(|(_, value)| value.as_ref().map(oriented)));
    values.sort_by(f64::total_cmp);
    let (lowest, best) = extent(values.iter().copied());
    let best_of =
        |(_, search): &Search| extent(search.trials.iter().filter_map(|it| it.1.as_ref().map(oriented))).1;
    let usual =
        searches.iter().map(best_of).chain(values.get(values.len() / 2).copied()).fold(best, f64::min);
    let worst = lowest.max(best - 3.0 * (best - usual).max(0.01 * best.abs()));
    let range = extent([worst, best].map(|value| metric.oriented(value)));
    let name = &axis_name(metric, "trial's");
    let y_axis = YAxis { name, range, max: plotted_max(metric), format_tick: compact_number };
    let (low, high) = extent(trials().map(|&(lr, _)| lr));
    let mut plot =
        Plot::new(canvas, canvas.wide_or_narrow(260.0, 220.0), Scale::Log, (low / 1.3, high * 1.3), &y_axis);
    let x_name = if first.mode.rate_factor.is_some() {
        "factor for the script's learning rates"
    } else {
        "learning rate"
    };
    plot.draw_x_axis(x_name, canvas.wide_or_narrow(8, 5), compact_number);
    let (bottom, top) = (plot.y.low(), plot.y.high());
    let edge = if metric.oriented(1.0) > 0.0 { bottom } else { top };
    for (row, search) in searches {
        let point = |&(lr, value): &(f64, Option<f64>)| {
            (lr, value.map_or(edge, |it| plotted(metric, it).clamp(bottom, top)))
        };
        plot.body += &format!("<g class=\"{}\">\n", series_color(row));
        let finished = search.trials.iter().filter(|(_, value)| value.is_some());
        plot.draw_line("mean", &dash(row.index), &Vec::from_iter(finished.map(point)));
        for trial in &search.trials {
            let (x, y) = plot.position_px(point(trial));
            let symbol = |class, path| {
                format!(
                    "<path class=\"{class}\" transform=\"translate({} {})\" d=\"{path}\"/>\n",
                    px(x - 7.0),
                    px(y - 7.0)
                )
            };
            plot.body += &if trial.1.is_some() { marker(row, x, y, 3.5) } else { symbol("cross", CROSS) };
            if trial.0 == row.mode.rate_factor.unwrap_or(row.mode.rate) {
                plot.body += &symbol("ring", RING);
            }
        }
        plot.body += "</g>\n";
    }
    plot.finish()
}
