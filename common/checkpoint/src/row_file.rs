//! Writes and reads the checkpoint file that holds one shard's part of the embedding tables.
//!
//! For each table, the file contains the row records followed by the records of the admission candidates. It
//! has no header, and is described only by its `RowFile` entry in the manifest.

use std::io::{self, Read};
use std::ops::Range;

use bytemuck::{cast_slice, cast_slice_mut};
use serde::{Deserialize, Serialize};
use windlass_common::embedding::{Conversion, Factors, RecordKind, Table, TableSpec};
use xxhash_rust::xxh3::Xxh3;

use crate::checksum::{HashingReader, checksum_hex};
use crate::error::{CheckpointError, StoreError};
use crate::name;
use crate::store::Store;

/// The manifest entry for the file with a shard's embedding rows.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct RowFile {
    /// The file's name in the store.
    pub name: String,
    /// The file's length, in bytes.
    pub bytes: u64,
    /// The file's XXH3 checksum, as 32 hexadecimal digits.
    pub xxh3: String,
    /// One entry for each table of the plan.
    pub tables: Vec<TableEntry>,
}

/// One table's part of a [`RowFile`].
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct TableEntry {
    /// The hash buckets in this file.
    pub buckets: Range<u32>,
    /// The seed from which new rows are initialized.
    pub seed: u64,
    /// The number of updates applied to these buckets.
    pub step: u64,
    /// The number of rows.
    pub rows: u64,
    /// The number of ids that are waiting to be admitted to the table.
    pub candidates: u64,
}

impl TableEntry {
    fn counts(&self) -> [(RecordKind, u64); 2] {
        [(RecordKind::Row, self.rows), (RecordKind::Candidate, self.candidates)]
    }

    fn bytes(&self, spec: &TableSpec) -> u128 {
        self.counts()
            .iter()
            .map(|&(kind, count)| 4 * u128::from(count) * spec.layout().words(kind) as u128)
            .sum()
    }
}

/// One table's records, which are produced block by block while they are written.
#[allow(missing_debug_implementations, reason = "an iterator has none")]
pub struct TablePart<'a> {
    pub(crate) spec: &'a TableSpec,
    /// The manifest entry that describes these records.
    pub(crate) entry: TableEntry,
    /// The row records and then the admission candidates' records, in blocks of 32-bit words.
    pub(crate) blocks: Box<dyn Iterator<Item = io::Result<Vec<u32>>> + Send + 'a>,
}

impl TablePart<'_> {
    /// Converts the saved factors of a factorization machine for training. Such a table has no candidates.
    #[must_use]
    pub fn with_offsets_of(self, factors: Factors) -> Self {
        let layout = self.spec.layout();
        let convert = move |mut records: Vec<u32>| {
            factors.convert_records(Conversion::Load, layout, &mut records);
            records
        };
        Self { blocks: Box::new(self.blocks.map(move |block| block.map(convert))), ..self }
    }
}

impl<'a> From<&'a Table> for TablePart<'a> {
    fn from(table: &'a Table) -> Self {
        let [rows, candidates] = [RecordKind::Row, RecordKind::Candidate].map(|kind| table.count(kind));
        Self {
            spec: table.spec(),
            entry: TableEntry {
                buckets: table.buckets(),
                seed: table.seed(),
                step: table.step(),
                rows,
                candidates,
            },
            blocks: Box::new(
                table.records(RecordKind::Row).chain(table.records(RecordKind::Candidate)).map(Ok),
            ),
        }
    }
}

/// Writes a shard's embedding rows to checkpoint `number`. Returns `None` and writes no file if there are no
/// tables.
///
/// # Errors
/// If the store cannot write the file, or a part cannot be read.
pub fn write_rows(
    store: &dyn Store,
    number: u64,
    shard: u32,
    parts: Vec<TablePart<'_>>,
) -> Result<Option<RowFile>, StoreError> {
    if parts.is_empty() {
        return Ok(None);
    }
    let (name, mut hash) = (name::row_file(number, shard), Xxh3::new());
    let bytes = parts.iter().map(|part| part.entry.bytes(part.spec) as u64).sum();
    let tables = parts.iter().map(|part| part.entry.clone()).collect();
    let mut pieces = parts.into_iter().flat_map(|part| part.blocks).map(|block| {
        let piece: Vec<u8> = cast_slice(&block?).to_vec();
        hash.update(&piece);
        Ok(piece.into())
    });
    store.put_pieces(&name, bytes, &mut pieces)?;
    Ok(Some(RowFile { name, bytes, xxh3: checksum_hex(hash.digest128()), tables }))
}

impl RowFile {
    /// Checks that the file's number of tables and its length are consistent with `specs`.
    pub(crate) fn check_specs(&self, specs: &[TableSpec]) -> Result<(), CheckpointError> {
        let bytes: u128 = self.tables.iter().zip(specs).map(|(entry, spec)| entry.bytes(spec)).sum();
        match self.tables.len() == specs.len() && bytes == u128::from(self.bytes) {
            true => Ok(()),
            false => Err(CheckpointError::malformed(
                &self.name,
                "it does not hold the embedding tables of the plan",
            )),
        }
    }

    /// Passes each block of records to `visit`, with the index of its table. The checksum is verified last,
    /// so after an error the visited blocks may be corrupt.
    pub(crate) fn scan(
        &self,
        store: &dyn Store,
        specs: &[TableSpec],
        mut visit: impl FnMut(usize, RecordKind, &[u32]),
    ) -> Result<(), CheckpointError> {
        let mut reader = HashingReader::open(store, &self.name, self.bytes)?;
        for (index, (entry, spec)) in self.tables.iter().zip(specs).enumerate() {
            for (kind, count) in entry.counts() {
                let words = spec.layout().words(kind);
                let (total, block_words) =
                    (count as usize * words, spec.layout().block_records(kind) * words);
                let mut buffer = vec![0_u32; total.min(block_words)];
                for done in (0..total).step_by(block_words) {
                    let block = &mut buffer[..block_words.min(total - done)];
                    reader.read_exact(cast_slice_mut(block)).map_err(|error| reader.read_error(&error))?;
                    visit(index, kind, block);
                }
            }
        }
        reader.verify(&self.name, &self.xxh3, |_, _| {})
    }

    /// Checks the file's length and checksum.
    pub(crate) fn verify(&self, store: &dyn Store) -> Result<(), CheckpointError> {
        HashingReader::open(store, &self.name, self.bytes)?.verify(&self.name, &self.xxh3, |_, _| {})
    }
}
