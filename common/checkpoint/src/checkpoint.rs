//! Reads the values of a checkpoint, whatever slices they were written in.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytemuck::cast_slice_mut;

use crate::error::CheckpointError;
use crate::manifest::Manifest;
use crate::name;
use crate::shard_file::{ShardFile, SliceEntry};
use crate::shard_reader::ShardReader;
use crate::store::Store;

/// The floats of a variable: its values, or a vector of the optimizer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TensorKind<'a> {
    /// Its values.
    Parameters,
    /// The optimizer's state of this name.
    OptimizerState(&'a str),
}

/// A part of a variable that is to be read.
#[derive(Debug)]
pub struct ReadRequest<'a> {
    /// The variable.
    pub variable: &'a str,
    /// Which floats of it.
    pub kind: TensorKind<'a>,
    /// The first value, counted from the start of the variable.
    pub start: u64,
    /// Where the floats are written. Its length is their number.
    pub out: &'a mut [f32],
    /// How often the optimizer had changed them; set by reading. If they come from several stored slices it
    /// is the smallest number, since one that is too large would make the first steps of Adam too long. 0 if
    /// `out` is empty.
    pub updates: u64,
}

/// A slice of a variable whose residuals are wanted.
#[derive(Clone, Copy, Debug)]
pub struct VariableRange<'a> {
    /// The variable.
    pub variable: &'a str,
    /// The first value, counted from the start of the variable.
    pub start: u64,
    /// Number of values.
    pub len: u64,
}

/// A range of floats that two vectors of concatenated slices have in common: where it begins in each, and its
/// length.
struct SliceOverlap {
    source_offset: usize,
    target_offset: usize,
    len: usize,
}

/// The ranges that the slices of a file and these slices have in common.
fn overlaps(file: &ShardFile, slices: &[VariableRange<'_>]) -> Vec<SliceOverlap> {
    let (mut from, mut overlaps) = (0, Vec::new());
    for stored in &file.slices {
        let mut to = 0;
        for wanted in slices {
            let start = wanted.start.max(stored.start);
            let end = (wanted.start + wanted.len).min(stored.start + stored.values);
            if wanted.variable == stored.variable && start < end {
                overlaps.push(SliceOverlap {
                    source_offset: from + (start - stored.start) as usize,
                    target_offset: to + (start - wanted.start) as usize,
                    len: (end - start) as usize,
                });
            }
            to += wanted.len as usize;
        }
        from += stored.values as usize;
    }
    overlaps
}

/// A checkpoint whose manifest is sound, in its store. Its files are read in pieces, and never held in memory.
#[derive(Debug)]
pub struct Checkpoint {
    store: Arc<dyn Store>,
    manifest: Manifest,
}

/// The part of a request that one file can answer.
struct FileRead<'a> {
    slice: &'a SliceEntry,
    kind: TensorKind<'a>,
    /// The first value, counted from the start of the slice.
    slice_offset: usize,
    out: &'a mut [f32],
}

impl Checkpoint {
    /// Opens the checkpoint of this number: reads and checks its manifest, but none of the shards' files.
    ///
    /// # Errors
    /// If there is no manifest or it is damaged.
    pub fn open(store: &Arc<dyn Store>, number: u64) -> Result<Self, CheckpointError> {
        let manifest = Manifest::read(&**store, number)?;
        Ok(Self { store: Arc::clone(store), manifest })
    }

    /// The manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Reads parts of variables, such as all of a shard's. Each file that holds any of them is read once.
    ///
    /// # Errors
    /// If a file is damaged, or the checkpoint does not hold these floats. The requests may then be partly filled.
    pub fn read_all(&self, requests: &mut [ReadRequest<'_>]) -> Result<(), CheckpointError> {
        for (file, pieces) in self.split_by_file(requests)? {
            let mut reader = self.reader(&self.manifest.files[file])?;
            let targets = pieces.into_iter().map(|FileRead { slice, kind, slice_offset, out }| {
                Ok((reader.tensor_offset(&kind, slice)? + 4 * slice_offset, cast_slice_mut(out)))
            });
            let targets = targets.collect();
            let targets = reader.prefer_checksum_error(targets)?;
            reader.read_into(targets)?;
        }
        Ok(())
    }

    /// The residuals by name. Each has one value for each value of these slices, end to end; 0 where a file
    /// has no residual of a name that another file has. Of the files that hold none of the slices, only the header is read.
    ///
    /// # Errors
    /// If a file is damaged.
    pub fn read_residuals(
        &self,
        slices: &[VariableRange<'_>],
    ) -> Result<BTreeMap<String, Vec<f32>>, CheckpointError> {
        let total_len: usize = slices.iter().map(|slice| slice.len as usize).sum();
        let mut found = BTreeMap::new();
        for file in &self.manifest.files {
            let (mut reader, overlaps) = (self.reader(file)?, overlaps(file, slices));
            let (names, mut ranges) = (reader.residual_names(), Vec::new());
            for name in &names {
                let start = reader.prefer_checksum_error(reader.residual_offset(name))?;
                found.entry(name.clone()).or_insert_with(|| vec![0.0; total_len]);
                ranges.extend(
                    overlaps
                        .iter()
                        .map(|at| start + 4 * at.source_offset..start + 4 * (at.source_offset + at.len)),
                );
            }
            if !ranges.is_empty() {
                reader.scan(ranges, |index, offset, piece| {
                    let residual = found.get_mut(&names[index / overlaps.len()]).expect("it was inserted");
                    let out: &mut [u8] =
                        cast_slice_mut(&mut residual[overlaps[index % overlaps.len()].target_offset..]);
                    out[offset..][..piece.len()].copy_from_slice(piece);
                })?;
            }
        }
        Ok(found)
    }

    /// Reads the script's state from byte `start` on into `out`, whatever files it is spread over.
    ///
    /// # Errors
    /// If a file is damaged.
    ///
    /// # Panics
    /// If the state ends before `out` is full. [`Manifest::script_bytes`] is its length.
    pub fn read_script_state(&self, start: usize, out: &mut [u8]) -> Result<(), CheckpointError> {
        let (end, mut file_start) = (start + out.len(), 0);
        assert!(end as u64 <= self.manifest.script_bytes(), "the script's state has {end} bytes");
        for file in &self.manifest.files {
            let file_end = file_start + file.script_bytes as usize;
            let (from, to) = (start.max(file_start), end.min(file_end));
            if from < to {
                let mut reader = self.reader(file)?;
                let offset = reader.prefer_checksum_error(reader.script_state_offset())? + from - file_start;
                reader.read_into(vec![(offset, &mut out[from - start..to - start])])?;
            }
            file_start = file_end;
        }
        Ok(())
    }

    /// Checks every file anew: that it exists, has its length and checksum, and holds the slices that the
    /// manifest names, each with the same states as the others of its variable.
    ///
    /// That the slices cover each variable without gap or overlap was checked when the checkpoint was opened.
    /// Only the model knows how long the variables are, see [`Manifest::check_variables`].
    ///
    /// # Errors
    /// With the first damage that is found.
    pub fn verify(&self) -> Result<(), CheckpointError> {
        let mut states = BTreeMap::new();
        for file in &self.manifest.files {
            let reader = self.reader(file)?;
            let checked = reader.check(&mut states);
            reader.scan([], |_, _, _| {}).and(checked)?;
        }
        self.manifest.row_files().try_for_each(|file| file.verify(self.store()))
    }

    pub(crate) fn store(&self) -> &dyn Store {
        &*self.store
    }

    /// Opens one of the manifest's files.
    pub(crate) fn reader<'a>(&'a self, file: &'a ShardFile) -> Result<ShardReader<'a>, CheckpointError> {
        ShardReader::open(&*self.store, file)
    }

    /// Divides the requests among the files, and sets their numbers of updates.
    fn split_by_file<'a>(
        &'a self,
        requests: &'a mut [ReadRequest<'_>],
    ) -> Result<BTreeMap<usize, Vec<FileRead<'a>>>, CheckpointError> {
        let mut by_file: BTreeMap<usize, Vec<FileRead<'_>>> = BTreeMap::new();
        let slices = self.manifest.slices_by_variable();
        for &mut ReadRequest { variable, kind, start, ref mut out, ref mut updates } in requests {
            let gap = |start, end| CheckpointError::Gap {
                file: name::manifest_file(self.manifest.number),
                variable: variable.to_owned(),
                start,
                end,
            };
            let end = start.checked_add(out.len() as u64).ok_or_else(|| gap(start, u64::MAX))?;
            let slices = slices.get(variable).map_or(&[][..], Vec::as_slice);
            let (mut next, mut rest) = (start, &mut **out);
            let first = slices.partition_point(|(_, slice)| slice.start + slice.values <= next);
            *updates = 0;
            for &(file, slice) in slices[first..].iter().take_while(|(_, slice)| slice.start < end) {
                let upto = end.min(slice.start + slice.values);
                *updates = if next == start { slice.updates } else { slice.updates.min(*updates) };
                let out = rest.split_off_mut(..(upto - next) as usize).expect("it ends within the request");
                by_file.entry(file).or_default().push(FileRead {
                    slice,
                    kind,
                    slice_offset: (next - slice.start) as usize,
                    out,
                });
                next = upto;
            }
            if next < end {
                return Err(gap(next, end));
            }
        }
        Ok(by_file)
    }
}
