//! Stores a shard's versioned parameters and optimizer state, and applies updates to them.
//!
//! `ParameterStore` hands out immutable, reference-counted `Snapshot`s, so readers hold no lock. While a
//! version has readers, an update writes the next parameters into a spare buffer that has none. Parameters
//! without readers are updated in place, and so is the optimizer state.
//!
//! If workers will pull the next version, the same pass over memory also encodes it for sending, so the
//! parameters are not read between two updates. When consecutive updates run on different cores, the second
//! loads the parameters several times faster if the first core has not read them again
//! (docs/internals/optimization-notes.md). In f32, parameters are sent without encoding, and the pass only
//! records which of them have changed.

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
use windlass_common::kernels::reduce::ScaledContribution;
use windlass_common::kernels::robust::sum_of_squares;
use windlass_common::kernels::statistics::mix_statistics;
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
use stored_slice::{StoredSlice, UpdateBuffers};

/// The maximum number of spare buffers retained per slice, in addition to one for each optimizer state
/// vector. Any others are freed.
const SPARE_BUFFERS_MAX: usize = 8;

/// If a server's buckets have more parameters than this, their shards preallocate no memory for checkpoints,
/// and retain only one spare buffer per slice. Otherwise an Adam run would hold four more copies of a large
/// model at all times.
const SMALL_SERVER_PARAMETERS_MAX: usize = 1 << 22;

/// The reference-counted parameters of one slice, which never change while they are shared.
pub type SharedSlice = Arc<Vec<f32>>;
/// Parameters encoded for sending.
pub type EncodedBytes = Arc<Vec<u8>>;

/// A shard's parameters at one version. A snapshot is immutable and cheap to clone.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The number of updates that the shard had applied.
    pub version: Version,
    /// The step that these parameters are for.
    pub step: Step,
    /// The number of examples applied up to this version.
    pub examples: Examples,
    /// The number of pushes settled up to this version.
    pub pushes: u64,
    /// The time of the update that produced this version.
    pub updated_at: Time,
    slices: Arc<[SnapshotSlice]>,
    /// The reference that workers receive instead of the exact parameters, if pulls are sent as patches.
    reference: Option<ReferenceSnapshot>,
}

#[derive(Clone, Debug)]
struct SnapshotSlice {
    /// The slice's ID and number of elements.
    part: PayloadSlice,
    /// The version at which the slice was last updated.
    changed_version: Version,
    parameters: SharedSlice,
    /// The cached encoding in which the parameters are sent to workers.
    encoded: Arc<EncodingCache>,
}

impl Snapshot {
    /// The parameters of each slice, in order.
    pub fn parameters(&self) -> impl DoubleEndedIterator<Item = &SharedSlice> {
        self.slices.iter().map(|s| &s.parameters)
    }

    /// The requested slices that have changed since `cached_version`. An empty `requested` selects all
    /// slices.
    pub fn changed_since<'a>(
        &'a self,
        cached_version: Option<Version>,
        requested: &'a [u32],
    ) -> impl Iterator<Item = (PayloadSlice, SharedSlice)> + 'a {
        self.slices_since(cached_version, requested).map(|(_, s)| (s.part, s.parameters.clone()))
    }

    /// The slices that `changed_since` returns, encoded with `codec`. Each slice is encoded once and shared
    /// by all readers.
    ///
    /// # Panics
    /// If the codec is stochastic, or its output depends on other parts of the variable.
    pub fn encoded_since<'a>(
        &'a self,
        cached_version: Option<Version>,
        requested: &'a [u32],
        codec: Codec,
    ) -> impl Iterator<Item = (PayloadSlice, WireSlice)> + 'a {
        self.slices_since(cached_version, requested)
            .map(move |(_, s)| (s.part, s.encoded.wire_slice(&s.parameters, s.part.codec(codec))))
    }

    /// Returns a reader's cached version if it can belong to this snapshot's history. A version newer than
    /// the snapshot cannot, so the result is `None` and all slices are sent.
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

/// The examples and pushes that a shard has processed so far, and the time of its last update.
#[derive(Clone, Copy, Debug, Default)]
pub struct UpdateCounters {
    /// The number of examples applied.
    pub examples: Examples,
    /// The number of pushes settled.
    pub pushes: u64,
    /// The time of the last parameter update.
    pub updated_at: Time,
}

/// The parameters and optimizer state of one slice at one point in time.
#[derive(Clone, Debug)]
pub struct SliceState {
    /// The slice's parameters.
    pub parameters: SharedSlice,
    /// The optimizer's state vectors and update count for the slice.
    pub optimizer_state: OptimizerState,
    /// The workers' shared copy of the slice, if pulls are sent as patches.
    pub reference: Option<SharedSlice>,
}

/// The parameters and optimizer state of a shard's slices.
#[derive(Debug)]
pub struct ParameterStore {
    optimizer: Optimizer,
    version: Version,
    slices: Vec<StoredSlice>,
    cached_snapshot: Option<Snapshot>,
    /// The number of spare buffers to allocate for each slice before the next update.
    spares_to_preallocate: usize,
    /// The maximum number of unused spare buffers that each slice retains.
    spares_max: usize,
    /// The maximum number of earlier versions that are retained outside the store. Each slice retains this
    /// many additional spare buffers.
    retained_versions_max: usize,
    thread_pool: Option<Arc<dyn ForkJoin>>,
    /// The codec in which parameters are encoded during each update, if any.
    pull_codec: Option<Codec>,
    /// The workers' shared copy of the parameters, if pulls are sent as patches.
    reference: Option<Reference>,
}

impl ParameterStore {
    /// Creates a store with a shard's initial parameters, whose random initialization depends only on the
    /// seed and each variable's name.
    ///
    /// If periodic checkpoints are enabled, the first update of a small shard preallocates the memory that a
    /// checkpoint needs, so that the first checkpoint is as fast as later ones.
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

    /// Restores a store from a checkpoint's version and slices, which must be in the order of the shard's
    /// shape. Like [`new`](Self::new), it preallocates memory for later checkpoints.
    ///
    /// # Panics
    /// If the number of slices or the length of any slice does not match the shard's shape.
    pub fn restored(
        placement: &Placement,
        shard: ShardId,
        optimizer: Optimizer,
        version: Version,
        slices: Vec<SliceState>,
    ) -> Self {
        let parts = placement.parts_of(shard);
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

    /// Sets the update rule of each variable. If `rules` is empty, all variables use the shard's optimizer
    /// and learning rate.
    pub fn set_update_rules(&mut self, placement: &Placement, rules: &[UpdateRule]) {
        for slice in &mut self.slices {
            let variable = placement.slices()[slice.part.slice as usize].variable;
            slice.rule = rules.get(variable.index()).copied();
        }
    }

    /// Sets the thread pool that updates large slices in parallel, with bitwise identical results. Without a
    /// pool, the calling thread performs the whole update.
    pub fn set_thread_pool(&mut self, thread_pool: Arc<dyn ForkJoin>) {
        self.thread_pool = Some(thread_pool);
    }

    /// Sets the maximum number of earlier versions that are referenced outside the store.
    ///
    /// While a version is referenced, the next update writes into another buffer. The store retains this many
    /// additional spare buffers, so that pushes cause no allocation once there is a buffer for each version.
    pub fn set_retained_versions_max(&mut self, versions: usize) {
        self.retained_versions_max = versions;
    }

    /// Sets the codec in which parameters are sent to workers. As long as every version is pulled, the
    /// parameters are encoded during the update.
    ///
    /// # Panics
    /// If the codec is stochastic, or its output depends on other parts of the variable.
    pub fn set_pull_codec(&mut self, codec: Codec) {
        assert!(codec.is_stateless(), "{codec} cannot encode a slice independently and deterministically");
        self.pull_codec = Some(codec);
    }

    /// Starts sending parameters as patches to a reference that the workers share. The initial reference is
    /// `reference`, or the current parameters if that is `None`.
    ///
    /// # Panics
    /// If the reference does not have the same shape as the parameters.
    pub fn enable_patches(&mut self, patch: Patch, reference: Option<Vec<SharedSlice>>) {
        let slices = reference.unwrap_or_else(|| {
            let copied = |s: &StoredSlice| Arc::new(s.current.to_vec());
            self.slices.iter().map(copied).collect()
        });
        let parts: Vec<PayloadSlice> = self.slices.iter().map(|s| s.part).collect();
        let has_same_shape = slices.iter().map(|s| s.len() as u64).eq(parts.iter().map(|part| part.elements));
        assert!(has_same_shape, "a reference has the same shape as its shard's parameters");
        let mut reference = Reference::new(patch, parts, slices);
        if self.spares_to_preallocate > 0 {
            reference.preallocate();
        }
        self.reference = Some(reference);
    }

    /// Returns all slices with their optimizer state, in order. No buffer is copied, and later updates do not
    /// change the returned data.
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

    /// Replaces the parameters, and keeps the optimizer state. Workers that pull patches receive the full
    /// parameters on their next pull.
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

    /// The squared norm of an update to the shard, excluding running statistics, whose scale depends on the
    /// data. The result is finite only if all elements are finite, including the running statistics.
    pub fn squared_norm(&self, update: &[f32]) -> f64 {
        let slice_squared_norm = |slice: &StoredSlice| {
            let squares = sum_of_squares(&update[slice.offset..][..slice.current.len()]);
            if slice.rule == Some(UpdateRule::Change) && squares.is_finite() { 0.0 } else { squares }
        };
        self.slices.iter().map(slice_squared_norm).sum()
    }

    /// The number of updates applied so far.
    pub fn version(&self) -> Version {
        self.version
    }

    /// The total size in bytes of the latest parameters, the optimizer state, the reference and its patches.
    pub fn bytes(&self) -> u64 {
        let copies = 1 + self.optimizer.state_names().len() as u64;
        let reference = self.reference.as_ref().map_or(0, Reference::bytes);
        self.slices.iter().map(|s| 4 * s.current.len() as u64 * copies).sum::<u64>() + reference
    }

    /// Returns a snapshot of the current parameters for `step`. Its slices are gathered once per version, and
    /// shared by all callers.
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

    /// Rebuilds the snapshot of an earlier version from the slices that were served at that version.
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

    /// Takes one optimizer step with the aggregate of these pushes, in a single pass over memory.
    ///
    /// Multiple pushes are aggregated block by block, just before the optimizer reads each block. Once the
    /// spare buffers exist, this allocates no memory.
    ///
    /// # Panics
    /// If there is no push, or a push's length differs from the shard's.
    pub fn apply(&mut self, pushes: StepGradient<'_>, learning_rate: f32) {
        self.apply_stale(pushes, &[], learning_rate);
    }

    /// Like [`apply`](Self::apply), but running statistics become a mix of their current values and those in
    /// `statistics`, if there are any. These are the same pushes, with their weights in that mix. A push that
    /// is decoded on demand needs no values there.
    ///
    /// # Panics
    /// As [`apply`](Self::apply).
    pub fn apply_stale(
        &mut self,
        pushes: StepGradient<'_>,
        statistics: &[ScaledContribution<'_>],
        learning_rate: f32,
    ) {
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
            if rule == Some(UpdateRule::Change) && !statistics.is_empty() {
                current.into_iter().for_each(|current| next.copy_from_slice(current));
                if let StepGradient::Encoded(source) = pushes {
                    let values = &mut vec![0.0; len];
                    source.write(from..from + len, values);
                    mix_statistics(next, &[ScaledContribution { values, ..statistics[0] }], 0);
                } else {
                    mix_statistics(next, statistics, from);
                }
                encode_target.into_iter().for_each(|mut encoder| encoder.write_all(next));
            } else if rule == Some(UpdateRule::Change) {
                // This rule does not use the slice's optimizer state, which is left unchanged.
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

    /// Writes to `output` the delay-compensated gradient that [`apply`](Self::apply) would use now, with the
    /// shard's slices concatenated.
    ///
    /// # Panics
    /// If the push, its base snapshot or `output` is not as long as the shard.
    pub fn write_compensated(&self, push: CompensatedPush<'_>, output: &mut [f32]) {
        for (slice, pulled) in self.slices.iter().zip(push.base_snapshot.parameters()) {
            let (from, len) = (slice.offset, slice.current.len());
            let output = &mut output[from..from + len];
            match slice.rule {
                Some(UpdateRule::Change) => output.copy_from_slice(&push.gradient[from..from + len]),
                _ => push.write(from..from + len, &slice.current, pulled, output),
            }
        }
    }

    /// Mixes the latest parameters with the model that results from applying `push` to `base`. That model
    /// gets the weight `weight`. For running statistics, the push holds that model's values.
    ///
    /// # Panics
    /// If the push or the base is not as long as the shard.
    pub fn mix(&mut self, base: &Snapshot, push: &[f32], weight: f32) {
        let mut bases = base.parameters().rev();
        self.advance_version(|UpdateBuffers { rule, offset, current, next, encode_target, .. }| {
            let base = bases.next().expect("a snapshot has every slice");
            let push = &push[offset..offset + base.len()];
            match current {
                _ if rule == Some(UpdateRule::Change) => {
                    current.into_iter().for_each(|current| next.copy_from_slice(current));
                    mix_statistics(next, &[ScaledContribution { values: push, scale: weight }], 0);
                }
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
        // Slices are updated from last to first, in the same direction as the elements within each slice.
        for slice in self.slices.iter_mut().rev() {
            while slice.spares.len() < spares_min {
                // Fill with NaN instead of zeros, because the operating system maps zeroed memory only on the
                // first write.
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

/// The optimizer and the learning rate for a variable with this rule.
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

/// The number of spare buffers that lets updates avoid allocation while a checkpoint is being written: one
/// for the parameters after each of two updates, and one for each optimizer state vector.
fn checkpoint_spare_count(optimizer: &Optimizer) -> usize {
    2 + optimizer.state_vectors()
}

/// Runs the optimizer update. If `encoder` is given, also encodes the new parameters in the same pass.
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
