//! Encodes a client's pushes and records the encoding time.

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use windlass_common::codec::Codec;
use windlass_common::codec::factors::FactoredGradient;
use windlass_common::ids::ClientId;
use windlass_common::kernels::floats::is_zeroed;
use windlass_transport::bytes_of;
use windlass_worker_core::Work;

use super::Client;
use super::gradient_buffers::Gradient;
use super::pieces::PieceMap;
use super::push_payload::PushPayload;
use super::streamed_push::OutgoingPush;

impl Client {
    /// Encodes one part of the next push's gradient as soon as it is computed. The part starts at offset
    /// `from` in the flat buffer. For the first part, `new_push_client` identifies the client that the
    /// gradient belongs to.
    ///
    /// The caller can reuse `values` afterward. Once all parts are encoded,
    /// [`push_pull_input`](Self::push_pull_input) pushes them.
    pub(crate) fn encode_part(&mut self, new_push_client: Option<ClientId>, from: usize, values: &mut [f32]) {
        let started = Instant::now();
        if let Some(client) = new_push_client {
            self.encoder.begin_parts(client, self.core.step());
        }
        self.encoder.encode_part(from, values);
        self.record_encode_time(started);
    }

    /// Whether a variable's gradient can be encoded in factored form. See
    /// [`Encoder::supports_product`](windlass_worker_core::Encoder::supports_product).
    pub(crate) fn accepts_product(&self, variable: Range<usize>, terms: usize, columns: usize) -> bool {
        self.encoder.supports_product(variable, terms, columns)
    }

    /// Like [`encode_part`](Self::encode_part), but for a variable's gradient in factored form, which the
    /// encoder must [accept](Self::accepts_product).
    pub(crate) fn encode_product(&mut self, variable: Range<usize>, product: &FactoredGradient<'_>) {
        let started = Instant::now();
        self.encoder.encode_product(variable, product);
        self.record_encode_time(started);
    }

    /// Encodes a complete gradient for a push.
    pub(super) fn encode_gradient(&mut self, mut gradient: Gradient, work: Work) -> OutgoingPush {
        let started = Instant::now();
        let (step, omits_zeros) = (self.core.step(), self.omits_zero_variables());
        let encoded = if omits_zeros && self.plan().codecs.push != Codec::F32 {
            let (payloads, is_omitted) = self.encoder.encode_nonzero(&mut gradient, work.client, step);
            Some(PushPayload::encoded(payloads).omitting(is_omitted))
        } else {
            self.encoder.encode(&mut gradient, work.client, step).map(PushPayload::encoded)
        };
        self.record_encode_time(started);
        let gradient = self.gradient_pool.lend(gradient);
        match encoded {
            Some(encoded) => OutgoingPush::Complete(encoded),
            None if omits_zeros => self.share_gradient(&[bytes_of(gradient)]),
            None => OutgoingPush::Complete(PushPayload::zero_copy(gradient, &self.slice_map)),
        }
    }

    /// Prepares a push of an `f32` gradient that is stored in several byte buffers, without copying it.
    pub(super) fn share_gradient(&self, pieces: &[Bytes]) -> OutgoingPush {
        let mut is_omitted = Vec::new();
        if self.omits_zero_variables() {
            let map = PieceMap::new(pieces.iter().map(Bytes::len));
            is_omitted.extend(self.layout.ranges().map(|variable| {
                map.locate(variable.start * 4..variable.end * 4)
                    .all(|(piece, at)| is_zeroed(&pieces[piece][at]))
            }));
        }
        OutgoingPush::Complete(PushPayload::from_pieces(pieces, &self.slice_map, is_omitted))
    }

    fn record_encode_time(&mut self, started: Instant) {
        let elapsed = started.elapsed();
        self.timing.encode_time += elapsed;
        self.timeline.record_encode(elapsed);
    }
}
