//! Implements `windlass eval`, which evaluates a trained model on test data.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::metric::{AUC, RMSE};
use windlass_common::plan::{Plan, RatingSchema};
use windlass_worker::data::hashed::{ExampleSource, TrainingFiles};
use windlass_worker::data::ratings::{RatingData, RatingFiles, RatingReader, Ratings, TestRatings};
use windlass_worker::data::{self, DataError, TextFiles};
use windlass_worker::models::EvalMetrics;

use crate::args::EvalFlags;
use crate::config::{columns_in, note_columns};
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::dataset;
use crate::evaluation::hashed::{TrainedHashed, test_source};
use crate::evaluation::recommender::Recommender;
use crate::evaluation::scorer;
use crate::run_dir::model_file;
use crate::ui::format::{percent, pluralize, rating, with_commas};

const OTHER_DATA: &str = "note: the model is evaluated on the given data, not on the run's own test set";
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
    if let Some(schema) = plan.ratings() {
        return evaluate_recommender(flags, &plan, schema, &Recommender::load(&file, &plan, schema.scale)?);
    }
    if plan.hashed().is_some() {
        return evaluate_hashed(flags, &plan, &TrainedHashed::load(&file, &plan)?);
    }
    let parameters = model_file::load(&file, &plan)?;
    let (scorer, same_data) = dataset::of_plan_on_any(&plan, flags.data.as_deref())?;
    crate::ui::warn_about([scorer.train(), scorer.test()]);
    // The plan has no fingerprint if each worker loaded its own data.
    if !same_data && !plan.data.fingerprint.is_empty() {
        let is_training_file = flags.data.as_deref().is_some_and(|path| {
            path.is_file()
                && data::load_for_plan(&plan, path)
                    .is_ok_and(|data| dataset::fingerprint(&data) == plan.data.fingerprint)
        });
        crate::ui::remark(if is_training_file { TRAINING_DATA } else { OTHER_DATA });
    }
    let score = scorer.score(&parameters, scorer::all_cores()).or_exit(Exit::System)?;
    let classes =
        if flags.by_class { scorer.score_classes(&parameters).or_exit(Exit::System)? } else { Vec::new() };
    let metrics = (scorer.test().classes() == 2).then(|| scorer.metrics(&parameters, scorer::all_cores()));
    let auc =
        metrics.transpose().or_exit(Exit::System)?.and_then(|metrics| metrics.metrics.get(AUC).copied());
    print_classifier(flags, &plan, (score, auc), classes, same_data)
}

fn print_classifier(
    flags: &EvalFlags,
    plan: &Plan,
    (score, auc): (EvalMetrics, Option<f64>),
    classes: Vec<EvalMetrics>,
    same_data: bool,
) -> Outcome<()> {
    let name =
        |class: usize| plan.data.schema.classes.get(class).cloned().unwrap_or_else(|| class.to_string());
    let classes = Vec::from_iter((0..).map(name).zip(classes).filter(|_| flags.by_class));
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
        if let Some(auc) = auc {
            result["test_auc"] = auc.into();
        }
        if flags.by_class {
            let to_json = |(name, score): &(String, EvalMetrics)| serde_json::json!({ "class": name, "examples": score.examples, "correct": score.correct });
            result["classes"] = classes.iter().map(to_json).collect();
        }
        return crate::ui::print(&format!("{result:#}\n"));
    }
    crate::ui::print(&format!(
        "test accuracy {} ({} of {} examples), test loss {:.4}{}\n",
        percent(score.accuracy()),
        score.correct,
        score.examples,
        score.loss(),
        auc.map(|auc| format!(", test AUC {auc:.4}")).unwrap_or_default()
    ))?;
    let width = classes.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    for (name, score) in &classes {
        let accuracy = if score.examples == 0 { "-".to_owned() } else { percent(score.accuracy()) };
        crate::ui::print(&format!("{name:<width$}  {accuracy:>7} of {}\n", score.examples))?;
    }
    Ok(())
}

fn evaluate_hashed(flags: &EvalFlags, plan: &Plan, model: &TrainedHashed) -> Outcome<()> {
    let path = dataset::locate(plan, flags.data.as_deref())?;
    let same_data = flags.data.is_none() || TrainingFiles::new(plan, path).verify().is_ok();
    if flags.data.is_some() {
        let own = "note: this is the run's training data, so only its test set is evaluated";
        crate::ui::remark(if same_data { own } else { OTHER_DATA });
    }
    let source = if same_data {
        test_source(plan, path)?
    } else {
        ExampleSource::Labeled(TextFiles::of_test(path).or_exit(Exit::Input)?)
    };
    let totals = model.evaluate(plan, &source)?;
    model.warnings().iter().for_each(|warning| crate::ui::remark(warning));
    let (score, classes, metrics) = (totals.overall(), totals.by_class.clone(), totals.into_metrics());
    let Some(&rmse) = metrics.metrics.get(RMSE) else {
        return print_classifier(flags, plan, (score, metrics.metrics.get(AUC).copied()), classes, same_data);
    };
    let result = serde_json::json!({
        "name": plan.name,
        "model": plan.model.name,
        "mode": plan.mode.to_string(),
        "examples": score.examples,
        "test_rmse": rmse,
        "test_loss": metrics.loss,
        "same_data": same_data,
    });
    crate::ui::print(&match flags.json {
        true => format!("{result:#}\n"),
        false => format!("test RMSE {} ({})\n", rating(rmse), pluralize(score.examples, "example")),
    })
}

fn evaluate_recommender(
    flags: &EvalFlags,
    plan: &Plan,
    schema: &RatingSchema,
    model: &Recommender,
) -> Outcome<()> {
    let path = dataset::locate(plan, flags.data.as_deref())?;
    let (test, same_data) = match flags.data {
        None => RatingData::load(plan, schema, path).and_then(|data| Ok((data.test.load()?, true))),
        Some(_) => given_ratings(plan, schema, path),
    }
    .or_exit(Exit::Input)?;
    let (loss, count) = (model.squared_error(&test), test.values.len() as u64);
    let unknown =
        test.users.iter().zip(&test.items).filter(|&(&user, &item)| !model.knows(user, item)).count();
    if flags.json {
        let result = serde_json::json!({
            "name": plan.name,
            "model": plan.model.name,
            "mode": plan.mode.to_string(),
            "examples": count,
            "examples_unknown": unknown,
            "test_rmse": loss.sqrt(),
            "test_loss": loss,
            "same_data": same_data,
        });
        return crate::ui::print(&format!("{result:#}\n"));
    }
    crate::ui::print(&format!(
        "test RMSE {} ({}, {} with an unknown user or item)\n",
        rating(loss.sqrt()),
        pluralize(count, "rating"),
        with_commas(unknown as u64)
    ))
}

/// The ratings to evaluate on for `--data`, and whether they are the run's own test set.
fn given_ratings(plan: &Plan, schema: &RatingSchema, path: &Path) -> Result<(Ratings, bool), DataError> {
    // Loading fails unless the fingerprint matches.
    let may_be_own = path.is_file() && !plan.data.fingerprint.is_empty();
    let own = may_be_own.then(|| RatingData::load(plan, schema, path).ok()).flatten().map(|data| data.test);
    if let Some(TestRatings::HeldOut(test)) = own {
        crate::ui::remark(
            "note: this is the run's training file, so only its held-out ratings are evaluated",
        );
        return Ok((test, true));
    }
    let file = if path.is_dir() { RatingFiles::part(path, "test")? } else { path.to_owned() };
    let columns = columns_in(&file, plan);
    // A pipe can be read only once.
    if file.is_file() {
        note_columns(&file, &RatingReader::open(&file, &columns)?);
    }
    let ratings = Ratings::read(&file, &columns)?;
    let is_trained = own.is_some() || ratings.fingerprint() == plan.data.fingerprint;
    crate::ui::remark(if is_trained { TRAINING_DATA } else { OTHER_DATA });
    Ok((ratings, false))
}
