//! Defines the feature statistics of a site's data, which let all sites standardize their features
//! identically.

// The types that rkyv derives cannot be documented, and do not implement Debug.
#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

use super::SetupCall;
use crate::plan::{FeatureScale, Schema};

/// The mean and the variance of each feature over a set of training examples.
///
/// Sums of squares would be easier to combine, but would lose precision for features such as dates, which
/// differ only in their last digits.
#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct Moments {
    /// The number of examples, or 0 if they cannot be read.
    pub examples: u64,
    /// The number of examples behind each feature's moments. It is 0 if they are withheld.
    pub counts: Vec<u64>,
    /// The mean of each input feature.
    pub means: Vec<f64>,
    /// The population variances.
    pub variances: Vec<f64>,
}

impl Moments {
    /// Combines the moments of several sets of examples (Chan, Golub and LeVeque 1979).
    pub fn pooled(parts: impl IntoIterator<Item = Self>) -> Self {
        parts.into_iter().filter(|part| part.examples > 0).reduce(Self::merge).unwrap_or_default()
    }

    fn merge(mut self, other: Self) -> Self {
        self.examples = self.examples.saturating_add(other.examples);
        for input in (0..self.counts.len()).filter(|&input| other.covers(input)) {
            self.counts[input] = self.counts[input].saturating_add(other.counts[input]);
            let fraction = other.counts[input] as f64 / self.counts[input] as f64;
            let distance = other.means[input] - self.means[input];
            self.means[input] += fraction * distance;
            self.variances[input] = (1.0 - fraction)
                * (self.variances[input] + fraction * distance * distance)
                + fraction * other.variances[input];
        }
        self
    }

    /// Whether there are moments of this feature.
    pub fn covers(&self, input: usize) -> bool {
        self.counts.get(input).is_some_and(|&count| count > 0)
    }

    /// The first of the two calls that pool moments under masks.
    pub fn call_for_means(&self) -> SetupCall {
        self.call(|input| self.means[input])
    }

    /// The second call, given the result of the first.
    pub fn call_for_variances(&self, pooled_means: &SetupCall) -> SetupCall {
        let center = |input| feature_mean(pooled_means, input).unwrap_or_default();
        self.call(|input| self.variances[input] + (self.means[input] - center(input)).powi(2))
    }

    /// The moments in the results of those calls. Their examples are unknown, so each count is 0 or 1.
    pub fn from_results(features: usize, means: &SetupCall, variances: &SetupCall) -> Self {
        let (counts, (means, variances)) = (0..features)
            .map(|input| feature_mean(means, input).zip(feature_mean(variances, input)))
            .map(|moments| (u64::from(moments.is_some()), moments.unwrap_or_default()))
            .unzip();
        Self { examples: 1, counts, means, variances }
    }

    /// A call has only one weight, so each feature adds the fraction of the examples that have a value for it.
    fn call(&self, value: impl Fn(usize) -> f64) -> SetupCall {
        let (inputs, weight) = (0..self.counts.len(), self.examples as f64);
        let pair = |input: usize| [1.0, value(input)].map(|x| x * (self.counts[input] as f64 / weight));
        let (shape, elements) = (vec![inputs.len() as u64, 2], inputs.flat_map(pair).collect());
        let call = SetupCall::Mean { shape, weight, elements };
        if self.counts.iter().any(|&count| count > 0) { call } else { call.withheld() }
    }

    /// Erases the moments of these features.
    pub fn withhold(&mut self, inputs: impl IntoIterator<Item = usize>) {
        for input in inputs {
            if self.covers(input) {
                (self.counts[input], self.means[input], self.variances[input]) = (0, 0.0, 0.0);
            }
        }
    }

    /// Sets a schema's scale so that it standardizes these examples. A feature without examples retains
    /// its scale.
    pub fn standardize(&self, schema: &mut Schema) {
        schema.to_be_pooled = false;
        let indicators = schema.indicators();
        if let Some(scale) = schema.scale.as_mut().filter(|_| self.examples > 0) {
            let pooled = self.scale();
            for input in (0..scale.means.len()).filter(|&input| self.covers(input)) {
                (scale.means[input], scale.deviations[input]) =
                    (pooled.means[input], pooled.deviations[input]);
            }
            scale.exempt(&indicators);
        }
    }

    /// The scale that gives each feature a mean of 0 and, unless it is constant, a standard deviation of 1.
    pub fn scale(&self) -> FeatureScale {
        FeatureScale {
            means: self.means.iter().map(|&mean| mean as f32).collect(),
            deviations: self.variances.iter().map(|variance| libm::sqrt(variance.max(0.0)) as f32).collect(),
        }
    }
}

/// The mean of one feature in the result of [`Moments::call`], unless no site has it.
fn feature_mean(result: &SetupCall, input: usize) -> Option<f64> {
    let SetupCall::Mean { elements, .. } = result else { return None };
    let &[fraction, product] = elements.as_chunks().0.get(input)?;
    (fraction > 0.0).then(|| product / fraction)
}
