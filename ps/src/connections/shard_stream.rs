//! Serves one stream of a worker or observer to one shard.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytemuck::cast_slice_mut;
use bytes::Bytes;
use parking_lot::Mutex;
use rkyv::util::AlignedVec;
use tokio::sync::{mpsc, oneshot};
use windlass_common::ids::WorkerId;
use windlass_common::wire::{Body, Codec, Envelope, Header, Push, Reject};
use windlass_ps_core::SessionId;
use windlass_ps_core::shard::{Event, Reply, Request, ResidualsPart, ResidualsSent};
use windlass_transport::{Connection, FrameError, FrameReceiver, FrameSender, Pool, Role};

use crate::connections::error::SessionError;
use crate::connections::permissions::forbidden;
use crate::connections::push_payload::Gradient;
use crate::connections::read_while_writing;
use crate::connections::reply_payload::{self, Payload};
use crate::shard::ShardHandle;
use crate::shard::message::PendingReply;

/// The shard learns with each piece of this size that a residual is still arriving.
const RESIDUAL_PIECE_FLOATS: usize = 1 << 15;
/// Bytes at the end of a frame of values that wait until the standby has confirmed the pushes in them.
///
/// A worker on another machine is sent the rest of the frame at once, so that its link and that of the
/// standby work at the same time. No worker uses a frame without its end. Values for a worker on this machine
/// wait as a whole, since they take only processor time.
const END_BYTES: usize = 4;
/// Answers that may wait for a session's stream, besides the acknowledgements of pushes that are settled
/// together. A request has at most three.
const ANSWERS_MAX: usize = 64;

/// Longest header on a stream to a shard, without its slices.
const HEADER_BYTES: usize = 1024;
/// Bytes of a header for each slice, which a push and its pull may both name.
const SLICE_BYTES: usize = 32;

/// Serves a stream until it ends. Its first frame, which names the shard, has been read.
pub(crate) async fn serve(
    session: SessionId,
    envelope: Envelope,
    connection: Connection,
    (sender, receiver): (FrameSender, FrameReceiver),
    shard: ShardHandle,
    pool: Arc<Pool>,
) -> Result<(), SessionError> {
    let (answers, outgoing) = mpsc::channel(ANSWERS_MAX + shard.settled_max);
    let peer = connection.peer();
    shard.attach(session, answers.clone(), connection);
    let asked = Asked::default();
    let writing = write(envelope, sender, outgoing, asked.clone());
    let header = AlignedVec::new();
    let mut reader = Reader { session, peer, receiver, shard, pool, answers, asked, header };
    let result = read_while_writing(reader.run(), writing).await;
    reader.shard.closed(session);
    result
}

/// The worker's latest request for values: when it came, and its codec.
#[derive(Clone, Default)]
struct Asked(Arc<Mutex<Option<(Instant, Codec)>>>);

struct Reader {
    session: SessionId,
    peer: Role,
    receiver: FrameReceiver,
    shard: ShardHandle,
    pool: Arc<Pool>,
    answers: mpsc::Sender<PendingReply>,
    asked: Asked,
    header: AlignedVec<16>,
}

impl Reader {
    async fn run(&mut self) -> Result<(), SessionError> {
        // A push and its pull name each slice at most once.
        let limit =
            HEADER_BYTES + SLICE_BYTES * self.shard.intake.shape.parts.len() + self.shard.row_bytes_max;
        while let Some(bytes) = self.receiver.header(limit, &mut self.header).await? {
            let header = match Header::decode_with_rows(bytes) {
                Ok(header) => header,
                Err(error) => {
                    // Where the next frame begins is not known, so the stream ends here.
                    return self.refuse_and_end(Reject::Malformed { reason: error.to_string() }).await;
                }
            };
            self.receiver.meter_as_payload(header.body.row_bytes());
            self.take(header).await?;
        }
        Ok(())
    }

    async fn take(&mut self, header: Header) -> Result<(), SessionError> {
        let is_given = matches!(header.body, Body::Residual { .. } | Body::ResidualsSent { .. });
        if is_given && matches!(self.peer, Role::Worker(_)) && self.shard.intake.shape.codecs.push.is_biased()
        {
            return self.given(&header).await;
        }
        let (push, pull) = match (header.body, self.peer) {
            (Body::PullSnapshot { point }, Role::Observer) => {
                let session = self.session;
                self.shard.request(Event::PullSnapshot { session, point }).await;
                return Ok(());
            }
            (Body::LookupSnapshot { point, request }, Role::Observer) => {
                self.shard.request(Event::LookupSnapshot { session: self.session, point, request }).await;
                return Ok(());
            }
            (Body::Push { push, pull }, Role::Worker(_)) => (Some(push), pull),
            (Body::Pull(pull), Role::Worker(_)) => (None, Some(pull)),
            (body, peer) => return self.refuse_and_end(forbidden(peer, &body)).await,
        };
        if let Err(reason) = self.check_identity(header.worker) {
            return self.refuse_and_end(reason).await;
        }
        if let Some(Err(reason)) = pull.as_ref().map(|pull| self.shard.intake.shape.check_pull(pull)) {
            return self.refuse_and_end(reason).await;
        }
        let push = match push {
            Some(push) => match self.gradient(push).await? {
                Some(push) => Some(push),
                None => return Ok(()),
            },
            None => None,
        };
        let Header { run, lineage, membership, worker, incarnation, .. } = header;
        let request =
            Request { session: self.session, run, lineage, worker, membership, incarnation, push, pull };
        if let Some(pull) = &request.pull {
            *self.asked.0.lock() = Some((Instant::now(), pull.codec));
        }
        self.shard.request(Event::Request(request)).await;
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

    /// Passes what a worker sends of its residuals on to the shard, for a checkpoint.
    async fn given(&mut self, header: &Header) -> Result<(), SessionError> {
        if let Err(reason) = self.check_identity(header.worker) {
            return self.refuse_and_end(reason).await;
        }
        let values =
            usize::try_from(self.shard.intake.shape.values()).expect("a shard's values are in memory");
        let (&Header { run, lineage, worker, incarnation, .. }, session) = (header, self.session);
        let sent = |checkpoint, part| {
            Event::ResidualsSent(ResidualsSent {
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
                    let reason = Reject::WrongPayload { expected, found: payload_bytes };
                    return self.refuse_and_end(reason).await;
                }
                // The shard keeps a residual for long, so its buffer is not taken from the pool.
                let mut residual = vec![0.0; values];
                for piece in residual.chunks_mut(RESIDUAL_PIECE_FLOATS) {
                    self.shard.request(sent(checkpoint, ResidualsPart::Arriving)).await;
                    self.receiver.payload(cast_slice_mut(piece)).await?;
                }
                (checkpoint, ResidualsPart::Residual { client, residual: Arc::new(residual) })
            }
            Body::ResidualsSent { checkpoint, has_gone_on: false } => (checkpoint, ResidualsPart::All),
            Body::ResidualsSent { checkpoint, has_gone_on: true } => (checkpoint, ResidualsPart::GoneOn),
            _ => return Ok(()),
        };
        self.shard.request(sent(checkpoint, part)).await;
        Ok(())
    }

    /// Reads the payload of a push. A push that is not valid is skipped and rejected. If its payload is too
    /// long to skip, the stream ends.
    async fn gradient(&mut self, mut push: Push) -> Result<Option<(Push, Gradient)>, SessionError> {
        if let Err(reason) = self.shard.intake.shape.check_push(&push) {
            let limit = Codec::F32.bytes_max(self.shard.intake.shape.values()).saturating_mul(2);
            if push.payload_bytes > limit {
                return self.refuse_and_end(reason).await.map(|()| None);
            }
            let bytes = usize::try_from(push.payload_bytes).expect("no more than twice a shard's bytes");
            self.receiver.skip_payload(bytes).await?;
            let _ = self.answers.send(Reply::Rejected { sequence: Some(push.sequence), reason }.into()).await;
            return Ok(None);
        }
        match self.shard.intake.read(&mut self.receiver, &self.pool, &mut push).await? {
            Ok(gradient) => Ok(Some((push, gradient))),
            Err(error) => {
                let reason = Reject::Undecodable { reason: error.to_string() };
                let _ =
                    self.answers.send(Reply::Rejected { sequence: Some(push.sequence), reason }.into()).await;
                Ok(None)
            }
        }
    }

    async fn refuse_and_end(&self, reason: Reject) -> Result<(), SessionError> {
        let _ = self.answers.send(Reply::Rejected { sequence: None, reason: reason.clone() }.into()).await;
        Err(SessionError::Refused(reason))
    }
}

/// Writes answers in the order in which the shard gave them.
async fn write(
    envelope: Envelope,
    mut sender: FrameSender,
    mut outgoing: mpsc::Receiver<PendingReply>,
    asked: Asked,
) {
    let mut header = AlignedVec::new();
    while let Some(PendingReply { reply, mut ends }) = outgoing.recv().await {
        let frames = match reply {
            Reply::RestoreResidual { residuals } => {
                residuals.into_iter().map(reply_payload::recall).collect()
            }
            reply => {
                // Observers make no such request, and get values without loss.
                let (held, codec) =
                    asked.0.lock().map_or((Duration::ZERO, Codec::F32), |(at, codec)| (at.elapsed(), codec));
                vec![reply_payload::encode(reply, codec, ends.is_none(), held)]
            }
        };
        for (body, payload) in frames {
            if let Err(error) = envelope.header(body).encode(&mut header) {
                tracing::error!(%error, "could not encode a response");
                return;
            }
            let sent = match (payload, ends.take()) {
                (Payload::Changes(payload), _) => sender.send_changes(&header, payload).await,
                (Payload::Whole(payload), None) => sender.send(&header, payload).await,
                (Payload::Whole(payload), Some(ends)) => {
                    send_in_two(&mut sender, &header, payload, ends).await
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

/// Sends a frame except for its last bytes, which follow once `ends` resolves. The reader uses no frame
/// without its end. A frame without payload waits as a whole.
async fn send_in_two(
    sender: &mut FrameSender,
    header: &[u8],
    mut payload: Vec<Bytes>,
    ends: oneshot::Receiver<()>,
) -> Result<(), FrameError> {
    let end = payload.iter_mut().rfind(|bytes| !bytes.is_empty());
    let Some(end) = end.map(|bytes| bytes.split_off(bytes.len().saturating_sub(END_BYTES))) else {
        ends.await.map_err(|_| FrameError::Interrupted)?;
        return sender.send(header, payload).await;
    };
    sender.begin(header, payload).await?;
    ends.await.map_err(|_| FrameError::Interrupted)?;
    sender.chunk(end).await?;
    sender.end()
}
