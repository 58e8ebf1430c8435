//! Exports a checkpoint's parameters as a single plain safetensors file.

use std::collections::HashMap;
use std::io;
use std::path::Path;

use windlass_common::plan::Schema;

use crate::checkpoint::{Checkpoint, TensorKind};
use crate::error::CheckpointError;
use crate::model_writer::ModelWriter;
use crate::name;
use crate::shard_file::SliceEntry;

/// Why a checkpoint was not exported.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The checkpoint cannot be read, or its variables differ from the requested ones.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The file cannot be written.
    #[error("could not write {path}")]
    Write {
        /// The path of the output file.
        path: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// Atomically writes the checkpoint's parameters to `path`, with one tensor of the given name and shape per
/// variable.
///
/// The exported model takes unscaled features. The file is byte-identical to a run's final model file with
/// the same parameters.
///
/// # Errors
/// If the checkpoint is damaged, its variables do not match `shapes`, or the file cannot be written.
pub fn export<'a>(
    checkpoint: &Checkpoint,
    shapes: impl IntoIterator<Item = (&'a str, &'a [u64])>,
    schema: &Schema,
    path: &Path,
) -> Result<(), ExportError> {
    let (variables, manifest) = (Vec::from_iter(shapes), checkpoint.manifest());
    let mut counts = Vec::new();
    for &(variable, shape) in &variables {
        let count =
            shape.iter().try_fold(1_u64, |product, &side| product.checked_mul(side)).ok_or_else(|| {
                let file = name::manifest_file(manifest.number);
                CheckpointError::malformed(
                    &file,
                    format!("variable {variable} cannot have the shape {shape:?}"),
                )
            })?;
        counts.push((variable, count));
    }
    manifest.check_variables(counts)?;
    let write_error = |source| ExportError::Write { path: path.display().to_string(), source };
    let indices: HashMap<&str, usize> = variables.iter().map(|&(variable, _)| variable).zip(0..).collect();
    let mut writer = ModelWriter::new(path, &variables, schema).map_err(write_error)?;
    for file in &manifest.files {
        let mut reader = checkpoint.reader(file)?;
        let range = |slice: &SliceEntry| {
            reader
                .tensor_offset(&TensorKind::Parameters, slice)
                .map(|start| start..start + 4 * slice.values as usize)
        };
        let ranges: Result<Vec<_>, _> = file.slices.iter().map(range).collect();
        let (ranges, mut written) = (reader.prefer_checksum_error(ranges)?, Ok(()));
        reader.scan(ranges, |index, offset, piece| {
            let SliceEntry { variable, start, .. } = &file.slices[index];
            if written.is_ok() {
                written = writer.write(indices[variable.as_str()], 4 * start + offset as u64, piece);
            }
        })?;
        written.map_err(write_error)?;
    }
    writer.finish().map_err(write_error)
}
