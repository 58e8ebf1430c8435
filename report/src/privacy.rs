//! Shows the (ε, δ) of rows with client-level differential privacy.

use std::collections::BTreeSet;

use windlass_common::records::PrivacySpent;

use crate::format::{join_list, pluralize};
use crate::series::Series;
use crate::table::{Column, TableBuilder};

const WARNING: &str = "Each ε covers the models of a single run, and a row shows its largest. Several runs \
                       on the same clients spend more in total. No ε covers this report, or a setting that \
                       you choose with it. [privacy-across-runs]";

/// The weakest guarantee among a row's runs. Those that did not complete count too, as they released models.
pub(crate) fn spent(row: &Series) -> Option<PrivacySpent> {
    row.runs().iter().filter_map(|run| run.privacy).max_by(|a, b| a.epsilon.total_cmp(&b.epsilon))
}

/// States the limits of the guarantees. It names the rows without one, because a sweep lists them at every ε.
pub(crate) fn warning(all: &[Series]) -> Option<String> {
    all.iter().find_map(spent)?;
    let others = BTreeSet::from_iter(all.iter().filter(|row| is_unprotected(row)).map(|row| &row.name));
    Some(match others.is_empty() {
        true => WARNING.to_owned(),
        false => format!(
            "Runs of {} have no client-level privacy (ε = ∞). {WARNING}",
            join_list(&Vec::from_iter(others))
        ),
    })
}

/// Warns if a row's completed runs have spent privacy on rounds that a rollback then discarded.
pub(crate) fn lost_rounds(row: &Series) -> Option<String> {
    let per_run = row
        .completed_runs()
        .into_iter()
        .filter_map(|run| (run.privacy?.releases + run.rounds_abandoned).checked_sub(run.rounds));
    let lost: u64 = per_run.sum();
    (lost > 0).then(|| {
        let rounds = pluralize(lost, "round");
        format!(
            "{} lost {rounds} to failures. A lost round counts toward ε, but does not improve the model. \
             [privacy-budget]",
            row.label
        )
    })
}

fn is_unprotected(row: &Series) -> bool {
    spent(row).is_none() && !row.completed_runs().is_empty()
}

pub(crate) fn add_columns(table: &mut TableBuilder<&Series>, all: &[Series]) {
    for (index, heading) in ["ε", "δ"].into_iter().enumerate() {
        table.add(Column::right(heading, 0), |row| cells(row, all)[index].clone());
    }
}

/// A row's ε and δ. If no row is private, they are empty, which hides the columns.
fn cells(row: &Series, all: &[Series]) -> [String; 2] {
    match (spent(row), all.iter().find_map(spent)) {
        // Rounding down would overstate the guarantee.
        (Some(own), _) => {
            [format!("{:.2}", (own.epsilon * 100.0).ceil() / 100.0), format!("{:e}", own.delta)]
        }
        (None, Some(_)) if is_unprotected(row) => ["∞".to_owned(), String::new()],
        (None, _) => Default::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::series;
    use crate::{Outcome, sample, terminal};

    #[test]
    fn a_row_shows_its_largest_epsilon_rounded_up() {
        let mut comparison = sample::comparison(2, 2);
        assert!(!terminal(&comparison, 100).contains('ε'));
        for (run, epsilon) in comparison.modes[1].runs.iter_mut().zip([2.001, 1.5]) {
            run.privacy = Some(PrivacySpent { epsilon, delta: 1e-5, releases: 3 });
        }
        comparison.modes[1].runs[0].outcome = Outcome::TimedOut { after_s: 1 };
        let all = series(&comparison);
        assert_eq!([0, 1].map(|row| cells(&all[row], &all)), [["∞", ""], ["2.01", "1e-5"]]);
    }
}
