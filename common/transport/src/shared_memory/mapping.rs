//! Gives bounds-checked access to a mapping that another process can write to.

#![allow(unsafe_code, reason = "shared memory is reached only through raw pointers")]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicU64;

use memmap2::{MmapOptions, MmapRaw};
use rustix::mm::{MapFlags, ProtFlags, mmap};

use super::memory_file;

/// The size of the control area of atomic words, which precedes the data in the mapping.
pub(super) const CONTROL_BYTES: usize = 4096;

/// A memory-mapped file shared with another process: atomic control words, followed by data.
#[derive(Debug)]
pub(super) struct Mapping(MmapRaw);

impl Mapping {
    /// Maps a file that is sealed against shrinking. Access beyond the end of a file would raise SIGBUS.
    pub(super) fn new(file: &File) -> io::Result<Self> {
        match memory_file::sealed_len(file)? {
            len @ CONTROL_BYTES.. => Ok(Self(MmapOptions::new().len(len).populate().map_raw(file)?)),
            _ => Err(io::Error::other("the shared memory is too small")),
        }
    }

    #[cfg(target_os = "linux")]
    pub(super) fn hide_from_forks(&self) -> io::Result<()> {
        self.0.advise(memmap2::Advice::DontFork)
    }

    /// Maps a file of the same size at the same address.
    pub(super) fn replace(&self, file: &File, sharing: MapFlags) -> io::Result<()> {
        assert_eq!(memory_file::sealed_len(file)?, self.0.len(), "the files must have the same size");
        let (address, access) = (self.0.as_mut_ptr().cast(), ProtFlags::READ | ProtFlags::WRITE);
        // SAFETY: This replaces exactly the pages that this mapping owns, atomically, with as many others.
        unsafe { mmap(address, self.0.len(), access, sharing | MapFlags::FIXED, file, 0) }?;
        Ok(())
    }

    /// The size of the data.
    pub(super) fn len(&self) -> usize {
        self.0.len() - CONTROL_BYTES
    }

    pub(super) fn words(&self) -> &[AtomicU64] {
        // SAFETY: The mapping is aligned to a page and at least this long. These bytes are accessed only atomically.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr().cast(), CONTROL_BYTES / 8) }
    }

    /// Writes to outgoing pages, under the window's write lock, or to a range that the peer has lent.
    pub(super) fn write(&self, start: usize, bytes: &[u8]) {
        let target = self.pointer_to(&(start..start + bytes.len()));
        // SAFETY: The range is within the mapping. This process never borrows its outgoing pages, and is done with
        // the sources of a request by the time that it writes the reply. See `read` for a faulty peer.
        unsafe { target.copy_from(bytes.as_ptr(), bytes.len()) }
    }

    /// Borrows pages that the peer has handed over.
    pub(super) fn read(&self, range: &Range<usize>) -> &[u8] {
        // SAFETY: The range is within the mapping, and neither process writes to it until it has been returned.
        // In case a faulty peer does, the bytes are only copied or read as numbers, for which every bit pattern
        // is valid.
        unsafe { std::slice::from_raw_parts(self.pointer_to(range), range.len()) }
    }

    pub(super) fn pointer_to(&self, data: &Range<usize>) -> *mut u8 {
        assert!(data.start <= data.end && data.end <= self.len(), "{data:?} is out of bounds");
        self.0.as_mut_ptr().wrapping_add(CONTROL_BYTES + data.start)
    }
}
