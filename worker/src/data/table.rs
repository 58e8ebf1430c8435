//! Reads examples from CSV files with a header row.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use windlass_common::plan::{Decimal, Schema};

use super::columns::{Column, Role, Wanted, places, some};
use super::encoding::Encoder;
use super::header::{Header, Index, is_blank};
use super::numbers::{Numbers, Unread};
use super::rows::for_each_row;
use super::source::Source;
use super::split::hold_out;
use super::text::{Text, decode};
use super::words::{Refused, Word, Words};
use super::{
    BYTES_MAX, CLASSES_MAX, Columns, DataError, Dataset, EXAMPLES_MAX, FEATURES_MAX, Features, GROUPS_MAX,
    Groups, Names,
};

/// One example in this many is held out for the test. MNIST has the same ratio.
const HOLD_OUT: usize = 6;
/// Most characters of a cell that an error quotes.
const QUOTE_MAX: usize = 40;

/// The file of this part in a folder, `train` or `test`, if there is one.
pub(super) fn find(folder: &Path, part: &str) -> Result<Option<PathBuf>, DataError> {
    let names = super::idx::names(folder)?;
    let fits = |ending: &str| names.iter().find(|name| name.to_lowercase() == format!("{part}{ending}"));
    let endings = [".csv", ".csv.gz", ".tsv", ".tsv.gz"];
    Ok(endings.into_iter().find_map(fits).map(|name| folder.join(name)))
}

/// Loads training and test examples from two files with the same columns.
pub(super) fn load_pair(
    train: &Path,
    test: &Path,
    columns: Columns<'_>,
) -> Result<(Dataset, Dataset, Names), DataError> {
    let of_plan = Wanted::of(columns.schema);
    let train = Table::open(train, columns, Role { has_owners: true, has_labels: true, wanted: of_plan })?;
    let names = train.names(columns.schema);
    let whose = of_plan.map_or_else(|| train.file.display().to_string(), |plan| plan.whose.to_owned());
    let wanted = Wanted { decimal: train.decimal, whose: &whose, ..Wanted::all_in(&names) };
    let test =
        Table::open(test, columns, Role { has_owners: false, has_labels: true, wanted: Some(wanted) })?;
    Ok((train.into_dataset(wanted)?, test.into_dataset(wanted)?, names))
}

/// Loads one file and holds out a sixth of it, at least one example, for the test.
pub(super) fn load_one(file: &Path, columns: Columns<'_>) -> Result<(Dataset, Dataset, Names), DataError> {
    let of_plan = Wanted::of(columns.schema);
    let table = Table::open(file, columns, Role { has_owners: true, has_labels: true, wanted: of_plan })?;
    let examples = table.labels.of_row.len();
    if examples < 2 {
        return Err(DataError::TooFewToHoldOut { file: file.to_owned() });
    }
    let names = table.names(columns.schema);
    let whole = table.into_dataset(Wanted::all_in(&names))?;
    let (held, rest) = hold_out(examples as u32, (examples / HOLD_OUT).max(1));
    let mut test = whole.subset(&held);
    test.groups = None;
    Ok((Dataset { warnings: whole.warnings.clone(), ..whole.subset(&rest) }, test, names))
}

/// Loads all examples of one file, whose classes and features a schema names.
pub(super) fn load_all(file: &Path, columns: Columns<'_>) -> Result<Dataset, DataError> {
    let wanted = Wanted::all_of(columns.schema);
    Table::open(file, columns, Role { has_owners: false, has_labels: true, wanted: Some(wanted) })?
        .into_dataset(wanted)
}

/// Loads the features of one file, which need no labels. All get class 0.
pub(super) fn load_features(file: &Path, columns: Columns<'_>) -> Result<Dataset, DataError> {
    let wanted = Wanted::all_of(columns.schema);
    let role = Role { has_owners: false, has_labels: false, wanted: Some(wanted) };
    let mut table = Table::open(file, columns, role)?;
    table.fill(wanted.missing);
    let dataset = Dataset::new(Features::Floats(table.values), table.labels.of_row, wanted.classes.len());
    Ok(Dataset { warnings: table.warnings, ..dataset })
}

/// One CSV file.
#[derive(Debug)]
struct Table {
    file: PathBuf,
    /// Names of the columns with features.
    columns: Vec<String>,
    /// The number of inputs per row, after one-hot encoding.
    width: usize,
    warnings: Vec<String>,
    /// The features, row by row.
    values: Vec<f32>,
    labels: Words,
    /// The name and the words of the group column.
    groups: Option<(String, Words)>,
    /// How its numbers are written, if one of them has decided that.
    decimal: Option<Decimal>,
}

/// Why a file was not read to its end.
enum Stop {
    /// Its numbers are written in the other way.
    OtherWay,
    Error(DataError),
}

impl From<DataError> for Stop {
    fn from(error: DataError) -> Self {
        Self::Error(error)
    }
}

impl Table {
    fn open(file: &Path, columns: Columns<'_>, role: Role<'_>) -> Result<Self, DataError> {
        Self::read(file, || Source::open(file), columns, role)
    }

    /// Reads a file, and once more if a number shows late that the others were read in the wrong way.
    fn read<'a>(
        file: &'a Path,
        open: impl Fn() -> Result<Source<'a>, DataError>,
        columns: Columns<'_>,
        role: Role<'_>,
    ) -> Result<Self, DataError> {
        let known = columns.schema.decimal.or(role.wanted.and_then(|wanted| wanted.decimal));
        let usual = known.unwrap_or(Decimal::Point);
        let mut read = Self::read_as(file, open()?, columns, role, usual);
        if let Err(Stop::OtherWay) = read {
            read = Self::read_as(file, open()?, columns, role, usual.other());
        }
        read.map_err(|stop| match stop {
            Stop::Error(error) => error,
            Stop::OtherWay => unreachable!("a number that decides has been seen by then"),
        })
    }

    fn read_as(
        file: &Path,
        source: Source<'_>,
        columns: Columns<'_>,
        role: Role<'_>,
        decimal: Decimal,
    ) -> Result<Self, Stop> {
        let mut text = Text::open(file, source)?;
        let first = role.wanted.and_then(|wanted| wanted.features.first()).filter(|_| !role.has_labels);
        let sought = first.map_or(columns.label, String::as_str);
        let header = Header::find(&mut text, sought)?;
        let (places, features) = places(file, &header.names, columns, role)?;
        let width = features.iter().map(|column| columns.schema.width(column)).sum();
        let mut table = Self {
            file: file.to_owned(),
            columns: features.clone(),
            width,
            warnings: vec![],
            values: vec![],
            labels: Words::default(),
            groups: columns.group.filter(|_| role.has_owners).map(|name| (name.to_owned(), Words::default())),
            decimal: None,
        };
        let too_many = |what, found, limit| DataError::TooMany { file: file.to_owned(), what, found, limit };
        if width as u64 > FEATURES_MAX {
            return Err(too_many("columns", width as u64, FEATURES_MAX).into());
        }

        let mut encoders = Encoder::for_columns(&features, columns.schema);
        let mut numbers = Numbers::new(decimal);
        let accepts_blank = columns.schema.missing.is_some()
            || features.iter().all(|column| columns.schema.categories.contains_key(column));
        let (mut first_blank, mut first_header) = (None, None);
        for_each_row::<Stop>(file, text, &header, &places, |row, line| {
            if !accepts_blank && is_blank(row) {
                first_blank.get_or_insert(line);
                return Ok(());
            }
            // Without categories, a repeated header fails to encode below.
            if !columns.schema.categories.is_empty() && header.equals(row) {
                first_header.get_or_insert(line);
            }
            let examples = table.labels.of_row.len() as u64 + 1;
            if examples > EXAMPLES_MAX {
                return Err(too_many("examples", examples, EXAMPLES_MAX).into());
            }
            if examples * width as u64 * 4 > BYTES_MAX {
                return Err(DataError::TooLarge { file: file.to_owned() }.into());
            }
            let start = table.values.len();
            table.values.resize(start + width, 0.0);
            for ((cell, place), name) in row.iter().zip(&places).zip(&header.names) {
                match *place {
                    Column::Feature(feature) => encoders[feature]
                        .encode(cell, line, &mut numbers, &mut table.values[start..])
                        .map_err(|unread| match header.equals(row) {
                            true => DataError::RepeatedHeader { file: file.to_owned(), line }.into(),
                            false => not_read(file, unread, line, name, cell),
                        })?,
                    Column::Label => table.add_label(cell, line)?,
                    Column::Group => table.add_group(cell, line)?,
                    Column::Dropped | Column::Unread => {}
                }
            }
            if !role.has_labels {
                table.labels.of_row.push(0);
            }
            Ok(())
        })?;
        let rows = table.labels.of_row.len();
        if rows == 0 {
            return Err(DataError::Empty { file: file.to_owned(), what: "examples" }.into());
        }
        if role.has_owners {
            encoders.iter().try_for_each(|encoder| encoder.check_any_known(file, rows))?;
        }
        table.warnings = encoders.iter().filter_map(|encoder| encoder.warning(file, rows)).collect();
        table.decimal = numbers.decided();
        let is_known =
            columns.schema.decimal.is_some() || role.wanted.is_some_and(|wanted| wanted.decimal.is_some());
        if let Some(seen) = numbers.undecided(header.separator).filter(|_| !is_known) {
            let (line, found) = (seen.line, quote(&seen.text));
            return Err(DataError::Undecided { file: file.to_owned(), line, found }.into());
        }
        for words in
            [Some(&mut table.labels), table.groups.as_mut().map(|(_, words)| words)].into_iter().flatten()
        {
            words.merge(columns.merge.then_some(decimal));
        }
        let skipped = first_blank.map(|line| (line, "empty rows get no prediction".to_owned()));
        let repeated =
            first_header.map(|line| (line, "this row equals the header, but is read as data".to_owned()));
        let defines_classes = role.has_owners && columns.schema.classes.is_empty();
        let accidental = defines_classes.then(|| accidental_class(&table.labels)).flatten();
        for (line, warning) in skipped.into_iter().chain(repeated.or(accidental)) {
            table.warnings.push(format!("{} line {line}: {warning}", file.display()));
        }
        Ok(table)
    }

    fn add_label(&mut self, cell: &[u8], line: u64) -> Result<(), DataError> {
        let file = || self.file.clone();
        self.labels.add(cell, line, CLASSES_MAX).map_err(|refused| match refused {
            Refused::Empty => DataError::NoLabel { file: file(), line },
            Refused::TooMany { text } => {
                DataError::TooManyClasses { file: file(), line, found: quote(&text) }
            }
        })
    }

    fn add_group(&mut self, cell: &[u8], line: u64) -> Result<(), DataError> {
        let Some((column, groups)) = &mut self.groups else { return Ok(()) };
        let (file, quoted) = (|| self.file.clone(), || quote(column));
        groups.add(cell, line, GROUPS_MAX).map_err(|refused| match refused {
            Refused::Empty => DataError::NoGroup { file: file(), line, column: quoted() },
            Refused::TooMany { text } => {
                DataError::TooManyGroups { file: file(), line, column: quoted(), found: quote(&text) }
            }
        })
    }

    /// The names of its classes and features, and what missing features are taken for, as far as a schema
    /// does not say them.
    fn names(&self, schema: &Schema) -> Names {
        let own = || self.labels.sorted().into_iter().map(str::to_owned).collect();
        let classes = if schema.classes.is_empty() { own() } else { schema.classes.clone() };
        let missing = match &schema.missing {
            Some(means) if means.is_empty() => self.means(),
            means => means.clone().unwrap_or_default(),
        };
        Names { classes, features: self.columns.clone(), missing }
    }

    /// The mean of each feature over the examples that have it.
    fn means(&self) -> Vec<f32> {
        let mut sums = vec![(0.0_f64, 0_u32); self.width];
        for example in self.values.chunks_exact(sums.len()) {
            for ((sum, count), value) in sums.iter_mut().zip(example).filter(|(_, value)| !value.is_nan()) {
                *sum += f64::from(*value);
                *count += 1;
            }
        }
        sums.into_iter().map(|(sum, count)| (sum / f64::from(count.max(1))) as f32).collect()
    }

    /// Puts the value of its feature where one is missing.
    fn fill(&mut self, means: &[f32]) {
        for (place, value) in self.values.iter_mut().enumerate().filter(|(_, value)| value.is_nan()) {
            *value = means[place % self.width];
        }
    }

    /// # Errors
    /// If a label is none of the wanted classes.
    fn into_dataset(mut self, wanted: Wanted<'_>) -> Result<Dataset, DataError> {
        let index = Index::of(wanted.classes);
        let class = |label: &Word| {
            let class = index.find(&label.text).map(|class| class as u32);
            class.ok_or_else(|| DataError::UnknownLabel {
                file: self.file.clone(),
                line: label.first_line,
                found: quote(&label.text),
                whose: wanted.whose.to_owned(),
                known: some(wanted.classes),
            })
        };
        let class_of = self.labels.distinct.iter().map(class).collect::<Result<Vec<u32>, _>>()?;
        let labels = self.labels.of_row.iter().map(|&label| class_of[label as usize]).collect();
        self.fill(wanted.missing);
        let dataset = Dataset::new(Features::Floats(self.values), labels, wanted.classes.len());
        let dataset = Dataset { warnings: self.warnings, ..dataset };
        let Some((column, words)) = self.groups else { return Ok(dataset) };
        let ranks = words.ranks();
        let group_of: Vec<u32> = words.distinct.iter().map(|word| ranks[word.text.as_str()]).collect();
        Ok(dataset.with_groups(Groups {
            column,
            of_example: words.of_row.iter().map(|&word| group_of[word as usize]).collect(),
            names: words.sorted().into_iter().map(str::to_owned).collect(),
        }))
    }
}

/// The line of the first class that may come from a typo or a stray header, with a description.
fn accidental_class(labels: &Words) -> Option<(u64, String)> {
    let (mut counts, mut spellings) = (vec![0; labels.distinct.len()], HashMap::new());
    labels.of_row.iter().for_each(|&label| counts[label as usize] += 1);
    labels.distinct.iter().zip(counts).find_map(|(Word { text, first_line }, count)| {
        let problem = match spellings.insert(text.to_lowercase(), text) {
            Some(other) => format!("{:?} and {:?} are different classes", quote(text), quote(other)),
            None if count == 1 => {
                format!("the class {:?} occurs only once, so it may be a typo or a header", quote(text))
            }
            None => return None,
        };
        Some((*first_line, problem))
    })
}

fn not_read(file: &Path, unread: Unread, line: u64, column: &str, cell: &[u8]) -> Stop {
    let (file, column, found) = (file.to_owned(), quote(column), quote(&decode(cell)));
    Stop::Error(match unread {
        Unread::OtherWay => return Stop::OtherWay,
        Unread::NoNumber => DataError::Cell { file, line, column, found },
        Unread::NoBoolean => DataError::Boolean { file, line, column, found },
        Unread::Missing => DataError::NoValue { file, line, column },
        Unread::Contradicts(seen) => {
            let (other, other_line) = (quote(&seen.text), seen.line);
            DataError::Contradiction { file, line, column, found, other, other_line }
        }
    })
}

/// The beginning of a text. A file of any content must not flood a terminal, or give it commands.
pub(super) fn quote(text: &str) -> String {
    let plain = |c: char| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c };
    let beginning: String = text.chars().take(QUOTE_MAX).map(plain).collect();
    if text.chars().nth(QUOTE_MAX).is_some() { beginning + "..." } else { beginning }
}

#[cfg(test)]
mod forms;
#[cfg(test)]
mod tests;
