//! Chooses a feature scale based on the training data.

use windlass_common::plan::FeatureScale;
use windlass_common::wire::Moments;

use super::{Dataset, Features};

/// The minimum number of features for which values from 0 to 255 are treated as pixels.
const IMAGE_FEATURES_MIN: usize = 64;

/// How features are scaled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scaling {
    /// Uses [`Scaling::Pixels`] for raw pixels, no scaling for pixels that are already between 0 and 1, and
    /// [`Scaling::Standard`] for all other data.
    Auto,
    /// Standardizes each feature to mean 0 and standard deviation 1.
    Standard,
    /// Divides all features by 255.
    Pixels,
}

impl Dataset {
    /// Computes the feature scale for these training examples, or returns `None` if the features need no
    /// scaling. With `is_uniform`, all features share one divisor and are not centered, as convolutions
    /// require.
    pub fn scale(&self, scaling: Scaling, is_uniform: bool) -> Option<FeatureScale> {
        let (rows, width) = (self.input_rows()?, self.feature_count);
        let uniform_scale =
            |deviation| Some(FeatureScale { means: vec![0.0; width], deviations: vec![deviation; width] });
        if scaling == Scaling::Standard && !is_uniform {
            return Some(self.moments().scale());
        }
        let largest = rows
            .clone()
            .fold(0.0, |largest, row| row.iter().map(|value| value.abs()).fold(largest, f32::max));
        let is_image =
            || width >= IMAGE_FEATURES_MIN && rows.clone().all(|row| row.iter().all(|&value| value >= 0.0));
        let is_integral = || rows.clone().all(|row| row.iter().all(|value| value.fract() == 0.0));
        match scaling {
            Scaling::Pixels => uniform_scale(255.0),
            Scaling::Auto if largest <= 1.0 && is_image() => None,
            // The lower bound excludes small counts, which would become too small to learn from if divided
            // by 255.
            Scaling::Auto if (64.0..=255.0).contains(&largest) && is_image() && is_integral() => {
                uniform_scale(255.0)
            }
            _ if is_uniform => uniform_scale(if largest > 0.0 { largest } else { 1.0 }),
            _ => Some(self.moments().scale()),
        }
    }

    /// The mean and the variance of each feature. Missing cells, which are NaN, do not count.
    pub(super) fn moments(&self) -> Moments {
        let Some(rows) = self.input_rows() else { return Moments::default() };
        let mut sums = vec![RunningMoments::default(); self.feature_count];
        for example in rows {
            let present = sums.iter_mut().zip(&*example).filter(|(_, value)| !value.is_nan());
            present.for_each(|(sums, &value)| sums.add(value.into()));
        }
        let (counts, (means, variances)) =
            sums.iter().map(|sums| (sums.count, sums.mean_and_variance())).unzip();
        Moments { examples: self.len() as u64, counts, means, variances }
    }

    /// Scales the features in place. Byte features are left unchanged.
    pub fn apply(&mut self, scale: &FeatureScale) {
        if let Some(one_hot) = &mut self.one_hot {
            one_hot.scales.push(scale.clone());
        } else if let Features::Floats(values) = &mut self.features {
            scale.apply(values);
        }
    }

    /// Returns the index of a feature that is merely a row number, if there is one. Such a feature consists
    /// of integers that increase slightly from each example to the next.
    pub fn numbering(&self) -> Option<usize> {
        /// The largest allowed gap between consecutive row numbers. Gaps occur where examples were held out
        /// for testing.
        const STEP_MAX: f32 = 20.0;
        const EXAMPLES_MIN: usize = 10;
        let Features::Floats(values) = &self.features else { return None };
        let (width, last) = (self.stored_width(), self.len() - 1);
        let range = |feature: usize| values[last * width + feature] - values[feature];
        let rises = |feature: usize| {
            let column = values[feature..].iter().step_by(width);
            column.clone().zip(column.skip(1)).all(|(value, next)| {
                value.fract() == 0.0 && next.fract() == 0.0 && (1.0..=STEP_MAX).contains(&(next - value))
            })
        };
        let column = (0..width).find(|&feature| {
            self.len() >= EXAMPLES_MIN && range(feature) < 1.5 * last as f32 && rises(feature)
        })?;
        self.one_hot.as_ref().map_or(Some(column), |one_hot| one_hot.offsets().nth(column))
    }
}

/// The sums for a mean and a standard deviation. They are of the differences from the first number, which keeps
/// the precision of large numbers with a small spread.
#[derive(Clone, Debug, Default)]
pub(super) struct RunningMoments {
    pub(super) count: u64,
    first: Option<f64>,
    sum: f64,
    squares: f64,
}

impl RunningMoments {
    #[inline]
    pub(super) fn add(&mut self, number: f64) {
        let distance = number - *self.first.get_or_insert(number);
        self.count += 1;
        self.sum += distance;
        self.squares += distance * distance;
    }

    /// The mean and the standard deviation.
    pub(super) fn finish(&self) -> [f64; 2] {
        let (mean, variance) = self.mean_and_variance();
        [mean, variance.sqrt()]
    }

    fn mean_and_variance(&self) -> (f64, f64) {
        let [shift, square] = [self.sum, self.squares].map(|sum| sum / self.count.max(1) as f64);
        (self.first.unwrap_or(0.0) + shift, (square - shift * shift).max(0.0))
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::plan::Schema;

    use super::*;

    fn dataset(features: Vec<f32>, examples: usize) -> Dataset {
        Dataset::new(Features::Floats(features), vec![0; examples], 1)
    }

    #[test]
    fn columns_are_standardized() {
        let mut data = dataset(vec![2001.0, 7.0, -1.0, 2003.0, 7.0, 3.0], 2);
        let found = data.scale(Scaling::Auto, false).unwrap();
        assert_eq!(found, FeatureScale { means: vec![2002.0, 7.0, 1.0], deviations: vec![1.0, 0.0, 2.0] });
        data.apply(&found);
        assert_eq!(data.features, Features::Floats(vec![-1.0, 0.0, -1.0, 1.0, 0.0, 1.0]));
    }

    #[test]
    fn pooled_moments_are_exact_for_constants_and_dates() {
        for case in 1..100 {
            let (constant, date) = (2023.0 / case as f32, 20_240_310.0);
            // The last feature is 0 in four fifths of the examples, and 5 in the rest.
            let sites = [(1, 0.0), (1, 5.0), (3, 0.0)].map(|(size, own)| {
                let pair = [constant, date - 2.0, own, constant, date + 2.0, own];
                dataset(pair.repeat(size * case), 2 * size * case).moments()
            });
            let sample = FeatureScale { means: vec![0.37 * case as f32; 3], deviations: vec![9.0; 3] };
            let mut schema = Schema { scale: Some(sample), ..Schema::default() };
            Moments::pooled([Moments::default()].into_iter().chain(sites)).standardize(&mut schema);
            let expected = FeatureScale { means: vec![constant, date, 1.0], deviations: vec![0.0, 2.0, 2.0] };
            assert_eq!(schema.scale, Some(expected));
        }
    }

    #[test]
    fn pixels_are_detected() {
        let scale = |step: f32, scaling, is_uniform| {
            dataset((0..128).map(|i| i as f32 * step).collect(), 2).scale(scaling, is_uniform)
        };
        let by =
            |deviation: f32| Some(FeatureScale { means: vec![0.0; 64], deviations: vec![deviation; 64] });
        assert_eq!(scale(2.0, Scaling::Auto, false), by(255.0));
        assert_eq!(scale(1.0 / 128.0, Scaling::Auto, false), None);
        assert_eq!(scale(4.0, Scaling::Auto, true), by(508.0));
        assert_eq!(scale(4.0, Scaling::Pixels, false), by(255.0));
        assert_eq!(scale(4.0, Scaling::Auto, false).unwrap().means[1], 132.0);
        assert_eq!(Dataset::new(Features::Bytes(vec![0; 64]), vec![0], 1).scale(Scaling::Auto, false), None);
    }

    #[test]
    fn row_number_column_is_detected() {
        let numbered =
            |step: fn(usize) -> f32| dataset((0..40).flat_map(|i| [1.5, step(i)]).collect(), 40).numbering();
        assert_eq!(numbered(|i| i as f32), Some(1));
        // Held-out examples leave gaps in the numbering.
        assert_eq!(numbered(|i| (i + i / 6) as f32), Some(1));
        assert_eq!(
            (numbered(|i| (i % 20) as f32), numbered(|i| 3.0 * i as f32), numbered(|_| 1.0)),
            (None, None, None)
        );
    }
}
