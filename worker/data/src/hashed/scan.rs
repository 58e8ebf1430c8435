//! Reads all training files once, to validate and index them and to measure their columns.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use windlass_common::plan::{IndexedFile, Plan};

use super::labels::{LabelKind, LabelStatistics};
use super::reader::{ExampleReader, FileFormat};
use crate::numbers::CellError;
use crate::rows::Unlabeled;
use crate::scaling::RunningMoments;
use crate::{DataError, EXAMPLES_MAX};

/// The least number of rows between two positions of the index. It doubles as the data grows.
const SPACING_MIN: u64 = 256;
/// The maximum number of positions in the index, besides the ends of the files.
const POSITIONS_MAX: u64 = 2048;

/// What the training files contain.
#[derive(Clone, Debug)]
pub struct Scan {
    /// The files that have rows.
    pub files: Vec<IndexedFile>,
    /// The mean and the standard deviation of each numeric column.
    pub numeric: BTreeMap<String, [f32; 2]>,
    /// The classes, or the moments of a continuous label.
    pub labels: LabelKind,
    /// Whether the rows are sorted or grouped by their label.
    pub is_sorted: bool,
    /// The mean number of features in a row, rounded up.
    pub features_per_row: u64,
    /// The largest magnitude of a value in a LIBSVM file.
    pub value_max: f32,
    /// The mean squared norm of a row's features, with standardized numbers.
    pub squared_norm: f64,
    /// The same if numbers are not standardized.
    pub unscaled_squared_norm: f64,
    /// Warnings about the rows that were skipped.
    pub warnings: Vec<String>,
}

/// Scans the `files` of the data at `path`. The plan names the features, and which of them are numeric.
/// `is_regression` overrides what the labels look like.
///
/// # Errors
/// Names the file and the line of the first malformed row.
pub fn scan(
    plan: &Plan,
    path: &Path,
    files: &[PathBuf],
    is_regression: Option<bool>,
) -> Result<Scan, DataError> {
    let mut scanner = Scanner {
        plan,
        files: Vec::new(),
        rows: 0,
        spacing: SPACING_MIN,
        columns: vec![RunningMoments::default(); plan.data.schema.features.len()],
        labels: LabelStatistics::default(),
        pairs: 0,
        value_max: 0.0,
        pair_squares: 0.0,
        unlabeled: Unlabeled::default(),
    };
    files.iter().try_for_each(|file| scanner.add_file(path, file))?;
    scanner.finish(path, is_regression)
}

struct Scanner<'a> {
    plan: &'a Plan,
    files: Vec<IndexedFile>,
    rows: u64,
    /// The current number of rows between two positions of the index.
    spacing: u64,
    /// The moments of each feature. Those of categorical ones stay empty.
    columns: Vec<RunningMoments>,
    labels: LabelStatistics,
    /// The number of LIBSVM features, and their largest magnitude.
    pairs: u64,
    value_max: f32,
    /// The sum of the squares of their values.
    pair_squares: f64,
    unlabeled: Unlabeled,
}

impl Scanner<'_> {
    fn add_file(&mut self, path: &Path, file: &Path) -> Result<(), DataError> {
        let mut reader = ExampleReader::at_start(FileFormat::detect(file, self.plan, true)?)?;
        let features =
            reader.format.features.iter().enumerate().filter(|(_, (_, encoder))| encoder.is_numeric());
        let numeric = Vec::from_iter(features.map(|(feature, &(column, _))| (feature, column)));
        let mut index = vec![reader.rows.position];
        while reader.rows.advance()? {
            self.add_row(&mut reader, &numeric)?;
            if reader.rows.position.rows.is_multiple_of(self.spacing) {
                index.push(reader.rows.position);
            }
            if self.rows > self.spacing * POSITIONS_MAX {
                self.spacing *= 2;
            }
        }
        index.push(reader.rows.position);
        index.dedup();
        self.unlabeled.add(&reader.rows.unlabeled);
        if index.len() > 1 {
            let name = file.strip_prefix(path).unwrap_or(file).to_string_lossy().into_owned();
            self.files.push(IndexedFile { name, sequential: reader.rows.is_sequential(), index });
        }
        Ok(())
    }

    /// `numeric` has the index and the position of each numeric feature.
    fn add_row(&mut self, reader: &mut ExampleReader, numeric: &[(usize, usize)]) -> Result<(), DataError> {
        self.rows += 1;
        reader.read_pairs(|_, value| {
            (self.pairs, self.value_max) = (self.pairs + 1, self.value_max.max(value.abs()));
            self.pair_squares += f64::from(value).powi(2);
        })?;
        for &(feature, column) in numeric {
            match reader.numbers.parse(&reader.rows.record[column], reader.rows.line) {
                Ok(number) => self.columns[feature].add(number.into()),
                Err(CellError::Missing) => {}
                Err(_) => return Err(reader.not_a_number(column)),
            }
        }
        self.labels.add(reader)
    }

    fn squared_norm(&self, is_scaled: bool) -> f64 {
        let square = |column: &RunningMoments| match column.finish() {
            [mean, deviation] if column.count > 0 && !is_scaled => mean * mean + deviation * deviation,
            [_, 0.0] if column.count > 0 => 0.0,
            _ => 1.0,
        };
        self.pair_squares / self.rows as f64 + self.columns.iter().map(square).sum::<f64>()
    }

    fn finish(mut self, path: &Path, is_regression: Option<bool>) -> Result<Scan, DataError> {
        let schema = &self.plan.data.schema;
        if self.rows == 0 {
            return Err(self.unlabeled.no_examples(path));
        }
        DataError::check_limit(path, "examples", self.rows, EXAMPLES_MAX)?;
        for file in &mut self.files {
            let end = file.end();
            file.index.retain(|position| position.rows.is_multiple_of(self.spacing) || *position == end);
        }
        let is_numeric =
            |name: &String| self.plan.hashed().is_some_and(|hashed| hashed.numeric.contains_key(name));
        let numeric = schema.features.iter().zip(&self.columns).filter(|(name, _)| is_numeric(name));
        Ok(Scan {
            squared_norm: self.squared_norm(true),
            unscaled_squared_norm: self.squared_norm(false),
            warnings: Vec::from_iter(self.unlabeled.warning()),
            files: self.files,
            numeric: numeric
                .map(|(name, moments)| (name.clone(), moments.finish().map(|x| x as f32)))
                .collect(),
            is_sorted: self.labels.are_sorted(),
            labels: self.labels.finish(is_regression)?,
            features_per_row: self.pairs.div_ceil(self.rows) + schema.features.len() as u64,
            value_max: self.value_max,
        })
    }
}
