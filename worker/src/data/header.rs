//! Detects the header row and column separator of a CSV file.

use std::collections::HashMap;

use csv::ByteRecord;
use windlass_common::plan::DecimalSeparator;

use super::DataError;
use super::numbers::{CellError, NumberParser};
use super::text::{NormalizedText, decode};

/// The supported column separators.
const SEPARATORS: [u8; 4] = *b",;\t|";
/// The maximum number of rows above the header, such as title rows.
const PREAMBLE_ROWS_MAX: usize = 50;
/// The number of rows below a possible header that show which columns are numeric.
const SAMPLE_ROWS: usize = 20;

/// The header of a CSV file.
#[derive(Debug)]
pub(super) struct CsvHeader {
    pub(super) separator: u8,
    /// The number of rows above the header.
    pub(super) preamble_rows: usize,
    /// The name of each column. A name is empty if the column is empty in both the header and the first data
    /// row.
    pub(super) names: Vec<String>,
    /// The header's nonempty cells in their original spelling, sorted.
    sorted_cells: Vec<String>,
}

impl CsvHeader {
    /// Finds the first row that contains `required_column`, trying each separator. If there is none, this
    /// returns the first row with the most columns, so that an error can list them.
    ///
    /// Titles are usually narrower than the header. A matching row below a row that is at least as wide is
    /// therefore treated as data, unless it also has text above a numeric column.
    pub(super) fn find(text: &mut NormalizedText<'_>, required_column: &str) -> Result<Self, DataError> {
        loop {
            let all =
                SEPARATORS.map(|separator| HeaderCandidate::scan(text.prefix(), separator, required_column));
            let best =
                all.into_iter().reduce(|best, other| if other.rank() > best.rank() { other } else { best });
            let best = best.expect("there are separators");
            if best.is_conclusive() || !text.extend_prefix()? {
                return Ok(best.header);
            }
        }
    }

    /// Whether a row repeats the header's names in any order, as happens when files are concatenated. A row
    /// of numbers counts as data, even if the column names are numbers.
    pub(super) fn is_repeated_by(&self, row: &ByteRecord) -> bool {
        // The first word rules out almost every row without an allocation.
        let word = row.iter().map(decode).find(|cell| cell.contains(char::is_alphabetic));
        word.is_some_and(|word| self.sorted_cells.iter().any(|cell| *cell == word))
            && sorted_cells(row) == self.sorted_cells
    }

    /// Returns the number of columns, if the header contains `required_column`.
    pub(super) fn width_if_contains(text: &mut NormalizedText<'_>, required_column: &str) -> Option<usize> {
        let header = Self::find(text, required_column).ok()?;
        NameIndex::new(&header.names).find(required_column)?;
        Some(width(&header.names))
    }
}

/// The most likely header for one choice of separator.
struct HeaderCandidate {
    header: CsvHeader,
    /// Whether the row contains the column name that identifies the header, usually the label's.
    has_required_column: bool,
    /// Whether another row follows the header, which shows that the scanned prefix contains the whole header.
    has_rows: bool,
}

impl HeaderCandidate {
    fn scan(start: &[u8], separator: u8, required_column: &str) -> Self {
        let mut rows = reader(start, separator).into_byte_records();
        let none = CsvHeader { separator, preamble_rows: 0, names: Vec::new(), sorted_cells: Vec::new() };
        let mut best = Self { header: none, has_required_column: false, has_rows: false };
        let mut widest = 0;
        for preamble_rows in 0..=PREAMBLE_ROWS_MAX {
            let Some(Ok(row)) = rows.next() else { break };
            let names: Vec<String> = row.iter().map(name).collect();
            let has_required_column = NameIndex::new(&names).find(required_column).is_some();
            if has_required_column && width(&names) <= widest {
                let below = reader(start, separator).into_byte_records().skip(preamble_rows + 1).flatten();
                if !names_numeric_column(&row, &Vec::from_iter(below.take(SAMPLE_ROWS))) {
                    continue;
                }
            }
            widest = widest.max(width(&names));
            let header = CsvHeader { separator, preamble_rows, names, sorted_cells: sorted_cells(&row) };
            let found = Self { header, has_required_column, has_rows: false };
            if found.rank() > best.rank() {
                best = found;
            }
            if best.has_required_column && best.header.names.len() > 1 {
                break;
            }
        }
        let below = reader(start, separator).into_byte_records().filter_map(Result::ok);
        let below = below.skip(best.header.preamble_rows + 1).find(|row| !is_blank(row));
        best.has_rows = below.is_some();
        let below = below.unwrap_or_default();
        for (position, name) in best.header.names.iter_mut().enumerate() {
            if name.is_empty() && below.get(position).is_some_and(|cell| !decode(cell).is_empty()) {
                *name = format!("column {}", position + 1);
            }
        }
        best
    }

    fn is_conclusive(&self) -> bool {
        self.has_required_column && self.has_rows
    }

    /// The key for comparing candidates. The candidate with the highest rank is chosen as the header.
    fn rank(&self) -> (bool, usize) {
        (self.has_required_column, self.header.names.iter().filter(|name| !name.is_empty()).count())
    }
}

fn sorted_cells(row: &ByteRecord) -> Vec<String> {
    let mut cells = Vec::from_iter(row.iter().map(decode).filter(|cell| !cell.is_empty()).map(String::from));
    cells.sort_unstable();
    cells
}

/// The number of cells up to the last one that is not empty.
fn width(names: &[String]) -> usize {
    names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1)
}

/// Whether the row has text in a column where the rows below it have numbers and no text.
fn names_numeric_column(row: &ByteRecord, below: &[ByteRecord]) -> bool {
    let is_number = |cell: &[u8]| match NumberParser::new(DecimalSeparator::Point).parse(cell, 0) {
        Err(CellError::Missing) => None,
        read => Some(read != Err(CellError::NotNumeric)),
    };
    row.iter().enumerate().filter(|(_, cell)| is_number(cell) == Some(false)).any(|(column, _)| {
        let cells = below.iter().filter_map(|row| is_number(row.get(column)?));
        cells.reduce(|all, next| all && next) == Some(true)
    })
}

/// Creates a CSV reader that returns all rows, including the header, and allows rows of different lengths.
pub(super) fn reader<R: std::io::Read>(text: R, separator: u8) -> csv::Reader<R> {
    let mut builder = csv::ReaderBuilder::new();
    builder.has_headers(false).flexible(true).delimiter(separator).buffer_capacity(1 << 16).from_reader(text)
}

/// Whether all cells are empty, as in the rows that spreadsheets write below a table.
pub(super) fn is_blank(row: &ByteRecord) -> bool {
    row.iter().all(|cell| cell.trim_ascii().is_empty())
}

/// Converts a header cell to a column name, collapsing whitespace and line breaks into single spaces.
fn name(cell: &[u8]) -> String {
    decode(cell).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Maps names to their positions in a list, with a case-insensitive fallback.
pub(super) struct NameIndex {
    /// The position of each name's first occurrence, keyed by its case-sensitive spelling.
    exact: HashMap<String, usize>,
    /// The positions by lowercase name. An entry is `None` if several names have the same lowercase form.
    case_insensitive: HashMap<String, Option<usize>>,
}

impl NameIndex {
    pub(super) fn new<S: AsRef<str>>(names: &[S]) -> Self {
        let (mut exact, mut case_insensitive) = (HashMap::new(), HashMap::new());
        for (position, name) in names.iter().map(AsRef::as_ref).enumerate() {
            exact.entry(name.to_owned()).or_insert(position);
            case_insensitive
                .entry(name.to_lowercase())
                .and_modify(|position| *position = None)
                .or_insert(Some(position));
        }
        Self { exact, case_insensitive }
    }

    /// Returns the position of `name`. Without an exact match, a case-insensitive match is used if it is
    /// unique.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.exact.get(name).copied().or_else(|| *self.case_insensitive.get(&name.to_lowercase())?)
    }
}
