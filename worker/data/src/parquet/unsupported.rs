//! Rejects Parquet files in a build without the feature `parquet`.

use std::path::Path;

use crate::DataError;
use crate::pipe::SharedFile;
use crate::record::Record;

/// A reader that cannot be opened.
pub(crate) enum ParquetRecords {}

impl ParquetRecords {
    pub(crate) fn open(path: &Path, _file: SharedFile, _position: u64) -> Result<Self, DataError> {
        Err(DataError::Parquet { path: path.to_owned() })
    }

    pub(crate) fn columns(&self) -> (Vec<String>, Vec<usize>) {
        match *self {}
    }

    pub(crate) fn position(&self) -> u64 {
        match *self {}
    }

    pub(crate) fn read(&mut self, _path: &Path, _record: &mut Record) -> Result<bool, DataError> {
        match *self {}
    }
}
