//! Writes and reads the manifest, which makes a folder a checkpoint.
//!
//! The file is one line `windlass checkpoint <format> <bytes of the body> <XXH3 of the body, 128 bits in
//! hexadecimal>`, then the body in JSON. Only the exact line that would be written for a body is accepted.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::error::{Damage, StoreError};
use crate::name;
use crate::row_file::RowFile;
use crate::shard_file::{ShardFile, SliceEntry, hex};
use crate::store::Store;

const MAGIC: &str = "windlass checkpoint ";
/// The number of the format. It is raised when the files or the meaning of a field change.
const FORMAT: u64 = 3;
/// The format of a checkpoint without embedding tables, which earlier versions can read too.
const DENSE_FORMAT: u64 = 2;
/// The oldest format that is read. It has no script state.
const FORMAT_MIN: u64 = 1;

/// The run and state that a checkpoint belongs to, and its files.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// Its number, which rises over the whole run.
    pub number: u64,
    /// The name of the run.
    pub run: String,
    /// The lineage whose values these are.
    pub lineage: u64,
    /// When it was written, in microseconds since 1970.
    pub at_us: u64,
    /// The text of the plan.
    pub plan: String,
    /// Examples applied.
    pub examples: u64,
    /// Steps made.
    pub steps: u64,
    /// Rounds closed.
    pub rounds: u64,
    /// The files of the shards.
    pub files: Vec<ShardFile>,
    /// The state of servers and coordinator beside the values. It has no meaning here. Its numbers come back
    /// with the same bits, but JSON has no infinity and no NaN.
    pub state: serde_json::Value,
}

/// A slice, and the position of its file in the manifest.
pub(crate) type Placed<'a> = (usize, &'a SliceEntry);

impl Manifest {
    /// How many values each variable has.
    pub fn lengths(&self) -> BTreeMap<&str, u64> {
        let mut lengths = BTreeMap::new();
        for slice in self.files.iter().flat_map(|file| &file.slices) {
            *lengths.entry(slice.variable.as_str()).or_default() += slice.values;
        }
        lengths
    }

    /// The bytes of all shards' files.
    pub fn bytes(&self) -> u64 {
        let rows = self.row_files().map(|file| file.bytes);
        self.files.iter().map(|file| file.bytes).chain(rows).fold(0, u64::saturating_add)
    }

    /// The names of all shards' files.
    pub fn file_names(&self) -> impl Iterator<Item = &str> {
        self.files.iter().map(|file| &*file.name).chain(self.row_files().map(|file| &*file.name))
    }

    pub(crate) fn row_files(&self) -> impl Iterator<Item = &RowFile> {
        self.files.iter().flat_map(|file| &file.rows)
    }

    /// The length of the script's state, in bytes.
    pub fn script_bytes(&self) -> u64 {
        self.files.iter().fold(0, |sum, file| sum.saturating_add(file.script_bytes))
    }

    /// Checks that the checkpoint holds these variables, with this many values each, and no others.
    ///
    /// Slices alone cannot show that the last ones of a variable are missing, but the model can.
    ///
    /// # Errors
    /// If a variable is missing, too many, or of another length.
    pub fn fits<'a>(&self, variables: impl IntoIterator<Item = (&'a str, u64)>) -> Result<(), Damage> {
        let file = name::manifest_file(self.number);
        let mut found = self.lengths();
        for (variable, right) in variables {
            match found.remove(variable).unwrap_or(0) {
                values if values < right => {
                    return Err(Damage::Gap {
                        file,
                        variable: variable.to_owned(),
                        start: values,
                        end: right,
                    });
                }
                values if values > right => {
                    let why = format!("variable {variable} has {values} elements, expected {right}");
                    return Err(Damage::Malformed { file, why });
                }
                _ => {}
            }
        }
        match found.first_key_value() {
            None => Ok(()),
            Some((variable, _)) => {
                let why = format!("the checkpoint has a variable {variable} that the model does not have");
                Err(Damage::Malformed { file, why })
            }
        }
    }

    /// Checks that the files have the right names, and that the slices cover each variable once.
    pub(crate) fn check(&self) -> Result<(), Damage> {
        let manifest = name::manifest_file(self.number);
        let mut shards = BTreeSet::new();
        for file in &self.files {
            let right = name::shard_file(self.number, file.shard);
            if file.name != right {
                let why =
                    format!("the file of shard {} is named {:?}, expected {right}", file.shard, file.name);
                return Err(Damage::malformed(&manifest, why));
            }
            if let Some(rows) =
                file.rows.as_ref().filter(|rows| rows.name != name::row_file(self.number, file.shard))
            {
                let why = format!("the rows of shard {} cannot be in {:?}", file.shard, rows.name);
                return Err(Damage::malformed(&manifest, why));
            }
            if !shards.insert(file.shard) {
                return Err(Damage::malformed(&manifest, format!("shard {} has two files", file.shard)));
            }
        }
        for (variable, slices) in self.slices() {
            let mut covered = 0_u64;
            for (_, slice) in slices {
                let (file, variable) = (manifest.clone(), variable.to_owned());
                let Some(end) = slice.start.checked_add(slice.values).filter(|&end| end > slice.start) else {
                    let why = format!(
                        "a slice of {variable} has {} elements starting at {}",
                        slice.values, slice.start
                    );
                    return Err(Damage::Malformed { file, why });
                };
                if slice.start > covered {
                    return Err(Damage::Gap { file, variable, start: covered, end: slice.start });
                }
                if slice.start < covered {
                    return Err(Damage::Overlap {
                        file,
                        variable,
                        start: slice.start,
                        end: covered.min(end),
                    });
                }
                covered = end;
            }
        }
        Ok(())
    }

    /// The slices of each variable, in order.
    pub(crate) fn slices(&self) -> BTreeMap<&str, Vec<Placed<'_>>> {
        let mut slices: BTreeMap<&str, Vec<Placed<'_>>> = BTreeMap::new();
        for (place, file) in self.files.iter().enumerate() {
            for slice in &file.slices {
                slices.entry(&slice.variable).or_default().push((place, slice));
            }
        }
        for slices in slices.values_mut() {
            slices.sort_by_key(|(_, slice)| slice.start);
        }
        slices
    }

    /// Reads the manifest of this number and checks it. The shards' files are not read.
    pub(crate) fn read(store: &dyn Store, number: u64) -> Result<Self, Damage> {
        let file = name::manifest_file(number);
        let bytes = store.read(&file).map_err(|error| Damage::of_read(&file, error))?;
        let manifest = Self::parse(&file, &bytes)?;
        if manifest.number != number {
            let why = format!(
                "the manifest is for checkpoint {}, but its directory is for checkpoint {number}",
                manifest.number
            );
            return Err(Damage::Malformed { file, why });
        }
        manifest.check()?;
        Ok(manifest)
    }

    fn parse(file: &str, bytes: &[u8]) -> Result<Self, Damage> {
        let malformed = |why: String| Damage::malformed(file, why);
        let shape = || malformed(format!("the first line is not \"{MAGIC}{FORMAT} BYTES CHECKSUM\""));
        let line = bytes.iter().position(|&byte| byte == b'\n').ok_or_else(shape)?;
        let (head, body) = bytes.split_at(line + 1);
        let text = str::from_utf8(&head[..line]).map_err(|_| shape())?;
        let mut words = text.strip_prefix(MAGIC).ok_or_else(shape)?.split(' ');
        let (Some(format), Some(length), Some(hash), None) =
            (words.next(), words.next(), words.next(), words.next())
        else {
            return Err(shape());
        };
        let Some(format) = (FORMAT_MIN..=FORMAT).find(|known| known.to_string() == format) else {
            return Err(malformed(format!(
                "the manifest has format {format:?}, but this version of Windlass reads formats {FORMAT_MIN} \
                 to {FORMAT}"
            )));
        };
        let right: u64 = length.parse().map_err(|_| shape())?;
        if body.len() as u64 != right {
            let line = head.len() as u64;
            let (found, right) = (bytes.len() as u64, right.saturating_add(line));
            return Err(Damage::Length { file: file.to_owned(), found, right });
        }
        let found = hex(xxhash_rust::xxh3::xxh3_128(body));
        if found != hash {
            return Err(Damage::Checksum { file: file.to_owned(), found, right: hash.to_owned() });
        }
        if head != header(format, body).as_bytes() {
            return Err(shape());
        }
        let manifest: Self = serde_json::from_slice(body)
            .map_err(|error| malformed(format!("the manifest cannot be parsed: {error}")))?;
        // The checksum does not cover the format.
        match manifest.format() {
            expected if expected == format.max(DENSE_FORMAT) => Ok(manifest),
            expected => Err(malformed(format!("the manifest has format {format}, expected {expected}"))),
        }
    }

    fn format(&self) -> u64 {
        if self.row_files().next().is_some() { FORMAT } else { DENSE_FORMAT }
    }
}

fn header(format: u64, body: &[u8]) -> String {
    format!("{MAGIC}{format} {} {}\n", body.len(), hex(xxhash_rust::xxh3::xxh3_128(body)))
}

/// Writes the manifest, and with it the checkpoint. All files must have been written before.
///
/// # Errors
/// If the store cannot write it; or if it could not be read back, because its files or slices do not fit
/// together.
pub fn write_manifest(store: &dyn Store, manifest: &Manifest) -> Result<(), StoreError> {
    let name = name::manifest_file(manifest.number);
    let unsound = |why: String| StoreError::Unsound { name: name.clone(), why };
    manifest.check().map_err(|damage| unsound(damage.to_string()))?;
    let body = serde_json::to_vec(manifest).map_err(|error| unsound(error.to_string()))?;
    store.put(&name, &[header(manifest.format(), &body).as_bytes(), &body])
}
