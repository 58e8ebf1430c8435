//! Implements `windlass eval`, which evaluates a trained model on test data.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};
use windlass_common::metric::{AUC, RMSE};
use windlass_common::plan::Plan;
use windlass_process::{Failure, Outcome, print, remark_once};
use windlass_runs::evaluation::family::{Rows, SavedModel, TestResults};
use windlass_runs::evaluation::{dataset, load_model};
use windlass_runs::run_dir::{BEST_FILE, model_file, selects_on_test_set};
use windlass_worker::data::{ReadRules, TableFile, TextFiles};
use windlass_worker::models::EvalMetrics;

use crate::args::EvalFlags;
use crate::ui::format::{percent, pluralize, rating, with_commas};

const OWN_DATA: &str = "note: this is the run's training data, so only its test set is evaluated";
const OTHER_DATA: &str = "note: the model is evaluated on the given data, not on the run's own test set";
const SELECTION_DATA: &str = "note: this data selected the model, so this is not a test result\n\
                              hint: pass other data with `--data`, or train with `--validation COUNT`";
const TRAINING_DATA: &str = "warning: this file includes the training rows, so this is not a test result \
                             [test-overlap]\n\
                             hint: omit `--data` to evaluate on the run's test set";

/// Evaluates a run's model and prints its accuracy and loss, or its RMSE.
///
/// # Errors
/// If the directory holds no finished run, its model does not match its plan, or the data is missing.
pub(crate) fn run(flags: &EvalFlags) -> Outcome<()> {
    let (plan, file) = model_file::find_built_in(&flags.run)?;
    if flags.by_class && plan.is_regression() {
        return Err(Failure::usage("`--by-class` requires a classifier").with_hint("remove the flag"));
    }
    let model = load_model(&file, &plan)?;
    let (results, same_data) = evaluate(&*model, &plan, flags.data.as_deref())?;
    let is_test_set = same_data || flags.data.as_deref().is_some_and(|path| is_test_data(&plan, path));
    let is_selection = is_test_set && file.ends_with(BEST_FILE) && selects_on_test_set(&plan);
    if is_selection {
        remark_once(SELECTION_DATA);
    }
    let name =
        |class: usize| plan.data.schema.classes.get(class).cloned().unwrap_or_else(|| class.to_string());
    let classes = Vec::from_iter((0..).map(name).zip(results.by_class.clone()).filter(|_| flags.by_class));
    print(&match flags.json {
        true => format!("{:#}\n", to_json(&plan, &results, (same_data, is_selection), &classes)),
        false => to_text(&results, if is_selection { "selection" } else { "test" }, &classes),
    })
}

/// Evaluates the model on the rows that `--data` stands for. Also returns whether they are the run's own test set.
fn evaluate(model: &dyn SavedModel, plan: &Plan, path: Option<&Path>) -> Outcome<(TestResults, bool)> {
    let copy = path.and_then(|path| model.plan_for_copy(plan, path));
    let (plan, rows, remark) = match (path, &copy) {
        (None, _) => (plan, Rows::TestSetOf(dataset::locate(plan, None)?), None),
        (Some(path), Some(copy)) if dataset::test_path(plan).is_none() => {
            (copy, Rows::TestSetOf(path), Some(OWN_DATA))
        }
        (Some(path), _) if includes_training_rows(plan, path, copy.is_some()) => {
            (plan, Rows::All(path), Some(TRAINING_DATA))
        }
        (Some(path), _) => (plan, Rows::All(path), Some(OTHER_DATA)),
    };
    let results = model.evaluate(plan, rows, remark_once)?;
    // The plan has no fingerprint if each worker loaded its own data.
    if let Some(text) = remark.or(results.has_changed.then_some(OTHER_DATA))
        && !plan.data.fingerprint.is_empty()
    {
        remark_once(text);
    }
    let same_data = matches!(rows, Rows::TestSetOf(_)) && !results.has_changed;
    Ok((results, same_data))
}

/// Whether the files to evaluate on are among the run's training files, or among those of its copy at `path`.
fn includes_training_rows(plan: &Plan, path: &Path, is_copy: bool) -> bool {
    let data = if is_copy { path } else { Path::new(&plan.data.path) };
    let Ok(Some(files)) = TextFiles::of_plan(data, plan) else { return false };
    includes_any(plan, path, &files.train)
}

/// Whether the files to evaluate on are among the run's test files.
fn is_test_data(plan: &Plan, path: &Path) -> bool {
    let files = TextFiles::of_plan(Path::new(&plan.data.path), plan);
    files.is_ok_and(|files| files.is_some_and(|files| includes_any(plan, path, &files.test)))
}

fn includes_any(plan: &Plan, path: &Path, files: &[TableFile]) -> bool {
    let resolved = |file: &TableFile| file.canonicalize().unwrap_or_else(|_| file.to_path_buf());
    let files = BTreeSet::from_iter(files.iter().map(resolved));
    TextFiles::of_test(path, ReadRules::of(plan))
        .is_ok_and(|given| given.iter().any(|file| files.contains(&resolved(file))))
}

fn to_json(
    plan: &Plan,
    results: &TestResults,
    (same_data, is_selection): (bool, bool),
    classes: &[(String, EvalMetrics)],
) -> Value {
    let class = |(name, score): &(String, EvalMetrics)| json!({ "class": name, "examples": score.examples, "correct": score.correct });
    let metrics = &results.metrics;
    let mut result = json!({
        "name": plan.name,
        "model": plan.model.name,
        "mode": plan.mode.to_string(),
        "examples": results.examples,
    });
    let optional = [
        ("examples_unknown", results.unknown.map(Value::from)),
        ("test_accuracy", metrics.accuracy.map(Value::from)),
        ("test_rmse", metrics.metrics.get(RMSE).map(|&rmse| rmse.into())),
        ("test_loss", metrics.loss.map(Value::from)),
        ("same_data", Some(same_data.into())),
        ("selected_on_data", is_selection.then_some(true.into())),
        ("test_auc", metrics.metrics.get(AUC).map(|&auc| auc.into())),
        ("classes", (!classes.is_empty()).then(|| classes.iter().map(class).collect())),
    ];
    optional
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
        .for_each(|(key, value)| result[key] = value);
    result
}

/// `set` is the word that precedes each metric.
fn to_text(results: &TestResults, set: &str, classes: &[(String, EvalMetrics)]) -> String {
    let (metrics, examples) = (&results.metrics, results.examples);
    if let Some(&rmse) = metrics.metrics.get(RMSE) {
        let counts = results.unknown.map_or(pluralize(examples, "example"), |unknown| {
            format!(
                "{}, {} with an unknown user or item",
                pluralize(examples, "rating"),
                with_commas(unknown)
            )
        });
        return format!("{set} RMSE {} ({counts})\n", rating(rmse));
    }
    let mut text = format!(
        "{set} accuracy {} ({} of {examples} examples), {set} loss {:.4}{}\n",
        percent(metrics.accuracy.unwrap_or(f64::NAN)),
        results.by_class.iter().map(|class| class.correct).sum::<u64>(),
        metrics.loss.unwrap_or(f64::NAN),
        metrics.metrics.get(AUC).map(|auc| format!(", {set} AUC {auc:.4}")).unwrap_or_default()
    );
    let width = classes.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    for (name, score) in classes {
        let accuracy = if score.examples == 0 { "-".to_owned() } else { percent(score.accuracy()) };
        text += &format!("{name:<width$}  {accuracy:>7} of {}\n", score.examples);
    }
    text
}
