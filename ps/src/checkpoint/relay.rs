//! Lets a server read and write checkpoint files through server 0, if it does not share that server's storage.
//!
//! Each operation has a stream of its own. After [`Body::OpenStore`], the frame headers are a [`RelayMessage`] as JSON.
//! Stores block, so both ends run outside the runtime's tasks.

use std::borrow::Cow;
use std::io::{self, Cursor, Read};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use serde::{Deserialize, Serialize};
use tokio::runtime::{Handle, RuntimeFlavor};
use windlass_checkpoint::{ByteChunks, Store, StoreError, StoredFile};
use windlass_common::ids::ServerId;
use windlass_common::wire::{Body, Envelope, HEADER_BYTES_MAX};
use windlass_process::unix_us;
use windlass_transport::{Connection, FrameReceiver, FrameSender, Priority};

/// The largest payload of a frame. A reader asks for one at a time, so that an open file holds no flow control credit.
const CHUNK_BYTES: usize = 8 << 20;

/// A request or reply in an operation on the checkpoint store of server 0.
#[derive(Debug, Serialize, Deserialize)]
enum RelayMessage {
    /// Chunks with this many bytes in total follow.
    Put {
        name: String,
        bytes: u64,
    },
    Open {
        name: String,
    },
    /// Asks for the next chunk of the open file, with at most this many bytes.
    Read(usize),
    List,
    Delete {
        name: String,
    },
    /// A payload of this many bytes follows.
    Chunk(usize),
    Opened {
        bytes: u64,
    },
    Listed(Vec<String>),
    Done,
    Missing,
    Failed(String),
}

/// One end of a relay stream, with blocking send and receive operations.
struct RelayStream {
    runtime: Handle,
    sender: FrameSender,
    receiver: FrameReceiver,
}

impl RelayStream {
    fn new(
        runtime: Handle,
        (mut sender, mut receiver): (FrameSender, FrameReceiver),
        timeout: Duration,
    ) -> Self {
        sender.set_metered(false);
        receiver.set_metered(false);
        sender.set_stall_timeout(timeout);
        receiver.set_stall_timeout(timeout);
        Self { runtime, sender, receiver }
    }

    fn send(&mut self, message: &RelayMessage, payload: Option<Bytes>) -> io::Result<()> {
        self.runtime
            .block_on(self.sender.send(&serde_json::to_vec(message)?, payload))
            .map_err(io::Error::other)
    }

    fn send_chunk(&mut self, chunk: Vec<u8>) -> io::Result<()> {
        self.send(&RelayMessage::Chunk(chunk.len()), Some(chunk.into()))
    }

    /// Receives the next message, and converts a failure reported by the peer into an error.
    fn receive(&mut self) -> io::Result<RelayMessage> {
        let mut buffer = AlignedVec::new();
        let header = self.runtime.block_on(self.receiver.header(HEADER_BYTES_MAX, &mut buffer));
        match serde_json::from_slice(header.map_err(io::Error::other)?.ok_or(io::ErrorKind::BrokenPipe)?)? {
            RelayMessage::Missing => Err(io::ErrorKind::NotFound.into()),
            RelayMessage::Failed(reason) => Err(io::Error::other(reason)),
            message => Ok(message),
        }
    }

    fn receive_chunk(&mut self) -> io::Result<Vec<u8>> {
        let RelayMessage::Chunk(bytes @ ..=CHUNK_BYTES) = self.receive()? else { return Err(unexpected()) };
        let mut chunk = vec![0; bytes];
        self.runtime.block_on(self.receiver.payload(&mut chunk)).map_err(io::Error::other)?;
        Ok(chunk)
    }
}

fn unexpected() -> io::Error {
    io::Error::other("unexpected message")
}

/// Executes one operation on the store of server 0 on behalf of another server.
pub(crate) fn serve(store: Arc<dyn Store>, stream: (FrameSender, FrameReceiver), timeout: Duration) {
    let mut stream = RelayStream::new(Handle::current(), stream, timeout);
    tokio::task::spawn_blocking(move || {
        let reply = handle_request(&*store, &mut stream).unwrap_or_else(|error| match error.downcast_ref() {
            Some(StoreError::Missing { .. }) => RelayMessage::Missing,
            _ => RelayMessage::Failed(error.to_string()),
        });
        // This fails if the peer has closed its file, or is gone.
        let _ = stream.send(&reply, None);
        let _ = stream.sender.finish();
    });
}

fn handle_request(store: &dyn Store, stream: &mut RelayStream) -> anyhow::Result<RelayMessage> {
    match stream.receive()? {
        RelayMessage::Put { name, bytes } => {
            let mut remaining = bytes;
            let mut chunks = std::iter::from_fn(|| {
                let chunk = (remaining > 0).then(|| stream.receive_chunk())?;
                remaining = chunk.as_ref().map_or(0, |chunk| remaining.saturating_sub(chunk.len() as u64));
                Some(chunk.map(Cow::Owned))
            });
            store.put_pieces(&name, bytes, &mut chunks)?;
        }
        RelayMessage::Open { name } => {
            let mut file = store.open(&name)?;
            stream.send(&RelayMessage::Opened { bytes: file.bytes }, None)?;
            while let RelayMessage::Read(bytes) = stream.receive()? {
                let mut chunk = Vec::new();
                (&mut file.reader).take(bytes.min(CHUNK_BYTES) as u64).read_to_end(&mut chunk)?;
                stream.send_chunk(chunk)?;
            }
        }
        RelayMessage::List => return Ok(RelayMessage::Listed(store.list()?)),
        RelayMessage::Delete { name } => store.delete(&name)?,
        _ => return Err(unexpected().into()),
    }
    Ok(RelayMessage::Done)
}

/// A proxy through which another server accesses the store of server 0.
#[derive(Debug)]
struct RelayedStore {
    runtime: Handle,
    /// The connection to server 0.
    coordinator: Connection,
    /// The path of the checkpoint directory on server 0.
    location: String,
    /// How long a transfer may stall before it fails.
    timeout: Duration,
}

impl RelayedStore {
    fn request(&self, message: &RelayMessage) -> io::Result<RelayStream> {
        let opened = self.runtime.block_on(async {
            let (mut stream, mut first) =
                (self.coordinator.open_stream(Priority::Normal).await?, AlignedVec::new());
            Envelope::default().header(Body::OpenStore).encode(&mut first)?;
            stream.0.send(&first, []).await?;
            anyhow::Ok(stream)
        });
        let mut stream =
            RelayStream::new(self.runtime.clone(), opened.map_err(io::Error::other)?, self.timeout);
        stream.send(message, None)?;
        Ok(stream)
    }

    fn error(&self, operation: &'static str, name: &str, error: &io::Error) -> StoreError {
        match error.kind() {
            io::ErrorKind::NotFound => StoreError::Missing { location: self.place(), name: name.to_owned() },
            kind => StoreError::Failed {
                operation,
                target: format!("{name} through server 0"),
                kind,
                reason: error.to_string(),
            },
        }
    }
}

impl Store for RelayedStore {
    fn put_pieces(&self, name: &str, bytes: u64, pieces: &mut ByteChunks<'_>) -> Result<(), StoreError> {
        let written =
            self.request(&RelayMessage::Put { name: name.to_owned(), bytes }).and_then(|mut stream| {
                for piece in pieces {
                    if piece?.chunks(CHUNK_BYTES).any(|chunk| stream.send_chunk(chunk.to_vec()).is_err()) {
                        // The reply gives the reason, such as a full disk.
                        break;
                    }
                }
                let _ = stream.sender.finish();
                stream.receive()
            });
        written.map(drop).map_err(|error| self.error("write", name, &error))
    }

    fn open(&self, name: &str) -> Result<StoredFile<'_>, StoreError> {
        let opened = self.request(&RelayMessage::Open { name: name.to_owned() }).and_then(|mut stream| {
            let RelayMessage::Opened { bytes } = stream.receive()? else { return Err(unexpected()) };
            let reader =
                Box::new(Download { stream, chunk: Cursor::default(), next_chunk_bytes: CHUNK_BYTES / 64 });
            Ok(StoredFile { location: format!("{name} in {}", self.place()), bytes, reader })
        });
        opened.map_err(|error| self.error("read", name, &error))
    }

    fn list(&self) -> Result<Vec<String>, StoreError> {
        match self.request(&RelayMessage::List).and_then(|mut stream| stream.receive()) {
            Ok(RelayMessage::Listed(names)) => Ok(names),
            other => Err(self.error("list", &self.location, &other.err().unwrap_or_else(unexpected))),
        }
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        let deleted = self
            .request(&RelayMessage::Delete { name: name.to_owned() })
            .and_then(|mut stream| stream.receive());
        deleted.map(drop).map_err(|error| self.error("delete", name, &error))
    }

    fn place(&self) -> String {
        format!("{} on server 0", self.location)
    }
}

/// Reads a file through the relay. Chunks start small and grow, because some readers need only the header.
struct Download {
    stream: RelayStream,
    /// The last chunk received, with the read position in it.
    chunk: Cursor<Vec<u8>>,
    next_chunk_bytes: usize,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 {
            self.stream.send(&RelayMessage::Read(self.next_chunk_bytes), None)?;
            self.chunk = Cursor::new(self.stream.receive_chunk()?);
            self.next_chunk_bytes = CHUNK_BYTES.min(4 * self.next_chunk_bytes);
        }
        self.chunk.read(buffer)
    }
}

/// Opens the checkpoint location of server 0 on another server.
///
/// # Errors
/// If the location is invalid.
pub(crate) fn open(
    location: &str,
    server: ServerId,
    coordinator: &Connection,
    timeout: Duration,
) -> Result<Arc<dyn Store>, StoreError> {
    let (direct, runtime) = (windlass_checkpoint::open(location)?, Handle::current());
    // A runtime with one thread could not drive the stream while it loads a checkpoint.
    if location.contains("://") || runtime.runtime_flavor() != RuntimeFlavor::MultiThread {
        return Ok(direct);
    }
    let relayed =
        RelayedStore { runtime, coordinator: coordinator.clone(), location: location.to_owned(), timeout };
    Ok(Arc::new(DirectOrRelayedStore { direct, relayed, server, is_shared: OnceLock::new() }))
}

/// A store that accesses the checkpoint directory directly if it is shared with server 0, and otherwise uses
/// the relay. Direct access lets all servers write in parallel.
#[derive(Debug)]
struct DirectOrRelayedStore {
    /// The checkpoint directory, accessed through this server's file system.
    direct: Arc<dyn Store>,
    relayed: RelayedStore,
    /// This server's ID, which makes the name of its probe file unique.
    server: ServerId,
    /// Whether this server sees the same directory as server 0. Unset until a probe completes.
    is_shared: OnceLock<bool>,
}

impl DirectOrRelayedStore {
    /// Selects the store by probing whether the directory is shared. The relay always works, so it is used
    /// until a probe completes.
    fn choose(&self) -> &dyn Store {
        let is_shared = self.is_shared.get().copied().or_else(|| {
            let name = format!("probe-{}/{}", self.server.0, unix_us(std::time::Instant::now()));
            self.relayed.put(&name, &[b"x"]).ok()?;
            let is_visible = self.direct.open(&name).is_ok();
            self.relayed.delete(&name).ok()?;
            tracing::debug!(
                is_visible,
                "tested whether this server shares the checkpoint directory of server 0"
            );
            Some(*self.is_shared.get_or_init(|| is_visible))
        });
        if is_shared == Some(true) { &*self.direct } else { &self.relayed }
    }
}

impl Store for DirectOrRelayedStore {
    fn put_pieces(&self, name: &str, bytes: u64, pieces: &mut ByteChunks<'_>) -> Result<(), StoreError> {
        self.choose().put_pieces(name, bytes, pieces)
    }

    fn open(&self, name: &str) -> Result<StoredFile<'_>, StoreError> {
        self.choose().open(name)
    }

    fn list(&self) -> Result<Vec<String>, StoreError> {
        self.choose().list()
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.choose().delete(name)
    }

    fn place(&self) -> String {
        self.direct.place()
    }
}
