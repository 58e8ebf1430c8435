//! Combines the pushes of one step, a block of a slice at a time.

use std::ops::Range;

use windlass_common::kernels::compensate::compensate;
use windlass_common::kernels::reduce::{self, Contribution, Scaled};
use windlass_common::kernels::robust::trimmed_mean;

use super::{GradientSource, Snapshot};

/// Pushes that make one step, in order. Each holds the shard's slices end to end.
#[derive(Clone, Copy, Debug)]
pub enum Combined<'a> {
    /// Their mean, weighted by counts.
    Mean(&'a [Contribution<'a>]),
    /// Their unweighted mean, without this many of the largest and smallest elements of each coordinate.
    Trimmed(&'a [Contribution<'a>], usize),
    /// Their sum, each times its scale, divided by this number.
    Sum(&'a [Scaled<'a>], f32),
    /// One push, corrected for what has changed since the values that it was computed on.
    Compensated(Compensated<'a>),
    /// One push that is decoded when it is needed.
    Alone(&'a dyn GradientSource),
}

/// A push with delay compensation: it is corrected for what has changed since the values that it was computed
/// on.
#[derive(Clone, Copy, Debug)]
pub struct Compensated<'a> {
    /// The shard's slices of the gradient, end to end.
    pub gradient: &'a [f32],
    /// The values that it was computed on.
    pub pulled: &'a Snapshot,
    /// The strength of the correction.
    pub lambda: f32,
}

impl Compensated<'_> {
    /// Writes the corrected gradient for a range of the shard. The values there are `current` now, and were
    /// `pulled`.
    pub(super) fn write(self, of_shard: Range<usize>, current: &[f32], pulled: &[f32], block: &mut [f32]) {
        compensate(&self.gradient[of_shard], current, pulled, self.lambda, block);
    }
}

impl Combined<'_> {
    /// Writes what the pushes combine to for a range of the shard. The values there are `current` now, and
    /// were `pulled` if that matters.
    pub(super) fn write(self, of_shard: Range<usize>, current: &[f32], pulled: &[f32], block: &mut [f32]) {
        let written = match self {
            Self::Mean(pushes) => {
                let parts = pushes.iter().map(|g| Contribution { values: &g.values[of_shard.clone()], ..*g });
                reduce::weighted_mean(parts, block)
            }
            Self::Trimmed(pushes, trim) => {
                let parts = Vec::from_iter(pushes.iter().map(|g| &g.values[of_shard.clone()]));
                return trimmed_mean(&parts, trim, block);
            }
            Self::Sum(pushes, divisor) => {
                let parts = pushes.iter().map(|g| Scaled { values: &g.values[of_shard.clone()], ..*g });
                reduce::scaled_mean(parts, divisor, block)
            }
            Self::Compensated(push) => return push.write(of_shard, current, pulled, block),
            Self::Alone(source) => return source.write(of_shard, block),
        };
        written.expect("pushes are checked when they arrive");
    }
}
