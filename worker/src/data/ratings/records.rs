//! Splits a ratings file into records, with the separator that its first line uses.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use csv::ByteRecord;

use super::ratings_error;
use crate::data::DataError;
use crate::data::header::{is_blank, reader};
use crate::data::rows::{csv_error, first_line, has_open_quote};
use crate::data::source::FileSource;
use crate::data::text::{NormalizedText, decode, read_error};

/// Field separators in order of priority. The later ones rank lower because they also occur within fields,
/// such as titles and lists of genres.
const SEPARATORS: [&str; 5] = ["\t", "::", ";", ",", "|"];

/// A reader for the non-blank records of a ratings file. Every record must have as many fields as the first.
pub(super) struct RatingRecords<'a> {
    pub(super) file: &'a Path,
    /// The current record.
    pub(super) record: ByteRecord,
    /// The line on which the current record begins.
    pub(super) line: u64,
    /// The number of fields that every record must have, once the first has been read.
    field_count: Option<usize>,
    /// The underlying reader, and the separator with which it splits records.
    format: RecordFormat<'a>,
}

/// The reader for a ratings file, which depends on the file's field separator.
enum RecordFormat<'a> {
    Csv {
        reader: Box<csv::Reader<Box<dyn Read + 'a>>>,
        separator: u8,
    },
    /// Line-by-line splitting, for separators that the CSV reader does not support: `::`, or any whitespace
    /// if `separator` is `None`.
    Lines {
        reader: BufReader<Box<dyn Read + 'a>>,
        separator: Option<&'static str>,
        buffer: Vec<u8>,
    },
}

impl<'a> RatingRecords<'a> {
    pub(super) fn open(file: &'a Path) -> Result<Self, DataError> {
        let text = NormalizedText::open(file, FileSource::open(file)?)?;
        let separator = detect_separator(text.prefix());
        let text: Box<dyn Read + 'a> = Box::new(text.into_reader());
        let format = match separator.map(str::as_bytes) {
            Some(&[separator]) => RecordFormat::Csv { reader: Box::new(reader(text, separator)), separator },
            _ => RecordFormat::Lines { reader: BufReader::new(text), separator, buffer: Vec::new() },
        };
        Ok(Self { file, record: ByteRecord::new(), line: 0, field_count: None, format })
    }

    /// Moves to the next record. Returns false at the end of the file.
    pub(super) fn advance(&mut self) -> Result<bool, DataError> {
        while self.read()? {
            if is_blank(&self.record) {
                continue;
            }
            let (found, expected) = (self.record.len(), *self.field_count.get_or_insert(self.record.len()));
            if found != expected {
                let problem = format!("expected {expected} fields as on the first line, but found {found}");
                return Err(
                    self.error(problem, "add the missing fields, or quote those that contain the separator")
                );
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Creates an error that points to the current record.
    pub(super) fn error(&self, problem: impl Into<String>, hint: impl Into<String>) -> DataError {
        ratings_error(self.file, Some(self.line), problem, hint)
    }

    fn read(&mut self) -> Result<bool, DataError> {
        match &mut self.format {
            RecordFormat::Csv { reader, separator } => {
                let has_record =
                    reader.read_byte_record(&mut self.record).map_err(|error| csv_error(self.file, error))?;
                self.line = first_line(&self.record, reader.position().line());
                // A review may span lines and contain commas, so skip the check for unclosed quotes if the
                // record is complete and has more than three columns.
                let width = self.field_count.unwrap_or(usize::MAX);
                let is_trusted =
                    width > 3 && self.record.len() == width && !self.record.as_slice().ends_with(b"\n");
                if !is_trusted && has_open_quote(&self.record, *separator, width) {
                    return Err(self.error("a quote is not closed", "close or remove it"));
                }
                Ok(has_record)
            }
            RecordFormat::Lines { reader, separator, buffer } => {
                buffer.clear();
                reader.read_until(b'\n', buffer).map_err(|error| read_error(self.file, error))?;
                self.line += 1;
                self.record.clear();
                let line = decode(buffer);
                match separator {
                    Some(separator) => self.record.extend(line.split(*separator).map(unquoted)),
                    None => self.record.extend(line.split_whitespace().map(unquoted)),
                }
                Ok(!buffer.is_empty())
            }
        }
    }
}

fn detect_separator(start: &[u8]) -> Option<&'static str> {
    let first = start.split(|&byte| byte == b'\n').find(|line| !line.trim_ascii().is_empty())?;
    let outside_quotes: String = String::from_utf8_lossy(first).split('"').step_by(2).collect();
    let occurring =
        |times| SEPARATORS.into_iter().find(|&separator| outside_quotes.matches(separator).count() >= times);
    occurring(2).or_else(|| occurring(1))
}

fn unquoted(field: &str) -> &str {
    field.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(field)
}
