//! Combines the pushes of one step, a block of a slice at a time.

use std::ops::Range;

use windlass_common::kernels::compensate::compensate;
use windlass_common::kernels::reduce::{self, Contribution, ScaledContribution};
use windlass_common::kernels::robust::trimmed_mean;

use super::{GradientSource, Snapshot};

/// Pushes that make one step, in order. Each holds the shard's slices end to end.
#[derive(Clone, Copy, Debug)]
pub enum StepGradient<'a> {
    /// Their mean, weighted by counts.
    Mean(&'a [Contribution<'a>]),
    /// Their unweighted mean, without this many of the largest and smallest elements of each coordinate.
    TrimmedMean(&'a [Contribution<'a>], usize),
    /// Their sum, each times its scale, divided by this number.
    ScaledSum(&'a [ScaledContribution<'a>], f32),
    /// One push, corrected for what has changed since the values that it was computed on.
    Compensated(CompensatedPush<'a>),
    /// One push that is decoded when it is needed.
    Encoded(&'a dyn GradientSource),
}

/// A push with delay compensation: it is corrected for what has changed since the values that it was computed
/// on.
#[derive(Clone, Copy, Debug)]
pub struct CompensatedPush<'a> {
    /// The shard's slices of the gradient, end to end.
    pub gradient: &'a [f32],
    /// The values that it was computed on.
    pub base_snapshot: &'a Snapshot,
    /// The strength of the correction.
    pub lambda: f32,
}

impl CompensatedPush<'_> {
    /// Writes the corrected gradient for a range of the shard. The values there are `current` now, and were
    /// `pulled`.
    pub(super) fn write(self, range: Range<usize>, current: &[f32], pulled: &[f32], block: &mut [f32]) {
        compensate(&self.gradient[range], current, pulled, self.lambda, block);
    }
}

impl StepGradient<'_> {
    /// Writes what the pushes combine to for a range of the shard. The values there are `current` now, and
    /// were `pulled` if that matters.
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
