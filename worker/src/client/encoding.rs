//! Encodes a client's pushes and records the encoding time.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use bytemuck::cast_slice;
use bytes::Bytes;
use windlass_common::codec::Codec;
use windlass_common::codec::factors::FactoredGradient;
use windlass_common::ids::ClientId;
use windlass_common::kernels::floats::{copy_sparse, is_zeroed};
use windlass_common::slice_map::SliceRange;
use windlass_transport::bytes_of;
use windlass_worker_core::{DevicePush, Work};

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

    /// Completes a push of which a device has encoded some variables. Those that are sent as `f32` are not copied.
    pub(super) fn encode_beside_device(
        &mut self,
        floats: &Bytes,
        push: DevicePush,
        work: Work,
    ) -> OutgoingPush {
        let (started, codec, omits_zeros) =
            (Instant::now(), self.plan().codecs.push, self.omits_zero_variables());
        let (values, on_device) = (cast_slice::<u8, f32>(floats), Arc::clone(&push.variables));
        let (mut gradient, mut is_encoded) = (self.gradient(), Vec::new());
        for (range, planes) in self.layout.ranges().zip(&*on_device) {
            let is_raw = self
                .slice_map
                .overlapping(range.clone())
                .all(|(slice, _)| slice.part.codec(codec) == Codec::F32);
            is_encoded
                .push(planes.is_some() || is_raw && !(omits_zeros && is_zeroed(&values[range.clone()])));
            if is_encoded.last() == Some(&false) {
                copy_sparse(&mut gradient[range.clone()], &values[range]);
            }
        }
        let moment = (work.client, self.core.step());
        let (payloads, is_omitted) =
            self.encoder.encode_beside_device(&mut gradient, moment, (push, &is_encoded), omits_zeros);
        drop(self.gradient_pool.lend(gradient));
        let planes_of = |SliceRange { part, variable, start, flat, .. }: &SliceRange| match &on_device
            [variable.index()]
        {
            Some([scales, codes]) => {
                let [of_scales, of_codes] =
                    part.codec(codec).plane_ranges(*start as usize..*start as usize + flat.len());
                Some([scales.slice(of_scales), codes.slice(of_codes)])
            }
            None => is_encoded[variable.index()]
                .then(|| [Bytes::new(), floats.slice(4 * flat.start..4 * flat.end)]),
        };
        let payload =
            PushPayload::encoded(payloads).omitting(is_omitted).appending(&self.slice_map, planes_of);
        self.record_encode_time(started);
        OutgoingPush::Complete(payload)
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
