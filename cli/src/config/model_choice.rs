//! Chooses a built-in model that fits the data.

use windlass_common::exit::Exit;
use windlass_common::plan::{Model, Plan};
use windlass_worker::data::{Data, check_input_shape};
use windlass_worker::models::by_name;

use crate::error::{Failure, OrExit, Outcome};
use crate::ui::format::pluralize;
use crate::ui::{remark_once, shell};

/// The model for data with the shape of MNIST, and the placeholder until the data is loaded.
pub(super) const DEFAULT_MODEL: &str = "2nn";
/// Up to this many distinct numbers are plausible classes, such as ratings.
const FEW_CLASSES: usize = 20;

/// Returns the `requested` model, or chooses one if there is none.
///
/// # Errors
/// If the requested model does not fit, or a model is to be chosen for labels that do not look like classes.
pub(super) fn choose(requested: Option<&str>, plan: &Plan, data: &Data) -> Outcome<Model> {
    let (features, classes) = (data.train.feature_count(), data.train.classes());
    let fitting = match requested {
        Some("softmax") => format!("mlp:{features}-{classes}"),
        _ => default_for(features, classes),
    };
    let name = requested.unwrap_or(&fitting);
    let model = by_name(name).or_fail(Exit::Usage, "--model")?;
    // `--classes`, or a model with one output per label, confirms that the labels are classes.
    let is_confirmed =
        !plan.data.schema.classes.is_empty() || requested.is_some() && model.input().classes == classes;
    if !is_confirmed && !data.names.features.is_empty() {
        check_labels(&plan.data.label_column, data, &fitting)?;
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
    by_name(name).is_ok_and(|model| default_for(model.input().features, model.input().classes) == name)
}

fn default_for(features: usize, classes: usize) -> String {
    match (features, classes) {
        (784, 10) => DEFAULT_MODEL.to_owned(),
        _ => format!("mlp:{features}-{}-{classes}", (features + classes).clamp(16, 200)),
    }
}

fn check_labels(column: &str, data: &Data, fitting: &str) -> Outcome<()> {
    let (labels, rows) = (&data.names.classes, data.train.len() + data.test.len());
    let count = labels.len();
    let confirm = format!("if these are {count} classes, pass `--model {fitting}`");
    let (problem, hint) = if count == 1 {
        (
            "has only one class".to_owned(),
            "choose another `--label-column`, or list all classes with `--classes`".to_owned(),
        )
    } else if is_continuous(labels, rows) {
        (
            format!(
                "looks like a continuous target ({count} distinct numbers in {rows} rows), but built-in models only classify"
            ),
            format!(
                "for regression, train a script with `windlass train -- python train.py`; otherwise bin the target, or choose another `--label-column`; {confirm}"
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

/// Whether these distinct labels, in sorted order, look like measurements rather than classes.
fn is_continuous(labels: &[String], rows: usize) -> bool {
    let numbers: Result<Vec<f64>, _> = labels.iter().map(|label| label.replace(',', ".").parse()).collect();
    let Ok(numbers) = numbers else { return false };
    if numbers.len() <= FEW_CLASSES {
        return numbers.len() > rows / 2 && numbers.iter().any(|number| number.fract() != 0.0);
    }
    let counts_from =
        |first: u32| numbers.iter().zip(first..).all(|(&number, index)| number == f64::from(index));
    !counts_from(0) && !counts_from(1)
}
