//! Turns the columns of a Parquet file into records, one block of rows at a time.

use std::io::{BufReader, Read};
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use parquet::errors::{ParquetError, Result as ParquetResult};
use parquet::file::reader::{ChunkReader, FileReader, Length, SerializedFileReader};
use percent_encoding::percent_decode_str;

use super::cells::Cells;
use crate::DataError;
use crate::pipe::SharedFile;
use crate::record::Record;

/// The cells in a block, which double from the first number to the second. A worker reads a file at up to 32 places, so
/// the readers of the columns, each with a page and a dictionary, are not retained between blocks.
const BLOCK_CELLS: Range<usize> = 1 << 14..1 << 19;
/// How Spark and Hive name the directory of the rows that lack a value.
const MISSING_PARTITION: &str = "__HIVE_DEFAULT_PARTITION__";

/// Where the cells of a column come from.
enum Source {
    /// The file's column with this index.
    Stored(usize),
    /// Lists or maps, which are not read.
    Nested,
    /// The name of a directory such as `day=3`.
    Directory(String),
}

/// The records of a Parquet file.
pub(crate) struct ParquetRecords {
    file: SerializedFileReader<SharedFile>,
    columns: Vec<(String, Source)>,
    /// The number of rows before the next.
    position: u64,
    /// The rows that are decoded, and their cells in each column.
    block: Range<u64>,
    cells: Vec<Cells>,
    block_cells: usize,
}

impl ParquetRecords {
    /// Opens a file before the row with this number.
    pub(crate) fn open(path: &Path, file: SharedFile, position: u64) -> Result<Self, DataError> {
        let file = SerializedFileReader::new(file).map_err(|error| damaged(path, &error))?;
        let mut columns = Vec::<(String, Source)>::new();
        for (index, column) in file.metadata().file_metadata().schema_descr().columns().iter().enumerate() {
            let root = &column.path().parts()[0];
            // Pandas stores the index of a table like this.
            if root.starts_with("__index_level_") {
                continue;
            }
            if column.max_rep_level() == 0 {
                columns.push((column.path().string(), Source::Stored(index)));
            } else if columns.last().is_none_or(|(name, _)| name != root) {
                columns.push((root.clone(), Source::Nested));
            }
        }
        for (name, value) in partition_values(path) {
            if columns.iter().all(|(other, _)| *other != name) {
                columns.push((name, Source::Directory(value)));
            }
        }
        let cells = columns.iter().map(|_| Cells::default()).collect();
        Ok(Self { file, columns, position, block: 0..0, cells, block_cells: BLOCK_CELLS.start })
    }

    /// The names of the columns, and the positions of those that have lists or maps.
    pub(crate) fn columns(&self) -> (Vec<String>, Vec<usize>) {
        let nested = (0..self.columns.len()).filter(|&index| matches!(self.columns[index].1, Source::Nested));
        (self.columns.iter().map(|(name, _)| name.clone()).collect(), nested.collect())
    }

    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Reads the next record. Returns false at the end of the file.
    pub(crate) fn read(&mut self, path: &Path, record: &mut Record) -> Result<bool, DataError> {
        if !self.block.contains(&self.position)
            && !self.decode_block().map_err(|error| damaged(path, &error))?
        {
            return Ok(false);
        }
        record.clear();
        for ((_, source), cells) in self.columns.iter().zip(&self.cells) {
            record.push(match source {
                Source::Stored(_) => cells.get((self.position - self.block.start) as usize),
                Source::Nested => b"",
                Source::Directory(value) => value.as_bytes(),
            });
        }
        self.position += 1;
        Ok(true)
    }

    /// Decodes rows from the current position on. Returns false at the end of the file.
    fn decode_block(&mut self) -> ParquetResult<bool> {
        let mut skipped = usize::try_from(self.position)?;
        for (index, metadata) in self.file.metadata().row_groups().iter().enumerate() {
            let rows = usize::try_from(metadata.num_rows())?;
            if skipped >= rows {
                skipped -= rows;
                continue;
            }
            let (group, count) =
                (self.file.get_row_group(index)?, self.block_cells.div_ceil(self.columns.len().max(1)));
            let wanted = skipped..rows.min(skipped + count);
            for ((_, source), cells) in self.columns.iter().zip(&mut self.cells) {
                if let Source::Stored(column) = *source {
                    cells.decode(
                        metadata.column(column).column_descr(),
                        group.get_column_reader(column)?,
                        &wanted,
                    )?;
                }
            }
            self.block = self.position..self.position + wanted.len() as u64;
            self.block_cells = BLOCK_CELLS.end.min(2 * self.block_cells);
            return Ok(true);
        }
        Ok(false)
    }
}

/// The columns that Spark has moved to the names of a file's directories, from the outermost on.
fn partition_values(file: &Path) -> Vec<(String, String)> {
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let pairs =
        file.ancestors().skip(1).map_while(|directory| directory.file_name()?.to_str()?.split_once('='));
    let mut values = Vec::from_iter(pairs.map(|(name, value)| {
        (decode(name), if value == MISSING_PARTITION { String::new() } else { decode(value) })
    }));
    // A directory such as `split=test` only tells the training files from the test files.
    values.retain(|(_, value)| {
        !["train", "val", "valid", "validation", "test"].contains(&&*value.to_lowercase())
    });
    values.reverse();
    values
}

fn damaged(path: &Path, error: &ParquetError) -> DataError {
    let problem = format!("this Parquet file cannot be read ({error})");
    DataError::invalid(path, None, problem, "check that it is complete, or write it again")
}

impl Length for SharedFile {
    fn len(&self) -> u64 {
        self.bytes
    }
}

impl ChunkReader for SharedFile {
    type T = BufReader<Self>;

    fn get_read(&self, start: u64) -> ParquetResult<Self::T> {
        Ok(BufReader::new(self.at(start)))
    }

    fn get_bytes(&self, start: u64, length: usize) -> ParquetResult<Bytes> {
        if start.saturating_add(length as u64) > self.bytes {
            return Err(ParquetError::EOF(format!(
                "{length} bytes at {start} are beyond the end of the file"
            )));
        }
        let mut bytes = vec![0; length];
        self.at(start).read_exact(&mut bytes)?;
        Ok(bytes.into())
    }
}
