//! Gives the text of a CSV file in one form, in whatever encoding and with whatever line ends it was saved.

use std::borrow::Cow;
use std::io::{self, Cursor, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE, WINDOWS_1252};
use encoding_rs_io::DecodeReaderBytesBuilder;
use unicode_normalization::{UnicodeNormalization, is_nfc};

use super::DataError;
use super::source::Source;

/// Bytes of the beginning that are looked at before the rest is read.
const START: u64 = 1 << 20;
/// Most bytes of the beginning, for headers that are longer.
const START_MAX: u64 = 1 << 26;

/// The text of a file. Its lines end with `\n`, the last one too. It is UTF-8, except for cells in
/// Windows-1252, which [`decode`] reads: separators and quotes are the same bytes there.
pub(super) struct Text<'a> {
    file: &'a Path,
    start: Vec<u8>,
    rest: Lines<Box<dyn Read + 'a>>,
}

impl<'a> Text<'a> {
    pub(super) fn open(file: &'a Path, source: Source<'a>) -> Result<Self, DataError> {
        let mut reader = source.into_reader();
        let mut start = Vec::new();
        (&mut reader).take(START).read_to_end(&mut start).map_err(|error| read_error(file, error))?;
        if start.starts_with(b"PK\x03\x04") || start.starts_with(b"\xd0\xcf\x11\xe0") {
            return Err(DataError::Workbook { file: file.to_owned() });
        }
        // The byte after the magic number distinguishes Parquet from a CSV column named PAR1.
        if start.starts_with(b"PAR1\x15") {
            return Err(DataError::Parquet { path: file.to_owned() });
        }
        let utf_16 = utf_16(&start);
        let whole = Cursor::new(start).chain(reader);
        let reader: Box<dyn Read + 'a> = match utf_16 {
            None => Box::new(whole),
            encoding => Box::new(DecodeReaderBytesBuilder::new().encoding(encoding).build(whole)),
        };
        let rest = Lines { reader, after_return: false, in_line: false };
        let mut text = Self { file, start: Vec::new(), rest };
        text.look_ahead(START)?;
        if text.start.starts_with(b"\xef\xbb\xbf") {
            text.start.drain(..3);
        }
        Ok(text)
    }

    /// The beginning of the text: all of it if it is short, otherwise as much as has been looked at.
    pub(super) fn start(&self) -> &[u8] {
        &self.start
    }

    /// Looks further ahead. False if that is not possible.
    pub(super) fn look_further(&mut self) -> Result<bool, DataError> {
        let seen = self.start.len() as u64;
        Ok(seen < START_MAX && self.look_ahead(7 * seen.max(START))? > 0)
    }

    fn look_ahead(&mut self, bytes: u64) -> Result<usize, DataError> {
        let read = (&mut self.rest).take(bytes).read_to_end(&mut self.start);
        read.map_err(|error| read_error(self.file, error))
    }

    /// The whole text, from its beginning.
    pub(super) fn into_reader(self) -> impl Read + 'a {
        Cursor::new(self.start).chain(self.rest)
    }
}

pub(super) fn read_error(file: &Path, source: io::Error) -> DataError {
    let file = file.to_owned();
    match source.kind() {
        io::ErrorKind::FileTooLarge => DataError::TooLarge { file },
        _ => DataError::Read { file, source },
    }
}

/// The kind of UTF-16 that a text is in. Some programs leave out the mark at its beginning; half of the bytes
/// of numbers and commas are then 0, and those of no other encoding are.
fn utf_16(start: &[u8]) -> Option<&'static Encoding> {
    if let Some((encoding, _)) = Encoding::for_bom(start) {
        return Some(encoding).filter(|&encoding| encoding == UTF_16LE || encoding == UTF_16BE);
    }
    let (pairs, _) = start[..start.len().min(1 << 12)].as_chunks::<2>();
    let zeros = |place: usize| pairs.iter().filter(|pair| pair[place] == 0).count();
    match (zeros(0), zeros(1)) {
        (0, zeros) if zeros > pairs.len() / 2 => Some(UTF_16LE),
        (zeros, 0) if zeros > pairs.len() / 2 => Some(UTF_16BE),
        _ => None,
    }
}

/// A cell as text, without blanks around it. What is not UTF-8 is Windows-1252, which gives each byte a
/// character of its own, so that different cells stay different.
pub(super) fn decode(cell: &[u8]) -> Cow<'_, str> {
    let blank = |c: char| c.is_whitespace() || c == '\u{feff}';
    match std::str::from_utf8(cell) {
        Ok(text) => composed(text.trim_matches(blank)),
        Err(_) => {
            let (text, _) = WINDOWS_1252.decode_without_bom_handling(cell);
            Cow::Owned(text.trim_matches(blank).to_owned())
        }
    }
}

/// The text with each letter and its accent as one character. Some programs write them as two.
fn composed(text: &str) -> Cow<'_, str> {
    if text.is_ascii() || is_nfc(text) { text.into() } else { text.nfc().collect::<String>().into() }
}

/// Lines that end with `\n`, of a text with any line ends.
struct Lines<R> {
    reader: R,
    /// Whether the last byte was `\r`, which has ended a line. A `\n` after it belongs to it.
    after_return: bool,
    in_line: bool,
}

impl<R: Read> Read for Lines<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        loop {
            let read = self.reader.read(buffer)?;
            if read == 0 && self.in_line {
                self.in_line = false;
                buffer[0] = b'\n';
                return Ok(1);
            }
            let kept = self.unify(&mut buffer[..read]);
            if kept > 0 {
                self.in_line = buffer[kept - 1] != b'\n';
            }
            if kept > 0 || read == 0 {
                return Ok(kept);
            }
        }
    }
}

impl<R> Lines<R> {
    /// Makes every line end `\n`, and returns the number of bytes that are left.
    fn unify(&mut self, bytes: &mut [u8]) -> usize {
        if !self.after_return && !bytes.contains(&b'\r') {
            return bytes.len();
        }
        let mut kept = 0;
        for at in 0..bytes.len() {
            let byte = bytes[at];
            if std::mem::replace(&mut self.after_return, byte == b'\r') && byte == b'\n' {
                continue;
            }
            bytes[kept] = if byte == b'\r' { b'\n' } else { byte };
            kept += 1;
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> String {
        let source = Source::new(Path::new("x"), bytes, bytes.len() as u64).unwrap();
        let mut text = String::new();
        Text::open(Path::new("x"), source).unwrap().into_reader().read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn every_line_end_becomes_the_same() {
        for text in ["a\nb\n\nc\n", "a\r\nb\r\n\r\nc", "a\rb\r\rc\r", "a\rb\r\n\nc\n", "\u{feff}a\nb\n\nc"] {
            assert_eq!(read(text.as_bytes()), "a\nb\n\nc\n", "{text:?}");
        }
        assert_eq!(read(b""), "");
        // Whatever is read at once, a line end is one.
        let mut lines = Lines { reader: &b"a\r\n\rb\r\n"[..], after_return: false, in_line: false };
        let mut found = Vec::new();
        let mut one = [0];
        while lines.read(&mut one).unwrap() > 0 {
            found.extend(one);
        }
        assert_eq!(found, b"a\n\nb\n");
    }

    #[test]
    fn utf_16_is_read_with_and_without_its_mark() {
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
    fn cells_in_windows_1252_stay_apart() {
        assert_eq!((decode(b" \xe9t\xe9 "), decode(b"\xeat\xe9")), ("été".into(), "êté".into()));
        assert_eq!(decode("\u{a0}été".as_bytes()), "été");
        let all: std::collections::BTreeSet<_> =
            (0x80..=0xff).map(|byte| decode(&[byte, b'x']).into_owned()).collect();
        // One of them is a blank.
        assert_eq!(all.len(), 128);
    }
}
