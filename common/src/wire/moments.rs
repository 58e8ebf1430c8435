//! Defines the feature statistics of a site's data, which let all sites standardize their features
//! identically.

// The types that rkyv derives cannot be documented, and do not implement Debug.
#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

use crate::plan::{FeatureScale, Schema};

/// The mean and the variance of each feature over a set of training examples.
///
/// Sums of squares would be easier to combine, but would lose precision for features such as dates, which
/// differ only in their last digits.
#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct Moments {
    /// The number of examples, or 0 if they cannot be read.
    pub examples: u64,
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
        let fraction = other.examples as f64 / self.examples as f64;
        let own = self.means.iter_mut().zip(&mut self.variances);
        for ((mean, variance), (other_mean, other_variance)) in
            own.zip(other.means.iter().zip(other.variances))
        {
            let distance = other_mean - *mean;
            *mean += fraction * distance;
            *variance =
                (1.0 - fraction) * (*variance + fraction * distance * distance) + fraction * other_variance;
        }
        self
    }

    /// Sets a schema's scale so that it standardizes these examples. If there are no examples, the scale is
    /// unchanged.
    pub fn standardize(&self, schema: &mut Schema) {
        schema.to_be_pooled = false;
        let indicators = schema.indicators();
        if let Some(scale) = schema.scale.as_mut().filter(|_| self.examples > 0) {
            *scale = self.scale();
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
