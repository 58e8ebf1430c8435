//! Collects the final embedding tables of all shards in one file, without holding those of other servers in memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use bytemuck::{cast_slice, cast_slice_mut};
use windlass_checkpoint::{ExportedTable, TablesWriter};
use windlass_common::embedding::{RecordKind, Table, TableSpec, Tables};
use windlass_common::ids::{ShardId, TableId};
use windlass_common::wire::TableBlock;

/// The parts of the final embedding tables received so far. The file can be laid out only after all parts
/// have arrived, because its layout depends on the row counts.
pub(crate) struct FinalTables {
    path: PathBuf,
    /// The definition of each embedding table, indexed by table ID.
    specs: Vec<TableSpec>,
    /// Each shard's rows of each table.
    parts: BTreeMap<(TableId, ShardId), ShardTable>,
    /// An anonymous temporary file for the blocks from other servers, and its length.
    spool: Option<(File, u64)>,
}

/// One shard's part of a final embedding table, from this server or another.
enum ShardTable {
    Local(Table),
    Received { seed: u64, rows: u64, blocks: Vec<ReceivedBlock> },
}

/// A block of embedding rows from another server, held in the spool file or in memory.
enum ReceivedBlock {
    Spooled {
        offset: u64,
        words: usize,
    },
    /// A block that could not be spooled. It stays in memory so that a full disk loses no data.
    InMemory(Vec<u32>),
}

impl FinalTables {
    pub(crate) fn new(path: PathBuf, specs: Vec<TableSpec>) -> Self {
        Self { path, specs, parts: BTreeMap::new(), spool: None }
    }

    /// Adds the tables of a shard on this server.
    pub(crate) fn add_local(&mut self, shard: ShardId, tables: &Tables) {
        self.parts.extend(tables.iter().map(|(id, table)| ((id, shard), ShardTable::Local(table.clone()))));
    }

    /// Adds a block received from another server.
    pub(crate) fn add(&mut self, shard: ShardId, table: TableId, block: TableBlock) -> Result<(), String> {
        let spec = block.check(&self.specs, table)?;
        match block {
            TableBlock::Begin { seed, .. } => {
                self.parts.insert((table, shard), ShardTable::Received { seed, rows: 0, blocks: Vec::new() });
            }
            TableBlock::Records { kind: RecordKind::Row, words } => {
                let exported = spec.count_exported(&words);
                let spooled = self.spool(&words);
                let Some(ShardTable::Received { rows, blocks, .. }) = self.parts.get_mut(&(table, shard))
                else {
                    return Err(format!("the first block of {table} is missing"));
                };
                *rows += exported;
                blocks.push(spooled.unwrap_or(ReceivedBlock::InMemory(words)));
            }
            TableBlock::Records { .. } => {}
        }
        Ok(())
    }

    fn spool(&mut self, words: &[u32]) -> io::Result<ReceivedBlock> {
        let (file, end) = match &mut self.spool {
            Some(spool) => spool,
            None => {
                self.spool.insert((tempfile::tempfile_in(self.path.parent().unwrap_or(Path::new(".")))?, 0))
            }
        };
        let offset = *end;
        file.write_all_at(cast_slice(words), offset)?;
        *end += size_of_val(words) as u64;
        Ok(ReceivedBlock::Spooled { offset, words: words.len() })
    }

    /// Writes the file, if the model has tables. This can be repeated after an error.
    pub(crate) fn finish(&self) -> anyhow::Result<()> {
        if self.specs.is_empty() {
            return Ok(());
        }
        self.write().with_context(|| format!("could not write {}", self.path.display()))
    }

    fn write(&self) -> io::Result<()> {
        let mut tables =
            Vec::from_iter(self.specs.iter().map(|spec| ExportedTable { spec, seed: 0, rows: 0 }));
        for ((id, _), part) in &self.parts {
            let whole = &mut tables[id.index()];
            (whole.seed, whole.rows) = match part {
                ShardTable::Local(table) if whole.spec.omits_zero_rows() => {
                    let counts =
                        table.records(RecordKind::Row).map(|records| whole.spec.count_exported(&records));
                    (table.seed(), whole.rows + counts.sum::<u64>())
                }
                ShardTable::Local(table) => (table.seed(), whole.rows + table.count(RecordKind::Row)),
                ShardTable::Received { seed, rows, .. } => (*seed, whole.rows + rows),
            };
        }
        let mut writer = TablesWriter::create(&self.path, &tables)?;
        for ((id, _), part) in &self.parts {
            let mut append =
                |records: Vec<u32>| writer.append(id.index(), &self.specs[id.index()].exported(&records));
            match part {
                ShardTable::Local(table) => table.records(RecordKind::Row).try_for_each(append)?,
                ShardTable::Received { blocks, .. } => {
                    blocks.iter().try_for_each(|block| append(self.read(block)?))?
                }
            }
        }
        writer.finish()
    }

    fn read(&self, block: &ReceivedBlock) -> io::Result<Vec<u32>> {
        match *block {
            ReceivedBlock::InMemory(ref records) => Ok(records.clone()),
            ReceivedBlock::Spooled { offset, words } => {
                let ((file, _), mut records) =
                    (self.spool.as_ref().expect("a block was spooled"), vec![0; words]);
                file.read_exact_at(cast_slice_mut(&mut records), offset)?;
                Ok(records)
            }
        }
    }
}
