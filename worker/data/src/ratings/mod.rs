//! Loads the ratings that users have given to items.

mod columns;
mod reader;

use std::path::Path;

use bytemuck::cast_slice;
use windlass_common::embedding::mix;
use windlass_common::plan::{Plan, RatingColumns, RatingScale, RatingSchema};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::holdout::{TEST_ONE_IN, label_term};
use super::rows::Unlabeled;
use super::split::hold_out;
use super::{DataError, EXAMPLES_MAX, ReadRules, TableFile, TextFiles, check_memory};
pub use columns::{adapt_columns, read_header};
pub use reader::{RatingReader, RatingRow};

/// The key of a user or an item in its embedding table: an integer is its own key, and other text is hashed with XXH3.
///
/// `007` is text, so that it differs from `7`. `7.0` is an integer, because pandas often writes ids that way.
pub fn key_of(id: &str, rules: ReadRules) -> u64 {
    let id = rules.spell(id);
    let integer = id.strip_suffix(".0").unwrap_or(&id);
    let is_canonical = integer == "0" || !integer.trim_start_matches('-').starts_with(['0', '+']);
    integer.parse().ok().filter(|_| is_canonical).map_or_else(|| xxh3_64(id.as_bytes()), i64::cast_unsigned)
}

/// Ratings in the order of their file, as three columns of equal length.
#[derive(Clone, Debug, Default)]
pub struct Ratings {
    /// The [key](key_of) of each rating's user.
    pub users: Vec<u64>,
    /// The key of each rating's item.
    pub items: Vec<u64>,
    /// The value of each rating.
    pub values: Vec<f32>,
}

impl Ratings {
    /// Reads all ratings of some files, and returns warnings about the rows that were skipped. `columns` are those of
    /// the first file.
    ///
    /// # Errors
    /// If a file is malformed, or none has ratings.
    pub fn read_parts(
        files: &[TableFile],
        columns: &RatingColumns,
    ) -> Result<(Self, Vec<String>), DataError> {
        let (mut ratings, mut unlabeled) = (Self::default(), Unlabeled::default());
        for_each_part(files, columns, true, |reader| {
            while let Some(RatingRow { user, item, rating }) = reader.next_row()? {
                ratings.users.push(key_of(&user, files[0].rules));
                ratings.items.push(key_of(&item, files[0].rules));
                ratings.values.extend(rating);
                DataError::check_limit(&files[0], "ratings", ratings.values.len() as u64, EXAMPLES_MAX)?;
                check_memory(&files[0], ratings.bytes())?;
            }
            unlabeled.add(reader.unlabeled());
            Ok(())
        })?;
        if ratings.values.is_empty() {
            return Err(no_ratings_error(&files[0]));
        }
        Ok((ratings, Vec::from_iter(unlabeled.warning())))
    }

    /// The ratings at these positions.
    #[must_use]
    pub fn subset(&self, indices: &[u32]) -> Self {
        let indices = || indices.iter().map(|&index| index as usize);
        Self {
            users: indices().map(|index| self.users[index]).collect(),
            items: indices().map(|index| self.items[index]).collect(),
            values: indices().map(|index| self.values[index]).collect(),
        }
    }

    /// The distinct keys of the users and of the items, in ascending order.
    pub fn distinct_keys(&self) -> [Vec<u64>; 2] {
        [&self.users, &self.items].map(|keys| {
            let mut keys = keys.clone();
            keys.sort_unstable();
            keys.dedup();
            keys
        })
    }

    /// Returns the mean, standard deviation and range of the ratings.
    pub fn scale(&self) -> RatingScale {
        let (values, count) = (|| self.values.iter().copied().map(f64::from), self.values.len() as f64);
        let mean = values().sum::<f64>() / count;
        RatingScale {
            mean,
            deviation: (values().map(|value| (value - mean) * (value - mean)).sum::<f64>() / count).sqrt(),
            min: values().fold(f64::INFINITY, f64::min),
            max: values().fold(f64::NEG_INFINITY, f64::max),
        }
    }

    /// A hash that is the same for the same ratings in any file format.
    pub fn fingerprint(&self) -> String {
        let mut hash = Xxh3::new();
        hash.update(cast_slice(&self.users));
        hash.update(cast_slice(&self.items));
        hash.update(cast_slice(&self.values));
        format!("{:016x}", hash.digest())
    }

    /// Returns the size of the ratings in memory, in bytes.
    pub fn bytes(&self) -> u64 {
        (self.values.len() * (2 * size_of::<u64>() + size_of::<f32>())) as u64
    }

    /// Removes and returns a test set, or so many ratings for `validation`.
    fn hold_out(&mut self, validation: Option<usize>, rules: ReadRules) -> Self {
        let (count, rows) = (self.values.len(), self.users.iter().zip(&self.items).zip(&self.values));
        let hash = |((&user, &item), &value)| mix(mix(user) ^ item).wrapping_add(label_term(value, 0));
        let (held, rest) = match rules.is_legacy {
            true => hold_out(count, &[], validation.or(Some(count.div_ceil(TEST_ONE_IN as usize)))),
            false => hold_out(count, &Vec::from_iter(rows.map(hash)), validation),
        };
        let held = self.subset(&held);
        *self = self.subset(&rest);
        held
    }
}

/// Calls `visit` with a reader for each file that is not empty. `columns` are those of the first file, and the others
/// may have theirs in another order.
///
/// # Errors
/// If a file is unreadable or lacks a column, and those of `visit`.
pub fn for_each_part(
    files: &[TableFile],
    columns: &RatingColumns,
    needs_rating: bool,
    mut visit: impl FnMut(&mut RatingReader<'_>) -> Result<(), DataError>,
) -> Result<(), DataError> {
    let header = files.first().map(|file| read_header(file, columns)).unwrap_or_default();
    let first = RatingSchema { columns: columns.clone(), header, ..RatingSchema::default() };
    for (index, file) in files.iter().enumerate() {
        let columns = if index == 0 { columns.clone() } else { adapt_columns(&first, file) };
        RatingReader::new(file, &columns, needs_rating)?.iter_mut().try_for_each(&mut visit)?;
    }
    Ok(())
}

/// The files of a run's ratings at `path`.
///
/// # Errors
/// If there are none.
pub fn rating_files(path: &Path, schema: &RatingSchema, rules: ReadRules) -> Result<TextFiles, DataError> {
    TextFiles::require(path, schema.test_path.as_deref().map(Path::new), rules)
}

/// A run's ratings, split for training, validation and testing.
#[derive(Debug)]
pub struct RatingData {
    /// The ratings to train on.
    pub train: Ratings,
    /// The ratings that `--validation` holds out.
    pub validation: Option<Ratings>,
    /// The test ratings.
    pub test: TestRatings,
    /// Warnings about the rows of the training files that were skipped.
    pub warnings: Vec<String>,
}

/// The test ratings. A separate file is read on demand, so workers do not need it.
#[derive(Debug)]
pub enum TestRatings {
    /// Ratings that were held out of the training file.
    HeldOut(Ratings),
    /// Separate files, with the columns of the first.
    Files(Vec<TableFile>, RatingColumns),
}

impl TestRatings {
    /// Returns the test ratings, reading them from their file if necessary, and warnings about the rows that were
    /// skipped.
    ///
    /// # Errors
    /// In the same cases as [`Ratings::read_parts`].
    pub fn load_with_warnings(self) -> Result<(Ratings, Vec<String>), DataError> {
        match self {
            Self::HeldOut(ratings) => Ok((ratings, Vec::new())),
            Self::Files(files, columns) => Ratings::read_parts(&files, &columns),
        }
    }
}

impl RatingData {
    /// Loads and splits the ratings at `path`, in the same way in every process.
    ///
    /// # Errors
    /// If a file is malformed, has too few ratings, or does not match the plan's fingerprint.
    pub fn load(plan: &Plan, schema: &RatingSchema, path: &Path) -> Result<Self, DataError> {
        let rules = ReadRules::of(plan);
        let files = rating_files(path, schema, rules)?;
        let (mut train, warnings) =
            Ratings::read_parts(&files.train, &adapt_columns(schema, &files.train[0]))?;
        let test = match (files.test.first(), train.values.len()) {
            (Some(first), _) => TestRatings::Files(files.test.clone(), adapt_columns(schema, first)),
            (None, 1) => return Err(DataError::TooFewToHoldOut { file: path.to_owned() }),
            (None, _) => TestRatings::HeldOut(train.hold_out(None, rules)),
        };
        let (sought, found) = (plan.data.validation, train.values.len());
        if sought >= found as u64 {
            return Err(DataError::Validation { sought, found, source_path: path.to_owned() });
        }
        let validation = (sought > 0).then(|| train.hold_out(Some(sought as usize), rules));
        if !plan.data.fingerprint.is_empty() && train.fingerprint() != plan.data.fingerprint {
            let problem = "these are not the ratings that the run was planned with";
            return Err(DataError::invalid(path, None, problem, "pass the original data with `--data`"));
        }
        Ok(Self { train, validation, test, warnings })
    }
}

fn no_ratings_error(file: &Path) -> DataError {
    DataError::invalid(file, None, "the file has no ratings", "each line needs a user, an item and a rating")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_integers_are_their_own_keys() {
        let key_of = |id| key_of(id, ReadRules::default());
        assert_eq!(["0", "7", "7.0", "-1"].map(key_of), [0, 7, 7, u64::MAX]);
        for text in ["007", "+7", "-0", "7.5", "18446744073709551615", "alice"] {
            assert_eq!(key_of(text), xxh3_64(text.as_bytes()), "{text}");
        }
    }
}
