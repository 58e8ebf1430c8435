//! Sends messages over a byte stream. A frame is the lengths of its two parts, a message as JSON, and a payload.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::message::Message;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// A peer that sends nothing for this long is lost.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The largest part of a frame, which is enough for a list of a million files.
const PART_BYTES_MAX: u32 = 256 << 20;
/// The largest payload. It is small, so that other messages do not wait long behind a file.
pub(super) const CHUNK_BYTES: usize = 64 << 10;

/// A message with its payload.
pub(super) type Frame = (Message, Vec<u8>);
/// Ends when the peer has closed the stream or is lost.
pub(super) type Receiver = mpsc::UnboundedReceiver<Frame>;

enum Outgoing {
    Frame(Frame),
    Flushed(oneshot::Sender<()>),
    Close,
}

/// The sending end. Messages for a lost peer are dropped, since the receiver reports the loss.
#[derive(Clone, Debug)]
pub(super) struct Sender(mpsc::UnboundedSender<Outgoing>);

impl Sender {
    pub(super) fn send(&self, message: Message) {
        self.send_with(message, Vec::new());
    }

    pub(super) fn send_with(&self, message: Message, payload: Vec<u8>) {
        let _ = self.0.send(Outgoing::Frame((message, payload)));
    }

    /// Waits until everything has been written, and returns false if the peer is lost. The queue has no bound, so
    /// senders of files and of output call this after each chunk.
    pub(super) async fn flush(&self) -> bool {
        let (flushed, wait) = oneshot::channel();
        self.0.send(Outgoing::Flushed(flushed)).is_ok() && wait.await.is_ok()
    }

    pub(super) fn close(&self) {
        let _ = self.0.send(Outgoing::Close);
    }
}

/// Starts the tasks of a channel.
pub(super) fn open(
    reader: impl AsyncRead + Unpin + Send + 'static,
    writer: impl AsyncWrite + Unpin + Send + 'static,
) -> (Sender, Receiver) {
    let ((sender, outgoing), (incoming, receiver)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let writing = tokio::spawn(write_frames(writer, outgoing));
    tokio::spawn(async move {
        let mut reader = BufReader::new(reader);
        while let Ok(Ok(frame)) = timeout(SILENCE_MAX, read_frame(&mut reader)).await {
            if !matches!(frame.0, Message::Heartbeat) {
                let _ = incoming.send(frame);
            }
        }
        writing.abort();
    });
    (Sender(sender), receiver)
}

async fn write_frames(
    mut writer: impl AsyncWrite + Unpin,
    mut queue: mpsc::UnboundedReceiver<Outgoing>,
) -> io::Result<()> {
    loop {
        let heartbeat = Some(Outgoing::Frame((Message::Heartbeat, Vec::new())));
        match timeout(HEARTBEAT_INTERVAL, queue.recv()).await.unwrap_or(heartbeat) {
            Some(Outgoing::Frame((message, payload))) => {
                let header = serde_json::to_vec(&message)?;
                let lengths = [header.len(), payload.len()].map(|length| (length as u32).to_be_bytes());
                writer.write_all(&[lengths.as_flattened(), &header, &payload].concat()).await?;
                writer.flush().await?;
            }
            Some(Outgoing::Flushed(flushed)) => _ = flushed.send(()),
            Some(Outgoing::Close) | None => return writer.shutdown().await,
        }
    }
}

async fn read_frame(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let lengths = [reader.read_u32().await?, reader.read_u32().await?];
    if lengths.iter().any(|&length| length > PART_BYTES_MAX) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let [mut header, mut payload] = lengths.map(|length| vec![0; length as usize]);
    reader.read_exact(&mut header).await?;
    reader.read_exact(&mut payload).await?;
    Ok((serde_json::from_slice(&header)?, payload))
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
    use tokio::time::{Instant, sleep};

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
