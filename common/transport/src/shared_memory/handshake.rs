//! Sets up a connection's shared memory window, if its two processes can reach each other over a Unix socket.
//!
//! Addresses and host names cannot establish that, because containers can share both. The server therefore
//! sends the name of an abstract socket and a secret token over the authenticated connection. A worker that
//! presents the token on that socket receives anonymous memory, which is freed when the last process releases
//! it.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use ring::rand::{SystemRandom, generate};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use super::mapping::{CONTROL_BYTES, Mapping};
use super::memory_file;
use super::window::{Side, WINDOW_BYTES, Window, WindowSlot};

/// Runs the server's side of the handshake. Each window holds a permit for as long as it exists.
pub(crate) async fn offer(
    stream: &mut quinn::SendStream,
    slot: &WindowSlot,
    permits: Arc<Semaphore>,
) -> io::Result<()> {
    if permits.available_permits() == 0 {
        return Ok(());
    }
    let (name, token) = (random()?, random()?);
    let listener = UnixListener::bind(socket_path(name))?;
    stream.write_all(&[name.to_be_bytes(), token.to_be_bytes()].concat()).await?;
    let (mut socket, _) = tokio::select! {
        accepted = listener.accept() => accepted?,
        // A worker on another node declines.
        _ = stream.stopped() => return Ok(()),
    };
    if socket.read_u128().await? != token {
        return Err(io::Error::other("a process presented the wrong token"));
    }
    let side = Side::Server { _permit: permits.try_acquire_owned().map_err(io::Error::other)? };
    let (memory, sender) = (allocate()?, socket.as_fd().try_clone_to_owned()?);
    let mapping = map_sealed(&memory)?;
    // The worker may use the window as soon as it has the memory.
    slot.get_or_init(|| Window::new(mapping, side, socket));
    // The socket's buffer is empty, so this does not block.
    memory_file::send(sender, Some(&memory))
}

/// Runs the worker's side of the handshake.
pub(crate) async fn accept(connection: &quinn::Connection, slot: &WindowSlot) -> io::Result<()> {
    let mut offer = connection.accept_uni().await?;
    let name = offer.read_u128().await.map_err(|_| not_offered())?;
    let mut socket = UnixStream::connect(socket_path(name)).await?;
    socket.write_u128(offer.read_u128().await?).await?;
    let memory = socket.async_io(Interest::READABLE, || memory_file::receive(&socket)).await;
    let mapping = map_sealed(&memory.ok().flatten().ok_or_else(not_offered)?)?;
    slot.get_or_init(|| Window::new(mapping, Side::Worker, socket)).attach();
    Ok(())
}

fn not_offered() -> io::Error {
    io::Error::other("the server has none to offer")
}

fn random() -> io::Result<u128> {
    let bytes =
        generate(&SystemRandom::new()).map_err(|_| io::Error::other("there are no random numbers"))?;
    Ok(u128::from_le_bytes(bytes.expose()))
}

/// Returns the socket's path. The leading NUL byte selects the abstract namespace, in which a socket leaves
/// no file.
fn socket_path(name: u128) -> String {
    format!("\0windlass-{name:032x}")
}

fn allocate() -> io::Result<File> {
    memory_file::allocate(CONTROL_BYTES + WINDOW_BYTES)
}

fn map_sealed(memory: &File) -> io::Result<Mapping> {
    let mapping = Mapping::new(memory)?;
    if mapping.len() != WINDOW_BYTES {
        return Err(io::Error::other("the shared memory has the wrong size"));
    }
    // A script's forked data loader processes do not need the mapping.
    mapping.hide_from_forks()?;
    Ok(mapping)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use quinn::{Dir, StreamId};
    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;
    use crate::frame::FrameError;
    use crate::shared_memory::PageReader;

    #[test]
    fn memory_is_allocated_up_front_and_cannot_shrink() {
        let memory = allocate().unwrap();
        let metadata = memory.metadata().unwrap();
        assert!(512 * metadata.blocks() >= metadata.len() && metadata.nlink() == 0);
        assert!(memory.set_len(4096).is_err());
        let unsealed = File::from(memfd_create("test", MemfdFlags::empty()).unwrap());
        unsealed.set_len(metadata.len()).unwrap();
        assert!(map_sealed(&memory).is_ok() && map_sealed(&unsealed).is_err());
    }

    #[tokio::test]
    async fn a_record_must_name_pages_that_its_stream_has_written() {
        let (memory, (a, b)) = (allocate().unwrap(), UnixStream::pair().unwrap());
        let server = Side::Server { _permit: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap() };
        let sender = Window::new(map_sealed(&memory).unwrap(), server, a);
        let slot = Arc::new(Window::new(map_sealed(&memory).unwrap(), Side::Worker, b).into());
        let [own, other] = [0, 1].map(|index| StreamId::new(quinn::Side::Client, Dir::Bi, index));
        assert_eq!([own, other].map(|stream| sender.write(stream.into(), &[b"abc"])), [Some(0), Some(1)]);
        let reader = PageReader::new(&slot, own);
        let read = |page, bytes: u32| reader.read(page, bytes as usize);
        for (page, bytes) in [(1, 3), (2, 3), (64, 3), (0xff_ffff, 3), (0, 0), (0, 40_000), (0, u32::MAX)] {
            assert!(matches!(read(page, bytes), Err(FrameError::SharedMemory { .. })), "{page}, {bytes}");
        }
        let lent = read(0, 3).unwrap();
        assert!(read(0, 3).is_err(), "the page is lent out already");
        drop(PageReader::new(&slot, own));
        assert_eq!(sender.write(other.into(), &[b"xyz"]), Some(2), "a lent page outlives its stream");
        assert_eq!(lent, "abc");
        drop(lent);
        assert!(read(0, 3).is_err(), "the page has been freed");
    }
}
