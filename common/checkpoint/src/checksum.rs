//! Verifies the files of a checkpoint against the lengths and checksums that its manifest lists.

use std::io::{self, Read};

use xxhash_rust::xxh3::Xxh3;

use crate::content::CHUNK_BYTES;
use crate::error::{CheckpointError, StoreError};
use crate::store::{Store, StoredFile};

/// Formats a checksum as 32 hexadecimal digits.
pub(crate) fn checksum_hex(hash: u128) -> String {
    format!("{hash:032x}")
}

/// Checks that `hash` is the checksum that was recorded for `file`.
pub(crate) fn verify_checksum(file: &str, hash: u128, expected: &str) -> Result<(), CheckpointError> {
    match checksum_hex(hash) {
        found if found == expected => Ok(()),
        found => {
            Err(CheckpointError::Checksum { file: file.to_owned(), found, expected: expected.to_owned() })
        }
    }
}

/// A reader that computes the checksum of a stored file as it is read.
pub(crate) struct HashingReader<'a> {
    /// The open file in the store.
    stored: StoredFile<'a>,
    /// The checksum of the bytes read so far.
    hash: Xxh3,
    /// The number of bytes read so far.
    position: u64,
}

impl<'a> HashingReader<'a> {
    /// Opens a file of a checkpoint, which must have the length that the manifest lists.
    pub(crate) fn open(store: &'a dyn Store, name: &str, expected: u64) -> Result<Self, CheckpointError> {
        let stored = store.open(name).map_err(|error| CheckpointError::from_read_error(name, error))?;
        if stored.bytes != expected {
            return Err(CheckpointError::Length { file: name.to_owned(), found: stored.bytes, expected });
        }
        Ok(Self { stored, hash: Xxh3::new(), position: 0 })
    }

    /// Reads the rest of the file `name` and verifies its checksum. `visit` receives each chunk with its offset
    /// from the position at which this call started.
    pub(crate) fn verify(
        &mut self,
        name: &str,
        expected: &str,
        mut visit: impl FnMut(usize, &[u8]),
    ) -> Result<(), CheckpointError> {
        let rest = (self.stored.bytes - self.position) as usize;
        let mut buffer = vec![0; rest.min(CHUNK_BYTES as usize)];
        for start in (0..rest).step_by(CHUNK_BYTES as usize) {
            let piece = &mut buffer[..(rest - start).min(CHUNK_BYTES as usize)];
            self.read_exact(piece).map_err(|error| self.read_error(&error))?;
            visit(start, piece);
        }
        verify_checksum(name, self.hash.digest128(), expected)
    }

    pub(crate) fn read_error(&self, error: &io::Error) -> CheckpointError {
        CheckpointError::Unreadable(StoreError::failed("read", &self.stored.location, error))
    }
}

impl Read for HashingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stored.reader.read(buffer)?;
        self.hash.update(&buffer[..count]);
        self.position += count as u64;
        Ok(count)
    }
}
