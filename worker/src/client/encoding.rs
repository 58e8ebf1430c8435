//! Encodes what a client pushes, and notes how long that takes.

use std::ops::Range;
use std::time::Instant;

use windlass_common::codec::factors::Product;
use windlass_common::ids::ClientId;

use windlass_worker_core::Work;

use super::Client;
use super::gradient_buffers::Gradient;
use super::push_payload::PushPayload;
use super::streamed_push::OutgoingPush;

impl Client {
    /// Encodes a part of the next push's gradient, from number `from` of the flat buffer on, as it is made;
    /// with the first part comes whose gradient it is. Its memory is free then, and when all parts are
    /// encoded, [`push_pull_to`](Self::push_pull_to) pushes them.
    pub(crate) fn encode_part(&mut self, first_of: Option<ClientId>, from: usize, values: &mut [f32]) {
        let begun = Instant::now();
        if let Some(client) = first_of {
            self.encoder.begin_parts(client, self.core.step());
        }
        self.encoder.encode_part(from, values);
        self.encoded_since(begun);
    }

    /// As [`Encoder::takes_product`](windlass_worker_core::Encoder::takes_product).
    pub(crate) fn takes_product(&self, variable: Range<usize>, terms: usize, columns: usize) -> bool {
        self.encoder.takes_product(variable, terms, columns)
    }

    /// As [`encode_part`](Self::encode_part), of the gradient of a variable as the product that it is, if
    /// that [is taken](Self::takes_product).
    pub(crate) fn encode_product(&mut self, variable: Range<usize>, product: &Product<'_>) {
        let begun = Instant::now();
        self.encoder.encode_product(variable, product);
        self.encoded_since(begun);
    }

    /// A gradient that is all there, encoded.
    pub(super) fn outgoing(&mut self, mut gradient: Gradient, work: Work) -> OutgoingPush {
        let begun = Instant::now();
        let encoded = self.encoder.encode(&mut gradient, work.client, self.core.step());
        self.encoded_since(begun);
        let gradient = self.gradients.lend(gradient);
        OutgoingPush::Whole(match encoded {
            Some(encoded) => PushPayload::encoded(encoded),
            None => PushPayload::as_it_is(gradient, &self.cuts),
        })
    }

    fn encoded_since(&mut self, begun: Instant) {
        let took = begun.elapsed();
        self.times.encoding += took;
        self.timeline.encoded(took);
    }
}
