//! Reads and validates the rows of a ratings file, one at a time.

use std::borrow::Cow;
use std::path::Path;

use windlass_common::plan::RatingColumns;

use super::columns::ColumnPositions;
use super::no_ratings_error;
use super::records::RatingRecords;
use crate::DataError;
use crate::columns::find_carried;
use crate::error::REPEATED_HEADER_HINT;
use crate::text::decode;

/// The largest accepted magnitude of a rating, chosen so that squared errors fit in an f32.
const RATING_MAX: f32 = 1e15;
/// The smallest value that is treated as a timestamp. Unix time has been above it since 1973.
const TIMESTAMP_MIN: f32 = 1e8;

/// One row of a ratings file, with the ids as they are written there.
#[derive(Debug)]
pub struct RatingRow<'a> {
    /// The user's id.
    pub user: Cow<'a, str>,
    /// The item's id.
    pub item: Cow<'a, str>,
    /// The rating, or `None` if the file was opened with [`RatingReader::open_pairs`].
    pub rating: Option<f32>,
}

/// An open ratings file.
pub struct RatingReader<'a> {
    /// The underlying reader, which splits the file into records of fields.
    records: RatingRecords<'a>,
    /// The indices of the user, item and rating columns.
    positions: ColumnPositions,
    /// Whether the current record has yet to be returned.
    is_pending: bool,
    /// The position of the column that is carried along.
    carried: Option<usize>,
}

impl std::fmt::Debug for RatingReader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RatingReader").field("file", &self.records.file).finish_non_exhaustive()
    }
}

impl<'a> RatingReader<'a> {
    /// Opens a file, and detects its separator, its header and the columns that are not specified.
    ///
    /// # Errors
    /// If the file is unreadable or empty, or lacks a column.
    pub fn open(file: &'a Path, columns: &RatingColumns) -> Result<Self, DataError> {
        let reader = Self::new(file, columns, true)?;
        if !reader.has_header() && columns.rating.is_none() && reader.rating()? >= Some(TIMESTAMP_MIN) {
            return Err(reader.records.error(
                "the third column looks like a timestamp, not a rating",
                "mf needs explicit ratings, so pass their position with `--rating-column`",
            ));
        }
        Ok(reader)
    }

    /// Opens a file like [`open`](Self::open), but reads only the users and the items.
    ///
    /// # Errors
    /// If the file is unreadable or empty, or lacks the user or item column.
    pub fn open_pairs(file: &'a Path, columns: &RatingColumns) -> Result<Self, DataError> {
        Self::new(file, columns, false)
    }

    /// Whether the first line has column names.
    pub fn has_header(&self) -> bool {
        self.positions.has_header
    }

    /// Describes the columns that are read, by name or by position, for use in messages.
    pub fn describe_columns(&self) -> String {
        self.positions.describe()
    }

    /// Makes each row carry its cell of the column with this name or position.
    ///
    /// # Errors
    /// If there is no such column.
    pub fn carry(&mut self, flag: &str) -> Result<(), DataError> {
        let name = |(position, field): (usize, &String)| {
            if self.has_header() { field.clone() } else { format!("column {}", position + 1) }
        };
        let names = Vec::from_iter(self.positions.fields.iter().enumerate().map(name));
        self.carried = Some(find_carried(self.records.file, &names, flag)?);
        Ok(())
    }

    /// The current row's cell of the column that is carried along.
    pub fn carried_cell(&self) -> Option<String> {
        self.carried.map(|position| decode(&self.records.record[position]).into_owned())
    }

    /// The next row; `None` at the end of the file.
    ///
    /// # Errors
    /// If the row is malformed. The error names its line.
    pub fn next_row(&mut self) -> Result<Option<RatingRow<'_>>, DataError> {
        if !std::mem::take(&mut self.is_pending) && !self.records.advance()? {
            return Ok(None);
        }
        if self.positions.is_header(&self.records) {
            return Err(self.records.error("the header is repeated", REPEATED_HEADER_HINT));
        }
        let (user, item) =
            (self.field(self.positions.user, "user")?, self.field(self.positions.item, "item")?);
        Ok(Some(RatingRow { user, item, rating: self.rating()? }))
    }

    fn new(file: &'a Path, columns: &RatingColumns, needs_rating: bool) -> Result<Self, DataError> {
        let mut records = RatingRecords::open(file)?;
        if !records.advance()? {
            return Err(no_ratings_error(file));
        }
        let positions = ColumnPositions::find(&records, columns, needs_rating)?;
        Ok(Self { is_pending: !positions.has_header, records, positions, carried: None })
    }

    fn field(&self, position: usize, role: &str) -> Result<Cow<'_, str>, DataError> {
        match decode(&self.records.record[position]) {
            field if field.is_empty() => {
                Err(self.records.error(format!("the {role} is missing"), "fill it in, or remove the line"))
            }
            field if field.contains('\n') => {
                Err(self.records.error("a quote is not closed", "close or remove it"))
            }
            field => Ok(field),
        }
    }

    fn rating(&self) -> Result<Option<f32>, DataError> {
        let Some(position) = self.positions.rating else { return Ok(None) };
        let field = self.field(position, "rating")?;
        let number = match field.split_once(',') {
            // Treat a comma as a decimal separator, unless three digits follow, in which case it may separate
            // thousands.
            Some((whole, decimals)) if decimals.len() != 3 => format!("{whole}.{decimals}").parse::<f32>(),
            _ => field.parse(),
        };
        match number {
            Ok(rating) if rating.abs() <= RATING_MAX => Ok(Some(rating)),
            _ => Err(self.records.error(
                format!("{field:?} is not a valid rating"),
                "write a number such as 4 or 3.5, or choose another `--rating-column`",
            )),
        }
    }
}
