//! Splits text into records of cells.

use std::io::{self, BufRead, BufReader, Read};

use csv_core::ReadFieldResult;
use memchr::memchr;

use super::record::{Quoting, Record};
use super::text::decode;

const BUFFER_BYTES: usize = 1 << 16;
/// The limit on a line or a cell, which an unclosed quote would otherwise extend over the rest of a large file.
const LINE_BYTES_MAX: usize = 1 << 28;

/// Spark writes `\"` instead of `""` within a quoted cell, and doubles its backslashes.
pub(super) const USUAL_ESCAPES: &[u8] = b"\"\\";
pub(super) const SPARK_ESCAPES: &[u8] = b"\\\"";

/// What separates the cells of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Separator {
    /// One character, with the quoting rules of CSV.
    Byte(u8),
    /// `::`, as in MovieLens.
    Colons,
    /// Any run of whitespace.
    Whitespace,
}

impl Separator {
    /// The character that occurs between any two cells.
    pub(super) fn byte(self) -> u8 {
        match self {
            Self::Byte(byte) => byte,
            Self::Colons => b':',
            Self::Whitespace => b' ',
        }
    }
}

/// Reads all records of a text whose lines end with `\n`, whatever their lengths. It skips empty lines.
pub(super) struct RecordReader<R> {
    text: BufReader<R>,
    separator: Separator,
    /// The parser of the records with quotes, once there has been one.
    quoted: Option<Box<csv_core::Reader>>,
    /// The characters that may precede a quote within a cell, of which the first is preferred.
    pub(super) escapes: &'static [u8],
    line: Vec<u8>,
    /// The numbers of bytes and of lines up to the end of the last record.
    pub(super) bytes: u64,
    pub(super) lines: u64,
    /// The line on which the last record begins.
    pub(super) first_line: u64,
}

impl<R: Read> RecordReader<R> {
    pub(super) fn new(text: R, separator: Separator) -> Self {
        let text = BufReader::with_capacity(BUFFER_BYTES, text);
        Self {
            text,
            separator,
            quoted: None,
            escapes: USUAL_ESCAPES,
            line: Vec::new(),
            bytes: 0,
            lines: 0,
            first_line: 0,
        }
    }

    /// Reads the next record. Returns false at the end of the text.
    pub(super) fn read(&mut self, record: &mut Record) -> io::Result<bool> {
        record.clear();
        while record.len() == 0 && self.read_line()? {
            self.first_line = self.lines;
            let line = self.line.strip_suffix(b"\n").unwrap_or(&self.line);
            match self.separator {
                _ if line.is_empty() => {}
                Separator::Byte(byte) if memchr(b'"', line).is_none() => record.split(line, byte),
                Separator::Byte(byte) => self.read_quoted(byte, record)?,
                Separator::Colons => decode(line).split("::").for_each(|cell| record.push(unquoted(cell))),
                Separator::Whitespace => {
                    decode(line).split_whitespace().for_each(|cell| record.push(unquoted(cell)))
                }
            }
        }
        Ok(record.len() > 0)
    }

    fn read_line(&mut self) -> io::Result<bool> {
        self.line.clear();
        while !self.line.ends_with(b"\n") && !self.text.fill_buf()?.is_empty() {
            let buffered = self.text.buffer();
            let length = memchr(b'\n', buffered).map_or(buffered.len(), |end| end + 1);
            self.line.extend_from_slice(&buffered[..length]);
            self.text.consume(length);
            check_length(&self.line, self.lines + 1)?;
        }
        (self.bytes, self.lines) = (self.bytes + self.line.len() as u64, self.lines + 1);
        // A line may begin with the rest of a line ending, or with the byte order mark of a file.
        for prefix in [&b"\r"[..], b"\xef\xbb\xbf"] {
            if self.line.starts_with(prefix) {
                self.line.drain(..prefix.len());
            }
        }
        Ok(!self.line.is_empty())
    }

    /// Parses the record that begins with the current line, whose quoted cells may span further lines.
    fn read_quoted(&mut self, delimiter: u8, record: &mut Record) -> io::Result<()> {
        let mut parser = self
            .quoted
            .take()
            .unwrap_or_else(|| Box::new(csv_core::ReaderBuilder::new().delimiter(delimiter).build()));
        let (mut position, mut cell, mut piece) = (0, Vec::new(), [0; 256]);
        self.double_escaped_quotes(delimiter, false);
        loop {
            if position == self.line.len() {
                // An empty line tells the parser that the text has ended.
                self.read_line()?;
                self.double_escaped_quotes(delimiter, true);
                position = 0;
            }
            let (result, read, written) = parser.read_field(&self.line[position..], &mut piece);
            position += read;
            cell.extend_from_slice(&piece[..written]);
            check_length(&cell, self.first_line)?;
            if let ReadFieldResult::Field { .. } = result {
                match self.line[..position] {
                    _ if !cell.contains(&b'\n') => {}
                    [] => record.quoting = Quoting::Unclosed,
                    // The last byte is the separator or the line break.
                    [.., b'"', _] => {}
                    _ => record.quoting = Quoting::Doubtful,
                }
                record.push(&cell);
                cell.clear();
            }
            if let ReadFieldResult::Field { record_end: true } | ReadFieldResult::End = result {
                self.quoted = Some(parser);
                return Ok(());
            }
        }
    }

    /// Rewrites the current line with the usual quotes. `is_quoted` tells whether it begins within a cell.
    fn double_escaped_quotes(&mut self, separator: u8, is_quoted: bool) {
        if let Some((_, line)) = best_reading(&self.line, separator, self.escapes, is_quoted) {
            self.line = line;
        }
    }
}

/// Whether a text has a line that only Spark's escapes explain.
pub(super) fn has_spark_escapes(text: &[u8], separator: u8) -> bool {
    let mut lines = text.split_inclusive(|&byte| byte == b'\n').filter(|line| line.ends_with(b"\n"));
    memchr(b'\\', text).is_some()
        && lines.any(|line| matches!(best_reading(line, separator, USUAL_ESCAPES, false), Some((b'\\', _))))
}

/// For a line with a backslash, returns the first escape that completes its record or else makes it valid, and the
/// converted line.
fn best_reading(line: &[u8], separator: u8, escapes: &[u8], is_quoted: bool) -> Option<(u8, Vec<u8>)> {
    memchr(b'\\', line)?;
    let readings = escapes
        .iter()
        .filter_map(|&escape| Some((escape, with_doubled_quotes(line, separator, escape, is_quoted)?)));
    readings.min_by_key(|(_, (_, is_open))| *is_open).map(|(escape, (line, _))| (escape, line))
}

/// Converts a line in which `escape` precedes the quotes within cells, and returns whether it ends within a cell. Returns
/// `None` if any other quote is not at the edge of a cell.
fn with_doubled_quotes(
    mut rest: &[u8],
    separator: u8,
    escape: u8,
    mut is_quoted: bool,
) -> Option<(Vec<u8>, bool)> {
    let mut line = Vec::with_capacity(rest.len());
    while let [byte, tail @ ..] = rest {
        let is_escape =
            is_quoted && *byte == escape && tail.first().is_some_and(|&next| next == b'"' || next == escape);
        if is_escape {
            line.extend_from_slice(if tail[0] == b'"' { b"\"\"" } else { b"\\" });
            rest = &tail[1..];
            continue;
        }
        if *byte == b'"' {
            let outside = if is_quoted { tail.first() } else { line.last() };
            if outside.is_some_and(|&other| other != separator && other != b'\n') {
                return None;
            }
            is_quoted = !is_quoted;
        }
        line.push(*byte);
        rest = tail;
    }
    Some((line, is_quoted))
}

/// The records at the start of a text.
pub(super) fn records_in(start: &[u8], separator: Separator) -> impl Iterator<Item = Record> {
    let mut reader = RecordReader::new(start, separator);
    std::iter::from_fn(move || {
        let mut record = Record::default();
        reader.read(&mut record).ok()?.then_some(record)
    })
}

/// Whether a stray quote has swallowed the following rows, up to the end of the file or another stray quote. A cell
/// that is quoted correctly may contain anything.
pub(super) fn has_open_quote(row: &Record, separator: Separator, columns: usize) -> bool {
    let holds_a_row = |cell: &[u8]| {
        cell.contains(&b'\n') && cell.split(|&byte| byte == separator.byte()).count() >= columns
    };
    match row.quoting {
        Quoting::Unclosed => true,
        Quoting::Doubtful if row.iter().any(holds_a_row) => true,
        _ => row.line_breaks() > 0 && row.len() < columns,
    }
}

fn check_length(text: &[u8], line: u64) -> io::Result<()> {
    match text.len() {
        ..=LINE_BYTES_MAX => Ok(()),
        _ => {
            Err(io::Error::other(format!("line {line} has more than 256 MiB, or a quote that is not closed")))
        }
    }
}

fn unquoted(cell: &str) -> &[u8] {
    cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(cell).as_bytes()
}

#[cfg(test)]
mod tests {
    use windlass_common::rng::{Rng, RngPurpose};

    use super::*;

    #[test]
    fn records_are_those_of_the_csv_crate() {
        let mut rng = Rng::new(0, RngPurpose::Partition);
        for _ in 0..3000 {
            let alphabet = &b"aaa- \xac,,,\n\""[..10 + rng.below(2) as usize];
            let text = Vec::from_iter(
                (0..rng.below(70)).map(|_| alphabet[rng.below(alphabet.len() as u64) as usize]),
            );
            let reader = csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(&text[..]);
            let found =
                records_in(&text, Separator::Byte(b',')).map(|row| csv::ByteRecord::from_iter(row.iter()));
            assert_eq!(
                Vec::from_iter(found),
                Vec::from_iter(reader.into_byte_records().map(Result::unwrap)),
                "{}",
                text.escape_ascii()
            );
        }
    }
}
