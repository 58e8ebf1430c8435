//! Decides how a new run encodes the columns of its CSV data.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::{Partition, Plan, Schema};
use windlass_worker::data::{self, ColumnKind, Data, DataError, InferredColumn};

use crate::error::{Failure, OrExit, Outcome};
use crate::ui::{remark_once, shell, warn_about};

/// The most columns that a message lists.
const LISTED_MAX: usize = 20;

/// Loads the data of a new run, and adds its boolean and categorical columns to the plan's schema.
///
/// # Errors
/// If the data cannot be read, or a column cannot be a feature.
pub(super) fn load(plan: &mut Plan, path: &Path, may_choose_label: bool) -> Outcome<Data> {
    if may_choose_label && let Some(name) = data::other_label_column(path) {
        plan.data.label_column = name.into();
        remark_once(&format!("note: using `--label-column {name}`"));
    }
    // With `--init-from`, the model has already fixed the columns.
    let may_infer = plan.data.schema.features.is_empty();
    // Trying first saves numeric files a second read. A file with a text column fails on its first row.
    let loaded = match data::load_for_plan(plan, path) {
        Err(DataError::Cell { .. } | DataError::NoValue { .. }) if may_infer => {
            infer(plan, path)?;
            data::load_for_plan(plan, path)
        }
        loaded => loaded,
    };
    let loaded = loaded.or_exit(Exit::Input)?;
    if loaded.names.features.is_empty() && !plan.data.schema.categories.is_empty() {
        return Err(Failure::usage("`--categories` requires CSV data"));
    }
    announce(&plan.data.schema);
    warn_about([&loaded.train, &loaded.test]);
    Ok(loaded)
}

fn infer(plan: &mut Plan, path: &Path) -> Outcome<()> {
    let columns = data::infer_columns(plan, path).or_exit(Exit::Input)?;
    check_usable(&columns, plan, path)?;
    if plan.clients.partition == Partition::Own {
        check_declared(&columns, path)?;
    }
    for InferredColumn { name, kind, .. } in columns {
        if let ColumnKind::Categorical(categories) = kind {
            plan.data.schema.categories.insert(name, categories);
        } else if kind == ColumnKind::Boolean {
            plan.data.schema.booleans.insert(name);
        }
    }
    Ok(())
}

/// Reports all unusable columns at once, with the flags that make the next attempt succeed.
fn check_usable(columns: &[InferredColumn], plan: &Plan, path: &Path) -> Outcome<()> {
    let (mut problems, mut flags, mut incomplete) = (Vec::new(), Vec::new(), Vec::new());
    for InferredColumn { name, kind, has_missing } in columns {
        let name = shell::word(name).into_owned();
        match kind {
            ColumnKind::Unusable(why) if problems.len() < LISTED_MAX => {
                problems.push(format!("column {name}: {why}"));
                flags.push(format!("--drop-column {name}"));
            }
            ColumnKind::Numeric | ColumnKind::Boolean if *has_missing => incomplete.push(name),
            _ => {}
        }
    }
    if problems.is_empty() {
        return Ok(());
    }
    // A study does not accept `--missing mean`.
    if !incomplete.is_empty()
        && plan.data.schema.missing.is_none()
        && plan.clients.partition != Partition::Own
    {
        problems.push(format!("missing values in {}", list(&incomplete)));
        flags.push("--missing mean".into());
    }
    let message = format!("not every column of {} can be a feature", path.display());
    Err(Failure::new(Exit::Input, message).with_details(problems).with_hint(format!(
        "correct the data, or add `{}`; if a column is categorical, list its values with `--categories COLUMN=VALUE,...`",
        flags.join(" ")
    )))
}

/// Every participant receives the plan, so it must not contain text from a private file. Neither must this error,
/// which `windlass join` shares with the other nodes.
fn check_declared(columns: &[InferredColumn], path: &Path) -> Outcome<()> {
    let undeclared = columns.iter().filter(|column| matches!(column.kind, ColumnKind::Categorical(_)));
    let flags = Vec::from_iter(
        undeclared.map(|column| format!("--categories {}=VALUE,...", shell::word(&column.name))),
    );
    if flags.is_empty() {
        return Ok(());
    }
    let message = format!(
        "{} has text columns, and categories are not inferred from private data because all sites receive them",
        path.display()
    );
    Err(Failure::new(Exit::Input, message).with_hint(format!(
        "list the categories of all sites with `{}`, or use `--drop-column`",
        flags.join(" ")
    )))
}

fn announce(schema: &Schema) {
    let booleans = Vec::from_iter(schema.booleans.iter().map(|name| shell::word(name).into_owned()));
    if !booleans.is_empty() {
        remark_once(&format!("note: boolean columns, encoded as 1 and 0: {}", list(&booleans)));
    }
    let describe = |name: &String| format!("{} ({})", shell::word(name), schema.width(name));
    let categorical = Vec::from_iter(schema.categories.keys().map(describe));
    if !categorical.is_empty() {
        remark_once(&format!("note: one-hot encoded columns (number of categories): {}", list(&categorical)));
    }
}

fn list(items: &[String]) -> String {
    match items.len().saturating_sub(LISTED_MAX) {
        0 => items.join(", "),
        more => format!("{} and {more} more", items[..LISTED_MAX].join(", ")),
    }
}
