//! Scores the result of a run on the test data.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_worker::models::Score;

use crate::args::EvalFlags;
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::dataset;
use crate::evaluation::scorer::{self, Scorer};
use crate::run_dir::model_file;
use crate::run_dir::{MODEL_FILE, PLAN_FILE};
use crate::ui::format::percent;

/// Loads the model of a run, scores it, and prints accuracy and loss.
///
/// # Errors
/// If the directory holds no finished run, its files do not fit each other, or the data is not there.
pub(crate) fn run(flags: &EvalFlags) -> Outcome<()> {
    let (plan, values) = result(&flags.run)?;
    let (scorer, same_data) = dataset::of_plan_on_any(&plan, flags.data.as_deref())?;
    // The plan of a run whose workers have data of their own knows none.
    if !same_data && !plan.data.fingerprint.is_empty() {
        crate::ui::remark("note: these are other examples than those that the run was to be scored on");
    }
    let score = scorer.score(&values, scorer::all_cores()).or_exit(Exit::System)?;
    let classes = if flags.by_class { by_class(&plan, &scorer, &values)? } else { Vec::new() };
    if flags.json {
        let mut result = serde_json::json!({
            "name": plan.name,
            "model": plan.model.name,
            "mode": plan.mode.to_string(),
            "examples": score.examples,
            "test_accuracy": score.accuracy(),
            "test_loss": score.loss(),
            "same_data": same_data,
        });
        if flags.by_class {
            let of = |(name, score): &(String, Score)| serde_json::json!({ "class": name, "examples": score.examples, "correct": score.correct });
            result["classes"] = classes.iter().map(of).collect();
        }
        return crate::ui::print(&format!("{result:#}\n"));
    }
    crate::ui::print(&format!(
        "test accuracy {} ({} of {} examples), test loss {:.4}\n",
        percent(score.accuracy()),
        score.correct,
        score.examples,
        score.loss()
    ))?;
    let widest = classes.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    for (name, score) in &classes {
        let share = if score.examples == 0 { "-".to_owned() } else { percent(score.accuracy()) };
        crate::ui::print(&format!("{name:<widest$}  {share:>8} of {}\n", score.examples))?;
    }
    Ok(())
}

/// The name and the score of each class.
fn by_class(plan: &Plan, scorer: &Scorer, values: &[f32]) -> Outcome<Vec<(String, Score)>> {
    let scores = scorer.score_classes(values).or_exit(Exit::System)?;
    let name =
        |class: usize| plan.data.schema.classes.get(class).cloned().unwrap_or_else(|| class.to_string());
    Ok(scores.into_iter().enumerate().map(|(class, score)| (name(class), score)).collect())
}

/// The plan of a finished run and the values of its model, which is built in.
///
/// # Errors
/// If the directory holds no such run, or its files do not fit each other.
pub(crate) fn result(run: &Path) -> Outcome<(Plan, Vec<f32>)> {
    // Beside its result a run may have another model, which is named by its file.
    let (run, file) = match run.parent().filter(|_| run.is_file()) {
        Some(folder) => (folder, run.to_owned()),
        None => (run, run.join(MODEL_FILE)),
    };
    let plan_file = run.join(PLAN_FILE);
    if !plan_file.exists() {
        let sentence = format!("{} is not the directory of a run: it has no {PLAN_FILE}", run.display());
        return Err(Failure::new(Exit::Input, sentence));
    }
    let plan = crate::run_dir::read_plan(&plan_file)?;
    if !file.exists() {
        let sentence = format!("the run in {} has no result: there is no {MODEL_FILE}", run.display());
        return Err(Failure::new(Exit::Input, sentence));
    }
    if !dataset::is_built_in(&plan.model.name) {
        let sentence = format!(
            "the model {} of this run is not built in, so that it cannot be scored here",
            plan.model.name
        );
        return Err(Failure::new(Exit::Input, sentence));
    }
    let values = model_file::load(&file, &plan)?;
    Ok((plan, values))
}
