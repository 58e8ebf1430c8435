//! Finds the user, item and rating columns from the first record of a file.

use windlass_common::plan::{RatingColumns, RatingSchema};

use crate::layout::FileLayout;
use crate::names::NameIndex;
use crate::parquet::Origin;
use crate::table::quote;
use crate::{DataError, TableFile};

/// The column roles, each with its conventional [normalized](normalize) column names, starting with the most
/// specific.
const ROLES: [(&str, &str); 3] = [
    ("user", "userid uid customerid custid reviewerid memberid visitorid user customer reviewer username"),
    (
        "item",
        "itemid iid movieid productid bookid businessid animeid songid trackid gameid recipeid jokeid asin isbn item \
         movie product book song game title",
    ),
    ("rating", "rating ratings bookrating userrating starrating stars overall score"),
];
/// The index of the item role in `ROLES`.
const ITEM: usize = 1;
/// The index of the rating role in `ROLES`, which is also the rating column's default position.
const RATING: usize = 2;
/// An error lists at most this many characters of the header.
const LISTED_CHARS_MAX: usize = 200;

/// Returns the value of [`RatingSchema::header`] for a training file. Errors are ignored here, because
/// reading the ratings reports them.
pub fn read_header(file: &TableFile, columns: &RatingColumns) -> Vec<String> {
    let found = FirstRow::read(file).and_then(|row| ColumnPositions::find(&row, columns, true)).ok();
    found.filter(|found| found.has_header).map(|found| found.fields).unwrap_or_default()
}

/// Adapts the columns that were specified for the training file to a `file` that may have a different layout.
///
/// If `file` has a header, a column that was specified by position is looked up by its name in the training
/// file, or else by a conventional name. If neither is found, the position is used unless there is evidence
/// that the layouts differ. An unreadable `file` is not an error here, because reading its ratings reports
/// the problem.
pub fn adapt_columns(schema: &RatingSchema, file: &TableFile) -> RatingColumns {
    let fields = FirstRow::read(file).map(|row| row.fields).unwrap_or_default();
    let RatingSchema { columns, header: names, .. } = schema;
    let flags = [&columns.user, &columns.item, &columns.rating].map(Option::as_deref);
    let usual = |role| {
        let used = [find_name(&fields, 0, None)];
        find_name(&fields, role, None)
            .filter(|&found| find_competing_id_column(&fields, found, &used).is_none())
    };
    let named = [0, 1, 2].map(|role| {
        let Some(position) = flags[role].and_then(parse_position) else {
            return find_name(&fields, role, flags[role]);
        };
        names.get(position).and_then(|name| find_name(&fields, role, Some(name))).or_else(|| usual(role))
    });
    if fields == *names {
        return columns.clone();
    }
    if named.iter().flatten().count() < 2 {
        // A file without a header may use either the default column order or that of the training file. Where
        // the two differ, require the column by name, so that loading fails instead of guessing.
        let [user, item, rating] = [0, 1, 2].map(|role| {
            let displaced =
                find_name(names, role, None).filter(|&found| found != role && named[role].is_none());
            flags[role].map(str::to_owned).or_else(|| Some(names[displaced?].clone()))
        });
        return RatingColumns { user, item, rating };
    }
    let has_moved = |role: usize| {
        flags[role].and_then(parse_position).zip(named[role]).is_some_and(|(before, now)| before != now)
    };
    let layouts_differ = !names.is_empty() || (0..ROLES.len()).any(has_moved);
    let [user, item, rating] =
        [0, 1, 2].map(|role| match (flags[role].and_then(parse_position), named[role]) {
            (Some(_), Some(found)) if usual(role) == Some(found) => None,
            // A numeric column name would be misread as a position.
            (Some(_), Some(found)) if parse_position(&fields[found]).is_some() => {
                Some((found + 1).to_string())
            }
            (Some(_), Some(found)) => Some(fields[found].clone()),
            (Some(_), None) if layouts_differ => None,
            _ => flags[role].map(str::to_owned),
        });
    RatingColumns { user, item, rating }
}

/// The first row of a file below any title, which may be its header.
pub(super) struct FirstRow<'a> {
    file: &'a TableFile,
    pub(super) layout: FileLayout,
    pub(super) fields: Vec<String>,
    line: u64,
}

impl<'a> FirstRow<'a> {
    pub(super) fn read(file: &'a TableFile) -> Result<Self, DataError> {
        let layout = FileLayout::read(file, None)?.without_hidden(|_, origin| origin == Origin::Index);
        let (fields, line) = layout.first_row(file)?.unwrap_or_default();
        Ok(Self { file, layout, fields, line })
    }

    /// An error that points to this row.
    pub(super) fn error(&self, problem: impl Into<String>, hint: impl Into<String>) -> DataError {
        DataError::invalid(self.file, Some(self.line).filter(|&line| line > 0), problem, &hint.into())
    }
}

/// The zero-based positions of the user, item and rating columns in a file.
pub(super) struct ColumnPositions {
    pub(super) user: usize,
    pub(super) item: usize,
    /// `None` if the ratings are not needed.
    pub(super) rating: Option<usize>,
    pub(super) has_header: bool,
    /// The fields of the file's first record.
    pub(super) fields: Vec<String>,
}

impl ColumnPositions {
    /// Locates the columns and detects whether the file has a header.
    pub(super) fn find(
        row: &FirstRow<'_>,
        columns: &RatingColumns,
        needs_rating: bool,
    ) -> Result<Self, DataError> {
        let fields = row.fields.clone();
        let flags = [&columns.user, &columns.item, &columns.rating].map(Option::as_deref);
        let numbered = flags.map(|flag| parse_position(flag?));
        let named =
            [0, 1, 2].map(|role| find_name(&fields, role, flags[role].filter(|_| numbered[role].is_none())));
        // A single matching name does not prove that this is a header, because it may be an id such as
        // `user`. A word in the rating column can only be a column name.
        let is_word = |field: &String| field.starts_with(char::is_alphabetic);
        let has_header = row.layout.is_parquet
            || named.iter().flatten().count() > 1
            || fields.get(numbered[RATING].or(named[RATING]).unwrap_or(RATING)).is_some_and(is_word);
        let position = |role: usize| {
            let by_default = flags[role].is_none().then_some(role);
            (numbered[role].or(if has_header { named[role] } else { by_default }))
                .filter(|&position| position < fields.len())
                .ok_or_else(|| missing_column_error(row, role, flags[role]))
        };
        let (user, item, rating) =
            (position(0)?, position(1)?, needs_rating.then(|| position(RATING)).transpose()?);
        if user == item || rating == Some(user) || rating == Some(item) {
            return Err(row.error(
                "the users, the items and the ratings must be in different columns",
                "train with all of `--user-column`, `--item-column` and `--rating-column`",
            ));
        }
        for (role, position) in [Some(user), Some(item), rating].into_iter().enumerate() {
            if let Some(position) = position.filter(|_| has_header && numbered[role].is_none())
                && fields.iter().filter(|&field| *field == fields[position]).count() > 1
            {
                return Err(row.error(
                    format!("several columns are named {:?}", quote(&fields[position])),
                    format!("rename one, or train with `--{}-column` and a position from 1", ROLES[role].0),
                ));
            }
        }
        if has_header
            && flags[ITEM].is_none()
            && let Some(rival) = find_competing_id_column(&fields, item, &[Some(user), rating])
        {
            return Err(row.error(
                format!("the items may be in {:?} or in {:?}", quote(rival), quote(&fields[item])),
                "train with `--item-column` to choose one, or remove the other column",
            ));
        }
        Ok(Self { user, item, rating, has_header, fields })
    }

    pub(super) fn describe(&self) -> String {
        let roles = ROLES.iter().zip([Some(self.user), Some(self.item), self.rating]);
        let described = roles.filter_map(|((role, _), position)| match self.has_header {
            true => Some(format!("{role} {:?}", quote(&self.fields[position?]))),
            false => Some(format!("{role} {}", position? + 1)),
        });
        Vec::from_iter(described).join(", ")
    }
}

fn parse_position(flag: &str) -> Option<usize> {
    flag.parse::<usize>().ok()?.checked_sub(1)
}

/// Finds an unused id column such as `hotel_id`, if the `item` column is named `title` and so may hold review
/// titles instead of items. A column named just `id` is ignored, because it numbers the rows.
fn find_competing_id_column<'a>(
    fields: &'a [String],
    item: usize,
    used: &[Option<usize>],
) -> Option<&'a String> {
    if normalize(&fields[item]) != "title" {
        return None;
    }
    let unused = (0..fields.len()).filter(|&position| !used.contains(&Some(position)));
    unused.map(|position| &fields[position]).find(|field| {
        let name = normalize(field);
        name != "id" && (name.ends_with("id") || name.ends_with("asin"))
    })
}

/// Returns the position of the column `name`. If `name` is `None`, looks for a conventional name of `role`.
fn find_name(fields: &[String], role: usize, name: Option<&str>) -> Option<usize> {
    let normalized = Vec::from_iter(fields.iter().map(|field| normalize(field)));
    let position = |name: &str| normalized.iter().position(|field| field == name);
    match name {
        Some(name) => NameIndex::new(fields).find(name).or_else(|| position(&normalize(name))),
        None => ROLES[role].1.split(' ').find_map(position),
    }
}

/// Normalizes a column name, so that `userId`, `User-ID` and RecBole's `user_id:token` compare equal.
fn normalize(name: &str) -> String {
    name.chars()
        .take_while(|&c| c != ':')
        .filter(|c| c.is_alphanumeric())
        .flat_map(char::to_lowercase)
        .collect()
}

fn missing_column_error(row: &FirstRow<'_>, role: usize, flag: Option<&str>) -> DataError {
    let (name, listed) =
        (ROLES[role].0, String::from_iter(format!("{:?}", row.fields).chars().take(LISTED_CHARS_MAX)));
    let sought = flag.map_or_else(String::new, |flag| format!(" {flag:?}"));
    let expected = flag.filter(|flag| parse_position(flag).is_none()).unwrap_or(name);
    let limitation = match (role, flag) {
        (RATING, None) => {
            "mf needs explicit ratings, and cannot learn from clicks or purchases alone. If there are ratings, "
        }
        _ => "",
    };
    row.error(
        format!("found no {name} column{sought} among {listed}"),
        format!(
            "{limitation}name the column {expected:?} in a header line, or train with `--{name}-column`, \
             which takes a name or a position from 1"
        ),
    )
}
