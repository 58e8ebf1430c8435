//! Writes one shard's checkpoint file, which holds its parameter slices, optimizer state and residuals.
//!
//! `write_shard` returns the `ShardFile` entry for the manifest. The file uses the safetensors format, with
//! these tensors:
//!
//! - `values/<start>/v` is the slice of variable `v` that begins at `start`, as an f32 vector.
//! - `state/<s>/<start>/v` is the optimizer state `s` of that slice, as an f32 vector of the same length.
//! - `left/<name>` is a residual over all of the file's slices, concatenated in manifest order.
//! - `script-state` is the file's part of the training script's state, as a byte vector.

use std::collections::BTreeSet;

use safetensors::tensor::{Dtype, TensorInfo};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::checkpoint::TensorKind;
use crate::checksum::checksum_hex;
use crate::content::ByteSource;
use crate::error::StoreError;
use crate::row_file::RowFile;
use crate::store::Store;
use crate::{header, name};

/// The name prefix of residual tensors.
pub(crate) const RESIDUAL_PREFIX: &str = "left/";
/// The name of the tensor with the file's part of the script's state.
pub(crate) const SCRIPT_STATE: &str = "script-state";

/// A slice of one variable to be written, with its optimizer state.
#[derive(Clone, Debug)]
pub struct SlicePart<'a> {
    /// The name of the variable.
    pub variable: &'a str,
    /// The index of the slice's first element within the variable.
    pub start: u64,
    /// The slice's parameters, as f32.
    pub parameters: ByteSource<'a>,
    /// The optimizer states by name, each with one element per parameter.
    pub states: Vec<(&'a str, ByteSource<'a>)>,
    /// The number of optimizer updates applied to the slice.
    pub updates: u64,
}

/// An error feedback residual to be written to a shard's file.
#[derive(Clone, Debug)]
pub struct ResidualPart<'a> {
    /// The residual's name, which identifies its owner.
    pub name: String,
    /// The residual's elements, one per parameter of the shard's concatenated slices.
    pub values: &'a [f32],
}

/// The manifest entry for one slice in a shard's file.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct SliceEntry {
    /// The name of the variable.
    pub variable: String,
    /// The index of the slice's first element within the variable.
    pub start: u64,
    /// The number of elements in the slice.
    pub values: u64,
    /// The number of optimizer updates applied to the slice.
    pub updates: u64,
}

/// The manifest entry for a shard's file.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct ShardFile {
    /// The file's name in the store.
    pub name: String,
    /// The shard that wrote the file.
    pub shard: u32,
    /// The file's length, in bytes.
    pub bytes: u64,
    /// The file's 128-bit XXH3 checksum, as 32 lowercase hexadecimal digits.
    pub xxh3: String,
    /// The slices that the file contains.
    pub slices: Vec<SliceEntry>,
    /// The number of bytes of script state in this file. Concatenating the parts of all files in order gives
    /// the whole state.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub script_bytes: u64,
    /// The file with this shard's part of the embedding tables, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<RowFile>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Writes a shard's slices, its residuals and its part of the script's opaque state to checkpoint `number`.
/// Returns the file's manifest entry.
///
/// Data that is already in memory is not copied. The header and the slices are streamed to the store in
/// chunks, and the checksum is computed in the same pass.
///
/// # Errors
/// If the store cannot write the file, or there are so many slices that the header would be too large to
/// read.
///
/// # Panics
/// If a slice is empty or duplicated, or if an optimizer state or residual has a duplicate name, a `/` in its
/// name, or the wrong length.
pub fn write_shard(
    store: &dyn Store,
    number: u64,
    shard: u32,
    slices: &[SlicePart<'_>],
    residuals: &[ResidualPart<'_>],
    script_state: ByteSource<'_>,
) -> Result<ShardFile, StoreError> {
    let name = name::shard_file(number, shard);
    let mut floats = Vec::new();
    for &SlicePart { variable, start, parameters, ref states, .. } in slices {
        assert!(parameters.bytes() > 0, "the slice of {variable} at {start} is empty");
        floats.push((tensor_name(&TensorKind::Parameters, start, variable), parameters));
        for &(state, content) in states {
            assert!(!state.contains('/'), "the name of optimizer state {state} must not contain a slash");
            assert_eq!(
                content.bytes(),
                parameters.bytes(),
                "optimizer state {state} of {variable} at {start} has the wrong length"
            );
            floats.push((tensor_name(&TensorKind::OptimizerState(state), start, variable), content));
        }
    }
    let total_bytes: u64 = slices.iter().map(|slice| slice.parameters.bytes()).sum();
    for ResidualPart { name, values: residual } in residuals {
        assert!(!name.contains('/'), "the name of residual {name} must not contain a slash");
        assert_eq!(size_of_val(*residual) as u64, total_bytes, "residual {name} has the wrong length");
        floats.push((format!("{RESIDUAL_PREFIX}{name}"), ByteSource::from_floats(residual)));
    }
    let mut tensors = Vec::from_iter(floats.into_iter().map(|(name, content)| (name, Dtype::F32, content)));
    if script_state.bytes() > 0 {
        tensors.push((SCRIPT_STATE.to_owned(), Dtype::U8, script_state));
    }
    let (bytes, xxh3) = put_tensors(store, &name, &tensors)?;
    let entry = |slice: &SlicePart<'_>| SliceEntry {
        variable: slice.variable.to_owned(),
        start: slice.start,
        values: slice.parameters.bytes() / 4,
        updates: slice.updates,
    };
    let slices = slices.iter().map(entry).collect();
    Ok(ShardFile { name, shard, bytes, xxh3, slices, script_bytes: script_state.bytes(), rows: None })
}

/// Writes vectors as a safetensors file. Returns its length and its checksum.
fn put_tensors(
    store: &dyn Store,
    name: &str,
    tensors: &[(String, Dtype, ByteSource<'_>)],
) -> Result<(u64, String), StoreError> {
    let distinct: BTreeSet<&str> = tensors.iter().map(|(name, ..)| name.as_str()).collect();
    assert_eq!(distinct.len(), tensors.len(), "a slice or state is there twice");
    let mut end = 0;
    let infos = tensors.iter().map(|&(ref name, dtype, content)| {
        let (start, bytes) = (end, content.bytes() as usize);
        end += bytes;
        (
            name.clone(),
            TensorInfo { dtype, shape: vec![8 * bytes / dtype.bitsize()], data_offsets: (start, end) },
        )
    });
    let header = header::encode(None, infos.collect());
    let header = header.map_err(|reason| StoreError::InvalidContent { name: name.to_owned(), reason })?;
    let (bytes, mut hash) = ((header.len() + end) as u64, Xxh3::new());
    let contents =
        [ByteSource::Memory(&header)].into_iter().chain(tensors.iter().map(|&(.., content)| content));
    let pieces = contents.flat_map(ByteSource::chunks);
    store.put_pieces(
        name,
        bytes,
        &mut pieces.inspect(|piece| piece.iter().for_each(|bytes| hash.update(bytes))),
    )?;
    Ok((bytes, checksum_hex(hash.digest128())))
}

pub(crate) fn tensor_name(kind: &TensorKind<'_>, start: u64, variable: &str) -> String {
    match kind {
        TensorKind::Parameters => format!("values/{start}/{variable}"),
        TensorKind::OptimizerState(state) => format!("state/{state}/{start}/{variable}"),
    }
}

/// Parses a tensor name into the optimizer state (`None` for parameters), the slice's start and the variable.
pub(crate) fn parse_tensor_name(tensor: &str) -> Option<(Option<&str>, u64, &str)> {
    let (state, slice) = match tensor.split_once('/')? {
        ("values", slice) => (None, slice),
        ("state", rest) => rest.split_once('/').map(|(state, slice)| (Some(state), slice))?,
        _ => return None,
    };
    let (start, variable) = slice.split_once('/')?;
    Some((state, start.parse().ok()?, variable))
}
