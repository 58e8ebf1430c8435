//! Reads the requested columns and rows of a Parquet file in record batches.

use std::io::{BufReader, Read};
use std::ops::Range;
use std::rc::Rc;

use arrow_schema::{DataType, FieldRef, Schema, TimeUnit};
use bytes::Bytes;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder,
    RowSelection,
};
use parquet::arrow::{ArrowBinaryType, ArrowStringType, ProjectionMask};
use parquet::basic::{Encoding, Type};
use parquet::errors::{ParquetError, Result as ParquetResult};
use parquet::file::metadata::RowGroupMetaData;
use parquet::file::reader::{ChunkReader, Length};
use percent_encoding::percent_decode_str;
use xxhash_rust::xxh3::Xxh3;

use super::Origin;
use super::batch::{Batch, Source};
use crate::pipe::SharedFile;
use crate::record::Record;
use crate::{DataError, TableFile};

/// The limits on a batch. A larger one costs more in page faults than it saves in calls.
const BATCH_BYTES_MAX: u64 = 1 << 23;
const BATCH_ROWS_MAX: u64 = 8000;
/// How Spark and Hive name the directory of the rows that lack a value.
const MISSING_PARTITION: &str = "__HIVE_DEFAULT_PARTITION__";

/// The records of a Parquet file. It holds one page and one dictionary of each requested column.
pub(crate) struct ParquetRecords {
    path: TableFile,
    file: SharedFile,
    metadata: ArrowReaderMetadata,
    /// Each column, and whether it has been requested.
    columns: Vec<(String, Origin, Source, bool)>,
    /// The selected rows that have not been read, in descending order.
    selected: Vec<Range<u64>>,
    /// The reader of the current row group, and its current batch with the next row of that.
    batches: Option<ParquetRecordBatchReader>,
    batch: (Rc<Batch>, usize),
}

impl ParquetRecords {
    /// Opens a file with all rows selected, and no column requested.
    pub(crate) fn open(path: &TableFile, file: SharedFile) -> Result<Self, DataError> {
        let metadata = ArrowReaderMetadata::load(&file, options()).map_err(|error| damaged(path, &error))?;
        let (footer, mut columns) = (metadata.metadata().file_metadata(), Vec::<(String, _, _, _)>::new());
        let pandas = footer.key_value_metadata().into_iter().flatten().find(|pair| pair.key == "pandas");
        let pandas =
            pandas.and_then(|pair| serde_json::from_str::<serde_json::Value>(pair.value.as_ref()?).ok());
        let index = pandas.as_ref().and_then(|pandas| pandas["index_columns"].as_array());
        for (leaf, column) in footer.schema_descr().columns().iter().enumerate() {
            let root = &column.path().parts()[0];
            let is_index =
                !path.rules.is_legacy && index.is_some_and(|index| index.iter().any(|name| name == root));
            if column.max_rep_level() == 0 && !root.starts_with("__index_level_") {
                let origin = if is_index { Origin::Index } else { Origin::Column };
                columns.push((column.path().string(), origin, Source::Leaf(leaf), false));
            } else if column.max_rep_level() > 0 && columns.last().is_none_or(|(name, ..)| name != root) {
                columns.push((root.clone(), Origin::Nested, Source::Constant(String::new()), false));
            }
        }
        for (name, origin, value) in directory_columns(path) {
            if columns.iter().all(|(other, ..)| *other != name) {
                columns.push((name, origin, Source::Constant(value), false));
            }
        }
        let (path, selected) = (path.clone(), Vec::from([0..u64::MAX; 1]));
        Ok(Self { path, file, metadata, columns, selected, batches: None, batch: Default::default() })
    }

    pub(crate) fn columns(&self) -> Vec<(String, Origin)> {
        self.columns.iter().map(|(name, origin, ..)| (name.clone(), *origin)).collect()
    }

    /// Has a column read. The cells of the others are empty. A column beyond the last one is added, and is empty too. This
    /// must precede the first read.
    pub(crate) fn request(&mut self, column: usize) {
        let absent = || (String::new(), Origin::Column, Source::Constant(String::new()), false);
        self.columns.resize_with(self.columns.len().max(column + 1), absent);
        self.columns[column].3 = true;
    }

    /// Withdraws the request for a column if its type is numeric, and returns whether it is.
    pub(crate) fn omit_if_numeric(&mut self, column: usize) -> bool {
        let (_, _, Source::Leaf(leaf), is_requested) = &mut self.columns[column] else { return false };
        let field =
            self.metadata.schema().fields().get(self.metadata.parquet_schema().get_column_root_idx(*leaf));
        *is_requested &= !field.is_some_and(|field| field.data_type().is_numeric());
        !*is_requested
    }

    /// Has only these ascending and disjoint ranges of rows read. This must precede the first read.
    pub(crate) fn select(&mut self, mut rows: Vec<Range<u64>>) {
        rows.reverse();
        self.selected = rows;
    }

    /// A hash of the stored bytes of the requested columns.
    pub(crate) fn checksum(&self) -> Result<u32, DataError> {
        let (mut hash, mut buffer) = (Xxh3::new(), vec![0; 1 << 16]);
        for group in self.metadata.metadata().row_groups() {
            for (start, length) in self.leaves().map(|leaf| group.column(leaf).byte_range()) {
                let mut chunk = self.file.at(start).take(length);
                while let read @ 1.. =
                    chunk.read(&mut buffer).map_err(|error| damaged(&self.path, &error.into()))?
                {
                    hash.update(&buffer[..read]);
                }
            }
        }
        Ok(hash.digest() as u32)
    }

    /// Reads the next selected row from `position` on, and moves that past it. Returns false after the last one.
    pub(crate) fn read(&mut self, record: &mut Record, position: &mut u64) -> Result<bool, DataError> {
        loop {
            let is_decoded = self.batch.1 < self.batch.0.rows;
            if !is_decoded && !self.decode_batch().map_err(|error| damaged(&self.path, &error))? {
                return Ok(false);
            }
            let Some(row) = self.selected.last_mut().and_then(Iterator::next) else { return Ok(false) };
            self.selected.pop_if(|rows| rows.is_empty());
            self.batch.0.prefetch(self.batch.1);
            self.batch.1 += 1;
            if row >= *position {
                (record.stored, *position) = (Some((Rc::clone(&self.batch.0), self.batch.1 - 1)), row + 1);
                return Ok(true);
            }
        }
    }

    fn leaves(&self) -> impl Iterator<Item = usize> {
        self.columns.iter().filter_map(|column| match column {
            (_, _, Source::Leaf(leaf), true) => Some(*leaf),
            _ => None,
        })
    }

    fn decode_batch(&mut self) -> ParquetResult<bool> {
        let mut next = self.batches.as_mut().and_then(Iterator::next);
        if next.is_none() {
            // The previous reader's pages are freed first.
            self.batches = None;
            self.batches = self.open_row_group()?;
            next = self.batches.as_mut().and_then(Iterator::next);
        }
        let Some(batch) = next.transpose()? else { return Ok(false) };
        let sources = self.columns.iter().map(|(_, _, source, is_requested)| is_requested.then_some(source));
        let schema = self.metadata.parquet_schema();
        self.batch = (Rc::new(self.batch.0.next(&batch, sources, schema, self.path.rules)?), 0);
        Ok(true)
    }

    /// A reader of the selected rows in the row group that has the next one.
    fn open_row_group(&self) -> ParquetResult<Option<ParquetRecordBatchReader>> {
        let (Some(next), mut end) = (self.selected.last(), 0_u64) else { return Ok(None) };
        for (index, group) in self.metadata.metadata().row_groups().iter().enumerate() {
            let (start, rows) = (end, u64::try_from(group.num_rows())?);
            end = end.saturating_add(rows);
            if next.start >= end {
                continue;
            }
            let within = self.selected.iter().rev().take_while(|rows| rows.start < end);
            let within =
                within.map(|rows| (rows.start - start) as usize..(rows.end.min(end) - start) as usize);
            let row_bytes = |leaf| 16 + group.column(leaf).uncompressed_size().unsigned_abs() / rows;
            let batch_rows = BATCH_BYTES_MAX / self.leaves().map(row_bytes).fold(1, u64::saturating_add);
            let builder =
                ParquetRecordBatchReaderBuilder::new_with_metadata(self.file.clone(), self.typed_for(group)?)
                    .with_projection(ProjectionMask::leaves(self.metadata.parquet_schema(), self.leaves()))
                    .with_row_groups(vec![index])
                    .with_row_selection(RowSelection::from_consecutive_ranges(within, rows as usize))
                    .with_batch_size(batch_rows.clamp(1, BATCH_ROWS_MAX) as usize);
            return builder.build().map(Some);
        }
        Ok(None)
    }

    /// The metadata with the Arrow types in which a row group is read.
    fn typed_for(&self, group: &RowGroupMetaData) -> ParquetResult<ArrowReaderMetadata> {
        let mut fields = Vec::<FieldRef>::from(&self.metadata.schema().fields()[..]);
        for leaf in self.leaves() {
            let (chunk, root) = (group.column(leaf), group.schema_descr().get_column_root_idx(leaf));
            let Some(field) = fields.get_mut(root) else { continue };
            let has_plain_pages =
                chunk.page_encoding_stats_mask().is_some_and(|pages| pages.is_set(Encoding::PLAIN));
            let has_dictionary = chunk
                .encodings()
                .any(|it| matches!(it, Encoding::RLE_DICTIONARY | Encoding::PLAIN_DICTIONARY));
            let kind = match field.data_type() {
                DataType::Utf8View if has_dictionary && !has_plain_pages => {
                    DataType::Dictionary(DataType::Int32.into(), DataType::Utf8.into())
                }
                // Spark's timestamps would overflow in nanoseconds for a date such as 9999-12-31.
                DataType::Timestamp(..) if chunk.column_type() == Type::INT96 => {
                    DataType::Timestamp(TimeUnit::Microsecond, None)
                }
                _ => continue,
            };
            *field = field.as_ref().clone().with_data_type(kind).into();
        }
        ArrowReaderMetadata::try_new(
            self.metadata.metadata().clone(),
            options().with_schema(Schema::new(fields).into()),
        )
    }
}

/// Ignores the Arrow types that a writer has stored, which only add other layouts of the same values.
fn options() -> ArrowReaderOptions {
    ArrowReaderOptions::new()
        .with_skip_arrow_metadata(true)
        .with_arrow_string_type(Some(ArrowStringType::Utf8View))
        .with_arrow_binary_type(Some(ArrowBinaryType::BinaryView))
}

/// The columns in the names of a file's directories, from the outermost on, but with the ancestors last.
fn directory_columns(file: &TableFile) -> Vec<(String, Origin, String)> {
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let pairs = file.ancestors().skip(1).map(|directory| directory.file_name()?.to_str()?.split_once('='));
    let is_legacy = file.rules.is_legacy;
    let mut columns = Vec::new();
    for (depth, pair) in pairs.enumerate().take_while(|(_, pair)| !is_legacy || pair.is_some()) {
        let Some((name, value)) = pair else { continue };
        let value = if value == MISSING_PARTITION { String::new() } else { decode(value) };
        let value = file.rules.directory_cell(value);
        let origin = if is_legacy || depth < file.depth { Origin::Column } else { Origin::Ancestor };
        if !is_legacy || !["train", "val", "valid", "validation", "test"].contains(&&*value.to_lowercase()) {
            columns.insert(0, (decode(name), origin, value));
        }
    }
    columns.sort_by_key(|(_, origin, _)| *origin == Origin::Ancestor);
    columns
}

fn damaged(path: &TableFile, error: &ParquetError) -> DataError {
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

    /// This reads the headers of pages, which are short.
    fn get_read(&self, start: u64) -> ParquetResult<Self::T> {
        Ok(BufReader::with_capacity(256, self.at(start)))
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
