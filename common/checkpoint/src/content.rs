//! Describes the source of bytes to be written, which need not be in memory.

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The maximum number of bytes of a file that are held in memory at once while it is streamed.
pub(crate) const CHUNK_BYTES: u64 = 8 << 20;

/// An iterator over consecutive chunks of a file.
pub type ByteChunks<'a> = dyn Iterator<Item = io::Result<Cow<'a, [u8]>>> + Send + 'a;

/// A source of bytes to write to a checkpoint.
#[derive(Clone, Copy, Debug)]
pub enum ByteSource<'a> {
    /// Bytes in memory, which are not copied.
    Memory(&'a [u8]),
    /// A byte range of a file.
    File {
        /// The file to read. Its cursor position is not used.
        file: &'a File,
        /// The offset of the first byte.
        start: u64,
        /// The number of bytes.
        bytes: u64,
    },
    /// One float, repeated.
    Repeated {
        /// The value to repeat.
        value: f32,
        /// The number of floats.
        count: u64,
    },
}

impl<'a> ByteSource<'a> {
    /// Borrows `floats` as bytes.
    pub fn from_floats(floats: &'a [f32]) -> Self {
        Self::Memory(bytemuck::cast_slice(floats))
    }

    /// The number of bytes.
    pub fn bytes(&self) -> u64 {
        match *self {
            Self::Memory(memory) => memory.len() as u64,
            Self::File { bytes, .. } => bytes,
            Self::Repeated { count, .. } => 4 * count,
        }
    }

    /// Returns the source for a byte range of this one.
    ///
    /// # Panics
    /// If the range is out of bounds, or splits a repeated float.
    pub fn slice(&self, Range { start: from, end }: Range<u64>) -> Self {
        assert!(
            from <= end && end <= self.bytes(),
            "byte range {from}..{end} is out of bounds for length {}",
            self.bytes()
        );
        match *self {
            Self::Memory(memory) => Self::Memory(&memory[from as usize..end as usize]),
            Self::File { file, start, .. } => Self::File { file, start: start + from, bytes: end - from },
            Self::Repeated { value, .. } => {
                assert!(from % 4 == 0 && end % 4 == 0, "byte range {from}..{end} splits a float");
                Self::Repeated { value, count: (end - from) / 4 }
            }
        }
    }

    /// Yields the bytes in chunks of at most `CHUNK_BYTES`.
    pub(crate) fn chunks(self) -> impl Iterator<Item = io::Result<Cow<'a, [u8]>>> + Send {
        let starts = (0..self.bytes()).step_by(CHUNK_BYTES as usize);
        starts.map(move |start| self.slice(start..self.bytes().min(start + CHUNK_BYTES)).load())
    }

    /// Reads all of the bytes into memory.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn load(self) -> io::Result<Cow<'a, [u8]>> {
        match self {
            Self::Memory(memory) => Ok(memory.into()),
            Self::File { file, start, bytes } => {
                let mut piece = vec![0; bytes as usize];
                file.read_exact_at(&mut piece, start)?;
                Ok(piece.into())
            }
            Self::Repeated { value, count } => Ok(value.to_le_bytes().repeat(count as usize).into()),
        }
    }
}
