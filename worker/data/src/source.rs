//! Opens files that may be compressed with gzip.

use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use flate2::bufread::MultiGzDecoder;

use super::pipe::SharedFile;
use super::text::read_error;
use super::{DataError, built_in};

/// The first bytes of a gzip file.
pub(super) const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The maximum compression ratio of Deflate, in which a match of 258 bytes can take as little as two bits.
const COMPRESSION_RATIO_MAX: u64 = 1032;

/// A reader for the contents of a file, which decompresses gzip transparently.
pub(super) struct FileSource<'a> {
    /// The file's path, for error messages.
    file: &'a Path,
    /// The reader that yields the file's bytes, decompressed if necessary.
    content: Box<dyn Read + 'a>,
    is_gzip: bool,
    /// An upper bound on the file's decompressed size. It caps allocations, regardless of the size that a
    /// header claims.
    output_bytes_max: u64,
}

impl<'a> FileSource<'a> {
    pub(super) fn open(file: &'a Path) -> Result<Self, DataError> {
        if let Some(content) = built_in::content(file) {
            return Self::new(file, content, content.len() as u64);
        }
        let opened = SharedFile::open(file).map_err(|source| read_error(file, source))?;
        let length = opened.bytes;
        Self::new(file, BufReader::with_capacity(1 << 16, opened), length)
    }

    /// Wraps the reader of a file that is `length` bytes long. Gzip is recognized by the first two bytes, not
    /// by the file name.
    pub(super) fn new(file: &'a Path, mut reader: impl BufRead + 'a, length: u64) -> Result<Self, DataError> {
        let start = reader.fill_buf().map_err(|source| read_error(file, source))?;
        Ok(if start.starts_with(&GZIP_MAGIC) {
            let output_bytes_max = length.saturating_mul(COMPRESSION_RATIO_MAX);
            Self { file, content: Box::new(MultiGzDecoder::new(reader)), is_gzip: true, output_bytes_max }
        } else {
            Self { file, content: Box::new(reader), is_gzip: false, output_bytes_max: length }
        })
    }

    /// Appends `count` bytes to `buffer`, or fewer if the file ends first.
    pub(super) fn read_up_to(&mut self, count: u64, buffer: &mut Vec<u8>) -> Result<(), DataError> {
        let file = self.file;
        let capacity = usize::try_from(count.min(self.output_bytes_max)).unwrap_or(usize::MAX);
        buffer
            .try_reserve_exact(capacity)
            .map_err(|_| read_error(file, io::ErrorKind::OutOfMemory.into()))?;
        (&mut self.content).take(count).read_to_end(buffer).map_err(|source| match self.is_gzip {
            true => DataError::Gzip { file: file.to_owned(), source },
            false => read_error(file, source),
        })?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_is_bounded_by_file_size() {
        let mut source = FileSource::new(Path::new("x"), &b"abc"[..], 3).unwrap();
        let mut buffer = Vec::new();
        source.read_up_to(1 << 60, &mut buffer).unwrap();
        assert_eq!(buffer, b"abc");
        assert!(buffer.capacity() < 1000);
    }
}
