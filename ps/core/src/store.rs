//! Holds a shard's slices: their values, version by version, and the optimizer's state.
//!
//! A reader of a version holds a reference and no lock, and what it reads never changes. While a version is
//! read, an update writes the next values into another buffer, one that nobody reads any more. Values that
//! nobody reads change in place, and so does the optimizer's state.
//!
//! If workers will ask for the next values, the same pass also encodes them as they are sent. Then nothing
//! reads the values between two updates. If the updates run on different cores, the second one gets values
//! from the other core several times as fast when that core has not read them again
//! (docs/internals/optimization-notes.md). In f32 values are sent as they are, and the pass only notes which of
//! them have changed.

mod encoding;
mod fork_join;
mod gradient_source;
mod reference;
mod shape;
mod step_gradient;
mod stored_slice;

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use windlass_common::codec::Patch;
use windlass_common::ids::{Examples, ShardId, Step, Version};
use windlass_common::kernels::mix::{mix, mix_in_place};
use windlass_common::kernels::robust::sum_of_squares;
use windlass_common::layout::Layout;
use windlass_common::optimizer::{
    GradientBlockSize, Optimizer, OptimizerState, Sgd, SliceUpdate, UpdateGradient, UpdatePass,
};
use windlass_common::placement::{Placement, Slice};
use windlass_common::plan::{Cadence, UpdateRule};
use windlass_common::recycler::Recycler;
use windlass_common::wire::{Codec, PayloadSlice};

pub use encoding::{SliceEncoding, WireSlice};
pub use fork_join::ForkJoin;
pub use gradient_source::{GradientSource, LazyGradient, PushedGradient};
pub use reference::{PATCHES_MAX, PulledSlice};
pub use shape::ShardShape;
pub use step_gradient::{CompensatedPush, StepGradient};

pub(crate) use stored_slice::take_or_allocate;

use crate::Time;
use encoding::{EncodingBufferPool, EncodingCache, SliceEncoder};
use reference::{Reference, ReferenceSnapshot};
use shape::parts_of;
use stored_slice::{StoredSlice, UpdateBuffers};

/// Spare buffers kept per slice, besides one for each of the optimizer's vectors. The memory of others is
/// given back.
const SPARE_BUFFERS_MAX: usize = 8;

/// If a server's buckets have more parameters than this, their shards set no memory aside for checkpoints, and keep only
/// one spare buffer per slice. Otherwise an Adam run would hold four more copies of a large model at all times.
const SMALL_SERVER_PARAMETERS_MAX: usize = 1 << 22;

/// The values of one slice, which do not change while anything holds them.
pub type SharedSlice = Arc<Vec<f32>>;
/// Encoded values, as they are sent.
pub type EncodedBytes = Arc<Vec<u8>>;

/// The values of a shard at one version. A snapshot is cheap to clone, and never changes.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// How often the shard had applied something.
    pub version: Version,
    /// The step these values are for.
    pub step: Step,
    /// Examples applied to them.
    pub examples: Examples,
    /// Pushes settled before them.
    pub pushes: u64,
    /// When they were made.
    pub updated_at: Time,
    slices: Arc<[SnapshotSlice]>,
    /// What workers are sent if values go as patches.
    reference: Option<ReferenceSnapshot>,
}

#[derive(Clone, Debug)]
struct SnapshotSlice {
    part: PayloadSlice,
    changed_version: Version,
    parameters: SharedSlice,
    /// The values, encoded as workers are sent them.
    encoded: Arc<EncodingCache>,
}

impl Snapshot {
    /// All slices' values, in order.
    pub fn parameters(&self) -> impl DoubleEndedIterator<Item = &SharedSlice> {
        self.slices.iter().map(|s| &s.parameters)
    }

    /// The slices asked for that have changed since the version that the reader has. An empty request asks
    /// for all.
    pub fn changed_since<'a>(
        &'a self,
        cached_version: Option<Version>,
        requested: &'a [u32],
    ) -> impl Iterator<Item = (PayloadSlice, SharedSlice)> + 'a {
        self.slices_since(cached_version, requested).map(|(_, s)| (s.part, s.parameters.clone()))
    }

    /// The same slices encoded in this codec, once for all who ask.
    ///
    /// # Panics
    /// If the codec cannot encode values by themselves.
    pub fn encoded_since<'a>(
        &'a self,
        cached_version: Option<Version>,
        requested: &'a [u32],
        codec: Codec,
    ) -> impl Iterator<Item = (PayloadSlice, WireSlice)> + 'a {
        self.slices_since(cached_version, requested)
            .map(move |(_, s)| (s.part, s.encoded.wire_slice(&s.parameters, codec)))
    }

    /// The version that a reader has, if it is of this history. A version beyond this one is not, and then
    /// everything is sent.
    pub fn known_version(&self, cached_version: Option<Version>) -> Option<Version> {
        cached_version.filter(|&cached_version| cached_version <= self.version)
    }

    fn slices_since<'a>(
        &'a self,
        cached_version: Option<Version>,
        requested: &'a [u32],
    ) -> impl Iterator<Item = (usize, &'a SnapshotSlice)> + 'a {
        let cached_version = self.known_version(cached_version);
        let slices = self.slices.iter().enumerate();
        slices.filter(move |(_, s)| requested.is_empty() || requested.contains(&s.part.slice)).filter(
            move |(_, s)| cached_version.is_none_or(|cached_version| s.changed_version > cached_version),
        )
    }
}

/// What has been applied to values, and when they were made.
#[derive(Clone, Copy, Debug, Default)]
pub struct UpdateCounters {
    /// Examples applied.
    pub examples: Examples,
    /// Pushes settled.
    pub pushes: u64,
    /// When they were made.
    pub updated_at: Time,
}

/// One slice at one moment, with the optimizer's state.
#[derive(Clone, Debug)]
pub struct SliceState {
    /// Its values.
    pub parameters: SharedSlice,
    /// The optimizer's vectors, and how often it has updated the slice.
    pub optimizer_state: OptimizerState,
    /// The reference that workers have of it, if values are sent as patches.
    pub reference: Option<SharedSlice>,
}

/// A shard's slices.
#[derive(Debug)]
pub struct ParameterStore {
    optimizer: Optimizer,
    version: Version,
    slices: Vec<StoredSlice>,
    cached_snapshot: Option<Snapshot>,
    /// Spare buffers that each slice is given before the next update.
    spares_to_preallocate: usize,
    /// The most unused spare buffers that each slice keeps.
    spares_max: usize,
    /// Most earlier versions that are kept elsewhere. This many more spare buffers are kept.
    retained_versions_max: usize,
    thread_pool: Option<Arc<dyn ForkJoin>>,
    /// The codec in which values are encoded as they are made, if they are.
    pull_codec: Option<Codec>,
    /// The reference of workers, if values are sent as patches.
    reference: Option<Reference>,
}

impl ParameterStore {
    /// Makes the initial values of one shard. They follow from the seed and each variable's name alone. If
    /// checkpoints are taken every so often, the first update of a small shard sets aside the memory that one
    /// needs, so that the first is as fast as the others.
    pub fn new(
        layout: &Layout,
        placement: &Placement,
        shard: ShardId,
        optimizer: Optimizer,
        seed: u64,
        checkpoint_interval: Cadence,
    ) -> Self {
        let slice = |slice: &Slice| SliceState {
            parameters: Arc::new(initial_parameters(layout, slice, seed)),
            optimizer_state: OptimizerState::new(&optimizer, slice.len as usize),
            reference: None,
        };
        let slices = placement.of_shard(shard).iter().map(slice).collect();
        let store = Self::restored(placement, shard, optimizer, Version(0), slices);
        if checkpoint_interval == Cadence::Never { Self { spares_to_preallocate: 0, ..store } } else { store }
    }

    /// Restores the slices of a checkpoint, in the order of the shape, at its version. It sets memory aside
    /// for more checkpoints, as [`new`](Self::new) does.
    ///
    /// # Panics
    /// If there are not as many slices as in the shape, or one has another length.
    pub fn restored(
        placement: &Placement,
        shard: ShardId,
        optimizer: Optimizer,
        version: Version,
        slices: Vec<SliceState>,
    ) -> Self {
        let parts = parts_of(placement, shard);
        assert_eq!(slices.len(), parts.len(), "a checkpoint has every slice of {shard}");
        let mut offset = 0;
        let stored = |(&part, slice): (&PayloadSlice, SliceState)| {
            assert_eq!(slice.parameters.len() as u64, part.elements, "slice {} of {shard}", part.slice);
            let stored = StoredSlice {
                part,
                rule: None,
                offset,
                changed_at: version,
                current: slice.parameters,
                encoded: Arc::default(),
                encode_buffers: EncodingBufferPool::default(),
                block_ages: Vec::new(),
                state: slice.optimizer_state,
                spares: Recycler::default(),
            };
            offset += stored.current.len();
            stored
        };
        let slices: Vec<StoredSlice> = parts.iter().zip(slices).map(stored).collect();
        let (spares_to_preallocate, spares_max) =
            match offset * placement.buckets() as usize <= SMALL_SERVER_PARAMETERS_MAX {
                true => (checkpoint_spare_count(&optimizer), SPARE_BUFFERS_MAX + optimizer.state_vectors()),
                false => (0, 1),
            };
        let (cached_snapshot, thread_pool, pull_codec, reference) = (None, None, None, None);
        Self {
            optimizer,
            version,
            slices,
            cached_snapshot,
            spares_to_preallocate,
            spares_max,
            retained_versions_max: 0,
            thread_pool,
            pull_codec,
            reference,
        }
    }

    /// From now on each variable is updated by its own rule; none means all by the shard's optimizer and rate.
    pub fn set_update_rules(&mut self, placement: &Placement, rules: &[UpdateRule]) {
        for slice in &mut self.slices {
            let variable = placement.slices()[slice.part.slice as usize].variable;
            slice.rule = rules.get(variable.index()).copied();
        }
    }

    /// From now on these threads update large slices, with the same bits. Without them the caller's thread
    /// does all of it.
    pub fn set_thread_pool(&mut self, thread_pool: Arc<dyn ForkJoin>) {
        self.thread_pool = Some(thread_pool);
    }

    /// Says how many earlier versions are referred to elsewhere. While a version is, the next update writes
    /// into another buffer. The store keeps that many more spare buffers, so that nothing is allocated per
    /// push once there is a buffer for each.
    pub fn set_retained_versions_max(&mut self, versions: usize) {
        self.retained_versions_max = versions;
    }

    /// From now on workers are sent values in this codec. While each version is asked for, values are encoded
    /// as they are made.
    ///
    /// # Panics
    /// If the codec cannot encode values by themselves.
    pub fn set_pull_codec(&mut self, codec: Codec) {
        assert!(codec.is_for_values_alone(), "{codec} does not write values by themselves");
        self.pull_codec = Some(codec);
    }

    /// From now on values are sent as patches to a reference. Workers have this one, or else the present
    /// values.
    ///
    /// # Panics
    /// If the reference has not the shape of the values.
    pub fn enable_patches(&mut self, patch: Patch, reference: Option<Vec<SharedSlice>>) {
        let slices = reference.unwrap_or_else(|| {
            let copied = |s: &StoredSlice| Arc::new(s.current.to_vec());
            self.slices.iter().map(copied).collect()
        });
        let parts: Vec<PayloadSlice> = self.slices.iter().map(|s| s.part).collect();
        let has_same_shape = slices.iter().map(|s| s.len() as u64).eq(parts.iter().map(|part| part.elements));
        assert!(has_same_shape, "a reference has every value of its shard");
        let mut reference = Reference::new(patch, parts, slices);
        if self.spares_to_preallocate > 0 {
            reference.preallocate();
        }
        self.reference = Some(reference);
    }

    /// All slices with the optimizer's state, in order. Nothing is copied, and no later update changes what
    /// has been handed out.
    pub fn slices(&self) -> Vec<SliceState> {
        let slice = |(i, s): (usize, &StoredSlice)| SliceState {
            parameters: s.current.clone(),
            optimizer_state: s.state.clone(),
            reference: self.reference.as_ref().map(|reference| reference.slices()[i].clone()),
        };
        self.slices.iter().enumerate().map(slice).collect()
    }

    /// The current parameters, slice by slice.
    pub fn parameters(&self) -> Vec<SharedSlice> {
        self.slices.iter().map(|slice| slice.current.clone()).collect()
    }

    /// Replaces the parameters, and keeps the optimizer's state. Workers that pull patches get them in full next.
    ///
    /// # Panics
    /// If the slices do not have the shape of the shard.
    pub fn assign(&mut self, slices: Vec<SharedSlice>, version: Version) {
        assert_eq!(slices.len(), self.slices.len(), "an assignment has every slice");
        (self.version, self.cached_snapshot) = (version, None);
        self.slices.iter_mut().zip(slices).for_each(|(slice, values)| slice.replace(version, values));
        if let Some(patch) = self.reference.as_ref().map(Reference::patch) {
            self.enable_patches(patch, None);
        }
    }

    /// Resets the optimizer's state to that of a new run.
    pub fn reset_optimizer(&mut self) {
        for slice in &mut self.slices {
            slice.state = OptimizerState::new(&self.optimizer, slice.current.len());
        }
    }

    /// The squared norm of an update to the shard, without running statistics, whose scale is that of the data. It is
    /// finite only if all elements are, including those.
    pub fn squared_norm(&self, update: &[f32]) -> f64 {
        let slice_squared_norm = |slice: &StoredSlice| {
            let squares = sum_of_squares(&update[slice.offset..][..slice.current.len()]);
            if slice.rule == Some(UpdateRule::Change) && squares.is_finite() { 0.0 } else { squares }
        };
        self.slices.iter().map(slice_squared_norm).sum()
    }

    /// How often something has been applied.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Bytes of the newest values, the optimizer's state, the reference and its patches.
    pub fn bytes(&self) -> u64 {
        let copies = 1 + self.optimizer.state_names().len() as u64;
        let reference = self.reference.as_ref().map_or(0, Reference::bytes);
        self.slices.iter().map(|s| 4 * s.current.len() as u64 * copies).sum::<u64>() + reference
    }

    /// The present values, for this step. They are made once per version, and all who ask share them.
    pub fn snapshot(&mut self, step: Step, counters: UpdateCounters) -> Snapshot {
        let version = self.version;
        if let Some(cached) = self.cached_snapshot.as_ref().filter(|s| s.version == version && s.step == step)
        {
            return cached.clone();
        }
        let (slices, reference) = match &self.cached_snapshot {
            Some(cached) if cached.version == version => (cached.slices.clone(), cached.reference.clone()),
            _ => {
                let slice = |s: &StoredSlice| SnapshotSlice {
                    part: s.part,
                    changed_version: s.changed_at,
                    parameters: s.current.clone(),
                    encoded: s.encoded.clone(),
                };
                let reference = self.reference.as_ref().map(Reference::snapshot);
                (self.slices.iter().map(slice).collect(), reference)
            }
        };
        let UpdateCounters { examples, pushes, updated_at } = counters;
        let snapshot = Snapshot { version, step, examples, pushes, updated_at, slices, reference };
        self.cached_snapshot = Some(snapshot.clone());
        snapshot
    }

    /// The values of an earlier version, as they were shown then.
    pub(crate) fn snapshot_from_slices(
        version: Version,
        step: Step,
        counters: UpdateCounters,
        slices: Vec<(PayloadSlice, SharedSlice)>,
    ) -> Snapshot {
        let slice = |(part, parameters)| SnapshotSlice {
            part,
            changed_version: version,
            parameters,
            encoded: Arc::default(),
        };
        let UpdateCounters { examples, pushes, updated_at } = counters;
        let slices = slices.into_iter().map(slice).collect();
        Snapshot { version, step, examples, pushes, updated_at, slices, reference: None }
    }

    /// Makes one optimizer step with what these pushes combine to, in one pass over memory: a block of
    /// several pushes is combined just before the optimizer reads it. Nothing is allocated once the buffers
    /// are there.
    ///
    /// # Panics
    /// If there is no push, or one is not as long as the shard.
    pub fn apply(&mut self, pushes: StepGradient<'_>, learning_rate: f32) {
        let (default_optimizer, thread_pool) = (self.optimizer, self.thread_pool.clone());
        let mut bases = match pushes {
            StepGradient::Compensated(push) => Some(push.base_snapshot.parameters().rev()),
            StepGradient::Mean(_)
            | StepGradient::TrimmedMean(..)
            | StepGradient::ScaledSum(..)
            | StepGradient::Encoded(_) => None,
        };
        self.advance_version(|change| {
            let UpdateBuffers { rule, offset: from, current, next, state, spares, encode_target } = change;
            let (optimizer, learning_rate) = resolve_update_rule(rule, default_optimizer, learning_rate);
            let len = next.len();
            let pulled = bases.as_mut().map(|values| values.next().expect("a snapshot has every slice"));
            let combine = |range: Range<usize>, current: &[f32], block: &mut [f32]| {
                let pulled = pulled.map(|values| &values[range.clone()]).unwrap_or_default();
                pushes.write(from + range.start..from + range.end, current, pulled, block);
            };
            let gradient = match pushes {
                // The mean of one push is that push.
                StepGradient::Mean([only]) => UpdateGradient::Materialized(&only.values[from..from + len]),
                StepGradient::Encoded(_) => {
                    UpdateGradient::Lazy { compute: &combine, block_size: GradientBlockSize::Large }
                }
                _ => UpdateGradient::Lazy { compute: &combine, block_size: GradientBlockSize::Small },
            };
            if rule == Some(UpdateRule::Change) {
                // The optimizer's state is there and stays as it is.
                let mut state = OptimizerState::default();
                let update = SliceUpdate { current, next, gradient, state: &mut state, learning_rate };
                run_update(optimizer.begin(None, update), encode_target, thread_pool.as_deref());
            } else if state.is_shared() {
                let fresh_vectors =
                    state.vectors.iter().map(|vector| take_or_allocate(spares, vector.len())).collect();
                let before = std::mem::replace(&mut state.vectors, fresh_vectors);
                let update = SliceUpdate { current, next, gradient, state, learning_rate };
                run_update(optimizer.begin(Some(&before), update), encode_target, thread_pool.as_deref());
                before.into_iter().for_each(|vector| spares.recycle(vector));
            } else {
                let update = SliceUpdate { current, next, gradient, state, learning_rate };
                run_update(optimizer.begin(None, update), encode_target, thread_pool.as_deref());
            }
        });
    }

    /// Writes a compensated push as [`apply`](Self::apply) would apply it now, the shard's slices end to end.
    ///
    /// # Panics
    /// If the push, the values that it was computed on or `encoded` are not as long as the shard.
    pub fn write_compensated(&self, push: CompensatedPush<'_>, output: &mut [f32]) {
        for (slice, pulled) in self.slices.iter().zip(push.base_snapshot.parameters()) {
            let (from, len) = (slice.offset, slice.current.len());
            push.write(from..from + len, &slice.current, pulled, &mut output[from..from + len]);
        }
    }

    /// Mixes the newest values with those that this push leads to from `base`, whose weight is `share`.
    ///
    /// # Panics
    /// If the push or the base is not as long as the shard.
    pub fn mix(&mut self, base: &Snapshot, push: &[f32], weight: f32) {
        let mut bases = base.parameters().rev();
        self.advance_version(|UpdateBuffers { offset, current, next, encode_target, .. }| {
            let base = bases.next().expect("a snapshot has every slice");
            let push = &push[offset..offset + base.len()];
            match current {
                Some(current) => mix(current, next, base, push, weight),
                None => mix_in_place(next, base, push, weight),
            }
            if let Some(mut encode_target) = encode_target {
                encode_target.write_all(next);
            }
        });
    }

    fn advance_version(&mut self, mut update_slice: impl FnMut(UpdateBuffers<'_>)) {
        self.version = self.version.next();
        self.cached_snapshot = None;
        let (spares_min, spares_max) =
            (std::mem::take(&mut self.spares_to_preallocate), self.spares_max + self.retained_versions_max);
        // Slices are updated from the last to the first, as the values of each are.
        for slice in self.slices.iter_mut().rev() {
            while slice.spares.len() < spares_min {
                // Not zeros: the system maps memory of zeros only when it is first written.
                slice.spares.recycle(Arc::new(vec![f32::NAN; slice.current.len()]));
            }
            slice.update_with(self.version, self.pull_codec, &mut update_slice);
            slice.spares.trim_free(spares_max);
            slice.changed_at = self.version;
        }
        if let Some(reference) = &mut self.reference {
            reference.advance(self.slices.iter().map(|s| &s.current), spares_max);
        }
    }
}

/// The optimizer and the rate for a variable with this rule.
fn resolve_update_rule(
    rule: Option<UpdateRule>,
    mut optimizer: Optimizer,
    learning_rate: f32,
) -> (Optimizer, f32) {
    match rule {
        None => (optimizer, learning_rate),
        Some(UpdateRule::Change) => (Optimizer::Sgd(Sgd::default()), 1.0),
        Some(UpdateRule::Optimizer { rate: factor, weight_decay }) => {
            if let (Some(decay), Some(setting)) = (weight_decay, optimizer.weight_decay_mut()) {
                *setting = decay;
            }
            (optimizer, learning_rate * factor as f32)
        }
    }
}

/// Spare buffers with which updates need no new memory while one checkpoint is written: one for the values
/// after each of two updates, and one for each of the optimizer's vectors.
fn checkpoint_spare_count(optimizer: &Optimizer) -> usize {
    2 + optimizer.state_vectors()
}

/// Computes the update. If there is a place for the encoded values, it also writes those.
fn run_update(pass: UpdatePass<'_>, encoder: Option<SliceEncoder<'_>>, thread_pool: Option<&dyn ForkJoin>) {
    match encoder {
        Some(mut encoder) => {
            pass.apply_and_visit(|at, values, unchanged| encoder.write(at, values, unchanged))
        }
        None => fork_join::apply(pass, thread_pool),
    }
}

fn initial_parameters(layout: &Layout, slice: &Slice, seed: u64) -> Vec<f32> {
    let mut values = vec![0.0; slice.len as usize];
    layout.variables()[slice.variable.index()].fill_initial(seed, slice.start, &mut values);
    values
}
