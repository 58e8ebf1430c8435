//! Encodes a worker's pushes, with error feedback (Karimireddy et al. 2019, algorithm 1).
//!
//! The `Encoder` stores a residual e for each client, which is the accumulated compression error of its
//! pushes. It adds e to the client's next gradient g, and sends the sum p = g + e as C(p). The new residual
//! is p - C(p). If a push is not applied, all of p becomes the residual. That equals p - C(p) plus the
//! decoded payload, so neither g nor p has to be retained.
//!
//! Karimireddy et al. add the residual to the gradient times the learning rate. Here it is added to the
//! unscaled gradient and gets the learning rate of the step in which it is sent, because the servers choose
//! that rate: it depends on the examples applied, is scaled by staleness, and feeds an optimizer that may
//! have momentum. For SGD with a constant learning rate, the two are equivalent.
//!
//! Encoding writes the new residual to a separate buffer, and only [`ResidualFeedback::Committed`] swaps it
//! in. A gradient that is recomputed after an undone push therefore sees the same residual and produces a
//! bitwise identical push.

mod factored;
mod on_device;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use windlass_common::codec::factors::FactoredGradient;
use windlass_common::codec::{Codec, CodecScratch, PreparedCodec};
use windlass_common::ids::{ClientId, Step};
use windlass_common::kernels::floats::{AlignedFloats, add, copy_sparse, is_zeroed};
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::Plan;
use windlass_common::recycler::Recycler;
use windlass_common::rng::RngPurpose;
use windlass_common::slice_map::{SliceMap, SliceRange};

use crate::event::{AckPolicy, ResidualFeedback, ResidualVersion};
use factored::FactoredSlices;
pub use on_device::DevicePush;

/// The encoded slices for one shard. The buffer is reused once it has no readers.
pub type Payload = Arc<Vec<u8>>;

/// The maximum number of free payload buffers retained per shard. Any others are deallocated.
const POOLED_PAYLOADS_MAX: usize = 4;

/// Encodes the gradients of one worker.
#[derive(Clone, Debug)]
pub struct Encoder {
    codec: Codec,
    /// The run's seed, used for stochastic rounding.
    seed: u64,
    /// Where each variable lies in the flat buffer.
    variables: Vec<Range<usize>>,
    parameter_count: usize,
    /// The codec of each variable. Running statistics are sent exactly, and have no residual.
    variable_codecs: Vec<Codec>,
    /// Which variables the latest push omits; empty if it has all.
    is_omitted: Vec<bool>,
    /// Where each shard's slices lie in the flat gradient.
    slice_map: SliceMap,
    /// The byte range of each slice within its shard's payload, if the codec has a fixed length per slice.
    byte_ranges: Vec<Vec<Range<usize>>>,
    /// The codec state for the push being encoded, indexed by variable.
    prepared_codecs: Vec<PreparedCodec>,
    scratch: CodecScratch,
    /// Each shard's payload buffers, which are reused once they have been sent.
    payload_pools: Vec<Recycler<Vec<u8>>>,
    /// The incomplete payloads of a push that is being encoded in parts.
    partial_payloads: Vec<Payload>,
    /// The incomplete slices of a push with `Codec::Factors`, whose slices have no fixed length.
    factored: Option<FactoredSlices>,
    /// Each shard's payloads for the push in flight, with the range of slices that each payload covers.
    in_flight_payloads: Vec<Vec<(Range<usize>, Payload)>>,
    /// The residuals of clients that have pushed.
    residuals: BTreeMap<ClientId, Residual>,
    /// For each client that has pushed in a round that may still be open, that round and the client's
    /// residual before the push.
    pre_round_residuals: BTreeMap<ClientId, (Step, Option<Residual>)>,
    /// Whether a commit saves the previous residual, so that the push can be repeated in its round.
    retains_pre_round_residuals: bool,
    /// For each client whose residual is being restored, the shards that have supplied their part. The slices
    /// of other shards are not known yet.
    restored_from_shards: BTreeMap<ClientId, BTreeSet<usize>>,
    /// For each shard, the ID of the residual that it has for each client.
    exported_residual_ids: Vec<BTreeMap<ClientId, u64>>,
    /// The most recently assigned residual ID.
    last_residual_id: u64,
    /// The client and step of the push in flight.
    pending_push: Option<(ClientId, Step)>,
    /// The client's new residual, which takes effect if the push in flight is committed.
    pending_residual: AlignedFloats,
    /// The part of that push that a device has encoded.
    pending_on_device: Option<DevicePush>,
    /// An unused residual buffer, retained for reuse.
    spare_residual: Option<AlignedFloats>,
}

/// The accumulated compression error of one client's pushes.
#[derive(Clone, Debug)]
struct Residual {
    /// An ID that is unique among this encoder's residuals.
    id: u64,
    /// The error for each model parameter, laid out like the flat gradient.
    values: AlignedFloats,
    /// The push whose residual on a device takes the place of `values` for some variables.
    on_device: Option<DevicePush>,
}

impl Encoder {
    /// Creates an encoder with no residuals.
    pub fn new(codec: Codec, seed: u64, layout: &Layout, placement: &Placement) -> Self {
        let parameter_count = layout.total() as usize;
        let slice_map = SliceMap::new(layout, placement);
        let byte_ranges = (0..slice_map.shards())
            .map(|shard| slice_byte_ranges(codec, slice_map.shard_slices(shard)))
            .collect();
        let pending_residual = AlignedFloats::zeros(if codec.is_biased() { parameter_count } else { 0 });
        let factored = (codec == Codec::Factors).then(|| FactoredSlices::new(&slice_map));
        let (shards, mut variable_codecs) =
            (placement.shards() as usize, vec![codec; layout.variables().len()]);
        for slice in (0..shards).flat_map(|shard| slice_map.shard_slices(shard)) {
            variable_codecs[slice.variable.index()] = slice.part.codec(codec);
        }
        Self {
            codec,
            seed,
            variables: layout.ranges().collect(),
            parameter_count,
            variable_codecs,
            is_omitted: Vec::new(),
            slice_map,
            byte_ranges,
            prepared_codecs: Vec::new(),
            scratch: CodecScratch::default(),
            payload_pools: vec![Recycler::default(); shards],
            partial_payloads: Vec::new(),
            factored,
            in_flight_payloads: vec![Vec::new(); shards],
            residuals: BTreeMap::new(),
            pre_round_residuals: BTreeMap::new(),
            retains_pre_round_residuals: false,
            restored_from_shards: BTreeMap::new(),
            exported_residual_ids: vec![BTreeMap::new(); shards],
            last_residual_id: 0,
            pending_push: None,
            pending_residual,
            pending_on_device: None,
            spare_residual: None,
        }
    }

    /// Configures the encoder for pushes that shards hold until their round closes. Until then, the encoder
    /// retains each client's previous residual, so a push that is repeated in the same round is encoded as if
    /// it were the first.
    #[must_use]
    pub fn with_rounds(self) -> Self {
        Self { retains_pre_round_residuals: self.codec.is_biased(), ..self }
    }

    /// Creates the push encoder that a run's plan specifies.
    pub fn from_plan(plan: &Plan, layout: &Layout, placement: &Placement) -> Self {
        let encoder = Self::new(plan.codecs.push, plan.seed, layout, placement);
        if AckPolicy::from_plan(plan) == AckPolicy::HeldInRound { encoder.with_rounds() } else { encoder }
    }

    /// Encodes a gradient of the whole model, or a client's pseudo-gradient, into one payload per shard. The
    /// client's residual is added to `gradient` in place. Returns `None` for f32, where the gradient itself
    /// is the payload.
    ///
    /// # Panics
    /// If the gradient's length differs from the model's parameter count.
    pub fn encode(&mut self, gradient: &mut [f32], client: ClientId, step: Step) -> Option<Vec<Payload>> {
        if self.codec == Codec::F32 {
            return None;
        }
        assert_eq!(
            gradient.len(),
            self.parameter_count,
            "the gradient must have one element per model parameter"
        );
        if Self::supports_parts(self.codec) {
            self.begin_parts(client, step);
            self.encode_part(0, gradient);
            return Some(self.end_parts());
        }
        self.begin_push(client, step);
        self.add_residual(0, gradient);
        self.prepare(Some(gradient), client, step);
        let all = (0..self.slice_map.shards()).map(|shard| self.encode_shard(shard, gradient)).collect();
        Some(self.track_in_flight(all))
    }

    /// Like [`encode`](Self::encode), but omits each variable whose gradient and residual are zero, without
    /// writing to their memory. Also returns which variables those are.
    ///
    /// # Panics
    /// If the gradient is shorter than the model.
    pub fn encode_nonzero(
        &mut self,
        gradient: &mut [f32],
        client: ClientId,
        step: Step,
    ) -> (Vec<Payload>, Vec<bool>) {
        self.begin_push(client, step);
        self.encode_others(gradient, (client, step), &[], true)
    }

    /// Encodes the variables of the push that has begun, except for those that `is_encoded`.
    fn encode_others(
        &mut self,
        gradient: &mut [f32],
        (client, step): (ClientId, Step),
        is_encoded: &[bool],
        omits_zeros: bool,
    ) -> (Vec<Payload>, Vec<bool>) {
        for (variable, range) in self.variables.iter().enumerate() {
            if is_encoded.get(variable) == Some(&true) {
                self.is_omitted.push(true);
                continue;
            }
            let is_omitted = omits_zeros
                && is_zeroed(&gradient[range.clone()])
                && self
                    .residuals
                    .get(&client)
                    .is_none_or(|residual| is_zeroed(&residual.values[range.clone()]));
            self.is_omitted.push(is_omitted);
            if !is_omitted {
                self.add_residual(range.start, &mut gradient[range.clone()]);
            } else if self.codec.is_biased() && !is_zeroed(&self.pending_residual[range.clone()]) {
                self.pending_residual[range.clone()].fill(0.0);
            }
        }
        self.prepare(Some(gradient), client, step);
        let all = (0..self.slice_map.shards()).map(|shard| self.encode_shard(shard, gradient)).collect();
        (self.track_in_flight(all), self.is_omitted.clone())
    }

    fn omits(&self, variable: usize) -> bool {
        self.is_omitted.get(variable) == Some(&true)
    }

    /// Returns whether [`encode_part`](Self::encode_part) can encode a gradient incrementally with this
    /// codec, while the gradient is being computed.
    pub fn supports_parts(codec: Codec) -> bool {
        codec.is_narrow() || codec == Codec::Factors
    }

    /// Begins a push that is encoded part by part, in any order, as the gradient is computed. Any unfinished
    /// push is discarded.
    ///
    /// # Panics
    /// If the codec does not [support parts](Self::supports_parts).
    pub fn begin_parts(&mut self, client: ClientId, step: Step) {
        assert!(Self::supports_parts(self.codec), "the codec must support encoding in parts");
        self.begin_push(client, step);
        self.prepare(None, client, step);
        self.partial_payloads.clear();
        if let Some(slices) = &mut self.factored {
            return slices.clear();
        }
        for shard in 0..self.slice_map.shards() {
            let mut payload = self.take_buffer(shard);
            let length = self.byte_ranges[shard].last().map_or(0, |bytes| bytes.end);
            Arc::get_mut(&mut payload).expect("the buffer has no readers").resize(length, 0);
            self.partial_payloads.push(payload);
        }
    }

    /// Encodes `values`, which start at index `from` of the flat gradient. The client's residual is added to
    /// them in place.
    ///
    /// # Panics
    /// If the part splits a variable at an offset that is not a multiple of 64.
    pub fn encode_part(&mut self, from: usize, values: &mut [f32]) {
        if let Some(slices) = &mut self.factored {
            return slices.write(&self.slice_map, from, values);
        }
        self.add_residual(from, values);
        for (piece, overlap) in self.slice_map.overlapping(from..from + values.len()) {
            let payload = Arc::get_mut(&mut self.partial_payloads[piece.shard])
                .expect("the payload buffer is not shared");
            let (place, at) = ((piece.start, piece.flat.len()), overlap.start - piece.flat.start);
            let values = &values[overlap.start - from..overlap.end - from];
            let residual =
                piece.part.codec(self.codec).is_biased().then(|| &mut self.pending_residual[overlap]);
            let bytes = &mut payload[self.byte_ranges[piece.shard][piece.index].clone()];
            self.prepared_codecs[piece.variable.index()].encode_part(place, at, values, residual, bytes);
        }
    }

    /// Returns whether a variable's gradient can be encoded as sufficient factors, given the number of
    /// `terms` in each sum and of `columns` in each row. This requires `Codec::Factors`, and factors that
    /// take no more bytes than the dense gradient.
    pub fn supports_product(&self, variable: Range<usize>, terms: usize, columns: usize) -> bool {
        self.factored.is_some() && FactoredSlices::factors_fit(&self.slice_map, variable, terms, columns)
    }

    /// Encodes a variable's gradient as its factors. `variable` is its range in the flat gradient.
    ///
    /// # Panics
    /// If the variable [cannot be encoded as factors](Self::supports_product).
    pub fn encode_product(&mut self, variable: Range<usize>, product: &FactoredGradient<'_>) {
        let slices = self.factored.as_mut().expect("the codec supports factored gradients");
        slices.write_product(&self.slice_map, variable, product);
    }

    /// Finishes a push once all of its parts have been encoded, and returns its payloads.
    pub fn end_parts(&mut self) -> Vec<Payload> {
        if let Some(slices) = self.factored.take() {
            for shard in 0..self.slice_map.shards() {
                let mut payload = self.take_buffer(shard);
                let out = Arc::get_mut(&mut payload).expect("the buffer has no readers");
                out.clear();
                slices.append_payload(shard, out);
                self.partial_payloads.push(payload);
            }
            self.factored = Some(slices);
        }
        let parts = std::mem::take(&mut self.partial_payloads);
        for (shard, payload) in parts.iter().enumerate() {
            self.recycle(shard, payload);
        }
        self.track_in_flight(parts)
    }

    /// Begins a push whose slices are encoded individually with [`encode_slice`](Self::encode_slice), in any
    /// order, as the gradient is computed.
    ///
    /// # Panics
    /// If the codec needs a whole variable to encode a slice (see [`Codec::is_elementwise`]).
    pub fn begin_slices(&mut self, client: ClientId, step: Step) {
        assert!(self.codec.is_elementwise(), "the codec must support encoding slices independently");
        self.begin_push(client, step);
        self.prepare(None, client, step);
    }

    /// Encodes the slice at position `index` in a shard's payload. The client's residual is added to `values`
    /// in place.
    ///
    /// # Panics
    /// If the length of `values` differs from that of the slice.
    pub fn encode_slice(&mut self, shard: usize, index: usize, values: &mut [f32]) -> Payload {
        let SliceRange { part, variable, start, flat, .. } = &self.slice_map.shard_slices(shard)[index];
        assert_eq!(values.len(), flat.len(), "the element count must match the slice");
        self.add_residual(flat.start, values);
        let mut out = vec![0; self.byte_ranges[shard][index].len()];
        let residual = part.codec(self.codec).is_biased().then(|| &mut self.pending_residual[flat.clone()]);
        self.prepared_codecs[variable.index()].encode_part(
            (*start, flat.len()),
            0,
            values,
            residual,
            &mut out,
        );
        let encoded = Payload::new(out);
        if self.codec.is_biased() {
            self.in_flight_payloads[shard].push((index..index + 1, Arc::clone(&encoded)));
        }
        encoded
    }

    fn begin_push(&mut self, client: ClientId, step: Step) {
        self.begin_push_on(None, client, step);
        self.residuals.get_mut(&client).into_iter().for_each(Residual::download);
    }

    fn begin_push_on(&mut self, device: Option<DevicePush>, client: ClientId, step: Step) {
        self.is_omitted.clear();
        if !self.codec.is_biased() {
            return;
        }
        (self.pending_push, self.pending_on_device) = (Some((client, step)), device);
        self.in_flight_payloads.iter_mut().for_each(Vec::clear);
        self.restored_from_shards.remove(&client);
        self.return_to_step(client, step);
    }

    /// Gives a client the residual that its push for this step starts from.
    fn return_to_step(&mut self, client: ClientId, step: Step) {
        // A push for a later step implies that all earlier rounds have closed.
        for (_, (_, residual)) in self.pre_round_residuals.extract_if(.., |_, (round, _)| *round < step) {
            self.spare_residual = residual.map(|residual| residual.values).or(self.spare_residual.take());
        }
        if let Some((_, before)) = self.pre_round_residuals.remove(&client) {
            match before {
                Some(residual) => drop(self.residuals.insert(client, residual)),
                None => drop(self.residuals.remove(&client)),
            }
        }
    }

    /// Adds the current client's residual to `values`, which start at index `from` of the flat gradient.
    fn add_residual(&self, from: usize, values: &mut [f32]) {
        let Some(residual) = self.pending_push.and_then(|(client, _)| self.residuals.get(&client)) else {
            return;
        };
        let overlaps = self.slice_map.overlapping(from..from + values.len());
        for (_, overlap) in overlaps.filter(|(slice, _)| !slice.part.is_exact) {
            add(&mut values[overlap.start - from..overlap.end - from], &residual.values[overlap]);
        }
    }

    /// Prepares the codec's state for each variable. Without a gradient, only the data-independent state is
    /// prepared.
    fn prepare(&mut self, gradient: Option<&[f32]>, client: ClientId, step: Step) {
        self.prepared_codecs.clear();
        for (variable, range) in (0_u32..).zip(&self.variables) {
            let purpose = RngPurpose::PushRounding { source: client.0, variable, step: step.0 };
            let values = gradient.map_or(&[][..], |gradient| &gradient[range.clone()]);
            let index = variable as usize;
            let codec = if self.omits(index) { Codec::F32 } else { self.variable_codecs[index] };
            self.prepared_codecs.push(codec.prepare(values, self.seed, purpose, &mut self.scratch));
        }
    }

    /// Returns a pooled payload buffer that has no readers, or a new one.
    fn take_buffer(&mut self, shard: usize) -> Payload {
        self.payload_pools[shard].take().unwrap_or_default()
    }

    /// Adds a payload to the pool, so that its buffer is reused once it has no readers.
    fn recycle(&mut self, shard: usize, payload: &Payload) {
        self.payload_pools[shard].recycle(Arc::clone(payload));
        self.payload_pools[shard].trim_free(POOLED_PAYLOADS_MAX);
    }

    fn encode_shard(&mut self, shard: usize, gradient: &[f32]) -> Payload {
        let mut buffer = self.take_buffer(shard);
        let bytes = Arc::get_mut(&mut buffer).expect("the buffer has no readers");
        bytes.clear();
        for SliceRange { part, variable, start, flat, .. } in self.slice_map.shard_slices(shard) {
            if self.omits(variable.index()) {
                continue;
            }
            let residual = self.codec.is_biased().then(|| &mut self.pending_residual[flat.clone()]);
            let slice = (*start, &gradient[flat.clone()]);
            self.prepared_codecs[variable.index()].append(part.codec(self.codec), slice, residual, bytes);
        }
        self.recycle(shard, &buffer);
        buffer
    }

    /// Retains each shard's payload until the outcome of the push is known, if the codec uses error feedback.
    fn track_in_flight(&mut self, payloads: Vec<Payload>) -> Vec<Payload> {
        if self.codec.is_biased() {
            for (shard, payload) in payloads.iter().enumerate() {
                self.in_flight_payloads[shard]
                    .push((0..self.slice_map.shard_slices(shard).len(), Arc::clone(payload)));
            }
        }
        payloads
    }

    /// Updates the residuals according to the outcome of the most recently encoded push.
    pub fn apply_feedback(&mut self, feedback: ResidualFeedback) {
        match feedback {
            ResidualFeedback::Unused { shard } if self.pending_push.is_some() => {
                // Taking the payloads ensures that duplicate feedback has no effect.
                let payloads = std::mem::take(&mut self.in_flight_payloads[shard]);
                if !payloads.is_empty() {
                    self.return_device_slices(shard);
                }
                for (slices, payload) in payloads {
                    self.return_to_residual(shard, slices, &payload);
                }
            }
            ResidualFeedback::Unused { .. } => {}
            ResidualFeedback::Committed => {
                if let Some((client, step)) = self.pending_push.take() {
                    self.commit_residual(client, step);
                }
            }
            ResidualFeedback::Undone => self.pending_push = None,
            ResidualFeedback::Reset => {
                self.pending_push = None;
                self.residuals.clear();
                self.pre_round_residuals.clear();
                self.restored_from_shards.clear();
            }
        }
    }

    /// Decodes the payload that was sent for these slices of a shard, and adds it back to the pending
    /// residual.
    fn return_to_residual(&mut self, shard: usize, slices: Range<usize>, payload: &[u8]) {
        let slices = self.slice_map.shard_slices(shard)[slices].iter();
        let slices = Vec::from_iter(slices.filter(|slice| !self.omits(slice.variable.index())));
        let mut end = 0;
        let places = Vec::from_iter(slices.iter().map(|slice| {
            end += slice.flat.len();
            (slice.part.codec(self.codec), end - slice.flat.len()..end)
        }));
        let mut values = vec![0.0; end];
        Codec::decode_mixed(places.iter().cloned(), payload, &mut values)
            .expect("a payload from this encoder can be decoded");
        for (slice, (_, place)) in slices.iter().zip(places).filter(|(slice, _)| !slice.part.is_exact) {
            add(&mut self.pending_residual[slice.flat.clone()], &values[place]);
        }
    }

    /// Replaces the client's residual with the pending one.
    fn commit_residual(&mut self, client: ClientId, step: Step) {
        self.last_residual_id += 1;
        let values = std::mem::take(&mut self.pending_residual);
        let on_device = self.pending_on_device.take();
        let before = self.residuals.insert(client, Residual { id: self.last_residual_id, values, on_device });
        if self.retains_pre_round_residuals {
            self.pre_round_residuals.insert(client, (step, before));
        } else if let Some(before) = before {
            // Alternate between two buffers to keep the working set small.
            self.spare_residual = Some(before.values);
        }
        self.pending_residual =
            self.spare_residual.take().unwrap_or_else(|| AlignedFloats::zeros(self.parameter_count));
    }

    /// Restores a shard's part of a client's residual, given as the shard's slices concatenated. Has no
    /// effect if this encoder already has its own residual for the client.
    ///
    /// # Errors
    /// Returns the shard's element count if `values` has a different length, or if the codec uses no
    /// residuals.
    pub fn restore_residual(&mut self, shard: usize, client: ClientId, values: &[f32]) -> Result<(), usize> {
        let expected = self.slice_map.shard_slices(shard).iter().map(|piece| piece.flat.len()).sum();
        if values.len() != expected || !self.codec.is_biased() {
            return Err(expected);
        }
        let is_known =
            self.residuals.contains_key(&client) && !self.restored_from_shards.contains_key(&client);
        if is_known || self.pending_push.is_some_and(|(pending, _)| pending == client) {
            return Ok(());
        }
        self.last_residual_id += 1;
        let id = self.last_residual_id;
        let zeros = || Residual { id, values: AlignedFloats::zeros(self.parameter_count), on_device: None };
        let residual = self.residuals.entry(client).or_insert_with(zeros);
        let mut rest = values;
        for SliceRange { flat, .. } in self.slice_map.shard_slices(shard) {
            let (head, tail) = rest.split_at(flat.len());
            copy_sparse(&mut residual.values[flat.clone()], head);
            rest = tail;
        }
        self.restored_from_shards.entry(client).or_default().insert(shard);
        self.exported_residual_ids[shard].insert(client, residual.id);
        Ok(())
    }

    /// Returns a shard's part of each client's residual for a checkpoint, with the shard's slices
    /// concatenated.
    ///
    /// Unless `all` is set, residuals for which the shard has an up-to-date copy are omitted. A residual that
    /// the shard may still be about to restore to this encoder is always omitted.
    pub fn export_residuals(
        &mut self,
        shard: usize,
        version: ResidualVersion,
        all: bool,
    ) -> Vec<(ClientId, Vec<f32>)> {
        if all {
            self.exported_residual_ids[shard].clear();
        }
        let earlier = self.pre_round_residuals.values_mut().filter_map(|(_, before)| before.as_mut());
        self.residuals.values_mut().chain(earlier).for_each(Residual::download);
        let mut exported = Vec::new();
        for (&client, residual) in &self.residuals {
            if self.restored_from_shards.get(&client).is_some_and(|shards| !shards.contains(&shard)) {
                continue;
            }
            let selected = match (version, self.pre_round_residuals.get(&client)) {
                (ResidualVersion::Before(step), Some((pushed, before))) if *pushed >= step => before.as_ref(),
                _ => Some(residual),
            };
            let Some(Residual { id, values, .. }) = selected else { continue };
            if self.exported_residual_ids[shard].insert(client, *id) == Some(*id) {
                continue;
            }
            let slices = self.slice_map.shard_slices(shard);
            let (mut part, mut start) = (vec![0.0; slices.iter().map(|slice| slice.flat.len()).sum()], 0);
            for SliceRange { flat, .. } in slices {
                copy_sparse(&mut part[start..start + flat.len()], &values[flat.clone()]);
                start += flat.len();
            }
            exported.push((client, part));
        }
        exported
    }
}

fn slice_byte_ranges(codec: Codec, slices: &[SliceRange]) -> Vec<Range<usize>> {
    let mut end = 0;
    let bytes = |slice: &SliceRange| {
        let begin = end;
        end += slice.part.codec(codec).fixed_bytes(slice.part.elements).map_or(0, |bytes| bytes as usize);
        begin..end
    };
    slices.iter().map(bytes).collect()
}
