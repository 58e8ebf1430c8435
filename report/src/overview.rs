//! Builds the main table of a report.

use crate::causes::{Breakdown, breakdowns};
use crate::data::{Comparison, Cost, Outcome, Sweep};
use crate::format::{Unit, format_mean, format_value, whole_percent};
use crate::metric::{describe_target, format_metric, metric_label, unit_of};
use crate::privacy;
use crate::ranking::describe_ties;
use crate::series::{Series, series};
use crate::sweep::sweep_lines;
use crate::table::{Column, Table, TableBuilder};
use crate::tables::{at_end, series_table};

/// The names of the parts of a run's time, in the order of [`Breakdown::fractions`].
pub(crate) const ACTIVITIES: [&str; 3] = ["computing", "network", "waiting"];

/// The main results of every row.
pub(crate) fn overview(comparison: &Comparison) -> Option<Table> {
    let (all, metric) = (series(comparison), comparison.shown_metric());
    let breakdowns: Vec<Breakdown> = breakdowns(comparison, &all);
    let mut table = series_table("Main results", comparison, &all, |row| row);
    let cost = |row: &Series, unit, field: fn(&Cost) -> f64| {
        let mean =
            if comparison.target.is_some() { row.mean_at_target(field) } else { row.mean_at_end(field) };
        let bound = if row.has_upper_bound() { "≤ " } else { "" };
        format!("{bound}{}", format_value(unit, mean.map_or(f64::NAN, |mean| mean.value.round())))
    };
    match comparison.target {
        Some(target) => {
            let heading = format!("time to {}", describe_target(&comparison.metric, target));
            table.add(Column::right(&heading, 0), |row| time_to_target(row, true));
        }
        None => table.add(Column::right("time", 0), at_end(Unit::Duration, |cost| cost.seconds)),
    }
    table.add(Column::right("examples", 3), |row| cost(row, Unit::Count, |cost| cost.gradient_evaluations));
    table.add(Column::right("traffic", 2), |row| match row.mode.is_baseline {
        true => "none".to_owned(),
        false => cost(row, Unit::Bytes, Cost::wire_bytes),
    });
    for ((index, name), priority) in ACTIVITIES.into_iter().enumerate().zip([2, 1, 1]) {
        table.add(Column::right(name, priority), |row| {
            Some(whole_percent(breakdowns[row.index].fractions?[index]))
        });
    }
    let heading = format!("final {}", metric_label(&metric));
    table.add(Column::right(&heading, 0), at_end(unit_of(&metric), |cost| cost.value(&metric)));
    privacy::add_columns(&mut table, &all);
    let extent = if comparison.target.is_some() { "up to the target" } else { "of the whole run" };
    table.note(&format!("The examples and the traffic are those {extent}."));
    if breakdowns.iter().any(|it| it.fractions.is_some()) {
        table.note("Computing, network and waiting divide the time of the whole run.");
    }
    if comparison.seeds.len() > 1 {
        table.note("Results are means over seeds, with 95% confidence intervals.");
    }
    if all.len() > 1 {
        table.note(&describe_ties(&metric, &all));
    }
    table.finish()
}

/// The main results of a sweep in little space, with a row for each value and a column for each mode.
pub(crate) fn sweep_overview(comparison: &Comparison, sweep: &Sweep) -> Option<Table> {
    let (all, metric) = (series(comparison), comparison.shown_metric());
    let mut table = TableBuilder::new("Main results", 0..sweep.values.len(), |_| None);
    table.add(Column::left(&sweep.flag, 0), |index| sweep.values[index].clone());
    for line in sweep_lines(sweep, &all) {
        table.add(Column::right(&line.name, 0), |index| {
            let row = line.rows[index]?;
            let result =
                row.mean_at_end(|cost| cost.value(&metric)).map(|it| format_metric(&metric, it.value));
            let time = comparison.target.map(|_| time_to_target(row, false));
            Some(Vec::from_iter(time.into_iter().chain(result)).join(", "))
        });
    }
    let target = comparison.target.map(|target| describe_target(&comparison.metric, target));
    let time = target.map(|target| format!("the time to {target}, and ")).unwrap_or_default();
    table.note(&format!("Each cell has {time}the final {}.", metric_label(&metric)));
    table.finish()
}

/// The time to the target, or why the row has none.
pub(crate) fn time_to_target(row: &Series, has_interval: bool) -> String {
    let (reached, seeds) = (row.costs_at_target().len(), row.runs().len());
    let mut mean = row.mean_at_target(|cost| cost.seconds);
    mean.iter_mut().filter(|_| !has_interval || reached < seeds).for_each(|mean| mean.half_width = None);
    let time =
        format!("{}{}", if row.has_upper_bound() { "≤ " } else { "" }, format_mean(Unit::Duration, mean));
    match row.runs().first().map(|run| &run.outcome).filter(|_| row.completed_runs().is_empty()) {
        _ if row.always_reached_target() => time,
        _ if reached > 0 => format!("{time} ({reached} of {seeds} seeds)"),
        Some(Outcome::Diverged { .. }) => "diverged".to_owned(),
        Some(Outcome::TimedOut { .. }) => "timed out".to_owned(),
        Some(Outcome::Failed { .. }) => "failed".to_owned(),
        Some(Outcome::Completed) | None => "not reached".to_owned(),
    }
}
