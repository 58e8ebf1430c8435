//! Serves one stream on which a worker makes collective calls, publishes, fetches or looks up rows.

use std::sync::Arc;

use bytemuck::cast_slice;
use bytes::Bytes;
use rkyv::util::AlignedVec;
use tokio::sync::mpsc;
use windlass_common::blob::{Blob, BlobBuilder, even_part};
use windlass_common::ids::ShardId;
use windlass_common::wire::{
    self, Body, Chunk, Codec, Envelope, Header, PayloadSlice, Reject, STATE_BYTES_MAX,
};
use windlass_ps_core::shard::{
    ChunkPayload, Event, Reply, ScriptRequest, ScriptRequestKind, ScriptState, Upload,
};
use windlass_ps_core::store::SharedSlice;
use windlass_ps_core::{LentElements, SessionId};
use windlass_transport::{Connection, FrameError, FrameReceiver, FrameSender, Role, bytes_of};

use super::chunk_targets::ChunkTargets;
use super::push_payload::read_elements;
use crate::connections::error::SessionError;
use crate::connections::meter::Meters;
use crate::connections::permissions::{check_site, forbidden};
use crate::connections::read_while_writing;
use crate::connections::reply_payload::encode_rows;
use crate::connections::shard_route::ShardRoute;
use crate::connections::shard_stream::HEADER_BYTES_PER_SLICE;
use crate::connections::table_blocks::send_tables;
use crate::shard::message::PendingReply;

/// The maximum header size. It fits a chunk with the most members, receivers and segments, and the longest
/// tag.
pub(super) const HEADER_BYTES_MAX: usize = 32 << 10;
/// The number of fetched parameters that are encoded at a time.
const PIECE_ELEMENTS: usize = 1 << 18;
/// The maximum number of replies queued for a stream. A window of chunks needs far fewer. The remaining
/// capacity is for notices that queue up behind a slow transfer.
pub(super) const QUEUED_REPLIES_MAX: usize = 4096;
/// A shorter chunk is copied, because it would keep a much larger page or packet from being reused.
const LENT_BYTES_MIN: usize = 16 << 10;

/// Serves a stream until it ends. Its first frame, which names the shard, has been read.
pub(crate) async fn serve(
    session: SessionId,
    envelope: Envelope,
    (connection, is_study, meters): (Connection, bool, Arc<Meters>),
    (sender, receiver): (FrameSender, FrameReceiver),
    (shard, shards): (ShardRoute, u32),
) -> Result<(), SessionError> {
    let (replies, outgoing) = mpsc::channel(QUEUED_REPLIES_MAX);
    let peer = connection.peer();
    shard.handle.attach(session, replies.clone(), connection);
    let targets = ChunkTargets::default();
    let writing =
        write_replies((envelope, shard.handle.push_reader.shape.shard), sender, outgoing, targets.clone());
    let mut reader = CallReader { session, peer, is_study, receiver, targets, shard, shards, meters };
    let result = read_while_writing(reader.run(), writing).await;
    if let Err(SessionError::Rejected(reason)) = &result {
        let _ = replies.try_send(Reply::Rejected { sequence: None, reason: reason.clone() }.into());
    }
    reader.shard.handle.detach(session);
    result
}

/// Reads and validates the requests on a call stream, and forwards them to the shard.
struct CallReader {
    session: SessionId,
    /// The role in the peer's certificate.
    peer: Role,
    /// Whether the run is a study, which restricts the messages that sites may send.
    is_study: bool,
    receiver: FrameReceiver,
    targets: ChunkTargets,
    shard: ShardRoute,
    /// The number of shards in the run.
    shards: u32,
    /// The server's measurements, to which uploaded bytes are added.
    meters: Arc<Meters>,
}

impl CallReader {
    async fn run(&mut self) -> Result<(), SessionError> {
        let mut buffer = AlignedVec::new();
        // A server sends only the sums of its node, with a chunk for each worker.
        let is_server = matches!(self.peer, Role::Server(_));
        let slice_bytes = HEADER_BYTES_PER_SLICE * self.shard.handle.push_reader.shape.parts.len();
        let limit = if is_server {
            wire::HEADER_BYTES_MAX
        } else {
            HEADER_BYTES_MAX + slice_bytes + self.shard.handle.row_bytes_max
        };
        while let Some(bytes) = self.receiver.header(limit, &mut buffer).await? {
            let header = Header::decode_with_rows(bytes).map_err(SessionError::malformed)?;
            if self.is_study {
                check_site(self.peer, &header.body)?;
            }
            let from = header.envelope();
            if is_server != matches!(header.body, Body::NodeSum(_)) {
                return Err(SessionError::Rejected(forbidden(self.peer, &header.body)));
            }
            if !is_server && Role::Worker(from.worker) != self.peer {
                let (certified, claimed) = (self.peer.to_string(), from.worker.to_string());
                return Err(SessionError::Rejected(Reject::WrongIdentity { certified, claimed }));
            }
            self.receiver.set_metered(matches!(header.body, Body::Chunk(_) | Body::Lookup { .. }));
            self.receiver.meter_as_payload(header.body.row_bytes());
            let (read_before, row_bytes) =
                (self.receiver.payload_bytes_read(), header.body.row_bytes() as u64);
            let kind = match header.body {
                Body::Chunk(chunk) => {
                    let codecs = self.shard.handle.push_reader.shape.codecs;
                    chunk.check(from.worker, codecs).map_err(invalid_call)?;
                    self.targets.add(&chunk, codecs, &mut self.receiver);
                    let payload = self.read_chunk(&chunk).await?;
                    ScriptRequestKind::Chunk(chunk, payload)
                }
                Body::NodeSum(sum) => {
                    sum.check(self.shard.handle.push_reader.shape.codecs).map_err(invalid_call)?;
                    let payload = read_blob(&mut self.receiver, sum.payload_bytes()).await?;
                    ScriptRequestKind::NodeSum(sum, payload)
                }
                Body::Upload { number, omitted, state_bytes, payload_bytes } => ScriptRequestKind::Upload(
                    self.read_upload(number, &omitted, state_bytes, payload_bytes).await?,
                ),
                Body::Fetch(wanted) => ScriptRequestKind::Fetch(wanted),
                Body::Lookup { step, request } => ScriptRequestKind::Lookup(step, request),
                Body::FetchTable { table } => ScriptRequestKind::FetchTable(table),
                Body::TableBlock { table, block, .. } => {
                    self.shard.handle.table_copies.add(table, block).map_err(invalid_call)?;
                    continue;
                }
                other => return Err(SessionError::Rejected(forbidden(self.peer, &other))),
            };
            let bytes = self.receiver.payload_bytes_read() - read_before + row_bytes;
            let event = Event::Script(ScriptRequest { session: self.session, from, kind });
            self.shard.submit((from.worker, header.stamp), event, bytes).await;
        }
        Ok(())
    }

    async fn read_chunk(&mut self, chunk: &Chunk) -> Result<ChunkPayload, SessionError> {
        let bytes = chunk.payload_bytes() as usize;
        if LentElements::suit(chunk)
            && bytes >= LENT_BYTES_MIN
            && bytes.is_multiple_of(size_of::<f32>())
            && let Some(lent) = self.receiver.lend_payload(bytes, align_of::<f32>()).await?
        {
            return Ok(ChunkPayload::Lent(LentElements::new(AlignedFloats(lent))));
        }
        read_blob(&mut self.receiver, bytes as u64).await.map(ChunkPayload::Copied)
    }

    async fn read_upload(
        &mut self,
        number: u64,
        omitted: &[u32],
        state_bytes: Option<u64>,
        found: u64,
    ) -> Result<Upload, SessionError> {
        let (shape, total) = (Arc::clone(&self.shard.handle.push_reader.shape), state_bytes.unwrap_or(0));
        if total > STATE_BYTES_MAX {
            return Err(invalid_call(format!(
                "the state has {total} bytes, over the limit of {STATE_BYTES_MAX}"
            )));
        }
        let part_bytes = even_part(total, self.shards, shape.shard.0).len();
        let mut parts = shape.parts.clone();
        for &position in omitted {
            let unknown = || invalid_call(format!("{} has no slice at position {position}", shape.shard));
            parts.get_mut(position as usize).ok_or_else(unknown)?.elements = 0;
        }
        let codec =
            PayloadSlice::exact_codec(&parts, part_bytes as u64, found).map_err(SessionError::Rejected)?;
        let mut slices = Vec::with_capacity(parts.len());
        for part in parts {
            slices.push(Arc::new(read_elements(&mut self.receiver, part.codec(codec), part.elements).await?));
        }
        let part = read_blob(&mut self.receiver, part_bytes as u64).await?;
        self.meters.add_published(found);
        Ok(Upload {
            number,
            slices,
            state: state_bytes.map(|total| ScriptState { part, total }),
            tables: self.shard.handle.table_copies.take(),
        })
    }
}

/// Bytes whose address and length are multiples of the size of a float.
struct AlignedFloats(Bytes);

impl AsRef<[f32]> for AlignedFloats {
    fn as_ref(&self) -> &[f32] {
        cast_slice(&self.0)
    }
}

/// Reads a payload into a new buffer. Memory is touched only as bytes arrive, so a header alone cannot make
/// the server commit it.
pub(super) async fn read_blob(receiver: &mut FrameReceiver, len: u64) -> Result<Blob, SessionError> {
    let no_memory = |_| invalid_call(format!("the server has no memory for {len} more bytes"));
    let mut blob = BlobBuilder::with_capacity(len as usize).map_err(no_memory)?;
    receiver.payload_pieces(len as usize, |piece| blob.append(piece)).await?;
    Ok(blob.finish())
}

pub(super) fn invalid_call(reason: String) -> SessionError {
    SessionError::Rejected(Reject::InvalidCall { reason })
}

/// Writes replies in the order in which the shard produced them.
pub(super) async fn write_replies(
    (envelope, shard): (Envelope, ShardId),
    mut sender: FrameSender,
    mut outgoing: mpsc::Receiver<PendingReply>,
    targets: ChunkTargets,
) {
    let mut header = AlignedVec::new();
    while let Some(PendingReply { reply, .. }) = outgoing.recv().await {
        if let Reply::Table(tables) = &reply
            && let Err(error) = send_tables(&mut sender, envelope, shard, tables).await
        {
            tracing::debug!(%error, "a session's stream has ended");
            return;
        }
        let Some((body, mut payload)) = encode_reply(reply) else { continue };
        if let (Body::ChunkResult(result), Payload::Whole(parts)) = (&body, &payload)
            && parts.first().is_some_and(|mean| targets.write(result, mean))
        {
            payload = Payload::InTarget(result.mean_bytes as usize);
        }
        sender.set_metered(matches!(body, Body::ChunkResult(_) | Body::Rows { .. }));
        if let Err(error) = envelope.header(body).encode(&mut header) {
            tracing::error!(%error, "could not encode a response");
            return;
        }
        let sent = match payload {
            Payload::Whole(parts) => sender.send(&header, parts).await,
            Payload::InTarget(bytes) => sender.send_in_targets(&header, bytes).await,
            Payload::Parameters(slices, state) => send_parameters(&mut sender, &header, slices, state).await,
        };
        if let Err(error) = sent {
            tracing::debug!(%error, "a session's stream has ended");
            return;
        }
    }
    let _ = sender.finish();
}

/// The payload of a reply.
enum Payload {
    Whole(Vec<Bytes>),
    /// This many bytes that have been written to the worker's memory.
    InTarget(usize),
    /// Slices with their codecs, and a part of the script's state.
    Parameters(Vec<(SharedSlice, Codec)>, Blob),
}

/// Encodes the slices piece by piece, so that the fetches of many workers need no copies of the model.
async fn send_parameters(
    sender: &mut FrameSender,
    header: &[u8],
    slices: Vec<(SharedSlice, Codec)>,
    state: Blob,
) -> Result<(), FrameError> {
    sender.begin(header, []).await?;
    for (slice, codec) in slices {
        if codec == Codec::F32 {
            sender.chunk(bytes_of(slice)).await?;
            continue;
        }
        for piece in slice.chunks(PIECE_ELEMENTS) {
            let mut encoded = Vec::new();
            codec.encode_alone(piece, &mut encoded);
            sender.chunk(encoded.into()).await?;
        }
    }
    sender.chunk(Bytes::from_owner(state)).await?;
    sender.end()
}

/// Encodes a reply as a frame without copying its payload. Returns `None` for replies that apply only to
/// pushes and pulls.
fn encode_reply(reply: Reply) -> Option<(Body, Payload)> {
    let (body, parts) = match reply {
        Reply::ChunkResult { result, payload } => {
            (Body::ChunkResult(result), payload.into_iter().map(Bytes::from_owner).collect())
        }
        Reply::Fetched { publication, slices, codecs, state } => {
            let omitted =
                (0..).zip(&slices).filter(|(_, slice)| slice.is_empty()).map(|(at, _)| at).collect();
            let slices =
                Vec::from_iter(slices.into_iter().zip(codecs).filter(|(slice, _)| !slice.is_empty()));
            let bytes = slices.iter().map(|(slice, codec)| codec.bytes_max(slice.len() as u64));
            let payload_bytes = bytes.sum::<u64>() + state.part.len() as u64;
            let body = Body::Fetched { publication, omitted, state_bytes: state.total, payload_bytes };
            return Some((body, Payload::Parameters(slices, state.part)));
        }
        Reply::CallFailed { call, reason } => (Body::CallFailed { call, reason }, Vec::new()),
        Reply::Uploaded { counts } => (Body::Uploaded { counts }, Vec::new()),
        Reply::Rejected { sequence, reason } => (Body::Rejected { sequence, reason }, Vec::new()),
        Reply::Rows(rows) => encode_rows(rows),
        Reply::Table(_) => (Body::TableSent, Vec::new()),
        Reply::KeepAlive => (Body::Alive, Vec::new()),
        _ => return None,
    };
    Some((body, Payload::Whole(parts)))
}
