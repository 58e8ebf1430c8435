//! Reads the `index:value` pairs of LIBSVM files, and scales their values. An index is the id of its feature.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;
use windlass_common::plan::Schema;
use windlass_models::SparseBatch;

use super::encoder::Standardizer;
use crate::record::Record;
use crate::scaling::RunningMoments;

/// A feature that is in this fraction of the rows is centered too, which adds few values.
const DENSE_FRACTION: f64 = 0.9;
/// Values whose root mean square is between these need no scaling.
const SIZES: [f64; 2] = [0.1, 2.0];
/// The plan lists the scales of at most so many features, which are those with the largest values.
const SCALED_MAX: usize = 100_000;

/// Calls `add` with each feature of a line. The error is a malformed word.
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

/// The scales in a plan.
#[derive(Debug, Default)]
pub(super) struct PairEncoder {
    /// The scale of each index that has one, and its position in `centered` if it has a mean.
    scales: FxHashMap<u64, (Standardizer, Option<usize>)>,
    /// Each such index, with its standardized zero.
    pub(super) centered: Vec<(u64, f32)>,
}

impl PairEncoder {
    pub(super) fn new(schema: &Schema) -> Self {
        let (mut this, names) = (Self::default(), schema.hashed.iter().filter(|hashed| hashed.libsvm));
        for name in names.flat_map(|hashed| hashed.numeric.keys()) {
            let Some((index, scale)) = name.parse().ok().zip(Standardizer::of(name, schema)) else {
                continue;
            };
            let position = (scale.mean != 0.0).then_some(this.centered.len());
            this.centered.extend(position.map(|_| (index, scale.apply(0.0))));
            this.scales.insert(index, (scale, position));
        }
        this
    }

    /// Adds a pair to the unfinished row of a batch, or else to a copy of `centered`.
    pub(super) fn encode(
        &self,
        index: u64,
        value: f32,
        batch: &mut SparseBatch,
        centered: &mut [(u64, f32)],
    ) {
        match self.scales.get(&index) {
            Some(&(scale, Some(position))) => centered[position].1 = scale.apply(value),
            found => batch.push_feature(index, found.map_or(value, |(scale, _)| scale.apply(value))),
        }
    }
}

/// The moments of each index's values.
#[derive(Debug, Default)]
pub(super) struct PairStatistics {
    values: FxHashMap<u64, RunningMoments>,
    /// The number of all pairs, and the sum of their squared values.
    pub(super) count: u64,
    pub(super) squares: f64,
}

impl PairStatistics {
    pub(super) fn add(&mut self, index: u64, value: f32) {
        (self.count, self.squares) = (self.count + 1, self.squares + f64::from(value).powi(2));
        // Millions of indicators then take no memory.
        if value != 0.0 && (value != 1.0 || self.values.contains_key(&index)) {
            self.values.entry(index).or_default().add(value.into());
        }
    }

    /// Returns the mean and the divisor of the features that need them, and the mean squared norm of a scaled row. Data
    /// that is already scaled, such as TF-IDF weights, stays as it is.
    pub(super) fn scales(&self, rows: u64) -> (BTreeMap<String, [f32; 2]>, f64) {
        let mut features = Vec::from_iter(self.values.iter().map(|(&index, values)| {
            let ([mean, deviation], fraction) =
                (values.finish(), (values.count as f64 / rows as f64).min(1.0));
            (index, fraction, mean, deviation, (mean * mean + deviation * deviation).sqrt())
        }));
        let is_raw =
            features.iter().any(|&(_, fraction, .., size)| size > SIZES[1] || size < 0.01 && fraction > 0.1);
        features.retain(|&(_, fraction, .., size)| {
            is_raw && (fraction >= DENSE_FRACTION || !(SIZES[0]..=SIZES[1]).contains(&size))
        });
        features.sort_unstable_by(|a, b| b.4.total_cmp(&a.4).then(a.0.cmp(&b.0)));
        let (mut scales, mut unscaled, mut scaled) = (BTreeMap::new(), self.squares / rows as f64, 0.0);
        for &(index, fraction, mean, deviation, size) in features.iter().take(SCALED_MAX) {
            let variance = fraction * (deviation * deviation + (1.0 - fraction) * mean * mean);
            let scale =
                if fraction >= DENSE_FRACTION { [fraction * mean, variance.sqrt()] } else { [0.0, size] };
            scales.insert(index.to_string(), scale.map(|number| number as f32));
            (unscaled, scaled) = (unscaled - fraction * size * size, scaled + fraction);
        }
        (scales, unscaled.max(0.0) + scaled)
    }
}
