//! Infers the type of each feature column from a CSV file.
//!
//! This happens only when a run is planned. Every later reader takes the types from the plan.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

use windlass_common::plan::DecimalSeparator;

use super::columns::{ColumnRole, FileRole, assign_roles};
use super::encoding::parse_boolean;
use super::header::CsvHeader;
use super::numbers::{CellError, NumberParser};
use super::rows::for_each_row;
use super::source::FileSource;
use super::table::quote;
use super::text::{NormalizedText, decode};
use super::{ColumnOptions, DataError, LABEL_COLUMN, table};

/// The usual names of the label column besides the default, in order of preference. Letter case is ignored.
pub const OTHER_LABEL_COLUMNS: [&str; 2] = ["target", "class"];
/// The maximum number of categories inferred for a column. Each category takes 4 bytes per row in memory.
const CATEGORIES_MAX: usize = 100;
/// A column with more categories than this needs two rows per category, or it is probably an identifier.
const FEW_CATEGORIES: usize = 10;
/// The maximum length of a category in bytes. A longer cell is treated as free text.
const CATEGORY_BYTES_MAX: usize = 200;

/// A feature column of a CSV file.
#[derive(Debug, PartialEq)]
pub struct InferredColumn {
    /// The column's name in the header.
    pub name: String,
    /// The inferred type of the column's cells.
    pub kind: ColumnKind,
    /// Whether a cell is empty or has a marker such as `NA`.
    pub has_missing: bool,
}

/// The type of a column's cells, ignoring missing values.
#[derive(Debug, PartialEq)]
pub enum ColumnKind {
    /// Only numbers.
    Numeric,
    /// Only true and false.
    Boolean,
    /// Text with a small number of distinct values, which are listed in sorted order.
    Categorical(Vec<String>),
    /// Text that cannot be a feature. The string describes why.
    Unusable(String),
}

/// Returns the name from [`OTHER_LABEL_COLUMNS`] that a CSV header uses instead of the default label column,
/// if any. `path` is a CSV file or a directory with `train.csv`. An unreadable file also gives `None`, and
/// the error is reported when the file is loaded.
pub fn other_label_column(path: &Path) -> Option<&'static str> {
    let file =
        if path.is_file() { path.to_owned() } else { table::find_split_file(path, "train").ok()?? };
    let mut text = NormalizedText::open(&file, FileSource::open(&file).ok()?).ok()?;
    if CsvHeader::width_if_contains(&mut text, LABEL_COLUMN).is_some() {
        return None;
    }
    // A title above the header may also contain such a name, but it is narrower.
    let found = OTHER_LABEL_COLUMNS
        .into_iter()
        .filter_map(|name| Some((name, CsvHeader::width_if_contains(&mut text, name)?)));
    found.min_by_key(|&(_, width)| Reverse(width)).map(|(name, _)| name)
}

/// Reads the whole file, and infers the feature columns for which the schema lists no categories.
pub(super) fn infer(file: &Path, columns: ColumnOptions<'_>) -> Result<Vec<InferredColumn>, DataError> {
    let mut text = NormalizedText::open(file, FileSource::open(file)?)?;
    let header = CsvHeader::find(&mut text, columns.label)?;
    let role = FileRole { has_owners: true, has_labels: true, expected: None };
    let (roles, features) = assign_roles(file, &header.names, columns, role)?;
    let mut statistics = Vec::from_iter(features.iter().map(|_| ColumnStatistics::default()));
    let mut numbers = NumberParser::new(DecimalSeparator::Point);
    for_each_row::<DataError>(file, text, &header, &roles, |row, line| {
        if header.is_repeated_by(row) {
            return Err(DataError::RepeatedHeader { file: file.to_owned(), line });
        }
        for (cell, column_role) in row.iter().zip(&roles) {
            if let ColumnRole::Feature(feature) = *column_role {
                statistics[feature].add(cell, line, &mut numbers);
            }
        }
        Ok(())
    })?;
    let undeclared = features
        .into_iter()
        .zip(statistics)
        .filter(|(name, _)| !columns.schema.categories.contains_key(name));
    Ok(undeclared
        .map(|(name, found)| InferredColumn { name, has_missing: found.has_missing, kind: found.kind() })
        .collect())
}

/// A summary of a column's cells, whose size does not grow with the file.
#[derive(Debug, Default)]
struct ColumnStatistics {
    /// The number of rows seen so far, including those with a missing value.
    rows: usize,
    /// The distinct cells that are not numbers, up to one more than the limit.
    distinct: BTreeSet<String>,
    /// The line and the text of the first number.
    first_number: Option<(u64, String)>,
    /// The line and the text of the first cell that is neither a number nor missing.
    first_text: Option<(u64, String)>,
    has_missing: bool,
    has_non_boolean: bool,
    /// Whether any non-numeric cell is longer than `CATEGORY_BYTES_MAX`.
    has_long_text: bool,
    /// Whether any cell holds text other than a formatted number such as `$5` or `15%`.
    has_word: bool,
}

impl ColumnStatistics {
    fn add(&mut self, cell: &[u8], line: u64, numbers: &mut NumberParser) {
        self.rows += 1;
        // A number with the other decimal separator is still a number.
        let Err(error @ (CellError::Missing | CellError::NotNumeric)) = numbers.parse(cell, line) else {
            self.first_number.get_or_insert_with(|| (line, quote(&decode(cell))));
            self.has_non_boolean = self.has_non_boolean || parse_boolean(&decode(cell)).is_none();
            return;
        };
        let text = decode(cell);
        if error == CellError::Missing {
            self.has_missing = true;
        } else {
            self.first_text.get_or_insert_with(|| (line, quote(&text)));
            self.has_non_boolean = self.has_non_boolean || parse_boolean(&text).is_none();
            self.has_word = self.has_word || !is_formatted_number(&text);
        }
        if text.len() > CATEGORY_BYTES_MAX {
            self.has_long_text = true;
        } else if self.distinct.len() <= CATEGORIES_MAX && !self.distinct.contains(&*text) {
            self.distinct.insert(text.into_owned());
        }
    }

    fn kind(self) -> ColumnKind {
        let Some((line, text)) = self.first_text else { return ColumnKind::Numeric };
        if !self.has_non_boolean {
            return ColumnKind::Boolean;
        }
        let (count, rows) = (self.distinct.len(), self.rows);
        let not_a_number = format!("{text:?} in line {line} is not a finite number");
        ColumnKind::Unusable(match self.first_number {
            // A single number rules out a categorical column, so that typos can never turn a numeric column
            // into one.
            Some((line, number)) => format!("{not_a_number}, unlike {number} in line {line}"),
            None if !self.has_word => not_a_number,
            None if self.has_long_text => {
                format!("free text of more than {CATEGORY_BYTES_MAX} bytes per cell")
            }
            None if count > CATEGORIES_MAX => format!("text with more than {CATEGORIES_MAX} distinct values"),
            None if count > FEW_CATEGORIES.max(rows / 2) => {
                format!("text with {count} distinct values in only {rows} rows")
            }
            None => return ColumnKind::Categorical(self.distinct.into_iter().collect()),
        })
    }
}

/// Whether the text is a quantity such as `$1,200`, `15%` or `inf`, which should not become a category.
fn is_formatted_number(text: &str) -> bool {
    text.replace(|c: char| c.is_whitespace() || "$€£¥%,.()".contains(c), "").parse::<f64>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(cells: impl IntoIterator<Item = impl AsRef<str>>) -> ColumnKind {
        let (mut statistics, mut numbers) =
            (ColumnStatistics::default(), NumberParser::new(DecimalSeparator::Point));
        for (cell, line) in cells.into_iter().zip(2..) {
            statistics.add(cell.as_ref().as_bytes(), line, &mut numbers);
        }
        statistics.kind()
    }

    #[test]
    fn missing_values_do_not_change_the_type() {
        assert_eq!(kind(["", "1,5", "NA", "2"]), ColumnKind::Numeric);
        assert_eq!(kind(["", "True", "FALSE", "NA", "1"]), ColumnKind::Boolean);
        let categories = ["", "None", "a", "b"].map(String::from).to_vec();
        assert_eq!(kind(["", "b", " a", "None", "a"]), ColumnKind::Categorical(categories));
    }

    #[test]
    fn numbers_never_become_categories() {
        for cells in [
            ["1", "0", "O"],
            ["l.5", "1.5", "1.5"],
            ["unknown", "unknown", "7"],
            ["True", "False", "2"],
            ["$1,200", "$5", ""],
            ["5 %", "7%", "5 %"],
        ] {
            assert!(
                matches!(kind(cells), ColumnKind::Unusable(reason) if reason.contains("not a finite")),
                "{cells:?}"
            );
        }
    }

    #[test]
    fn identifiers_and_free_text_are_not_categorical() {
        for (distinct, rows, expected) in
            [(100, 999, true), (101, 999, false), (10, 10, true), (11, 21, false), (11, 22, true)]
        {
            let found = kind((0..rows).map(|row| format!("c{}", row % distinct)));
            assert_eq!(matches!(found, ColumnKind::Categorical(_)), expected, "{distinct} in {rows}");
        }
        assert!(matches!(kind(["word ".repeat(50)]), ColumnKind::Unusable(_)));
    }
}
