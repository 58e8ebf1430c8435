//! Recognizes the separator, the title rows and the header of a file. Every reader of tables, ratings
//! and LIBSVM files starts here.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use memchr::memmem;
use windlass_common::plan::DecimalSeparator;

use super::names::NameIndex;
use super::numbers::{CellError, NumberParser};
use super::parquet::{self, Origin, ParquetRecords};
use super::pipe::SharedFile;
use super::record::Record;
use super::record_reader::Separator::{self, Byte, Colons, Whitespace};
use super::record_reader::{SPARK_ESCAPES, USUAL_ESCAPES, has_spark_escapes, records_in};
use super::records::Records;
use super::text::{TextStart, decode, read_error};
use super::{DataError, TableFile, idx};

/// Separators in order of priority. The later ones also occur within cells, such as lists of genres.
const SEPARATORS: [Separator; 5] = [Byte(b'\t'), Colons, Byte(b';'), Byte(b','), Byte(b'|')];
/// The maximum number of rows above the header, such as title rows.
const PREAMBLE_ROWS_MAX: usize = 50;
/// The number of rows below a possible header that show which columns are numeric.
const SAMPLE_ROWS: usize = 20;
/// The number of parts of a directory that may show that Spark has written it.
const SAMPLE_PARTS: usize = 16;

/// The kinds of text file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A table whose first row names its columns.
    Header,
    /// A table that begins with data.
    Headerless,
    /// Lines of a label and `index:value` pairs.
    Libsvm,
}

/// How a file is laid out.
#[derive(Clone, Debug)]
pub(super) struct FileLayout {
    pub(super) kind: FileKind,
    pub(super) separator: Separator,
    /// The characters that may precede a quote within a cell, of which the first is preferred.
    pub(super) escapes: &'static [u8],
    /// The number of records above the header, or above the data if there is no header.
    pub(super) preamble_rows: usize,
    /// The name of each column, or `column 3` if it has none. A name is empty if the column is empty in both
    /// the header and the first data row.
    pub(super) names: Vec<String>,
    /// The header's nonempty cells in their original spelling, sorted.
    sorted_cells: Vec<String>,
    /// Whether this is a Parquet file, whose numbers have a decimal point, and whose header is not a record.
    pub(super) is_parquet: bool,
    /// What each column of a Parquet file is.
    pub(super) origins: Vec<Origin>,
}

impl FileLayout {
    /// Recognizes a file. A row that has the column `expected` is its header. Without such a row, the numbers
    /// and the types of the cells decide.
    pub(super) fn read(path: &TableFile, expected: Option<&str>) -> Result<Self, DataError> {
        let file = SharedFile::open(path).map_err(|error| read_error(path, error))?;
        if parquet::is_parquet(&file) {
            let columns = ParquetRecords::open(path, file)?.columns().into_iter();
            let (names, origins) = columns.map(|(text, origin)| (name(text.as_bytes()), origin)).unzip();
            return Ok(Self {
                names,
                origins,
                is_parquet: true,
                ..Self::new(b"", Byte(b','), 0, FileKind::Header)
            });
        }
        let mut start = TextStart::read(path, &file)?;
        // A very wide table needs more than the usual start.
        while start.text.split(|&byte| byte == b'\n').nth(PREAMBLE_ROWS_MAX + 2).is_none()
            && start.extend()?
        {}
        let start = &start.text[..];
        let named =
            SEPARATORS.into_iter().filter_map(|separator| Self::with_column(start, separator, expected?));
        let rank = |layout: &Self| (layout.named_columns(), layout.separator == Byte(b','));
        let mut layout = named.max_by_key(rank).unwrap_or_else(|| Self::of_shape(start));
        let is_in_doubt = layout.escapes == USUAL_ESCAPES && memmem::find(start, br"\\").is_some();
        if is_in_doubt && !path.rules.has_escapes_by_part && has_spark_sibling(path, layout.separator) {
            layout.escapes = SPARK_ESCAPES;
        }
        Ok(layout)
    }

    /// Gives a Parquet part the columns of the first one, as pandas does. Those that it lacks are empty, and any others
    /// are hidden.
    pub(super) fn conform(&mut self, columns: &[&str]) {
        let (own, wanted) = (NameIndex::new(&self.names), NameIndex::new(columns));
        for (name, origin) in self.names.iter().zip(&mut self.origins) {
            if wanted.find(name).is_none() {
                *origin = Origin::Later;
            }
        }
        let missing = columns.iter().filter(|column| own.find(column).is_none());
        self.names.extend(missing.map(|&column| column.to_owned()));
    }

    /// Removes the names of what pandas does not count as columns, except those that are `wanted`.
    pub(super) fn without_hidden(mut self, wanted: impl Fn(&str, Origin) -> bool) -> Self {
        for (name, &origin) in self.names.iter_mut().zip(&self.origins) {
            if matches!(origin, Origin::Index | Origin::Ancestor | Origin::Later) && !wanted(name, origin) {
                name.clear();
            }
        }
        if self.is_parquet {
            self.names.truncate(self.width());
        }
        self
    }

    /// The layout of every LIBSVM file.
    pub(super) fn libsvm() -> Self {
        Self::new(b"", Whitespace, 0, FileKind::Libsvm)
    }

    /// The number of records above the first row of data.
    pub(super) fn leading_rows(&self) -> usize {
        self.preamble_rows + usize::from(self.kind == FileKind::Header && !self.is_parquet)
    }

    /// The number of columns that have a name.
    pub(super) fn named_columns(&self) -> usize {
        self.names.iter().filter(|name| !name.is_empty()).count()
    }

    /// The number of columns up to the last one that has a name.
    pub(super) fn width(&self) -> usize {
        width(&self.names)
    }

    /// Whether a row repeats the header's names in any order, as happens when files are concatenated. A row
    /// of numbers counts as data, even if the column names are numbers.
    pub(super) fn is_repeated_by(&self, row: &Record) -> bool {
        if self.sorted_cells.is_empty() || self.is_parquet {
            return false;
        }
        // The first word rules out almost every row without an allocation.
        let word = row.iter().map(decode).find(|cell| cell.contains(char::is_alphabetic));
        word.is_some_and(|word| self.sorted_cells.iter().any(|cell| *cell == word))
            && sorted_cells(row) == self.sorted_cells
    }

    /// Whether the file has no text at all.
    pub(super) fn is_empty(&self) -> bool {
        self.names.is_empty() && self.kind != FileKind::Libsvm
    }

    /// The rows of data of the file at `path`, without any check. They end at an error, which reading them reports.
    pub(super) fn sample<'a>(&self, path: &'a TableFile) -> impl Iterator<Item = Record> + use<'a> {
        let mut records = Records::of_data(path, self, &Vec::from_iter(0..self.names.len())).ok();
        let next = move || {
            let mut record = Record::default();
            records.as_mut()?.read(path, &mut record).ok()?.then_some(record)
        };
        std::iter::from_fn(next).filter(|row| !row.is_blank())
    }

    /// The first row below any title, whether or not it is a header, with its line.
    pub(super) fn first_row(&self, path: &TableFile) -> Result<Option<(Vec<String>, u64)>, DataError> {
        if self.is_parquet {
            return Ok(Some((self.names.clone(), 0)));
        }
        let (mut records, mut row) =
            (Records::of_data(path, &self.with_header(None), &[])?, Record::default());
        while records.read(path, &mut row)? {
            if !row.is_blank() {
                return Ok(Some((
                    row.iter().map(|cell| decode(cell).into_owned()).collect(),
                    records.place().0,
                )));
            }
        }
        Ok(None)
    }

    /// This layout with another verdict on its first row, whose cells are given if it is a header.
    pub(super) fn with_header(&self, header: Option<&[String]>) -> Self {
        let mut sorted_cells =
            Vec::from_iter(header.into_iter().flatten().filter(|cell| !cell.is_empty()).cloned());
        sorted_cells.sort_unstable();
        let kind = if header.is_some() { FileKind::Header } else { FileKind::Headerless };
        Self { kind, sorted_cells, ..self.clone() }
    }

    fn new(start: &[u8], separator: Separator, preamble_rows: usize, kind: FileKind) -> Self {
        let mut rows = rows_from(start, separator, preamble_rows);
        let (first, below) = (rows.next().unwrap_or_default(), rows.next().unwrap_or_default());
        let is_unused = |position| below.get(position).is_none_or(|cell| decode(cell).is_empty());
        let names = first.iter().map(name).enumerate().map(|(position, name)| match kind {
            FileKind::Header if !name.is_empty() || is_unused(position) => name,
            _ => format!("column {}", position + 1),
        });
        let sorted_cells = if kind == FileKind::Header { sorted_cells(&first) } else { Vec::new() };
        Self {
            kind,
            separator,
            escapes: if has_spark_escapes(start, separator.byte()) { SPARK_ESCAPES } else { USUAL_ESCAPES },
            preamble_rows,
            names: names.collect(),
            sorted_cells,
            is_parquet: false,
            origins: Vec::new(),
        }
    }

    /// Finds the header that has a column.
    ///
    /// Titles are usually narrower than the header. A matching row below a row that is at least as wide is
    /// therefore treated as data, unless it also has text above a numeric column.
    fn with_column(start: &[u8], separator: Separator, column: &str) -> Option<Self> {
        let (mut widest, mut found) = (0, None::<Self>);
        for (index, row) in records_in(start, separator).take(PREAMBLE_ROWS_MAX + 1).enumerate() {
            let names = Vec::from_iter(row.iter().map(name));
            let below = || Vec::from_iter(rows_from(start, separator, index + 1).take(SAMPLE_ROWS));
            if NameIndex::new(&names).find(column).is_some()
                && (width(&names) > widest || names_numeric_column(&row, &below()))
            {
                let layout = Self::new(start, separator, index, FileKind::Header);
                if names.len() > 1 {
                    return Some(layout);
                }
                // A single cell may be a title.
                found.get_or_insert(layout);
            }
            widest = widest.max(width(&names));
        }
        found
    }

    fn of_shape(start: &[u8]) -> Self {
        if is_libsvm(start) {
            return Self::libsvm();
        }
        let shape = match start {
            // Excel reads and writes this line.
            [b's', b'e', b'p', b'=', byte, b'\n', ..] => Shape::new(start, Byte(*byte)),
            _ => (SEPARATORS.into_iter().map(|separator| Shape::new(start, separator)))
                .filter(|shape| shape.cells > 1)
                .min_by_key(|shape| (Reverse(shape.cells.min(3)), shape.first))
                .unwrap_or_else(|| Shape::new(start, Whitespace)),
        };
        let is_header = |index: usize| shape.rows[index..].split_first().is_some_and(is_header);
        // Without a header, an odd row at the top is more likely malformed data, which must be reported.
        let first = match is_header(shape.first) {
            true => shape.first,
            false => shape.rows[..shape.first].iter().take_while(|row| is_title(row)).count(),
        };
        let kind = if is_header(first) { FileKind::Header } else { FileKind::Headerless };
        Self::new(start, shape.separator, first, kind)
    }
}

/// The first rows of a file, as one separator splits them.
struct Shape {
    separator: Separator,
    rows: Vec<Record>,
    /// The most common number of cells.
    cells: usize,
    /// The first row that has that many, and is neither a padded title nor a comment.
    first: usize,
}

impl Shape {
    fn new(start: &[u8], separator: Separator) -> Self {
        let rows = Vec::from_iter(records_in(start, separator).take(2 * PREAMBLE_ROWS_MAX));
        let lengths = || rows.iter().filter(|row| !row.is_blank()).map(Record::len);
        let rank = |&cells: &usize| (lengths().filter(|&other| other == cells).count(), cells);
        let cells = lengths().max_by_key(rank).unwrap_or(0);
        let is_full =
            |row: &Record| row.len() == cells && sorted_cells(row).len() >= cells.min(2) && !is_comment(row);
        Self { separator, cells, first: rows.iter().position(is_full).unwrap_or(0), rows }
    }
}

/// Whether a file is named like a part from Spark, and one of the first parts in its directory has Spark's escapes.
fn has_spark_sibling(path: &Path, separator: Separator) -> bool {
    let is_part = |name: &str| name.starts_with("part-");
    let has_escapes = |part: PathBuf| {
        let start = SharedFile::open(&part).ok().and_then(|file| TextStart::read(&part, &file).ok());
        start.is_some_and(|start| has_spark_escapes(&start.text, separator.byte()))
    };
    let names = || idx::file_names(&path.with_file_name(".")).unwrap_or_default().into_iter();
    path.file_name().is_some_and(|name| is_part(&name.to_string_lossy()))
        && names()
            .filter(|name| is_part(name))
            .take(SAMPLE_PARTS)
            .any(|name| has_escapes(path.with_file_name(name)))
}

fn rows_from(start: &[u8], separator: Separator, first: usize) -> impl Iterator<Item = Record> {
    records_in(start, separator).skip(first).filter(|row| !row.is_blank())
}

/// Whether a row is a comment such as `% 100000 943 1682`. One without numbers may be a header.
fn is_comment(row: &Record) -> bool {
    matches!(row.as_slice(), [b'%', ..] | [b'#', b' ' | b'\t', ..])
        && row.iter().any(|cell| is_number(cell) == Some(true))
}

fn is_title(row: &Record) -> bool {
    let text = decode(row.as_slice());
    row.is_blank()
        || text.starts_with("sep=")
        || text.starts_with(['#', '%'])
        || row.len() == 1 && text.contains(char::is_alphabetic)
}

/// Whether a row names the columns of the rows below it.
fn is_header((row, below): (&Record, &[Record])) -> bool {
    // Pandas numbers the columns that have no names.
    let mut numbers = row.iter().skip_while(|cell| cell.is_empty()).zip(0_u32..);
    let is_numbered = row.len() > 2 && numbers.all(|(cell, number)| decode(cell) == number.to_string());
    let is_name = |(column, cell): (usize, &[u8])| {
        cell.is_empty()
            || is_number(cell) != Some(true) && below.iter().all(|row| row.get(column) != Some(cell))
    };
    is_numbered || names_numeric_column(row, below) || row.iter().enumerate().all(is_name)
}

/// Whether the first line that has features is in the LIBSVM format.
fn is_libsvm(start: &[u8]) -> bool {
    let mut lines = start.split(|&byte| byte == b'\n').take(PREAMBLE_ROWS_MAX).map(decode);
    let verdict = |line: &str| {
        let mut words = line.split_whitespace().take_while(|word| !word.starts_with('#'));
        if words.next()?.parse::<f64>().is_err() {
            return Some(false);
        }
        let pair = words.find(|word| !word.starts_with("qid:"))?.split_once(':');
        Some(
            pair.is_some_and(|(index, value)| index.parse::<u64>().is_ok() && value.parse::<f64>().is_ok())
                && words.next().is_none_or(|word| word.contains(':')),
        )
    };
    lines.find_map(|line| verdict(&line)) == Some(true)
}

fn sorted_cells(row: &Record) -> Vec<String> {
    let mut cells = Vec::from_iter(row.iter().map(decode).filter(|cell| !cell.is_empty()).map(String::from));
    cells.sort_unstable();
    cells
}

/// The number of cells up to the last one that is not empty.
fn width(names: &[String]) -> usize {
    names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1)
}

/// Whether a cell is a number, or `None` if it is missing.
pub(super) fn is_number(cell: &[u8]) -> Option<bool> {
    match NumberParser::new(DecimalSeparator::Point).parse(cell, 0) {
        Err(CellError::Missing) => None,
        read => Some(read != Err(CellError::NotNumeric)),
    }
}

/// Whether the row has text in a column where the rows below it have numbers and no text.
fn names_numeric_column(row: &Record, below: &[Record]) -> bool {
    row.iter().enumerate().filter(|(_, cell)| is_number(cell) == Some(false)).any(|(column, _)| {
        let cells = below.iter().filter_map(|row| is_number(row.get(column)?));
        cells.reduce(|all, next| all && next) == Some(true)
    })
}

/// Converts a header cell to a column name, collapsing whitespace and line breaks into single spaces.
fn name(cell: &[u8]) -> String {
    decode(cell).split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::FileKind::{Header, Headerless, Libsvm};
    use super::*;

    #[test]
    fn a_file_is_recognized_by_its_shape() {
        for (text, expected) in [
            ("a,b\n1,2\n", (Header, Byte(b','), 0)),
            ("0,1,2\n5,5,1\n", (Header, Byte(b','), 0)),
            ("site,label\nx,no\ny,no\n", (Header, Byte(b','), 0)),
            ("x,no\ny,yes\nz,no\n", (Headerless, Byte(b','), 0)),
            ("0\t\t68fd1e64\n1\t3\t05db9164\n", (Headerless, Byte(b'\t'), 0)),
            ("sep=;\n1;2;3,5\n", (Headerless, Byte(b';'), 1)),
            ("Export, May\n;;\nuser;item;rating\n1;2;3\n", (Header, Byte(b';'), 2)),
            ("user,item,tags\n1,2,a;b;c\n1,3,a;b;c\n", (Header, Byte(b','), 0)),
            ("My ratings\n1::2::3\n1::3::4\n", (Headerless, Colons, 1)),
            ("1,2\n1,2,3\n4,5,6\n", (Headerless, Byte(b','), 0)),
            ("% bip\n% 9 9\n1 2 3\n1 3 4\n", (Headerless, Whitespace, 2)),
            ("1  2 3\n4 5 6\n", (Headerless, Whitespace, 0)),
            ("# made, by, hand\n0\n+1 qid:1 3:0.5 7:1\n", (Libsvm, Whitespace, 0)),
        ] {
            let layout = FileLayout::of_shape(text.as_bytes());
            assert_eq!((layout.kind, layout.separator, layout.preamble_rows), expected, "{text}");
        }
    }
}
