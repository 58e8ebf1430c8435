//! Reads the rows of one file, from its start or from a position in its index.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use windlass_common::plan::{DecimalSeparator, FilePosition, Plan};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::encoder::{FeatureEncoder, read_pairs};
use super::labels::LabelEncoder;
use crate::columns::{ColumnRole, ExpectedSchema, FileRole, assign_roles, detect_table, find_carried};
use crate::layout::{FileKind, FileLayout};
use crate::numbers::{CellError, NumberParser};
use crate::record::Record;
use crate::record_reader::{RecordReader, records_in};
use crate::rows::RowCheck;
use crate::source::FileSource;
use crate::table::quote;
use crate::text::{NormalizedText, decode, open_at, read_error};
use crate::{ColumnOptions, DataError};
use windlass_models::SparseBatch;

/// How the rows of a file become examples.
#[derive(Debug)]
pub(super) struct FileFormat {
    path: PathBuf,
    pub(super) layout: FileLayout,
    /// `None` for the LIBSVM format, and for a file without any text.
    check: Option<RowCheck>,
    /// The position of the label, if it is read.
    label_column: Option<usize>,
    labels: LabelEncoder,
    /// The position and the encoder of each of the schema's features.
    pub(super) features: Vec<(usize, FeatureEncoder)>,
    pub(super) decimal: DecimalSeparator,
}

impl FileFormat {
    /// Recognizes a file, and matches its columns to those of the plan.
    pub(super) fn detect(path: &Path, plan: &Plan, has_labels: bool) -> Result<Rc<Self>, DataError> {
        if path.exists() && !path.is_file() {
            return Err(DataError::invalid(path, None, "this is not a regular file", "save the data to one"));
        }
        let (mut text, schema) = (NormalizedText::open(path, FileSource::open(path)?)?, &plan.data.schema);
        let mut format = Self {
            path: path.to_owned(),
            layout: FileLayout::libsvm(),
            check: None,
            label_column: has_labels.then_some(0),
            labels: LabelEncoder::new(schema),
            features: Vec::new(),
            decimal: DecimalSeparator::Point,
        };
        if plan.hashed().is_some_and(|hashed| hashed.libsvm) || text.prefix().trim_ascii().is_empty() {
            return Ok(Rc::new(format));
        }
        let expected = ExpectedSchema { origin: "the training data", ..ExpectedSchema::from_schema(schema) };
        let (columns, role) = (
            ColumnOptions::from_plan(plan),
            FileRole { has_owners: false, has_labels, expected: Some(expected) },
        );
        format.layout = detect_table(path, &mut text, columns, role)?;
        let (roles, names) = assign_roles(path, &format.layout.names, columns, role)?;
        format.check = Some(RowCheck::new(&format.layout, &roles));
        format.features = names.iter().map(|name| (0, FeatureEncoder::new(name, schema))).collect();
        for (position, role) in roles.into_iter().enumerate() {
            match role {
                ColumnRole::Feature(feature) => format.features[feature].0 = position,
                ColumnRole::Label => format.label_column = Some(position),
                _ => {}
            }
        }
        format.decimal = format.detect_decimal(text.prefix(), schema.decimal)?;
        Ok(Rc::new(format))
    }

    /// Finds the decimal separator from the file's first numbers. `flag` decides if they fit either one.
    fn detect_decimal(
        &self,
        start: &[u8],
        flag: Option<DecimalSeparator>,
    ) -> Result<DecimalSeparator, DataError> {
        let numeric =
            self.features.iter().filter(|(_, encoder)| encoder.is_numeric()).map(|(column, _)| *column);
        let columns = Vec::from_iter(numeric.chain(self.label_column));
        let whole_lines = &start[..start.iter().rposition(|&byte| byte == b'\n').unwrap_or(0)];
        let mut numbers = NumberParser::new(DecimalSeparator::Point);
        for row in records_in(whole_lines, self.layout.separator).skip(self.layout.leading_rows()) {
            let mut cells = columns.iter().filter_map(|&column| row.get(column));
            if cells.any(|cell| numbers.parse(cell, 0) == Err(CellError::WrongDecimalSeparator)) {
                return Ok(DecimalSeparator::Comma);
            }
            if let Some(decimal) = numbers.detected_decimal() {
                return Ok(decimal);
            }
        }
        match (flag, numbers.ambiguous_cell(self.layout.separator.byte())) {
            (None, Some(cell)) => {
                let problem = format!(
                    "{} is ambiguous, because its separator could mark thousands or decimals",
                    quote(&cell.text)
                );
                Err(DataError::invalid(
                    &self.path,
                    None,
                    problem,
                    "train with `--decimal point` or `--decimal comma`",
                ))
            }
            _ => Ok(flag.unwrap_or(DecimalSeparator::Point)),
        }
    }

    /// The position of a column that a flag names.
    pub(super) fn find_column(&self, flag: &str) -> Result<usize, DataError> {
        find_carried(&self.path, &self.layout.names, flag)
    }
}

/// An open file with a current row.
pub(super) struct RowReader {
    pub(super) format: Rc<FileFormat>,
    /// Whether the file has to be decoded from its start to reach a position.
    pub(super) is_sequential: bool,
    /// The position after the current row.
    pub(super) position: FilePosition,
    /// The current row, and the line on which it begins.
    pub(super) record: Record,
    pub(super) line: u64,
    /// The position at which `records` has begun.
    origin: FilePosition,
    records: RecordReader<Box<dyn Read>>,
    pub(super) numbers: NumberParser,
}

impl RowReader {
    /// Opens a file before its first row.
    pub(super) fn at_start(format: Rc<FileFormat>) -> Result<Self, DataError> {
        let mut reader = Self::at(format, FilePosition::default())?;
        for _ in 0..reader.format.layout.leading_rows() {
            reader.read_record()?;
        }
        reader.move_past_record();
        Ok(reader)
    }

    /// Opens a file at a position that an earlier reader has had.
    pub(super) fn at(format: Rc<FileFormat>, origin: FilePosition) -> Result<Self, DataError> {
        let (text, is_sequential) =
            open_at(&format.path, origin.bytes).map_err(|error| read_error(&format.path, error))?;
        Ok(Self {
            is_sequential,
            position: origin,
            record: Record::default(),
            line: origin.lines,
            origin,
            records: RecordReader::new(text, format.layout.separator),
            numbers: NumberParser::with_known_separator(format.decimal),
            format,
        })
    }

    /// Moves to the next row. Returns false at the end of the file.
    pub(super) fn advance(&mut self) -> Result<bool, DataError> {
        while self.read_record()? {
            self.line = self.origin.lines + self.records.first_line;
            let is_example = match &self.format.check {
                Some(check) => check.is_example(&self.format.path, &self.record, self.line)?,
                None => !self.record[0].starts_with(b"#"),
            };
            if is_example {
                self.move_past_record();
                self.position.rows += 1;
                self.position.checksum =
                    xxh3_64_with_seed(self.record.as_slice(), self.position.checksum.into()) as u32;
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn read_record(&mut self) -> Result<bool, DataError> {
        self.records.read(&mut self.record).map_err(|error| read_error(&self.format.path, error))
    }

    fn move_past_record(&mut self) {
        let RecordReader { bytes, lines, .. } = self.records;
        (self.position.bytes, self.position.lines) = (self.origin.bytes + bytes, self.origin.lines + lines);
    }

    /// The text of one cell of the current row.
    pub(super) fn cell(&self, column: usize) -> String {
        decode(self.record.get(column).unwrap_or_default()).into_owned()
    }

    /// The label cell of the current row, if labels are read.
    pub(super) fn label(&self) -> Option<&[u8]> {
        self.format.label_column.map(|column| self.record[column].trim_ascii())
    }

    /// Appends the current row to a batch.
    pub(super) fn encode(&mut self, batch: &mut SparseBatch) -> Result<(), DataError> {
        self.read_pairs(|id, value| batch.push_feature(id, value))?;
        let is_ascii = self.record.as_slice().is_ascii();
        for (column, encoder) in &self.format.features {
            if encoder.encode(&self.record[*column], is_ascii, &mut self.numbers, batch).is_err() {
                return Err(self.not_a_number(*column));
            }
        }
        let label = self.label().map_or(Ok(0.0), |cell| self.format.labels.encode(cell, self.format.decimal));
        batch.finish_row(label.map_err(|problem| self.error(problem, "correct it, or remove the line"))?);
        Ok(())
    }

    /// Calls `add` with the features of the current row, if the file is in the LIBSVM format.
    pub(super) fn read_pairs(&self, add: impl FnMut(u64, f32)) -> Result<(), DataError> {
        if self.format.layout.kind != FileKind::Libsvm {
            return Ok(());
        }
        let first = &self.record[0];
        let has_label = std::str::from_utf8(first).is_ok_and(|label| label.parse::<f64>().is_ok());
        let is_valid = has_label || self.format.label_column.is_none() && first.contains(&b':');
        (if is_valid { read_pairs(&self.record, add) } else { Err(first) }).map_err(|word| {
            let problem = format!("{:?} is not valid in the LIBSVM format", quote(&decode(word)));
            self.error(problem, "each line needs a numeric label, and then pairs such as 12:0.5")
        })
    }

    pub(super) fn not_a_number(&self, column: usize) -> DataError {
        let (name, found) = (quote(&self.format.layout.names[column]), quote(&self.cell(column)));
        self.error(
            format!("{found:?} in {name:?} is not a number like those in the first rows"),
            &format!("correct it, or train with `--categorical {name:?}`"),
        )
    }

    /// An error that points to the current row.
    pub(super) fn error(&self, problem: String, hint: &str) -> DataError {
        if self.format.layout.is_repeated_by(&self.record) {
            return DataError::RepeatedHeader { file: self.format.path.clone(), line: self.line };
        }
        DataError::invalid(&self.format.path, Some(self.line), problem, hint)
    }
}
