//! Normalizes the encoding and the line endings of a CSV file.

use std::borrow::Cow;
use std::io::{self, Cursor, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use unicode_normalization::{UnicodeNormalization, is_nfc};

use super::pipe::SharedFile;
use super::{DataError, foreign};

/// The number of bytes at the start of a file that are buffered for inspection before the rest is read.
pub(super) const LOOKAHEAD_BYTES: u64 = 1 << 20;
/// The size at which the lookahead buffer stops growing for long headers.
const LOOKAHEAD_BYTES_MAX: u64 = 1 << 26;

/// The first bytes of a gzip file.
pub(super) const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The number of bytes by which other formats are recognized.
const SIGNATURE_BYTES: u64 = 1 << 12;

/// The start of a file's text, from which the header and the separator are detected. Lines end with `\n`.
///
/// The text is UTF-8, except that cells may be in Windows-1252, which [`decode`] handles. Separators and
/// quotes are the same bytes in both encodings.
pub(super) struct TextStart<'a> {
    /// The file's path, for error messages.
    path: &'a Path,
    /// The text so far, which is the whole text if the file is short.
    pub(super) text: Vec<u8>,
    rest: NewlineNormalizer<Box<dyn Read>>,
}

impl<'a> TextStart<'a> {
    /// # Errors
    /// If the file is unreadable, or is not text.
    pub(super) fn read(path: &'a Path, file: &SharedFile) -> Result<Self, DataError> {
        let (reader, _) = open_decoded(file, 0).map_err(|error| read_error(path, error))?;
        let (start, reader) = peek(reader, SIGNATURE_BYTES).map_err(|error| read_error(path, error))?;
        foreign::check(path, &start)?;
        let mut this = Self { path, text: Vec::new(), rest: NewlineNormalizer::new(reader, false) };
        this.look_ahead(LOOKAHEAD_BYTES)?;
        if this.text.starts_with(b"\xef\xbb\xbf") {
            this.text.drain(..3);
        }
        Ok(this)
    }

    /// Reads more of the text. Returns false at the end of the file or at the lookahead limit.
    pub(super) fn extend(&mut self) -> Result<bool, DataError> {
        let seen = self.text.len() as u64;
        Ok(seen < LOOKAHEAD_BYTES_MAX && self.look_ahead(7 * seen.max(LOOKAHEAD_BYTES))? > 0)
    }

    fn look_ahead(&mut self, bytes: u64) -> Result<usize, DataError> {
        let read = (&mut self.rest).take(bytes).read_to_end(&mut self.text);
        read.map_err(|error| read_error(self.path, error))
    }
}

/// Opens a file of any size at an offset in its text. Also returns whether that takes decoding all earlier text.
pub(super) fn open_at(file: &SharedFile, offset: u64) -> io::Result<(Box<dyn Read>, bool)> {
    // The byte before the offset may begin a line ending of two bytes.
    let sought = offset.saturating_sub(1);
    let (reader, is_sequential) = open_decoded(file, sought)?;
    let mut text = NewlineNormalizer::new(reader, true);
    let skipped = if is_sequential { offset } else { offset - sought };
    io::copy(&mut (&mut text).take(skipped), &mut io::sink())?;
    Ok((Box::new(text), is_sequential))
}

/// Undoes a file's gzip compression, and converts it to UTF-8 if it has the byte order mark of UTF-16. Such a file is
/// sequential, and is opened at its start instead of at `offset`.
fn open_decoded(file: &SharedFile, offset: u64) -> io::Result<(Box<dyn Read>, bool)> {
    let (start, whole) = peek(Box::new(file.at(0)), 3)?;
    let mut decoder = DecodeReaderBytesBuilder::new();
    decoder.utf8_passthru(true);
    Ok(match Encoding::for_bom(&start) {
        _ if start.starts_with(&GZIP_MAGIC) => (Box::new(decoder.build(MultiGzDecoder::new(whole))), true),
        Some((encoding, _)) if encoding != UTF_8 => (Box::new(decoder.build(whole)), true),
        _ => (Box::new(file.at(offset)), false),
    })
}

/// Returns the first bytes, and a reader that still has them.
fn peek(mut reader: Box<dyn Read>, bytes: u64) -> io::Result<(Vec<u8>, Box<dyn Read>)> {
    let mut start = Vec::new();
    (&mut reader).take(bytes).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(reader))))
}

pub(super) fn read_error(file: &Path, source: io::Error) -> DataError {
    DataError::Read { file: file.to_owned(), source }
}

/// Decodes a cell and trims the surrounding whitespace. Invalid UTF-8 is decoded as Windows-1252, which maps
/// each byte to a distinct character, so that different cells stay different.
pub(super) fn decode(cell: &[u8]) -> Cow<'_, str> {
    let blank = |c: char| c.is_whitespace() || c == '\u{feff}';
    match std::str::from_utf8(cell) {
        Ok(text) => to_nfc(text.trim_matches(blank)),
        Err(_) => {
            let (text, _) = WINDOWS_1252.decode_without_bom_handling(cell);
            Cow::Owned(text.trim_matches(blank).to_owned())
        }
    }
}

/// Normalizes text to Unicode NFC, because some programs write a letter and its accent as two characters.
fn to_nfc(text: &str) -> Cow<'_, str> {
    if text.is_ascii() || is_nfc(text) { text.into() } else { text.nfc().collect::<String>().into() }
}

/// A reader that converts all line endings to `\n`, and adds a final one if it is missing.
struct NewlineNormalizer<R> {
    reader: R,
    /// Whether `\r\n` becomes `\n\r`, so that offsets stay those of the file. Readers skip that `\r`.
    keeps_length: bool,
    /// Whether the previous byte was `\r`. A `\n` that follows it is part of the same line ending.
    is_after_cr: bool,
    /// Whether the output so far ends in an unterminated line.
    is_mid_line: bool,
}

impl<R: Read> Read for NewlineNormalizer<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        loop {
            let read = self.reader.read(buffer)?;
            if read == 0 && self.is_mid_line {
                self.is_mid_line = false;
                buffer[0] = b'\n';
                return Ok(1);
            }
            let output_len = self.normalize(&mut buffer[..read]);
            if output_len > 0 {
                self.is_mid_line = !matches!(buffer[output_len - 1], b'\n' | b'\r');
            }
            if output_len > 0 || read == 0 {
                return Ok(output_len);
            }
        }
    }
}

impl<R> NewlineNormalizer<R> {
    fn new(reader: R, keeps_length: bool) -> Self {
        Self { reader, keeps_length, is_after_cr: false, is_mid_line: false }
    }

    /// Converts line endings to `\n` in place, and returns the new length.
    fn normalize(&mut self, bytes: &mut [u8]) -> usize {
        if !self.is_after_cr && !bytes.contains(&b'\r') {
            return bytes.len();
        }
        let mut output_len = 0;
        for at in 0..bytes.len() {
            let byte = bytes[at];
            if std::mem::replace(&mut self.is_after_cr, byte == b'\r') && byte == b'\n' {
                bytes[output_len] = b'\r';
                output_len += usize::from(self.keeps_length);
                continue;
            }
            bytes[output_len] = if byte == b'\r' { b'\n' } else { byte };
            output_len += 1;
        }
        output_len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        let start = TextStart::read(file.path(), &SharedFile::open(file.path()).unwrap()).unwrap();
        String::from_utf8(start.text).unwrap()
    }

    #[test]
    fn line_endings_are_normalized() {
        for text in ["a\nb\n\nc\n", "a\r\nb\r\n\r\nc", "a\rb\r\rc\r", "a\rb\r\n\nc\n", "\u{feff}a\nb\n\nc"] {
            assert_eq!(read(text.as_bytes()), "a\nb\n\nc\n", "{text:?}");
        }
        assert_eq!(read(b""), "");
        // A `\r\n` counts as one line ending even if it is split across reads.
        let mut lines = NewlineNormalizer::new(&b"a\r\n\rb\r\n"[..], false);
        let mut found = Vec::new();
        let mut one = [0];
        while lines.read(&mut one).unwrap() > 0 {
            found.extend(one);
        }
        assert_eq!(found, b"a\n\nb\n");
    }

    #[test]
    fn windows_1252_cells_stay_distinct() {
        assert_eq!((decode(b" \xe9t\xe9 "), decode(b"\xeat\xe9")), ("été".into(), "êté".into()));
        assert_eq!(decode("\u{a0}été".as_bytes()), "été");
        let all: std::collections::BTreeSet<_> =
            (0x80..=0xff).map(|byte| decode(&[byte, b'x']).into_owned()).collect();
        // One of these bytes is whitespace and is trimmed, but its cell is still distinct.
        assert_eq!(all.len(), 128);
    }
}
