//! Decides how a new run encodes the columns of its CSV data.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::{Partition, Plan, Schema};
use windlass_process::{Failure, OrExit, Outcome, remark_once, shell};
use windlass_runs::evaluation::warnings::warn_about;
use windlass_worker::data::{self, ColumnKind, Data, DataError, Extent, InferredColumn};

use super::table::{Table, list, note_if_named_like_ids, warn_if_similar};

/// Loads the data of a new run, and adds its boolean and categorical columns to the plan's schema.
///
/// # Errors
/// If the data cannot be read, or a column cannot be a feature.
pub(super) fn load(plan: &mut Plan, path: &Path, may_choose_label: bool) -> Outcome<Data> {
    let mut table = Table::open(plan, path, may_choose_label)?;
    // With `--init-from`, the model has already fixed the columns.
    let may_infer = plan.data.schema.features.is_empty();
    if let Some(table) = table.as_mut().filter(|table| table.has_problems()) {
        infer(plan, table, path)?;
    }
    // Trying first saves numeric files a second read. A file with a text column fails on its first row.
    let loaded = match (data::load_for_plan(plan, path), &mut table) {
        (Err(DataError::Cell { .. } | DataError::NoValue { .. }), Some(table)) if may_infer => {
            infer(plan, table, path)?;
            data::load_for_plan(plan, path)
        }
        (loaded, _) => loaded,
    };
    let loaded = loaded.or_exit(Exit::Input)?;
    if loaded.names.features.is_empty() && !plan.data.schema.categories.is_empty() {
        return Err(Failure::usage("`--categories` requires CSV data"));
    }
    if plan.clients.partition != Partition::Own {
        let numeric =
            loaded.names.features.iter().filter(|name| !plan.data.schema.categories.contains_key(*name));
        numeric.for_each(|name| note_if_named_like_ids(name));
    }
    announce(&plan.data.schema);
    warn_about([&loaded.train, &loaded.test]);
    Ok(loaded)
}

fn infer(plan: &mut Plan, table: &mut Table, path: &Path) -> Outcome<()> {
    let columns = table.infer(plan, Extent::Whole)?.columns;
    check_usable(&columns, plan, table)?;
    if plan.clients.partition == Partition::Own {
        check_declared(&columns, path)?;
    }
    for InferredColumn { name, kind, .. } in columns {
        if let ColumnKind::Categorical(categories) = kind {
            warn_if_similar(&name, &categories);
            plan.data.schema.categories.insert(name, categories);
        } else if kind == ColumnKind::Boolean {
            plan.data.schema.booleans.insert(name);
        }
    }
    Ok(())
}

/// Reports all unusable columns at once, with the flags that make the next attempt succeed.
fn check_usable(columns: &[InferredColumn], plan: &Plan, table: &mut Table) -> Outcome<()> {
    let mut incomplete = Vec::new();
    for InferredColumn { name, kind, has_missing, .. } in columns {
        match kind {
            ColumnKind::Unusable(why) => table.add_unusable(name, why),
            ColumnKind::Numeric | ColumnKind::Boolean if *has_missing => {
                incomplete.push(shell::word(name).into_owned())
            }
            _ => {}
        }
    }
    // Private data does not accept `--missing mean`. If this is the only problem, loading reports it with its line.
    let can_fill = plan.data.schema.missing.is_none()
        && plan.clients.partition != Partition::Own
        && plan.aggregator.privacy.is_none();
    if can_fill && !incomplete.is_empty() && table.has_problems() {
        table.add_problem(format!("missing values in {}", list(&incomplete)), "--missing mean".into());
    }
    table.check()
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
