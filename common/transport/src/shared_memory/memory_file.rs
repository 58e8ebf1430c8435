//! Creates anonymous files of shared memory, and passes them over a Unix socket.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

#[cfg(target_os = "linux")]
mod linux {
    use std::io::{IoSlice, IoSliceMut};
    use std::mem::MaybeUninit;

    use rustix::fs::{
        FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, fcntl_get_seals, memfd_create,
    };
    use rustix::net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recvmsg, sendmsg,
    };
    use rustix::process::{Resource, getrlimit};

    use super::{AsFd, File, io};

    /// Creates a file whose size cannot change. All pages are allocated up front, so that running out of memory is an
    /// error here instead of a SIGBUS later.
    pub(crate) fn allocate(bytes: usize) -> io::Result<File> {
        // The memory counts as a file, and exceeding `ulimit -f` would raise SIGXFSZ.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < bytes as u64) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let memory = memfd_create("windlass", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::io::retry_on_intr(|| fallocate(&memory, FallocateFlags::empty(), 0, bytes as u64))?;
        fcntl_add_seals(&memory, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok(memory.into())
    }

    /// Returns the size of a peer's file, unless the peer could still shrink it.
    pub(crate) fn sealed_len(memory: &File) -> io::Result<usize> {
        if !fcntl_get_seals(memory)?.contains(SealFlags::SHRINK) {
            return Err(io::Error::other("the size of the shared memory is not sealed"));
        }
        usize::try_from(memory.metadata()?.len()).map_err(io::Error::other)
    }

    /// Sends one byte, with a file if there is one.
    pub(crate) fn send(socket: impl AsFd, file: Option<&File>) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let files = file.map(AsFd::as_fd);
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if file.is_some() {
            ancillary.push(SendAncillaryMessage::ScmRights(files.as_slice()));
        }
        sendmsg(socket, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// Receives some bytes, and returns the file that came with the last of them, if any.
    pub(crate) fn receive(socket: impl AsFd) -> io::Result<Option<File>> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let received =
            recvmsg(socket, &mut [IoSliceMut::new(&mut [0; 64])], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
        if received.bytes == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let file = ancillary.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        Ok(file.map(File::from))
    }
}

#[cfg(target_os = "linux")]
pub(super) use linux::{allocate, receive, sealed_len, send};

#[cfg(not(target_os = "linux"))]
mod unsupported {
    use super::{AsFd, File, io};

    pub(crate) fn allocate(_: usize) -> io::Result<File> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn sealed_len(_: &File) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn send(_: impl AsFd, _: Option<&File>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn receive(_: impl AsFd) -> io::Result<Option<File>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) use unsupported::{allocate, receive, sealed_len, send};
