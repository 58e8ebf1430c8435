//! Says what each column of a CSV file holds, by the names that its classes and features must have.

use std::collections::HashMap;
use std::path::Path;

use windlass_common::plan::{Decimal, Schema};

use super::header::Index;
use super::table::quote;
use super::{Columns, DataError, Names};

/// The examples that a file has.
#[derive(Clone, Copy, Debug)]
pub(super) struct Role<'a> {
    /// Whether they have owners, as training examples do.
    pub(super) has_owners: bool,
    /// Whether they have labels. Examples that a model is asked about have none, and any further columns.
    pub(super) has_labels: bool,
    /// The names that its classes and features must have.
    pub(super) wanted: Option<Wanted<'a>>,
}

/// The names that classes and features must have, in their order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted<'a> {
    pub(super) classes: &'a [String],
    pub(super) features: &'a [String],
    /// How numbers are written if the file does not show it.
    pub(super) decimal: Option<Decimal>,
    /// What missing features are taken for; none if that is still to be found.
    pub(super) missing: &'a [f32],
    /// Who says so.
    pub(super) whose: &'a str,
}

impl<'a> Wanted<'a> {
    /// The names of a schema, if it has any.
    pub(super) fn of(schema: &'a Schema) -> Option<Self> {
        let has_names = !schema.classes.is_empty() || !schema.features.is_empty();
        has_names.then(|| Self::all_of(schema))
    }

    pub(super) fn all_of(schema: &'a Schema) -> Self {
        let Schema { classes, features, decimal, missing, .. } = schema;
        let missing = missing.as_deref().unwrap_or_default();
        Self { classes, features, decimal: *decimal, missing, whose: "the plan" }
    }

    /// The names that training examples have, for the rest of the data.
    pub(super) fn all_in(Names { classes, features, missing }: &'a Names) -> Self {
        Self { classes, features, decimal: None, missing, whose: "the plan" }
    }
}

/// What a column of a file holds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Column {
    /// The feature at this place of an example.
    Feature(usize),
    Label,
    Group,
    /// What is left out.
    Dropped,
    /// Nothing, as behind the comma at the end of a line.
    Unread,
}

/// What each column holds, and the names of the features in their order.
pub(super) fn places(
    file: &Path,
    names: &[String],
    columns: Columns<'_>,
    role: Role<'_>,
) -> Result<(Vec<Column>, Vec<String>), DataError> {
    let mut places = vec![Column::Unread; names.len()];
    let of_plan = role.wanted.is_some_and(|wanted| !wanted.features.is_empty());
    let index = Index::of(names);
    for dropped in &columns.schema.dropped {
        match index.find(dropped) {
            Some(place) => places[place] = Column::Dropped,
            None if of_plan => {}
            None => return Err(no_column(file, names, dropped)),
        }
    }
    if role.has_labels {
        places[find_column(file, names, columns.label)?] = Column::Label;
    } else {
        let known = Index::of(role.wanted.map_or(&[][..], |wanted| wanted.features));
        let further = names.iter().enumerate().filter(|(_, name)| of_plan && known.find(name).is_none());
        further.for_each(|(place, _)| places[place] = Column::Dropped);
        index.find(columns.label).into_iter().for_each(|label| places[label] = Column::Dropped);
    }
    let group = find_group(file, names, columns, role)?;
    if let Some(group) = group {
        places[group] = Column::Group;
    }
    let is_feature = |&(place, name): &(usize, &String)| places[place] == Column::Unread && !name.is_empty();
    let (features, found): (Vec<usize>, Vec<&String>) = names.iter().enumerate().filter(is_feature).unzip();
    if features.is_empty() && !of_plan {
        let what = "columns besides the label";
        let what = if group.is_some() { "columns besides the label and the client" } else { what };
        return Err(DataError::Empty { file: file.to_owned(), what });
    }
    let found = distinct(found.into_iter());
    let Some(wanted) = role.wanted.filter(|_| of_plan) else {
        if let Some(column) = columns.schema.categories.keys().find(|column| !found.contains(column)) {
            return Err(DataError::NotAFeature {
                file: file.to_owned(),
                column: quote(column),
                found: some(&found),
            });
        }
        features.iter().enumerate().for_each(|(feature, &place)| places[place] = Column::Feature(feature));
        return Ok((places, found));
    };
    let order = matched(&found, wanted.features).map_err(|unmatched| {
        let (file, whose) = (file.to_owned(), wanted.whose.to_owned());
        match unmatched {
            Unmatched::Unknown(column) => DataError::UnknownColumn { file, column: quote(column), whose },
            Unmatched::Missing(column) => DataError::MissingColumn { file, column: quote(column), whose },
        }
    })?;
    features.iter().zip(order).for_each(|(&place, feature)| places[place] = Column::Feature(feature));
    Ok((places, wanted.features.to_vec()))
}

/// The names, with numbers behind those that have occurred before.
fn distinct<'a>(names: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut seen: HashMap<&str, usize> = HashMap::new();
    let distinct = names.map(|name| {
        let times = seen.entry(name).or_default();
        *times += 1;
        if *times == 1 { name.clone() } else { format!("{name}.{}", *times - 1) }
    });
    distinct.collect()
}

/// A name that only one of two lists has.
enum Unmatched<'a> {
    Unknown(&'a str),
    Missing(&'a str),
}

/// For each name its place among the wanted ones, all of which must be there.
fn matched<'a>(names: &'a [String], wanted: &'a [String]) -> Result<Vec<usize>, Unmatched<'a>> {
    let index = Index::of(wanted);
    let mut is_taken = vec![false; wanted.len()];
    let mut order = Vec::with_capacity(names.len());
    for name in names {
        let place = index.find(name).filter(|&place| !is_taken[place]).ok_or(Unmatched::Unknown(name))?;
        is_taken[place] = true;
        order.push(place);
    }
    match is_taken.iter().position(|&is_taken| !is_taken) {
        None => Ok(order),
        Some(missing) => Err(Unmatched::Missing(&wanted[missing])),
    }
}

fn find_group(
    file: &Path,
    names: &[String],
    columns: Columns<'_>,
    role: Role<'_>,
) -> Result<Option<usize>, DataError> {
    let Some(group) = columns.group else { return Ok(None) };
    if group == columns.label {
        return Err(DataError::GroupIsLabel { file: file.to_owned(), column: group.to_owned() });
    }
    if !role.has_owners && Index::of(names).find(group).is_none() {
        return Ok(None);
    }
    find_column(file, names, group).map(Some)
}

fn find_column(file: &Path, names: &[String], sought: &str) -> Result<usize, DataError> {
    let file = file.to_owned();
    if names.iter().filter(|name| *name == sought).count() > 1 {
        return Err(DataError::TwoColumns { file, column: sought.to_owned() });
    }
    if let Some(place) = Index::of(names).find(sought) {
        return Ok(place);
    }
    Err(no_column(&file, names, sought))
}

fn no_column(file: &Path, names: &[String], sought: &str) -> DataError {
    let file = file.to_owned();
    let named: Vec<&String> = names.iter().filter(|name| !name.is_empty()).collect();
    match named.is_empty() {
        true => DataError::Empty { file, what: "header row" },
        false => DataError::NoColumn { file, sought: sought.to_owned(), found: some(&named) },
    }
}

/// The first of these names.
pub(super) fn some(names: &[impl AsRef<str>]) -> String {
    let first: Vec<String> = names.iter().take(8).map(|name| quote(name.as_ref())).collect();
    format!("{}{}", first.join(", "), if names.len() > first.len() { " and more" } else { "" })
}
