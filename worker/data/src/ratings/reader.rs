//! Reads and validates the rows of a ratings file, one at a time.

use std::borrow::Cow;

use windlass_common::plan::RatingColumns;

use super::columns::{ColumnPositions, FirstRow};
use super::no_ratings_error;
use crate::columns::{ColumnRole, find_carried};
use crate::rows::{RowFormat, RowReader, Unlabeled};
use crate::text::decode;
use crate::{DataError, TableFile};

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
    file: &'a TableFile,
    rows: RowReader,
    /// The indices of the user, item and rating columns.
    positions: ColumnPositions,
    /// The position of the column that is carried along.
    carried: Option<usize>,
}

impl std::fmt::Debug for RatingReader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RatingReader").field("file", &self.file).finish_non_exhaustive()
    }
}

impl<'a> RatingReader<'a> {
    /// Opens a file, and detects its separator, its header and the columns that are not specified.
    ///
    /// # Errors
    /// If the file is unreadable or empty, or lacks a column.
    pub fn open(file: &'a TableFile, columns: &RatingColumns) -> Result<Self, DataError> {
        Self::new(file, columns, true)?.ok_or_else(|| no_ratings_error(file))
    }

    /// Opens a file like [`open`](Self::open), but reads only the users and the items.
    ///
    /// # Errors
    /// If the file is unreadable or empty, or lacks the user or item column.
    pub fn open_pairs(file: &'a TableFile, columns: &RatingColumns) -> Result<Self, DataError> {
        Self::new(file, columns, false)?.ok_or_else(|| no_ratings_error(file))
    }

    /// Whether the first line has column names.
    pub fn has_header(&self) -> bool {
        self.positions.has_header
    }

    /// Describes the columns that are read, by name or by position, for use in messages.
    pub fn describe_columns(&self) -> String {
        self.positions.describe()
    }

    /// Makes each row carry its cell of the column with this name or position. Returns what selects the same column in a
    /// later part.
    ///
    /// # Errors
    /// If there is no such column.
    pub fn carry(&mut self, flag: &str) -> Result<String, DataError> {
        let name = |(position, field): (usize, &String)| {
            if self.has_header() { field.clone() } else { format!("column {}", position + 1) }
        };
        let names = Vec::from_iter(self.positions.fields.iter().enumerate().map(name));
        let column = *self.carried.insert(find_carried(self.file, &names, flag)?);
        self.rows.carry(column);
        Ok(if self.has_header() { names[column].clone() } else { flag.to_owned() })
    }

    /// The current row's cell of the column that is carried along.
    pub fn carried_cell(&self) -> Option<String> {
        self.carried.map(|position| self.rows.cell(position))
    }

    /// The next row; `None` at the end of the file. If ratings are read, rows without one are skipped.
    ///
    /// # Errors
    /// If the row is malformed. The error names its line.
    pub fn next_row(&mut self) -> Result<Option<RatingRow<'_>>, DataError> {
        if !self.rows.advance()? {
            return Ok(None);
        }
        if self.rows.is_header() {
            return Err(self.rows.repeated_header());
        }
        let (user, item) =
            (self.field(self.positions.user, "user")?, self.field(self.positions.item, "item")?);
        Ok(Some(RatingRow { user, item, rating: self.rating()? }))
    }

    pub(super) fn unlabeled(&self) -> &Unlabeled {
        &self.rows.unlabeled
    }

    /// Returns `None` if the file has no text at all.
    pub(super) fn new(
        file: &'a TableFile,
        columns: &RatingColumns,
        needs_rating: bool,
    ) -> Result<Option<Self>, DataError> {
        let first = FirstRow::read(file)?;
        if first.fields.is_empty() {
            return Ok(None);
        }
        let positions = ColumnPositions::find(&first, columns, needs_rating)?;
        let is_timestamp =
            |column: usize| first.fields[column].parse().is_ok_and(|number: f32| number >= TIMESTAMP_MIN);
        if !positions.has_header && columns.rating.is_none() && positions.rating.is_some_and(is_timestamp) {
            return Err(first.error(
                "the third column looks like a timestamp, not a rating",
                "mf needs explicit ratings, so pass their position with `--rating-column`",
            ));
        }
        let mut layout = first.layout.with_header(positions.has_header.then_some(&first.fields));
        // Other columns are ignored, whether or not they have a name.
        let name = |(field, number): (&String, u32)| {
            if field.is_empty() { format!("column {number}") } else { field.clone() }
        };
        layout.names = first.fields.iter().zip(1..).map(name).collect();
        let mut roles = vec![ColumnRole::Dropped; layout.names.len()];
        (roles[positions.user], roles[positions.item]) = (ColumnRole::Feature(0), ColumnRole::Feature(1));
        positions.rating.into_iter().for_each(|column| roles[column] = ColumnRole::Label);
        let rows = RowReader::at_start(RowFormat::new(file, layout, &roles, Some(&[]))?)?;
        Ok(Some(Self { file, rows, positions, carried: None }))
    }

    fn field(&self, position: usize, role: &str) -> Result<Cow<'_, str>, DataError> {
        match decode(&self.rows.record[position]) {
            field if field.is_empty() => {
                Err(self.rows.error(format!("the {role} is missing"), "fill it in, or remove the line"))
            }
            field => Ok(field),
        }
    }

    fn rating(&self) -> Result<Option<f32>, DataError> {
        let Some(position) = self.positions.rating else { return Ok(None) };
        let stored = self.rows.record.stored_number(position);
        if stored.abs() <= RATING_MAX {
            return Ok(Some(stored));
        }
        let field = self.field(position, "rating")?;
        let number = match field.split_once(',') {
            // Treat a comma as a decimal separator, unless three digits follow, in which case it may separate
            // thousands.
            Some((whole, decimals)) if decimals.len() != 3 => format!("{whole}.{decimals}").parse::<f32>(),
            _ => field.parse(),
        };
        match number {
            Ok(rating) if rating.abs() <= RATING_MAX => Ok(Some(rating)),
            _ => Err(self.rows.error(
                format!("{field:?} is not a valid rating"),
                "write a number such as 4 or 3.5, or choose another `--rating-column`",
            )),
        }
    }
}
