//! Turns the cells of a row into feature ids and values. Saved models depend on these exact functions.

use windlass_common::plan::{FeatureScale, Schema};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::numbers::{CellError, NumberParser};
use crate::record::Record;
use crate::text::decode;
use windlass_models::SparseBatch;

/// A factorization machine multiplies its features, so that a single outlier could ruin it. Its standardized numbers are
/// therefore clipped to this magnitude.
const FM_LIMIT: f32 = 3.0;

/// The encoder of one feature column.
#[derive(Debug)]
pub(super) struct FeatureEncoder {
    /// The hash of the column's name.
    seed: u64,
    /// The mean and the reciprocal of the standard deviation, if the column is numeric.
    scale: Option<[f32; 2]>,
    /// The largest magnitude of a standardized number.
    limit: f32,
    /// Whether a missing number is a feature of its own, instead of the mean.
    marks_missing: bool,
}

impl FeatureEncoder {
    pub(super) fn new(column: &str, schema: &Schema) -> Self {
        let moments = schema.hashed.as_ref().and_then(|hashed| hashed.numeric.get(column));
        let has_factors = schema.hashed.as_ref().is_some_and(|hashed| hashed.factors.is_some());
        Self {
            limit: if has_factors && moments != Some(&[0.0, 1.0]) { FM_LIMIT } else { f32::INFINITY },
            seed: xxh3_64(column.as_bytes()),
            scale: moments.map(|&[mean, deviation]| [mean, FeatureScale::factor(deviation)]),
            marks_missing: schema.missing.is_none(),
        }
    }

    pub(super) fn is_numeric(&self) -> bool {
        self.scale.is_some()
    }

    /// Adds a cell's feature to the unfinished row of a batch. `is_ascii` tells that it needs no decoding.
    #[inline]
    pub(super) fn encode(
        &self,
        cell: &[u8],
        is_ascii: bool,
        numbers: &mut NumberParser,
        batch: &mut SparseBatch,
    ) -> Result<(), CellError> {
        let Some([mean, factor]) = self.scale else {
            let id =
                if is_ascii { self.id_of(cell.trim_ascii()) } else { self.id_of(decode(cell).as_bytes()) };
            batch.push_feature(id, 1.0);
            return Ok(());
        };
        match numbers.parse(cell, 0) {
            Ok(number) => {
                let standardized = FeatureScale::standardize(number, mean, factor);
                batch.push_feature(self.seed >> 1, standardized.clamp(-self.limit, self.limit));
            }
            Err(CellError::Missing) if self.marks_missing => batch.push_feature(self.id_of(b""), 1.0),
            Err(CellError::Missing) => batch.push_feature(self.seed >> 1, 0.0),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Ids have 63 bits, so that they are positive in a saved table.
    #[inline(always)]
    fn id_of(&self, value: &[u8]) -> u64 {
        // Pandas writes the integers of a column with missing values as `7.0` or `7,0`.
        let integer = value
            .strip_suffix(b"0")
            .and_then(|rest| rest.strip_suffix(b".").or(rest.strip_suffix(b",")))
            .filter(|rest| rest.iter().all(|&c| c.is_ascii_digit() || c == b'-'));
        xxh3_64_with_seed(integer.unwrap_or(value), self.seed) >> 1
    }
}

/// Calls `add` with each feature of a LIBSVM line, whose index is its id. The error is a malformed word.
pub(super) fn read_pairs(line: &Record, mut add: impl FnMut(u64, f32)) -> Result<(), &[u8]> {
    // A line that is only used for a prediction may lack the label.
    let words = line.iter().skip(usize::from(!line[0].contains(&b':')));
    for word in words.take_while(|word| !word.starts_with(b"#")).filter(|word| !word.starts_with(b"qid:")) {
        let (index, value) =
            std::str::from_utf8(word).ok().and_then(|word| word.split_once(':')).ok_or(word)?;
        match (index.parse(), value.parse::<f32>()) {
            (Ok(index), Ok(value)) if value.is_finite() => add(index, value),
            _ => return Err(word),
        }
    }
    Ok(())
}
