//! Reads the payloads of pushes into pooled buffers.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use bytemuck::{cast_slice, cast_slice_mut};
use bytes::Bytes;
use windlass_common::codec::CodecError;
use windlass_common::wire::{Codec, Push};
use windlass_ps_core::store::{GradientSource, LazyGradient, PushedGradient, ShardShape};
use windlass_transport::{FrameError, FrameReceiver, Pool, PooledFloats, bytes_of};

use super::lent_push::LentPush;

/// A gradient, shared by the shard and the replication stream to its standby.
#[derive(Clone, Debug)]
pub(crate) enum Gradient {
    Floats {
        floats: Arc<PooledFloats>,
        /// The payload as the worker encoded it. `None` if it is not retained, or if the codec is f32.
        encoded: Option<Bytes>,
    },
    Undecoded(Arc<EncodedGradient>),
    /// A gradient in its worker's memory, with the buffer that it is decoded into if a caller needs all elements at once.
    Lent(Arc<(LentPush, OnceLock<Vec<f32>>)>),
    /// An update of `count` elements that stays with its site until secure aggregation asks for it.
    Withheld {
        count: usize,
        norm: f64,
    },
}

/// A gradient that is stored as the worker encoded it and decoded on demand.
#[derive(Debug)]
pub(crate) struct EncodedGradient {
    encoded: LazyGradient<PooledBytes>,
    /// The fully decoded gradient, filled the first time a caller needs all elements at once.
    floats: OnceLock<PooledFloats>,
    /// Provides the buffer for `floats`.
    pool: Pool,
}

/// Bytes in a pooled buffer of floats.
#[derive(Debug)]
struct PooledBytes {
    /// The backing buffer, reinterpreted as bytes.
    floats: PooledFloats,
    /// The number of bytes in use.
    bytes: usize,
}

impl PooledBytes {
    fn new(pool: &Pool, bytes: usize) -> Self {
        Self { floats: pool.take(bytes.div_ceil(size_of::<f32>())), bytes }
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut cast_slice_mut(&mut self.floats)[..self.bytes]
    }
}

impl AsRef<[u8]> for PooledBytes {
    fn as_ref(&self) -> &[u8] {
        &cast_slice(&self.floats)[..self.bytes]
    }
}

impl From<PooledFloats> for Gradient {
    fn from(floats: PooledFloats) -> Self {
        Self::Floats { floats: Arc::new(floats), encoded: None }
    }
}

impl PushedGradient for Gradient {
    fn floats(&self) -> &[f32] {
        match self {
            Self::Floats { floats, .. } => floats,
            Self::Withheld { .. } => &[],
            Self::Lent(lent) => lent.1.get_or_init(|| {
                let mut floats = vec![0.0; lent.0.element_count()];
                lent.0.decode(&mut floats);
                floats
            }),
            Self::Undecoded(gradient) => gradient.floats.get_or_init(|| {
                let mut floats = gradient.pool.take(gradient.encoded.element_count());
                gradient.encoded.decode(&mut floats);
                floats
            }),
        }
    }

    fn count(&self) -> usize {
        match self {
            Self::Floats { floats, .. } => floats.len(),
            Self::Withheld { count, .. } => *count,
            Self::Lent(lent) => lent.0.element_count(),
            Self::Undecoded(gradient) => gradient.encoded.element_count(),
        }
    }

    fn withheld_norm(&self) -> Option<f64> {
        if let Self::Withheld { norm, .. } = self { Some(*norm) } else { None }
    }

    fn source(&self) -> Option<&dyn GradientSource> {
        match self {
            Self::Floats { .. } | Self::Withheld { .. } => None,
            Self::Lent(lent) => Some(&lent.0),
            Self::Undecoded(gradient) => Some(&gradient.encoded),
        }
    }
}

/// Owns the bytes of an encoded gradient while they are sent.
struct GradientBytesOwner(Arc<EncodedGradient>);

impl AsRef<[u8]> for GradientBytesOwner {
    fn as_ref(&self) -> &[u8] {
        self.0.encoded.bytes()
    }
}

impl Gradient {
    /// The payload for the standby, as the push's header describes it.
    pub(crate) fn into_payload(self) -> Bytes {
        match self {
            Self::Floats { floats, encoded } => encoded.unwrap_or_else(|| bytes_of(floats)),
            Self::Withheld { .. } => Bytes::new(),
            Self::Lent(_) => unreachable!("a shard with a standby copies its pushes"),
            Self::Undecoded(gradient) => Bytes::from_owner(GradientBytesOwner(gradient)),
        }
    }
}

/// The leading part of a push that is on the stream. Its remaining slices are zero.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SentPart {
    slices: usize,
    pub(crate) bytes: u64,
}

impl SentPart {
    /// All that the push lists so far.
    pub(crate) fn of(push: &Push) -> Self {
        Self { slices: push.parts.len(), bytes: push.payload_bytes }
    }

    /// Reads the encoded payload, and completes it with zeros.
    async fn read_encoded(
        self,
        receiver: &mut FrameReceiver,
        pool: &Pool,
        push: &Push,
    ) -> Result<PooledBytes, FrameError> {
        let bytes = usize::try_from(push.payload_bytes).expect("an encoded shard is in memory");
        let mut encoded = PooledBytes::new(pool, bytes);
        let (sent, mut omitted) = encoded.bytes_mut().split_at_mut(self.bytes as usize);
        receiver.payload(sent).await?;
        for part in &push.parts[self.slices..] {
            let codec = part.codec(push.codec);
            let (zeros, rest) = omitted.split_at_mut(codec.zeros_bytes(part.elements) as usize);
            codec.write_zeros([part.elements], zeros);
            omitted = rest;
        }
        Ok(encoded)
    }
}

/// Reads the next elements of a payload, which are in a codec that accepts any bytes.
pub(crate) async fn read_elements(
    receiver: &mut FrameReceiver,
    codec: Codec,
    count: u64,
) -> Result<Vec<f32>, FrameError> {
    let mut elements = vec![0.0; count as usize];
    if codec == Codec::F32 {
        receiver.payload(cast_slice_mut(&mut elements)).await?;
    } else {
        let mut encoded = vec![0; codec.bytes_max(count) as usize];
        receiver.payload(&mut encoded).await?;
        codec.decode_part(&encoded, elements.len(), 0, &mut elements);
    }
    Ok(elements)
}

/// Reads and decodes the payloads of pushes to one shard.
#[derive(Clone, Debug)]
pub(crate) struct PushReader {
    /// The shard's slice lengths and codecs.
    pub(crate) shape: Arc<ShardShape>,
    /// Whether encoded payloads are retained alongside the floats, for forwarding to a standby.
    pub(crate) retains_payload: bool,
    /// Whether the shard decodes gradients while it applies them.
    pub(crate) decodes_lazily: bool,
    /// Whether the shard is done with a push by the time that it answers it, and reads each element only once.
    pub(crate) borrows: bool,
}

impl PushReader {
    /// Appends the slices that a push has omitted to its header, so that shards and standbys see a whole push.
    pub(crate) fn append_omitted(&self, push: &mut Push) {
        if push.parts.len() >= self.shape.parts.len() {
            return;
        }
        let listed = BTreeSet::from_iter(push.parts.iter().map(|part| part.slice));
        for part in self.shape.parts.iter().filter(|part| !listed.contains(&part.slice)) {
            push.parts.push(*part);
            let zeros_bytes = part.codec(self.shape.codecs.push).zeros_bytes(part.elements);
            push.payload_bytes = push.payload_bytes.saturating_add(zeros_bytes);
        }
    }

    /// Reads the payload of a push that has passed `ShardShape::check_push`. An f32 payload is read directly
    /// into the gradient buffer. The inner error means that the payload could not be decoded, although it was
    /// fully consumed.
    ///
    /// The gradient is in the shard's slice order, regardless of the order that the worker sent. On return,
    /// `push.parts` matches the retained payload: it is in the worker's order for an encoded payload, and in
    /// the shard's order for f32.
    pub(crate) async fn read(
        &self,
        receiver: &mut FrameReceiver,
        pool: &Pool,
        push: &mut Push,
    ) -> Result<Result<Gradient, CodecError>, FrameError> {
        let sent = SentPart::of(push);
        self.read_part(receiver, pool, push, sent).await
    }

    /// Like [`read`](Self::read), for a push whose omitted slices have been appended to `sent`.
    pub(crate) async fn read_part(
        &self,
        receiver: &mut FrameReceiver,
        pool: &Pool,
        push: &mut Push,
        sent: SentPart,
    ) -> Result<Result<Gradient, CodecError>, FrameError> {
        if self.borrows && receiver.is_lent() && LentPush::suits(push) {
            let lent = LentPush::borrow(receiver, &self.shape, push, sent.slices).await?;
            return Ok(Ok(Gradient::Lent(Arc::new((lent, OnceLock::new())))));
        }
        let values =
            usize::try_from(self.shape.parameter_count()).expect("a shard's parameters fit in memory");
        let in_order = push.parts[..sent.slices] == self.shape.parts;
        let ranges = || self.shape.ranges_of(&push.parts).expect("the push has been checked");
        if let Some(codec) = self.decodes_lazily.then(|| self.shape.common_push_codec()).flatten() {
            let memory = sent.read_encoded(receiver, pool, push).await?;
            let (floats, pool) = (OnceLock::new(), pool.clone());
            let wrap = |encoded| Gradient::Undecoded(Arc::new(EncodedGradient { encoded, floats, pool }));
            return Ok(LazyGradient::new(codec, ranges(), memory).map(wrap));
        }
        let mut floats = pool.take(values);
        if push.codec == Codec::F32 {
            if in_order {
                receiver.payload(cast_slice_mut(&mut floats)).await?;
            } else {
                for (index, range) in ranges().into_iter().enumerate() {
                    match index < sent.slices {
                        true => receiver.payload(cast_slice_mut(&mut floats[range])).await?,
                        false => floats[range].fill(0.0),
                    }
                }
                push.parts.clone_from(&self.shape.parts);
            }
            return Ok(Ok(floats.into()));
        }
        let encoded = sent.read_encoded(receiver, pool, push).await?;
        let codecs = push.parts.iter().map(|part| part.codec(push.codec));
        let decoded = Codec::decode_mixed(codecs.zip(ranges()), encoded.as_ref(), &mut floats);
        let encoded = self.retains_payload.then(|| Bytes::from_owner(encoded));
        Ok(decoded.map(|()| Gradient::Floats { floats: Arc::new(floats), encoded }))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use rkyv::util::AlignedVec;
    use windlass_common::codec::{CodecScratch, Rounding};
    use windlass_common::ids::{ClientId, Sequence, ServerId, ShardId, Step, Version, WorkerId};
    use windlass_common::plan::Codecs;
    use windlass_common::rng::RngPurpose;
    use windlass_common::wire::PayloadSlice;
    use windlass_transport::{Endpoint, FrameSender, Limits, Priority, Role, RunAuthority};

    use super::*;

    const LENGTHS: [usize; 3] = [40_000, 64, 100];

    /// Returns a reader for a shard with three slices, one per variable.
    fn push_reader(codec: Codec, retains_payload: bool, decodes_lazily: bool) -> PushReader {
        let parts = LENGTHS.iter().enumerate();
        let parts = parts.map(|(i, &len)| PayloadSlice::new(i as u32, len as u64)).collect();
        let codecs = Codecs { push: codec, pull: Codec::F32 };
        PushReader {
            borrows: false,
            shape: Arc::new(ShardShape { shard: ShardId(0), parts, codecs }),
            retains_payload,
            decodes_lazily,
        }
    }

    /// Returns a push with its slices in the given order, its payload, and the gradient that it decodes to.
    fn push(codec: Codec, order: &[u32]) -> (Push, Vec<u8>, Vec<f32>) {
        let (mut payload, mut expected) = (Vec::new(), LENGTHS.map(|len| vec![0.0; len]));
        for &slice in order {
            let into = &mut expected[slice as usize];
            let values: Vec<f32> = (0..into.len()).map(|i| (i as f32 * 0.7 + slice as f32).sin()).collect();
            let purpose = RngPurpose::PushRounding { source: 0, variable: slice, step: 0 };
            let chosen = codec.prepare(&values, 1, purpose, &mut CodecScratch::default());
            let start = payload.len();
            chosen.append(codec, (0, &values), None, &mut payload);
            codec.decode_payload([values.len()], &payload[start..], into).unwrap();
        }
        let part = |&slice: &u32| PayloadSlice::new(slice, LENGTHS[slice as usize] as u64);
        let push = Push {
            sequence: Sequence(0),
            step: Step(0),
            base_version: Version(0),
            client: ClientId(0),
            examples: 1,
            work: 1,
            loss: 0.0,
            metrics: Vec::new(),
            learning_rate: None,
            codec,
            parts: order.iter().map(part).collect(),
            payload_bytes: payload.len() as u64,
            rows: Vec::new(),
        };
        (push, payload, expected.concat())
    }

    /// Returns both ends of a stream, and the endpoints, which the caller must keep alive while using it.
    async fn stream() -> (FrameSender, FrameReceiver, [Endpoint; 2]) {
        let (run, limits) = (RunAuthority::new("run").unwrap(), Limits::default());
        let [server, worker] = [Role::Server(ServerId(0)), Role::Worker(WorkerId(0))];
        let server =
            Endpoint::bind((Ipv4Addr::LOCALHOST, 0).into(), &run.issue(server).unwrap(), &limits).unwrap();
        let worker = Endpoint::client(&run.issue(worker).unwrap(), &limits).unwrap();
        let address = server.local_address().unwrap();
        let (accepted, connected) = tokio::join!(
            async { server.accept().await.unwrap().finish().await.unwrap() },
            worker.connect(address, Role::Server(ServerId(0)), Duration::from_secs(60)),
        );
        let (mut sender, _) = connected.unwrap().open_stream(Priority::Normal).await.unwrap();
        // The peer learns of the stream from its first frame.
        sender.send(b"first", []).await.unwrap();
        let (_, mut receiver) = accepted.accept_stream().await.unwrap();
        assert!(receiver.header(16, &mut AlignedVec::new()).await.unwrap().is_some());
        (sender, receiver, [server, worker])
    }

    #[tokio::test]
    async fn standby_decodes_the_same_gradient_as_primary() {
        let (mut sender, mut receiver, _endpoints) = stream().await;
        let pool = Pool::new(1 << 20);
        for codec in ["f32", "bf16", "f16", "int8", "int8-stochastic", "topk:5%", "sign", "factors"] {
            let codec: Codec = codec.parse().unwrap();
            for (order, is_lazy) in
                [([0, 1, 2], false), ([2, 0, 1], false), ([0, 1, 2], true), ([2, 0, 1], true)]
            {
                let (mut header, payload, expected) = push(codec, &order);
                let decodes = is_lazy && codec != Codec::F32 && codec.pieces(0).is_some();
                let primary = push_reader(codec, true, decodes);
                primary.shape.check_push(&header).unwrap();
                let mut sent = vec![payload];
                // The standby receives the header as modified by the primary's read.
                for reader in [primary, push_reader(codec, false, decodes)] {
                    let payload = Bytes::from(sent.pop().unwrap());
                    sender.send(b"push", [payload.clone()]).await.unwrap();
                    receiver.header(16, &mut AlignedVec::new()).await.unwrap();
                    let read = reader.read(&mut receiver, &pool, &mut header).await.unwrap().unwrap();
                    assert_eq!(read.source().is_some(), decodes, "{codec}");
                    if let Some(source) = read.source() {
                        // These ranges cover the interior of a slice, both sides of each slice boundary, and
                        // the last elements.
                        for shard_range in
                            [64..1000, 39_936..40_000, 40_000..40_064, 40_064..40_164, 40_128..40_164]
                        {
                            let mut block = vec![f32::NAN; shard_range.len()];
                            source.write(shard_range.clone(), &mut block);
                            assert_eq!(block, expected[shard_range], "{codec} in order {order:?}");
                        }
                    }
                    assert_eq!(
                        (read.count(), read.floats()),
                        (expected.len(), &expected[..]),
                        "{codec} in order {order:?}"
                    );
                    reader.shape.check_push(&header).unwrap();
                    let is_unchanged = codec != Codec::F32 || order == [0, 1, 2];
                    if reader.retains_payload {
                        let written = read.into_payload();
                        assert!(!is_unchanged || written == payload, "{codec} in order {order:?}");
                        assert_eq!(written.len() as u64, header.payload_bytes);
                        sent.push(written.to_vec());
                    }
                }
            }
        }
    }

    #[tokio::test]
    async fn omitted_slices_are_zero_on_primary_and_standby() {
        let (mut sender, mut receiver, _endpoints) = stream().await;
        let pool = Pool::new(1 << 20);
        for codec in Codec::all() {
            for order in [&[0, 1, 2][..], &[1], &[0, 1], &[2, 0], &[]] {
                let (mut header, payload, expected) = push(codec, order);
                let (reader, mut payload) =
                    (push_reader(codec, true, codec.is_narrow()), Bytes::from(payload));
                for _ in ["primary", "standby"] {
                    sender.send(b"push", [payload]).await.unwrap();
                    receiver.header(16, &mut AlignedVec::new()).await.unwrap();
                    let sent = SentPart::of(&header);
                    reader.append_omitted(&mut header);
                    reader.shape.check_push(&header).unwrap();
                    let read =
                        reader.read_part(&mut receiver, &pool, &mut header, sent).await.unwrap().unwrap();
                    assert_eq!(read.floats(), expected, "{codec} with {order:?}");
                    payload = read.into_payload();
                }
            }
            let (reader, (mut repeated, ..)) = (push_reader(codec, false, false), push(codec, &[1, 1]));
            reader.append_omitted(&mut repeated);
            assert!(reader.shape.check_push(&repeated).is_err(), "{codec}");
        }
    }

    #[tokio::test]
    async fn undecodable_push_is_fully_consumed() {
        let (mut sender, mut receiver, _endpoints) = stream().await;
        let (pool, codec) = (Pool::new(1 << 20), Codec::Int8 { rounding: Rounding::Nearest });
        for (order, keeps, decodes) in [
            ([0, 1, 2], true, false),
            ([2, 0, 1], true, false),
            ([0, 1, 2], false, false),
            ([2, 0, 1], false, false),
            ([0, 1, 2], false, true),
            ([2, 0, 1], true, true),
        ] {
            let (mut header, mut payload, _) = push(codec, &order);
            // A scale cannot be negative.
            payload[..4].copy_from_slice(&(-1.0_f32).to_le_bytes());
            for bytes in [payload, Vec::new()] {
                sender.send(b"push", [Bytes::from(bytes)]).await.unwrap();
            }
            receiver.header(16, &mut AlignedVec::new()).await.unwrap();
            let read =
                push_reader(codec, keeps, decodes).read(&mut receiver, &pool, &mut header).await.unwrap();
            assert!(matches!(read, Err(CodecError::InvalidScale { index: 0, .. })), "{read:?}");
            let mut next = AlignedVec::new();
            assert_eq!(receiver.header(16, &mut next).await.unwrap(), Some(&b"push"[..]));
        }
    }
}
