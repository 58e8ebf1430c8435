//! Reads the records of a text file or of a Parquet file, from any position.

use std::io::Read;

use windlass_common::plan::FilePosition;

use super::layout::FileLayout;
use super::parquet::ParquetRecords;
use super::pipe::SharedFile;
use super::record::Record;
use super::record_reader::RecordReader;
use super::text::{open_at, read_error};
use super::{DataError, TableFile};

/// The records of a file, including any title and header.
pub(super) enum Records {
    /// The flag tells whether the file has to be decoded from its start to reach a position.
    Text(RecordReader<Box<dyn Read>>, bool),
    /// The number counts the rows before the next. It stands for both the bytes and the lines of a position.
    Parquet(ParquetRecords, u64),
}

impl Records {
    /// Opens a file at a position. Of a Parquet file, only the `columns` are read.
    pub(super) fn open(
        path: &TableFile,
        layout: &FileLayout,
        columns: &[usize],
        at: FilePosition,
    ) -> Result<Self, DataError> {
        let file = SharedFile::open(path).map_err(|error| read_error(path, error))?;
        if layout.is_parquet {
            let mut reader = ParquetRecords::open(path, file)?;
            columns.iter().for_each(|&column| reader.request(column));
            return Ok(Self::Parquet(reader, at.lines));
        }
        let (text, is_sequential) = open_at(&file, at.bytes).map_err(|error| read_error(path, error))?;
        let mut reader = RecordReader::new(text, layout.separator);
        (reader.bytes, reader.lines, reader.escapes) =
            (at.bytes, at.lines, if path.rules.is_legacy { &[] } else { layout.escapes });
        Ok(Self::Text(reader, is_sequential))
    }

    /// Opens a file below its header.
    pub(super) fn of_data(
        path: &TableFile,
        layout: &FileLayout,
        columns: &[usize],
    ) -> Result<Self, DataError> {
        let (mut records, mut record) =
            (Self::open(path, layout, columns, FilePosition::default())?, Record::default());
        for _ in 0..layout.leading_rows() {
            records.read(path, &mut record)?;
        }
        Ok(records)
    }

    /// Reads the next record. Returns false at the end of the file.
    #[inline]
    pub(super) fn read(&mut self, path: &TableFile, record: &mut Record) -> Result<bool, DataError> {
        match self {
            Self::Text(reader, _) => reader.read(record).map_err(|error| read_error(path, error)),
            Self::Parquet(reader, position) => reader.read(record, position),
        }
    }

    /// The line on which the last record begins, and the numbers of bytes and of lines up to its end.
    pub(super) fn place(&self) -> (u64, u64, u64) {
        match *self {
            Self::Text(ref reader, _) => (reader.first_line, reader.bytes, reader.lines),
            Self::Parquet(_, position) => (position, position, position),
        }
    }
}
