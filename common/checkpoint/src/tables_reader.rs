//! Streams embedding tables from a safetensors file, without loading the file into memory.
//!
//! `TablesReader` accepts an exported file or a PyTorch `state_dict`, which may also contain the state needed
//! to resume training.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytemuck::{Pod, cast_slice_mut};
use safetensors::tensor::Dtype;
use windlass_common::embedding::{RecordKind, Table, TableColumns, TableSpec};

use crate::header::SafetensorsHeader;
use crate::row_file::{TableEntry, TablePart};

/// A reader for a safetensors file of embedding tables.
#[derive(Debug)]
pub struct TablesReader {
    file: File,
    header: SafetensorsHeader,
}

impl TablesReader {
    /// Opens a file and reads its header.
    ///
    /// # Errors
    /// If it cannot be read, or is not a safetensors file.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let header = SafetensorsHeader::read(&file, file.metadata()?.len()).map_err(io::Error::other)?;
        Ok(Self { file, header })
    }

    /// Reads a whole table into memory.
    ///
    /// # Errors
    /// In the same cases as [`part`](Self::part).
    pub fn load(&self, spec: &TableSpec) -> io::Result<Table> {
        let TablePart { entry, blocks, .. } = self.part(spec)?;
        let mut table = Table::unsharded(spec.clone(), entry.seed, entry.step);
        let row_blocks = (entry.rows as usize).div_ceil(spec.layout().block_records(RecordKind::Row));
        for (index, block) in blocks.enumerate() {
            table.insert(if index < row_blocks { RecordKind::Row } else { RecordKind::Candidate }, &block?);
        }
        Ok(table)
    }

    /// Returns a whole table as a stream of records, for writing to a checkpoint. If the file has no ids, as
    /// with `torch.nn.Embedding`, the rows are numbered from 0.
    ///
    /// # Errors
    /// If the file lacks the table, a tensor has the wrong type or shape, or the rows do not fit within the
    /// table's `max_rows`.
    pub fn part<'a>(&'a self, spec: &'a TableSpec) -> io::Result<TablePart<'a>> {
        let (layout, find) =
            (spec.layout(), |name, dtype, shape: &[usize]| self.tensor_offset(spec, name, dtype, shape));
        let (rows, weight) = self.weight_of(spec)?;
        let candidate_count = self.tensor_len(spec, "candidates");
        let (ids, last_step) = (find("ids", Dtype::I64, &[rows])?, find("last_step", Dtype::I64, &[rows])?);
        let read_ids = move |range: &Range<usize>| self.read_ids(ids, range);
        if spec.max_rows.is_some() {
            let too_many =
                |problem| io::Error::other(format!("in {}, {problem}", spec.tensor_name("weight")));
            spec.check_room(&read_ids(&(0..rows))?).map_err(too_many)?;
        }
        let state = find("optimizer_state", Dtype::F32, &[rows, layout.state_len])?;
        let candidates = find("candidates", Dtype::I64, &[candidate_count, 3])?;
        let scalar =
            |name| io::Result::Ok(self.read(find(name, Dtype::I64, &[])?, &(0..1), 1)?.pop().unwrap_or(0));
        let (seed, step) = (scalar("seed")?, scalar("step")?);

        let row_blocks = block_ranges(rows, layout.block_records(RecordKind::Row)).map(move |range| {
            let columns = TableColumns {
                ids: read_ids(&range)?,
                weight: self.read(weight, &range, layout.dim)?,
                optimizer_state: self.read(state, &range, layout.state_len)?,
                last_step: self.read(last_step, &range, 1)?,
                candidates: Vec::new(),
            };
            Ok(columns.row_records(layout, step))
        });
        let candidate_blocks = block_ranges(candidate_count, layout.block_records(RecordKind::Candidate))
            .map(move |range| {
                Ok(TableColumns { candidates: self.read(candidates, &range, 1)?, ..TableColumns::default() }
                    .candidate_records(layout))
            });
        let entry = TableEntry {
            buckets: 0..spec.bucket_count(),
            seed,
            step,
            rows: rows as u64,
            candidates: candidate_count as u64,
        };
        Ok(TablePart { spec, entry, blocks: Box::new(row_blocks.chain(candidate_blocks)) })
    }

    /// Reads only the ids of a table and their concatenated rows.
    ///
    /// # Errors
    /// If the file lacks the table, or a tensor has the wrong type or shape.
    pub fn ids_and_weights(&self, spec: &TableSpec) -> io::Result<(Vec<u64>, Vec<f32>)> {
        let (rows, weight) = self.weight_of(spec)?;
        let ids = self.tensor_offset(spec, "ids", Dtype::I64, &[rows])?;
        Ok((self.read_ids(ids, &(0..rows))?, self.read(weight, &(0..rows), spec.dim as usize)?))
    }

    /// The number of a table's rows, and their offset.
    fn weight_of(&self, spec: &TableSpec) -> io::Result<(usize, Option<u64>)> {
        let rows = self.tensor_len(spec, "weight");
        match self.tensor_offset(spec, "weight", Dtype::F32, &[rows, spec.dim as usize])? {
            None => Err(io::Error::other(format!("it lacks the tensor {}", spec.tensor_name("weight")))),
            offset => Ok((rows, offset)),
        }
    }

    /// The first dimension of one of a table's tensors, or 0 if the file lacks it.
    fn tensor_len(&self, spec: &TableSpec, tensor: &str) -> usize {
        let info = self.header.metadata.info(&spec.tensor_name(tensor));
        info.and_then(|info| info.shape.first().copied()).unwrap_or(0)
    }

    fn read_ids(&self, tensor: Option<u64>, rows: &Range<usize>) -> io::Result<Vec<u64>> {
        match tensor {
            Some(_) => self.read(tensor, rows, 1),
            None => Ok(rows.clone().map(|id| id as u64).collect()),
        }
    }

    /// The offset of one of a table's tensors, if the file has it.
    fn tensor_offset(
        &self,
        spec: &TableSpec,
        tensor: &str,
        dtype: Dtype,
        shape: &[usize],
    ) -> io::Result<Option<u64>> {
        let name = spec.tensor_name(tensor);
        match self.header.metadata.info(&name) {
            Some(info) if info.dtype != dtype || info.shape != shape => Err(io::Error::other(format!(
                "it has {name} as {:?} of shape {:?}, but the model expects {dtype:?} of shape {shape:?}",
                info.dtype, info.shape
            ))),
            info => Ok(info.map(|info| self.header.data_start + info.data_offsets.0 as u64)),
        }
    }

    /// Reads a range of a tensor's rows, each with `width` elements. Returns an empty vector if the tensor is
    /// missing.
    fn read<T: Pod>(&self, tensor: Option<u64>, rows: &Range<usize>, width: usize) -> io::Result<Vec<T>> {
        let Some(start) = tensor else { return Ok(Vec::new()) };
        let mut elements = vec![T::zeroed(); rows.len() * width];
        self.file.read_exact_at(
            cast_slice_mut(&mut elements),
            start + (rows.start * width * size_of::<T>()) as u64,
        )?;
        Ok(elements)
    }
}

fn block_ranges(total: usize, block_len: usize) -> impl Iterator<Item = Range<usize>> {
    (0..total).step_by(block_len).map(move |start| start..total.min(start + block_len))
}
