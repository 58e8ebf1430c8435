//! Encodes the rows of one file as examples with hashed features.

use std::rc::Rc;

use windlass_common::plan::{DecimalSeparator, FilePosition, Plan};
use windlass_models::SparseBatch;

use super::encoder::{Encoders, FeatureEncoder};
use super::libsvm::read_pairs;
use crate::columns::{ColumnRole, ExpectedSchema, FileRole, TableFormat, find_carried};
use crate::layout::{FileKind, FileLayout};
use crate::numbers::{CellError, NumberParser, is_missing};
use crate::rows::{RowFormat, RowReader};
use crate::table::quote;
use crate::text::{LOOKAHEAD_BYTES, decode};
use crate::{ColumnOptions, DataError, TableFile};

/// The least number of rows that may reveal the decimal separator.
const DECIMAL_ROWS_MIN: usize = 50;

/// How the rows of a file become examples.
#[derive(Debug)]
pub(super) struct FileFormat {
    pub(super) rows: Rc<RowFormat>,
    pub(super) encoders: Rc<Encoders>,
    /// The position of each of the schema's features, and of the column that accompanies the predictions.
    pub(super) positions: Vec<usize>,
    pub(super) carried: Option<usize>,
    /// The position of the column that identifies each row's client.
    pub(super) client_column: Option<usize>,
    pub(super) decimal: DecimalSeparator,
}

impl FileFormat {
    /// Recognizes a file, and matches its columns to those of the plan. `unlabeled` is present if no labels are read,
    /// with the name or position of any column to carry along.
    pub(super) fn detect(
        path: &TableFile,
        plan: &Plan,
        encoders: &Rc<Encoders>,
        unlabeled: Option<Option<&str>>,
    ) -> Result<Rc<Self>, DataError> {
        let (schema, has_labels) = (&plan.data.schema, unlabeled.is_none());
        let columns = ColumnOptions { carried: unlabeled.flatten(), ..ColumnOptions::from_plan(plan) };
        let expected = ExpectedSchema { origin: "the training data", ..ExpectedSchema::from_schema(schema) };
        let role = FileRole { has_owners: false, has_labels, expected: Some(expected) };
        let table = match plan.hashed().is_some_and(|hashed| hashed.libsvm) {
            // This names any other format.
            true => FileLayout::read(path, None).map(|_| None)?,
            false => TableFormat::read(path, columns, role)?,
        };
        // An empty file is one without lines in the LIBSVM format too.
        let TableFormat { rows, roles, features, carried } = match table {
            Some(table) => table,
            None => {
                let roles = Vec::from_iter(has_labels.then_some(ColumnRole::Label));
                let rows = RowFormat::new(path, FileLayout::libsvm(), &roles, Some(&schema.classes))?;
                TableFormat { rows, roles, features: Vec::new(), carried: None }
            }
        };
        let mut positions = vec![0; features.len()];
        for (position, role) in roles.iter().enumerate() {
            if let ColumnRole::Feature(feature) = *role {
                positions[feature] = position;
            }
        }
        let numeric = positions.iter().zip(&encoders.features).filter(|(_, encoder)| encoder.is_numeric());
        let numeric = Vec::from_iter(numeric.map(|(&column, _)| column).chain(rows.label_column));
        Ok(Rc::new(Self {
            encoders: Rc::clone(encoders),
            client_column: roles.iter().position(|&role| role == ColumnRole::Group),
            decimal: detect_decimal(&rows, &numeric, schema.decimal)?,
            positions,
            carried,
            rows,
        }))
    }

    /// The position of a column that a flag names.
    pub(super) fn find_column(&self, flag: &str) -> Result<usize, DataError> {
        find_carried(&self.rows.path, &self.rows.layout.names, flag)
    }
}

/// Finds the decimal separator from a file's first numbers. `flag` decides if they fit either one.
fn detect_decimal(
    rows: &RowFormat,
    columns: &[usize],
    flag: Option<DecimalSeparator>,
) -> Result<DecimalSeparator, DataError> {
    if rows.layout.is_parquet || rows.layout.kind == FileKind::Libsvm {
        return Ok(DecimalSeparator::Point);
    }
    let (mut numbers, mut bytes) = (NumberParser::new(DecimalSeparator::Point), 0);
    for (index, row) in rows.layout.sample(&rows.path).enumerate() {
        bytes += row.as_slice().len() as u64 + 1;
        if bytes > LOOKAHEAD_BYTES && index >= DECIMAL_ROWS_MIN {
            break;
        }
        let mut cells = columns.iter().filter_map(|&column| row.get(column));
        if cells.any(|cell| numbers.parse(cell, 0) == Err(CellError::WrongDecimalSeparator)) {
            return Ok(DecimalSeparator::Comma);
        }
        if let Some(decimal) = numbers.detected_decimal() {
            return Ok(decimal);
        }
    }
    match (flag, numbers.ambiguous_cell(rows.layout.separator.byte())) {
        (None, Some(cell)) => {
            let problem = format!(
                "{} is ambiguous, because its separator could mark thousands or decimals",
                quote(&cell.text)
            );
            Err(DataError::invalid(
                &rows.path,
                None,
                problem,
                "train with `--decimal point` or `--decimal comma`",
            ))
        }
        _ => Ok(flag.unwrap_or(DecimalSeparator::Point)),
    }
}

/// An open file whose current row can be encoded.
pub(super) struct ExampleReader {
    pub(super) format: Rc<FileFormat>,
    pub(super) rows: RowReader,
    pub(super) numbers: NumberParser,
}

impl ExampleReader {
    /// Opens a file before its first row.
    pub(super) fn at_start(format: Rc<FileFormat>) -> Result<Self, DataError> {
        let mut rows = RowReader::at_start(Rc::clone(&format.rows))?;
        format.carried.inspect(|&column| rows.carry(column));
        Ok(Self::new(rows, format))
    }

    /// Opens a file at a position that an earlier reader has had.
    pub(super) fn at(format: Rc<FileFormat>, position: FilePosition) -> Result<Self, DataError> {
        Ok(Self::new(RowReader::at(Rc::clone(&format.rows), position)?, format))
    }

    fn new(rows: RowReader, format: Rc<FileFormat>) -> Self {
        Self { rows, numbers: NumberParser::with_known_separator(format.decimal), format }
    }

    /// Appends the current row to a batch.
    pub(super) fn encode(&mut self, batch: &mut SparseBatch) -> Result<(), DataError> {
        let pairs = &self.format.encoders.pairs;
        let mut centered = pairs.centered.clone();
        self.read_pairs(|index, value| pairs.encode(index, value, batch, &mut centered))?;
        centered.into_iter().for_each(|(index, value)| batch.push_feature(index, value));
        self.read_words(|encoder, word| encoder.push(word, batch))?;
        batch.finish_row(self.label()?);
        Ok(())
    }

    /// Calls `add` with the encoder and the word of each feature column of the current row.
    #[inline]
    pub(super) fn read_words(&mut self, mut add: impl FnMut(&FeatureEncoder, u64)) -> Result<(), DataError> {
        for (&column, encoder) in self.format.positions.iter().zip(&self.format.encoders.features) {
            match encoder.encode(&self.rows.record, column, &mut self.numbers) {
                Ok(word) => add(encoder, word),
                Err(_) => return Err(self.not_a_number(column)),
            }
        }
        Ok(())
    }

    /// The class index or the standardized target of the current row, or 0 if labels are not read.
    pub(super) fn label(&self) -> Result<f32, DataError> {
        let label = self
            .rows
            .label()
            .map_or(Ok(0.0), |cell| self.format.encoders.labels.encode(cell, self.format.decimal));
        label.map_err(|problem| self.rows.error(problem, "correct it, or remove the line"))
    }

    /// Calls `add` with the features of the current row, if the file is in the LIBSVM format.
    pub(super) fn read_pairs(&self, add: impl FnMut(u64, f32)) -> Result<(), DataError> {
        let (format, record) = (&self.rows.format, &self.rows.record);
        if format.layout.kind != FileKind::Libsvm {
            return Ok(());
        }
        let first = &record[0];
        let has_label = std::str::from_utf8(first).is_ok_and(|label| label.parse::<f64>().is_ok());
        let is_valid = has_label
            || format.label_column.is_none() && (first.contains(&b':') || is_missing(&decode(first)));
        (if is_valid { read_pairs(record, add) } else { Err(first) }).map_err(|word| {
            let problem = format!("{:?} is not valid in the LIBSVM format", quote(&decode(word)));
            self.rows.error(problem, "each line needs a numeric label, and then pairs such as 12:0.5")
        })
    }

    pub(super) fn not_a_number(&self, column: usize) -> DataError {
        let (name, found) = (quote(&self.rows.format.layout.names[column]), quote(&self.rows.cell(column)));
        self.rows.error(
            format!("{found:?} in {name:?} is not a number like those in the first rows"),
            &format!("correct it, or train with `--categorical {name:?}`"),
        )
    }
}
