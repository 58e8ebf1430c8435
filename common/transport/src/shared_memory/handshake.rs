//! Sets up a connection's shared memory window, if its two processes can reach each other over a Unix socket.
//!
//! Addresses and host names cannot establish that, because containers can share both. The server therefore
//! sends the name of an abstract socket and a secret token over the authenticated connection. A worker that
//! presents the token on that socket receives anonymous memory, which is freed when the last process releases
//! it.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::sync::Arc;

use ring::rand::{SystemRandom, generate};
use rustix::fs::{
    FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, fcntl_get_seals, memfd_create,
};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use super::mapping::{CONTROL_BYTES, Mapping};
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
    let mapping = Mapping::new(&memory, WINDOW_BYTES)?;
    // The worker may use the window as soon as it has the memory.
    slot.get_or_init(|| Window::new(mapping, side, socket));
    send_file(sender, &memory)
}

/// Runs the worker's side of the handshake.
pub(crate) async fn accept(connection: &quinn::Connection, slot: &WindowSlot) -> io::Result<()> {
    let mut offer = connection.accept_uni().await?;
    let name = offer.read_u128().await.map_err(|_| not_offered())?;
    let mut socket = UnixStream::connect(socket_path(name)).await?;
    socket.write_u128(offer.read_u128().await?).await?;
    let memory = socket.async_io(Interest::READABLE, || receive_file(&socket)).await?;
    let mapping = map_sealed(&memory)?;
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

/// Creates the shared memory. All pages are allocated up front, so that running out of memory is an error
/// here instead of a SIGBUS later.
fn allocate() -> io::Result<File> {
    let bytes = (CONTROL_BYTES + WINDOW_BYTES) as u64;
    // The memory counts as a file, and exceeding `ulimit -f` would raise SIGXFSZ.
    if rustix::process::getrlimit(rustix::process::Resource::Fsize).current.is_some_and(|limit| limit < bytes)
    {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let memory = memfd_create("windlass", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    fallocate(&memory, FallocateFlags::empty(), 0, bytes)?;
    fcntl_add_seals(&memory, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    Ok(memory.into())
}

fn map_sealed(memory: &File) -> io::Result<Mapping> {
    if !fcntl_get_seals(memory)?.contains(SealFlags::SHRINK) {
        return Err(io::Error::other("the size of the shared memory is not sealed"));
    }
    Mapping::new(memory, WINDOW_BYTES)
}

/// Sends a file descriptor over the socket. The socket's buffer is empty, so this does not block.
fn send_file(socket: impl AsFd, file: &File) -> io::Result<()> {
    let (mut space, files) = ([MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))], [file.as_fd()]);
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&files));
    sendmsg(socket, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}

fn receive_file(socket: &UnixStream) -> io::Result<File> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
    let file = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    file.map(File::from).ok_or_else(not_offered)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use quinn::{Dir, StreamId};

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
