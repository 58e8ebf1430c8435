//! Reads all training files once, to validate and index them, measure their columns and choose the held-out rows.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

use windlass_common::embedding::mix;
use windlass_common::plan::{IndexedFile, Plan};

use super::encoder::Encoders;
use super::labels::{LabelKind, LabelStatistics};
use super::libsvm::PairStatistics;
use super::reader::{ExampleReader, FileFormat};
use super::spool::SpoolWriter;
use crate::holdout::{Holdout, label_term, number_term};
use crate::rows::Unlabeled;
use crate::scaling::RunningMoments;
use crate::{DataError, EXAMPLES_MAX, TableFile};

/// The least number of rows between two positions of the index. It doubles as the data grows.
const SPACING_MIN: u64 = 256;
/// The maximum number of positions in the index, besides the ends of the files.
const POSITIONS_MAX: u64 = 2048;

/// The number of rows in a digest.
pub(super) const DIGEST_ROWS: u64 = 1000;

/// What the training files contain.
#[derive(Clone, Debug)]
pub struct Scan {
    /// The files that have rows.
    pub files: Vec<IndexedFile>,
    /// A hash of the first rows, which is the same in every file format.
    pub digest: String,
    /// The rows for testing and for validation.
    pub held_out: [Vec<u32>; 2],
    /// The mean and the standard deviation of each numeric column, or the scales of LIBSVM features.
    pub numeric: BTreeMap<String, [f32; 2]>,
    /// The classes, or the moments of a continuous label.
    pub labels: LabelKind,
    /// Whether the rows are sorted or grouped by their label.
    pub is_sorted: bool,
    /// The mean number of features in a row, rounded up.
    pub features_per_row: u64,
    /// The mean squared norm of a row's features, with standardized numbers.
    pub squared_norm: f64,
    /// The same if numbers are not standardized.
    pub unscaled_squared_norm: f64,
    /// Warnings about the rows that were skipped.
    pub warnings: Vec<String>,
}

/// Scans the `files` of the data at `path`. The plan names the features, and which of them are numeric.
/// `is_regression` overrides what the labels look like. At most `test_max` rows are held out for testing.
///
/// # Errors
/// Names the file and the line of the first malformed row.
pub fn scan(
    plan: &Plan,
    path: &Path,
    files: &[TableFile],
    is_regression: Option<bool>,
    test_max: usize,
) -> Result<Scan, DataError> {
    let mut scanner = Scanner::new(plan);
    if (test_max > 0 || plan.data.validation > 0) && !plan.has_legacy_tables() {
        scanner.holdout = Some(Holdout::new(test_max, plan.data.validation as usize));
    }
    scanner.add_files(path, files, u64::MAX)?;
    scanner.finish(path, is_regression)
}

/// The [`Scan::digest`] of some files, for which only their first rows are read.
pub(super) fn digest_of_rows(plan: &Plan, files: &[TableFile]) -> Result<String, DataError> {
    let mut scanner = Scanner::new(plan);
    scanner.add_files(Path::new(""), files, DIGEST_ROWS).map(|()| format!("{:016x}", scanner.digest))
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
    pairs: PairStatistics,
    holdout: Option<Holdout>,
    digest: u64,
    /// Saves the rows of Parquet files, for as long as they fit.
    spool: Option<SpoolWriter>,
    unlabeled: Unlabeled,
}

impl<'a> Scanner<'a> {
    fn new(plan: &'a Plan) -> Self {
        let columns = vec![RunningMoments::default(); plan.data.schema.features.len()];
        let (files, labels, pairs, unlabeled) = Default::default();
        Self {
            plan,
            files,
            rows: 0,
            spacing: SPACING_MIN,
            columns,
            labels,
            pairs,
            holdout: None,
            digest: 0,
            spool: None,
            unlabeled,
        }
    }

    fn add_files(&mut self, path: &Path, files: &[TableFile], rows_max: u64) -> Result<(), DataError> {
        let encoders = Encoders::new(self.plan);
        for file in files {
            if self.rows < rows_max {
                self.add_file(path, file, &encoders, rows_max)?;
            }
        }
        Ok(())
    }

    fn add_file(
        &mut self,
        path: &Path,
        file: &TableFile,
        encoders: &Rc<Encoders>,
        rows_max: u64,
    ) -> Result<(), DataError> {
        let mut reader = ExampleReader::at_start(FileFormat::detect(file, self.plan, encoders, None)?)?;
        if self.rows == 0 && rows_max == u64::MAX && reader.rows.format.layout.is_parquet {
            self.spool = SpoolWriter::new().ok();
        }
        reader.rows.position.checksum = reader.rows.column_checksum()?.unwrap_or(0);
        let mut index = vec![reader.rows.position];
        while self.rows < rows_max && reader.rows.advance()? {
            self.add_row(&mut reader)?;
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

    fn add_row(&mut self, reader: &mut ExampleReader) -> Result<(), DataError> {
        self.rows += 1;
        let (mut hash, needs_hash) = (0_u64, self.holdout.is_some() || self.rows <= DIGEST_ROWS);
        reader.read_pairs(|index, value| {
            self.pairs.add(index, value);
            hash = hash.wrapping_add(number_term(mix(index), value));
        })?;
        let (format, row) = (&reader.format, &reader.rows.record);
        for ((&column, encoder), moments) in
            format.positions.iter().zip(&format.encoders.features).zip(&mut self.columns)
        {
            let needs_word = encoder.is_numeric() || self.spool.is_some();
            let Ok(word) = needs_word.then(|| encoder.encode(row, column, &mut reader.numbers)).transpose()
            else {
                return Err(reader.not_a_number(column));
            };
            if let Some(bits) = word.filter(|_| encoder.is_numeric()) {
                let number = f32::from_bits(bits as u32);
                if !number.is_nan() {
                    moments.add(number.into());
                }
                hash = hash.wrapping_add(number_term(encoder.term_seed, number));
            } else if needs_hash {
                hash = hash.wrapping_add(encoder.category_term(row, column, word));
            }
            if let (Some(spool), Some(word)) = (&mut self.spool, word) {
                spool.push(encoder, word);
            }
        }
        let label @ [number, class] = self.labels.add(reader)?;
        self.spool.take_if(|spool| !spool.finish_row(label).unwrap_or(false));
        hash = hash.wrapping_add(label_term(f64::from_bits(number) as f32, class));
        self.holdout.iter_mut().for_each(|holdout| holdout.add(hash));
        if self.rows <= DIGEST_ROWS {
            self.digest = mix(self.digest ^ hash);
        }
        Ok(())
    }

    fn squared_norm(&self, is_scaled: bool) -> f64 {
        let square = |column: &RunningMoments| match column.finish() {
            [mean, deviation] if column.count > 0 && !is_scaled => mean * mean + deviation * deviation,
            [_, 0.0] if column.count > 0 => 0.0,
            _ => 1.0,
        };
        self.columns.iter().map(square).sum::<f64>()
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
        self.spool.take().into_iter().for_each(|spool| spool.share(self.plan, &self.files));
        let is_numeric =
            |name: &String| self.plan.hashed().is_some_and(|hashed| hashed.numeric.contains_key(name));
        let numeric = schema.features.iter().zip(&self.columns).filter(|(name, _)| is_numeric(name));
        let (scales, scaled_norm) = self.pairs.scales(self.rows);
        Ok(Scan {
            squared_norm: self.squared_norm(true) + scaled_norm,
            unscaled_squared_norm: self.squared_norm(false) + self.pairs.squares / self.rows as f64,
            digest: format!("{:016x}", self.digest),
            held_out: self.holdout.map(Holdout::finish).unwrap_or_default(),
            warnings: Vec::from_iter(self.unlabeled.warning()),
            files: self.files,
            numeric: numeric
                .map(|(name, moments)| (name.clone(), moments.finish().map(|x| x as f32)))
                .chain(scales)
                .collect(),
            is_sorted: self.labels.are_sorted(),
            labels: self.labels.finish(is_regression)?,
            features_per_row: self.pairs.count.div_ceil(self.rows) + schema.features.len() as u64,
        })
    }
}
