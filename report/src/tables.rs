//! The tables of a report: at the target, at the end, what did not complete, baselines, whose data was lost.

use crate::data::{Comparison, Measure, Outcome, RunResult};
use crate::format::{Unit, grouped, level, measured, single};
use crate::series::{Fate, Series, accuracy_of, ending, series};
use crate::statistics::mean;
use crate::table::{Column, Row, Table};

/// All tables that have something to say, in the order in which they are shown.
pub(crate) fn tables(comparison: &Comparison) -> Vec<Table> {
    let all = series(comparison);
    let all_tables = [
        at_target(comparison, &all),
        at_end(Measure::of(comparison), &all),
        incomplete(comparison, &all),
        baselines(comparison),
        lost(&all),
    ];
    all_tables
        .into_iter()
        .flatten()
        .filter(|table| !table.rows.is_empty())
        .map(Table::without_empty_columns)
        .collect()
}

const INTERVALS: &str = "Results are means over seeds. ± gives the 95% confidence interval (Student's t) and is \
                         omitted for a single run.";

fn row(one: &Series, cells: Vec<String>) -> Row {
    Row { series: Some(one.index), cells: [vec![one.mode.name.clone(), one.rate()], cells].concat() }
}

fn at_target(comparison: &Comparison, all: &[Series]) -> Option<Table> {
    let target = comparison.target?;
    let columns = vec![
        Column::left("mode", 0),
        Column::left("lr", 0),
        Column::left("reached", 0),
        Column::right("time", 0),
        Column::right("steps", 2),
        Column::right("pushes", 5),
        Column::right("examples", 1),
        Column::right("traffic", 0),
        Column::right("upload", 6),
        Column::right("download", 6),
        Column::right("payload", 4),
    ];
    let cells = |one: &Series| {
        vec![
            format!("{} of {}", one.reached().len(), one.runs().len()),
            measured(Unit::Seconds, one.at_target(|cost| cost.seconds)),
            measured(Unit::Count, one.at_target(|cost| cost.steps)),
            measured(Unit::Count, one.at_target(|cost| cost.pushes)),
            measured(Unit::Count, one.at_target(|cost| cost.gradient_evaluations)),
            measured(Unit::Bytes, one.at_target(|cost| cost.wire_bytes())),
            measured(Unit::Bytes, one.at_target(|cost| cost.wire_bytes_up)),
            measured(Unit::Bytes, one.at_target(|cost| cost.wire_bytes_down)),
            measured(Unit::Bytes, one.at_target(|cost| cost.payload_bytes())),
        ]
    };
    let mut notes = vec![
        format!(
            "The target is {} test accuracy. The point at which a run reaches it is interpolated between \
             evaluations, using the best accuracy so far (McMahan et al., 2017).",
            level(target)
        ),
        INTERVALS.to_owned(),
    ];
    if all.iter().any(|one| one.reached().len() < one.runs().len()) {
        let note =
            "Runs that missed the target are excluded from the mean, which makes their mode look better.";
        notes.push(note.to_owned());
    }
    Some(Table {
        title: "Cost to reach the target",
        columns,
        rows: all.iter().map(|one| row(one, cells(one))).collect(),
        notes,
    })
}

fn at_end(measure: Measure, all: &[Series]) -> Option<Table> {
    let is_loss = measure == Measure::Loss;
    let columns = vec![
        Column::left("mode", 0),
        Column::left("lr", 0),
        Column::left("completed", 0),
        Column::right(if is_loss { "loss" } else { "accuracy" }, 0),
        Column::right(if is_loss { "best loss" } else { "best accuracy" }, 4),
        Column::right("time", 0),
        Column::right("examples", 3),
        Column::right("traffic", 1),
        Column::right("staleness", 1),
        Column::right("staleness p95", 5),
        Column::right("idle", 2),
    ];
    let idle = |run: &RunResult| mean(&run.idle_share).map_or(f64::NAN, |mean| mean.value);
    let worth = |one: &Series| match measure {
        Measure::Accuracy => [
            measured(Unit::Share, one.at_end(|cost| cost.accuracy)),
            measured(Unit::Share, one.over_completed(|run| run.best_accuracy)),
        ],
        Measure::Loss => [
            measured(Unit::Loss, one.at_end(|cost| cost.loss)),
            measured(Unit::Loss, one.over_completed(best_loss)),
        ],
    };
    let cells = |one: &Series| {
        let [first, second] = worth(one);
        vec![
            format!("{} of {}", one.completed().len(), one.runs().len()),
            first,
            second,
            measured(Unit::Seconds, one.at_end(|cost| cost.seconds)),
            measured(Unit::Count, one.at_end(|cost| cost.gradient_evaluations)),
            measured(Unit::Bytes, one.at_end(|cost| cost.wire_bytes())),
            measured(Unit::Plain, one.over_completed(|run| run.staleness_mean)),
            measured(Unit::Plain, one.over_completed(|run| run.staleness_p95)),
            measured(Unit::Share, one.over_completed(idle)),
        ]
    };
    let mut notes = vec![INTERVALS.to_owned()];
    if all.iter().any(|one| one.completed().len() < one.runs().len()) {
        notes
            .push("Runs that did not complete are excluded from the means and listed separately.".to_owned());
    }
    Some(Table {
        title: "Final results",
        columns,
        rows: all.iter().map(|one| row(one, cells(one))).collect(),
        notes,
    })
}

fn best_loss(run: &RunResult) -> f64 {
    run.curve.iter().map(|point| point.loss).fold(f64::NAN, f64::min)
}

fn incomplete(comparison: &Comparison, all: &[Series]) -> Option<Table> {
    let is_loss = Measure::of(comparison) == Measure::Loss;
    let columns = vec![
        Column::left("mode", 0),
        Column::left("lr", 0),
        Column::right("seed", 0),
        Column::left("outcome", 0),
        Column::right(if is_loss { "best loss" } else { "best accuracy" }, 2),
        Column::left("target", 3),
    ];
    let mut rows = Vec::new();
    for one in all {
        for run in one.runs().iter().filter(|run| run.outcome != Outcome::Completed) {
            let reached = match (comparison.target, &run.at_target) {
                (None, _) => "",
                (_, Some(_)) => "reached",
                (_, None) => "not reached",
            };
            let (unit, best) =
                if is_loss { (Unit::Loss, best_loss(run)) } else { (Unit::Share, run.best_accuracy) };
            rows.push(row(
                one,
                vec![
                    run.seed.to_string(),
                    ending(&run.outcome),
                    if best.is_finite() { single(unit, best) } else { String::new() },
                    reached.to_owned(),
                ],
            ));
        }
    }
    Some(Table { title: "Runs that did not complete", columns, rows, notes: Vec::new() })
}

fn baselines(comparison: &Comparison) -> Option<Table> {
    let columns =
        vec![Column::left("baseline", 0), Column::right("test accuracy", 0), Column::left("note", 0)];
    let rows = comparison.baselines.iter().map(|baseline| Row {
        series: None,
        cells: vec![baseline.name.clone(), single(Unit::Share, baseline.accuracy), baseline.note.clone()],
    });
    Some(Table { title: "Baselines", columns, rows: rows.collect(), notes: Vec::new() })
}

fn lost(all: &[Series]) -> Option<Table> {
    let is_federated = all.iter().any(Series::is_federated);
    let mut columns = vec![
        Column::left("mode", 0),
        Column::left("lr", 0),
        Column::right("late pushes", 1),
        Column::right("wasted examples", 1),
        Column::right("wasted", 0),
    ];
    if is_federated {
        columns.extend([
            Column::right("requested", 5),
            Column::right("aggregated", 0),
            Column::right("late", 2),
            Column::right("dropped", 2),
            Column::right("never aggregated", 3),
            Column::right("worst 10% acc", 0),
            Column::right("others acc", 0),
        ]);
    }
    let has_losses = |one: &Series| {
        one.is_federated() || one.runs().iter().any(|run| run.pushes_late > 0 || run.examples_late > 0)
    };
    let rows = all.iter().filter(|one| has_losses(one)).map(|one| {
        let (wasted, share) = one.wasted();
        let late = one.runs().iter().map(|run| run.pushes_late).sum();
        let mut cells = vec![
            grouped(late),
            grouped(wasted),
            share.map_or("–".into(), |share| single(Unit::Share, share)),
        ];
        if is_federated {
            cells.extend(clients(one));
        }
        row(one, cells)
    });
    let mut notes = vec!["Totals over all runs of a mode, including runs that did not complete.".to_owned()];
    if is_federated {
        notes.push(
            "Aggregated, late and dropped are percentages of the requested updates. Never aggregated counts the \
             clients that were selected but never contributed to the model."
                .to_owned(),
        );
    }
    if all.iter().any(|one| accuracy_of(&one.worst_served().0).is_some()) {
        notes.push(
            "Worst 10% are the clients with the smallest fraction of aggregated updates. Their accuracy is that of \
             the final model on their own held-out data."
                .to_owned(),
        );
    }
    Some(Table { title: "Late and dropped updates", columns, rows: rows.collect(), notes })
}

fn clients(one: &Series) -> Vec<String> {
    let fates = one.fates();
    if fates.is_empty() {
        return vec![String::new(); 7];
    }
    let asked: u64 = fates.iter().map(|fate| fate.asked).sum();
    let share =
        |count: u64| single(Unit::Share, if asked == 0 { f64::NAN } else { count as f64 / asked as f64 });
    let never = fates.iter().filter(|fate| fate.asked > 0 && fate.aggregated == 0).count();
    let (worst, others) = one.worst_served();
    let accuracy = |fates: &[Fate]| {
        accuracy_of(fates).map_or_else(String::new, |mean| measured(Unit::Share, Some(mean)))
    };
    vec![
        grouped(asked),
        share(fates.iter().map(|fate| fate.aggregated).sum()),
        share(fates.iter().map(|fate| fate.late).sum()),
        share(fates.iter().map(|fate| fate.dropped).sum()),
        format!("{never} of {}", fates.len()),
        accuracy(&worst),
        accuracy(&others),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    #[test]
    fn what_did_not_complete_has_rows() {
        let mut comparison = sample::comparison(2, 3);
        let count = |comparison: &Comparison, title: &str| {
            let all = tables(comparison);
            all.iter().find(|table| table.title == title).map_or(0, |table| table.rows.len())
        };
        assert_eq!(count(&comparison, "Runs that did not complete"), 0);
        comparison.modes[1].runs[0].outcome = Outcome::TimedOut { after_s: 600 };
        comparison.modes[1].runs[0].at_target = None;
        assert_eq!(count(&comparison, "Runs that did not complete"), 1);
        let all = tables(&comparison);
        assert_eq!(
            (all[0].rows[1].cells[2].as_str(), all[1].rows[1].cells[2].as_str()),
            ("2 of 3", "2 of 3")
        );
        assert!(all[0].notes.iter().any(|note| note.contains("excluded")));
    }

    #[test]
    fn every_row_has_a_cell_for_every_column() {
        for modes in [0, 1, 8, 12] {
            for table in tables(&sample::comparison(modes, 2)) {
                assert!(table.rows.iter().all(|row| row.cells.len() == table.columns.len()), "{table:?}");
            }
        }
    }
}
