//! Serves the push and pull stream between a worker or observer and one shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytemuck::{cast_slice, cast_slice_mut};
use bytes::Bytes;
use parking_lot::Mutex;
use rkyv::util::AlignedVec;
use tokio::sync::{mpsc, oneshot};
use windlass_common::ids::{Sequence, WorkerId};
use windlass_common::wire::{Body, Codec, Envelope, Header, Push, Reject};
use windlass_ps_core::SessionId;
use windlass_ps_core::shard::{Event, Reply, Request, ResidualsMessage, ResidualsPart};
use windlass_ps_core::store::PushedGradient;
use windlass_transport::{Connection, FrameError, FrameReceiver, FrameSender, Pool, Role, Target};

use crate::connections::constants::StreamConstants;
use crate::connections::error::SessionError;
use crate::connections::permissions::forbidden;
use crate::connections::push_payload::{Gradient, SentPart};
use crate::connections::read_while_writing;
use crate::connections::reply_payload::{self, ReplyPayload};
use crate::connections::shard_route::ShardRoute;
use crate::shard::message::PendingReply;

/// The number of residual elements read at a time. For each piece, the shard is notified that the transfer is
/// still in progress.
const RESIDUAL_PIECE_FLOATS: usize = 1 << 15;
/// The number of bytes at the end of a parameter frame that are withheld until the standby has acknowledged
/// the pushes that the parameters include.
///
/// A remote worker receives the rest of the frame immediately, so that the transfer overlaps with
/// replication. Workers never use an incomplete frame. For a worker on this machine, the whole frame is
/// withheld, because sending it costs only CPU time.
const WITHHELD_TAIL_BYTES: usize = 4;
/// The maximum number of replies queued for a session's stream, not counting acknowledgments of pushes that
/// settle together. One request has at most three replies.
const QUEUED_REPLIES_MAX: usize = 64;

/// The maximum header size on a shard stream, excluding the per-slice entries. A push's metrics need 2,560 bytes.
const HEADER_BASE_BYTES: usize = 4096;
/// The header bytes allowed per slice. A push and its pull may both list the slice.
pub(super) const HEADER_BYTES_PER_SLICE: usize = 32;

/// Serves a stream until it ends. Its first frame, which names the shard, has been read.
pub(crate) async fn serve(
    session: SessionId,
    envelope: Envelope,
    connection: Connection,
    (sender, receiver): (FrameSender, FrameReceiver),
    shard: ShardRoute,
    pool: Arc<Pool>,
    is_secure: bool,
) -> Result<(), SessionError> {
    let (replies, outgoing) = mpsc::channel(QUEUED_REPLIES_MAX + shard.handle.settled_max);
    let peer = connection.peer();
    shard.handle.attach(session, replies.clone(), connection);
    let (latest_pull, constants) = (LatestPull::default(), SharedConstants::default());
    let writing = write_replies(envelope, sender, outgoing, Arc::clone(&latest_pull), Arc::clone(&constants));
    let header = AlignedVec::new();
    let mut reader = RequestReader {
        session,
        peer,
        is_secure,
        receiver,
        shard,
        pool,
        replies,
        latest_pull,
        constants,
        header,
    };
    let reading = async {
        let result = reader.run().await;
        if let Err(SessionError::Rejected(reason)) = &result {
            reader.reject(None, reason.clone()).await;
        }
        result
    };
    let result = read_while_writing(reading, writing).await;
    reader.shard.handle.detach(session);
    result
}

/// The worker's latest pull.
type LatestPull = Arc<Mutex<Option<PullRequest>>>;

struct PullRequest {
    arrived_at: Instant,
    codec: Codec,
    /// The worker's memory for some of the slices, by their ids.
    targets: BTreeMap<u32, Target>,
}

/// The constants of a stream, once its worker has declared any.
type SharedConstants = Arc<Mutex<Option<StreamConstants>>>;

/// Reads and validates the requests on a shard stream, and forwards them to the shard.
struct RequestReader {
    session: SessionId,
    /// The role in the peer's certificate.
    peer: Role,
    /// Whether the run uses secure aggregation, so that neither updates nor digests of parameters may arrive here.
    is_secure: bool,
    receiver: FrameReceiver,
    shard: ShardRoute,
    /// The reusable buffers into which gradients are read.
    pool: Arc<Pool>,
    /// The stream's reply queue, used to reject requests without involving the shard.
    replies: mpsc::Sender<PendingReply>,
    /// The arrival time and codec of the latest pull, shared with the reply writer.
    latest_pull: LatestPull,
    constants: SharedConstants,
    /// A reusable buffer for frame headers.
    header: AlignedVec<16>,
}

impl RequestReader {
    async fn run(&mut self) -> Result<(), SessionError> {
        // A push and its pull name each slice at most once.
        let limit = HEADER_BASE_BYTES
            + HEADER_BYTES_PER_SLICE * self.shard.handle.push_reader.shape.parts.len()
            + self.shard.handle.row_bytes_max;
        while let Some(bytes) = self.receiver.header(limit, &mut self.header).await? {
            // After an error, the start of the next frame is unknown, so the stream cannot continue.
            let header = Header::decode_with_rows(bytes).map_err(SessionError::malformed)?;
            self.receiver.meter_as_payload(header.body.row_bytes());
            self.handle_frame(header).await?;
        }
        Ok(())
    }

    async fn handle_frame(&mut self, header: Header) -> Result<(), SessionError> {
        let is_residual = matches!(header.body, Body::Residual { .. } | Body::ResidualsSent { .. });
        if is_residual
            && matches!(self.peer, Role::Worker(_))
            && self.shard.handle.push_reader.shape.codecs.push.is_biased()
        {
            return self.receive_residuals(&header).await;
        }
        let (read_before, row_bytes) = (self.receiver.payload_bytes_read(), header.body.row_bytes() as u64);
        let (push, pull) = match (header.body, self.peer) {
            (Body::PullSnapshot { point }, Role::Observer) => {
                let session = self.session;
                self.shard.handle.request(Event::PullSnapshot { session, point }).await;
                return Ok(());
            }
            (Body::LookupSnapshot { point, request }, Role::Observer) => {
                self.shard
                    .handle
                    .request(Event::LookupSnapshot { session: self.session, point, request })
                    .await;
                return Ok(());
            }
            (Body::Constants(constants), Role::Worker(_)) if !self.is_secure || constants.count() == 0 => {
                *self.constants.lock() = Some(StreamConstants::new(constants));
                return Ok(());
            }
            (Body::Push { push, pull }, Role::Worker(_)) if !self.is_secure => (Some((push, None)), pull),
            (Body::WithheldPush { push, pull, norm }, Role::Worker(_)) if self.is_secure => {
                (Some((push, Some(norm))), pull)
            }
            (Body::Pull(pull), Role::Worker(_)) => (None, Some(pull)),
            (body, peer) => return Err(forbidden(peer, &body).into()),
        };
        self.check_identity(header.worker)?;
        if let Some(pull) = &pull {
            self.shard.handle.push_reader.shape.check_pull(pull)?;
        }
        let push = match push {
            Some((mut push, Some(norm))) => {
                self.shard.handle.push_reader.append_omitted(&mut push);
                let count = self.shard.handle.push_reader.shape.parameter_count() as usize;
                Some((push, Gradient::Withheld { count, norm }))
            }
            Some((push, None)) => match self.read_gradient(push).await? {
                Some(push) => Some(push),
                None => return Ok(()),
            },
            None => None,
        };
        let Header { run, lineage, membership, worker, incarnation, stamp, .. } = header;
        let request =
            Request { session: self.session, run, lineage, worker, membership, incarnation, push, pull };
        if let Some(pull) = &request.pull {
            let lent = self.shard.handle.push_reader.shape.parts.iter().zip(self.receiver.take_targets());
            let targets = lent.filter_map(|(part, target)| Some((part.slice, target?))).collect();
            *self.latest_pull.lock() =
                Some(PullRequest { arrived_at: Instant::now(), codec: pull.codec, targets });
        }
        let bytes = self.receiver.payload_bytes_read() - read_before + row_bytes;
        self.shard.submit((worker, stamp), Event::Request(request), bytes).await;
        Ok(())
    }

    fn check_identity(&self, worker: WorkerId) -> Result<(), Reject> {
        let (claimed, certified) = (Role::Worker(worker), self.peer);
        match claimed == certified {
            true => Ok(()),
            false => {
                let [certified, claimed] = [certified, claimed].map(|role| role.to_string());
                Err(Reject::WrongIdentity { certified, claimed })
            }
        }
    }

    /// Forwards a worker's residuals to the shard for a checkpoint.
    async fn receive_residuals(&mut self, header: &Header) -> Result<(), SessionError> {
        self.check_identity(header.worker)?;
        let values = usize::try_from(self.shard.handle.push_reader.shape.parameter_count())
            .expect("a shard's parameters fit in memory");
        let (&Header { run, lineage, worker, incarnation, .. }, session) = (header, self.session);
        let sent = |checkpoint, part| {
            Event::Residuals(ResidualsMessage {
                session,
                run,
                lineage,
                worker,
                incarnation,
                checkpoint,
                part,
            })
        };
        let (checkpoint, part) = match header.body {
            Body::Residual { checkpoint, client, payload_bytes } => {
                let expected = 4 * values as u64;
                if payload_bytes != expected {
                    return Err(Reject::WrongPayload { expected, found: payload_bytes }.into());
                }
                // The shard retains a residual for a long time, so its buffer does not come from the pool.
                let mut residual = vec![0.0; values];
                for piece in residual.chunks_mut(RESIDUAL_PIECE_FLOATS) {
                    self.shard.handle.request(sent(checkpoint, ResidualsPart::InProgress)).await;
                    self.receiver.payload(cast_slice_mut(piece)).await?;
                }
                (checkpoint, ResidualsPart::Residual { client, residual: Arc::new(residual) })
            }
            Body::ResidualsSent { checkpoint, has_advanced: false } => (checkpoint, ResidualsPart::Complete),
            Body::ResidualsSent { checkpoint, has_advanced: true } => {
                (checkpoint, ResidualsPart::Overwritten)
            }
            _ => return Ok(()),
        };
        self.shard.handle.request(sent(checkpoint, part)).await;
        Ok(())
    }

    /// Reads the payload of a push. A push that is not valid is skipped and rejected. If its payload is too
    /// long to skip, the stream ends.
    async fn read_gradient(&mut self, mut push: Push) -> Result<Option<(Push, Gradient)>, SessionError> {
        let sent = SentPart::of(&push);
        if self.constants.lock().is_some() {
            self.shard.handle.push_reader.append_omitted(&mut push);
        }
        if let Err(reason) = self.shard.handle.push_reader.shape.check_push(&push) {
            let limit =
                Codec::F32.bytes_max(self.shard.handle.push_reader.shape.parameter_count()).saturating_mul(2);
            if sent.bytes > limit {
                return Err(reason.into());
            }
            let bytes = usize::try_from(sent.bytes).expect("the payload is at most twice the shard's size");
            self.receiver.skip_payload(bytes).await?;
            self.reject(Some(push.sequence), reason).await;
            return Ok(None);
        }
        let read =
            self.shard.handle.push_reader.read_part(&mut self.receiver, &self.pool, &mut push, sent).await?;
        let is_finite = |gradient: &Gradient| Codec::F32.are_finite([&[], cast_slice(gradient.floats())]);
        let reason = match read {
            Ok(gradient @ Gradient::Lent(_)) => return Ok(Some((push, gradient))),
            // A worker lends only what it has found to be finite, but may have written to it since.
            Ok(copy) if !self.receiver.is_lent() || is_finite(&copy) => return Ok(Some((push, copy))),
            Ok(_) => "it is not finite in the worker's shared memory".to_owned(),
            Err(error) => error.to_string(),
        };
        self.reject(Some(push.sequence), Reject::Undecodable { reason }).await;
        Ok(None)
    }

    async fn reject(&self, sequence: Option<Sequence>, reason: Reject) {
        let _ = self.replies.send(Reply::Rejected { sequence, reason }.into()).await;
    }
}

/// Writes replies in the order in which the shard produced them.
async fn write_replies(
    envelope: Envelope,
    mut sender: FrameSender,
    mut outgoing: mpsc::Receiver<PendingReply>,
    latest_pull: LatestPull,
    constants: SharedConstants,
) {
    let mut header = AlignedVec::new();
    while let Some(PendingReply { reply, mut tail_released, size_sender }) = outgoing.recv().await {
        let frames = match reply {
            Reply::RestoreResidual { residuals } => {
                residuals.into_iter().map(reply_payload::encode_residual).collect()
            }
            mut reply => {
                // Observers never set `latest_pull`, so they receive lossless f32 parameters.
                let (mut held, mut codec, mut targets) = (Duration::ZERO, Codec::F32, BTreeMap::new());
                if let Some(pull) = &mut *latest_pull.lock() {
                    (held, codec) = (pull.arrived_at.elapsed(), pull.codec);
                    if let Reply::Parameters { .. } | Reply::Finished { .. } = reply {
                        targets = std::mem::take(&mut pull.targets);
                    }
                }
                if let Some(constants) = &mut *constants.lock() {
                    constants.narrow(&mut reply, codec);
                }
                let may_have_gaps = tail_released.is_none() && targets.is_empty();
                let (body, payload) = reply_payload::encode(reply, codec, may_have_gaps, held);
                let payload = payload.into_targets(&body, &targets).await;
                vec![(body, payload)]
            }
        };
        for (body, payload) in frames {
            if let Some(sender) = &size_sender {
                let _ = sender.send(payload.sent_bytes());
            }
            if let Err(error) = envelope.header(body).encode(&mut header) {
                tracing::error!(%error, "could not encode a response");
                return;
            }
            let sent = match (payload, tail_released.take()) {
                (ReplyPayload::Changes(payload), _) => sender.send_changes(&header, payload).await,
                (ReplyPayload::InTargets(bytes), None) => sender.send_in_targets(&header, bytes).await,
                (ReplyPayload::InTargets(bytes), Some(released)) => match released.await {
                    Ok(()) => sender.send_in_targets(&header, bytes).await,
                    Err(_) => Err(FrameError::Interrupted),
                },
                (ReplyPayload::Whole(payload), None) => sender.send(&header, payload).await,
                (ReplyPayload::Whole(payload), Some(tail_released)) => {
                    send_withholding_tail(&mut sender, &header, payload, tail_released).await
                }
            };
            if let Err(error) = sent {
                tracing::debug!(%error, "a session's stream has ended");
                return;
            }
        }
    }
    let _ = sender.finish();
}

/// Sends a frame except for its last bytes, which follow once `tail_released` resolves. The receiver never
/// uses an incomplete frame. A frame without a payload is withheld entirely.
async fn send_withholding_tail(
    sender: &mut FrameSender,
    header: &[u8],
    mut payload: Vec<Bytes>,
    tail_released: oneshot::Receiver<()>,
) -> Result<(), FrameError> {
    let tail = payload.iter_mut().rfind(|bytes| !bytes.is_empty());
    let Some(tail) = tail.map(|bytes| bytes.split_off(bytes.len().saturating_sub(WITHHELD_TAIL_BYTES)))
    else {
        tail_released.await.map_err(|_| FrameError::Interrupted)?;
        return sender.send(header, payload).await;
    };
    sender.begin(header, payload).await?;
    tail_released.await.map_err(|_| FrameError::Interrupted)?;
    sender.chunk(tail).await?;
    sender.end()
}
