//! Reads the examples of a file row by row. Every built-in model gets its rows from here.
//!
//! The reader rejects malformed rows, and skips those that are blank or have no label.

use std::cell::OnceCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use windlass_common::plan::FilePosition;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::columns::ColumnRole;
use super::layout::{FileKind, FileLayout, is_number};
use super::numbers::is_missing;
use super::parquet::Origin;
use super::record::Record;
use super::record_reader::has_open_quote;
use super::records::Records;
use super::table::quote;
use super::text::decode;
use super::{DataError, TableFile};

/// Markers of a missing number that are also common classes, as in `+` and `-`.
const CLASS_LIKE_MARKERS: [&str; 3] = ["none", "-", "."];
/// The number of rows that show whether the labels are numbers.
const SAMPLE_ROWS: usize = 1000;

/// What the rows of one file look like.
#[derive(Debug)]
pub(super) struct RowFormat {
    pub(super) path: TableFile,
    pub(super) layout: FileLayout,
    /// The columns that are read from a Parquet file.
    needed: Vec<usize>,
    /// The number of columns that have a name, and the least number of cells.
    named: usize,
    width: usize,
    /// The columns without a name before `width`.
    unnamed: Vec<usize>,
    /// The position of the label, if it is read.
    pub(super) label_column: Option<usize>,
    /// The markers such as `NA` that are classes. `None` stands for all of them.
    marker_classes: Option<Vec<String>>,
    has_numeric_labels: OnceCell<bool>,
}

impl RowFormat {
    /// A marker such as `NA` is a missing label, unless it is among the `classes` or those are `None`.
    ///
    /// # Errors
    /// If a column that is needed has lists.
    pub(super) fn new(
        path: &TableFile,
        layout: FileLayout,
        roles: &[ColumnRole],
        classes: Option<&[String]>,
    ) -> Result<Rc<Self>, DataError> {
        let is_used = |column: &usize| !matches!(roles[*column], ColumnRole::Dropped | ColumnRole::Unused);
        let is_nested = |column: &usize| layout.origins.get(*column) == Some(&Origin::Nested);
        if let Some(column) = (0..roles.len()).filter(is_used).find(is_nested) {
            let name = quote(&layout.names[column]);
            let hint = format!("pass `--drop-column {name:?}`, or give each element a column of its own");
            return Err(DataError::invalid(path, None, format!("column {name:?} has lists or maps"), &hint));
        }
        let markers =
            |classes: &[String]| classes.iter().filter(|class| is_missing(class)).cloned().collect();
        Ok(Rc::new(Self {
            path: path.clone(),
            needed: (0..roles.len()).filter(|column| is_used(column) || path.rules.is_legacy).collect(),
            named: layout.named_columns(),
            width: layout.width(),
            unnamed: (0..layout.width()).filter(|&index| roles[index] == ColumnRole::Unused).collect(),
            label_column: roles.iter().position(|&role| role == ColumnRole::Label),
            marker_classes: classes.map(markers),
            has_numeric_labels: OnceCell::new(),
            layout,
        }))
    }

    /// The name of a column. A position counts in the first part, so later parts must look for this name.
    pub(super) fn name_of(&self, column: Option<usize>) -> Option<String> {
        column.map(|column| self.layout.names[column].clone())
    }

    /// Returns false for a comment or a blank row. If no labels are read, a row with an empty cell for each column is
    /// an example too, whose features are all missing.
    fn is_example(&self, row: &Record, line: u64) -> Result<bool, DataError> {
        let (file, width) = (&self.path, self.width);
        if self.layout.is_parquet {
            return Ok(true);
        }
        if self.layout.kind == FileKind::Libsvm {
            return Ok(!row[0].starts_with(b"#"));
        }
        if row.is_blank() && (self.label_column.is_some() || row.len() < width || width == 0) {
            return Ok(false);
        }
        if has_open_quote(row, self.layout.separator, self.named) {
            return Err(DataError::OpenQuote { file: file.to_path_buf(), line });
        }
        // A cell without a column name must be empty, as it is after a trailing comma.
        let mut extra =
            self.unnamed.iter().copied().chain(width..row.len()).filter_map(|index| row.get(index));
        if row.len() < width || extra.any(|cell| !cell.trim_ascii().is_empty()) {
            let origin = if self.layout.kind == FileKind::Header { "the header" } else { "the first row" };
            let reason = format!("line {line} has {} cells, but {origin} has {width}", row.len());
            return Err(DataError::Csv { file: file.to_path_buf(), reason });
        }
        Ok(true)
    }

    fn is_missing_label(&self, row: &Record, column: usize) -> bool {
        if row.stored_number(column).is_finite() || row[column].first().is_some_and(u8::is_ascii_digit) {
            return false;
        }
        let text = decode(&row[column]);
        let Some(classes) = self.marker_classes.as_ref().filter(|_| !text.is_empty()) else {
            return text.is_empty();
        };
        let is_text = |other: &str| text.eq_ignore_ascii_case(other);
        is_missing(&text)
            && !classes.iter().any(|class| is_text(class))
            && (!CLASS_LIKE_MARKERS.into_iter().any(is_text) || self.has_numeric_labels(column))
    }

    fn has_numeric_labels(&self, column: usize) -> bool {
        *self.has_numeric_labels.get_or_init(|| {
            let rows = self.layout.sample(&self.path).take(SAMPLE_ROWS);
            rows.filter_map(|row| is_number(row.get(column)?)).reduce(|all, next| all && next) == Some(true)
        })
    }
}

/// The rows that have been skipped for lack of a label.
#[derive(Clone, Debug, Default)]
pub(super) struct Unlabeled {
    rows: u64,
    /// The file and the line of the first.
    first: Option<(PathBuf, u64)>,
}

impl Unlabeled {
    pub(super) fn add(&mut self, other: &Self) {
        self.rows += other.rows;
        self.first = self.first.take().or_else(|| other.first.clone());
    }

    pub(super) fn warning(&self) -> Option<String> {
        let ((file, line), rows) = (self.first.as_ref()?, self.rows);
        let noun = if rows == 1 { "row" } else { "rows" };
        Some(format!(
            "skipped {rows} {noun} without a label, beginning with {} line {line} [missing-labels]",
            file.display()
        ))
    }

    /// The error for files that have no other rows.
    pub(super) fn no_examples(&self, path: &Path) -> DataError {
        let what = if self.rows > 0 { "examples that have a label" } else { "examples" };
        DataError::Empty { file: path.to_owned(), what }
    }
}

/// An open file with a current row.
pub(super) struct RowReader {
    pub(super) format: Rc<RowFormat>,
    /// The current row, and the line on which it begins.
    pub(super) record: Record,
    pub(super) line: u64,
    /// The position after the current row.
    pub(super) position: FilePosition,
    pub(super) unlabeled: Unlabeled,
    pub(super) records: Records,
}

impl RowReader {
    /// Opens a file before its first row.
    pub(super) fn at_start(format: Rc<RowFormat>) -> Result<Self, DataError> {
        let records = Records::of_data(&format.path, &format.layout, &format.needed)?;
        let (_, bytes, lines) = records.place();
        Ok(Self::new(format, records, FilePosition { bytes, lines, ..FilePosition::default() }))
    }

    /// Opens a file at a position that an earlier reader has had.
    pub(super) fn at(format: Rc<RowFormat>, position: FilePosition) -> Result<Self, DataError> {
        let records = Records::open(&format.path, &format.layout, &format.needed, position)?;
        Ok(Self::new(format, records, position))
    }

    fn new(format: Rc<RowFormat>, records: Records, position: FilePosition) -> Self {
        let (record, unlabeled) = Default::default();
        Self { format, record, line: position.lines, position, unlabeled, records }
    }

    /// Whether the file has to be decoded from its start to reach a position.
    pub(super) fn is_sequential(&self) -> bool {
        matches!(self.records, Records::Text(_, true))
    }

    /// Makes a column that has no role available to [`cell`](Self::cell). This must precede the first row.
    pub(super) fn carry(&mut self, column: usize) {
        if let Records::Parquet(reader, _) = &mut self.records {
            reader.request(column);
        }
    }

    /// The checksum of all positions in a Parquet file. It covers whole columns, so that rows can be skipped.
    pub(super) fn column_checksum(&self) -> Result<Option<u32>, DataError> {
        match &self.records {
            Records::Parquet(reader, _) if !self.format.path.rules.is_legacy => reader.checksum().map(Some),
            _ => Ok(None),
        }
    }

    /// Moves to the next row. Returns false at the end of the file.
    pub(super) fn advance(&mut self) -> Result<bool, DataError> {
        let format = &*self.format;
        while self.records.read(&format.path, &mut self.record)? {
            let (line, bytes, lines) = self.records.place();
            self.line = line;
            if !format.is_example(&self.record, self.line)? {
                continue;
            }
            if format.label_column.is_some_and(|column| format.is_missing_label(&self.record, column)) {
                self.unlabeled.rows += 1;
                self.unlabeled.first.get_or_insert_with(|| (format.path.to_path_buf(), self.line));
                continue;
            }
            let hash = |text: &[u8]| xxh3_64_with_seed(text, self.position.checksum.into()) as u32;
            let checksum = match (format.layout.is_parquet, format.path.rules.is_legacy) {
                (false, _) => hash(self.record.as_slice()),
                (true, true) => hash(&Vec::from_iter(self.record.iter()).join(&b' ')),
                (true, false) => self.position.checksum,
            };
            self.position = FilePosition { rows: self.position.rows + 1, bytes, lines, checksum };
            return Ok(true);
        }
        Ok(false)
    }

    /// The text of one cell of the current row.
    pub(super) fn cell(&self, column: usize) -> String {
        decode(self.record.get(column).unwrap_or_default()).into_owned()
    }

    /// The label cell of the current row, if labels are read.
    pub(super) fn label(&self) -> Option<&[u8]> {
        self.format.label_column.map(|column| self.record[column].trim_ascii())
    }

    /// Whether the current row repeats the header.
    pub(super) fn is_header(&self) -> bool {
        self.format.layout.is_repeated_by(&self.record)
    }

    pub(super) fn repeated_header(&self) -> DataError {
        DataError::RepeatedHeader { file: self.format.path.to_path_buf(), line: self.line }
    }

    /// An error that points to the current row.
    pub(super) fn error(&self, problem: impl Into<String>, hint: &str) -> DataError {
        match self.is_header() {
            true => self.repeated_header(),
            false => DataError::invalid(&self.format.path, Some(self.line), problem, hint),
        }
    }
}
