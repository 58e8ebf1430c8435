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

/// Returns the path of the tables file that accompanies a model file, such as `model.tables.safetensors` for
/// `model.safetensors`.
pub fn tables_path(model: &Path) -> PathBuf {
    model.with_extension("tables.safetensors")
}

/// The description of a table to export, which is needed before its rows can be written.
#[derive(Clone, Copy, Debug)]
pub struct ExportedTable<'a> {
    /// The table's configuration.
    pub spec: &'a TableSpec,
    /// The seed from which new rows are initialized.
    pub seed: u64,
    /// The number of rows.
    pub rows: u64,
}

/// Writes embedding tables to a file incrementally. The file appears at its path only when it is finished.
#[derive(Debug)]
pub struct TablesWriter {
    file: TemporaryFile,
    /// The write position of each table, in the order given to `create`.
    cursors: Vec<TableCursor>,
}

/// The file offsets at which a table's next ids and rows are written.
#[derive(Debug)]
struct TableCursor {
    /// The layout of the table's records, from which the ids and weights are extracted.
    layout: RecordLayout,
    ids_offset: u64,
    weight_offset: u64,
}

impl TablesWriter {
    /// Creates a temporary file for `tables`, and writes the header and the seeds.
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

    /// Moves the file to its final path. Call this after every row has been written.
    ///
    /// # Errors
    /// If the file cannot be made durable.
    pub fn finish(mut self) -> io::Result<()> {
        self.file.persist()
    }
}
