//! Rejects Parquet files in a build without the feature `parquet`.

use std::ops::Range;

use super::Origin;
use crate::pipe::SharedFile;
use crate::record::Record;
use crate::{DataError, TableFile};

/// A reader that cannot be opened.
#[derive(Debug)]
pub(crate) enum ParquetRecords {}
pub(crate) type Batch = ParquetRecords;

#[rustfmt::skip]
impl ParquetRecords {
    pub(crate) fn open(path: &TableFile, _: SharedFile) -> Result<Self, DataError> {
        Err(DataError::Parquet { path: path.to_path_buf() })
    }
    pub(crate) fn columns(&self) -> Vec<(String, Origin)> { match *self {} }
    pub(crate) fn request(&mut self, _: usize) { match *self {} }
    pub(crate) fn omit_if_numeric(&mut self, _: usize) -> bool { match *self {} }
    pub(crate) fn select(&mut self, _: Vec<Range<u64>>) { match *self {} }
    pub(crate) fn checksum(&self) -> Result<u32, DataError> { match *self {} }
    pub(crate) fn read(&mut self, _: &mut Record, _: &mut u64) -> Result<bool, DataError> { match *self {} }
    pub(crate) fn width(&self) -> usize { match *self {} }
    pub(crate) fn number(&self, _: usize, _: usize) -> f32 { match *self {} }
    pub(crate) fn hashes(&self, _: usize, _: usize, _: impl Fn(&[u8]) -> [u64; 2]) -> Option<[u64; 2]> { match *self {} }
    pub(crate) fn cell(&self, _: usize, _: usize) -> &[u8] { match *self {} }
}
