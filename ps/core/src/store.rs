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

mod combined;
mod encoding;
mod fork_join;
mod gradient_source;
mod reference;
mod shape;
mod stored;

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use windlass_common::codec::Patch;
use windlass_common::ids::{Examples, ShardId, Step, Version};
use windlass_common::kernels::mix::{mix, mix_in_place};
use windlass_common::kernels::robust::sum_of_squares;
use windlass_common::layout::Layout;
use windlass_common::optimizer::{Gradient, Optimizer, Pass, Sgd, State, Together, Update};
use windlass_common::placement::{Placement, Slice};
use windlass_common::plan::{Every, UpdateRule};
use windlass_common::recycler::Recycler;
use windlass_common::wire::{Codec, Part};

pub use combined::{Combined, Compensated};
pub use encoding::{Encoding, WireValues};
pub use fork_join::ForkJoin;
pub use gradient_source::{GradientSource, LazyGradient, PushedGradient};
pub use reference::{PATCHES_MAX, SentSlice};
pub use shape::Shape;

pub(crate) use stored::spare;

use crate::Time;
use encoding::{EarlierBuffers, EncodedPart, EncodedValues};
use reference::{Reference, Shown};
use shape::parts_of;
use stored::{Change, StoredSlice};

/// Spare buffers kept per slice, besides one for each of the optimizer's vectors. The memory of others is
/// given back.
const SPARES_MAX: usize = 8;

/// If a server's buckets have more parameters than this, their shards set no memory aside for checkpoints, and keep only
/// one spare buffer per slice. Otherwise an Adam run would hold four more copies of a large model at all times.
const SMALL_MAX: usize = 1 << 22;

/// The values of one slice, which do not change while anything holds them.
pub type SliceValues = Arc<Vec<f32>>;
/// Encoded values, as they are sent.
pub type Encoded = Arc<Vec<u8>>;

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
    pub made: Time,
    slices: Arc<[SnapshotSlice]>,
    /// What workers are sent if values go as patches.
    sent: Option<Shown>,
}

#[derive(Clone, Debug)]
struct SnapshotSlice {
    part: Part,
    changed: Version,
    values: SliceValues,
    /// The values, encoded as workers are sent them.
    written: Arc<EncodedValues>,
}

impl Snapshot {
    /// All slices' values, in order.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &SliceValues> {
        self.slices.iter().map(|s| &s.values)
    }

    /// The slices asked for that have changed since the version that the reader has. An empty request asks
    /// for all.
    pub fn changed_since<'a>(
        &'a self,
        have: Option<Version>,
        requested: &'a [u32],
    ) -> impl Iterator<Item = (Part, SliceValues)> + 'a {
        self.slices_since(have, requested).map(|(_, s)| (s.part, s.values.clone()))
    }

    /// The same slices encoded in this codec, once for all who ask.
    ///
    /// # Panics
    /// If the codec cannot encode values by themselves.
    pub fn on_wire_since<'a>(
        &'a self,
        have: Option<Version>,
        requested: &'a [u32],
        codec: Codec,
    ) -> impl Iterator<Item = (Part, WireValues)> + 'a {
        self.slices_since(have, requested).map(move |(_, s)| (s.part, s.written.on_wire(&s.values, codec)))
    }

    /// The version that a reader has, if it is of this history. A version beyond this one is not, and then
    /// everything is sent.
    pub fn known(&self, have: Option<Version>) -> Option<Version> {
        have.filter(|&have| have <= self.version)
    }

    fn slices_since<'a>(
        &'a self,
        have: Option<Version>,
        requested: &'a [u32],
    ) -> impl Iterator<Item = (usize, &'a SnapshotSlice)> + 'a {
        let have = self.known(have);
        let slices = self.slices.iter().enumerate();
        slices
            .filter(move |(_, s)| requested.is_empty() || requested.contains(&s.part.slice))
            .filter(move |(_, s)| have.is_none_or(|have| s.changed > have))
    }
}

/// What has been applied to values, and when they were made.
#[derive(Clone, Copy, Debug, Default)]
pub struct Made {
    /// Examples applied.
    pub examples: Examples,
    /// Pushes settled.
    pub pushes: u64,
    /// When they were made.
    pub at: Time,
}

/// One slice at one moment, with the optimizer's state.
#[derive(Clone, Debug)]
pub struct SliceState {
    /// Its values.
    pub values: SliceValues,
    /// The optimizer's vectors, and how often it has updated the slice.
    pub state: State,
    /// The reference that workers have of it, if values are sent as patches.
    pub reference: Option<SliceValues>,
}

/// A shard's slices.
#[derive(Debug)]
pub struct Store {
    optimizer: Optimizer,
    version: Version,
    slices: Vec<StoredSlice>,
    shown: Option<Snapshot>,
    /// Spare buffers that each slice is given before the next update.
    room: usize,
    /// The most unused spare buffers that each slice keeps.
    spares_max: usize,
    /// Most earlier versions that are kept elsewhere. This many more spare buffers are kept.
    kept_elsewhere: usize,
    hands: Option<Arc<dyn ForkJoin>>,
    /// The codec in which values are encoded as they are made, if they are.
    sent_in: Option<Codec>,
    /// The reference of workers, if values are sent as patches.
    reference: Option<Reference>,
}

impl Store {
    /// Makes the initial values of one shard. They follow from the seed and each variable's name alone. If
    /// checkpoints are taken every so often, the first update of a small shard sets aside the memory that one
    /// needs, so that the first is as fast as the others.
    pub fn new(
        layout: &Layout,
        placement: &Placement,
        shard: ShardId,
        optimizer: Optimizer,
        seed: u64,
        every: Every,
    ) -> Self {
        let slice = |slice: &Slice| SliceState {
            values: Arc::new(initial_values(layout, slice, seed)),
            state: State::new(&optimizer, slice.len as usize),
            reference: None,
        };
        let slices = placement.of_shard(shard).iter().map(slice).collect();
        let store = Self::restored(placement, shard, optimizer, Version(0), slices);
        if every == Every::Never { Self { room: 0, ..store } } else { store }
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
        let stored = |(&part, slice): (&Part, SliceState)| {
            assert_eq!(slice.values.len() as u64, part.values, "slice {} of {shard}", part.slice);
            let stored = StoredSlice {
                part,
                rule: None,
                offset,
                changed: version,
                current: slice.values,
                written: Arc::default(),
                earlier: EarlierBuffers::default(),
                ages: Vec::new(),
                state: slice.state,
                spares: Recycler::default(),
            };
            offset += stored.current.len();
            stored
        };
        let slices: Vec<StoredSlice> = parts.iter().zip(slices).map(stored).collect();
        let (room, spares_max) = match offset * placement.buckets() as usize <= SMALL_MAX {
            true => (room_for_checkpoints(&optimizer), SPARES_MAX + optimizer.state_vectors()),
            false => (0, 1),
        };
        let (shown, hands, sent_in, reference) = (None, None, None, None);
        Self {
            optimizer,
            version,
            slices,
            shown,
            room,
            spares_max,
            kept_elsewhere: 0,
            hands,
            sent_in,
            reference,
        }
    }

    /// From now on each variable is updated by its own rule; none means all by the shard's optimizer and rate.
    pub fn update_by(&mut self, placement: &Placement, rules: &[UpdateRule]) {
        for slice in &mut self.slices {
            let variable = placement.slices()[slice.part.slice as usize].variable;
            slice.rule = rules.get(variable.index()).copied();
        }
    }

    /// From now on these threads update large slices, with the same bits. Without them the caller's thread
    /// does all of it.
    pub fn lend(&mut self, hands: Arc<dyn ForkJoin>) {
        self.hands = Some(hands);
    }

    /// Says how many earlier versions are referred to elsewhere. While a version is, the next update writes
    /// into another buffer. The store keeps that many more spare buffers, so that nothing is allocated per
    /// push once there is a buffer for each.
    pub fn expect_kept(&mut self, versions: usize) {
        self.kept_elsewhere = versions;
    }

    /// From now on workers are sent values in this codec. While each version is asked for, values are encoded
    /// as they are made.
    ///
    /// # Panics
    /// If the codec cannot encode values by themselves.
    pub fn send_in(&mut self, codec: Codec) {
        assert!(codec.is_for_values_alone(), "{codec} does not write values by themselves");
        self.sent_in = Some(codec);
    }

    /// From now on values are sent as patches to a reference. Workers have this one, or else the present
    /// values.
    ///
    /// # Panics
    /// If the reference has not the shape of the values.
    pub fn refer(&mut self, patch: Patch, reference: Option<Vec<SliceValues>>) {
        let slices = reference.unwrap_or_else(|| {
            let copied = |s: &StoredSlice| Arc::new(s.current.to_vec());
            self.slices.iter().map(copied).collect()
        });
        let parts: Vec<Part> = self.slices.iter().map(|s| s.part).collect();
        let is_as_long = slices.iter().map(|s| s.len() as u64).eq(parts.iter().map(|part| part.values));
        assert!(is_as_long, "a reference has every value of its shard");
        let mut reference = Reference::new(patch, parts, slices);
        if self.room > 0 {
            reference.make_room();
        }
        self.reference = Some(reference);
    }

    /// All slices with the optimizer's state, in order. Nothing is copied, and no later update changes what
    /// has been handed out.
    pub fn slices(&self) -> Vec<SliceState> {
        let slice = |(i, s): (usize, &StoredSlice)| SliceState {
            values: s.current.clone(),
            state: s.state.clone(),
            reference: self.reference.as_ref().map(|reference| reference.slices()[i].clone()),
        };
        self.slices.iter().enumerate().map(slice).collect()
    }

    /// The current parameters, slice by slice.
    pub fn values(&self) -> Vec<SliceValues> {
        self.slices.iter().map(|slice| slice.current.clone()).collect()
    }

    /// Replaces the parameters, and keeps the optimizer's state. Workers that pull patches get them in full next.
    ///
    /// # Panics
    /// If the slices do not have the shape of the shard.
    pub fn assign(&mut self, slices: Vec<SliceValues>, version: Version) {
        assert_eq!(slices.len(), self.slices.len(), "an assignment has every slice");
        (self.version, self.shown) = (version, None);
        self.slices.iter_mut().zip(slices).for_each(|(slice, values)| slice.replace(version, values));
        if let Some(patch) = self.reference.as_ref().map(Reference::patch) {
            self.refer(patch, None);
        }
    }

    /// Resets the optimizer's state to that of a new run.
    pub fn reset_optimizer(&mut self) {
        for slice in &mut self.slices {
            slice.state = State::new(&self.optimizer, slice.current.len());
        }
    }

    /// The squared norm of an update to the shard, without running statistics, whose scale is that of the data. It is
    /// finite only if all elements are, including those.
    pub fn squares(&self, update: &[f32]) -> f64 {
        let of_slice = |slice: &StoredSlice| {
            let squares = sum_of_squares(&update[slice.offset..][..slice.current.len()]);
            if slice.rule == Some(UpdateRule::Change) && squares.is_finite() { 0.0 } else { squares }
        };
        self.slices.iter().map(of_slice).sum()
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
    pub fn snapshot(&mut self, step: Step, of: Made) -> Snapshot {
        let version = self.version;
        if let Some(shown) = self.shown.as_ref().filter(|s| s.version == version && s.step == step) {
            return shown.clone();
        }
        let (slices, sent) = match &self.shown {
            Some(shown) if shown.version == version => (shown.slices.clone(), shown.sent.clone()),
            _ => {
                let slice = |s: &StoredSlice| SnapshotSlice {
                    part: s.part,
                    changed: s.changed,
                    values: s.current.clone(),
                    written: s.written.clone(),
                };
                let sent = self.reference.as_ref().map(Reference::shown);
                (self.slices.iter().map(slice).collect(), sent)
            }
        };
        let Made { examples, pushes, at: made } = of;
        let snapshot = Snapshot { version, step, examples, pushes, made, slices, sent };
        self.shown = Some(snapshot.clone());
        snapshot
    }

    /// The values of an earlier version, as they were shown then.
    pub(crate) fn shown_before(
        version: Version,
        step: Step,
        of: Made,
        slices: Vec<(Part, SliceValues)>,
    ) -> Snapshot {
        let slice =
            |(part, values)| SnapshotSlice { part, changed: version, values, written: Arc::default() };
        let Made { examples, pushes, at: made } = of;
        let slices = slices.into_iter().map(slice).collect();
        Snapshot { version, step, examples, pushes, made, slices, sent: None }
    }

    /// Makes one optimizer step with what these pushes combine to, in one pass over memory: a block of
    /// several pushes is combined just before the optimizer reads it. Nothing is allocated once the buffers
    /// are there.
    ///
    /// # Panics
    /// If there is no push, or one is not as long as the shard.
    pub fn apply(&mut self, pushes: Combined<'_>, rate: f32) {
        let (of_shard, hands) = (self.optimizer, self.hands.clone());
        let mut bases = match pushes {
            Combined::Compensated(push) => Some(push.pulled.values().rev()),
            Combined::Mean(_) | Combined::Trimmed(..) | Combined::Sum(..) | Combined::Alone(_) => None,
        };
        self.next_version(|change| {
            let Change { rule, offset: from, current, next, state, spares, place } = change;
            let (optimizer, rate) = by_rule(rule, of_shard, rate);
            let len = next.len();
            let pulled = bases.as_mut().map(|values| values.next().expect("a snapshot has every slice"));
            let combine = |range: Range<usize>, current: &[f32], block: &mut [f32]| {
                let pulled = pulled.map(|values| &values[range.clone()]).unwrap_or_default();
                pushes.write(from + range.start..from + range.end, current, pulled, block);
            };
            let gradient = match pushes {
                // The mean of one push is that push.
                Combined::Mean([only]) => Gradient::Whole(&only.values[from..from + len]),
                Combined::Alone(_) => Gradient::Made { make: &combine, together: Together::Many },
                _ => Gradient::Made { make: &combine, together: Together::Few },
            };
            if rule == Some(UpdateRule::Change) {
                // The optimizer's state is there and stays as it is.
                let mut state = State::default();
                let update = Update { current, next, gradient, state: &mut state, rate };
                run(optimizer.begin(None, update), place, hands.as_deref());
            } else if state.is_shared() {
                let apart = state.vectors.iter().map(|vector| spare(spares, vector.len())).collect();
                let before = std::mem::replace(&mut state.vectors, apart);
                let update = Update { current, next, gradient, state, rate };
                run(optimizer.begin(Some(&before), update), place, hands.as_deref());
                before.into_iter().for_each(|vector| spares.give(vector));
            } else {
                let update = Update { current, next, gradient, state, rate };
                run(optimizer.begin(None, update), place, hands.as_deref());
            }
        });
    }

    /// Writes a compensated push as [`apply`](Self::apply) would apply it now, the shard's slices end to end.
    ///
    /// # Panics
    /// If the push, the values that it was computed on or `written` are not as long as the shard.
    pub fn write_compensated(&self, push: Compensated<'_>, written: &mut [f32]) {
        for (slice, pulled) in self.slices.iter().zip(push.pulled.values()) {
            let (from, len) = (slice.offset, slice.current.len());
            push.write(from..from + len, &slice.current, pulled, &mut written[from..from + len]);
        }
    }

    /// Mixes the newest values with those that this push leads to from `base`, whose weight is `share`.
    ///
    /// # Panics
    /// If the push or the base is not as long as the shard.
    pub fn mix(&mut self, base: &Snapshot, push: &[f32], share: f32) {
        let mut bases = base.values().rev();
        self.next_version(|Change { offset, current, next, place, .. }| {
            let base = bases.next().expect("a snapshot has every slice");
            let push = &push[offset..offset + base.len()];
            match current {
                Some(current) => mix(current, next, base, push, share),
                None => mix_in_place(next, base, push, share),
            }
            if let Some(mut place) = place {
                place.write_all(next);
            }
        });
    }

    fn next_version(&mut self, mut make: impl FnMut(Change<'_>)) {
        self.version = self.version.next();
        self.shown = None;
        let (room, spares_max) = (std::mem::take(&mut self.room), self.spares_max + self.kept_elsewhere);
        // Slices are updated from the last to the first, as the values of each are.
        for slice in self.slices.iter_mut().rev() {
            while slice.spares.len() < room {
                // Not zeros: the system maps memory of zeros only when it is first written.
                slice.spares.give(Arc::new(vec![f32::NAN; slice.current.len()]));
            }
            slice.change(self.version, self.sent_in, &mut make);
            slice.spares.leave(spares_max);
            slice.changed = self.version;
        }
        if let Some(reference) = &mut self.reference {
            reference.follow(self.slices.iter().map(|s| &s.current), spares_max);
        }
    }
}

/// The optimizer and the rate for a variable with this rule.
fn by_rule(rule: Option<UpdateRule>, mut optimizer: Optimizer, rate: f32) -> (Optimizer, f32) {
    match rule {
        None => (optimizer, rate),
        Some(UpdateRule::Change) => (Optimizer::Sgd(Sgd::default()), 1.0),
        Some(UpdateRule::Optimizer { rate: factor, weight_decay }) => {
            if let (Some(decay), Some(of)) = (weight_decay, optimizer.weight_decay_mut()) {
                *of = decay;
            }
            (optimizer, rate * factor as f32)
        }
    }
}

/// Spare buffers with which updates need no new memory while one checkpoint is written: one for the values
/// after each of two updates, and one for each of the optimizer's vectors.
fn room_for_checkpoints(optimizer: &Optimizer) -> usize {
    2 + optimizer.state_vectors()
}

/// Computes the update. If there is a place for the encoded values, it also writes those.
fn run(pass: Pass<'_>, place: Option<EncodedPart<'_>>, hands: Option<&dyn ForkJoin>) {
    match place {
        Some(mut place) => pass.apply_and_read(|at, values, same| place.write(at, values, same)),
        None => fork_join::apply(pass, hands),
    }
}

fn initial_values(layout: &Layout, slice: &Slice, seed: u64) -> Vec<f32> {
    let mut values = vec![0.0; slice.len as usize];
    layout.variables()[slice.variable.index()].fill_initial(seed, slice.start, &mut values);
    values
}
