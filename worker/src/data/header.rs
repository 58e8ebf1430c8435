//! Finds the header of a CSV file, and with it what separates its columns.

use std::collections::HashMap;

use csv::ByteRecord;
use windlass_common::plan::Decimal;

use super::DataError;
use super::numbers::{Numbers, Unread};
use super::text::{Text, decode};

/// What columns may be separated by.
const SEPARATORS: [u8; 4] = *b",;\t|";
/// Most rows above the header, such as a title.
const ABOVE_MAX: usize = 50;
/// The number of rows below a possible header that show which columns are numeric.
const SAMPLE_ROWS: usize = 20;

/// The header of a CSV file.
#[derive(Debug)]
pub(super) struct Header {
    pub(super) separator: u8,
    /// Rows above it.
    pub(super) above: usize,
    /// The name of each column. It is empty where neither the header nor the first row below it has anything.
    pub(super) names: Vec<String>,
    /// The cells that are not empty, as the file spells them.
    sorted_cells: Vec<String>,
}

impl Header {
    /// The first row that has a column of this name, with whatever separates its columns. If there is none,
    /// the first row with the most columns is returned, so that an error can name those.
    ///
    /// Titles are usually narrower than the header. Below a row that is at least as wide, the name is taken for a
    /// cell of the data, unless its row also has text above a numeric column.
    pub(super) fn find(text: &mut Text<'_>, sought: &str) -> Result<Self, DataError> {
        loop {
            let all = SEPARATORS.map(|separator| Candidate::of(text.start(), separator, sought));
            let best =
                all.into_iter().reduce(|best, other| if other.rank() > best.rank() { other } else { best });
            let best = best.expect("there are separators");
            if best.is_sure() || !text.look_further()? {
                return Ok(best.header);
            }
        }
    }

    /// Whether a row repeats the names in any order, as it does where files have been concatenated. A row of numbers is
    /// data, even if the columns are numbered.
    pub(super) fn equals(&self, row: &ByteRecord) -> bool {
        // The first word rules out almost every row without an allocation.
        let word = row.iter().map(decode).find(|cell| cell.contains(char::is_alphabetic));
        word.is_some_and(|word| self.sorted_cells.iter().any(|cell| *cell == word))
            && sorted_cells(row) == self.sorted_cells
    }

    /// The number of columns, if the header has one of this name.
    pub(super) fn width_with(text: &mut Text<'_>, sought: &str) -> Option<usize> {
        let header = Self::find(text, sought).ok()?;
        Index::of(&header.names).find(sought)?;
        Some(width(&header.names))
    }
}

/// The header, if this is what separates the columns.
struct Candidate {
    header: Header,
    has_sought: bool,
    /// Whether there is a row below it, so that none of its columns is beyond what has been looked at.
    has_rows: bool,
}

impl Candidate {
    fn of(start: &[u8], separator: u8, sought: &str) -> Self {
        let mut rows = reader(start, separator).into_byte_records();
        let none = Header { separator, above: 0, names: Vec::new(), sorted_cells: Vec::new() };
        let mut best = Self { header: none, has_sought: false, has_rows: false };
        let mut widest = 0;
        for above in 0..=ABOVE_MAX {
            let Some(Ok(row)) = rows.next() else { break };
            let names: Vec<String> = row.iter().map(name).collect();
            let has_sought = Index::of(&names).find(sought).is_some();
            if has_sought && width(&names) <= widest {
                let below = reader(start, separator).into_byte_records().skip(above + 1).flatten();
                if !names_numeric_column(&row, &Vec::from_iter(below.take(SAMPLE_ROWS))) {
                    continue;
                }
            }
            widest = widest.max(width(&names));
            let header = Header { separator, above, names, sorted_cells: sorted_cells(&row) };
            let found = Self { header, has_sought, has_rows: false };
            if found.rank() > best.rank() {
                best = found;
            }
            if best.has_sought && best.header.names.len() > 1 {
                break;
            }
        }
        let below = reader(start, separator).into_byte_records().filter_map(Result::ok);
        let below = below.skip(best.header.above + 1).find(|row| !is_blank(row));
        best.has_rows = below.is_some();
        let below = below.unwrap_or_default();
        for (place, name) in best.header.names.iter_mut().enumerate() {
            if name.is_empty() && below.get(place).is_some_and(|cell| !decode(cell).is_empty()) {
                *name = format!("column {}", place + 1);
            }
        }
        best
    }

    fn is_sure(&self) -> bool {
        self.has_sought && self.has_rows
    }

    /// Of two candidates the one with the higher rank is the header.
    fn rank(&self) -> (bool, usize) {
        (self.has_sought, self.header.names.iter().filter(|name| !name.is_empty()).count())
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
    let is_number = |cell: &[u8]| match Numbers::new(Decimal::Point).read(cell, 0) {
        Err(Unread::Missing) => None,
        read => Some(read != Err(Unread::NoNumber)),
    };
    row.iter().enumerate().filter(|(_, cell)| is_number(cell) == Some(false)).any(|(column, _)| {
        let cells = below.iter().filter_map(|row| is_number(row.get(column)?));
        cells.reduce(|all, next| all && next) == Some(true)
    })
}

/// A reader of all rows, with any number of cells each.
pub(super) fn reader<R: std::io::Read>(text: R, separator: u8) -> csv::Reader<R> {
    let mut builder = csv::ReaderBuilder::new();
    builder.has_headers(false).flexible(true).delimiter(separator).buffer_capacity(1 << 16).from_reader(text)
}

/// Whether all cells are empty, as in the rows that spreadsheets write below a table.
pub(super) fn is_blank(row: &ByteRecord) -> bool {
    row.iter().all(|cell| cell.trim_ascii().is_empty())
}

/// The name of a column, in one line.
fn name(cell: &[u8]) -> String {
    decode(cell).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Finds names among others.
pub(super) struct Index {
    exact: HashMap<String, usize>,
    /// By letters alone, whatever their case. There is no place for those that several names have.
    alike: HashMap<String, Option<usize>>,
}

impl Index {
    pub(super) fn of<S: AsRef<str>>(names: &[S]) -> Self {
        let (mut exact, mut alike) = (HashMap::new(), HashMap::new());
        for (place, name) in names.iter().map(AsRef::as_ref).enumerate() {
            exact.entry(name.to_owned()).or_insert(place);
            alike.entry(name.to_lowercase()).and_modify(|place| *place = None).or_insert(Some(place));
        }
        Self { exact, alike }
    }

    /// The place of a name. If it is not there, the only one that differs in nothing but its letter case is
    /// taken.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.exact.get(name).copied().or_else(|| *self.alike.get(&name.to_lowercase())?)
    }
}
