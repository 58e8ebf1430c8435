//! Turns the cells of a row into feature ids and values. Saved models depend on these exact functions.

use std::rc::Rc;

use windlass_common::plan::{FeatureScale, Plan, Schema};
use windlass_models::SparseBatch;
use xxhash_rust::xxh3::xxh3_64;

use super::labels::LabelEncoder;
use super::libsvm::PairEncoder;
use crate::ReadRules;
use crate::holdout::category_id;
use crate::numbers::{CellError, NumberParser};
use crate::record::Record;
use crate::text::decode;
use crate::values::canonical;

/// A factorization machine multiplies its features, so that a single outlier could ruin it. Its standardized numbers are
/// therefore clipped to this magnitude.
const FM_LIMIT: f32 = 3.0;

/// The encoders that all files of a run share.
#[derive(Debug)]
pub(super) struct Encoders {
    /// One for each of the schema's features.
    pub(super) features: Vec<FeatureEncoder>,
    pub(super) pairs: PairEncoder,
    pub(super) labels: LabelEncoder,
}

impl Encoders {
    pub(super) fn new(plan: &Plan) -> Rc<Self> {
        let (schema, rules) = (&plan.data.schema, ReadRules::of(plan));
        let encoder = |column: &String| {
            let seed = xxh3_64(column.as_bytes());
            let missing =
                if schema.missing.is_none() { (category_id(seed, b""), 1.0) } else { (seed >> 1, 0.0) };
            FeatureEncoder {
                seed,
                term_seed: rules.term_seed(column),
                scale: Standardizer::of(column, schema),
                missing,
                rules,
            }
        };
        let features = schema.features.iter().map(encoder).collect();
        Rc::new(Self { features, pairs: PairEncoder::new(schema), labels: LabelEncoder::new(schema, rules) })
    }
}

/// Standardizes the numbers of one feature.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standardizer {
    pub(super) mean: f32,
    factor: f32,
    limit: f32,
}

impl Standardizer {
    /// Returns `None` unless the feature is numeric.
    pub(super) fn of(feature: &str, schema: &Schema) -> Option<Self> {
        let hashed = schema.hashed.as_ref()?;
        let &[mean, deviation] = hashed.numeric.get(feature)?;
        let limit = if hashed.factors.is_some() && [mean, deviation] != [0.0, 1.0] {
            FM_LIMIT
        } else {
            f32::INFINITY
        };
        Some(Self { mean, factor: FeatureScale::factor(deviation), limit })
    }

    #[inline]
    pub(super) fn apply(self, number: f32) -> f32 {
        FeatureScale::standardize(number, self.mean, self.factor).clamp(-self.limit, self.limit)
    }
}

/// The encoder of one feature column.
#[derive(Debug)]
pub(super) struct FeatureEncoder {
    /// The hash of the column's name.
    seed: u64,
    /// See [`ReadRules::term_seed`].
    pub(super) term_seed: u64,
    scale: Option<Standardizer>,
    /// The feature for a missing number, which is either an id of its own or the mean.
    missing: (u64, f32),
    rules: ReadRules,
}

impl FeatureEncoder {
    pub(super) fn is_numeric(&self) -> bool {
        self.scale.is_some()
    }

    /// Returns a cell's *word*: the id of a category, or the bits of a number, which is NaN if it is missing.
    #[inline(always)]
    pub(super) fn encode(
        &self,
        row: &Record,
        column: usize,
        numbers: &mut NumberParser,
    ) -> Result<u64, CellError> {
        if !self.is_numeric() {
            return Ok(self.hash_cell(self.seed, row, column));
        }
        match numbers.read(row, column, 0) {
            Ok(number) => Ok(number.to_bits().into()),
            Err(CellError::Missing) => Ok(f32::NAN.to_bits().into()),
            Err(error) => Err(error),
        }
    }

    /// The term of a category in the hash of its row. `id` is its word, if that is already known.
    #[inline(always)]
    pub(super) fn category_term(&self, row: &Record, column: usize, id: Option<u64>) -> u64 {
        match id {
            Some(id) if self.term_seed == self.seed => id,
            _ => self.hash_cell(self.term_seed, row, column),
        }
    }

    #[inline(always)]
    fn hash_cell(&self, seed: u64, row: &Record, column: usize) -> u64 {
        let id_and_term = |cell: &[u8]| {
            let id = self.hash(self.seed, cell);
            [id, if self.term_seed == self.seed { id } else { self.hash(self.term_seed, cell) }]
        };
        match row.stored_hashes(column, id_and_term) {
            Some(hashes) => hashes[usize::from(seed != self.seed)],
            None => self.hash(seed, &row[column]),
        }
    }

    /// Adds the feature for a word to the unfinished row of a batch.
    #[inline]
    pub(super) fn push(&self, word: u64, batch: &mut SparseBatch) {
        let (id, value) = match (self.scale, f32::from_bits(word as u32)) {
            (None, _) => (word, 1.0),
            (Some(scale), number) if !number.is_nan() => (self.seed >> 1, scale.apply(number)),
            _ => self.missing,
        };
        batch.push_feature(id, value);
    }

    #[inline(always)]
    fn hash(&self, seed: u64, cell: &[u8]) -> u64 {
        let decoded;
        let value = match cell.is_ascii() {
            true => cell.trim_ascii(),
            false => {
                decoded = decode(cell);
                decoded.as_bytes()
            }
        };
        if !self.rules.is_legacy {
            return category_id(seed, self.rules.unpadded(canonical(value).as_deref().unwrap_or(value)));
        }
        let integer = value.strip_suffix(b".0").or(value.strip_suffix(b",0"));
        category_id(
            seed,
            integer.filter(|rest| rest.iter().all(|&c| c.is_ascii_digit() || c == b'-')).unwrap_or(value),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_padded_month_is_its_number_from_format_21_on() {
        let are_equal = |has_old_zeros, cells: [&str; 2]| {
            let rules = ReadRules { has_old_zeros, ..ReadRules::default() };
            let encoder = FeatureEncoder { seed: 1, term_seed: 1, scale: None, missing: (0, 0.0), rules };
            encoder.hash(1, cells[0].as_bytes()) == encoder.hash(1, cells[1].as_bytes())
        };
        assert!(are_equal(false, ["01", "1"]));
        assert!(!are_equal(true, ["01", "1"]) && !are_equal(false, ["007", "7"]));
    }
}
