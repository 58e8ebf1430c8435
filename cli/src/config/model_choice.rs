//! Chooses a built-in model that fits the data.

use windlass_common::exit::Exit;
use windlass_common::metric::{ACCURACY, AUC, LOG_LOSS, LOSS, RMSE};
use windlass_common::plan::{Model, Partition, Plan};
use windlass_process::{Failure, OrExit, Outcome, remark_once, shell};
use windlass_worker::data::hashed::is_continuous;
use windlass_worker::data::{ColumnKind, Data, Extent, FileKind, Hashing, check_input_shape};
use windlass_worker::models::{HashedModel, by_name};

use super::run_config::{DEFAULT_MODEL, RunConfig, Workload, data_source};
use super::table::Table;
use crate::args::{Flag, Task};
use crate::ui::format::pluralize;

/// Up to this many distinct numbers are plausible classes, such as ratings.
const FEW_CLASSES: usize = 20;

impl RunConfig {
    /// The model with hashed features for a run without `--model`, if no dense model can take its data.
    pub(crate) fn hashed_model_for_data(&self, draft: &Plan) -> Option<&'static str> {
        let flags = &self.settings.data;
        let is_open = flags.model.is_none() && self.init_from.is_none() && self.workload == Workload::BuiltIn;
        if is_open && self.task() == Some(Task::Regression) {
            remark_once("note: using `--model linear` for a regression");
            return Some(HashedModel::LINEAR);
        }
        if !is_open || !flags.categories.is_empty() || draft.clients.partition == Partition::Own {
            return None;
        }
        // Loading the data reports any error again.
        let mut plan = draft.clone();
        let table = Table::open(&mut plan, &data_source(&self.settings), !self.given.has(Flag::LabelColumn))
            .ok()??;
        let (name, reason) = match table.overview.kind {
            FileKind::Libsvm => (HashedModel::LOGISTIC, "a LIBSVM file".to_owned()),
            _ if table.files.are_parts => (HashedModel::LOGISTIC, "a directory of part files".to_owned()),
            _ if !flags.categorical.is_empty() => (HashedModel::LOGISTIC, "`--categorical`".to_owned()),
            _ => hashed_model_for_columns(&plan, &table, self.task(), Extent::Sample)?,
        };
        if !table.has_problems() {
            let is_open = name == HashedModel::LOGISTIC && self.task().is_none();
            let otherwise = if is_open { ", or `linear` if the label is a number" } else { "" };
            remark_once(&format!("note: using `--model {name}` for {reason}{otherwise}"));
        }
        Some(name)
    }
}

/// The model that a table's columns call for, and why.
fn hashed_model_for_columns(
    plan: &Plan,
    table: &Table,
    task: Option<Task>,
    extent: Extent,
) -> Option<(&'static str, String)> {
    let found = table.infer(plan, extent).ok()?;
    let is_continuous = found.is_continuous && task.is_none();
    if is_continuous && found.extent == Extent::Whole {
        return Some((HashedModel::LINEAR, "a continuous label".to_owned()));
    }
    if let Some(column) = found.columns.iter().find(|column| column.hashing == Hashing::Needed) {
        return Some((HashedModel::LOGISTIC, format!("the ids in column {}", shell::word(&column.name))));
    }
    // Later rows may have more categories, or fill the gaps between numbered classes.
    let is_in_doubt = is_continuous || found.columns.iter().any(|column| column.kind != ColumnKind::Numeric);
    (is_in_doubt && found.extent == Extent::Sample)
        .then(|| hashed_model_for_columns(plan, table, task, Extent::Whole))?
}

/// Checks that a built-in model has the metric of `--metric`.
pub(super) fn check_metric(plan: &Plan) -> Outcome<()> {
    let offered: &[&str] = match plan.data.schema.classes.len() {
        _ if plan.is_regression() => &[RMSE, LOSS],
        2 => &[ACCURACY, AUC, LOG_LOSS, LOSS],
        _ => &[ACCURACY, LOG_LOSS, LOSS],
    };
    match &plan.metric {
        Some(metric) if !offered.contains(&metric.to_string().as_str()) => {
            let task = if plan.is_regression() {
                "a regression".to_owned()
            } else {
                format!("{} classes", plan.data.schema.classes.len())
            };
            Err(Failure::usage(format!("the model {} has no metric {metric} for {task}", plan.model.name))
                .with_hint(format!("pass `--metric` with one of {}", offered.join(", "))))
        }
        _ => Ok(()),
    }
}

/// Returns the `requested` model, or chooses one if there is none.
///
/// # Errors
/// If the requested model does not fit, or a model is to be chosen for labels that do not look like classes.
pub(super) fn choose(
    requested: Option<&str>,
    task: Option<Task>,
    plan: &Plan,
    data: &Data,
) -> Outcome<Model> {
    let (features, classes) = (data.train.feature_count(), data.train.classes());
    let fitting = match requested {
        Some("softmax") => format!("mlp:{features}-{classes}"),
        _ => default_for(features, classes),
    };
    let name = requested.unwrap_or(&fitting);
    let model = by_name(name).or_fail(Exit::Usage, "--model")?;
    // A flag, or a model with one output per label, confirms that the labels are classes.
    let is_confirmed = task == Some(Task::Classification)
        || !plan.data.schema.classes.is_empty()
        || requested.is_some() && model.input().classes == classes;
    if !is_confirmed && !data.names.features.is_empty() {
        check_labels(&plan.data.label_column, data)?;
    }
    check_input_shape(name, model.input(), data).map_err(|error| {
        Failure::of(Exit::Input, error)
            .with_hint(format!("try `--model {fitting}`; the hidden layers are up to you"))
    })?;
    if requested.is_none() && (name != DEFAULT_MODEL || !data.names.features.is_empty()) {
        let inputs = pluralize(features as u64, "input");
        remark_once(&format!("note: using `--model {name}` for {inputs} and {classes} classes"));
    }
    Ok(Model::new(name, model.variables()))
}

/// Whether this is the model that its data gets without `--model`.
pub(super) fn is_default(name: &str) -> bool {
    [HashedModel::LOGISTIC, HashedModel::LINEAR].contains(&name)
        || by_name(name).is_ok_and(|model| default_for(model.input().features, model.input().classes) == name)
}

fn default_for(features: usize, classes: usize) -> String {
    match (features, classes) {
        (784, 10) => DEFAULT_MODEL.to_owned(),
        _ => format!("mlp:{features}-{}-{classes}", (features + classes).clamp(16, 200)),
    }
}

fn check_labels(column: &str, data: &Data) -> Outcome<()> {
    let (labels, rows) = (&data.names.classes, data.train.len() + data.test.len());
    let count = labels.len();
    let confirm = format!("if these are {count} classes, pass `--task classification`");
    let (problem, hint) = if count == 1 {
        (
            "has only one class".to_owned(),
            "choose another `--label-column`, or list all classes with `--classes`".to_owned(),
        )
    } else if is_continuous(labels, rows) {
        (
            format!(
                "looks like a continuous target ({count} distinct numbers in {rows} rows), but this model only classifies"
            ),
            format!(
                "for regression, pass `--model linear` or train a script; otherwise bin the target, or choose another `--label-column`; {confirm}"
            ),
        )
    } else if count > FEW_CLASSES.max(rows / 2) {
        (
            format!("looks like an identifier ({count} distinct values in {rows} rows)"),
            format!("choose another `--label-column`; {confirm}"),
        )
    } else {
        return Ok(());
    };
    let message = format!("the column {} of {} {problem}", shell::word(column), data.source.display());
    Err(Failure::new(Exit::Input, message).with_hint(hint))
}
