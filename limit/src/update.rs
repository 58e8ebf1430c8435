//! Runs the codecs and the optimizer update as workers and shards do, but without a network.
//!
//! `UpdateWorkload` encodes and decodes a gradient, applies it to the shards' `Stores`, and then processes
//! the pulled parameters or patches. It also reports how many bytes a run would send in each direction.

use std::ops::Range;
use std::sync::Arc;

use bytemuck::cast_slice;
use bytes::Bytes;
use parking_lot::Mutex;
use windlass_common::codec::{CodecScratch, Patch};
use windlass_common::ids::{ClientId, ShardId, Step, Version};
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::kernels::reduce::Contribution;
use windlass_common::layout::Layout;
use windlass_common::placement::{Placement, Slice};
use windlass_common::plan::{Cadence, Mode, Plan};
use windlass_common::rng::RngPurpose;
use windlass_common::wire::Codec;
use windlass_ps_core::rules::{ApplyRule, mode_rules};
use windlass_ps_core::store::{LazyGradient, ParameterStore, StepGradient, UpdateCounters, WireSlice};
use windlass_transport::{GAP_BYTES_MIN, SparsePayload, bytes_of, sparse_wire_bytes};
use windlass_worker_core::{Encoder, Payload, ResidualFeedback};

use crate::gradient::ComputedGradient;

/// The parameter stores of all shards of a plan. Several threads may push to them.
#[derive(Clone)]
pub(crate) struct Stores(Arc<Mutex<Vec<ParameterStore>>>);

impl Stores {
    pub(crate) fn new(plan: &Plan, layout: &Layout) -> anyhow::Result<Self> {
        let patch = Patch::for_codec(plan.codecs.pull);
        Self::with_setup(plan, layout, |store| {
            if let Some(patch) = patch {
                store.enable_patches(patch, None);
            }
        })
    }

    fn with_setup(
        plan: &Plan,
        layout: &Layout,
        prepare: impl Fn(&mut ParameterStore),
    ) -> anyhow::Result<Self> {
        let placement = plan.placement()?;
        let store = |shard| {
            let mut store = ParameterStore::new(
                layout,
                &placement,
                ShardId(shard),
                plan.server_optimizer(),
                plan.seed,
                Cadence::Never,
            );
            prepare(&mut store);
            store
        };
        Ok(Self(Arc::new(Mutex::new((0..placement.shards()).map(store).collect()))))
    }
}

/// A benchmark workload that runs a plan's codecs and applies pushes to its parameter stores.
pub(crate) struct UpdateWorkload<'a> {
    layout: &'a Layout,
    stores: Stores,
    /// The push side: encodes, decodes and applies gradients.
    up: PushWorkload,
    /// The pull side: encodes and decodes parameters.
    down: PullWorkload,
    /// Used instead of `down` if pulls are sent as patches.
    patches: Option<PatchWorkload>,
}

impl<'a> UpdateWorkload<'a> {
    pub(crate) fn new(
        plan: &Plan,
        layout: &'a Layout,
        values: &[f32],
        stores: Stores,
    ) -> anyhow::Result<Self> {
        let placement = plan.placement()?;
        let encoder = Encoder::from_plan(plan, layout, &placement);
        let up = PushWorkload::new(encoder, mode_rules(plan).0, plan.codecs.push, layout, &placement);
        let down = PullWorkload::new(plan.codecs.pull, values.len());
        let patches =
            Patch::for_codec(plan.codecs.pull).map(|patch| PatchWorkload::new(patch, plan, layout, values));
        Ok(Self { layout, stores, up, down, patches })
    }

    /// Processes one push and its pull. Returns the bytes that would be sent for each.
    pub(crate) fn run_once(
        &mut self,
        computed: &ComputedGradient,
        values: &[f32],
    ) -> anyhow::Result<[usize; 2]> {
        let up = match computed.payloads() {
            Some(payloads) => self.up.apply(payloads, &mut self.stores.0.lock())?,
            None => self.up.push(computed.values(), &self.stores)?,
        };
        Ok(match &mut self.patches {
            Some(patches) => [up, patches.apply()?],
            None => [up, self.down.pull(self.layout, values)?],
        })
    }
}

/// A learning rate so small that the parameters do not change.
const NEGLIGIBLE_LEARNING_RATE: f32 = 1e-9;
/// A learning rate large enough to change the parameters.
const REALISTIC_LEARNING_RATE: f32 = 0.1;

/// Encodes a push as a worker does, in parts if the codec supports that, and then decodes and applies it as a
/// shard does.
struct PushWorkload {
    codec: Codec,
    encoder: Encoder,
    /// The range of each variable in the flat parameter vector.
    variables: Vec<Range<usize>>,
    /// For each shard, the ranges of its slices within its own parameters, in order.
    shards: Vec<Vec<Range<usize>>>,
    /// Whether shards decode pushes while they apply them.
    decodes_lazily: bool,
    /// Each shard's decoded gradient, if shards decode a push before applying it.
    decoded: Vec<Vec<f32>>,
    /// A scratch buffer for the part of the gradient that is being encoded.
    part: AlignedFloats,
    step: Step,
    learning_rate: f32,
}

impl PushWorkload {
    fn new(encoder: Encoder, apply: ApplyRule, codec: Codec, layout: &Layout, placement: &Placement) -> Self {
        let ranges = |shard| {
            let mut end = 0;
            let next_range = |slice: &Slice| {
                end += slice.len as usize;
                end - slice.len as usize..end
            };
            placement.of_shard(shard).iter().map(next_range).collect()
        };
        let shards = || (0..placement.shards()).map(ShardId);
        Self {
            codec,
            encoder,
            variables: layout.ranges().collect(),
            shards: shards().map(ranges).collect(),
            decodes_lazily: apply.decodes_during_update(codec),
            decoded: shards().map(|shard| vec![1e-6; placement.values_of(shard) as usize]).collect(),
            part: AlignedFloats::default(),
            step: Step(0),
            learning_rate: NEGLIGIBLE_LEARNING_RATE,
        }
    }

    /// Encodes a gradient for each shard and applies it. Returns how many bytes are sent.
    fn push(&mut self, gradient: &[f32], stores: &Stores) -> anyhow::Result<usize> {
        let bytes = match self.encode(gradient) {
            Some(payloads) => self.apply(&payloads, &mut stores.0.lock())?,
            None => {
                for (decoded, store) in self.decoded.iter().zip(&mut *stores.0.lock()) {
                    store.apply(
                        StepGradient::Mean(&[Contribution { values: decoded, count: 1 }]),
                        self.learning_rate,
                    );
                }
                sparse_wire_bytes(cast_slice(gradient))
            }
        };
        self.encoder.apply_feedback(ResidualFeedback::Committed);
        self.step = self.step.next();
        Ok(bytes)
    }

    /// Decodes and applies the payload for each shard. Returns how many bytes are sent.
    fn apply(&mut self, payloads: &[Payload], stores: &mut [ParameterStore]) -> anyhow::Result<usize> {
        let parts = self.shards.iter().zip(&mut self.decoded).zip(stores).zip(payloads);
        for (((ranges, decoded), store), payload) in parts {
            let payload = &payload[..];
            if self.decodes_lazily {
                let undecoded = LazyGradient::new(self.codec, ranges.clone(), payload)?;
                store.apply(StepGradient::Encoded(&undecoded), self.learning_rate);
                continue;
            }
            self.codec.decode_places(ranges.iter().cloned(), payload, decoded)?;
            store
                .apply(StepGradient::Mean(&[Contribution { values: decoded, count: 1 }]), self.learning_rate);
        }
        Ok(payloads.iter().map(|payload| sparse_wire_bytes(payload)).sum())
    }

    /// Returns the payloads for all shards, or `None` if the codec sends the gradient's raw bytes.
    fn encode(&mut self, gradient: &[f32]) -> Option<Vec<Payload>> {
        let Self { encoder, part, variables, step, .. } = self;
        if !Encoder::supports_parts(self.codec) {
            if self.codec != Codec::F32 {
                part.make(gradient.len());
                part.copy_from_slice(gradient);
            }
            return encoder.encode(part, ClientId(0), *step);
        }
        encoder.begin_parts(ClientId(0), *step);
        for variable in variables {
            for from in variable.clone().step_by(ENCODE_CHUNK_ELEMENTS) {
                let range = from..variable.end.min(from + ENCODE_CHUNK_ELEMENTS);
                part.make(range.len());
                part.copy_from_slice(&gradient[range]);
                encoder.encode_part(from, part);
            }
        }
        Some(encoder.end_parts())
    }
}

/// The approximate number of elements that a worker encodes at a time.
const ENCODE_CHUNK_ELEMENTS: usize = 32_768;

/// Encodes parameters as a shard does, and decodes them as a worker does.
struct PullWorkload {
    codec: Codec,
    scratch: CodecScratch,
    /// A reusable buffer for one encoded variable.
    bytes: Vec<u8>,
    /// The decoded parameters of the whole model.
    out: AlignedFloats,
}

impl PullWorkload {
    fn new(codec: Codec, values: usize) -> Self {
        Self { codec, scratch: CodecScratch::default(), bytes: Vec::new(), out: AlignedFloats::zeros(values) }
    }

    /// Encodes and decodes all variables, and returns the number of encoded bytes. Parameters that are sent
    /// as raw `f32` need neither step.
    fn pull(&mut self, layout: &Layout, values: &[f32]) -> anyhow::Result<usize> {
        if self.codec == Codec::F32 {
            return Ok(size_of_val(values));
        }
        let mut sum = 0;
        for (number, range) in (0..).zip(layout.ranges()) {
            let variable = &values[range.clone()];
            self.bytes.clear();
            let purpose = RngPurpose::PushRounding { source: 0, variable: number, step: 0 };
            let chosen = self.codec.prepare(variable, 1, purpose, &mut self.scratch);
            chosen.append(self.codec, (0, variable), None, &mut self.bytes);
            sum += self.bytes.len();
            self.codec.decode(&self.bytes, &mut self.out[range])?;
        }
        Ok(sum)
    }
}

/// Returns the number of versions between two pulls by the same worker. While one worker computes, the
/// others' pushes create versions, either one per push or one per group of pushes.
fn versions_between_pulls(plan: &Plan) -> u32 {
    let workers = plan.cluster.workers;
    match plan.mode {
        Mode::Sync { .. } => 1,
        Mode::Softsync { buffer, .. } => workers.div_ceil(buffer.max(1)),
        _ => workers,
    }
}

/// Returns the size of a pull reply that omits unchanged parameters, after applying the gradients that arrive
/// between two pulls. Returns `None` if the plan always sends all parameters.
pub(crate) fn changed_pull_bytes(
    plan: &Plan,
    layout: &Layout,
    mut compute: impl FnMut(&mut [f32]),
) -> anyhow::Result<Option<usize>> {
    let (apply, codec, placement) = (mode_rules(plan).0, plan.codecs.pull, plan.placement()?);
    if !apply.encodes_during_update(codec) || plan.cluster.replicas > 0 {
        return Ok(None);
    }
    let stores = Stores::with_setup(plan, layout, |store| store.set_pull_codec(codec))?;
    // Lossless codecs do not encode in this benchmark, so their gradients are pushed as bf16, which has the
    // same zeros.
    let is_exact = matches!(plan.codecs.push, Codec::F32 | Codec::Factors);
    let push = if is_exact { Codec::Bf16 } else { plan.codecs.push };
    let encoder = Encoder::new(push, plan.seed, layout, &placement);
    let mut pushing = PushWorkload::new(encoder, apply, push, layout, &placement);
    pushing.learning_rate = REALISTIC_LEARNING_RATE;
    let (mut gradient, between) =
        (AlignedFloats::zeros(layout.total() as usize), u64::from(versions_between_pulls(plan)));
    let mut wire_bytes = 0;
    // The store only knows which parameters changed from the second version onward.
    for _ in 0..between + 2 {
        compute(&mut gradient);
        pushing.push(&gradient, &stores)?;
        wire_bytes = 0;
        for store in stores.0.lock().iter_mut() {
            let snapshot = store.snapshot(Step(0), UpdateCounters::default());
            let cached_version = Version(snapshot.version.0.saturating_sub(between));
            for (_, values) in snapshot.encoded_since(None, &[], codec) {
                let unchanged: Vec<_> =
                    values.unchanged_ranges(cached_version, codec, GAP_BYTES_MIN).collect();
                let bytes = match values {
                    WireSlice::Raw(values, _) => bytes_of(values),
                    WireSlice::Encoded(values) => Bytes::copy_from_slice(&values.bytes),
                };
                let mut payload = SparsePayload::default();
                payload.push(&bytes, unchanged);
                wire_bytes += payload.wire_bytes();
            }
        }
    }
    Ok(Some(wire_bytes))
}

/// A benchmark workload that applies patches to pulled parameters. Writing the patches is part of each
/// update, so it is not measured here.
struct PatchWorkload {
    /// The patch format of the pull codec.
    patch: Patch,
    /// The patch for each variable.
    bytes: Vec<Vec<u8>>,
    /// The worker's copy of each variable, to which the patches are applied.
    slices: Vec<Vec<f32>>,
    /// The number of patches in one pull reply.
    versions: usize,
}

impl PatchWorkload {
    fn new(patch: Patch, plan: &Plan, layout: &Layout, values: &[f32]) -> Self {
        let variables: Vec<&[f32]> = layout.ranges().map(|range| &values[range]).collect();
        let write = |variable: &&[f32]| {
            let mut bytes = Vec::new();
            patch.write(variable, &mut vec![0.0; variable.len()], &mut bytes);
            bytes
        };
        let bytes = variables.iter().map(write).collect();
        let slices = variables.iter().map(|variable| variable.to_vec()).collect();
        Self { patch, bytes, slices, versions: versions_between_pulls(plan) as usize }
    }

    /// Applies the patches of one pull reply, and returns their total size in bytes.
    fn apply(&mut self) -> anyhow::Result<usize> {
        for (bytes, slice) in self.bytes.iter().zip(&mut self.slices) {
            for _ in 0..self.versions {
                self.patch.apply(bytes, slice)?;
            }
        }
        Ok(self.bytes.iter().map(Vec::len).sum::<usize>() * self.versions)
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::layout::{Initializer, Variable};
    use windlass_common::optimizer::Optimizer;
    use windlass_common::plan::StalenessScaling;
    use windlass_worker_core::ResidualVersion;

    use super::*;

    #[test]
    fn residual_stays_bounded_over_repeated_measurements() {
        let layout = Layout::new(vec![Variable::new("w", &[40, 50], Initializer::Zeros)]).unwrap();
        let placement = Placement::new(&layout, 1).unwrap();
        let gradient: Vec<f32> = (0..2000_u16).map(|i| f32::from(i % 13) - 6.0).collect();
        for codec in Codec::all().into_iter().filter(|codec| codec.is_biased()) {
            for apply in [
                ApplyRule::HoldAll,
                ApplyRule::Immediate { scaling: StalenessScaling::None, compensation: None },
            ] {
                let encoder = Encoder::new(codec, 1, &layout, &placement);
                let mut pushing = PushWorkload::new(encoder, apply, codec, &layout, &placement);
                let sgd = "sgd".parse::<Optimizer>().unwrap();
                let store = ParameterStore::new(&layout, &placement, ShardId(0), sgd, 1, Cadence::Never);
                let stores = Stores(Arc::new(Mutex::new(vec![store])));
                for _ in 0..301 {
                    pushing.push(&gradient, &stores).unwrap();
                }
                // One codec sends only 1% of the 2,000 elements per push, so an element's residual grows
                // until it is selected.
                let residual =
                    pushing.encoder.export_residuals(0, ResidualVersion::Current, true).remove(0).1;
                let largest = residual.iter().fold(0.0, |largest: f32, residual| largest.max(residual.abs()));
                assert!(0.0 < largest && largest < 301.0 * 6.0, "{codec}: {largest}");
            }
        }
    }
}
