//! Describes the data of the built-in models with hashed features, which workers stream from their files.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Partition, Plan, PlanError};
use crate::embedding::Factors;
use crate::text::is_default;

/// The largest value of [`HashedSchema::hash_bits`].
const HASH_BITS_MAX: u32 = 28;

/// What a scan of the training files has found. The columns and the classes are in the enclosing schema.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HashedSchema {
    /// Whether the files are in the LIBSVM format, which has no columns.
    pub libsvm: bool,
    /// The mean and the standard deviation of each numeric feature. All other features are categorical. For
    /// LIBSVM files, it has the indices whose values are scaled.
    pub numeric: BTreeMap<String, [f32; 2]>,
    /// The mean and the standard deviation of a continuous label. It is `None` for classes.
    pub target: Option<[f64; 2]>,
    /// A constant for each output, with which the untrained model predicts the frequencies of the classes.
    pub intercepts: Vec<f32>,
    /// The number of rows that are held out for testing. It is 0 if there is a test file.
    pub test_rows: u64,
    /// Those rows, and the rows of `--validation`. Both are empty if [`Plan::has_legacy_tables`].
    #[serde(skip_serializing_if = "is_default")]
    pub test_set: RowList,
    /// See [`Self::test_set`].
    #[serde(skip_serializing_if = "is_default")]
    pub validation_set: RowList,
    /// The number of rows that a worker shuffles at a time.
    pub shuffle_rows: u64,
    /// In a federated mode, the weights are a dense variable with `2^hash_bits` rows instead of a table.
    pub hash_bits: Option<u32>,
    /// Present for a factorization machine whose saved models have its factors. Before format 13, they have the
    /// offsets that are trained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub factors: Option<Factors>,
    /// A hash of the first examples, which is the same in every file format. It is empty before format 13.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// The training files that have rows, in order.
    pub files: Vec<IndexedFile>,
}

/// Ascending numbers of rows. A plan stores the first number and then the differences, separated by spaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RowList(pub Vec<u32>);

impl From<RowList> for String {
    fn from(RowList(rows): RowList) -> Self {
        let gaps = rows
            .iter()
            .zip([&0].into_iter().chain(&rows))
            .map(|(row, previous)| (row - previous).to_string());
        Vec::from_iter(gaps).join(" ")
    }
}

impl TryFrom<String> for RowList {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let mut row = 0_u32;
        let next = |gap: &str| {
            row = row.checked_add(gap.parse().ok()?)?;
            Some(row)
        };
        text.split_whitespace()
            .map(next)
            .collect::<Option<_>>()
            .map(Self)
            .ok_or("expected the differences between row numbers")
    }
}

/// A training file, with the places at which a worker can begin to read it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IndexedFile {
    /// The path within the data directory. It is empty if the data is a single file.
    pub name: String,
    /// Whether the file must be decoded from its start, as with gzip.
    pub sequential: bool,
    /// Ascending positions, of which the first is the first row, and the last is the end of the rows.
    pub index: Vec<FilePosition>,
}

impl IndexedFile {
    /// The position after the last row.
    pub fn end(&self) -> FilePosition {
        self.index.last().copied().unwrap_or_default()
    }

    /// Whether it is a Parquet file, in which both the bytes and the lines of a position count the stored rows.
    pub fn is_parquet(&self) -> bool {
        self.end().bytes == self.end().lines
    }
}

/// The place between two rows of a file. A plan stores it as a list of its four numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u64, u64, u64, u32)", into = "(u64, u64, u64, u32)")]
pub struct FilePosition {
    /// The number of rows before this place.
    pub rows: u64,
    /// The number of bytes before it, after decompression.
    pub bytes: u64,
    /// The number of lines before it.
    pub lines: u64,
    /// A hash of the rows before it, with which a worker verifies its copy of the file. In a Parquet file, it is
    /// a hash of the whole columns that are read, unless [`Plan::has_legacy_tables`].
    pub checksum: u32,
}

impl From<(u64, u64, u64, u32)> for FilePosition {
    fn from((rows, bytes, lines, checksum): (u64, u64, u64, u32)) -> Self {
        Self { rows, bytes, lines, checksum }
    }
}

impl From<FilePosition> for (u64, u64, u64, u32) {
    fn from(FilePosition { rows, bytes, lines, checksum }: FilePosition) -> Self {
        (rows, bytes, lines, checksum)
    }
}

impl HashedSchema {
    /// The number of rows in the training files, including those that are held out.
    pub fn rows(&self) -> u64 {
        self.files.iter().fold(0, |sum, file| sum.saturating_add(file.end().rows))
    }

    /// The factors and the length of a row, if the rows are a dense variable that is converted when it is saved.
    /// That variable follows the bias.
    pub fn dense_factors(&self) -> Option<(Factors, usize)> {
        let factors = self.hash_bits.and(self.factors)?;
        Some((factors, self.intercepts.len().max(1) * (1 + factors.0 as usize)))
    }
}

impl Plan {
    /// Returns the description of the data, if the run trains a built-in model with hashed features.
    pub fn hashed(&self) -> Option<&HashedSchema> {
        self.data.schema.hashed.as_ref()
    }

    pub(super) fn check_hashed(&self) -> Result<(), PlanError> {
        let Some(hashed) = self.hashed() else { return Ok(()) };
        let (clients, data) = (&self.clients, &self.data);
        if let Some(bits) = hashed.hash_bits.filter(|bits| !(1..=HASH_BITS_MAX).contains(bits)) {
            return PlanError::range("--hash-bits", bits, format!("use 1 to {HASH_BITS_MAX}"));
        }
        if clients.partition == Partition::Own || clients.held_out > 0.0 || clients.feature_noise > 0.0 {
            let reason =
                "a model with hashed features supports neither `--partition own`, nor holdout or noise";
            return PlanError::range("clients", "", reason);
        }
        let is_indexed = |file: &IndexedFile| {
            matches!(file.index[..], [FilePosition { rows: 0, .. }, _, ..])
                && file.index.is_sorted_by(|a, b| a.rows < b.rows)
        };
        let rows = data.train_examples.saturating_add(data.validation).saturating_add(hashed.test_rows);
        let mut held = [&hashed.test_set.0[..], &hashed.validation_set.0].concat();
        held.sort_unstable();
        let counts = [&hashed.test_set, &hashed.validation_set].map(|set| set.0.len() as u64);
        let is_split = counts == [hashed.test_rows, data.validation]
            && held.is_sorted_by(|a, b| a < b)
            && held.last().is_none_or(|&last| u64::from(last) < rows);
        let is_consistent = hashed.files.iter().all(is_indexed)
            && (is_split || self.has_legacy_tables())
            && hashed.rows() == rows
            && hashed.shuffle_rows > 0
            && hashed.hash_bits.is_some() == self.mode.local().is_some();
        // A draft has no files yet.
        if !is_consistent && !hashed.files.is_empty() {
            return PlanError::range(
                "index of the data",
                "",
                "it does not fit the plan; run `windlass plan` again",
            );
        }
        Ok(())
    }
}
