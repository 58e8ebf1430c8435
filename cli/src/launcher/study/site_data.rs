//! Loads the files of a site that trains a built-in model.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_common::problem::Problem;
use windlass_common::wire::Moments;
use windlass_process::{Failure, Outcome};
use windlass_runs::evaluation::warnings::warn_about;
use windlass_runs::run_dir::{self, PLAN_FILE};
use windlass_worker::data::{self, DataError, Dataset, SiteDataOptions};

use crate::args::{MissingFlag, SiteFlags};

/// Loads the data, and returns the examples that this site does not train on.
pub(super) fn load_held_out(
    plan: &Plan,
    path: &Path,
    flags: &SiteFlags,
    is_trainer: bool,
) -> Outcome<Dataset> {
    let plan = &local_plan(plan, path, flags, is_trainer)?;
    let loaded = match is_trainer {
        true => data::load_for_plan(plan, path)
            .inspect(|data| warn_about([&data.train, &data.test]))
            .map(|data| data.test),
        false => data::load_test_examples(plan, path).inspect(|test| warn_about([test])),
    };
    loaded.map_err(|error| explain(error, plan))
}

/// The statistics that this site contributes to the feature scale.
pub(super) fn load_moments(plan: &Plan, path: &Path, flags: &SiteFlags) -> Outcome<Moments> {
    if flags.validate_only {
        let features = plan.data.schema.scaled_features();
        let zeros = vec![0.0; features];
        return Ok(Moments {
            examples: 0,
            counts: vec![0; features],
            means: zeros.clone(),
            variances: zeros,
        });
    }
    options(flags, true).moments(plan, path).map_err(|error| explain(error, plan))
}

/// Adds the site's flags to its copy of the final plan, so that `windlass eval` reads files as training did.
pub(super) fn save_local_plan(directory: &Path, flags: &SiteFlags, is_trainer: bool) -> Outcome<()> {
    let Some(path) = &flags.data else { return Ok(()) };
    let plan = local_plan(&run_dir::read_plan(&directory.join(PLAN_FILE))?, path, flags, is_trainer)?;
    run_dir::write_whole(directory, PLAN_FILE, &plan.to_text())
}

/// The plan with which this site loads its data.
fn local_plan(plan: &Plan, path: &Path, flags: &SiteFlags, is_trainer: bool) -> Outcome<Plan> {
    options(flags, is_trainer).local_plan(plan, path).map_err(|error| explain(error, plan))
}

fn options(flags: &SiteFlags, is_trainer: bool) -> SiteDataOptions {
    SiteDataOptions {
        dropped: flags.drop_column.clone(),
        fills_missing: flags.missing == MissingFlag::Mean,
        rows_min: flags.min_rows,
        validates_only: !is_trainer,
    }
}

/// Replaces the hints that name flags which a site does not have.
fn explain(error: DataError, plan: &Plan) -> Failure {
    let columns = format!(
        "the study's columns are {} and {}",
        plan.data.schema.features.join(", "),
        plan.data.label_column
    );
    let hint = match error {
        DataError::NoValue { .. } => "fill in the cell, or pass `--missing mean`".to_owned(),
        DataError::Cell { .. } | DataError::Undecided { .. } => {
            "a study needs an unambiguous value in every numeric or boolean cell; correct the file, and repeat the \
             command"
                .to_owned()
        }
        DataError::UnknownColumn { .. } => format!("{columns}; ignore any other with `--drop-column`"),
        DataError::MissingColumn { .. } => columns,
        _ => return Failure::of(Exit::Input, error),
    };
    Failure::new(Exit::Input, Problem::new(error).message).with_hint(hint)
}
