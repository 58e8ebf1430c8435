//! Defines the errors from loading and validating data.

use std::io;
use std::path::{Path, PathBuf};

use super::{BYTES_MAX, CLASSES_MAX, GROUPS_MAX};

/// The remedy suggested when a file's header row appears again among its data rows.
const REPEATED_HEADER_HINT: &str =
    "remove that line, and check that the rows below it have the same column order";

/// An error from loading or validating a dataset.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum DataError {
    #[error("cannot open {}: {source}; hint: `--data` takes a directory, or a CSV, LIBSVM or Parquet file", path.display())]
    NoSuchPath { path: PathBuf, source: io::Error },
    #[error(
        "no data found in {}; hint: provide train.csv and test.csv, part files, or the IDX files \
         train-images-idx3-ubyte, train-labels-idx1-ubyte, t10k-images-idx3-ubyte and \
         t10k-labels-idx1-ubyte, with or without .gz", folder.display()
    )]
    NothingFound { folder: PathBuf },
    #[error("the dataset is incomplete: no {sought} in {}", folder.display())]
    Missing { sought: String, folder: PathBuf },
    #[error("both {first} and {second} in {} could be the {role}; hint: keep one dataset per directory", folder.display())]
    Ambiguous { role: String, first: String, second: String, folder: PathBuf },
    #[error("cannot read {}: {source}", file.display())]
    Read { file: PathBuf, source: io::Error },
    #[error("{} is not a valid gzip file: {source}", file.display())]
    Gzip { file: PathBuf, source: io::Error },
    #[error("{} starts with {found:#010x}, but IDX {kind} start with {expected:#010x}", file.display())]
    Magic { file: PathBuf, kind: &'static str, found: u32, expected: u32 },
    #[error("{} ends after {found} bytes, but its header specifies {expected}", file.display())]
    Truncated { file: PathBuf, found: u64, expected: u64 },
    #[error("{} is longer than the {expected} bytes that its header specifies", file.display())]
    Trailing { file: PathBuf, expected: u64 },
    #[error("{} has {found} {what}, over the limit of {limit}", file.display())]
    TooMany { file: PathBuf, what: &'static str, found: u64, limit: u64 },
    #[error("{} has more than {BYTES_MAX} bytes", file.display())]
    TooLarge { file: PathBuf },
    #[error("{source}: {} does not fit into the limit of {} MB; hint: raise the limit, or drop columns or rows", file.display(), limit / 1_000_000)]
    Memory { file: PathBuf, limit: u64, source: io::Error },
    #[error("cannot use a temporary file in {}: {source}; hint: set TMPDIR to a directory with 1 GiB of space for each worker", std::env::temp_dir().display())]
    Spool { source: io::Error },
    #[error("{} contains no {what}", file.display())]
    Empty { file: PathBuf, what: &'static str },
    #[error(
        "{} has {images} images and {} has {labels} labels; there must be one label per image",
        images_file.display(), labels_file.display()
    )]
    Counts { images_file: PathBuf, images: u64, labels_file: PathBuf, labels: u64 },
    #[error(
        "{} has {found} features per example and {} has {expected}; the training and test data must match",
        file.display(), train_file.display()
    )]
    FeatureCount { file: PathBuf, found: usize, train_file: PathBuf, expected: usize },
    #[error(
        "{}: label {found} of example {example} (counting from 0) is out of range; the classes are 0 to \
         {largest}",
        file.display()
    )]
    LabelRange { file: PathBuf, example: usize, found: u32, largest: u32 },
    #[error(
        "{} line {line}: label {found} does not occur in {whose}, whose classes are {known}", file.display()
    )]
    UnknownLabel { file: PathBuf, line: u64, found: String, whose: String, known: String },
    #[error(
        "{} line {line}: label {found} exceeds the limit of {CLASSES_MAX} classes; hint: for \
         regression, pass `--task regression`", file.display()
    )]
    TooManyClasses { file: PathBuf, line: u64, found: String },
    #[error("{}: column {column} holds the labels, so it cannot also identify clients", file.display())]
    GroupIsLabel { file: PathBuf, column: String },
    #[error(
        "{} line {line}: value {found} of column {column} exceeds the limit of {GROUPS_MAX} clients", file.display()
    )]
    TooManyGroups { file: PathBuf, line: u64, column: String, found: String },
    #[error(
        "{} contains IDX files, which have no column {column}; hint: partitioning by a column requires CSV \
         files", folder.display()
    )]
    NoColumns { folder: PathBuf, column: String },
    #[error(
        "{} has no column {sought}; its columns are {found}{}", file.display(),
        if sought == super::LABEL_COLUMN { "; hint: use --label-column to name the label column" } else { "" }
    )]
    NoColumn { file: PathBuf, sought: String, found: String },
    #[error("{} has two columns named {column}", file.display())]
    TwoColumns { file: PathBuf, column: String },
    #[error("{} has a column {column}, which {whose} does not have; hint: remove it, or train with --drop-column {column:?}", file.display())]
    UnknownColumn { file: PathBuf, column: String, whose: String },
    #[error("{} has no column {column}, which {whose} has; hint: add it, or train with --drop-column {column:?}", file.display())]
    MissingColumn { file: PathBuf, column: String, whose: String },
    #[error(
        "{} line {line}, column {column}: {found:?} is not a finite number; hint: correct it, or drop the \
         column with --drop-column {column:?}", file.display()
    )]
    Cell { file: PathBuf, line: u64, column: String, found: String },
    #[error(
        "{} line {line}, column {column}: the value is missing; hint: fill it in, or train with \
         --missing mean or --drop-column {column:?}", file.display()
    )]
    NoValue { file: PathBuf, line: u64, column: String },
    #[error("{} line {line}: the header is repeated; hint: {REPEATED_HEADER_HINT}", file.display())]
    RepeatedHeader { file: PathBuf, line: u64 },
    #[error(
        "{} line {line}, column {column}: {found} and {other} in line {other_line} use different number \
         formats; hint: use either decimal points or decimal commas throughout the file", file.display()
    )]
    Contradiction { file: PathBuf, line: u64, column: String, found: String, other: String, other_line: u64 },
    #[error(
        "{} line {line}: {found} is ambiguous, because its separator could mark thousands or decimals; \
         hint: pass --decimal point or --decimal comma", file.display()
    )]
    Undecided { file: PathBuf, line: u64, found: String },
    #[error("{} line {line}: a quote is not closed on this line; hint: close or remove it", file.display())]
    OpenQuote { file: PathBuf, line: u64 },
    #[error(
        "{} is a workbook or an archive, not a text file; hint: save the table as CSV, or unpack the archive", file.display()
    )]
    Workbook { file: PathBuf },
    #[error(
        "{} is a Parquet file, which this build of Windlass cannot read; hint: install the Python package, build \
         with `--features parquet`, or convert it with `pandas.read_parquet({path:?}).to_csv(\"data.csv\", index=False)`",
        path.display()
    )]
    Parquet { path: PathBuf },
    #[error("{} line {line}, column {column}: {found:?} is not a boolean; hint: use true, false, 1 or 0", file.display())]
    Boolean { file: PathBuf, line: u64, column: String, found: String },
    #[error("`--categories` names {column}, but the feature columns of {} are {found}", file.display())]
    NotAFeature { file: PathBuf, column: String, found: String },
    #[error(
        "{}, column {column}: no row has a known category; hint: spell the values as in `--categories` or the \
         model's plan.toml, with the same letter case", file.display()
    )]
    NoKnownCategory { file: PathBuf, column: String },
    #[error("{} is not a CSV file: {reason}; hint: add the missing cells, or quote those that contain the separator", file.display())]
    Csv { file: PathBuf, reason: String },
    #[error("{} has 1 example, but at least 2 are needed to hold out a test set", file.display())]
    TooFewToHoldOut { file: PathBuf },
    #[error(
        "cannot hold out {sought} examples for validation: {} has {found} training examples; hint: {}",
        source_path.display(),
        if *found < 2 { "provide at least 2 training examples".to_owned() } else { format!("hold out 1 to {}", found - 1) }
    )]
    Validation { sought: u64, found: usize, source_path: PathBuf },
    #[error(
        "model {model} expects {features} features and {classes} classes, but the data in {} has \
         {found_features} features and {found_classes} classes{}", source_path.display(),
        if found_names.is_empty() { String::new() } else { format!(" ({found_names})") }
    )]
    Fit {
        model: String,
        features: usize,
        classes: usize,
        source_path: PathBuf,
        found_features: usize,
        found_classes: usize,
        found_names: String,
    },
    #[error("{}{}: {problem}; hint: {hint}", file.display(), line.map_or_else(String::new, |line| format!(" line {line}")))]
    Invalid { file: PathBuf, line: Option<u64>, problem: String, hint: String },
    #[error("{worker} was assigned no examples, but needs at least one")]
    NoExamples { worker: windlass_common::ids::WorkerId },
}

impl DataError {
    pub(super) fn invalid(file: &Path, line: Option<u64>, problem: impl Into<String>, hint: &str) -> Self {
        Self::Invalid { file: file.to_owned(), line, problem: problem.into(), hint: hint.to_owned() }
    }

    /// Fails if `file` has more than `limit` of `what`.
    #[inline]
    pub(super) fn check_limit(file: &Path, what: &'static str, found: u64, limit: u64) -> Result<(), Self> {
        if found > limit { Err(Self::TooMany { file: file.to_owned(), what, found, limit }) } else { Ok(()) }
    }

    pub(super) fn missing(sought: &str, folder: &Path) -> Self {
        Self::Missing { sought: sought.to_owned(), folder: folder.to_owned() }
    }
}
