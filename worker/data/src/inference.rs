//! Infers the type of each feature column from a CSV file.
//!
//! This happens only when a run is planned. Every later reader takes the types from the plan.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};

use windlass_common::plan::DecimalSeparator;
use xxhash_rust::xxh3::xxh3_64;

use super::columns::{ColumnRole, ExpectedSchema, FileRole, TableFormat};
use super::encoding::parse_boolean;
use super::hashed::is_continuous;
use super::layout::{FileLayout, is_number};
use super::names::NameIndex;
use super::numbers::{CellError, NumberParser};
use super::record::Record;
use super::records::Records;
use super::rows::RowReader;
use super::table::quote;
use super::text::decode;
use super::{CLASSES_MAX, ColumnOptions, DataError, LABEL_COLUMN, ReadRules, TableFile};

/// The usual names of the label column besides the default, in order of preference. Letter case is ignored.
pub const OTHER_LABEL_COLUMNS: [&str; 2] = ["target", "class"];
/// The maximum number of categories inferred for a column. Each is an input of the model.
const CATEGORIES_MAX: usize = 100;
/// A column with more categories than this needs two rows per category, or it is probably an identifier.
const FEW_CATEGORIES: usize = 10;
/// The maximum length of a category in bytes. A longer cell is treated as free text.
const CATEGORY_BYTES_MAX: usize = 200;

/// The number of cells in a sample of a file.
const SAMPLE_CELLS: usize = 1 << 19;
/// The number of a column's cells that are remembered in order to find repetitions.
const REMEMBERED_MAX: usize = 1 << 15;

/// How much of a file is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// Its first rows. A numeric column of a Parquet file is not read, so its missing values go unnoticed.
    Sample,
    /// All rows.
    Whole,
}

/// The types of a table's columns.
#[derive(Debug)]
pub struct Inference {
    /// The feature columns for which the plan lists no categories.
    pub columns: Vec<InferredColumn>,
    /// Whether the labels look like measurements rather than classes.
    pub is_continuous: bool,
    /// How much of the file was read. A sample of a short file is the whole.
    pub extent: Extent,
}

/// How a column's cells suit a model that hashes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hashing {
    /// They are numbers, or mostly so.
    Unsuitable,
    /// They are text with few values, or long text.
    Possible,
    /// They are ids that repeat, and that cannot be one-hot encoded.
    Needed,
    /// Almost every row has a value of its own.
    Unique,
}

/// A feature column of a CSV file.
#[derive(Debug, PartialEq)]
pub struct InferredColumn {
    /// The column's name in the header.
    pub name: String,
    /// The inferred type of the column's cells.
    pub kind: ColumnKind,
    /// Whether a cell is empty or has a marker such as `NA`.
    pub has_missing: bool,
    /// The first cell that is neither a number nor missing.
    pub first_text: Option<String>,
    /// How the column suits a model with hashed features.
    pub hashing: Hashing,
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
/// if any. An unreadable file also gives `None`, and the error is reported when the file is loaded.
pub fn other_label_column(file: &TableFile) -> Option<&'static str> {
    let header_width = |column: &str| {
        let layout = FileLayout::read(file, Some(column)).ok()?.without_hidden(|_, _| false);
        NameIndex::new(&layout.names).find(column).map(|_| layout.width())
    };
    if header_width(LABEL_COLUMN).is_some() {
        return None;
    }
    // A title above the header may also contain such a name, but it is narrower.
    let found = OTHER_LABEL_COLUMNS.into_iter().filter_map(|name| Some((name, header_width(name)?)));
    found.min_by_key(|&(_, width)| Reverse(width)).map(|(name, _)| name)
}

/// Infers the feature columns for which the schema lists no categories.
pub(super) fn infer(
    files: &[TableFile],
    columns: ColumnOptions<'_>,
    extent: Extent,
) -> Result<Inference, DataError> {
    let (mut labels, mut rows, mut cells, mut is_whole) = (HashSet::new(), 0, 0, true);
    let origin = files.first().map(|file| file.display().to_string()).unwrap_or_default();
    let read = |file, features: &[String]| {
        let expected =
            ExpectedSchema { features, origin: &origin, ..ExpectedSchema::from_schema(columns.schema) };
        TableFormat::read(
            file,
            columns,
            FileRole { has_owners: true, has_labels: true, expected: Some(expected) },
        )
    };
    let first = files.iter().find_map(|file| read(file, &[]).transpose()).transpose()?;
    let (features, mut files) =
        (first.map(|format| format.features).unwrap_or_default(), Vec::from_iter(files));
    let mut statistics = Vec::from_iter(features.iter().map(|_| ColumnStatistics::default()));
    if extent == Extent::Sample {
        // Parts may be almost empty, so a sample begins with the largest.
        files.sort_by_cached_key(|file| Reverse(file.metadata().map_or(0, |found| found.len())));
    }
    'files: for file in files {
        let Some(mut format) = read(file, &features)? else { continue };
        let (mut reader, mut numbers) =
            (RowReader::at_start(format.rows)?, NumberParser::new(DecimalSeparator::Point));
        if let (Records::Parquet(stored, _), Extent::Sample) = (&mut reader.records, extent) {
            let features = format
                .roles
                .iter_mut()
                .enumerate()
                .filter(|(_, role)| matches!(role, ColumnRole::Feature(_)));
            features
                .filter(|(column, _)| stored.omit_if_numeric(*column))
                .for_each(|(_, role)| *role = ColumnRole::Dropped);
        }
        while reader.advance()? {
            if extent == Extent::Sample && cells >= SAMPLE_CELLS {
                is_whole = false;
                break 'files;
            }
            if reader.is_header() {
                return Err(reader.repeated_header());
            }
            (rows, cells) = (rows + 1, cells + format.roles.len());
            for (column, role) in format.roles.iter().enumerate() {
                if let ColumnRole::Feature(feature) = *role {
                    statistics[feature].add((&reader.record, column, reader.line), &mut numbers, file.rules);
                } else if *role == ColumnRole::Label && labels.len() <= CLASSES_MAX {
                    labels.insert(reader.cell(column));
                }
            }
        }
    }
    let is_continuous = is_continuous(&Vec::from_iter(labels), rows);
    let undeclared = features
        .into_iter()
        .zip(statistics)
        .filter(|(name, _)| !columns.schema.categories.contains_key(name));
    let columns = undeclared
        .map(|(name, found)| InferredColumn {
            name,
            has_missing: found.has_missing,
            first_text: found.first_text.clone().map(|(_, text)| text),
            hashing: found.hashing(),
            kind: found.kind(),
        })
        .collect();
    Ok(Inference { columns, is_continuous, extent: if is_whole { Extent::Whole } else { Extent::Sample } })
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
    /// The numbers of cells with a number and with text.
    numbers: usize,
    texts: usize,
    /// The hashes of the first distinct texts, and how often one of them has occurred again.
    remembered: HashSet<u64>,
    repetitions: usize,
}

impl ColumnStatistics {
    fn add(
        &mut self,
        (row, column, line): (&Record, usize, u64),
        numbers: &mut NumberParser,
        rules: ReadRules,
    ) {
        self.rows += 1;
        // A number with the other decimal separator is still a number.
        let Err(error @ (CellError::Missing | CellError::NotNumeric)) = numbers.read(row, column, line)
        else {
            self.numbers += 1;
            self.first_number.get_or_insert_with(|| (line, quote(&decode(&row[column]))));
            self.has_non_boolean = self.has_non_boolean || parse_boolean(&decode(&row[column])).is_none();
            return;
        };
        let text = rules.spell_cell(&row[column]);
        if error == CellError::Missing {
            self.has_missing = true;
        } else {
            self.texts += 1;
            if self.remembered.len() < REMEMBERED_MAX {
                self.repetitions += usize::from(!self.remembered.insert(xxh3_64(text.as_bytes())));
            }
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

    fn hashing(&self) -> Hashing {
        let distinct = self.remembered.len();
        // Some hexadecimal ids look like numbers, whereas stray words among numbers have few spellings.
        let is_mixed = self.numbers > 0 && self.has_non_boolean;
        if !self.has_word
            || is_mixed
                && self.texts <= self.numbers
                && (distinct <= CATEGORIES_MAX || 10 * self.texts < self.numbers)
        {
            Hashing::Unsuitable
        } else if distinct > FEW_CATEGORIES && 100 * self.repetitions < distinct {
            Hashing::Unique
        } else if !self.has_long_text && distinct > if is_mixed { FEW_CATEGORIES } else { CATEGORIES_MAX } {
            Hashing::Needed
        } else {
            Hashing::Possible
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
    // Several points may also be those of a date, a version or an address.
    let bare = text.replace(|c: char| c.is_whitespace() || "$€£¥%()".contains(c), "");
    bare.matches('.').count() < 2 && bare.replace([',', '.'], "").parse::<f64>().is_ok()
        || is_number(bare.as_bytes()) == Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(cells: impl IntoIterator<Item = impl AsRef<str>>) -> ColumnKind {
        let (mut statistics, mut numbers) =
            (ColumnStatistics::default(), NumberParser::new(DecimalSeparator::Point));
        for (cell, line) in cells.into_iter().zip(2..) {
            let mut row = Record::default();
            row.push(cell.as_ref().as_bytes());
            statistics.add((&row, 0, line), &mut numbers, ReadRules::default());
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
