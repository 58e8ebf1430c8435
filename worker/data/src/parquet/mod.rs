//! Reads a Parquet file as the records that its export to CSV would have, so that both give the same examples.

#[cfg(feature = "parquet")]
mod batch;
#[cfg(feature = "parquet")]
mod reader;
#[cfg(test)]
#[cfg(feature = "parquet")]
mod tests;
#[cfg(not(feature = "parquet"))]
mod unsupported;

use std::io::Read;

#[cfg(not(feature = "parquet"))]
pub(super) use unsupported::{Batch, ParquetRecords};
#[cfg(feature = "parquet")]
pub(super) use {batch::Batch, reader::ParquetRecords};

use super::pipe::SharedFile;

/// What a column of a Parquet file is to pandas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "parquet"), allow(dead_code))]
pub(super) enum Origin {
    /// A column, which may come from the name of a directory such as `day=3`.
    Column,
    /// Lists or maps, whose cells are read as empty.
    Nested,
    /// The index of the data frame. It is read only if a flag or the model names it.
    Index,
    /// A directory at or above the path that the user has given. The same applies to it.
    Ancestor,
    /// A column that the first part of the dataset lacks. The same applies to it.
    Later,
}

/// Whether a file begins like Parquet. The byte after the magic number tells it from a CSV column named PAR1.
pub(super) fn is_parquet(file: &SharedFile) -> bool {
    let mut start = [0; 5];
    file.at(0).read_exact(&mut start).is_ok() && start == *b"PAR1\x15"
}
