//! Iterates over the well-formed rows of a table.

use std::path::Path;

use super::DataError;
use super::columns::ColumnRole;
use super::layout::{FileKind, FileLayout};
use super::record::Record;
use super::record_reader::{RecordReader, Separator, has_open_quote, is_blank};
use super::text::{NormalizedText, read_error};

/// What every row of a table must look like.
#[derive(Debug)]
pub(super) struct RowCheck {
    separator: Separator,
    /// The number of columns that have a name.
    named: usize,
    /// The least number of cells, and the row that has set it, for messages.
    width: usize,
    width_origin: &'static str,
    /// The columns without a name before `width`.
    unnamed: Vec<usize>,
    has_labels: bool,
}

impl RowCheck {
    pub(super) fn new(layout: &FileLayout, roles: &[ColumnRole]) -> Self {
        Self {
            separator: layout.separator,
            named: layout.named_columns(),
            width: layout.width(),
            width_origin: if layout.kind == FileKind::Header { "the header" } else { "the first row" },
            unnamed: (0..layout.width()).filter(|&index| roles[index] == ColumnRole::Unused).collect(),
            has_labels: roles.contains(&ColumnRole::Label),
        }
    }

    /// Returns false for a blank row. If no labels are read, a row with an empty cell for each column is an
    /// example too, whose features are all missing.
    ///
    /// # Errors
    /// If the row has an unclosed quote, or the wrong number of cells.
    pub(super) fn is_example(&self, file: &Path, row: &Record, line: u64) -> Result<bool, DataError> {
        let Self { width, width_origin, .. } = *self;
        if is_blank(row) && (self.has_labels || row.len() < width) {
            return Ok(false);
        }
        if has_open_quote(row, self.separator, self.named) {
            return Err(DataError::OpenQuote { file: file.to_owned(), line });
        }
        // A cell without a column name must be empty, as it is after a trailing comma.
        let mut extra =
            self.unnamed.iter().copied().chain(width..row.len()).filter_map(|index| row.get(index));
        if row.len() < width || extra.any(|cell| !cell.trim_ascii().is_empty()) {
            let reason = format!("line {line} has {} cells, but {width_origin} has {width}", row.len());
            return Err(DataError::Csv { file: file.to_owned(), reason });
        }
        Ok(true)
    }
}

/// Calls `visit` with each example and its line number, up to `limit` times. Returns whether that were all.
///
/// # Errors
/// If `visit` fails, or a row is malformed.
pub(super) fn for_each_row<E: From<DataError>>(
    file: &Path,
    text: NormalizedText<'_>,
    (layout, roles): (&FileLayout, &[ColumnRole]),
    limit: usize,
    mut visit: impl FnMut(&Record, u64) -> Result<(), E>,
) -> Result<bool, E> {
    let (check, mut reader) =
        (RowCheck::new(layout, roles), RecordReader::new(text.into_reader(), layout.separator));
    let mut row = Record::default();
    for index in 0..limit.saturating_add(layout.leading_rows()) {
        if !reader.read(&mut row).map_err(|error| read_error(file, error))? {
            return Ok(true);
        }
        let line = reader.first_line;
        if index >= layout.leading_rows() && check.is_example(file, &row, line)? {
            visit(&row, line)?;
        }
    }
    Ok(false)
}
