//! Exports embedding tables as one safetensors file, without holding them in memory.
//!
//! A table `item` becomes the tensors `item.ids` (I64), `item.weight` (F32, a row for each id) and `item.seed` (I64).

use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytemuck::cast_slice;
use safetensors::tensor::{Dtype, TensorInfo};
use windlass_common::embedding::{RecordKind, RecordLayout, TableColumns, TableSpec};

use crate::header;
use crate::local::TemporaryFile;

/// The file with the tables that belong to a model file: `model.tables.safetensors` for `model.safetensors`.
pub fn tables_path(model: &Path) -> PathBuf {
    model.with_extension("tables.safetensors")
}

/// What must be known of a table before its rows are written.
#[derive(Clone, Copy, Debug)]
pub struct ExportedTable<'a> {
    /// Its settings.
    pub spec: &'a TableSpec,
    /// The seed of its initial rows.
    pub seed: u64,
    /// The number of rows.
    pub rows: u64,
}

/// A file of tables that is being written. It appears under its name only when it is finished.
#[derive(Debug)]
pub struct TablesWriter {
    file: TemporaryFile,
    cursors: Vec<TableCursor>,
}

/// Where the next ids and rows of a table go.
#[derive(Debug)]
struct TableCursor {
    layout: RecordLayout,
    ids_offset: u64,
    weight_offset: u64,
}

impl TablesWriter {
    /// Begins a file with these tables.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn create(path: &Path, tables: &[ExportedTable<'_>]) -> io::Result<Self> {
        let (mut tensors, mut end) = (Vec::new(), 0);
        let mut add = |table: &ExportedTable<'_>, name, dtype: Dtype, shape: Vec<usize>| {
            let start = end;
            end += shape.iter().product::<usize>() * dtype.bitsize() / 8;
            tensors.push((
                table.spec.tensor_name(name),
                TensorInfo { dtype, shape, data_offsets: (start, end) },
            ));
            start as u64
        };
        // Wider types come first, so that every tensor is aligned.
        for table in tables {
            add(table, "seed", Dtype::I64, Vec::new());
        }
        let ids = Vec::from_iter(
            tables.iter().map(|table| add(table, "ids", Dtype::I64, vec![table.rows as usize])),
        );
        let shape = |table: &ExportedTable<'_>| vec![table.rows as usize, table.spec.dim as usize];
        let weights =
            Vec::from_iter(tables.iter().map(|table| add(table, "weight", Dtype::F32, shape(table))));
        let mut start = header::encode(None, tensors).map_err(io::Error::other)?;
        let data = start.len() as u64;
        start.extend(tables.iter().flat_map(|table| table.seed.to_le_bytes()));
        let file = TemporaryFile::create(path)?;
        file.file().write_all_at(&start, 0)?;
        let cursors = tables.iter().zip(ids).zip(weights);
        let cursors = cursors.map(|((table, ids), weight)| TableCursor {
            layout: table.spec.layout(),
            ids_offset: data + ids,
            weight_offset: data + weight,
        });
        Ok(Self { file, cursors: cursors.collect() })
    }

    /// Writes the next rows of the table with this index, given as records.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn append(&mut self, table: usize, records: &[u32]) -> io::Result<()> {
        let (cursor, mut columns) = (&mut self.cursors[table], TableColumns::default());
        columns.extend(cursor.layout, RecordKind::Row, records);
        for (offset, bytes) in [
            (&mut cursor.ids_offset, cast_slice(&columns.ids)),
            (&mut cursor.weight_offset, cast_slice(&columns.weight)),
        ] {
            self.file.file().write_all_at(bytes, *offset)?;
            *offset += bytes.len() as u64;
        }
        Ok(())
    }

    /// Gives the file its name, once every row has been written.
    ///
    /// # Errors
    /// If the file cannot be made durable.
    pub fn finish(mut self) -> io::Result<()> {
        self.file.persist()
    }
}
