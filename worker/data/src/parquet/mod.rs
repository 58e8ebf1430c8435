//! Reads a Parquet file as the records that its export to CSV would have, so that both give the same examples.

#[cfg(feature = "parquet")]
mod cells;
#[cfg(feature = "parquet")]
mod reader;
#[cfg(all(test, feature = "parquet"))]
mod tests;
#[cfg(not(feature = "parquet"))]
mod unsupported;

use std::io::Read;

#[cfg(feature = "parquet")]
pub(super) use reader::ParquetRecords;
#[cfg(not(feature = "parquet"))]
pub(super) use unsupported::ParquetRecords;

use super::pipe::SharedFile;

/// Whether a file begins like Parquet. The byte after the magic number tells it from a CSV column named PAR1.
pub(super) fn is_parquet(file: &SharedFile) -> bool {
    let mut start = [0; 5];
    file.at(0).read_exact(&mut start).is_ok() && start == *b"PAR1\x15"
}
