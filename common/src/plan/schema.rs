//! Describes the classes and features of a run's data, and how features are scaled.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_n;

use serde::{Deserialize, Serialize};

use super::{CUSTOM_MODEL, HashedSchema, Plan, PlanError, RatingSchema};
use crate::embedding::Conversion;
use crate::layout::Variable;

/// The classes, feature columns and preprocessing of a run's data. Each file is matched to the schema by
/// column and class names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Schema {
    /// The classes in the order of the model's outputs.
    pub classes: Vec<String>,
    /// The feature columns, in the order of the model's inputs. This is empty for data without columns.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub features: Vec<String>,
    /// The feature columns that hold true and false, which become 1 and 0.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub booleans: BTreeSet<String>,
    /// The categories of each one-hot encoded feature column. Such a column becomes one input per category, in
    /// this order. Any other value becomes all zeros.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub categories: BTreeMap<String, Vec<String>>,
    /// The columns that are ignored. A file does not need to contain them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<String>,
    /// The decimal separator for files in which it cannot be detected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decimal: Option<DecimalSeparator>,
    /// The fill values for missing features, one per input. An empty list stands for means that have yet to
    /// be computed from the training data. With `None`, missing features are not allowed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<Vec<f32>>,
    /// The standardization applied to features before they enter the model, or `None` for no scaling.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scale: Option<FeatureScale>,
    /// Whether `scale` is provisional, because it reflects only the data of the process that created the
    /// plan. If so, it is recomputed from all data owners before the run begins.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub to_be_pooled: bool,
    /// Present if the data are ratings, which have no classes or features.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ratings: Option<RatingSchema>,
    /// All columns of the training file in order, if any were chosen by position or a file may lack a header.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// The path passed to `--test-data`. Ratings have their own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test_path: Option<String>,
    /// Whether the run continues a model or a comparison with [`Plan::has_legacy_tables`], whose results depend on that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub legacy_tables: bool,
    /// Present if the features are hashed, and the rows are streamed from their files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hashed: Option<HashedSchema>,
}

/// The character that separates the integer and fractional parts of a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DecimalSeparator {
    /// A point, as in 1,500.25.
    Point,
    /// A comma, as in 1.500,25.
    Comma,
}

impl DecimalSeparator {
    /// Returns the separator as a character.
    pub fn character(self) -> char {
        match self {
            Self::Point => '.',
            Self::Comma => ',',
        }
    }

    /// Returns the opposite separator, which serves as the thousands separator.
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::Point => Self::Comma,
            Self::Comma => Self::Point,
        }
    }
}

/// The per-feature statistics for standardization, which maps x to (x - mean) / deviation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeatureScale {
    /// The mean of each feature.
    pub means: Vec<f32>,
    /// The standard deviation of each feature. A deviation of 0 marks a constant feature, which is always
    /// scaled to 0.
    pub deviations: Vec<f32>,
}

impl Plan {
    /// Whether tables are read as before format 18. Each spelling of a value is then a feature of its own, rows are held
    /// out by their position, and a stored index and the directories above the data are columns.
    pub fn has_legacy_tables(&self) -> bool {
        self.format < 18 || self.data.schema.legacy_tables
    }

    /// Whether the held-out rows depend on the letter case of the columns' names, as they did before format 20.
    pub fn depends_on_header(&self) -> bool {
        self.format < 20 || self.has_legacy_tables()
    }

    /// Whether the data is a table or a LIBSVM file, rather than images or the data of a script.
    pub fn trains_on_rows(&self) -> bool {
        self.ratings().is_some() || self.hashed().is_some() || !self.data.schema.features.is_empty()
    }

    /// The path of the run's `--test-data`.
    pub fn test_path(&self) -> Option<&str> {
        self.ratings().map_or(&self.data.schema.test_path, |ratings| &ratings.test_path).as_deref()
    }

    /// Returns the schema for saving the final model. For a custom model, the scale is omitted and the
    /// parameters are saved as trained, because the engine does not know how that model uses its features.
    pub fn result_schema(&self) -> Schema {
        let schema = self.data.schema.clone();
        if self.model.name == CUSTOM_MODEL { Schema { scale: None, ..schema } } else { schema }
    }
}

impl Schema {
    /// The number of features that the scale applies to, or 0 if there is none.
    pub fn scaled_features(&self) -> usize {
        self.scale.as_ref().map_or(0, |scale| scale.means.len())
    }

    /// Returns a warning if a feature's differences are too small for float32 to resolve, as with nearby
    /// dates. This also affects the saved model, because its first layer has to subtract the feature means.
    pub fn precision_warning(&self) -> Option<String> {
        /// The minimum number of representable floats that one standard deviation should span.
        const FLOATS_MIN: f32 = 100.0;
        let scale = self.scale.as_ref()?;
        let is_imprecise = |input: &usize| {
            let (spacing, deviation) = (scale.means[*input].abs() * f32::EPSILON, scale.deviations[*input]);
            // A feature may look constant only because distinct integers were rounded to the same float.
            if deviation > 0.0 { deviation < FLOATS_MIN * spacing } else { spacing >= 2.0 }
        };
        let (columns, mut inputs) = (self.input_columns(), (0..scale.means.len()).filter(is_imprecise));
        let first = inputs.next()?;
        let name =
            columns.get(first).map_or_else(|| format!("number {}", first + 1), |name| format!("{name:?}"));
        let others = match inputs.count() {
            0 => String::new(),
            count => format!(", and the same holds for {count} more"),
        };
        Some(format!(
            "the feature {name} stays so close to {} that float32 rounds its differences, which can make the model less \
             accurate{others}\nhint: subtract a constant from such a column, or drop it",
            scale.means[first]
        ))
    }

    /// Whether any feature column is boolean or categorical.
    pub fn has_encoded_columns(&self) -> bool {
        !self.booleans.is_empty() || !self.categories.is_empty()
    }

    /// The number of model inputs that a feature column becomes.
    pub fn width(&self, column: &str) -> usize {
        self.categories.get(column).map_or(1, Vec::len)
    }

    /// The column that each input of the model comes from.
    pub fn input_columns(&self) -> Vec<String> {
        self.features.iter().flat_map(|column| repeat_n(column.clone(), self.width(column))).collect()
    }

    /// The indices of the inputs that come from boolean and categorical columns.
    pub fn indicators(&self) -> Vec<usize> {
        let is_encoded = |column| self.booleans.contains(column) || self.categories.contains_key(column);
        let inputs = self.features.iter().flat_map(|column| repeat_n(is_encoded(column), self.width(column)));
        inputs.enumerate().filter_map(|(input, is_indicator)| is_indicator.then_some(input)).collect()
    }

    /// Folds the feature scale into the trained parameters, so that the saved model accepts unscaled
    /// features. `values` is the flat buffer of all variables.
    pub fn finish(&self, variables: &[Variable], values: &mut [f32]) {
        if let (Some(scale), [weight, bias, ..]) = (&self.scale, variables) {
            let (weights, rest) = values.split_at_mut(weight.len() as usize);
            scale.fold(&weight.shape, weights, &mut rest[..bias.len() as usize]);
        }
        self.convert_factors(Conversion::Save, variables, values);
    }

    /// Converts a saved model's parameters for training on scaled features. This is the inverse of
    /// [`finish`](Self::finish).
    pub fn begin(&self, variables: &[Variable], values: &mut [f32]) {
        if let (Some(scale), [weight, bias, ..]) = (&self.scale, variables) {
            let (weights, rest) = values.split_at_mut(weight.len() as usize);
            scale.unfold(&weight.shape, weights, &mut rest[..bias.len() as usize]);
        }
        self.convert_factors(Conversion::Load, variables, values);
    }

    fn convert_factors(&self, conversion: Conversion, variables: &[Variable], values: &mut [f32]) {
        let factors = self.hashed.as_ref().and_then(HashedSchema::dense_factors);
        if let (Some((factors, dim)), [bias, _]) = (factors, variables) {
            factors.convert(conversion, dim, 0, &mut values[bias.len() as usize..]);
        }
    }

    fn check_encodings(&self) -> Result<(), PlanError> {
        for (column, categories) in &self.categories {
            if categories.is_empty() || BTreeSet::from_iter(categories).len() < categories.len() {
                return PlanError::range(
                    "--categories",
                    format!("{column:?} with {categories:?}"),
                    "list each category once",
                );
            }
        }
        // The features are empty until the data has been read.
        let mut features = BTreeSet::from_iter(&self.features);
        match self.booleans.iter().chain(self.categories.keys()).find(|column| !features.remove(column)) {
            Some(column) if !self.features.is_empty() => PlanError::range(
                "a boolean or categorical column",
                format!("{column:?}"),
                "name one of the features, and give it only one type",
            ),
            _ => Ok(()),
        }
    }

    pub(super) fn check(&self) -> Result<(), PlanError> {
        self.check_encodings()?;
        let inputs: usize = self.features.iter().map(|column| self.width(column)).sum();
        let missing = self.missing.as_deref().unwrap_or_default();
        if !missing.is_empty() && missing.len() != inputs {
            let hint = format!("specify one for each of the {inputs} features");
            return PlanError::range("the number of fill values for missing features", missing.len(), hint);
        }
        let Some(FeatureScale { means, deviations }) = &self.scale else { return Ok(()) };
        let reject = |found: String, hint: &str| PlanError::range("the feature scale", found, hint);
        if means.len() != deviations.len() || (!self.features.is_empty() && means.len() != inputs) {
            return reject(
                format!("a list of {} means", means.len()),
                "specify one mean and one standard deviation per feature",
            );
        }
        let is_valid = |&(mean, deviation): &(&f32, &f32)| {
            mean.is_finite() && deviation.is_finite() && *deviation >= 0.0
        };
        match means.iter().zip(deviations).find(|pair| !is_valid(pair)) {
            Some((mean, deviation)) => reject(
                format!("mean {mean} with standard deviation {deviation}"),
                "use finite means and finite, non-negative standard deviations",
            ),
            None => Ok(()),
        }
    }
}

impl FeatureScale {
    /// Whether the scale depends on the data that it was computed from. Only the divisor of pixels does not.
    pub fn is_fitted(&self) -> bool {
        self.means.iter().any(|&mean| mean != 0.0)
            || self.deviations.iter().any(|&deviation| deviation != 255.0)
    }

    /// Leaves these inputs unscaled.
    pub fn exempt(&mut self, inputs: &[usize]) {
        for &input in inputs {
            (self.means[input], self.deviations[input]) = (0.0, 1.0);
        }
    }

    /// Returns the factor that multiplies a feature after its mean is subtracted. A feature counts as constant if its
    /// deviation is so small that the reciprocal could overflow.
    pub fn factor(deviation: f32) -> f32 {
        if deviation >= f32::MIN_POSITIVE { 1.0 / deviation } else { 0.0 }
    }

    /// Standardizes one number. Its distance from the mean saturates, because a column can span the whole range of
    /// f32, as it does after `numpy.nan_to_num` has replaced infinities.
    #[inline]
    pub fn standardize(number: f32, mean: f32, factor: f32) -> f32 {
        (number - mean).clamp(f32::MIN, f32::MAX) * factor
    }

    fn factors(&self) -> impl Iterator<Item = f32> {
        self.deviations.iter().copied().map(Self::factor)
    }

    /// Standardizes a row-major batch of examples in place.
    pub fn apply(&self, features: &mut [f32]) {
        let factors: Vec<f32> = self.factors().collect();
        for example in features.chunks_exact_mut(self.means.len().max(1)) {
            for ((value, mean), factor) in example.iter_mut().zip(&self.means).zip(&factors) {
                *value = Self::standardize(*value, *mean, *factor);
            }
        }
    }

    /// Folds the scale into the weights and biases of a model's first layer, so that the layer produces the
    /// same outputs from unscaled features.
    ///
    /// If the layer is not fully connected, all features must have the same deviation and a mean of 0.
    pub fn fold(&self, shape: &[u64], weights: &mut [f32], biases: &mut [f32]) {
        if shape != [self.means.len() as u64, biases.len() as u64] {
            let factor = self.factors().next().unwrap_or(1.0);
            weights.iter_mut().for_each(|weight| *weight *= factor);
            return;
        }
        // Accumulate in f64, because a column's mean may be much larger than its standard deviation.
        let mut sums: Vec<f64> = biases.iter().map(|&bias| f64::from(bias)).collect();
        let rows = weights.chunks_exact_mut(biases.len());
        for ((row, &mean), factor) in rows.zip(&self.means).zip(self.factors()) {
            for (weight, sum) in row.iter_mut().zip(&mut sums) {
                *weight *= factor;
                *sum -= f64::from(*weight) * f64::from(mean);
            }
        }
        biases.iter_mut().zip(sums).for_each(|(bias, sum)| *bias = sum as f32);
    }

    /// The inverse of [`fold`](Self::fold). The weights of constant features become 0.
    fn unfold(&self, shape: &[u64], weights: &mut [f32], biases: &mut [f32]) {
        if shape != [self.means.len() as u64, biases.len() as u64] {
            let deviation = self.deviations.first().copied().filter(|&d| d > 0.0).unwrap_or(1.0);
            weights.iter_mut().for_each(|weight| *weight *= deviation);
            return;
        }
        let mut sums: Vec<f64> = biases.iter().map(|&bias| f64::from(bias)).collect();
        let rows = weights.chunks_exact_mut(biases.len());
        for ((row, &mean), &deviation) in rows.zip(&self.means).zip(&self.deviations) {
            for (weight, sum) in row.iter_mut().zip(&mut sums) {
                *sum += f64::from(*weight) * f64::from(mean);
                *weight *= deviation;
            }
        }
        biases.iter_mut().zip(sums).for_each(|(bias, sum)| *bias = sum as f32);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Initializer;

    #[test]
    fn folded_layer_gives_the_same_outputs_on_raw_features() {
        let scale = FeatureScale { means: vec![1000.0, -2.0, 5.0], deviations: vec![50.0, 0.1, 0.0] };
        let variables = [
            Variable::new("weight", &[3, 2], Initializer::Zeros),
            Variable::new("bias", &[2], Initializer::Zeros),
        ];
        let outputs = |values: &[f32], example: &[f32]| {
            let output = |class: usize| {
                let products = example.iter().enumerate().map(|(i, x)| x * values[2 * i + class]);
                products.sum::<f32>() + values[6 + class]
            };
            [output(0), output(1)]
        };
        let values = [0.5, -0.25, 1.0, 2.0, 7.0, 8.0, 0.1, 0.2];
        let (mut folded, example) = (values, [1075.0, -2.2, 99.0]);
        let schema = Schema { scale: Some(scale.clone()), ..Schema::default() };
        schema.finish(&variables, &mut folded);
        let mut scaled = example;
        scale.apply(&mut scaled);
        assert!(
            (scaled[0] - 1.5).abs() < 1e-5 && (scaled[1] + 2.0).abs() < 1e-5 && scaled[2] == 0.0,
            "{scaled:?}"
        );
        let (expected, found) = (outputs(&values, &scaled), outputs(&folded, &example));
        assert!(expected.iter().zip(found).all(|(a, b)| (a - b).abs() < 1e-4), "{expected:?} {found:?}");
        schema.begin(&variables, &mut folded);
        let back = outputs(&folded, &scaled);
        assert!(expected.iter().zip(back).all(|(a, b)| (a - b).abs() < 1e-4), "{expected:?} {back:?}");
    }

    #[test]
    fn convolution_folds_a_single_scale_factor() {
        let scale = FeatureScale { means: vec![0.0; 4], deviations: vec![255.0; 4] };
        let variables = [
            Variable::new("weight", &[1, 1, 1, 2], Initializer::Zeros),
            Variable::new("bias", &[2], Initializer::Zeros),
        ];
        let mut values = [255.0, 510.0, 1.0, 2.0];
        let schema = Schema { scale: Some(scale), ..Schema::default() };
        schema.finish(&variables, &mut values);
        assert!(values.iter().zip([1.0, 2.0, 1.0, 2.0]).all(|(a, b)| (a - b).abs() < 1e-6), "{values:?}");
        schema.begin(&variables, &mut values);
        assert!(values.iter().zip([255.0, 510.0, 1.0, 2.0]).all(|(a, b)| (a - b).abs() < 1e-3), "{values:?}");
    }
}
