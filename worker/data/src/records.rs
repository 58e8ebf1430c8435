//! Reads the records of a text file or of a Parquet file, from any position.

use std::io::Read;
use std::path::Path;

use windlass_common::plan::FilePosition;

use super::DataError;
use super::layout::FileLayout;
use super::parquet::ParquetRecords;
use super::pipe::SharedFile;
use super::record::Record;
use super::record_reader::RecordReader;
use super::text::{open_at, read_error};

/// The records of a file, including any title and header.
pub(super) struct Records {
    reader: Reader,
    /// Where the reader has begun. In a Parquet file, `bytes` and `lines` both count records.
    origin: FilePosition,
    /// Whether the file has to be decoded from its start to reach a position.
    pub(super) is_sequential: bool,
}

enum Reader {
    Text(RecordReader<Box<dyn Read>>),
    Parquet(ParquetRecords),
}

impl Records {
    pub(super) fn open(path: &Path, layout: &FileLayout, origin: FilePosition) -> Result<Self, DataError> {
        let file = SharedFile::open(path).map_err(|error| read_error(path, error))?;
        if layout.is_parquet {
            let reader = Reader::Parquet(ParquetRecords::open(path, file, origin.lines)?);
            return Ok(Self { reader, origin, is_sequential: false });
        }
        let (text, is_sequential) = open_at(&file, origin.bytes).map_err(|error| read_error(path, error))?;
        Ok(Self { reader: Reader::Text(RecordReader::new(text, layout.separator)), origin, is_sequential })
    }

    /// Opens a file below its header.
    pub(super) fn of_data(path: &Path, layout: &FileLayout) -> Result<Self, DataError> {
        let (mut records, mut record) =
            (Self::open(path, layout, FilePosition::default())?, Record::default());
        for _ in 0..layout.leading_rows() {
            records.read(path, &mut record)?;
        }
        Ok(records)
    }

    /// Reads the next record. Returns false at the end of the file.
    #[inline]
    pub(super) fn read(&mut self, path: &Path, record: &mut Record) -> Result<bool, DataError> {
        match &mut self.reader {
            Reader::Text(reader) => reader.read(record).map_err(|error| read_error(path, error)),
            Reader::Parquet(reader) => reader.read(path, record),
        }
    }

    /// The line on which the last record begins.
    pub(super) fn line(&self) -> u64 {
        match &self.reader {
            Reader::Text(reader) => self.origin.lines + reader.first_line,
            Reader::Parquet(reader) => reader.position(),
        }
    }

    /// The numbers of bytes and of lines up to the end of the last record.
    pub(super) fn end(&self) -> (u64, u64) {
        match &self.reader {
            Reader::Text(reader) => (self.origin.bytes + reader.bytes, self.origin.lines + reader.lines),
            Reader::Parquet(reader) => (reader.position(), reader.position()),
        }
    }
}
