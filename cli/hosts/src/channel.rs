//! Sends messages over a byte stream. A frame is the lengths of its two parts, a message as JSON, and a payload.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::message::Message;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// A peer that sends nothing for this long is lost. After an outage of a minute, a controller has the rest to attach again.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(80);
/// The number of frames that may wait for their reader, so that a slow disk does not fill the memory.
const QUEUED_FRAMES_MAX: usize = 256;
/// The largest part of a frame, which is enough for a list of a million files.
const PART_BYTES_MAX: u32 = 256 << 20;
/// The largest payload. It is small, so that other messages do not wait long behind a file.
pub(super) const CHUNK_BYTES: usize = 64 << 10;

/// A message with its payload.
pub(super) type Frame = (Message, Vec<u8>);
/// Ends when the peer has closed the stream or is lost.
pub(super) type Receiver = mpsc::Receiver<Frame>;

enum Outgoing {
    Frame(Frame),
    Flushed(oneshot::Sender<()>),
    Close,
}

/// The sending end. Messages for a lost peer are dropped, since the receiver reports the loss.
#[derive(Clone, Debug)]
pub(super) struct Sender {
    queue: mpsc::UnboundedSender<Outgoing>,
    last_heard: Arc<Mutex<Instant>>,
}

impl Sender {
    pub(super) fn send(&self, message: Message) {
        self.send_with(message, Vec::new());
    }

    pub(super) fn send_with(&self, message: Message, payload: Vec<u8>) {
        let _ = self.queue.send(Outgoing::Frame((message, payload)));
    }

    /// Waits until everything has been written, and returns false if the peer is lost. The queue has no bound, so
    /// senders of files and of output call this after each chunk.
    pub(super) async fn flush(&self) -> bool {
        let (flushed, wait) = oneshot::channel();
        self.queue.send(Outgoing::Flushed(flushed)).is_ok() && wait.await.is_ok()
    }

    pub(super) fn close(&self) {
        let _ = self.queue.send(Outgoing::Close);
    }

    /// When the peer's latest frame arrived.
    pub(super) fn last_heard(&self) -> Instant {
        *self.last_heard.lock()
    }

    /// Waits until the peer has sent nothing for this long.
    pub(super) async fn silence(&self, duration: Duration) {
        while self.last_heard().elapsed() < duration {
            sleep_until(self.last_heard() + duration).await;
        }
    }
}

pub(super) fn queue() -> (mpsc::Sender<Frame>, Receiver) {
    mpsc::channel(QUEUED_FRAMES_MAX)
}

/// Starts the tasks of a channel. Its two directions end separately, unless the peer falls silent.
pub(super) fn open(
    reader: impl AsyncRead + Unpin + Send + 'static,
    writer: impl AsyncWrite + Unpin + Send + 'static,
) -> (Sender, Receiver) {
    let ((incoming, receiver), (queue, outgoing)) = (queue(), mpsc::unbounded_channel());
    let sender = Sender { queue, last_heard: Arc::new(Mutex::new(Instant::now())) };
    let (writing, last_heard) =
        (tokio::spawn(write_frames(writer, outgoing)), Arc::clone(&sender.last_heard));
    tokio::spawn(async move {
        let mut reader = BufReader::new(reader);
        while let Ok(read) = timeout(SILENCE_MAX, read_frame(&mut reader)).await {
            let Ok(frame) = read else { return };
            if !matches!(frame.0, Message::Heartbeat) {
                let _ = incoming.send(frame).await;
            }
            *last_heard.lock() = Instant::now();
        }
        writing.abort();
    });
    (sender, receiver)
}

async fn write_frames(
    mut writer: impl AsyncWrite + Unpin,
    mut queue: mpsc::UnboundedReceiver<Outgoing>,
) -> io::Result<()> {
    loop {
        let heartbeat = Some(Outgoing::Frame((Message::Heartbeat, Vec::new())));
        match timeout(HEARTBEAT_INTERVAL, queue.recv()).await.unwrap_or(heartbeat) {
            Some(Outgoing::Frame(frame)) => {
                writer.write_all(&encode(&frame)?).await?;
                writer.flush().await?;
            }
            Some(Outgoing::Flushed(flushed)) => _ = flushed.send(()),
            Some(Outgoing::Close) | None => return writer.shutdown().await,
        }
    }
}

pub(super) fn encode((message, payload): &Frame) -> io::Result<Vec<u8>> {
    let header = serde_json::to_vec(message)?;
    let lengths = [header.len(), payload.len()].map(|length| (length as u32).to_be_bytes());
    Ok([lengths.as_flattened(), &header, payload].concat())
}

pub(super) async fn read_frame(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let lengths = [reader.read_u32().await?, reader.read_u32().await?];
    if lengths.iter().any(|&length| length > PART_BYTES_MAX) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let (header, payload) = (read_part(reader, lengths[0]).await?, read_part(reader, lengths[1]).await?);
    Ok((serde_json::from_slice(&header)?, payload))
}

/// Reads a frame and encodes it again, as an agent does when it relays one.
///
/// # Errors
/// If the stream ends, or the frame is invalid.
pub async fn relay(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    encode(&read_frame(reader).await?)
}

/// The buffer grows as bytes arrive, because a damaged frame can have any length.
async fn read_part(reader: &mut (impl AsyncRead + Unpin), length: u32) -> io::Result<Vec<u8>> {
    let mut part = Vec::with_capacity(CHUNK_BYTES.min(length as usize));
    if reader.take(length.into()).read_to_end(&mut part).await? < length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(part)
}

/// The next bytes of a stream. At its end, this returns none and drops it. Without a stream, it waits forever.
pub(super) async fn read_some(stream: &mut Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let Some(open) = stream else { return std::future::pending().await };
    let mut bytes = Vec::with_capacity(CHUNK_BYTES);
    if !matches!(open.read_buf(&mut bytes).await, Ok(1..)) {
        *stream = None;
    }
    bytes
}

/// Writes what [`read_some`] has returned at the other end, and drops the stream if that is nothing.
pub(super) async fn write_some(stream: &mut Option<impl AsyncWrite + Unpin>, bytes: &[u8]) {
    match stream {
        // Reading shows that the stream has been closed.
        Some(open) if !bytes.is_empty() => _ = open.write_all(bytes).await,
        _ => *stream = None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{duplex, split};
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_peer_stays_and_a_silent_one_is_lost() {
        let connect = |stream| {
            let (reader, writer) = split(stream);
            open(reader, writer)
        };
        let [(sender, _), (_other, mut receiver)] = <[_; 2]>::from(duplex(64)).map(connect);
        sleep(10 * SILENCE_MAX).await;
        sender.send_with(Message::Chunk, vec![7; 1000]);
        assert!(matches!(receiver.recv().await, Some((Message::Chunk, payload)) if payload == [7; 1000]));

        let ((near, _silent), started) = (duplex(64), Instant::now());
        let (sender, mut receiver) = connect(near);
        sender.send_with(Message::Chunk, vec![7; 1000]);
        assert!(!sender.flush().await && receiver.recv().await.is_none());
        assert_eq!(started.elapsed(), SILENCE_MAX);
    }
}
