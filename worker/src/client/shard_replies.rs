//! Reads a shard's replies, and decodes pulled parameters into their destination.
//!
//! `ShardReplies` validates the codec, slices and length of each pull reply. It retains the encoded bytes of
//! the previous pull, so that the shard can omit bytes that have not changed.

use std::time::Duration;

use bytemuck::{cast_slice, cast_slice_mut};
use rkyv::util::AlignedVec;
use windlass_common::codec::Patch;
use windlass_common::ids::{ClientId, ShardId, Version, WorkerId};
use windlass_common::plan::Codecs;
use windlass_common::slice_map::{SliceBuffer, SliceRange};
use windlass_common::wire::{self, Body, Codec, Constants, PayloadSlice, PullReply, WaitReason};
use windlass_transport::{ArenaRange, Connection, FrameError, FrameReceiver, Loan, Pool};
use windlass_worker_core::{Pull, Reply};

use super::control_stream::summarize;
use super::destination::ShardDestination;
use super::device::SliceDestination;
use super::error::ClientError;
use super::idle_timeout::next_message;
use super::pull_encoding::{self, PullEncoding};
use super::streaming::{ParameterChunk, ParameterSender};
use super::timing::HeldTime;

/// A message from a shard, after its payload has been read.
#[derive(Debug)]
pub(crate) enum ShardReply {
    /// A reply for the worker core. If it completes a pull, it includes how long the shard held that pull.
    Reply(Reply, HeldTime),
    /// A client's saved residual for this shard, with the shard's slices concatenated.
    RestoreResidual { client: ClientId, values: Vec<f32> },
    /// A notice that explains why a pull is still parked. It has already been logged.
    WaitNotice,
}

/// The receiving half of a `ShardStream`.
#[derive(Debug)]
pub(crate) struct ShardReplies {
    shard: ShardId,
    connection: Connection,
    receiver: FrameReceiver,
    header_buffer: AlignedVec<16>,
    /// How long the shard may stay silent before the request fails.
    idle_timeout: Duration,
    /// The version that the worker had cached when it sent the last pull.
    cached_version: Option<Version>,
    /// Whether the receive buffers still hold the bytes of `cached_version`, so that the shard may omit
    /// unchanged parts.
    is_in_place: bool,
    codecs: Codecs,
    /// The codec of the last pull.
    requested_codec: Codec,
    /// The most recently received bytes of each slice, for encodings other than `f32`.
    encoded: Vec<Vec<u8>>,
    /// The version of the bytes in `encoded`, if they all belong to one version.
    encoded_version: Option<Version>,
    /// The slices that the shard omits while they are unchanged, if the worker has declared any.
    pub(super) constants: Option<Constants>,
    /// The memory that the shard may write its reply to the last pull to.
    pub(super) loan: Loan,
}

impl ShardReplies {
    /// Reads a payload of embedding rows.
    pub(crate) async fn receive_rows(&mut self, rows: &mut [f32]) -> Result<(), ClientError> {
        self.receiver
            .payload(bytemuck::cast_slice_mut(rows))
            .await
            .map_err(|error| ClientError::lost(self.shard, error))
    }

    pub(crate) fn new(
        shard: ShardId,
        connection: Connection,
        receiver: FrameReceiver,
        codecs: Codecs,
        idle_timeout: Duration,
    ) -> Self {
        Self {
            shard,
            connection,
            receiver,
            header_buffer: AlignedVec::new(),
            idle_timeout,
            cached_version: None,
            is_in_place: false,
            codecs,
            requested_codec: codecs.pull,
            encoded: Vec::new(),
            encoded_version: None,
            constants: None,
            loan: Loan::default(),
        }
    }

    /// Makes the next pull do without the bytes of the previous one.
    pub(super) fn forget_encoded(&mut self) {
        self.encoded_version = None;
    }

    /// Returns the memory for each of these slices, if all that are expected are stored in an arena as they are sent.
    ///
    /// A constant has none, since this worker must learn of its change before it happens.
    pub(super) fn targets(
        &self,
        parts: &[SliceRange],
        destination: &ShardDestination<'_>,
    ) -> Option<Vec<Option<ArenaRange>>> {
        let ShardDestination::Buffers(buffers, others) = destination else { return None };
        let target = |(slice, (id, floats)): (&SliceRange, &SliceBuffer<'_>)| match others.get(slice.index) {
            _ if self.constants.as_ref().is_some_and(|constants| constants.contains(*id)) => Some(None),
            Some(SliceDestination::Planes([[], codes])) => ArenaRange::of(codes).map(Some),
            _ if slice.part.codec(self.codecs.pull) == Codec::F32 => {
                ArenaRange::of(cast_slice(floats)).map(Some)
            }
            _ => None,
        };
        parts
            .iter()
            .zip(buffers)
            .map(target)
            .collect::<Option<Vec<_>>>()
            .filter(|targets| !targets.is_empty())
    }

    /// Records a pull and converts it to its wire form. `reuses_buffer` specifies whether the reply is
    /// written into the buffer that holds the cached parameters.
    pub(crate) fn prepare_pull(
        &mut self,
        Pull { step, cached_version }: Pull,
        reuses_buffer: bool,
    ) -> wire::Pull {
        let codec = self.codecs.of_pull(step);
        // The cached parameters were decoded with the run's pull codec, so a reply in another codec cannot
        // build on them.
        (self.requested_codec, self.cached_version) =
            (codec, cached_version.filter(|_| codec == self.codecs.pull));
        self.is_in_place = reuses_buffer
            && self.cached_version.is_some()
            && (codec == Codec::F32 || self.encoded_version == self.cached_version);
        wire::Pull {
            step,
            cached_version: self.cached_version,
            slices: Vec::new(),
            codec,
            in_place: self.is_in_place,
        }
    }

    /// Reads one message and delivers any parameters to `destination`. `all` is the total number of
    /// parameters on this shard.
    pub(crate) async fn receive_reply(
        &mut self,
        destination: &mut ShardDestination<'_>,
        all: usize,
    ) -> Result<ShardReply, ClientError> {
        let mut hold = HeldTime::default();
        let reply = match self.next().await? {
            Body::Held { sequence, has_new_clients, .. } => Reply::Held { sequence, has_new_clients },
            Body::Settled { sequence, outcome } => Reply::Settled { sequence, outcome },
            Body::Finished { held_us, .. } => {
                hold = HeldTime::ending_now(held_us);
                self.loan.settle();
                Reply::Finished
            }
            Body::Rejected { reason, .. } | Body::ControlRejected(reason) => Reply::Rejected(reason),
            Body::Parameters(values) => {
                hold = HeldTime::ending_now(values.held_us);
                self.loan.settle();
                match destination {
                    ShardDestination::Buffers(buffers, others) => {
                        self.receive(&values, (buffers, others), self.cached_version.is_none()).await?
                    }
                    ShardDestination::Stream { parts, pool, sender } => {
                        self.receive_streamed(&values, parts, pool, sender).await?
                    }
                }
                let wire::PullReply { step, version, clients, .. } = values;
                Reply::Parameters { step, version, clients }
            }
            Body::CollectResiduals { checkpoint, next, all } => {
                Reply::CollectResiduals { checkpoint, next, all }
            }
            Body::RestoreResidual { client, payload_bytes } => {
                let expected = 4 * all as u64;
                if payload_bytes != expected || !self.codecs.push.is_biased() {
                    let what =
                        format!("the residual of {client} has {payload_bytes} bytes, expected {expected}");
                    return Err(ClientError::protocol(self.shard, what));
                }
                let mut values = vec![0.0; all];
                let read = self.receiver.payload(cast_slice_mut(&mut values)).await;
                read.map_err(|e| ClientError::lost(self.shard, e))?;
                return Ok(ShardReply::RestoreResidual { client, values });
            }
            Body::Waiting { step, wait } => {
                tracing::info!(shard = self.shard.0, step = step.0, "{}", describe_wait(&wait));
                return Ok(ShardReply::WaitNotice);
            }
            other => return Err(ClientError::protocol(self.shard, summarize(&other))),
        };
        Ok(ShardReply::Reply(reply, hold))
    }

    /// Reads the payload of a pull reply into `buffers`, unless `others` has another place for a slice. If `expects_all` is true, the reply must contain
    /// every slice.
    pub(crate) async fn receive(
        &mut self,
        values: &PullReply,
        (buffers, others): (&mut [SliceBuffer<'_>], &mut [SliceDestination<'_>]),
        expects_all: bool,
    ) -> Result<(), ClientError> {
        let (encoding, version) = self.begin_receive(values, buffers.len(), expects_all)?;
        // Slices arrive in order, so the search for each buffer continues after the previous match.
        let mut rest = buffers.iter_mut().enumerate();
        for part in &values.parts {
            let buffer = rest.find(|(_, (slice, _))| *slice == part.slice);
            let buffer = buffer.filter(|(_, (_, buffer))| buffer.len() as u64 == part.elements);
            let (slice_index, (_, buffer)) = buffer.ok_or_else(|| self.unexpected_slice_error(part))?;
            match (encoding.of(part), others.get_mut(slice_index)) {
                (PullEncoding::Full(codec), Some(SliceDestination::Planes(planes)))
                    if codec != Codec::F32 =>
                {
                    for plane in planes {
                        read(&mut self.receiver, self.is_in_place, plane)
                            .await
                            .map_err(|e| ClientError::lost(self.shard, e))?;
                    }
                }
                (PullEncoding::Full(codec), other) => {
                    if let Some(SliceDestination::Patches(received)) = other {
                        (received.bytes, received.follow_whole) = (Vec::new(), true);
                    }
                    self.read_slice(codec, part, slice_index, buffer).await?;
                }
                (PullEncoding::Patches(patch, _), Some(SliceDestination::Patches(received))) => {
                    received
                        .bytes
                        .extend_from_slice(self.read_patches(patch, encoding, part, slice_index).await?);
                }
                (PullEncoding::Patches(patch, _), _) => {
                    pull_encoding::apply_patches(
                        patch,
                        self.read_patches(patch, encoding, part, slice_index).await?,
                        buffer,
                    );
                }
            }
        }
        self.encoded_version = version;
        Ok(())
    }

    /// Reads the payload of a pull reply, and forwards each slice as soon as it has arrived.
    async fn receive_streamed(
        &mut self,
        values: &PullReply,
        parts: &[SliceRange],
        pool: &Pool,
        sender: &ParameterSender,
    ) -> Result<(), ClientError> {
        let (encoding, version) = self.begin_receive(values, parts.len(), self.cached_version.is_none())?;
        let mut rest = parts.iter();
        let own = |part: &PayloadSlice| {
            rest.find(|own| own.part == *part).ok_or_else(|| self.unexpected_slice_error(part))
        };
        let slices = values.parts.iter().map(own).collect::<Result<Vec<_>, _>>()?;
        let shard = self.shard.index();
        let ready_until = |next: usize| slices.get(next).map_or(usize::MAX, |slice| slice.flat.start);
        // Ignore a closed channel. A consumer that has stopped listening learns the outcome from the
        // exchange.
        let _ =
            sender.send(ParameterChunk::Started { shard, step: values.step, ready_until: ready_until(0) });
        for (i, SliceRange { part, index, flat, .. }) in slices.iter().enumerate() {
            let ready_until = ready_until(i + 1);
            let _ = sender.send(match encoding.of(part) {
                PullEncoding::Full(codec) => {
                    let mut values = pool.take(flat.len());
                    self.read_slice(codec, part, *index, &mut values).await?;
                    ParameterChunk::Slice { shard, slice: flat.clone(), values, ready_until }
                }
                PullEncoding::Patches(patch, _) => {
                    let bytes = self.read_patches(patch, encoding, part, *index).await?.to_vec();
                    ParameterChunk::Patches { shard, slice: flat.clone(), patch, bytes, ready_until }
                }
            });
        }
        self.encoded_version = version;
        Ok(())
    }

    /// Validates the codec and slice count of a pull reply. Returns its encoding, and the value for
    /// `encoded_version` once the payload has been read.
    fn begin_receive(
        &mut self,
        values: &PullReply,
        slices: usize,
        expects_all: bool,
    ) -> Result<(PullEncoding, Option<Version>), ClientError> {
        let (found, mut requested) = (values.parts.len(), slices);
        if let Some(constants) = &mut self.constants {
            // This precedes the payload, of which only a part may arrive.
            for part in &values.parts {
                constants.remove(part.slice);
            }
            requested = slices.saturating_sub(constants.count());
        }
        if expects_all && found != requested {
            let what = format!("{found} slices, but {requested} were requested");
            return Err(ClientError::protocol(self.shard, what));
        }
        if values.codec != self.requested_codec {
            let what =
                format!("parameters in codec {}, but this run uses {}", values.codec, self.requested_codec);
            return Err(ClientError::protocol(self.shard, what));
        }
        let encoding = PullEncoding::detect(values, requested, self.cached_version);
        let encoding = encoding.map_err(|what| ClientError::protocol(self.shard, what))?;
        self.encoded.resize_with(slices, Vec::new);
        self.encoded_version = None;
        let is_complete = self.is_in_place || found == requested;
        let version =
            (encoding == PullEncoding::Full(self.codecs.pull) && is_complete).then_some(values.version);
        Ok((encoding, version))
    }

    fn unexpected_slice_error(&self, part: &PayloadSlice) -> ClientError {
        let what = format!("slice {} with {} elements, which was not requested", part.slice, part.elements);
        ClientError::protocol(self.shard, what)
    }

    /// Reads one slice into `buffer`, without an intermediate copy if it needs no decoding.
    async fn read_slice(
        &mut self,
        codec: Codec,
        part: &PayloadSlice,
        slice_index: usize,
        buffer: &mut [f32],
    ) -> Result<(), ClientError> {
        let encoded = &mut self.encoded[slice_index];
        let bytes: &mut [u8] = match codec {
            Codec::F32 => cast_slice_mut(buffer),
            _ => {
                encoded.resize(PullEncoding::Full(codec).part_bytes(part), 0);
                encoded
            }
        };
        read(&mut self.receiver, self.is_in_place, bytes)
            .await
            .map_err(|e| ClientError::lost(self.shard, e))?;
        if codec == Codec::F32 {
            return Ok(());
        }
        let decoded = codec.decode(encoded, buffer);
        decoded.map_err(|e| ClientError::protocol(self.shard, format!("slice {}: {e}", part.slice)))
    }

    /// Reads and validates the patches for one slice.
    async fn read_patches(
        &mut self,
        patch: Patch,
        encoding: PullEncoding,
        part: &PayloadSlice,
        slice_index: usize,
    ) -> Result<&[u8], ClientError> {
        let encoded = &mut self.encoded[slice_index];
        encoded.resize(encoding.part_bytes(part), 0);
        self.receiver.payload(encoded).await.map_err(|e| ClientError::lost(self.shard, e))?;
        match pull_encoding::check_patches(patch, encoded, part.elements as usize) {
            Ok(()) => Ok(encoded),
            Err(e) => Err(ClientError::protocol(self.shard, format!("slice {}: {e}", part.slice))),
        }
    }

    /// Reads the shard's next message, skipping keep-alives.
    pub(crate) async fn next(&mut self) -> Result<Body, ClientError> {
        next_message(
            (&self.connection, self.shard),
            &mut self.receiver,
            &mut self.header_buffer,
            self.idle_timeout,
        )
        .await
    }
}

/// Reads the next bytes of a pull. With `is_in_place`, they hold the previous one.
async fn read(receiver: &mut FrameReceiver, is_in_place: bool, bytes: &mut [u8]) -> Result<(), FrameError> {
    if is_in_place { receiver.changes(bytes).await } else { receiver.payload(bytes).await }
}

/// Describes what a parked pull is waiting for.
fn describe_wait(wait: &WaitReason) -> String {
    let names = |workers: &[WorkerId]| Vec::from_iter(workers.iter().map(ToString::to_string)).join(", ");
    match wait {
        WaitReason::Start => "waiting for the planned servers and workers to join".into(),
        WaitReason::Pushes { step, missing } => {
            format!("waiting for the pushes of {} for step {step}", names(missing))
        }
        WaitReason::Cohort { step } => format!("none of this worker's clients is in round {step}"),
        WaitReason::Close { step } => format!("waiting for the coordinator to close step {step}"),
        WaitReason::Slowest { worker, clock, needed } => {
            format!("waiting for {worker}, which is at step {clock} and must reach step {needed}")
        }
        WaitReason::Call { tag, missing } => {
            format!("waiting for {} while {tag}", names(missing))
        }
        WaitReason::Result { training } => {
            format!("waiting for the final parameters; still training: {}", names(training))
        }
    }
}
