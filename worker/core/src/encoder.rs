//! Encodes what a worker pushes, with error feedback (Karimireddy et al. 2019, algorithm 1).
//!
//! The residual e of a client is what the codec has left out of its pushes so far. It is added to the
//! client's next gradient g, and the sum p = g + e is sent as C(p). The new residual is p - C(p). If a push
//! does not count, all of p is the residual, which is p - C(p) plus what was sent: neither g nor p has to be
//! kept.
//!
//! Karimireddy et al. add the residual to rate times gradient. Here it is added to the gradient, and takes
//! the rate of the step in which it is sent, because the servers choose the rate: a function of the examples
//! applied, scaled by staleness, in an optimizer that may keep momentum. With sgd at a constant rate both are
//! the same.
//!
//! Encoding writes the new residual beside the old one, and only [`ResidualFeedback::PushResult`] swaps them. So a
//! gradient that is computed again, for a push that never was, finds the same residual, and the push has the
//! same bits.

mod factored;

fn slice_byte_ranges(codec: Codec, slices: &[SliceRange]) -> Vec<Range<usize>> {
    let mut end = 0;
    let bytes = |slice: &SliceRange| {
        let begin = end;
        end += codec.fixed_bytes(slice.part.elements).map_or(0, |bytes| bytes as usize);
        begin..end
    };
    slices.iter().map(bytes).collect()
}

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use windlass_common::codec::factors::FactoredGradient;
use windlass_common::codec::{Codec, CodecScratch, PreparedCodec, TopKSelection};
use windlass_common::ids::{ClientId, Step};
use windlass_common::kernels::floats::{AlignedFloats, add};
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::{Plan, UpdateRule};
use windlass_common::recycler::Recycler;
use windlass_common::rng::RngPurpose;
use windlass_common::slice_map::{SliceMap, SliceRange};

use crate::event::{AckPolicy, ResidualFeedback, ResidualVersion};
use factored::FactoredSlices;

/// The encoded slices of one shard. Their memory is used again when nothing reads them any more.
pub type Payload = Arc<Vec<u8>>;

/// Free payloads of each shard that are kept for reuse. The memory of others is given back.
const POOLED_PAYLOADS_MAX: usize = 4;

/// Encodes the gradients of one worker.
#[derive(Clone, Debug)]
pub struct Encoder {
    codec: Codec,
    seed: u64,
    /// Where each variable lies in the flat buffer.
    variables: Vec<Range<usize>>,
    /// Which variables are running statistics; empty if none is. Each push corrects those toward the latest batches, so
    /// corrections that are delayed in a residual would add up and overshoot.
    is_statistic: Vec<bool>,
    slice_map: SliceMap,
    /// Where the bytes of each slice lie in the payload of its shard, if the codec gives slices a fixed length.
    byte_ranges: Vec<Vec<Range<usize>>>,
    prepared_codecs: Vec<PreparedCodec>,
    scratch: CodecScratch,
    /// Payloads of each shard, whose memory is used again once they have been sent.
    payload_pools: Vec<Recycler<Vec<u8>>>,
    /// The payloads of a push that is encoded in parts, until all parts are there.
    partial_payloads: Vec<Payload>,
    /// The same for a codec whose slices have no fixed length.
    factored: Option<FactoredSlices>,
    /// The payloads of the push on its way, for each shard, with the slices that each payload has.
    in_flight_payloads: Vec<Vec<(Range<usize>, Payload)>>,
    /// The residuals of clients that have pushed.
    residuals: BTreeMap<ClientId, Residual>,
    /// The residuals from before the pushes for a round that may not be over, of clients that have pushed for
    /// it.
    pre_round_residuals: BTreeMap<ClientId, (Step, Option<Residual>)>,
    retains_pre_round_residuals: bool,
    /// Clients whose residuals were restored by shards, with these shards. The slices of other shards are not
    /// known yet.
    restored_from_shards: BTreeMap<ClientId, BTreeSet<usize>>,
    /// The number of the residual that each shard has, for each client.
    exported_residual_ids: Vec<BTreeMap<ClientId, u64>>,
    /// Residuals made so far, which numbers them.
    last_residual_id: u64,
    /// The client and the step of the push on its way.
    pending_push: Option<(ClientId, Step)>,
    /// The client's residual if that push is taken.
    pending_residual: AlignedFloats,
    /// Memory for a residual that is not in use.
    spare_residual: Option<AlignedFloats>,
}

/// What has been left out of the pushes of one client so far.
#[derive(Clone, Debug)]
struct Residual {
    /// Tells it from every other residual of this encoder.
    id: u64,
    values: AlignedFloats,
}

impl Encoder {
    /// The encoder of a worker that has pushed nothing yet.
    pub fn new(codec: Codec, seed: u64, layout: &Layout, placement: &Placement) -> Self {
        let variables: Vec<_> = layout.ranges().collect();
        let slice_map = SliceMap::new(layout, placement);
        let byte_ranges = (0..slice_map.shards())
            .map(|shard| slice_byte_ranges(codec, slice_map.shard_slices(shard)))
            .collect();
        let pending_residual =
            AlignedFloats::zeros(if codec.is_biased() { layout.total() as usize } else { 0 });
        let factored = (codec == Codec::Factors).then(|| FactoredSlices::new(&slice_map));
        let exported_residual_ids = vec![BTreeMap::new(); placement.shards() as usize];
        let (payload_pools, in_flight_payloads) = (
            vec![Recycler::default(); exported_residual_ids.len()],
            vec![Vec::new(); exported_residual_ids.len()],
        );
        Self {
            codec,
            seed,
            variables,
            is_statistic: Vec::new(),
            slice_map,
            byte_ranges,
            prepared_codecs: Vec::new(),
            scratch: CodecScratch::default(),
            payload_pools,
            partial_payloads: Vec::new(),
            factored,
            in_flight_payloads,
            residuals: BTreeMap::new(),
            pre_round_residuals: BTreeMap::new(),
            retains_pre_round_residuals: false,
            restored_from_shards: BTreeMap::new(),
            exported_residual_ids,
            last_residual_id: 0,
            pending_push: None,
            pending_residual,
            spare_residual: None,
        }
    }

    /// Makes this an encoder for pushes that are held until a round is over. Until then it remembers the
    /// residuals from before them. A push that is made again for the same round is encoded as if the first
    /// had never been.
    #[must_use]
    pub fn with_rounds(self) -> Self {
        Self { retains_pre_round_residuals: self.codec.is_biased(), ..self }
    }

    /// The encoder for what workers push in a run.
    pub fn from_plan(plan: &Plan, layout: &Layout, placement: &Placement) -> Self {
        let is_statistic = plan.model.updates.iter().map(|rule| *rule == UpdateRule::Change).collect();
        let encoder = Self { is_statistic, ..Self::new(plan.codecs.push, plan.seed, layout, placement) };
        if AckPolicy::from_plan(plan) == AckPolicy::HeldInRound { encoder.with_rounds() } else { encoder }
    }

    /// Encodes a gradient of the whole model, or a client's pseudo-gradient, into a payload for each shard.
    /// The client's residual is added to the gradient in place. `None` if there is nothing to encode: the
    /// payload is the values.
    ///
    /// # Panics
    /// If the gradient is not as long as the model.
    pub fn encode(&mut self, gradient: &mut [f32], client: ClientId, step: Step) -> Option<Vec<Payload>> {
        if self.codec == Codec::F32 {
            return None;
        }
        let values = self.variables.last().map_or(0, |variable| variable.end);
        assert_eq!(gradient.len(), values, "a gradient has a value for each of the model");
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

    /// Whether parts of a gradient can be encoded as it is made, by [`encode_part`](Self::encode_part).
    pub fn supports_parts(codec: Codec) -> bool {
        codec.is_narrow() || codec == Codec::Factors
    }

    /// Begins a push that is encoded part by part, in any order, as its values become known. A push that was
    /// begun before and not ended is dropped.
    ///
    /// # Panics
    /// If this codec [takes no parts](Self::supports_parts).
    pub fn begin_parts(&mut self, client: ClientId, step: Step) {
        assert!(Self::supports_parts(self.codec), "a part can be encoded by itself");
        self.begin_push(client, step);
        self.prepare(None, client, step);
        self.partial_payloads.clear();
        if let Some(slices) = &mut self.factored {
            return slices.clear();
        }
        for shard in 0..self.slice_map.shards() {
            let mut payload = self.take_buffer(shard);
            let length = self.byte_ranges[shard].last().map_or(0, |bytes| bytes.end);
            Arc::get_mut(&mut payload).expect("nobody reads it").resize(length, 0);
            self.partial_payloads.push(payload);
        }
    }

    /// Encodes the values from number `from` of the flat buffer on. The client's residual is added to them in
    /// place.
    ///
    /// # Panics
    /// If a variable is cut at a number that is not a multiple of 64.
    pub fn encode_part(&mut self, from: usize, values: &mut [f32]) {
        if let Some(slices) = &mut self.factored {
            return slices.write(&self.slice_map, from, values);
        }
        self.add_residual(from, values);
        for (piece, overlap) in self.slice_map.overlapping(from..from + values.len()) {
            let payload = Arc::get_mut(&mut self.partial_payloads[piece.shard]).expect("nobody reads it yet");
            let (place, at) = ((piece.start, piece.flat.len()), overlap.start - piece.flat.start);
            let values = &values[overlap.start - from..overlap.end - from];
            let residual = self.codec.is_biased().then(|| &mut self.pending_residual[overlap]);
            let bytes = &mut payload[self.byte_ranges[piece.shard][piece.index].clone()];
            self.prepared_codecs[piece.variable.index()].encode_part(place, at, values, residual, bytes);
        }
    }

    /// Whether the gradient of a variable can be encoded as its sufficient factors, with this many terms in
    /// each sum and values in each row. The codec must be the one for factors, and these must take no more
    /// bytes than the values.
    pub fn supports_product(&self, variable: Range<usize>, terms: usize, columns: usize) -> bool {
        self.factored.is_some() && FactoredSlices::factors_fit(&self.slice_map, variable, terms, columns)
    }

    /// Encodes the gradient of a variable, which lies at this range of the flat buffer, as its factors.
    ///
    /// # Panics
    /// If the variable [cannot be encoded so](Self::supports_product).
    pub fn encode_product(&mut self, variable: Range<usize>, product: &FactoredGradient<'_>) {
        let slices = self.factored.as_mut().expect("the codec takes products");
        slices.write_product(&self.slice_map, variable, product);
    }

    /// Ends a push of which every part has been encoded, and returns its payloads.
    pub fn end_parts(&mut self) -> Vec<Payload> {
        if let Some(slices) = self.factored.take() {
            for shard in 0..self.slice_map.shards() {
                let mut payload = self.take_buffer(shard);
                let out = Arc::get_mut(&mut payload).expect("nobody reads it");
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

    /// Begins a push whose slices are encoded one by one, in any order, as their values become known: with
    /// [`encode_slice`](Self::encode_slice).
    ///
    /// # Panics
    /// If this codec must know a whole variable in order to encode a slice ([`Codec::is_elementwise`]).
    pub fn begin_slices(&mut self, client: ClientId, step: Step) {
        assert!(self.codec.is_elementwise(), "a slice can be encoded by itself");
        self.begin_push(client, step);
        self.prepare(None, client, step);
    }

    /// Encodes one slice of a shard, the `index`-th of its payload. The client's residual is added to the
    /// values in place.
    ///
    /// # Panics
    /// If there are not as many values as the slice has.
    pub fn encode_slice(&mut self, shard: usize, index: usize, values: &mut [f32]) -> Payload {
        let SliceRange { variable, start, flat, .. } = &self.slice_map.shard_slices(shard)[index];
        assert_eq!(values.len(), flat.len(), "the values of a slice");
        self.add_residual(flat.start, values);
        let mut out = vec![0; self.byte_ranges[shard][index].len()];
        let residual = self.codec.is_biased().then(|| &mut self.pending_residual[flat.clone()]);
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
        if !self.codec.is_biased() {
            return;
        }
        self.pending_push = Some((client, step));
        self.in_flight_payloads.iter_mut().for_each(Vec::clear);
        self.restored_from_shards.remove(&client);
        // A push for a later step shows that the rounds before it are over.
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

    /// Adds the residual of the client whose push is encoded to the values from number `from` of the flat
    /// buffer on.
    fn add_residual(&self, from: usize, values: &mut [f32]) {
        if let Some(residual) = self.pending_push.and_then(|(client, _)| self.residuals.get(&client)) {
            add(values, &residual.values[from..from + values.len()]);
        }
    }

    /// Chooses what the codec has to know of each variable. Without a gradient that is only what does not
    /// depend on it.
    fn prepare(&mut self, gradient: Option<&[f32]>, client: ClientId, step: Step) {
        self.prepared_codecs.clear();
        for (variable, range) in (0_u32..).zip(&self.variables) {
            let purpose = RngPurpose::PushRounding { source: client.0, variable, step: step.0 };
            let values = gradient.map_or(&[][..], |gradient| &gradient[range.clone()]);
            self.prepared_codecs.push(match self.codec {
                Codec::TopK { share: fraction }
                    if self.is_statistic.get(variable as usize) == Some(&true) =>
                {
                    PreparedCodec::TopK { selection: TopKSelection::ALL, fraction }
                }
                codec => codec.prepare(values, self.seed, purpose, &mut self.scratch),
            });
        }
    }

    /// Memory for a payload: that of one that nothing reads any more, or else new memory.
    fn take_buffer(&mut self, shard: usize) -> Payload {
        self.payload_pools[shard].take().unwrap_or_default()
    }

    /// Keeps a payload, so that its memory is used again when nothing reads it any more.
    fn recycle(&mut self, shard: usize, payload: &Payload) {
        self.payload_pools[shard].recycle(Arc::clone(payload));
        self.payload_pools[shard].trim_free(POOLED_PAYLOADS_MAX);
    }

    fn encode_shard(&mut self, shard: usize, gradient: &[f32]) -> Payload {
        let mut buffer = self.take_buffer(shard);
        let bytes = Arc::get_mut(&mut buffer).expect("nobody reads it");
        bytes.clear();
        for SliceRange { variable, start, flat, .. } in self.slice_map.shard_slices(shard) {
            let residual = self.codec.is_biased().then(|| &mut self.pending_residual[flat.clone()]);
            let slice = (*start, &gradient[flat.clone()]);
            self.prepared_codecs[variable.index()].append(self.codec, slice, residual, bytes);
        }
        self.recycle(shard, &buffer);
        buffer
    }

    /// Keeps what was encoded for each shard until the result of the push is known.
    fn track_in_flight(&mut self, payloads: Vec<Payload>) -> Vec<Payload> {
        if self.codec.is_biased() {
            for (shard, payload) in payloads.iter().enumerate() {
                self.in_flight_payloads[shard]
                    .push((0..self.slice_map.shard_slices(shard).len(), Arc::clone(payload)));
            }
        }
        payloads
    }

    /// Takes in the result of the push that was encoded last.
    pub fn apply_feedback(&mut self, feedback: ResidualFeedback) {
        match feedback {
            ResidualFeedback::Unused { shard } if self.pending_push.is_some() => {
                // A second report changes nothing.
                for (slices, payload) in std::mem::take(&mut self.in_flight_payloads[shard]) {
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

    /// Adds what was sent of these slices of a shard to the residual.
    fn return_to_residual(&mut self, shard: usize, slices: Range<usize>, payload: &[u8]) {
        let slices = &self.slice_map.shard_slices(shard)[slices];
        let lengths = || slices.iter().map(|piece| piece.flat.len());
        let mut values = vec![0.0; lengths().sum()];
        self.codec.decode_payload(lengths(), payload, &mut values).expect("it was encoded here");
        let mut rest = values.as_slice();
        for SliceRange { flat, .. } in slices {
            let (head, tail) = rest.split_at(flat.len());
            add(&mut self.pending_residual[flat.clone()], head);
            rest = tail;
        }
    }

    /// Replaces the client's residual by that of its push.
    fn commit_residual(&mut self, client: ClientId, step: Step) {
        self.last_residual_id += 1;
        let values = std::mem::take(&mut self.pending_residual);
        let before = self.residuals.insert(client, Residual { id: self.last_residual_id, values });
        if self.retains_pre_round_residuals {
            self.pre_round_residuals.insert(client, (step, before));
        } else if let Some(before) = before {
            // Two buffers take turns, so that little memory is touched.
            self.spare_residual = Some(before.values);
        }
        self.pending_residual = self.spare_residual.take().unwrap_or_else(|| {
            AlignedFloats::zeros(self.variables.last().map_or(0, |variable| variable.end))
        });
    }

    /// Takes in a client's residual from a shard: its slices end to end. Nothing changes if the residual of
    /// this client is known here.
    ///
    /// # Errors
    /// If there are not as many values as the shard has. The error is their right number.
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
        let zeros = || Residual {
            id,
            values: AlignedFloats::zeros(self.variables.last().map_or(0, |variable| variable.end)),
        };
        let residual = self.residuals.entry(client).or_insert_with(zeros);
        let mut rest = values;
        for SliceRange { flat, .. } in self.slice_map.shard_slices(shard) {
            let (head, tail) = rest.split_at(flat.len());
            residual.values[flat.clone()].copy_from_slice(head);
            rest = tail;
        }
        self.restored_from_shards.entry(client).or_default().insert(shard);
        self.exported_residual_ids[shard].insert(client, residual.id);
        Ok(())
    }

    /// The residuals that a shard is given for a checkpoint, by client: its slices end to end. With `all` it
    /// is given every residual, otherwise those that it does not have as they are. It is given none that it
    /// may be about to restore here.
    pub fn export_residuals(
        &mut self,
        shard: usize,
        version: ResidualVersion,
        all: bool,
    ) -> Vec<(ClientId, Vec<f32>)> {
        if all {
            self.exported_residual_ids[shard].clear();
        }
        let mut exported = Vec::new();
        for (&client, residual) in &self.residuals {
            if self.restored_from_shards.get(&client).is_some_and(|shards| !shards.contains(&shard)) {
                continue;
            }
            let selected = match (version, self.pre_round_residuals.get(&client)) {
                (ResidualVersion::Before(step), Some((pushed, before))) if *pushed >= step => before.as_ref(),
                _ => Some(residual),
            };
            let Some(Residual { id, values }) = selected else { continue };
            if self.exported_residual_ids[shard].insert(client, *id) == Some(*id) {
                continue;
            }
            let slices = self.slice_map.shard_slices(shard).iter().map(|piece| &values[piece.flat.clone()]);
            exported.push((client, slices.collect::<Vec<_>>().concat()));
        }
        exported
    }
}
