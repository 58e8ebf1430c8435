//! Normalizes the encoding and the line endings of a CSV file.

use std::borrow::Cow;
use std::io::{self, Cursor, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE, WINDOWS_1252};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use unicode_normalization::{UnicodeNormalization, is_nfc};

use super::pipe::SharedFile;
use super::source::GZIP_MAGIC;
use super::{DataError, foreign};

/// The number of bytes at the start of a file that are buffered for inspection before the rest is read.
pub(super) const LOOKAHEAD_BYTES: u64 = 1 << 20;
/// The size at which the lookahead buffer stops growing for long headers.
const LOOKAHEAD_BYTES_MAX: u64 = 1 << 26;

/// The number of bytes from which the encoding is detected.
const ENCODING_BYTES: usize = 1 << 12;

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
        let Decoded { reader, start, .. } =
            Decoded::open(file, 0).map_err(|error| read_error(path, error))?;
        foreign::check_known(path, &start)?;
        if detect_utf_16(&start).is_none() {
            foreign::check_text(path, &start)?;
        }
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
    let Decoded { reader, is_sequential, .. } = Decoded::open(file, sought)?;
    let mut text = NewlineNormalizer::new(reader, true);
    let skipped = if is_sequential { offset } else { offset - sought };
    io::copy(&mut (&mut text).take(skipped), &mut io::sink())?;
    Ok((Box::new(text), is_sequential))
}

/// A file without its gzip compression, and in UTF-8 if it was in UTF-16.
struct Decoded {
    reader: Box<dyn Read>,
    /// The first bytes after decompression.
    start: Vec<u8>,
    /// Whether the file needs decoding, so that `reader` begins at its start.
    is_sequential: bool,
}

impl Decoded {
    /// Begins at `offset` unless the file is sequential.
    fn open(file: &SharedFile, offset: u64) -> io::Result<Self> {
        let read_start = |reader: &mut dyn Read| {
            let mut start = Vec::new();
            reader.take(ENCODING_BYTES as u64).read_to_end(&mut start).map(|_| start)
        };
        let mut start = read_start(&mut file.at(0))?;
        let is_gzip = start.starts_with(&GZIP_MAGIC);
        let is_sequential = is_gzip || detect_utf_16(&start).is_some();
        let mut reader: Box<dyn Read> = Box::new(file.at(if is_sequential { 0 } else { offset }));
        if is_gzip {
            let mut decoder = MultiGzDecoder::new(reader);
            start = read_start(&mut decoder)?;
            reader = Box::new(Cursor::new(start.clone()).chain(decoder));
        }
        if let Some(encoding) = detect_utf_16(&start) {
            reader = Box::new(DecodeReaderBytesBuilder::new().encoding(Some(encoding)).build(reader));
        }
        Ok(Self { reader, start, is_sequential })
    }
}

pub(super) fn read_error(file: &Path, source: io::Error) -> DataError {
    DataError::Read { file: file.to_owned(), source }
}

/// Detects UTF-16 and its byte order.
///
/// Some programs omit the byte order mark. UTF-16 is then recognized by its zero bytes: half the bytes of
/// digits and commas are zero, unlike in the other encodings.
fn detect_utf_16(start: &[u8]) -> Option<&'static Encoding> {
    if let Some((encoding, _)) = Encoding::for_bom(start) {
        return Some(encoding).filter(|&encoding| encoding == UTF_16LE || encoding == UTF_16BE);
    }
    let (pairs, _) = start[..start.len().min(ENCODING_BYTES)].as_chunks::<2>();
    let zeros = |index: usize| pairs.iter().filter(|pair| pair[index] == 0).count();
    match (zeros(0), zeros(1)) {
        (0, zeros) if zeros > pairs.len() / 2 => Some(UTF_16LE),
        (zeros, 0) if zeros > pairs.len() / 2 => Some(UTF_16BE),
        _ => None,
    }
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
    fn utf_16_is_read_with_and_without_bom() {
        let text = "a,label\n1,é\n";
        let bytes = |order: fn(u16) -> [u8; 2], text: &str| -> Vec<u8> {
            text.encode_utf16().flat_map(order).collect()
        };
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(read(&bytes(order, text)), text);
            assert_eq!(read(&bytes(order, &format!("\u{feff}{text}"))), text);
        }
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
