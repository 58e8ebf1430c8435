//! Reads examples from tables into memory.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use windlass_common::plan::{DecimalSeparator, Schema};
use xxhash_rust::xxh3::xxh3_64;

use super::columns::{ColumnRole, ExpectedSchema, FileRole, TableFormat, preview_names};
use super::dictionary::{DictionaryColumn, DictionaryEntry};
use super::encoding::ColumnEncoder;
use super::holdout::{category_id, label_term, number_term};
use super::names::{NameIndex, simplified};
use super::numbers::{CellError, NumberParser};
use super::one_hot::{OneHot, input_rows};
use super::rows::{RowReader, Unlabeled};
use super::text::decode;
use super::{
    BYTES_MAX, CLASSES_MAX, ColumnOptions, DataError, DataNames, Dataset, EXAMPLES_MAX, FEATURES_MAX,
    Features, ReadRules, TableFile, check_memory,
};

/// The maximum number of characters of a cell that an error message quotes.
const QUOTED_CHARS_MAX: usize = 40;

/// Loads training and test examples from files with the same columns.
pub(super) fn load_train_and_test(
    train: &[TableFile],
    test: &[TableFile],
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

/// Loads files and holds out about a sixth of their examples as the test set.
pub(super) fn load_with_holdout(
    files: &[TableFile],
    columns: ColumnOptions<'_>,
) -> Result<(Dataset, Dataset, DataNames), DataError> {
    let from_plan = ExpectedSchema::from_schema_if_named(columns.schema);
    let table =
        CsvTable::open(files, columns, FileRole { has_owners: true, has_labels: true, expected: from_plan })?;
    if table.labels.row_codes.len() < 2 {
        return Err(DataError::TooFewToHoldOut { file: table.file });
    }
    let names = table.names(columns.schema);
    let whole = table.into_dataset(ExpectedSchema::from_names(&names))?;
    let (train, test) = whole.split_off_held_out(None);
    Ok((train, test, names))
}

/// Loads all examples of some files, using the classes and features that the schema lists.
pub(super) fn load_all(files: &[TableFile], columns: ColumnOptions<'_>) -> Result<Dataset, DataError> {
    let wanted = ExpectedSchema::from_schema(columns.schema);
    CsvTable::open(files, columns, FileRole { has_owners: false, has_labels: true, expected: Some(wanted) })?
        .into_dataset(wanted)
}

/// Loads only the features of some files, which need no label column. Every example gets class 0. Also returns
/// the cells of the column that is carried along.
pub(super) fn load_features(
    files: &[TableFile],
    columns: ColumnOptions<'_>,
) -> Result<(Dataset, Vec<String>), DataError> {
    let wanted = ExpectedSchema::from_schema(columns.schema);
    let role = FileRole { has_owners: false, has_labels: false, expected: Some(wanted) };
    let mut table = CsvTable::open(files, columns, role)?;
    table.fill_missing(wanted.fill_values);
    let dataset = Dataset::new(Features::Floats(table.values), table.labels.row_codes, wanted.classes.len());
    Ok((
        Dataset { warnings: table.warnings, feature_count: table.width, one_hot: table.one_hot, ..dataset },
        table.carried,
    ))
}

/// The parsed contents of one or more files.
#[derive(Debug, Default)]
struct CsvTable {
    /// The first file.
    file: PathBuf,
    rules: ReadRules,
    /// The hash of each training row, unless rows are held out by their position.
    hashes: Vec<u64>,
    /// The names of the feature columns.
    feature_names: Vec<String>,
    /// The number of inputs per row, after one-hot encoding.
    width: usize,
    /// Messages about suspicious contents, such as unknown categories or skipped rows.
    warnings: Vec<String>,
    unlabeled: Unlabeled,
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
    /// Reads all files, whose columns are matched to those of the first.
    fn open(files: &[TableFile], columns: ColumnOptions<'_>, role: FileRole<'_>) -> Result<Self, DataError> {
        let (mut whole, origin) = (None::<Self>, files[0].display().to_string());
        let mut carried = columns.carried.map(str::to_owned);
        for file in files {
            let expected = whole.as_ref().map(|whole| {
                let first = role.expected.unwrap_or(ExpectedSchema {
                    origin: &origin,
                    ..ExpectedSchema::from_schema(columns.schema)
                });
                ExpectedSchema {
                    features: &whole.feature_names,
                    decimal: first.decimal.or(whole.decimal),
                    ..first
                }
            });
            let role = FileRole { expected: expected.or(role.expected), ..role };
            let of_part = ColumnOptions { carried: carried.as_deref(), ..columns };
            let Some(format) = TableFormat::read(file, of_part, role)? else { continue };
            carried = format.rows.name_of(format.carried);
            let part = Self::read(&format, columns, role, files.len() == 1)?;
            match &mut whole {
                Some(whole) => whole.append(part)?,
                None => whole = Some(part),
            }
        }
        let mut table =
            whole.ok_or_else(|| DataError::Empty { file: files[0].to_path_buf(), what: "header row" })?;
        if table.labels.row_codes.is_empty() {
            return Err(table.unlabeled.no_examples(&files[0]));
        }
        if role.has_labels {
            table.merge_equivalent(None);
        }
        if role.has_owners && !table.rules.is_legacy {
            table.hashes = table.row_hashes(columns.schema);
        }
        DataError::check_limit(
            &table.file,
            "classes",
            table.labels.entries.len() as u64,
            CLASSES_MAX as u64,
        )?;
        let defines_classes = role.has_owners && columns.schema.classes.is_empty();
        table.warnings.extend(defines_classes.then(|| find_suspicious_class(&table.labels)).flatten());
        table.warnings.extend(table.unlabeled.warning());
        Ok(table)
    }

    fn append(&mut self, part: Self) -> Result<(), DataError> {
        self.values.extend(part.values);
        self.carried.extend(part.carried);
        self.warnings.extend(part.warnings);
        self.unlabeled.add(&part.unlabeled);
        self.labels.append(part.labels);
        if let (Some((_, groups)), Some((_, more))) = (&mut self.groups, part.groups) {
            groups.append(more);
        }
        self.decimal = self.decimal.or(part.decimal);
        self.check_size()
    }

    /// Parses a file, and starts over if a number reveals that the assumed decimal separator was wrong.
    fn read(
        format: &TableFormat,
        columns: ColumnOptions<'_>,
        role: FileRole<'_>,
        is_whole: bool,
    ) -> Result<Self, DataError> {
        let known = columns.schema.decimal.or(role.expected.and_then(|wanted| wanted.decimal));
        let known = if format.rows.layout.is_parquet { Some(DecimalSeparator::Point) } else { known };
        let usual = known.unwrap_or(DecimalSeparator::Point);
        let attempt =
            |decimal| Self::read_with_decimal(format, columns, role, is_whole, (decimal, known.is_some()));
        let mut read = attempt(usual);
        if let Err(ReadFailure::WrongDecimalSeparator) = read {
            read = attempt(usual.other());
        }
        read.map_err(|stop| match stop {
            ReadFailure::Error(error) => error,
            ReadFailure::WrongDecimalSeparator => {
                unreachable!("the first attempt has determined the decimal separator")
            }
        })
    }

    fn read_with_decimal(
        format: &TableFormat,
        columns: ColumnOptions<'_>,
        role: FileRole<'_>,
        is_whole: bool,
        (decimal, is_known): (DecimalSeparator, bool),
    ) -> Result<Self, ReadFailure> {
        let (file, layout, features) = (&format.rows.path, &format.rows.layout, &format.features);
        let mut table = Self::new(file, features, columns, role)?;
        let mut encoders = ColumnEncoder::for_columns(features, columns.schema, file.rules);
        let (mut reader, mut numbers) =
            (RowReader::at_start(format.rows.clone())?, NumberParser::new(decimal));
        format.carried.inspect(|&column| reader.carry(column));
        let accepts_blank = columns.schema.missing.is_some()
            || features.iter().all(|column| columns.schema.categories.contains_key(column));
        let (mut first_blank, mut first_header) = (None, None);
        while reader.advance()? {
            if !accepts_blank && reader.record.is_blank() {
                first_blank.get_or_insert(reader.line);
                continue;
            }
            // Without categories, a repeated header fails to encode below.
            if !columns.schema.categories.is_empty() && reader.is_header() {
                first_header.get_or_insert(reader.line);
            }
            table.carried.extend(format.carried.map(|column| reader.cell(column)));
            table.add_row(&reader, &format.roles, &mut encoders, &mut numbers)?;
        }
        let rows = table.labels.row_codes.len();
        if role.has_owners && is_whole {
            encoders.iter().try_for_each(|encoder| encoder.check_any_known(file, rows))?;
        }
        if let Some(seen) = numbers.ambiguous_cell(layout.separator.byte()).filter(|_| !is_known) {
            let (line, found) = (seen.line, quote(&seen.text));
            return Err(DataError::Undecided { file: file.to_path_buf(), line, found }.into());
        }
        table.merge_equivalent(columns.merges_numeric_labels.then_some(decimal));
        table.decimal = numbers.detected_decimal().or(layout.is_parquet.then_some(decimal));
        table.unlabeled = reader.unlabeled;
        table.warnings = encoders.iter().filter_map(|encoder| encoder.warning(file, rows)).collect();
        let skipped = first_blank.map(|line| suspicious(file, line, "empty rows get no prediction"));
        let repeated = first_header
            .map(|line| suspicious(file, line, "this row equals the header, but is read as data"));
        table.warnings.extend(skipped.into_iter().chain(repeated));
        Ok(table)
    }

    /// A table without rows.
    fn new(
        file: &TableFile,
        features: &[String],
        columns: ColumnOptions<'_>,
        role: FileRole<'_>,
    ) -> Result<Self, DataError> {
        let width = features.iter().map(|column| columns.schema.width(column)).sum();
        DataError::check_limit(file, "columns", width as u64, FEATURES_MAX)?;
        let group = columns.group.filter(|_| role.has_owners);
        Ok(Self {
            file: file.to_path_buf(),
            rules: file.rules,
            feature_names: features.to_vec(),
            width,
            one_hot: OneHot::new(features, columns.schema),
            groups: group.map(|name| (name.to_owned(), DictionaryColumn::default())),
            ..Self::default()
        })
    }

    fn add_row(
        &mut self,
        reader: &RowReader,
        roles: &[ColumnRole],
        encoders: &mut [ColumnEncoder<'_>],
        numbers: &mut NumberParser,
    ) -> Result<(), ReadFailure> {
        let start = self.values.len();
        self.values.resize(start + encoders.len(), 0.0);
        for (position, role) in roles.iter().enumerate() {
            match (*role, &mut self.groups) {
                (ColumnRole::Feature(feature), _) => {
                    let value = encoders[feature].encode(&reader.record, position, reader.line, numbers);
                    self.values[start + feature] =
                        value.map_err(|error| cell_failure(reader, position, error))?;
                }
                (ColumnRole::Label, _) => self.add_label(&reader.record[position], reader.line)?,
                (ColumnRole::Group, Some((_, groups))) => groups.add_client(reader, position)?,
                _ => {}
            }
        }
        if reader.format.label_column.is_none() {
            self.labels.row_codes.push(0);
        }
        Ok(self.check_size()?)
    }

    fn add_label(&mut self, cell: &[u8], line: u64) -> Result<(), DataError> {
        let added = self.labels.add(cell, (&self.file, line), CLASSES_MAX);
        added.map_err(|text| DataError::TooManyClasses { file: self.file.clone(), line, found: quote(&text) })
    }

    fn check_size(&self) -> Result<(), DataError> {
        DataError::check_limit(&self.file, "examples", self.labels.row_codes.len() as u64, EXAMPLES_MAX)?;
        if 4 * self.values.len() as u64 > BYTES_MAX {
            return Err(DataError::TooLarge { file: self.file.clone() });
        }
        check_memory(&self.file, 4 * self.values.len() as u64)
    }

    fn merge_equivalent(&mut self, decimal: Option<DecimalSeparator>) {
        let columns = std::iter::once(&mut self.labels).chain(self.groups.as_mut().map(|(_, groups)| groups));
        columns.for_each(|column| column.merge_equivalent(decimal, self.rules));
    }

    /// The hash of each row. The models with hashed features compute the same, and so hold out the same rows.
    fn row_hashes(&self, schema: &Schema) -> Vec<u64> {
        let terms = |name: &String| {
            let seed = self.rules.term_seed(name);
            let id = |text: &str| category_id(seed, self.rules.unpadded(self.rules.spell(text).as_bytes()));
            let ids = match schema.categories.get(name) {
                Some(categories) => [0].into_iter().chain(categories.iter().map(|text| id(text))).collect(),
                None if schema.booleans.contains(name) => vec![id("False"), id("True")],
                None => Vec::new(),
            };
            (seed, ids, id(""))
        };
        let columns = Vec::from_iter(self.feature_names.iter().map(terms));
        let term = |(&value, (seed, ids, missing)): (&f32, &(u64, Vec<u64>, u64))| match ids.is_empty() {
            true => number_term(*seed, value),
            false if value.is_nan() => *missing,
            false => ids[value as usize],
        };
        let labels =
            Vec::from_iter(self.labels.entries.iter().map(|label| {
                label_term(label.text.parse().unwrap_or(f32::NAN), xxh3_64(label.text.as_bytes()))
            }));
        let rows = self.values.chunks_exact(columns.len()).zip(&self.labels.row_codes);
        rows.map(|(row, &label)| {
            row.iter().zip(&columns).map(term).fold(labels[label as usize], u64::wrapping_add)
        })
        .collect()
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

    /// Replaces each missing value with its feature's entry in `means`, and returns their number.
    fn fill_missing(&mut self, means: &[f32]) -> u64 {
        let mut filled = 0;
        let inputs: Vec<usize> =
            self.one_hot.as_ref().map_or((0..self.width).collect(), |one_hot| one_hot.offsets().collect());
        for (index, value) in self.values.iter_mut().enumerate().filter(|(_, value)| value.is_nan()) {
            *value = means[inputs[index % inputs.len()]];
            filled += 1;
        }
        filled
    }

    /// Converts the table into a dataset with the classes and fill values of `wanted`.
    ///
    /// # Errors
    /// If a label is not one of the expected classes.
    fn into_dataset(mut self, wanted: ExpectedSchema<'_>) -> Result<Dataset, DataError> {
        let index =
            NameIndex::new(&Vec::from_iter(wanted.classes.iter().map(|class| self.rules.spell(class))));
        let class = |label: &DictionaryEntry| {
            let class = index.find(&label.text).map(|class| class as u32);
            class.ok_or_else(|| DataError::UnknownLabel {
                file: label.file.to_path_buf(),
                line: label.first_line,
                found: quote(&label.text),
                whose: wanted.origin.to_owned(),
                known: preview_names(wanted.classes),
            })
        };
        let class_of = self.labels.entries.iter().map(class).collect::<Result<Vec<u32>, _>>()?;
        let labels = self.labels.row_codes.iter().map(|&label| class_of[label as usize]).collect();
        let filled_cells = self.fill_missing(wanted.fill_values);
        let dataset = Dataset::new(Features::Floats(self.values), labels, wanted.classes.len());
        let dataset = Dataset {
            warnings: self.warnings,
            filled_cells,
            hashes: self.hashes,
            feature_count: self.width,
            one_hot: self.one_hot,
            ..dataset
        };
        Ok(match self.groups {
            Some((column, groups)) => dataset.with_groups(groups.into_groups(column)),
            None => dataset,
        })
    }
}

/// A warning about the first class that may come from a typo or a stray header.
fn find_suspicious_class(labels: &DictionaryColumn) -> Option<String> {
    let (mut counts, mut spellings) = (vec![0; labels.entries.len()], HashMap::new());
    labels.row_codes.iter().for_each(|&label| counts[label as usize] += 1);
    labels.entries.iter().zip(counts).find_map(|(DictionaryEntry { text, file, first_line }, count)| {
        let problem = match spellings.insert(simplified(text), text) {
            Some(other) => format!("{:?} and {:?} are different classes", quote(text), quote(other)),
            None if count == 1 => {
                format!("the class {:?} occurs only once, so it may be a typo or a header", quote(text))
            }
            None => return None,
        };
        Some(suspicious(file, *first_line, &problem))
    })
}

fn suspicious(file: &Path, line: u64, problem: &str) -> String {
    format!("{} line {line}: {problem} [suspicious-data]", file.display())
}

fn cell_failure(reader: &RowReader, position: usize, cell_error: CellError) -> ReadFailure {
    if reader.is_header() {
        return reader.repeated_header().into();
    }
    let (file, line) = (reader.format.path.to_path_buf(), reader.line);
    let (column, found) =
        (quote(&reader.format.layout.names[position]), quote(&decode(&reader.record[position])));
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
