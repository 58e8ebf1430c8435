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
    OneHot(HashMap<Cow<'a, [u8]>, usize>, ReadRules),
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
                    let usual = |category: &String| {
                        Cow::from(rules.unpadded(rules.spell(category).as_bytes()).to_vec())
                    };
                    let exact = categories.iter().map(|category| Cow::from(category.as_bytes())).zip(0..);
                    ColumnEncoding::OneHot(
                        categories.iter().map(usual).zip(0..).chain(exact).collect(),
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
                let usual = || categories.get(rules.unpadded(rules.spell(&text).as_bytes()));
                if let Some(index) = categories.get(text.as_bytes()).or_else(usual) {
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

#[cfg(test)]
mod tests {
    use windlass_common::plan::DecimalSeparator;

    use super::*;

    /// The number of the category that a cell or a directory's value matches, or 0.
    fn matched(categories: &[&str], value: &str, is_directory: bool, rules: ReadRules) -> f32 {
        let (columns, mut schema, mut row) = (["month".to_owned()], Schema::default(), Record::default());
        schema.categories.insert("month".into(), categories.iter().map(|&name| name.into()).collect());
        row.push(if is_directory { rules.directory_cell(value.into()) } else { value.into() }.as_bytes());
        let mut encoders = ColumnEncoder::for_columns(&columns, &schema, rules);
        encoders[0].encode(&row, 0, 1, &mut NumberParser::new(DecimalSeparator::Point)).unwrap()
    }

    #[test]
    fn a_padded_value_matches_its_category_in_a_cell_and_in_a_directory() {
        let (new, old) = (ReadRules::default(), ReadRules { has_old_zeros: true, ..ReadRules::default() });
        // The results for a cell and for a directory, now and before format 21.
        for (categories, value, expected) in [
            (&["01", "02"], "02", [2.0, 2.0, 2.0, 0.0]),
            (&["1", "2"], "02", [2.0, 2.0, 0.0, 2.0]),
            (&["01", "02"], "2", [2.0, 2.0, 0.0, 0.0]),
            (&["1", "01"], "01", [2.0, 2.0, 2.0, 1.0]),
            (&["7", "007"], "007", [2.0, 2.0, 2.0, 1.0]),
            (&["007", "8"], "7", [0.0; 4]),
        ] {
            let found = [(false, new), (true, new), (false, old), (true, old)]
                .map(|(is_directory, rules)| matched(categories, value, is_directory, rules));
            assert_eq!(found, expected, "{value} in {categories:?}");
        }
    }
}
