//! Validates the models of a complete run at a site, from their files.

use std::path::{Path, PathBuf};

use tokio::task::block_in_place;
use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_common::wire::{RunResult, SiteActivity, Validation};
use windlass_process::{Failure, OrExit, Outcome, remark};
use windlass_runs::run_dir::received::stored_result;
use windlass_runs::run_dir::{self, PLAN_FILE, model_file, read_plan};
use windlass_study::Member;
use windlass_worker::data::Dataset;
use windlass_worker::federated::validation_metrics;
use windlass_worker::models::by_name;

use super::failure;
use super::setup::send_calls;
use super::site_data::load_held_out;
use super::trainer::Trainer;
use crate::args::SiteFlags;
use crate::ui::format::pluralize;

/// Holds the id of the result whose validation the server has acknowledged.
const RECEIPT_FILE: &str = "validated";

/// Evaluates the downloaded models, and reports their metrics. A script's process is left in `slot`.
pub(super) async fn validate(
    member: &mut Member,
    result: &RunResult,
    flags: &SiteFlags,
    slot: &mut Option<Trainer>,
) -> Outcome<()> {
    let directory = member.run_directory();
    let plan = read_plan(&directory.join(PLAN_FILE))?;
    let models =
        Vec::from_iter(result.models().map(|(model, round)| (round, directory.join(model.file_name()))));
    let validations = match &flags.data {
        Some(data) => block_in_place(|| {
            evaluate_built_in(&plan, &models, &load_held_out(&plan, data, flags, member.state().is_trainer)?)
        })?,
        None => {
            let trainer = slot.insert(Trainer::for_validation(&plan, &directory, flags, models)?);
            send_calls(trainer.setup(), &plan, member, |_| SiteActivity::default()).await?;
            trainer.validate().await?
        }
    };
    for ((model, _), Validation { examples, metrics, .. }) in result.models().zip(&validations) {
        let metrics =
            Vec::from_iter(metrics.iter().map(|(name, value)| format!("{name} {value:.4}"))).join(", ");
        remark(&format!("validated {} on {}: {metrics}", model.file_name(), pluralize(*examples, "example")));
    }
    if validations.iter().any(|validation| validation.examples < flags.min_rows) {
        remark(&format!(
            "warning: this site sends no validation metrics, because they cover fewer examples than \
             `--min-rows {}` [too-few-rows]\n\
             hint: validate on more examples, or lower the flag",
            flags.min_rows
        ));
        return Ok(());
    }
    match member.report_validations(result, validations).await.map_err(failure)? {
        true => Ok(()),
        false => Err(Failure::new(Exit::Run, "the run was extended while this site validated its models")
            .with_hint("repeat the command to validate the new ones")),
    }
}

/// Records that the server has this member's validation of the result, if it does.
pub(super) fn save_receipt(member: &Member, result: &RunResult) -> Outcome<()> {
    if member.state().has_validated {
        run_dir::write_whole(&member.run_directory(), RECEIPT_FILE, &result.id)?;
    }
    Ok(())
}

/// Fails if the models in this directory still await their validation, now that the server cannot be reached.
pub(super) fn check_receipt(directory: &Path) -> Outcome<()> {
    let hint = "ask the organizer to run `windlass serve` again, and repeat the command";
    let receipt = std::fs::read_to_string(directory.join(RECEIPT_FILE)).ok();
    match stored_result(directory) {
        Some(result) if receipt.as_ref() == Some(&result.id) => {}
        Some(_) => {
            let problem = "the server cannot be reached, and has not acknowledged this site's validation";
            return Err(Failure::new(Exit::Network, problem).with_hint(hint));
        }
        // Earlier versions recorded neither.
        None => remark(&format!(
            "warning: the server cannot be reached, so nothing is validated [unreachable-server]\n\
             hint: {hint}"
        )),
    }
    Ok(())
}

/// The examples are not scaled, because a model file has the scaling in its first layer.
fn evaluate_built_in(plan: &Plan, models: &[(u64, PathBuf)], examples: &Dataset) -> Outcome<Vec<Validation>> {
    let mut model = by_name(&plan.model.name).or_exit(Exit::Input)?;
    let (found, expected) = (examples.feature_count(), model.input().features);
    if found != expected {
        return Err(Failure::new(
            Exit::Input,
            format!("`--data` has {found} features, but the model takes {expected}"),
        ));
    }
    let evaluate = |(round, file): &(u64, PathBuf)| {
        let metrics = validation_metrics(&mut *model, &model_file::load(file, plan)?, examples);
        Ok(Validation { round: *round, examples: examples.len() as u64, metrics, coverage: None })
    };
    models.iter().map(evaluate).collect()
}
