//! Runs an optimizer's kernel over a slice, or part of one, in cache-sized blocks.
//!
//! An `UpdatePass` is a pending update that can be split across threads. Its `UpdateGradient` is either
//! already in memory or computed one block at a time. Kernels are elementwise, so the result is bitwise
//! identical however the work is split.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use multiversion::multiversion;

use super::{Optimizer, SliceUpdate, assert_lengths};

/// The number of parameters per block when the state is updated out of place, or the parameters in place.
///
/// A block fits in the fastest caches. It spans a whole page because shorter copies are slower: blocks of 512
/// took twice as long for 64 Mi parameters.
const BLOCK: usize = 1024;
/// The number of updated parameters that are passed to a visitor at a time.
const VISITOR_BLOCK: usize = 4 * BLOCK;
/// The number of parameters that one bit of an `UnchangedMask` covers.
pub(super) const CHANGE_TRACKING_BLOCK: usize = crate::placement::BLOCK as usize;
/// The maximum number of state vectors of any optimizer.
const STATE_VECTORS_MAX: usize = 2;

/// A callback that computes one range of a gradient. Its arguments are the range, the current parameters in
/// that range, and an output buffer of the same length.
pub type GradientFn<'a> = dyn Fn(Range<usize>, &[f32], &mut [f32]) + Sync + 'a;

/// The source of an update's gradient.
#[derive(Clone, Copy)]
pub enum UpdateGradient<'a> {
    /// The whole gradient is already in memory.
    Materialized(&'a [f32]),
    /// The gradient is computed on demand, one block at a time, so that each block is still in the L1 cache
    /// when the optimizer reads it. The elements must not depend on how the slice is divided into blocks.
    Lazy {
        /// The callback that computes a range of the gradient.
        compute: &'a GradientFn<'a>,
        /// The preferred block size. An out-of-place state update always uses large blocks.
        block_size: GradientBlockSize,
    },
}

/// The number of elements of a lazy gradient to compute at a time. Small blocks suit a gradient that combines
/// several others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GradientBlockSize {
    /// 256 elements. Averaging four gradients of 16 Mi elements and taking an SGD step took 25% longer with
    /// blocks of 1024.
    Small,
    /// 1024 elements. Decoding int8 and applying it to 199,210 parameters took 38 us, compared with 46 us for
    /// blocks of 256.
    Large,
}

impl fmt::Debug for UpdateGradient<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Materialized(values) => f.debug_tuple("Materialized").field(&values.len()).finish(),
            Self::Lazy { block_size, .. } => f.debug_tuple("Lazy").field(block_size).finish(),
        }
    }
}

/// A callback that reads updated parameters. Its arguments are their offset in the slice, the parameters, and
/// the mask of unchanged blocks.
type BlockVisitor<'a> = dyn FnMut(usize, &[f32], UnchangedMask) + Send + 'a;

/// A mask of the blocks that an update left unchanged. It has one bit per [`BLOCK`](crate::placement::BLOCK)
/// parameters, starting at the lowest bit, and covers up to 4,096 parameters.
pub type UnchangedMask = u64;

/// A pending optimizer step on a slice, which has been counted but not yet computed.
/// [`split_at`](Self::split_at) divides it into parts that different threads may compute in any order.
pub struct UpdatePass<'a> {
    optimizer: Optimizer,
    pub(super) learning_rate: f32,
    /// The number of optimizer updates applied to the slice, including this one.
    update_number: u64,
    /// The offset of this part in the slice.
    start: usize,
    /// The current parameters, or `None` if `next` holds them and is updated in place.
    current: Option<&'a [f32]>,
    /// The buffer that receives the updated parameters.
    next: &'a mut [f32],
    gradient: UpdateGradient<'a>,
    /// The output state vectors. Entries that the optimizer does not use are empty.
    next_state: [&'a mut [f32]; STATE_VECTORS_MAX],
    /// The state before the update, or `None` if `next_state` holds it and is updated in place.
    previous_state: Option<[&'a [f32]; STATE_VECTORS_MAX]>,
    /// A callback that reads the new parameters as soon as they are computed. Parts returned by `split_at`
    /// have none.
    visitor: Option<&'a mut BlockVisitor<'a>>,
}

impl fmt::Debug for UpdatePass<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "UpdatePass({} elements from offset {}, {:?})",
            self.parameter_count(),
            self.start,
            self.optimizer
        )
    }
}

impl<'a> UpdatePass<'a> {
    pub(super) fn new(
        optimizer: &Optimizer,
        previous_state: Option<&'a [Arc<Vec<f32>>]>,
        update: SliceUpdate<'a>,
    ) -> Self {
        let SliceUpdate { current, next, gradient, state, learning_rate } = update;
        let (len, vectors) = (next.len(), optimizer.state_vectors());
        assert_eq!(state.vectors.len(), vectors, "wrong number of state vectors for {optimizer}");
        current.iter().for_each(|current| assert_lengths(len, [current.len()]));
        if let UpdateGradient::Materialized(gradient) = gradient {
            assert_lengths(len, [gradient.len()]);
        }
        state.vectors.iter().for_each(|vector| assert_lengths(len, [vector.len()]));
        let previous_state = previous_state.map(|previous_state| {
            assert_eq!(previous_state.len(), vectors, "wrong number of vectors in the previous state");
            previous_state.iter().for_each(|vector| assert_lengths(len, [vector.len()]));
            let mut previous_state = previous_state.iter().map(|vector| vector.as_slice());
            std::array::from_fn(|_| previous_state.next().unwrap_or_default())
        });
        state.updates = state.updates.checked_add(1).expect("no run has 2^64 updates");
        let update_number = state.updates;
        let mut vectors = state.vectors.iter_mut().map(|vector| Arc::make_mut(vector).as_mut_slice());
        let next_state = std::array::from_fn(|_| vectors.next().unwrap_or_default());
        let (optimizer, start, visitor) = (*optimizer, 0, None);
        Self {
            optimizer,
            learning_rate,
            update_number,
            start,
            current,
            next,
            gradient,
            next_state,
            previous_state,
            visitor,
        }
    }

    /// Returns the number of this update, counted from 1.
    pub(super) fn update_number(&self) -> u64 {
        self.update_number
    }

    /// Returns the number of parameters that this pass updates.
    pub fn parameter_count(&self) -> usize {
        self.next.len()
    }

    /// Splits the update into one for the first `at` parameters and one for the rest.
    ///
    /// # Panics
    /// Panics if the update has fewer than `at` parameters.
    pub fn split_at(self, at: usize) -> (Self, Self) {
        let Self { start, current, next, gradient, next_state, previous_state, .. } = self;
        let (current, next) = (current.map(|current| current.split_at(at)), next.split_at_mut(at));
        let gradient = match gradient {
            UpdateGradient::Materialized(gradient) => {
                let (left, right) = gradient.split_at(at);
                (UpdateGradient::Materialized(left), UpdateGradient::Materialized(right))
            }
            lazy @ UpdateGradient::Lazy { .. } => (lazy, lazy),
        };
        // Vectors that the optimizer does not have are empty.
        let next_state = next_state.map(|vector| vector.split_at_mut(at.min(vector.len())));
        let previous_state =
            previous_state.map(|vectors| vectors.map(|vector| vector.split_at(at.min(vector.len()))));
        let [(first, first_rest), (second, second_rest)] = next_state;
        let left = Self {
            current: current.map(|(left, _)| left),
            next: next.0,
            gradient: gradient.0,
            next_state: [first, second],
            previous_state: previous_state.map(|vectors| vectors.map(|(left, _)| left)),
            visitor: None,
            ..self
        };
        let right = Self {
            start: start + at,
            current: current.map(|(_, right)| right),
            next: next.1,
            gradient: gradient.1,
            next_state: [first_rest, second_rest],
            previous_state: previous_state.map(|vectors| vectors.map(|(_, right)| right)),
            visitor: None,
            ..self
        };
        (left, right)
    }

    /// Computes the update in chunks, from last to first, and calls `visitor` after each chunk.
    ///
    /// The visitor receives the chunk's offset in the slice, its new parameters while they are still in the
    /// L1 cache, and the mask of unchanged blocks. Offsets are multiples of
    /// [`BLOCK`](crate::placement::BLOCK).
    pub fn apply_and_visit(self, mut visitor: impl FnMut(usize, &[f32], UnchangedMask) + Send) {
        UpdatePass { visitor: Some(&mut visitor), ..self }.apply();
    }

    /// Computes the update.
    pub fn apply(self) {
        match self.optimizer {
            Optimizer::Sgd(sgd) => sgd.apply(self),
            Optimizer::Momentum(momentum) => momentum.apply_heavy_ball(self),
            Optimizer::Nesterov(nesterov) => nesterov.apply_nesterov(self),
            Optimizer::Adagrad(adagrad) => adagrad.apply(self),
            Optimizer::Rmsprop(rmsprop) => rmsprop.apply(self),
            Optimizer::Adam(adam) => adam.apply(self),
            Optimizer::Adamw(adamw) => adamw.apply(self),
            Optimizer::FedAdagrad(fedadagrad) => fedadagrad.apply(self),
            Optimizer::FedAdam(fedadam) => fedadam.apply(self),
            Optimizer::FedYogi(fedyogi) => fedyogi.apply_yogi(self),
            Optimizer::Delayed(delayed) => delayed.apply(self),
            Optimizer::Ftrl(ftrl) => ftrl.apply(self),
        }
    }

    /// Whether the parameters are updated in place, or a visitor needs to know which blocks are unchanged.
    pub(super) fn is_tracking_changes(&self) -> bool {
        self.current.is_none() || self.visitor.is_some()
    }

    /// Calls `kernel` with the current parameters, the output buffer, the gradient and the state vectors.
    ///
    /// Main memory is read and written only once. For an out-of-place state update, each block of state is
    /// copied just before the kernel modifies the copy, so the copy is still in the L1 cache. The same holds
    /// for a block of a lazy gradient, and for the temporary copy of parameters that are updated in place.
    /// Kernels are elementwise, so blocking does not affect the result.
    pub(super) fn run<const N: usize>(self, kernel: impl Fn(&[f32], &mut [f32], &[f32], [&mut [f32]; N])) {
        let Self { start, current, next, gradient, mut next_state, previous_state, visitor, .. } = self;
        let next_state: &mut [&mut [f32]; N] = (&mut next_state[..N])
            .try_into()
            .expect("no optimizer has more than STATE_VECTORS_MAX state vectors");
        if let (UpdateGradient::Materialized(gradient), Some(current), None, None) =
            (gradient, current, previous_state, &visitor)
        {
            return kernel(current, next, gradient, next_state.each_mut().map(|vector| &mut **vector));
        }
        let (mut gradient_buffer, mut copied) = ([0.0; BLOCK], [0.0; BLOCK]);
        let (block_len, has_visitor) = (gradient.block_len(previous_state.is_some()), visitor.is_some());
        update_blocks(next, start, visitor, block_len, |next, block| {
            for (next_state, previous_state) in next_state.iter_mut().zip(previous_state.iter().flatten()) {
                next_state[block.clone()].copy_from_slice(&previous_state[block.clone()]);
            }
            let next = &mut next[block.clone()];
            let current = match current {
                Some(current) => &current[block.clone()],
                None => {
                    let copied = &mut copied[..next.len()];
                    copied.copy_from_slice(next);
                    &*copied
                }
            };
            let gradient = gradient.block(start, block.clone(), current, &mut gradient_buffer);
            kernel(current, next, gradient, next_state.each_mut().map(|vector| &mut vector[block.clone()]));
            if has_visitor { unchanged_mask(current, next) } else { 0 }
        });
    }

    /// Runs one of the two kernels of a stateless optimizer.
    ///
    /// `in_place` receives the parameters to modify and the gradient. `out_of_place` receives the current
    /// parameters, the output buffer and the gradient. Both return the mask of unchanged blocks.
    pub(super) fn run_without_state(
        self,
        in_place: impl Fn(&mut [f32], &[f32]) -> UnchangedMask,
        out_of_place: impl Fn(&[f32], &mut [f32], &[f32]) -> UnchangedMask,
    ) {
        let Self { start, current, next, gradient, visitor, .. } = self;
        let mut gradient_buffer = [0.0; BLOCK];
        update_blocks(next, start, visitor, gradient.block_len(false), |next, block| {
            let next = &mut next[block.clone()];
            match current {
                None => in_place(next, gradient.block(start, block, next, &mut gradient_buffer)),
                Some(current) => {
                    let current = &current[block.clone()];
                    out_of_place(current, next, gradient.block(start, block, current, &mut gradient_buffer))
                }
            }
        });
    }
}

/// Calls `update_block` on `block_len` parameters at a time, and passes the results to the visitor.
/// `update_block` returns the mask of unchanged blocks.
///
/// The slice is processed from back to front. The end of a push arrived most recently, and the start of the
/// parameters is sent first, so this order makes both more likely to be cached.
fn update_blocks(
    next: &mut [f32],
    start: usize,
    mut visitor: Option<&mut BlockVisitor<'_>>,
    block_len: usize,
    mut update_block: impl FnMut(&mut [f32], Range<usize>) -> UnchangedMask,
) {
    let len = next.len();
    for from in (0..len).step_by(VISITOR_BLOCK).rev() {
        let part = from..len.min(from + VISITOR_BLOCK);
        let blocks = part.clone().step_by(block_len).map(|from| from..part.end.min(from + block_len));
        let mask = blocks.fold(0, |mask, block| {
            let bit_offset = (block.start - part.start) / CHANGE_TRACKING_BLOCK;
            mask | update_block(next, block) << bit_offset
        });
        if let Some(visitor) = &mut visitor {
            visitor(start + part.start, &next[part], mask);
        }
    }
}

impl<'a> UpdateGradient<'a> {
    /// Returns the number of parameters to update at a time.
    fn block_len(self, is_state_out_of_place: bool) -> usize {
        match self {
            Self::Lazy { block_size: GradientBlockSize::Small, .. } if !is_state_out_of_place => BLOCK / 4,
            _ => BLOCK,
        }
    }

    /// Returns one block of the gradient. A lazy gradient is computed into `buffer`, from the parameters in
    /// `current`. `block` is relative to `start`, the offset of this part in the slice.
    fn block<'m>(self, start: usize, block: Range<usize>, current: &[f32], buffer: &'m mut [f32]) -> &'m [f32]
    where
        'a: 'm,
    {
        match self {
            Self::Materialized(gradient) => &gradient[block],
            Self::Lazy { compute, .. } => {
                let buffer = &mut buffer[..block.len()];
                compute(start + block.start..start + block.end, current, buffer);
                buffer
            }
        }
    }
}

/// Returns the mask of the blocks that are bitwise identical in `before` and `after`.
#[multiversion(targets("x86_64+avx2"))]
fn unchanged_mask(before: &[f32], after: &[f32]) -> UnchangedMask {
    let blocks = before.chunks(CHANGE_TRACKING_BLOCK).zip(after.chunks(CHANGE_TRACKING_BLOCK)).enumerate();
    blocks.fold(0, |all, (i, (before, after))| {
        let differ = |(before, after): (&f32, &f32)| before.to_bits() ^ after.to_bits();
        // The first element is usually enough to show that a block has changed.
        let is_same = differ((&before[0], &after[0])) == 0
            && before.iter().zip(after).map(differ).fold(0, |all, bits| all | bits) == 0;
        all | UnchangedMask::from(is_same) << i
    })
}

#[cfg(test)]
mod tests;
