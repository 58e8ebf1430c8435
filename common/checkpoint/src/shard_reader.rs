//! Reads and verifies one shard's checkpoint file in a single pass.
//!
//! `ShardReader` locates tensors through the header, and then streams the whole file through the checksum
//! while delivering the requested ranges. Delivered data can be trusted only after that pass has succeeded.
//! Tensor offsets are in bytes, relative to the end of the header.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use safetensors::tensor::{Dtype, Metadata};

use crate::checkpoint::TensorKind;
use crate::checksum::HashingReader;
use crate::error::CheckpointError;
use crate::header::{HeaderError, SafetensorsHeader};
use crate::shard_file::{
    RESIDUAL_PREFIX, SCRIPT_STATE, ShardFile, SliceEntry, parse_tensor_name, tensor_name,
};
use crate::store::Store;

/// An open shard file whose header has been read. Its contents are unverified until it has been read to the
/// end.
pub(crate) struct ShardReader<'a> {
    /// The manifest entry, with the file's expected length, checksum and slices.
    file: &'a ShardFile,
    /// The safetensors header, with each tensor's type, shape and offsets.
    metadata: Metadata,
    /// The open file, whose checksum is computed as it is read.
    source: HashingReader<'a>,
}

impl<'a> ShardReader<'a> {
    /// Checks the length of a file, and reads its header.
    pub(crate) fn open(store: &'a dyn Store, file: &'a ShardFile) -> Result<Self, CheckpointError> {
        let mut source = HashingReader::open(store, &file.name, file.bytes)?;
        match SafetensorsHeader::read(&mut source, file.bytes) {
            Ok(SafetensorsHeader { metadata, .. }) => Ok(Self { file, metadata, source }),
            Err(HeaderError::Unreadable(error)) => Err(source.read_error(&error)),
            Err(invalid) => source
                .verify(&file.name, &file.xxh3, |_, _| {})
                .and(Err(CheckpointError::malformed(&file.name, invalid.to_string()))),
        }
    }

    /// Returns the result of a header lookup. If that result is an error, verifies the checksum first and
    /// reports any mismatch instead, because corruption is the more likely cause.
    pub(crate) fn prefer_checksum_error<T>(
        &mut self,
        found: Result<T, CheckpointError>,
    ) -> Result<T, CheckpointError> {
        found.or_else(|damage| {
            self.source.verify(&self.file.name, &self.file.xxh3, |_, _| {}).and(Err(damage))
        })
    }

    /// Reads the tensor data and verifies the checksum.
    ///
    /// For each chunk of the byte `ranges`, `visit` receives the index of the range, the offset within the
    /// range, and the chunk. After an error, the visited chunks may be corrupt.
    pub(crate) fn scan(
        mut self,
        ranges: impl IntoIterator<Item = Range<usize>>,
        mut visit: impl FnMut(usize, usize, &[u8]),
    ) -> Result<(), CheckpointError> {
        let mut ranges = Vec::from_iter(ranges.into_iter().enumerate());
        ranges.sort_unstable_by_key(|(_, range)| range.start);
        let mut open = &ranges[..];
        self.source.verify(&self.file.name, &self.file.xxh3, |start, piece| {
            let end = start + piece.len();
            for (index, range) in open.iter().take_while(|(_, range)| range.start < end) {
                let (from, to) = (range.start.max(start), range.end.min(end));
                if from < to {
                    visit(*index, from - range.start, &piece[from - start..to - start]);
                }
            }
            open = &open[open.iter().take_while(|(_, range)| range.end <= end).count()..];
        })
    }

    /// Fills each buffer with the tensor data at its byte offset. If the file is damaged, the buffers are
    /// zeroed.
    pub(crate) fn read_into(self, mut targets: Vec<(usize, &mut [u8])>) -> Result<(), CheckpointError> {
        let ranges = Vec::from_iter(targets.iter().map(|(start, out)| *start..start + out.len()));
        self.scan(ranges, |index, offset, piece| {
            targets[index].1[offset..][..piece.len()].copy_from_slice(piece)
        })
        .inspect_err(|_| targets.iter_mut().for_each(|(_, out)| out.fill(0)))
    }

    /// Returns the byte offset of a slice's tensor, after checking its type and shape.
    pub(crate) fn tensor_offset(
        &self,
        kind: &TensorKind<'_>,
        slice: &SliceEntry,
    ) -> Result<usize, CheckpointError> {
        let tensor = tensor_name(kind, slice.start, &slice.variable);
        let damage = |found: String| {
            let expected = format!("{} F32 elements", slice.values);
            CheckpointError::malformed(
                &self.file.name,
                format!("tensor {tensor} {found}, expected {expected}"),
            )
        };
        let info = self.metadata.info(&tensor).ok_or_else(|| damage("is missing".to_owned()))?;
        if info.dtype != Dtype::F32 || info.shape != [slice.values as usize] {
            return Err(damage(format!("has shape {:?} and type {:?}", info.shape, info.dtype)));
        }
        Ok(info.data_offsets.0)
    }

    /// The names of the file's residuals.
    pub(crate) fn residual_names(&self) -> Vec<String> {
        let names = self.metadata.offset_keys();
        names.iter().filter_map(|name| name.strip_prefix(RESIDUAL_PREFIX)).map(str::to_owned).collect()
    }

    /// Returns the byte offset of the residual `name`, which must have as many elements as all of the file's
    /// slices together.
    pub(crate) fn residual_offset(&self, name: &str) -> Result<usize, CheckpointError> {
        let total_len: u64 = self.file.slices.iter().map(|slice| slice.values).sum();
        let info = self.metadata.info(&format!("{RESIDUAL_PREFIX}{name}"));
        let info = info.filter(|info| info.dtype == Dtype::F32 && info.shape == [total_len as usize]);
        let info = info.ok_or_else(|| {
            CheckpointError::malformed(
                &self.file.name,
                format!("tensor {RESIDUAL_PREFIX}{name} does not have {total_len} F32 elements"),
            )
        })?;
        Ok(info.data_offsets.0)
    }

    /// The offset of the file's part of the script's state.
    pub(crate) fn script_state_offset(&self) -> Result<usize, CheckpointError> {
        let offsets = self.metadata.info(SCRIPT_STATE).map(|info| info.data_offsets);
        let (start, end) = offsets.unwrap_or_default();
        if (end - start) as u64 != self.file.script_bytes {
            let reason = format!("tensor {SCRIPT_STATE} does not have {} bytes", self.file.script_bytes);
            return Err(CheckpointError::malformed(&self.file.name, reason));
        }
        Ok(start)
    }

    /// Checks that the file contains the manifest's slices and script state, valid residuals, and nothing
    /// else. Records each variable's optimizer state names in `states`, because all slices of a variable must
    /// have the same ones.
    pub(crate) fn check(
        &self,
        states: &mut BTreeMap<String, BTreeSet<String>>,
    ) -> Result<(), CheckpointError> {
        let malformed = |reason: String| Err(CheckpointError::malformed(&self.file.name, reason));
        let mut slices: BTreeMap<(u64, &str), (&SliceEntry, BTreeSet<String>)> = BTreeMap::new();
        for slice in &self.file.slices {
            self.tensor_offset(&TensorKind::Parameters, slice)?;
            slices.insert((slice.start, &slice.variable), (slice, BTreeSet::new()));
        }
        self.script_state_offset()?;
        let names = self.metadata.offset_keys();
        for name in names.iter().filter(|name| *name != SCRIPT_STATE) {
            if let Some(residual) = name.strip_prefix(RESIDUAL_PREFIX) {
                self.residual_offset(residual)?;
                continue;
            }
            let Some((state, start, variable)) = parse_tensor_name(name) else {
                return malformed(format!("tensor {name} is not a slice"));
            };
            let Some((slice, found)) = slices.get_mut(&(start, variable)) else {
                return malformed(format!("tensor {name} belongs to a slice that is not in the manifest"));
            };
            if let Some(state) = state {
                self.tensor_offset(&TensorKind::OptimizerState(state), slice)?;
                found.insert(state.to_owned());
            }
        }
        for (slice, found) in slices.into_values() {
            let expected = states.entry(slice.variable.clone()).or_insert_with(|| found.clone());
            if *expected != found {
                let (variable, start) = (&slice.variable, slice.start);
                return malformed(format!(
                    "the slice of {variable} at {start} has the optimizer states {found:?}, but its other \
                     slices have {expected:?}"
                ));
            }
        }
        Ok(())
    }
}
