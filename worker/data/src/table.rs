//! Reads examples from CSV files into memory.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use windlass_common::plan::{DecimalSeparator, Schema};

use super::columns::{
    ColumnRole, ExpectedSchema, FileRole, assign_roles, detect_table, find_carried, preview_names,
};
use super::dictionary::{DictionaryColumn, DictionaryEntry, DictionaryError};
use super::encoding::ColumnEncoder;
use super::names::{NameIndex, simplified};
use super::numbers::{CellError, NumberParser};
use super::one_hot::{OneHot, input_rows};
use super::record_reader::is_blank;
use super::rows::for_each_row;
use super::source::FileSource;
use super::split::hold_out;
use super::text::{NormalizedText, decode};
use super::{
    BYTES_MAX, CLASSES_MAX, ColumnOptions, DataError, DataNames, Dataset, EXAMPLES_MAX, FEATURES_MAX,
    Features, GROUPS_MAX, Groups,
};

/// Without a test file, one example in this many is held out for testing. MNIST has the same ratio.
const TEST_ONE_IN: usize = 6;
/// The maximum number of characters of a cell that an error message quotes.
const QUOTED_CHARS_MAX: usize = 40;

/// Finds the CSV or TSV file of a split in `directory`, if there is one. `part` is `train` or `test`.
pub(super) fn find_split_file(directory: &Path, part: &str) -> Result<Option<PathBuf>, DataError> {
    let names = super::idx::file_names(directory)?;
    let fits = |ending: &str| names.iter().find(|name| name.to_lowercase() == format!("{part}{ending}"));
    let endings = [".csv", ".csv.gz", ".tsv", ".tsv.gz"];
    Ok(endings.into_iter().find_map(fits).map(|name| directory.join(name)))
}

/// Loads training and test examples from two files with the same columns.
pub(super) fn load_train_and_test(
    train: &Path,
    test: &Path,
    columns: ColumnOptions<'_>,
) -> Result<(Dataset, Dataset, DataNames), DataError> {
    let from_plan = ExpectedSchema::from_schema_if_named(columns.schema);
    let train =
        CsvTable::open(train, columns, FileRole { has_owners: true, has_labels: true, expected: from_plan })?;
    let names = train.names(columns.schema);
    let whose = from_plan.map_or_else(|| train.file.display().to_string(), |plan| plan.origin.to_owned());
    let wanted =
        ExpectedSchema { decimal: train.decimal, origin: &whose, ..ExpectedSchema::from_names(&names) };
    let test = CsvTable::open(
        test,
        columns,
        FileRole { has_owners: false, has_labels: true, expected: Some(wanted) },
    )?;
    Ok((train.into_dataset(wanted)?, test.into_dataset(wanted)?, names))
}

/// Loads one file and holds out a sixth of its examples, but at least one, as the test set.
pub(super) fn load_with_holdout(
    file: &Path,
    columns: ColumnOptions<'_>,
) -> Result<(Dataset, Dataset, DataNames), DataError> {
    let from_plan = ExpectedSchema::from_schema_if_named(columns.schema);
    let table =
        CsvTable::open(file, columns, FileRole { has_owners: true, has_labels: true, expected: from_plan })?;
    let examples = table.labels.row_codes.len();
    if examples < 2 {
        return Err(DataError::TooFewToHoldOut { file: file.to_owned() });
    }
    let names = table.names(columns.schema);
    let whole = table.into_dataset(ExpectedSchema::from_names(&names))?;
    let (held, rest) = hold_out(examples as u32, (examples / TEST_ONE_IN).max(1));
    let mut test = whole.subset(&held);
    test.groups = None;
    Ok((Dataset { warnings: whole.warnings.clone(), ..whole.subset(&rest) }, test, names))
}

/// Loads all examples of one file, using the classes and features that the schema lists.
pub(super) fn load_all(file: &Path, columns: ColumnOptions<'_>) -> Result<Dataset, DataError> {
    let wanted = ExpectedSchema::from_schema(columns.schema);
    CsvTable::open(file, columns, FileRole { has_owners: false, has_labels: true, expected: Some(wanted) })?
        .into_dataset(wanted)
}

/// Loads only the features of a file, which needs no label column. Every example gets class 0. Also returns
/// the cells of the column that is carried along.
pub(super) fn load_features(
    file: &Path,
    columns: ColumnOptions<'_>,
) -> Result<(Dataset, Vec<String>), DataError> {
    let wanted = ExpectedSchema::from_schema(columns.schema);
    let role = FileRole { has_owners: false, has_labels: false, expected: Some(wanted) };
    let mut table = CsvTable::open(file, columns, role)?;
    table.fill_missing(wanted.fill_values);
    let dataset = Dataset::new(Features::Floats(table.values), table.labels.row_codes, wanted.classes.len());
    Ok((
        Dataset { warnings: table.warnings, feature_count: table.width, one_hot: table.one_hot, ..dataset },
        table.carried,
    ))
}

/// The parsed contents of a CSV file.
#[derive(Debug)]
struct CsvTable {
    file: PathBuf,
    /// The names of the feature columns.
    feature_names: Vec<String>,
    /// The number of inputs per row, after one-hot encoding.
    width: usize,
    /// Messages about suspicious contents, such as unknown categories or skipped rows.
    warnings: Vec<String>,
    /// One number for each feature column, row by row.
    values: Vec<f32>,
    one_hot: Option<OneHot>,
    /// The cells of the column that is carried along, if any.
    carried: Vec<String>,
    /// The dictionary-encoded label column, whose codes are not yet class indices.
    labels: DictionaryColumn,
    /// The name and the dictionary-encoded cells of the group column.
    groups: Option<(String, DictionaryColumn)>,
    /// The file's decimal separator, if any of its numbers identifies it unambiguously.
    decimal: Option<DecimalSeparator>,
}

/// The reason why parsing a file stopped early.
enum ReadFailure {
    /// The file uses a different decimal separator than was assumed.
    WrongDecimalSeparator,
    Error(DataError),
}

impl From<DataError> for ReadFailure {
    fn from(error: DataError) -> Self {
        Self::Error(error)
    }
}

impl CsvTable {
    fn open(file: &Path, columns: ColumnOptions<'_>, role: FileRole<'_>) -> Result<Self, DataError> {
        Self::read(file, || FileSource::open(file), columns, role)
    }

    /// Parses a file, and starts over if a number reveals that the assumed decimal separator was wrong.
    fn read<'a>(
        file: &'a Path,
        open: impl Fn() -> Result<FileSource<'a>, DataError>,
        columns: ColumnOptions<'_>,
        role: FileRole<'_>,
    ) -> Result<Self, DataError> {
        let known = columns.schema.decimal.or(role.expected.and_then(|wanted| wanted.decimal));
        let usual = known.unwrap_or(DecimalSeparator::Point);
        let mut read = Self::read_with_decimal(file, open()?, columns, role, usual);
        if let Err(ReadFailure::WrongDecimalSeparator) = read {
            read = Self::read_with_decimal(file, open()?, columns, role, usual.other());
        }
        read.map_err(|stop| match stop {
            ReadFailure::Error(error) => error,
            ReadFailure::WrongDecimalSeparator => {
                unreachable!("the first attempt has determined the decimal separator")
            }
        })
    }

    fn read_with_decimal(
        file: &Path,
        source: FileSource<'_>,
        columns: ColumnOptions<'_>,
        role: FileRole<'_>,
        decimal: DecimalSeparator,
    ) -> Result<Self, ReadFailure> {
        let mut text = NormalizedText::open(file, source)?;
        let header = detect_table(file, &mut text, columns, role)?;
        let carried = columns.carried.map(|flag| find_carried(file, &header.names, flag)).transpose()?;
        let (places, features) = assign_roles(file, &header.names, columns, role)?;
        let width = features.iter().map(|column| columns.schema.width(column)).sum();
        let mut table = Self {
            file: file.to_owned(),
            feature_names: features.clone(),
            width,
            warnings: vec![],
            values: vec![],
            one_hot: OneHot::new(&features, columns.schema),
            carried: vec![],
            labels: DictionaryColumn::default(),
            groups: columns
                .group
                .filter(|_| role.has_owners)
                .map(|name| (name.to_owned(), DictionaryColumn::default())),
            decimal: None,
        };
        let too_many = |what, found, limit| DataError::TooMany { file: file.to_owned(), what, found, limit };
        if width as u64 > FEATURES_MAX {
            return Err(too_many("columns", width as u64, FEATURES_MAX).into());
        }

        let mut encoders = ColumnEncoder::for_columns(&features, columns.schema);
        let mut numbers = NumberParser::new(decimal);
        let accepts_blank = columns.schema.missing.is_some()
            || features.iter().all(|column| columns.schema.categories.contains_key(column));
        let (mut first_blank, mut first_header) = (None, None);
        for_each_row::<ReadFailure>(file, text, (&header, &places), usize::MAX, |row, line| {
            if !accepts_blank && is_blank(row) {
                first_blank.get_or_insert(line);
                return Ok(());
            }
            // Without categories, a repeated header fails to encode below.
            if !columns.schema.categories.is_empty() && header.is_repeated_by(row) {
                first_header.get_or_insert(line);
            }
            let examples = table.labels.row_codes.len() as u64 + 1;
            if examples > EXAMPLES_MAX {
                return Err(too_many("examples", examples, EXAMPLES_MAX).into());
            }
            if examples * features.len() as u64 * 4 > BYTES_MAX {
                return Err(DataError::TooLarge { file: file.to_owned() }.into());
            }
            let start = table.values.len();
            table.values.resize(start + features.len(), 0.0);
            table
                .carried
                .extend(carried.map(|column| decode(row.get(column).unwrap_or_default()).into_owned()));
            for ((cell, place), name) in row.iter().zip(&places).zip(&header.names) {
                match *place {
                    ColumnRole::Feature(feature) => {
                        table.values[start + feature] = encoders[feature]
                            .encode(cell, line, &mut numbers)
                            .map_err(|cell_error| match header.is_repeated_by(row) {
                                true => DataError::RepeatedHeader { file: file.to_owned(), line }.into(),
                                false => cell_failure(file, cell_error, line, name, cell),
                            })?
                    }
                    ColumnRole::Label => table.add_label(cell, line)?,
                    ColumnRole::Group => table.add_group(cell, line)?,
                    ColumnRole::Dropped | ColumnRole::Unused => {}
                }
            }
            if !role.has_labels {
                table.labels.row_codes.push(0);
            }
            Ok(())
        })?;
        let rows = table.labels.row_codes.len();
        if rows == 0 {
            return Err(DataError::Empty { file: file.to_owned(), what: "examples" }.into());
        }
        if role.has_owners {
            encoders.iter().try_for_each(|encoder| encoder.check_any_known(file, rows))?;
        }
        table.warnings = encoders.iter().filter_map(|encoder| encoder.warning(file, rows)).collect();
        table.decimal = numbers.detected_decimal();
        let is_known =
            columns.schema.decimal.is_some() || role.expected.is_some_and(|wanted| wanted.decimal.is_some());
        if let Some(seen) = numbers.ambiguous_cell(header.separator.byte()).filter(|_| !is_known) {
            let (line, found) = (seen.line, quote(&seen.text));
            return Err(DataError::Undecided { file: file.to_owned(), line, found }.into());
        }
        for words in
            [Some(&mut table.labels), table.groups.as_mut().map(|(_, words)| words)].into_iter().flatten()
        {
            words.merge_equivalent(columns.merges_numeric_labels.then_some(decimal));
        }
        let skipped = first_blank.map(|line| (line, "empty rows get no prediction".to_owned()));
        let repeated =
            first_header.map(|line| (line, "this row equals the header, but is read as data".to_owned()));
        let defines_classes = role.has_owners && columns.schema.classes.is_empty();
        let accidental = defines_classes.then(|| find_suspicious_class(&table.labels)).flatten();
        for (line, warning) in skipped.into_iter().chain(repeated.or(accidental)) {
            table.warnings.push(format!("{} line {line}: {warning} [suspicious-data]", file.display()));
        }
        Ok(table)
    }

    fn add_label(&mut self, cell: &[u8], line: u64) -> Result<(), DataError> {
        let file = || self.file.clone();
        self.labels.add(cell, line, CLASSES_MAX).map_err(|error| match error {
            DictionaryError::Empty => DataError::NoLabel { file: file(), line },
            DictionaryError::TooMany { text } => {
                DataError::TooManyClasses { file: file(), line, found: quote(&text) }
            }
        })
    }

    fn add_group(&mut self, cell: &[u8], line: u64) -> Result<(), DataError> {
        let Some((column, groups)) = &mut self.groups else { return Ok(()) };
        let (file, quoted) = (|| self.file.clone(), || quote(column));
        groups.add(cell, line, GROUPS_MAX).map_err(|error| match error {
            DictionaryError::Empty => DataError::NoGroup { file: file(), line, column: quoted() },
            DictionaryError::TooMany { text } => {
                DataError::TooManyGroups { file: file(), line, column: quoted(), found: quote(&text) }
            }
        })
    }

    /// Returns the class names, the feature names and the fill values for missing features. Those that
    /// `schema` does not specify are derived from the table.
    fn names(&self, schema: &Schema) -> DataNames {
        let own = || self.labels.sorted().into_iter().map(str::to_owned).collect();
        let classes = if schema.classes.is_empty() { own() } else { schema.classes.clone() };
        let missing = match &schema.missing {
            Some(means) if means.is_empty() => self.means(),
            means => means.clone().unwrap_or_default(),
        };
        DataNames { classes, features: self.feature_names.clone(), missing }
    }

    /// Returns the mean of each feature, ignoring missing values.
    fn means(&self) -> Vec<f32> {
        let mut sums = vec![(0.0_f64, 0_u32); self.width];
        for example in input_rows(&self.values, self.feature_names.len(), self.one_hot.as_ref()) {
            for ((sum, count), value) in sums.iter_mut().zip(&*example).filter(|(_, value)| !value.is_nan()) {
                *sum += f64::from(*value);
                *count += 1;
            }
        }
        sums.into_iter().map(|(sum, count)| (sum / f64::from(count.max(1))) as f32).collect()
    }

    /// Replaces each missing value with its feature's entry in `means`.
    fn fill_missing(&mut self, means: &[f32]) {
        let inputs: Vec<usize> =
            self.one_hot.as_ref().map_or((0..self.width).collect(), |one_hot| one_hot.offsets().collect());
        for (index, value) in self.values.iter_mut().enumerate().filter(|(_, value)| value.is_nan()) {
            *value = means[inputs[index % inputs.len()]];
        }
    }

    /// Converts the table into a dataset with the classes and fill values of `wanted`.
    ///
    /// # Errors
    /// If a label is not one of the expected classes.
    fn into_dataset(mut self, wanted: ExpectedSchema<'_>) -> Result<Dataset, DataError> {
        let index = NameIndex::new(wanted.classes);
        let class = |label: &DictionaryEntry| {
            let class = index.find(&label.text).map(|class| class as u32);
            class.ok_or_else(|| DataError::UnknownLabel {
                file: self.file.clone(),
                line: label.first_line,
                found: quote(&label.text),
                whose: wanted.origin.to_owned(),
                known: preview_names(wanted.classes),
            })
        };
        let class_of = self.labels.entries.iter().map(class).collect::<Result<Vec<u32>, _>>()?;
        let labels = self.labels.row_codes.iter().map(|&label| class_of[label as usize]).collect();
        self.fill_missing(wanted.fill_values);
        let dataset = Dataset::new(Features::Floats(self.values), labels, wanted.classes.len());
        let dataset =
            Dataset { warnings: self.warnings, feature_count: self.width, one_hot: self.one_hot, ..dataset };
        let Some((column, words)) = self.groups else { return Ok(dataset) };
        let ranks = words.ranks();
        let group_of: Vec<u32> = words.entries.iter().map(|word| ranks[word.text.as_str()]).collect();
        Ok(dataset.with_groups(Groups {
            column,
            of_example: words.row_codes.iter().map(|&word| group_of[word as usize]).collect(),
            names: words.sorted().into_iter().map(str::to_owned).collect(),
        }))
    }
}

/// The line of the first class that may come from a typo or a stray header, with a description.
fn find_suspicious_class(labels: &DictionaryColumn) -> Option<(u64, String)> {
    let (mut counts, mut spellings) = (vec![0; labels.entries.len()], HashMap::new());
    labels.row_codes.iter().for_each(|&label| counts[label as usize] += 1);
    labels.entries.iter().zip(counts).find_map(|(DictionaryEntry { text, first_line }, count)| {
        let problem = match spellings.insert(simplified(text), text) {
            Some(other) => format!("{:?} and {:?} are different classes", quote(text), quote(other)),
            None if count == 1 => {
                format!("the class {:?} occurs only once, so it may be a typo or a header", quote(text))
            }
            None => return None,
        };
        Some((*first_line, problem))
    })
}

fn cell_failure(file: &Path, cell_error: CellError, line: u64, column: &str, cell: &[u8]) -> ReadFailure {
    let (file, column, found) = (file.to_owned(), quote(column), quote(&decode(cell)));
    ReadFailure::Error(match cell_error {
        CellError::WrongDecimalSeparator => return ReadFailure::WrongDecimalSeparator,
        CellError::NotNumeric => DataError::Cell { file, line, column, found },
        CellError::NotBoolean => DataError::Boolean { file, line, column, found },
        CellError::Missing => DataError::NoValue { file, line, column },
        CellError::ConflictsWith(seen) => {
            let (other, other_line) = (quote(&seen.text), seen.line);
            DataError::Contradiction { file, line, column, found, other, other_line }
        }
    })
}

/// Truncates `text` and replaces its control characters, so that quoting a file in a message can neither
/// flood the terminal nor send it escape sequences.
pub(super) fn quote(text: &str) -> String {
    let plain = |c: char| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c };
    let beginning: String = text.chars().take(QUOTED_CHARS_MAX).map(plain).collect();
    if text.chars().nth(QUOTED_CHARS_MAX).is_some() { beginning + "..." } else { beginning }
}

#[cfg(test)]
mod format_tests;
#[cfg(test)]
mod tests;
