//! Reads the records of a ratings file, below any title.

use std::io::Read;
use std::path::Path;

use super::ratings_error;
use crate::DataError;
use crate::layout::FileLayout;
use crate::record::Record;
use crate::record_reader::{RecordReader, Separator, has_open_quote, is_blank};
use crate::source::FileSource;
use crate::text::{NormalizedText, read_error};

/// A reader for the non-blank records of a ratings file. Every record must have as many fields as the first.
pub(super) struct RatingRecords<'a> {
    pub(super) file: &'a Path,
    /// The current record.
    pub(super) record: Record,
    /// The line on which the current record begins.
    pub(super) line: u64,
    /// The number of fields that every record must have, once the first has been read.
    field_count: Option<usize>,
    reader: RecordReader<Box<dyn Read + 'a>>,
    separator: Separator,
}

impl<'a> RatingRecords<'a> {
    pub(super) fn open(file: &'a Path) -> Result<Self, DataError> {
        let mut text = NormalizedText::open(file, FileSource::open(file)?)?;
        let FileLayout { separator, preamble_rows, .. } = FileLayout::detect(&mut text, None)?;
        let text: Box<dyn Read + 'a> = Box::new(text.into_reader());
        let (mut reader, mut record) = (RecordReader::new(text, separator), Record::default());
        for _ in 0..preamble_rows {
            reader.read(&mut record).map_err(|error| read_error(file, error))?;
        }
        Ok(Self { file, record, line: 0, field_count: None, reader, separator })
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
        let has_record = self.reader.read(&mut self.record).map_err(|error| read_error(self.file, error))?;
        self.line = self.reader.first_line;
        // A review may span lines and contain commas, so skip the check for unclosed quotes if the record is
        // complete and has more than three columns.
        let width = self.field_count.unwrap_or(usize::MAX);
        let is_trusted = width > 3 && self.record.len() == width && !self.record.as_slice().ends_with(b"\n");
        if !is_trusted && has_open_quote(&self.record, self.separator, width) {
            return Err(self.error("a quote is not closed", "close or remove it"));
        }
        Ok(has_record)
    }
}
