//! Encodes the cells of a feature column as model inputs.

use std::borrow::Cow;
use std::collections::HashMap;
use std::path::Path;

use windlass_common::plan::Schema;

use super::numbers::{CellError, NumberParser, is_missing};
use super::record::Record;
use super::table::quote;
use super::text::decode;
use super::{DataError, ReadRules};

/// The encoder of one feature column.
#[derive(Debug)]
pub(super) struct ColumnEncoder<'a> {
    /// The column's name, for messages.
    column: &'a str,
    /// Whether cells are read as numbers, booleans or one-hot categories.
    encoding: ColumnEncoding<'a>,
    /// Whether a missing value becomes NaN, to be filled in later, instead of an error.
    allows_missing: bool,
    /// The count and first example of the cells that matched no category, if there were any.
    unknown: Option<UnknownCategories>,
}

/// How the cells of a feature column are converted to model inputs.
#[derive(Debug)]
enum ColumnEncoding<'a> {
    Number,
    Boolean,
    /// The index of each category.
    OneHot(HashMap<Cow<'a, str>, usize>, ReadRules),
}

/// The cells that match no category: how many there are, and the first one.
#[derive(Debug)]
struct UnknownCategories {
    /// The number of rows whose cell matched no category.
    rows: usize,
    /// The line number of the first unmatched cell.
    line: u64,
    /// The text of the first unmatched cell, shortened for messages.
    text: String,
}

impl<'a> ColumnEncoder<'a> {
    /// One encoder for each of these columns, in the order of the model's inputs.
    pub(super) fn for_columns(columns: &'a [String], schema: &'a Schema, rules: ReadRules) -> Vec<Self> {
        let encoder = |column: &'a String| {
            let encoding = match schema.categories.get(column) {
                Some(categories) => {
                    // The spelling of a category itself comes last, so that it takes precedence.
                    let usual = categories.iter().map(|category| rules.spell(category)).zip(0..);
                    ColumnEncoding::OneHot(
                        usual.chain(categories.iter().map(Cow::from).zip(0..)).collect(),
                        rules,
                    )
                }
                None if schema.booleans.contains(column) => ColumnEncoding::Boolean,
                None => ColumnEncoding::Number,
            };
            Self { column, encoding, allows_missing: schema.missing.is_some(), unknown: None }
        };
        columns.iter().map(encoder).collect()
    }

    /// Returns the number that is stored for a cell. A missing value becomes NaN, if it is allowed. Categories
    /// count from 1, and an unknown one becomes 0.
    #[inline]
    pub(super) fn encode(
        &mut self,
        row: &Record,
        column: usize,
        line: u64,
        numbers: &mut NumberParser,
    ) -> Result<f32, CellError> {
        let value = match &self.encoding {
            ColumnEncoding::Number => numbers.read(row, column, line),
            ColumnEncoding::Boolean => match decode(&row[column]) {
                text if is_missing(&text) => Err(CellError::Missing),
                text => parse_boolean(&text).map(f32::from).ok_or(CellError::NotBoolean),
            },
            ColumnEncoding::OneHot(categories, rules) => {
                let text = decode(&row[column]);
                if let Some(index) = categories.get(&*text).or_else(|| categories.get(&*rules.spell(&text))) {
                    return Ok((index + 1) as f32);
                }
                self.unknown
                    .get_or_insert_with(|| UnknownCategories { rows: 0, line, text: quote(&text) })
                    .rows += 1;
                Ok(0.0)
            }
        };
        match value {
            Err(CellError::Missing) if self.allows_missing => Ok(f32::NAN),
            value => value,
        }
    }

    /// Rejects training data in which none of the `rows` has a known category, which suggests that the file
    /// spells the categories differently.
    pub(super) fn check_any_known(&self, file: &Path, rows: usize) -> Result<(), DataError> {
        if self.unknown.as_ref().is_some_and(|unknown| unknown.rows == rows) {
            return Err(DataError::NoKnownCategory { file: file.to_owned(), column: quote(self.column) });
        }
        Ok(())
    }

    /// Returns a warning about unknown categories, if there were any. `total` is the number of rows in the
    /// file.
    pub(super) fn warning(&self, file: &Path, total: usize) -> Option<String> {
        let UnknownCategories { rows, line, text } = self.unknown.as_ref()?;
        Some(format!(
            "{}, column {}: unknown category in {rows} of {total} rows, such as {text:?} in line {line}; the \
             column is encoded as all zeros in those rows [unknown-category]",
            file.display(),
            quote(self.column)
        ))
    }
}

/// Parses a boolean as pandas, R, Excel and databases export it.
pub(super) fn parse_boolean(text: &str) -> Option<bool> {
    let is_any = |words: [&str; 3]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is_any(["true", "1", "1.0"]) { Some(true) } else { is_any(["false", "0", "0.0"]).then_some(false) }
}
