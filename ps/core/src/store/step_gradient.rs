//! Combines the pushes of one step into a single gradient, one block at a time.
//!
//! `StepGradient` lists the aggregation methods. `CompensatedPush` applies the delay compensation of DC-ASGD
//! (Zheng et al. 2017). All pushes must have been validated on arrival.

use std::ops::Range;

use windlass_common::kernels::compensate::compensate;
use windlass_common::kernels::reduce::{self, Contribution, ScaledContribution};
use windlass_common::kernels::robust::trimmed_mean;

use super::{GradientSource, Snapshot};

/// The pushes of one step, in order, and how to aggregate them. Each push holds the shard's slices
/// concatenated.
#[derive(Clone, Copy, Debug)]
pub enum StepGradient<'a> {
    /// The mean of the pushes, weighted by their counts.
    Mean(&'a [Contribution<'a>]),
    /// The unweighted mean of the pushes, after dropping the given number of largest and smallest elements
    /// per coordinate.
    TrimmedMean(&'a [Contribution<'a>], usize),
    /// The sum of the pushes, each multiplied by its scale, divided by the given divisor.
    ScaledSum(&'a [ScaledContribution<'a>], f32),
    /// A single push with delay compensation.
    Compensated(CompensatedPush<'a>),
    /// A single push that is decoded on demand.
    Encoded(&'a dyn GradientSource),
}

/// A push with delay compensation, which corrects the gradient for how the parameters have changed since it
/// was computed.
#[derive(Clone, Copy, Debug)]
pub struct CompensatedPush<'a> {
    /// The gradient, with the shard's slices concatenated.
    pub gradient: &'a [f32],
    /// The parameters that the gradient was computed on.
    pub base_snapshot: &'a Snapshot,
    /// The strength of the correction.
    pub lambda: f32,
}

impl CompensatedPush<'_> {
    /// Writes the corrected gradient for a range of the shard into `block`. `current` holds the range's
    /// current parameters, and `pulled` holds those that the gradient was computed on.
    pub(super) fn write(self, range: Range<usize>, current: &[f32], pulled: &[f32], block: &mut [f32]) {
        compensate(&self.gradient[range], current, pulled, self.lambda, block);
    }
}

impl StepGradient<'_> {
    /// Writes the aggregated gradient for a range of the shard into `block`. `current` and `pulled` hold the
    /// range's current and base parameters, which only delay compensation uses.
    pub(super) fn write(self, range: Range<usize>, current: &[f32], pulled: &[f32], block: &mut [f32]) {
        let result = match self {
            Self::Mean(pushes) => {
                let parts = pushes.iter().map(|g| Contribution { values: &g.values[range.clone()], ..*g });
                reduce::weighted_mean(parts, block)
            }
            Self::TrimmedMean(pushes, trim) => {
                let parts = Vec::from_iter(pushes.iter().map(|g| &g.values[range.clone()]));
                return trimmed_mean(&parts, trim, block);
            }
            Self::ScaledSum(pushes, divisor) => {
                let parts =
                    pushes.iter().map(|g| ScaledContribution { values: &g.values[range.clone()], ..*g });
                reduce::scaled_mean(parts, divisor, block)
            }
            Self::Compensated(push) => return push.write(range, current, pulled, block),
            Self::Encoded(source) => return source.write(range, block),
        };
        result.expect("pushes are checked when they arrive");
    }
}
