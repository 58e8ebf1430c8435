//! Writes and reads the file of one shard: its slices of the variables, the optimizer's state, and residuals.
//!
//! The file is a safetensors file. Slice `start` of variable `v` is the tensor `values/<start>/v`, and the
//! optimizer's state `s` of it is `state/<s>/<start>/v`; both are vectors of f32 of the same length. A
//! residual is `left/<name>`: a vector over all slices of the file end to end, in the order of the manifest.
//! The file's part of a script's state is the vector of bytes `script-state`.

use std::collections::{BTreeMap, BTreeSet};

use safetensors::tensor::{Dtype, Metadata, TensorInfo};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::checkpoint::Kind;
use crate::error::{Damage, StoreError};
use crate::name;
use crate::store::Store;

/// Largest header of a safetensors file. The `safetensors` crate reads no larger one.
const HEADER_BYTES_MAX: usize = 100_000_000;
/// The names of residuals' tensors begin with this.
const LEFT: &str = "left/";
/// The name of the tensor with the file's part of the script's state.
const SCRIPT_STATE: &str = "script-state";
/// Bytes of the header's length, which comes first.
const PREFIX_BYTES: usize = 8;

/// A slice of one variable with the optimizer's state.
#[derive(Clone, Debug)]
pub struct SlicePart<'a> {
    /// The variable.
    pub variable: &'a str,
    /// Where in the variable it starts, in values.
    pub start: u64,
    /// Its values.
    pub values: &'a [f32],
    /// The optimizer's state by name, a value for each value of the slice.
    pub states: Vec<(&'a str, &'a [f32])>,
    /// How often the optimizer has changed it.
    pub updates: u64,
}

/// A residual.
#[derive(Clone, Debug)]
pub struct LeftPart<'a> {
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
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Writes a shard's slices and residuals as a file of the checkpoint of this number. Returns its entry for
/// the manifest.
///
/// The floats are not copied. The `safetensors` crate makes the header from lengths alone, and the store is
/// given the header and the slices' own memory, part by part. The checksum takes one pass over the same
/// parts.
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
    left: &[LeftPart<'_>],
) -> Result<ShardFile, StoreError> {
    write_shard_with_script_state(store, number, shard, slices, left, &[])
}

/// As [`write_shard`], with this shard's part of a script's opaque state.
///
/// # Errors
/// As [`write_shard`].
///
/// # Panics
/// As [`write_shard`].
pub fn write_shard_with_script_state(
    store: &dyn Store,
    number: u64,
    shard: u32,
    slices: &[SlicePart<'_>],
    left: &[LeftPart<'_>],
    script_state: &[u8],
) -> Result<ShardFile, StoreError> {
    let name = name::shard_file(number, shard);
    let mut tensors = Vec::new();
    let mut data: Vec<&[u8]> = Vec::new();
    let mut end = 0;
    let mut add = |name: String, values: &'_ [f32]| {
        let start = end;
        end += size_of_val(values);
        let info = TensorInfo { dtype: Dtype::F32, shape: vec![values.len()], data_offsets: (start, end) };
        tensors.push((name, info));
    };
    for slice in slices {
        let (start, variable) = (slice.start, slice.variable);
        assert!(!slice.values.is_empty(), "the slice of {variable} at {start} is empty");
        add(tensor(&Kind::Values, start, variable), slice.values);
        data.push(bytemuck::cast_slice(slice.values));
        for &(state, values) in &slice.states {
            assert!(
                !state.contains('/'),
                "the state {state} has a name that cannot be told from a variable's"
            );
            assert_eq!(values.len(), slice.values.len(), "the state {state} of {variable} at {start}");
            add(tensor(&Kind::State(state), start, variable), values);
            data.push(bytemuck::cast_slice(values));
        }
    }
    let all: usize = slices.iter().map(|slice| slice.values.len()).sum();
    for LeftPart { name, values } in left {
        assert!(!name.contains('/'), "what is left out has the name {name}");
        assert_eq!(values.len(), all, "what is left out under the name {name}");
        add(format!("{LEFT}{name}"), values);
        data.push(bytemuck::cast_slice(values));
    }
    if !script_state.is_empty() {
        let (shape, data_offsets) = (vec![script_state.len()], (end, end + script_state.len()));
        tensors.push((SCRIPT_STATE.to_owned(), TensorInfo { dtype: Dtype::U8, shape, data_offsets }));
        data.push(script_state);
    }
    let distinct: BTreeSet<&str> = tensors.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(distinct.len(), tensors.len(), "a slice or state is there twice");
    let header = header(tensors).map_err(|why| StoreError::Unsound { name: name.clone(), why })?;
    let length = (header.len() as u64).to_le_bytes();
    let parts: Vec<&[u8]> = [&length[..], &header].into_iter().chain(data).collect();
    let mut hash = Xxh3::new();
    parts.iter().for_each(|part| hash.update(part));
    store.put(&name, &parts)?;
    let entry = |slice: &SlicePart<'_>| SliceEntry {
        variable: slice.variable.to_owned(),
        start: slice.start,
        values: slice.values.len() as u64,
        updates: slice.updates,
    };
    Ok(ShardFile {
        name,
        shard,
        bytes: parts.iter().map(|part| part.len() as u64).sum(),
        xxh3: hex(hash.digest128()),
        slices: slices.iter().map(entry).collect(),
        script_bytes: script_state.len() as u64,
    })
}

fn header(tensors: Vec<(String, TensorInfo)>) -> Result<Vec<u8>, String> {
    let metadata = Metadata::new(None, tensors).map_err(|error| error.to_string())?;
    let mut header = serde_json::to_vec(&metadata).map_err(|error| error.to_string())?;
    header.resize(header.len().next_multiple_of(PREFIX_BYTES), b' ');
    if header.len() > HEADER_BYTES_MAX {
        return Err(format!("the header has {} bytes, over the limit of {HEADER_BYTES_MAX}", header.len()));
    }
    Ok(header)
}

fn tensor(kind: &Kind<'_>, start: u64, variable: &str) -> String {
    match kind {
        Kind::Values => format!("values/{start}/{variable}"),
        Kind::State(state) => format!("state/{state}/{start}/{variable}"),
    }
}

/// A checksum in hexadecimal.
pub(crate) fn hex(hash: u128) -> String {
    format!("{hash:032x}")
}

/// A shard's file in memory, whole and with the right checksum.
#[derive(Debug)]
pub(crate) struct Opened {
    name: String,
    bytes: Vec<u8>,
    /// Where the tensors begin in the bytes.
    data: usize,
    metadata: Metadata,
}

impl Opened {
    /// Reads a file and checks its length and checksum.
    pub(crate) fn read(store: &dyn Store, file: &ShardFile) -> Result<Self, Damage> {
        let name = &file.name;
        let bytes = store.read(name).map_err(|error| Damage::of_read(name, error))?;
        if bytes.len() as u64 != file.bytes {
            return Err(Damage::Length { file: name.clone(), found: bytes.len() as u64, right: file.bytes });
        }
        let found = hex(xxhash_rust::xxh3::xxh3_128(&bytes));
        if found != file.xxh3 {
            return Err(Damage::Checksum { file: name.clone(), found, right: file.xxh3.clone() });
        }
        let (header, metadata) = safetensors::SafeTensors::read_metadata(&bytes)
            .map_err(|error| Damage::malformed(name, format!("not a valid safetensors file: {error}")))?;
        Ok(Self { name: name.clone(), data: PREFIX_BYTES + header, bytes, metadata })
    }

    /// The bytes of the floats of one slice.
    pub(crate) fn floats(&self, kind: &Kind<'_>, slice: &SliceEntry) -> Result<&[u8], Damage> {
        let tensor = tensor(kind, slice.start, &slice.variable);
        let damage = |found: String| {
            let right = format!("{} F32 elements", slice.values);
            Damage::malformed(&self.name, format!("tensor {tensor} {found}, expected {right}"))
        };
        let info = self.metadata.info(&tensor).ok_or_else(|| damage("is missing".to_owned()))?;
        if info.dtype != Dtype::F32 || info.shape != [slice.values as usize] {
            return Err(damage(format!("has shape {:?} and type {:?}", info.shape, info.dtype)));
        }
        let (start, end) = info.data_offsets;
        Ok(&self.bytes[self.data + start..self.data + end])
    }

    /// The names of the file's residuals.
    pub(crate) fn left(&self) -> Vec<String> {
        let names = self.metadata.offset_keys();
        names.iter().filter_map(|name| name.strip_prefix(LEFT)).map(str::to_owned).collect()
    }

    /// The bytes of the residual of this name. It has as many floats as the file's slices.
    pub(crate) fn floats_left(&self, name: &str, file: &ShardFile) -> Result<&[u8], Damage> {
        let all: u64 = file.slices.iter().map(|slice| slice.values).sum();
        let info = self.metadata.info(&format!("{LEFT}{name}"));
        let info = info.filter(|info| info.dtype == Dtype::F32 && info.shape == [all as usize]);
        let info = info.ok_or_else(|| {
            Damage::malformed(&self.name, format!("tensor {LEFT}{name} does not have {all} F32 elements"))
        })?;
        let (start, end) = info.data_offsets;
        Ok(&self.bytes[self.data + start..self.data + end])
    }

    /// The file's part of the script's state.
    pub(crate) fn script_state(&self, file: &ShardFile) -> Result<&[u8], Damage> {
        let offsets = self.metadata.info(SCRIPT_STATE).map(|info| info.data_offsets);
        let (start, end) = offsets.unwrap_or_default();
        if (end - start) as u64 != file.script_bytes {
            let why = format!("tensor {SCRIPT_STATE} does not have {} bytes", file.script_bytes);
            return Err(Damage::malformed(&self.name, why));
        }
        Ok(&self.bytes[self.data + start..self.data + end])
    }

    /// Checks that the file holds these slices, residuals, the script's state and nothing else.
    /// Adds each variable's states to
    /// `states`, since all slices of a variable must have the same ones.
    pub(crate) fn check(
        &self,
        file: &ShardFile,
        states: &mut BTreeMap<String, BTreeSet<String>>,
    ) -> Result<(), Damage> {
        let malformed = |why: String| Err(Damage::malformed(&self.name, why));
        let mut slices: BTreeMap<(u64, &str), (&SliceEntry, BTreeSet<String>)> = BTreeMap::new();
        for slice in &file.slices {
            self.floats(&Kind::Values, slice)?;
            slices.insert((slice.start, &slice.variable), (slice, BTreeSet::new()));
        }
        self.script_state(file)?;
        let names = self.metadata.offset_keys();
        for name in names.iter().filter(|name| *name != SCRIPT_STATE) {
            if let Some(left) = name.strip_prefix(LEFT) {
                self.floats_left(left, file)?;
                continue;
            }
            let Some((state, start, variable)) = parse(name) else {
                return malformed(format!("tensor {name} is not a slice"));
            };
            let Some((slice, found)) = slices.get_mut(&(start, variable)) else {
                return malformed(format!("tensor {name} belongs to a slice that is not in the manifest"));
            };
            if let Some(state) = state {
                self.floats(&Kind::State(state), slice)?;
                found.insert(state.to_owned());
            }
        }
        for (slice, found) in slices.into_values() {
            let right = states.entry(slice.variable.clone()).or_insert_with(|| found.clone());
            if *right != found {
                let (variable, start) = (&slice.variable, slice.start);
                return malformed(format!(
                    "the slice of {variable} at {start} has the optimizer states {found:?}, but its other \
                     slices have {right:?}"
                ));
            }
        }
        Ok(())
    }
}

/// State, start and variable of a tensor's name.
fn parse(tensor: &str) -> Option<(Option<&str>, u64, &str)> {
    let (state, slice) = match tensor.split_once('/')? {
        ("values", slice) => (None, slice),
        ("state", rest) => rest.split_once('/').map(|(state, slice)| (Some(state), slice))?,
        _ => return None,
    };
    let (start, variable) = slice.split_once('/')?;
    Some((state, start.parse().ok()?, variable))
}
