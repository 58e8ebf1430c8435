//! Iterates over the well-formed rows below the header of a CSV file.

use std::path::Path;

use csv::ByteRecord;

use super::DataError;
use super::columns::ColumnRole;
use super::header::{CsvHeader, is_blank, reader};
use super::text::{NormalizedText, read_error};

/// Calls `visit` with each row that is not blank, and with its line number. If no labels are read, a row with an
/// empty cell for each column is visited too, because it may be an example whose features are all missing.
///
/// # Errors
/// If `visit` fails, or a row has an unclosed quote or a different number of cells than the header.
pub(super) fn for_each_row<E: From<DataError>>(
    file: &Path,
    text: NormalizedText<'_>,
    header: &CsvHeader,
    columns: &[ColumnRole],
    mut visit: impl FnMut(&ByteRecord, u64) -> Result<(), E>,
) -> Result<(), E> {
    let CsvHeader { separator, preamble_rows, names, .. } = header;
    let named = names.iter().filter(|name| !name.is_empty()).count();
    let expected = names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
    let unnamed = Vec::from_iter((0..columns.len()).filter(|&index| columns[index] == ColumnRole::Unused));
    let has_labels = columns.contains(&ColumnRole::Label);
    let mut reader = reader(text.into_reader(), *separator);
    let (mut row, mut rows) = (ByteRecord::new(), 0);
    while reader.read_byte_record(&mut row).map_err(|error| csv_error(file, error))? {
        rows += 1;
        if rows <= preamble_rows + 1 || (is_blank(&row) && (has_labels || row.len() < expected)) {
            continue;
        }
        let line = first_line(&row, reader.position().line());
        if has_open_quote(&row, *separator, named) {
            return Err(DataError::OpenQuote { file: file.to_owned(), line }.into());
        }
        // A cell without a column name must be empty, as it is after a trailing comma.
        let mut extra =
            unnamed.iter().copied().chain(names.len()..row.len()).filter_map(|index| row.get(index));
        if row.len() < expected || extra.any(|cell| !cell.trim_ascii().is_empty()) {
            let reason = format!("line {line} has {} cells, but the header has {expected}", row.len());
            return Err(DataError::Csv { file: file.to_owned(), reason }.into());
        }
        visit(&row, line)?;
    }
    Ok(())
}

/// Whether an unclosed quote has swallowed the following rows, up to the end of the file or another stray
/// quote. A cell may contain line breaks, unless it also contains enough separators for a whole row.
pub(super) fn has_open_quote(row: &ByteRecord, separator: u8, columns: usize) -> bool {
    let holds_a_row =
        |cell: &[u8]| cell.contains(&b'\n') && cell.split(|&byte| byte == separator).count() >= columns;
    let cells = row.as_slice();
    cells.contains(&b'\n') && (cells.ends_with(b"\n") || row.len() < columns || row.iter().any(holds_a_row))
}

/// Returns the line on which `row` begins, given the reader's line number after reading the row.
pub(super) fn first_line(row: &ByteRecord, next_line: u64) -> u64 {
    let cells = row.as_slice();
    // A quote that is never closed also swallows the file's final newline.
    let is_open = cells.ends_with(b"\n");
    let inside = if cells.contains(&b'\n') { cells.iter().filter(|&&byte| byte == b'\n').count() } else { 0 };
    next_line.saturating_sub(inside as u64 + u64::from(!is_open))
}

pub(super) fn csv_error(file: &Path, error: csv::Error) -> DataError {
    match error.into_kind() {
        csv::ErrorKind::Io(source) => read_error(file, source),
        kind => DataError::Csv { file: file.to_owned(), reason: format!("{kind:?}") },
    }
}
