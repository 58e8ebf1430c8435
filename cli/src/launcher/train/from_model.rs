//! Begins a run from the values of a finished model, or goes on with the run that has made it.

use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::ids::{Examples, Step};
use windlass_common::plan::Plan;
use windlass_ps::{Progress, begin_with};

use crate::args::TrainFlags;
use crate::error::{Failure, OrExit, Outcome};
use crate::run_dir::model_file;
use crate::run_dir::summary::Summary;
use crate::run_dir::{CHECKPOINTS, MODEL_FILE, PLAN_FILE};
use crate::ui::format::{counted, grouped};
use crate::ui::shell;

/// The result of a finished run, once the run has been gone on with.
const BEFORE_FILE: &str = "model-before.safetensors";

/// The file of the model that `--from` names: a model's file, or the directory of a finished run.
///
/// # Errors
/// If there is none.
fn file_of(from: &Path) -> Outcome<PathBuf> {
    let file = if from.is_dir() { from.join(MODEL_FILE) } else { from.to_owned() };
    match file.is_file() {
        true => Ok(file),
        false if from.join(PLAN_FILE).exists() => {
            let run = shell::path(from);
            let sentence = format!(
                "--from {run} holds a run that is not finished; go on with it by --resume {run}, or write a model out of a \
                 checkpoint: windlass checkpoint export {run} --to model.safetensors"
            );
            Err(Failure::new(Exit::Input, sentence))
        }
        false => Err(Failure::new(Exit::Input, format!("--from {} is no model and no run", from.display()))),
    }
}

/// Takes over from the model that `--from` names what the flags do not say: the model's name, if its plan is
/// beside it, and the names of classes and features, by which the data are matched. Returns its file.
///
/// # Errors
/// If there is no such model.
pub(super) fn take_names(flags: &mut TrainFlags) -> Outcome<Option<PathBuf>> {
    let Some(from) = &flags.from else { return Ok(None) };
    let file = file_of(from)?;
    let recipe = &mut flags.source.recipe;
    let plan = file.parent().map(|folder| folder.join(PLAN_FILE)).filter(|plan| plan.exists());
    if let (Some(plan), false) = (plan, flags.names_model) {
        recipe.model = crate::run_dir::read_plan(&plan)?.model.name;
    }
    let names = model_file::names(&file)?;
    if recipe.table.classes.is_empty() {
        recipe.table.classes = names.classes;
    }
    recipe.table.features = names.features;
    Ok(Some(file))
}

/// Makes a run that has just been planned begin from the values in this file.
///
/// # Errors
/// If it is another model than the plan's, or the values cannot be written for the servers.
pub(super) fn begin(file: &Path, directory: &Path, checkpoints: Option<&str>, plan: &Plan) -> Outcome<()> {
    hand_over(file, directory, checkpoints, plan, Progress::default())
}

/// Makes a run that has just been planned begin with these values.
///
/// # Errors
/// If they cannot be written for the servers.
pub(super) fn begin_with_values(
    values: &[f32],
    directory: &Path,
    checkpoints: Option<&str>,
    plan: &Plan,
) -> Outcome<()> {
    let usual = directory.join(CHECKPOINTS).display().to_string();
    begin_with(directory, checkpoints.unwrap_or(&usual), plan, values, Progress::default())
        .or_fail(Exit::System, "could not hand the first values to the servers")
}

fn hand_over(
    file: &Path,
    directory: &Path,
    checkpoints: Option<&str>,
    plan: &Plan,
    progress: Progress,
) -> Outcome<()> {
    let mut values = model_file::load(file, plan)?;
    plan.result_schema().begin(&plan.model.variables, &mut values);
    let usual = directory.join(CHECKPOINTS).display().to_string();
    begin_with(directory, checkpoints.unwrap_or(&usual), plan, &values, progress)
        .or_fail(Exit::System, format!("could not hand the values of {} to the servers", file.display()))
}

/// Goes on with a finished run, if `plan` has it train for longer than it has. Its result stays beside the new
/// one.
///
/// # Errors
/// Says how much has been trained, if that is all.
pub(super) fn go_on(directory: &Path, plan: &Plan, found: &Summary) -> Outcome<()> {
    let number = |name: &str| found.get(name).and_then(serde_json::Value::as_u64).unwrap_or(0);
    let (examples, rounds) = (number("examples"), number("rounds"));
    let goal = plan.goal();
    if goal.position(Step(rounds), Examples(examples)) >= goal.total() {
        let passes = plan.training.passes;
        let (done, more) = match rounds {
            0 => (format!("{passes} passes"), format!("--passes {}", 2.0 * passes)),
            rounds => (
                counted(u32::try_from(rounds).unwrap_or(u32::MAX), "round"),
                format!("--rounds {}", 2 * rounds),
            ),
        };
        let sentence = format!(
            "--resume {} holds a finished run of {done} ({} examples); to train on, say how many it shall have in all, such \
             as {more}",
            directory.display(),
            grouped(examples)
        );
        return Err(Failure::usage(sentence));
    }
    let result = directory.join(MODEL_FILE);
    let location = windlass_ps::checkpoint_location(directory);
    let (steps, abandoned) = (number("steps"), number("steps_abandoned"));
    hand_over(
        &result,
        directory,
        location.as_deref(),
        plan,
        Progress { examples, steps, abandoned, rounds },
    )?;
    let before = directory.join(BEFORE_FILE);
    std::fs::rename(&result, &before).or_fail(Exit::System, format!("could not write {}", before.display()))
}
