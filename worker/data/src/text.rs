//! Normalizes the encoding and the line endings of a CSV file.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::path::Path;

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE, WINDOWS_1252};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use unicode_normalization::{UnicodeNormalization, is_nfc};

use super::DataError;
use super::source::{FileSource, GZIP_MAGIC};

/// The number of bytes at the start of a file that are buffered for inspection before the rest is read.
const LOOKAHEAD_BYTES: u64 = 1 << 20;
/// The size at which the lookahead buffer stops growing for long headers.
const LOOKAHEAD_BYTES_MAX: u64 = 1 << 26;

/// The number of bytes from which the encoding is detected.
const ENCODING_BYTES: usize = 1 << 12;

/// The text of a file, in which every line, including the last, ends with `\n`.
///
/// The text is UTF-8, except that cells may be in Windows-1252, which [`decode`] handles. Separators and
/// quotes are the same bytes in both encodings.
pub(super) struct NormalizedText<'a> {
    /// The file's path, for error messages.
    file: &'a Path,
    /// The buffered start of the text, from which the header and separator are detected.
    prefix: Vec<u8>,
    /// The reader for the text that follows `prefix`.
    rest: NewlineNormalizer<Box<dyn Read + 'a>>,
}

impl<'a> NormalizedText<'a> {
    pub(super) fn open(file: &'a Path, source: FileSource<'a>) -> Result<Self, DataError> {
        let mut reader = source.into_reader();
        let mut start = Vec::new();
        (&mut reader)
            .take(LOOKAHEAD_BYTES)
            .read_to_end(&mut start)
            .map_err(|error| read_error(file, error))?;
        if start.starts_with(b"PK\x03\x04") || start.starts_with(b"\xd0\xcf\x11\xe0") {
            return Err(DataError::Workbook { file: file.to_owned() });
        }
        // The byte after the magic number distinguishes Parquet from a CSV column named PAR1.
        if start.starts_with(b"PAR1\x15") {
            return Err(DataError::Parquet { path: file.to_owned() });
        }
        let utf_16 = detect_utf_16(&start);
        let whole = Cursor::new(start).chain(reader);
        let reader: Box<dyn Read + 'a> = match utf_16 {
            None => Box::new(whole),
            encoding => Box::new(DecodeReaderBytesBuilder::new().encoding(encoding).build(whole)),
        };
        let rest = NewlineNormalizer { reader, keeps_length: false, is_after_cr: false, is_mid_line: false };
        let mut text = Self { file, prefix: Vec::new(), rest };
        text.look_ahead(LOOKAHEAD_BYTES)?;
        if text.prefix.starts_with(b"\xef\xbb\xbf") {
            text.prefix.drain(..3);
        }
        Ok(text)
    }

    /// Returns the buffered start of the text, which is the whole text if the file is short.
    pub(super) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Buffers more of the text. Returns false at the end of the file or at the lookahead limit.
    pub(super) fn extend_prefix(&mut self) -> Result<bool, DataError> {
        let seen = self.prefix.len() as u64;
        Ok(seen < LOOKAHEAD_BYTES_MAX && self.look_ahead(7 * seen.max(LOOKAHEAD_BYTES))? > 0)
    }

    fn look_ahead(&mut self, bytes: u64) -> Result<usize, DataError> {
        let read = (&mut self.rest).take(bytes).read_to_end(&mut self.prefix);
        read.map_err(|error| read_error(self.file, error))
    }

    /// Returns a reader for the whole text, including the buffered prefix.
    pub(super) fn into_reader(self) -> impl Read + 'a {
        Cursor::new(self.prefix).chain(self.rest)
    }
}

/// Opens a file of any size at an offset in its text. Also returns whether that takes decoding all earlier text.
pub(super) fn open_at(path: &Path, offset: u64) -> io::Result<(Box<dyn Read>, bool)> {
    let mut file = File::open(path)?;
    let read_start = |reader: &mut dyn Read| {
        let mut start = Vec::new();
        reader.take(ENCODING_BYTES as u64).read_to_end(&mut start).map(|_| start)
    };
    let mut start = read_start(&mut file)?;
    let is_gzip = start.starts_with(&GZIP_MAGIC);
    let is_sequential = is_gzip || detect_utf_16(&start).is_some();
    // The byte before the offset may begin a line ending of two bytes.
    let sought = file.seek(SeekFrom::Start(if is_sequential { 0 } else { offset.saturating_sub(1) }))?;
    let mut reader: Box<dyn Read> = Box::new(file);
    if is_gzip {
        let mut decoder = MultiGzDecoder::new(reader);
        start = read_start(&mut decoder)?;
        reader = Box::new(Cursor::new(start.clone()).chain(decoder));
    }
    if let Some(encoding) = detect_utf_16(&start) {
        reader = Box::new(DecodeReaderBytesBuilder::new().encoding(Some(encoding)).build(reader));
    }
    let mut text = NewlineNormalizer { reader, keeps_length: true, is_after_cr: false, is_mid_line: false };
    io::copy(&mut (&mut text).take(offset - sought), &mut io::sink())?;
    Ok((Box::new(text), is_sequential))
}

pub(super) fn read_error(file: &Path, source: io::Error) -> DataError {
    let file = file.to_owned();
    match source.kind() {
        io::ErrorKind::FileTooLarge => DataError::TooLarge { file },
        _ => DataError::Read { file, source },
    }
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
        let source = FileSource::new(Path::new("x"), bytes, bytes.len() as u64).unwrap();
        let mut text = String::new();
        NormalizedText::open(Path::new("x"), source)
            .unwrap()
            .into_reader()
            .read_to_string(&mut text)
            .unwrap();
        text
    }

    #[test]
    fn line_endings_are_normalized() {
        for text in ["a\nb\n\nc\n", "a\r\nb\r\n\r\nc", "a\rb\r\rc\r", "a\rb\r\n\nc\n", "\u{feff}a\nb\n\nc"] {
            assert_eq!(read(text.as_bytes()), "a\nb\n\nc\n", "{text:?}");
        }
        assert_eq!(read(b""), "");
        // A `\r\n` counts as one line ending even if it is split across reads.
        let mut lines = NewlineNormalizer {
            reader: &b"a\r\n\rb\r\n"[..],
            keeps_length: false,
            is_after_cr: false,
            is_mid_line: false,
        };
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
