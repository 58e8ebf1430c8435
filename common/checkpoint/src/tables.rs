//! Restores and exports a checkpoint's embedding tables, regardless of which shards wrote them.
//!
//! The row files must cover each hash bucket exactly once. If the number of shards is unchanged, each shard
//! restores its own step counts. Otherwise, all shards take each table's highest step count.

use std::path::Path;

use windlass_common::embedding::{RecordKind, Table, TableSpec, Tables};
use windlass_common::ids::{ShardId, TableId};

use crate::checkpoint::Checkpoint;
use crate::error::CheckpointError;
use crate::export::ExportError;
use crate::manifest::Manifest;
use crate::name;
use crate::row_file::TableEntry;
use crate::tables_writer::{ExportedTable, TablesWriter};

impl Manifest {
    /// Merges the entries of all shards into one entry per table.
    ///
    /// # Errors
    /// If the files do not hold every bucket of these tables exactly once.
    pub fn merged_table_entries(&self, specs: &[TableSpec]) -> Result<Vec<TableEntry>, CheckpointError> {
        self.row_files().try_for_each(|file| file.check_specs(specs))?;
        let join = |whole: TableEntry, part: &TableEntry| {
            (whole.buckets.end == part.buckets.start).then(|| TableEntry {
                buckets: 0..part.buckets.end,
                seed: part.seed,
                // The step counts can differ, because a crashed worker's push may have reached only some
                // shards.
                step: whole.step.max(part.step),
                rows: whole.rows + part.rows,
                candidates: whole.candidates + part.candidates,
            })
        };
        let whole = |(index, spec): (usize, &TableSpec)| {
            let empty = TableEntry { buckets: 0..0, seed: 0, step: 0, rows: 0, candidates: 0 };
            let whole = self.row_files().map(|file| &file.tables[index]).try_fold(empty, join);
            whole.filter(|whole| whole.buckets.end == spec.bucket_count()).ok_or_else(|| {
                let reason = format!("the files do not cover the embedding table {}", spec.name);
                CheckpointError::malformed(&name::manifest_file(self.number), reason)
            })
        };
        specs.iter().enumerate().map(whole).collect()
    }
}

impl Checkpoint {
    /// Reads a shard's part of the tables. Files that contain none of its buckets are not opened.
    ///
    /// # Errors
    /// If a file is damaged, or the checkpoint's tables do not match `specs`.
    pub fn read_tables(
        &self,
        specs: &[TableSpec],
        shard: ShardId,
        shards: u32,
    ) -> Result<Tables, CheckpointError> {
        let (manifest, mut tables) = (self.manifest(), Vec::new());
        let own = manifest.files.get(shard.index()).filter(|_| manifest.files.len() == shards as usize);
        for (index, (spec, whole)) in specs.iter().zip(manifest.merged_table_entries(specs)?).enumerate() {
            let step = own.and_then(|own| own.rows.as_ref()).map_or(whole.step, |own| own.tables[index].step);
            tables.push(Table::new(spec.clone(), spec.buckets_of(shard, shards), whole.seed, step));
        }
        for file in manifest.row_files() {
            let overlaps = |(entry, table): (&TableEntry, &Table)| {
                entry.buckets.start.max(table.buckets().start) < entry.buckets.end.min(table.buckets().end)
            };
            if file.tables.iter().zip(&tables).any(overlaps) {
                file.scan(self.store(), specs, |index, kind, records| tables[index].insert(kind, records))?;
            }
        }
        Ok((0..).map(TableId).zip(tables).collect())
    }

    /// Atomically writes the ids and rows of the tables to a file.
    ///
    /// # Errors
    /// In the same cases as [`read_tables`](Self::read_tables), and if the file cannot be written.
    pub fn export_tables(&self, specs: &[TableSpec], path: &Path) -> Result<(), ExportError> {
        let write_error = |source| ExportError::Write { path: path.display().to_string(), source };
        let whole = specs.iter().zip(self.manifest().merged_table_entries(specs)?);
        let tables = whole.map(|(spec, TableEntry { seed, rows, .. })| ExportedTable { spec, seed, rows });
        let mut tables = Vec::from_iter(tables);
        if specs.iter().any(TableSpec::omits_zero_rows) {
            tables.iter_mut().for_each(|table| table.rows = 0);
            for file in self.manifest().row_files() {
                file.scan(self.store(), specs, |index, kind, records| {
                    if kind == RecordKind::Row {
                        tables[index].rows += specs[index].count_exported(records);
                    }
                })?;
            }
        }
        let mut writer = TablesWriter::create(path, &tables).map_err(write_error)?;
        for file in self.manifest().row_files() {
            let mut written = Ok(());
            file.scan(self.store(), specs, |index, kind, records| {
                if kind == RecordKind::Row && written.is_ok() {
                    written = writer.append(index, &specs[index].exported(records));
                }
            })?;
            written.map_err(write_error)?;
        }
        writer.finish().map_err(write_error)
    }
}
