//! Writes the file of one shard: its slices of the variables, the optimizer's state, and residuals.
//!
//! The file is a safetensors file. Slice `start` of variable `v` is the tensor `values/<start>/v`, and the
//! optimizer's state `s` of it is `state/<s>/<start>/v`; both are vectors of f32 of the same length. A
//! residual is `left/<name>`: a vector over all slices of the file end to end, in the order of the manifest.
//! The file's part of a script's state is the vector of bytes `script-state`.

use std::collections::BTreeSet;

use safetensors::tensor::{Dtype, TensorInfo};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::checkpoint::TensorKind;
use crate::content::ByteSource;
use crate::error::StoreError;
use crate::row_file::RowFile;
use crate::store::Store;
use crate::{header, name};

/// The names of residuals' tensors begin with this.
pub(crate) const RESIDUAL_PREFIX: &str = "left/";
/// The name of the tensor with the file's part of the script's state.
pub(crate) const SCRIPT_STATE: &str = "script-state";

/// A slice of one variable with the optimizer's state.
#[derive(Clone, Debug)]
pub struct SlicePart<'a> {
    /// The variable.
    pub variable: &'a str,
    /// Where in the variable it starts, in values.
    pub start: u64,
    /// Its values, as f32.
    pub parameters: ByteSource<'a>,
    /// The optimizer's state by name, a value for each value of the slice.
    pub states: Vec<(&'a str, ByteSource<'a>)>,
    /// How often the optimizer has changed it.
    pub updates: u64,
}

/// A residual.
#[derive(Clone, Debug)]
pub struct ResidualPart<'a> {
    /// Its name, which says whose it is.
    pub name: String,
    /// A value for each of all the slices, end to end.
    pub values: &'a [f32],
}

/// A slice in a shard's file.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct SliceEntry {
    /// The variable.
    pub variable: String,
    /// Where in the variable it starts, in values.
    pub start: u64,
    /// How many values it has.
    pub values: u64,
    /// How often the optimizer has changed it.
    pub updates: u64,
}

/// A shard's file, as the manifest describes it.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct ShardFile {
    /// Its name in the store.
    pub name: String,
    /// The shard that wrote it.
    pub shard: u32,
    /// Its length.
    pub bytes: u64,
    /// XXH3 of its bytes: 128 bits in 32 hexadecimal digits, lower case.
    pub xxh3: String,
    /// The slices in it.
    pub slices: Vec<SliceEntry>,
    /// The length of its part of the script's state. The parts of all files, in order, are the whole state.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub script_bytes: u64,
    /// The file with its part of the embedding tables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<RowFile>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Writes a shard's slices, its residuals and its part of a script's opaque state as a file of the checkpoint of this
/// number. Returns its entry for the manifest.
///
/// Floats in memory are not copied. The store is given the header and the slices piece by piece, and the checksum is
/// computed on the way.
///
/// # Errors
/// If the store cannot write the file, or the header of so many slices is too large to be read.
///
/// # Panics
/// If a slice is empty or there twice; if a state or residual is named twice, has a `/` in its name or
/// another length.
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
            assert!(
                !state.contains('/'),
                "the state {state} has a name that cannot be told from a variable's"
            );
            assert_eq!(content.bytes(), parameters.bytes(), "the state {state} of {variable} at {start}");
            floats.push((tensor_name(&TensorKind::OptimizerState(state), start, variable), content));
        }
    }
    let total_bytes: u64 = slices.iter().map(|slice| slice.parameters.bytes()).sum();
    for ResidualPart { name, values: parameters } in residuals {
        assert!(!name.contains('/'), "what is left out has the name {name}");
        assert_eq!(size_of_val(*parameters) as u64, total_bytes, "what is left out under the name {name}");
        floats.push((format!("{RESIDUAL_PREFIX}{name}"), ByteSource::from_floats(parameters)));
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

/// A checksum in hexadecimal.
pub(crate) fn checksum_hex(hash: u128) -> String {
    format!("{hash:032x}")
}

/// State, start and variable of a tensor's name.
pub(crate) fn parse_tensor_name(tensor: &str) -> Option<(Option<&str>, u64, &str)> {
    let (state, slice) = match tensor.split_once('/')? {
        ("values", slice) => (None, slice),
        ("state", rest) => rest.split_once('/').map(|(state, slice)| (Some(state), slice))?,
        _ => return None,
    };
    let (start, variable) = slice.split_once('/')?;
    Some((state, start.parse().ok()?, variable))
}
