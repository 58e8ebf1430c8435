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
//! Encoding writes the new residual beside the old one, and only [`Feedback::PushResult`] swaps them. So a
//! gradient that is computed again, for a push that never was, finds the same residual, and the push has the
//! same bits.

mod factored;

fn bytes_of(codec: Codec, slices: &[SliceRange]) -> Vec<Range<usize>> {
    let mut end = 0;
    let bytes = |slice: &SliceRange| {
        let begin = end;
        end += codec.fixed_bytes(slice.part.values).map_or(0, |bytes| bytes as usize);
        begin..end
    };
    slices.iter().map(bytes).collect()
}

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use windlass_common::codec::factors::Product;
use windlass_common::codec::{Chosen, Codec, Kept, Scratch};
use windlass_common::ids::{ClientId, Step};
use windlass_common::kernels::floats::{Floats, add};
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::{Plan, UpdateRule};
use windlass_common::recycler::Recycler;
use windlass_common::rng::Purpose;
use windlass_common::slice_map::{SliceMap, SliceRange};

use crate::event::{AckPolicy, Feedback, ResidualVersion};
use factored::Slices;

/// The encoded slices of one shard. Their memory is used again when nothing reads them any more.
pub type Payload = Arc<Vec<u8>>;

/// Free payloads of each shard that are kept for reuse. The memory of others is given back.
const LENT_MAX: usize = 4;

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
    places: SliceMap,
    /// Where the bytes of each slice lie in the payload of its shard, if the codec gives slices a fixed length.
    bytes: Vec<Vec<Range<usize>>>,
    chosen: Vec<Chosen>,
    scratch: Scratch,
    /// Payloads of each shard, whose memory is used again once they have been sent.
    lent: Vec<Recycler<Vec<u8>>>,
    /// The payloads of a push that is encoded in parts, until all parts are there.
    parts: Vec<Payload>,
    /// The same for a codec whose slices have no fixed length.
    slices: Option<Slices>,
    /// The payloads of the push on its way, for each shard, with the slices that each payload has.
    sent: Vec<Vec<(Range<usize>, Payload)>>,
    /// The residuals of clients that have pushed.
    residuals: BTreeMap<ClientId, Residual>,
    /// The residuals from before the pushes for a round that may not be over, of clients that have pushed for
    /// it.
    before: BTreeMap<ClientId, (Step, Option<Residual>)>,
    keeps_before: bool,
    /// Clients whose residuals were restored by shards, with these shards. The slices of other shards are not
    /// known yet.
    recalled: BTreeMap<ClientId, BTreeSet<usize>>,
    /// The number of the residual that each shard has, for each client.
    given: Vec<BTreeMap<ClientId, u64>>,
    /// Residuals made so far, which numbers them.
    numbered: u64,
    /// The client and the step of the push on its way.
    pending: Option<(ClientId, Step)>,
    /// The client's residual if that push is taken.
    pending_residual: Floats,
    /// Memory for a residual that is not in use.
    spare: Option<Floats>,
}

/// What has been left out of the pushes of one client so far.
#[derive(Clone, Debug)]
struct Residual {
    /// Tells it from every other residual of this encoder.
    number: u64,
    values: Floats,
}

impl Encoder {
    /// The encoder of a worker that has pushed nothing yet.
    pub fn new(codec: Codec, seed: u64, layout: &Layout, placement: &Placement) -> Self {
        let variables: Vec<_> = layout.ranges().collect();
        let places = SliceMap::new(layout, placement);
        let bytes = (0..places.shards()).map(|shard| bytes_of(codec, places.of(shard))).collect();
        let pending_residual = Floats::zeros(if codec.is_biased() { layout.total() as usize } else { 0 });
        let slices = (codec == Codec::Factors).then(|| Slices::new(&places));
        let given = vec![BTreeMap::new(); placement.shards() as usize];
        let (lent, sent) = (vec![Recycler::default(); given.len()], vec![Vec::new(); given.len()]);
        Self {
            codec,
            seed,
            variables,
            is_statistic: Vec::new(),
            places,
            bytes,
            chosen: Vec::new(),
            scratch: Scratch::default(),
            lent,
            parts: Vec::new(),
            slices,
            sent,
            residuals: BTreeMap::new(),
            before: BTreeMap::new(),
            keeps_before: false,
            recalled: BTreeMap::new(),
            given,
            numbered: 0,
            pending: None,
            pending_residual,
            spare: None,
        }
    }

    /// Makes this an encoder for pushes that are held until a round is over. Until then it remembers the
    /// residuals from before them. A push that is made again for the same round is encoded as if the first
    /// had never been.
    #[must_use]
    pub fn in_rounds(self) -> Self {
        Self { keeps_before: self.codec.is_biased(), ..self }
    }

    /// The encoder for what workers push in a run.
    pub fn of(plan: &Plan, layout: &Layout, placement: &Placement) -> Self {
        let is_statistic = plan.model.updates.iter().map(|rule| *rule == UpdateRule::Change).collect();
        let encoder = Self { is_statistic, ..Self::new(plan.codecs.push, plan.seed, layout, placement) };
        if AckPolicy::of(plan) == AckPolicy::HeldInRound { encoder.in_rounds() } else { encoder }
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
        if Self::takes_parts(self.codec) {
            self.begin_parts(client, step);
            self.encode_part(0, gradient);
            return Some(self.end_parts());
        }
        self.begin(client, step);
        self.add_residual(0, gradient);
        self.prepare(Some(gradient), client, step);
        let all = (0..self.places.shards()).map(|shard| self.payload(shard, gradient)).collect();
        Some(self.keep(all))
    }

    /// Whether parts of a gradient can be encoded as it is made, by [`encode_part`](Self::encode_part).
    pub fn takes_parts(codec: Codec) -> bool {
        codec.is_narrow() || codec == Codec::Factors
    }

    /// Begins a push that is encoded part by part, in any order, as its values become known. A push that was
    /// begun before and not ended is dropped.
    ///
    /// # Panics
    /// If this codec [takes no parts](Self::takes_parts).
    pub fn begin_parts(&mut self, client: ClientId, step: Step) {
        assert!(Self::takes_parts(self.codec), "a part can be encoded by itself");
        self.begin(client, step);
        self.prepare(None, client, step);
        self.parts.clear();
        if let Some(slices) = &mut self.slices {
            return slices.begin();
        }
        for shard in 0..self.places.shards() {
            let mut payload = self.memory(shard);
            let length = self.bytes[shard].last().map_or(0, |bytes| bytes.end);
            Arc::get_mut(&mut payload).expect("nobody reads it").resize(length, 0);
            self.parts.push(payload);
        }
    }

    /// Encodes the values from number `from` of the flat buffer on. The client's residual is added to them in
    /// place.
    ///
    /// # Panics
    /// If a variable is cut at a number that is not a multiple of 64.
    pub fn encode_part(&mut self, from: usize, values: &mut [f32]) {
        if let Some(slices) = &mut self.slices {
            return slices.write(&self.places, from, values);
        }
        self.add_residual(from, values);
        for (piece, within) in self.places.within(from..from + values.len()) {
            let payload = Arc::get_mut(&mut self.parts[piece.shard]).expect("nobody reads it yet");
            let (place, at) = ((piece.start, piece.flat.len()), within.start - piece.flat.start);
            let values = &values[within.start - from..within.end - from];
            let residual = self.codec.is_biased().then(|| &mut self.pending_residual[within]);
            let bytes = &mut payload[self.bytes[piece.shard][piece.index].clone()];
            self.chosen[piece.variable.index()].encode_piece(place, at, values, residual, bytes);
        }
    }

    /// Whether the gradient of a variable can be encoded as its sufficient factors, with this many terms in
    /// each sum and values in each row. The codec must be the one for factors, and these must take no more
    /// bytes than the values.
    pub fn takes_product(&self, variable: Range<usize>, terms: usize, columns: usize) -> bool {
        self.slices.is_some() && Slices::fit(&self.places, variable, terms, columns)
    }

    /// Encodes the gradient of a variable, which lies at this range of the flat buffer, as its factors.
    ///
    /// # Panics
    /// If the variable [cannot be encoded so](Self::takes_product).
    pub fn encode_product(&mut self, variable: Range<usize>, product: &Product<'_>) {
        let slices = self.slices.as_mut().expect("the codec takes products");
        slices.write_product(&self.places, variable, product);
    }

    /// Ends a push of which every part has been encoded, and returns its payloads.
    pub fn end_parts(&mut self) -> Vec<Payload> {
        if let Some(slices) = self.slices.take() {
            for shard in 0..self.places.shards() {
                let mut payload = self.memory(shard);
                let out = Arc::get_mut(&mut payload).expect("nobody reads it");
                out.clear();
                slices.payload(shard, out);
                self.parts.push(payload);
            }
            self.slices = Some(slices);
        }
        let parts = std::mem::take(&mut self.parts);
        for (shard, payload) in parts.iter().enumerate() {
            self.lend(shard, payload);
        }
        self.keep(parts)
    }

    /// Begins a push whose slices are encoded one by one, in any order, as their values become known: with
    /// [`encode_slice`](Self::encode_slice).
    ///
    /// # Panics
    /// If this codec must know a whole variable in order to encode a slice ([`Codec::is_elementwise`]).
    pub fn begin_slices(&mut self, client: ClientId, step: Step) {
        assert!(self.codec.is_elementwise(), "a slice can be encoded by itself");
        self.begin(client, step);
        self.prepare(None, client, step);
    }

    /// Encodes one slice of a shard, the `index`-th of its payload. The client's residual is added to the
    /// values in place.
    ///
    /// # Panics
    /// If there are not as many values as the slice has.
    pub fn encode_slice(&mut self, shard: usize, index: usize, values: &mut [f32]) -> Payload {
        let SliceRange { variable, start, flat, .. } = &self.places.of(shard)[index];
        assert_eq!(values.len(), flat.len(), "the values of a slice");
        self.add_residual(flat.start, values);
        let mut out = vec![0; self.bytes[shard][index].len()];
        let residual = self.codec.is_biased().then(|| &mut self.pending_residual[flat.clone()]);
        self.chosen[variable.index()].encode_piece((*start, flat.len()), 0, values, residual, &mut out);
        let encoded = Payload::new(out);
        if self.codec.is_biased() {
            self.sent[shard].push((index..index + 1, Arc::clone(&encoded)));
        }
        encoded
    }

    fn begin(&mut self, client: ClientId, step: Step) {
        if !self.codec.is_biased() {
            return;
        }
        self.pending = Some((client, step));
        self.sent.iter_mut().for_each(Vec::clear);
        self.recalled.remove(&client);
        // A push for a later step shows that the rounds before it are over.
        for (_, (_, residual)) in self.before.extract_if(.., |_, (of, _)| *of < step) {
            self.spare = residual.map(|residual| residual.values).or(self.spare.take());
        }
        if let Some((_, before)) = self.before.remove(&client) {
            match before {
                Some(residual) => drop(self.residuals.insert(client, residual)),
                None => drop(self.residuals.remove(&client)),
            }
        }
    }

    /// Adds the residual of the client whose push is encoded to the values from number `from` of the flat
    /// buffer on.
    fn add_residual(&self, from: usize, values: &mut [f32]) {
        if let Some(residual) = self.pending.and_then(|(client, _)| self.residuals.get(&client)) {
            add(values, &residual.values[from..from + values.len()]);
        }
    }

    /// Chooses what the codec has to know of each variable. Without a gradient that is only what does not
    /// depend on it.
    fn prepare(&mut self, gradient: Option<&[f32]>, client: ClientId, step: Step) {
        self.chosen.clear();
        for (variable, range) in (0_u32..).zip(&self.variables) {
            let purpose = Purpose::PushRounding { source: client.0, variable, step: step.0 };
            let values = gradient.map_or(&[][..], |gradient| &gradient[range.clone()]);
            self.chosen.push(match self.codec {
                Codec::TopK { share } if self.is_statistic.get(variable as usize) == Some(&true) => {
                    Chosen::TopK { kept: Kept::ALL, share }
                }
                codec => codec.prepare(values, self.seed, purpose, &mut self.scratch),
            });
        }
    }

    /// Memory for a payload: that of one that nothing reads any more, or else new memory.
    fn memory(&mut self, shard: usize) -> Payload {
        self.lent[shard].take().unwrap_or_default()
    }

    /// Keeps a payload, so that its memory is used again when nothing reads it any more.
    fn lend(&mut self, shard: usize, payload: &Payload) {
        self.lent[shard].give(Arc::clone(payload));
        self.lent[shard].leave(LENT_MAX);
    }

    fn payload(&mut self, shard: usize, gradient: &[f32]) -> Payload {
        let mut lent = self.memory(shard);
        let bytes = Arc::get_mut(&mut lent).expect("nobody reads it");
        bytes.clear();
        for SliceRange { variable, start, flat, .. } in self.places.of(shard) {
            let residual = self.codec.is_biased().then(|| &mut self.pending_residual[flat.clone()]);
            let slice = (*start, &gradient[flat.clone()]);
            self.chosen[variable.index()].append(self.codec, slice, residual, bytes);
        }
        self.lend(shard, &lent);
        lent
    }

    /// Keeps what was encoded for each shard until the result of the push is known.
    fn keep(&mut self, payloads: Vec<Payload>) -> Vec<Payload> {
        if self.codec.is_biased() {
            for (shard, payload) in payloads.iter().enumerate() {
                self.sent[shard].push((0..self.places.of(shard).len(), Arc::clone(payload)));
            }
        }
        payloads
    }

    /// Takes in the result of the push that was encoded last.
    pub fn settle(&mut self, feedback: Feedback) {
        match feedback {
            Feedback::Unused { shard } if self.pending.is_some() => {
                // A second report changes nothing.
                for (slices, payload) in std::mem::take(&mut self.sent[shard]) {
                    self.take_back(shard, slices, &payload);
                }
            }
            Feedback::Unused { .. } => {}
            Feedback::Taken => {
                if let Some((client, step)) = self.pending.take() {
                    self.swap(client, step);
                }
            }
            Feedback::Undone => self.pending = None,
            Feedback::Forget => {
                self.pending = None;
                self.residuals.clear();
                self.before.clear();
                self.recalled.clear();
            }
        }
    }

    /// Adds what was sent of these slices of a shard to the residual.
    fn take_back(&mut self, shard: usize, slices: Range<usize>, payload: &[u8]) {
        let slices = &self.places.of(shard)[slices];
        let lengths = || slices.iter().map(|piece| piece.flat.len());
        let mut values = vec![0.0; lengths().sum()];
        self.codec.decode_payload(lengths(), payload, &mut values).expect("it was encoded here");
        let mut rest = values.as_slice();
        for SliceRange { flat, .. } in slices {
            let (now, later) = rest.split_at(flat.len());
            add(&mut self.pending_residual[flat.clone()], now);
            rest = later;
        }
    }

    /// Replaces the client's residual by that of its push.
    fn swap(&mut self, client: ClientId, step: Step) {
        self.numbered += 1;
        let values = std::mem::take(&mut self.pending_residual);
        let before = self.residuals.insert(client, Residual { number: self.numbered, values });
        if self.keeps_before {
            self.before.insert(client, (step, before));
        } else if let Some(before) = before {
            // Two buffers take turns, so that little memory is touched.
            self.spare = Some(before.values);
        }
        self.pending_residual = self
            .spare
            .take()
            .unwrap_or_else(|| Floats::zeros(self.variables.last().map_or(0, |variable| variable.end)));
    }

    /// Takes in a client's residual from a shard: its slices end to end. Nothing changes if the residual of
    /// this client is known here.
    ///
    /// # Errors
    /// If there are not as many values as the shard has. The error is their right number.
    pub fn recall(&mut self, shard: usize, client: ClientId, values: &[f32]) -> Result<(), usize> {
        let expected = self.places.of(shard).iter().map(|piece| piece.flat.len()).sum();
        if values.len() != expected || !self.codec.is_biased() {
            return Err(expected);
        }
        let is_known = self.residuals.contains_key(&client) && !self.recalled.contains_key(&client);
        if is_known || self.pending.is_some_and(|(pending, _)| pending == client) {
            return Ok(());
        }
        self.numbered += 1;
        let number = self.numbered;
        let nothing = || Residual {
            number,
            values: Floats::zeros(self.variables.last().map_or(0, |variable| variable.end)),
        };
        let residual = self.residuals.entry(client).or_insert_with(nothing);
        let mut rest = values;
        for SliceRange { flat, .. } in self.places.of(shard) {
            let (now, later) = rest.split_at(flat.len());
            residual.values[flat.clone()].copy_from_slice(now);
            rest = later;
        }
        self.recalled.entry(client).or_default().insert(shard);
        self.given[shard].insert(client, residual.number);
        Ok(())
    }

    /// The residuals that a shard is given for a checkpoint, by client: its slices end to end. With `all` it
    /// is given every residual, otherwise those that it does not have as they are. It is given none that it
    /// may be about to restore here.
    pub fn give(&mut self, shard: usize, of: ResidualVersion, all: bool) -> Vec<(ClientId, Vec<f32>)> {
        if all {
            self.given[shard].clear();
        }
        let mut gives = Vec::new();
        for (&client, residual) in &self.residuals {
            if self.recalled.get(&client).is_some_and(|told| !told.contains(&shard)) {
                continue;
            }
            let as_of_then = match (of, self.before.get(&client)) {
                (ResidualVersion::Before(step), Some((pushed, before))) if *pushed >= step => before.as_ref(),
                _ => Some(residual),
            };
            let Some(Residual { number, values }) = as_of_then else { continue };
            if self.given[shard].insert(client, *number) == Some(*number) {
                continue;
            }
            let slices = self.places.of(shard).iter().map(|piece| &values[piece.flat.clone()]);
            gives.push((client, slices.collect::<Vec<_>>().concat()));
        }
        gives
    }
}
