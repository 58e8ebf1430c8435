//! Assigns a role to each column of a CSV file, and matches the feature columns against the expected schema.

use std::collections::HashMap;
use std::path::Path;
use std::rc::Rc;

use windlass_common::plan::{DecimalSeparator, Schema};

use super::layout::{FileKind, FileLayout};
use super::names::NameIndex;
use super::overview::select_columns;
use super::rows::RowFormat;
use super::table::quote;
use super::{ColumnOptions, DataError, DataNames, TableFile};

/// The requirements on a CSV file, which depend on whether it is used for training, testing or prediction.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileRole<'a> {
    /// Whether the examples belong to clients, as training examples do.
    pub(super) has_owners: bool,
    /// Whether the examples have labels. A file for prediction needs no labels and may have extra columns.
    pub(super) has_labels: bool,
    /// The class and feature names that the file must match.
    pub(super) expected: Option<ExpectedSchema<'a>>,
}

/// The ordered class and feature names that a file must match, with the settings for parsing it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpectedSchema<'a> {
    /// The class names, indexed by label.
    pub(super) classes: &'a [String],
    /// The names of the feature columns, in the order of the model's inputs.
    pub(super) features: &'a [String],
    /// The decimal separator to use if the file's numbers do not determine one.
    pub(super) decimal: Option<DecimalSeparator>,
    /// The replacements for missing feature values. Empty if they have not been determined yet.
    pub(super) fill_values: &'a [f32],
    /// The source of this schema, for error messages.
    pub(super) origin: &'a str,
}

impl<'a> ExpectedSchema<'a> {
    /// Converts a plan's schema, or returns `None` if it names neither classes nor features.
    pub(super) fn from_schema_if_named(schema: &'a Schema) -> Option<Self> {
        let has_names = !schema.classes.is_empty() || !schema.features.is_empty();
        has_names.then(|| Self::from_schema(schema))
    }

    pub(super) fn from_schema(schema: &'a Schema) -> Self {
        let Schema { classes, features, decimal, missing: fill_values, .. } = schema;
        let fill_values = fill_values.as_deref().unwrap_or_default();
        Self { classes, features, decimal: *decimal, fill_values, origin: "the plan" }
    }

    /// Uses the names from the training data as the schema for the remaining data.
    pub(super) fn from_names(DataNames { classes, features, missing: fill_values }: &'a DataNames) -> Self {
        Self { classes, features, decimal: None, fill_values, origin: "the plan" }
    }
}

/// How a column of a CSV file is used.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ColumnRole {
    /// The feature with this index.
    Feature(usize),
    Label,
    Group,
    /// A column that is ignored.
    Dropped,
    /// An empty column, such as the one after a trailing comma.
    Unused,
}

/// A table, with the meaning of its columns.
pub(super) struct TableFormat {
    pub(super) rows: Rc<RowFormat>,
    pub(super) roles: Vec<ColumnRole>,
    /// The names of the features, in order.
    pub(super) features: Vec<String>,
    /// The position of the column whose cells accompany the predictions.
    pub(super) carried: Option<usize>,
}

impl TableFormat {
    /// Recognizes a table, and matches its columns. Returns `None` if the file has no text at all.
    pub(super) fn read(
        file: &TableFile,
        columns: ColumnOptions<'_>,
        role: FileRole<'_>,
    ) -> Result<Option<Self>, DataError> {
        let layout = detect_table(file, columns, role)?;
        if layout.is_empty() {
            return Ok(None);
        }
        let (roles, features) = assign_roles(file, &layout.names, columns, role)?;
        let classes = role.expected.map_or(&columns.schema.classes[..], |expected| expected.classes);
        let carried = columns.carried.map(|flag| find_carried(file, &layout.names, flag)).transpose()?;
        let rows = RowFormat::new(file, layout, &roles, columns.skips_missing_labels.then_some(classes))?;
        Ok(Some(Self { rows, roles, features, carried }))
    }
}

/// Recognizes a table. If it has no header, its columns get the names of those in the training file.
fn detect_table(
    file: &TableFile,
    columns: ColumnOptions<'_>,
    role: FileRole<'_>,
) -> Result<FileLayout, DataError> {
    let first = role.expected.and_then(|expected| expected.features.first()).filter(|_| !role.has_labels);
    let (sought, known) = (first.map_or(columns.label, String::as_str), &columns.schema.columns);
    let features = role.expected.map_or(&[][..], |expected| expected.features);
    let needed = features
        .iter()
        .map(String::as_str)
        .chain([columns.label])
        .chain(columns.group)
        .chain(columns.carried);
    let named = needed.clone().chain(columns.schema.dropped.iter().map(String::as_str));
    let mut layout = FileLayout::read(file, Some(sought))?;
    if layout.is_parquet && file.is_later_part && !features.is_empty() && !file.rules.is_legacy {
        layout.conform(&Vec::from_iter(needed));
    }
    let mut layout =
        layout.without_hidden(|name, _| named.clone().any(|other| other.eq_ignore_ascii_case(name)));
    if layout.kind == FileKind::Libsvm {
        let hint =
            "train on LIBSVM files with `--model logistic` or `fm:FACTORS`, and do not mix the formats";
        return Err(DataError::invalid(
            file,
            None,
            "this is a LIBSVM file, but the model reads a table",
            hint,
        ));
    }
    if layout.kind == FileKind::Header || known.is_empty() || layout.names.is_empty() {
        return Ok(layout);
    }
    let found = std::mem::replace(&mut layout.names, known.clone()).len();
    if let Some(label) =
        NameIndex::new(known).find(columns.label).filter(|_| !role.has_labels && found < known.len())
    {
        layout.names.remove(label);
    }
    if layout.names.len() != found {
        let problem =
            format!("there is no header, and the first row has {found} cells instead of {}", known.len());
        return Err(DataError::invalid(
            file,
            None,
            problem,
            "use the columns of the training file, in their order",
        ));
    }
    Ok(layout)
}

/// The position of the column that `--id-column` selects.
pub(super) fn find_carried(file: &Path, names: &[String], flag: &str) -> Result<usize, DataError> {
    match &select_columns(flag, names)[..] {
        [name] => find_column(file, names, name),
        _ => Err(missing_column_error(file, names, flag)),
    }
}

/// Returns the role of each column and the ordered feature names.
fn assign_roles(
    file: &Path,
    names: &[String],
    columns: ColumnOptions<'_>,
    role: FileRole<'_>,
) -> Result<(Vec<ColumnRole>, Vec<String>), DataError> {
    let mut roles = vec![ColumnRole::Unused; names.len()];
    let has_expected_features = role.expected.is_some_and(|expected| !expected.features.is_empty());
    let index = NameIndex::new(names);
    for dropped in &columns.schema.dropped {
        match index.find(dropped) {
            Some(position) => roles[position] = ColumnRole::Dropped,
            None if has_expected_features => {}
            None => return Err(missing_column_error(file, names, dropped)),
        }
    }
    if role.has_labels {
        roles[find_column(file, names, columns.label)?] = ColumnRole::Label;
    } else {
        let known = NameIndex::new(role.expected.map_or(&[][..], |expected| expected.features));
        let extra =
            names.iter().enumerate().filter(|(_, name)| has_expected_features && known.find(name).is_none());
        extra.for_each(|(position, _)| roles[position] = ColumnRole::Dropped);
        index.find(columns.label).into_iter().for_each(|label| roles[label] = ColumnRole::Dropped);
    }
    let group = find_group(file, names, columns, role)?;
    if let Some(group) = group {
        roles[group] = ColumnRole::Group;
    }
    let is_feature =
        |&(position, name): &(usize, &String)| roles[position] == ColumnRole::Unused && !name.is_empty();
    let (features, found): (Vec<usize>, Vec<&String>) = names.iter().enumerate().filter(is_feature).unzip();
    if features.is_empty() && !has_expected_features {
        let what = "columns besides the label";
        let what = if group.is_some() { "columns besides the label and the client" } else { what };
        return Err(DataError::Empty { file: file.to_owned(), what });
    }
    let found = deduplicate_names(found.into_iter());
    let (order, feature_names) = match role.expected.filter(|_| has_expected_features) {
        Some(expected) => (match_names(file, &found, expected)?, expected.features.to_vec()),
        None => {
            if let Some(column) = columns.schema.categories.keys().find(|column| !found.contains(column)) {
                let (column, found) = (quote(column), preview_names(&found));
                return Err(DataError::NotAFeature { file: file.to_owned(), column, found });
            }
            ((0..found.len()).collect(), found)
        }
    };
    for (position, feature) in features.into_iter().zip(order) {
        roles[position] = ColumnRole::Feature(feature);
    }
    Ok((roles, feature_names))
}

/// Makes names unique by appending `.1`, `.2` and so on to repeated names.
fn deduplicate_names<'a>(names: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut seen: HashMap<&str, usize> = HashMap::new();
    let distinct = names.map(|name| {
        let times = seen.entry(name).or_default();
        *times += 1;
        if *times == 1 { name.clone() } else { format!("{name}.{}", *times - 1) }
    });
    distinct.collect()
}

/// Returns the index of each name in `expected`. Every expected name must occur exactly once.
fn match_names(file: &Path, names: &[String], expected: ExpectedSchema<'_>) -> Result<Vec<usize>, DataError> {
    let (file, whose) = (file.to_owned(), expected.origin.to_owned());
    let index = NameIndex::new(expected.features);
    let mut is_taken = vec![false; expected.features.len()];
    let mut order = Vec::with_capacity(names.len());
    for name in names {
        let Some(position) = index.find(name).filter(|&position| !is_taken[position]) else {
            return Err(DataError::UnknownColumn { file, column: quote(name), whose });
        };
        is_taken[position] = true;
        order.push(position);
    }
    match expected.features.iter().zip(is_taken).find(|(_, is_taken)| !is_taken) {
        None => Ok(order),
        Some((missing, _)) => Err(DataError::MissingColumn { file, column: quote(missing), whose }),
    }
}

fn find_group(
    file: &Path,
    names: &[String],
    columns: ColumnOptions<'_>,
    role: FileRole<'_>,
) -> Result<Option<usize>, DataError> {
    let Some(group) = columns.group else { return Ok(None) };
    if group == columns.label {
        return Err(DataError::GroupIsLabel { file: file.to_owned(), column: group.to_owned() });
    }
    if !role.has_owners && NameIndex::new(names).find(group).is_none() {
        return Ok(None);
    }
    find_column(file, names, group).map(Some)
}

fn find_column(file: &Path, names: &[String], sought: &str) -> Result<usize, DataError> {
    if names.iter().filter(|name| *name == sought).count() > 1 {
        return Err(DataError::TwoColumns { file: file.to_owned(), column: sought.to_owned() });
    }
    NameIndex::new(names).find(sought).ok_or_else(|| missing_column_error(file, names, sought))
}

fn missing_column_error(file: &Path, names: &[String], sought: &str) -> DataError {
    let file = file.to_owned();
    let named: Vec<&String> = names.iter().filter(|name| !name.is_empty()).collect();
    match named.is_empty() {
        true => DataError::Empty { file, what: "header row" },
        false => DataError::NoColumn { file, sought: sought.to_owned(), found: preview_names(&named) },
    }
}

/// Formats the first names for an error message.
pub fn preview_names(names: &[impl AsRef<str>]) -> String {
    const NAMES_MAX: usize = 50;
    let first: Vec<String> = names.iter().take(NAMES_MAX).map(|name| quote(name.as_ref())).collect();
    format!("{}{}", first.join(", "), if names.len() > first.len() { " and more" } else { "" })
}
