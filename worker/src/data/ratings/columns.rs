//! Finds the user, item and rating columns from the first record of a file.

use windlass_common::plan::RatingColumns;

use super::records::Records;
use crate::data::DataError;
use crate::data::header::Index;
use crate::data::text::decode;

/// Each role with its usual [normalized](normalize) names, the most specific first.
const ROLES: [(&str, &str); 3] = [
    ("user", "userid uid customerid custid reviewerid memberid visitorid user customer reviewer username"),
    (
        "item",
        "itemid iid movieid productid bookid businessid animeid songid trackid gameid recipeid jokeid asin isbn item \
         movie product book song game title",
    ),
    ("rating", "rating ratings bookrating userrating starrating stars overall score"),
];
const RATING: usize = 2;
/// An error lists at most this many characters of the header.
const LISTED_CHARS_MAX: usize = 200;

/// The columns of one file.
pub(super) struct ColumnPositions {
    pub(super) user: usize,
    pub(super) item: usize,
    /// `None` if the ratings are not needed.
    pub(super) rating: Option<usize>,
    pub(super) has_header: bool,
}

impl ColumnPositions {
    /// `records` must be at its first record.
    pub(super) fn find(
        records: &Records<'_>,
        columns: &RatingColumns,
        needs_rating: bool,
    ) -> Result<Self, DataError> {
        let fields = Vec::from_iter(records.record.iter().map(|field| decode(field).into_owned()));
        let flags = [&columns.user, &columns.item, &columns.rating].map(Option::as_deref);
        let numbered = flags.map(|flag| flag?.parse::<usize>().ok()?.checked_sub(1));
        let named =
            [0, 1, 2].map(|role| find_name(&fields, role, flags[role].filter(|_| numbered[role].is_none())));
        // One match may be an id such as `user`. A word in place of the rating can only be a column name.
        let is_word = |field: &String| field.starts_with(char::is_alphabetic);
        let has_header = named.iter().flatten().count() > 1
            || fields.get(numbered[RATING].or(named[RATING]).unwrap_or(RATING)).is_some_and(is_word);
        let position = |role: usize| {
            let by_default = flags[role].is_none().then_some(role);
            (numbered[role].or(if has_header { named[role] } else { by_default }))
                .filter(|&position| position < fields.len())
                .ok_or_else(|| missing_column(records, &fields, role, flags[role]))
        };
        let (user, item, rating) =
            (position(0)?, position(1)?, needs_rating.then(|| position(RATING)).transpose()?);
        if user == item || rating == Some(user) || rating == Some(item) {
            return Err(records.error(
                "the users, the items and the ratings must be in different columns",
                "pass all of `--user-column`, `--item-column` and `--rating-column`",
            ));
        }
        Ok(Self { user, item, rating, has_header })
    }
}

/// The position of `name`, or without one, of a usual name for the role.
fn find_name(fields: &[String], role: usize, name: Option<&str>) -> Option<usize> {
    let normalized = Vec::from_iter(fields.iter().map(|field| normalize(field)));
    let position = |name: &str| normalized.iter().position(|field| field == name);
    match name {
        Some(name) => Index::of(fields).find(name).or_else(|| position(&normalize(name))),
        None => ROLES[role].1.split(' ').find_map(position),
    }
}

/// Makes `userId`, `User-ID` and RecBole's `user_id:token` the same name.
fn normalize(name: &str) -> String {
    name.chars()
        .take_while(|&c| c != ':')
        .filter(|c| c.is_alphanumeric())
        .flat_map(char::to_lowercase)
        .collect()
}

fn missing_column(records: &Records<'_>, fields: &[String], role: usize, flag: Option<&str>) -> DataError {
    let (name, listed) =
        (ROLES[role].0, String::from_iter(format!("{fields:?}").chars().take(LISTED_CHARS_MAX)));
    let sought = flag.map_or_else(String::new, |flag| format!(" {flag:?}"));
    let limitation = match (role, flag) {
        (RATING, None) => {
            "mf needs explicit ratings, and cannot learn from clicks or purchases alone. If there are ratings, "
        }
        _ => "",
    };
    records.error(
        format!("found no {name} column{sought} among {listed}"),
        format!("{limitation}train with `--{name}-column`, which takes a name or a position from 1"),
    )
}
