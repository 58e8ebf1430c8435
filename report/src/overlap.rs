//! Points out rows that lose time only because they do not overlap communication with computation.

use std::collections::BTreeSet;

use crate::data::Comparison;
use crate::format::join_list;
use crate::ranking::COST_MARGIN;
use crate::series::Series;
use crate::settings::row_names;
use crate::statistics::mean;

/// Returns one statement for each mode that has no row with overlap, although another mode has.
pub(crate) fn describe_overlap(comparison: &Comparison, all: &[Series]) -> Vec<String> {
    let rows_with = |overlaps| {
        let matches = |row: &&Series| row.runs().iter().any(|run| run.overlaps == Some(overlaps));
        Vec::from_iter(all.iter().filter(|row| !row.mode.is_baseline).filter(matches))
    };
    let (with, mut without) = (rows_with(true), rows_with(false));
    without.retain(|row| {
        !with.is_empty() && could_gain(row) && with.iter().all(|other| mode_of(other) != mode_of(row))
    });
    let describe = |mode: String| {
        let rows = Vec::from_iter(without.iter().copied().filter(|row| mode_of(row) == mode));
        let remedy = match mode.split(':').next() {
            Some(name @ ("async" | "ssp")) if mode != "ssp:0" => {
                format!("add the row {name}-2={mode} to --modes, with --set {name}-2:in-flight=2")
            }
            _ => "compare with --no-overlap and without --in-flight".to_owned(),
        };
        let [with, without] = [&with, &rows].map(|rows| join_list(&row_names(comparison, rows, all)));
        format!(
            "Communication overlaps with computation in {with}, but not in {without}, which affects their times. For \
             equal terms, {remedy}."
        )
    };
    BTreeSet::from_iter(without.iter().map(|row| mode_of(row))).into_iter().map(describe).collect()
}

/// Overlap hides the shorter of waiting and computing, so both must be long enough to decide a ranking.
fn could_gain(row: &Series) -> bool {
    let idle = mean(row.runs().iter().flat_map(|run| &run.idle_share).copied());
    idle.is_some_and(|idle| (COST_MARGIN..1.0 - COST_MARGIN).contains(&idle.value))
}

/// A row's mode, as `--modes` spells it.
fn mode_of(row: &Series) -> String {
    let mode = row.mode.setting("mode").unwrap_or(&row.mode.name);
    row.mode.setting("staleness").map_or_else(|| mode.to_owned(), |bound| format!("{mode}:{bound}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;
    use crate::series::series;

    fn statements(rows: &[(&str, Option<bool>)], idle: f64) -> String {
        let mut comparison = sample::comparison(rows.len(), 1);
        for (row, &(name, overlaps)) in comparison.modes.iter_mut().zip(rows) {
            (row.name, row.settings) = (name.into(), Vec::new());
            (row.runs[0].overlaps, row.runs[0].idle_share) = (overlaps, vec![idle; 2]);
        }
        describe_overlap(&comparison, &series(&comparison)).join("\n")
    }

    #[test]
    fn a_row_is_named_only_if_overlap_would_change_its_time() {
        let unequal = [("sync", Some(true)), ("async", Some(false))];
        assert!(
            statements(&unequal, 0.4).contains("async-2=async to --modes, with --set async-2:in-flight=2")
        );
        assert_eq!([0.02, 0.98, f64::NAN].map(|idle| statements(&unequal, idle)), [""; 3]);
        assert_eq!(statements(&[unequal[0], unequal[1], ("async", Some(true))], 0.4), "");
        assert_eq!(statements(&[("sync", Some(false)), unequal[1]], 0.4), "");
        assert_eq!(statements(&[unequal[0], ("fedavg", None)], 0.4), "");
    }
}
