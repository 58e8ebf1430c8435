//! Runs an optimizer's kernel over one slice or a part of it.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use multiversion::multiversion;

use super::{Optimizer, SliceUpdate, assert_lengths};

/// Values at a time if the state is written apart, or if values change in place: few enough for the nearest
/// caches, and whole pages, since shorter copies were slower (512: twice as long for 64 Mi values).
const BLOCK: usize = 1024;
/// Values at a time if the next ones are read as soon as they are there.
const VISITOR_BLOCK: usize = 4 * BLOCK;
/// Values that count as changed or unchanged together.
pub(super) const CHANGE_TRACKING_BLOCK: usize = crate::placement::BLOCK as usize;
/// Most vectors of any optimizer's state.
const STATE_VECTORS_MAX: usize = 2;

/// Writes a range of a gradient into a block that is as long. It is given the present values of the same
/// range.
pub type GradientFn<'a> = dyn Fn(Range<usize>, &[f32], &mut [f32]) + Sync + 'a;

/// The source of an update's gradient.
#[derive(Clone, Copy)]
pub enum UpdateGradient<'a> {
    /// The gradient is there.
    Materialized(&'a [f32]),
    /// The gradient is made when it is needed. Each range of it is written into a block that is as long, and
    /// still in the nearest cache when the optimizer reads it. Each value must be the same however the slice
    /// is cut into blocks.
    Lazy {
        /// Makes a range of the gradient.
        compute: &'a GradientFn<'a>,
        /// The number of values at a time, if nothing else asks for longer blocks.
        block_size: GradientBlockSize,
    },
}

/// How many values of a gradient are made at a time: fewer if it is made of several others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GradientBlockSize {
    /// 256: the mean of four gradients of 16 Mi values and a step of SGD took a quarter longer in blocks of
    /// 1024.
    Small,
    /// 1024: int8 decoded and applied to 199,210 values took 46 us in blocks of 256 and 38 in these.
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

/// Reads next values. It is given their place in the slice, the values, and which of them have not changed.
type BlockVisitor<'a> = dyn FnMut(usize, &[f32], UnchangedMask) + Send + 'a;

/// A bit for each [`BLOCK`](crate::placement::BLOCK) of up to 4,096 values, the first lowest: 1 if an update
/// has not changed it.
pub type UnchangedMask = u64;

/// An update of a slice that has been counted, and is still to be computed. It can be [`split_at`](Self::split_at) into
/// parts, which different threads may compute in any order.
pub struct UpdatePass<'a> {
    optimizer: Optimizer,
    pub(super) learning_rate: f32,
    update_number: u64,
    /// The place of this part in the slice.
    start: usize,
    /// `None` if the present values are in `next`.
    current: Option<&'a [f32]>,
    next: &'a mut [f32],
    gradient: UpdateGradient<'a>,
    /// As many vectors as the optimizer has. The rest are empty.
    next_state: [&'a mut [f32]; STATE_VECTORS_MAX],
    /// `None` if the state before the update is in `after`.
    previous_state: Option<[&'a [f32]; STATE_VECTORS_MAX]>,
    /// Reads the next values as soon as they are there. Parts have no reader.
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
        assert_eq!(state.vectors.len(), vectors, "vectors of the state of {optimizer}");
        current.iter().for_each(|current| assert_lengths(len, [current.len()]));
        if let UpdateGradient::Materialized(gradient) = gradient {
            assert_lengths(len, [gradient.len()]);
        }
        state.vectors.iter().for_each(|vector| assert_lengths(len, [vector.len()]));
        let previous_state = previous_state.map(|previous_state| {
            assert_eq!(previous_state.len(), vectors, "vectors of the state before the update");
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

    /// The number of this update, from 1.
    pub(super) fn update_number(&self) -> u64 {
        self.update_number
    }

    /// The number of values that it updates.
    pub fn parameter_count(&self) -> usize {
        self.next.len()
    }

    /// Cuts the update into that of its first `at` values and that of the others.
    ///
    /// # Panics
    /// If it has fewer values.
    pub fn split_at(self, at: usize) -> (Self, Self) {
        let Self {
            optimizer,
            learning_rate,
            update_number,
            start,
            current,
            next,
            gradient,
            next_state,
            previous_state,
            visitor: _,
        } = self;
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
            optimizer,
            learning_rate,
            update_number,
            start,
            current: current.map(|(left, _)| left),
            next: next.0,
            gradient: gradient.0,
            next_state: [first, second],
            previous_state: previous_state.map(|vectors| vectors.map(|(left, _)| left)),
            visitor: None,
        };
        let right = Self {
            optimizer,
            learning_rate,
            update_number,
            start: start + at,
            current: current.map(|(_, right)| right),
            next: next.1,
            gradient: gradient.1,
            next_state: [first_rest, second_rest],
            previous_state: previous_state.map(|vectors| vectors.map(|(_, right)| right)),
            visitor: None,
        };
        (left, right)
    }

    /// Computes the update, from the last part to the first. Calls `visitor` with the place of each part in the
    /// slice, its next values, which are still in the nearest cache, and which of them have not changed.
    /// Parts begin at multiples of [`BLOCK`](crate::placement::BLOCK) values from the slice's first one.
    pub fn apply_and_visit(self, mut visitor: impl FnMut(usize, &[f32], UnchangedMask) + Send) {
        let Self {
            optimizer,
            learning_rate,
            update_number,
            start,
            current,
            next,
            gradient,
            next_state,
            previous_state,
            visitor: _,
        } = self;
        let visitor: Option<&mut BlockVisitor<'_>> = Some(&mut visitor);
        UpdatePass {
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
        .apply();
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
            Optimizer::FedYogi(fedyogi) => fedyogi.apply(self),
            Optimizer::Delayed(delayed) => delayed.apply(self),
        }
    }

    /// Whether values change in place, or the kernel is to tell which ones have not changed.
    pub(super) fn is_tracking_changes(&self) -> bool {
        self.current.is_none() || self.visitor.is_some()
    }

    /// Calls the kernel with the present values, the place of the next ones, the gradient, and the state's
    /// vectors.
    ///
    /// Memory is read and written once. If the state is written apart, each block of it is copied just before
    /// the kernel changes the copy, which is then still in the nearest cache. So are a block of a gradient
    /// that is made, and the copy of a block of values that change in place. Kernels are elementwise, so
    /// blocks change no bits.
    pub(super) fn run<const N: usize>(self, kernel: impl Fn(&[f32], &mut [f32], &[f32], [&mut [f32]; N])) {
        let Self { start, current, next, gradient, mut next_state, previous_state, visitor, .. } = self;
        let next_state: &mut [&mut [f32]; N] =
            (&mut next_state[..N]).try_into().expect("no optimizer has more vectors than VECTORS_MAX");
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

    /// Calls one of the kernels of an optimizer without state. `in_place` is given the values to change and
    /// the gradient. `apart` is given the present values, the place of the next ones, and the gradient. Both
    /// return which values have not changed.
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

/// Has `compute` make the next values, `step` at a time, and shows them to the reader. `compute` returns which of
/// them have not changed.
///
/// The last values are made first. Those of a push came last, and the first ones are sent first, so both are
/// more likely to be in a cache.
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
    /// The number of values that are computed together.
    fn block_len(self, is_state_out_of_place: bool) -> usize {
        match self {
            Self::Lazy { block_size: GradientBlockSize::Small, .. } if !is_state_out_of_place => BLOCK / 4,
            _ => BLOCK,
        }
    }

    /// This block of the gradient. If it is not there, it is written to `made`, for which `current` has the
    /// present values. The part begins at `start`.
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

/// Which of these values have not changed, bit for bit.
#[multiversion(targets("x86_64+avx2"))]
fn unchanged_mask(before: &[f32], after: &[f32]) -> UnchangedMask {
    let blocks = before.chunks(CHANGE_TRACKING_BLOCK).zip(after.chunks(CHANGE_TRACKING_BLOCK)).enumerate();
    blocks.fold(0, |all, (i, (before, after))| {
        let differ = |(before, after): (&f32, &f32)| before.to_bits() ^ after.to_bits();
        // Mostly the first value shows that a block has changed.
        let is_same = differ((&before[0], &after[0])) == 0
            && before.iter().zip(after).map(differ).fold(0, |all, bits| all | bits) == 0;
        all | UnchangedMask::from(is_same) << i
    })
}

#[cfg(test)]
mod tests;
