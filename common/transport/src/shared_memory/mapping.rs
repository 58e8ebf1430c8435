//! Gives bounds-checked access to a mapping that another process can write to.

#![allow(unsafe_code, reason = "shared memory is reached only through raw pointers")]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicU64;

use memmap2::{MmapOptions, MmapRaw};

/// The size of the control area of atomic words, which precedes the data in the mapping.
pub(super) const CONTROL_BYTES: usize = 4096;

/// A memory-mapped file shared with another process: atomic control words, followed by data.
#[derive(Debug)]
pub(super) struct Mapping(MmapRaw);

impl Mapping {
    /// Maps a file that is sealed against shrinking. Access beyond the end of a file would raise SIGBUS.
    pub(super) fn new(file: &File, data_bytes: usize) -> io::Result<Self> {
        let len = CONTROL_BYTES + data_bytes;
        if file.metadata()?.len() != len as u64 {
            return Err(io::Error::other("the shared memory has the wrong size"));
        }
        let mapping = MmapOptions::new().len(len).map_raw(file)?;
        // A script's forked data loader processes do not need the mapping.
        #[cfg(target_os = "linux")]
        mapping.advise(memmap2::Advice::DontFork)?;
        Ok(Self(mapping))
    }

    pub(super) fn words(&self) -> &[AtomicU64] {
        // SAFETY: The mapping is aligned to a page and at least this long. These bytes are accessed only atomically.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr().cast(), CONTROL_BYTES / 8) }
    }

    /// Writes to outgoing pages. The caller must hold the window's write lock.
    pub(super) fn write(&self, start: usize, bytes: &[u8]) {
        let target = self.pointer_to(&(start..start + bytes.len()));
        // SAFETY: The range is within the mapping, and this process never borrows its outgoing pages.
        unsafe { target.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) }
    }

    /// Borrows pages of the incoming direction that the peer has handed over.
    pub(super) fn read(&self, range: &Range<usize>) -> &[u8] {
        // SAFETY: The range is within the mapping, and this process never writes to its incoming pages. The
        // peer does not write to them either until they are freed. In case a faulty peer does, the bytes are
        // only copied or read as numbers, for which every bit pattern is valid.
        unsafe { std::slice::from_raw_parts(self.pointer_to(range), range.len()) }
    }

    fn pointer_to(&self, data: &Range<usize>) -> *mut u8 {
        assert!(
            data.start <= data.end && data.end <= self.0.len() - CONTROL_BYTES,
            "{data:?} is out of bounds"
        );
        self.0.as_mut_ptr().wrapping_add(CONTROL_BYTES + data.start)
    }
}
