//! Writes and reads the manifest, the file that commits a checkpoint.
//!
//! The file starts with the line `windlass checkpoint <format> <body bytes>
//! <checksum>`, followed by a `Manifest` as the JSON body. The checksum is the 128-bit XXH3 of the body, in
//! hexadecimal. The first line is accepted only in exactly the form that the writer produces.
//!
//! Both writing and reading check that the slices cover each variable without gaps or overlaps.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::aggregator_file::AggregatorFile;
use crate::checksum::{checksum_hex, verify_checksum};
use crate::error::{CheckpointError, StoreError};
use crate::name;
use crate::row_file::RowFile;
use crate::shard_file::{ShardFile, SliceEntry};
use crate::store::Store;

/// The text at the start of every manifest file.
const MAGIC: &str = "windlass checkpoint ";
/// The latest checkpoint format version. Increment it when the files or the meaning of a field change.
const FORMAT: u64 = 4;
/// The format of a checkpoint with embedding tables, but without an aggregator's state.
const TABLES_FORMAT: u64 = 3;
/// The format of a checkpoint with neither, which earlier versions can read too.
const DENSE_FORMAT: u64 = 2;
/// The oldest format version that can be read. It has no script state.
const FORMAT_MIN: u64 = 1;

/// The index of a checkpoint: its run, its training progress and its files.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The checkpoint's number, which increases throughout the run.
    pub number: u64,
    /// The name of the run.
    pub run: String,
    /// The lineage (version history) that the parameters belong to.
    pub lineage: u64,
    /// The time at which the checkpoint was written, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The text of the plan.
    pub plan: String,
    /// The number of examples applied.
    pub examples: u64,
    /// The number of steps completed.
    pub steps: u64,
    /// The number of rounds closed.
    pub rounds: u64,
    /// The files of the shards.
    pub files: Vec<ShardFile>,
    /// The file with the aggregator's state, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aggregator: Option<AggregatorFile>,
    /// Server and coordinator state other than the parameters, which is opaque to this crate. Numbers are
    /// read back bitwise identical, but JSON cannot represent infinity or NaN.
    pub state: serde_json::Value,
}

/// A slice, and the position of its file in the manifest.
pub(crate) type IndexedSlice<'a> = (usize, &'a SliceEntry);

impl Manifest {
    /// Returns the number of elements in each variable.
    pub fn variable_lengths(&self) -> BTreeMap<&str, u64> {
        let mut lengths = BTreeMap::new();
        for slice in self.files.iter().flat_map(|file| &file.slices) {
            *lengths.entry(slice.variable.as_str()).or_default() += slice.values;
        }
        lengths
    }

    /// Returns the total size of the files that it lists, in bytes.
    pub fn bytes(&self) -> u64 {
        let others =
            self.row_files().map(|file| file.bytes).chain(self.aggregator.iter().map(|file| file.bytes));
        self.files.iter().map(|file| file.bytes).chain(others).fold(0, u64::saturating_add)
    }

    /// Returns the names of the files that it lists.
    pub fn file_names(&self) -> impl Iterator<Item = &str> {
        let others =
            self.row_files().map(|file| &*file.name).chain(self.aggregator.iter().map(|file| &*file.name));
        self.files.iter().map(|file| &*file.name).chain(others)
    }

    pub(crate) fn row_files(&self) -> impl Iterator<Item = &RowFile> {
        self.files.iter().flat_map(|file| &file.rows)
    }

    /// The length of the script's state, in bytes.
    pub fn script_bytes(&self) -> u64 {
        self.files.iter().fold(0, |sum, file| sum.saturating_add(file.script_bytes))
    }

    /// Checks that the checkpoint has exactly the given variables, with the given numbers of elements.
    ///
    /// Missing slices at the end of a variable can be detected only by this comparison with the model.
    ///
    /// # Errors
    /// If a variable is missing, is unexpected, or has a different length.
    pub fn check_variables<'a>(
        &self,
        variables: impl IntoIterator<Item = (&'a str, u64)>,
    ) -> Result<(), CheckpointError> {
        let file = name::manifest_file(self.number);
        let mut found = self.variable_lengths();
        for (variable, expected) in variables {
            match found.remove(variable).unwrap_or(0) {
                values if values < expected => {
                    return Err(CheckpointError::Gap {
                        file,
                        variable: variable.to_owned(),
                        start: values,
                        end: expected,
                    });
                }
                values if values > expected => {
                    let reason = format!("variable {variable} has {values} elements, expected {expected}");
                    return Err(CheckpointError::Malformed { file, reason });
                }
                _ => {}
            }
        }
        match found.first_key_value() {
            None => Ok(()),
            Some((variable, _)) => {
                let reason = format!("the checkpoint has a variable {variable} that the model does not have");
                Err(CheckpointError::Malformed { file, reason })
            }
        }
    }

    /// Checks that the files have the right names, and that the slices cover each variable once.
    pub(crate) fn check(&self) -> Result<(), CheckpointError> {
        let manifest = name::manifest_file(self.number);
        let malformed = |reason: String| Err(CheckpointError::malformed(&manifest, reason));
        if let Some(file) =
            self.aggregator.as_ref().filter(|file| file.name != name::aggregator_file(self.number))
        {
            return malformed(format!("the aggregator's state cannot be in {:?}", file.name));
        }
        let mut shards = BTreeSet::new();
        for file in &self.files {
            let expected = name::shard_file(self.number, file.shard);
            if file.name != expected {
                let ShardFile { shard, name, .. } = file;
                return malformed(format!(
                    "the file of shard {shard} is named {name:?}, expected {expected}"
                ));
            }
            if let Some(rows) =
                file.rows.as_ref().filter(|rows| rows.name != name::row_file(self.number, file.shard))
            {
                return malformed(format!("the rows of shard {} cannot be in {:?}", file.shard, rows.name));
            }
            if !shards.insert(file.shard) {
                return malformed(format!("shard {} has two files", file.shard));
            }
        }
        for (variable, slices) in self.slices_by_variable() {
            let mut covered = 0_u64;
            for (_, slice) in slices {
                let (file, variable) = (manifest.clone(), variable.to_owned());
                let Some(end) = slice.start.checked_add(slice.values).filter(|&end| end > slice.start) else {
                    let reason = format!(
                        "a slice of {variable} has {} elements starting at {}",
                        slice.values, slice.start
                    );
                    return Err(CheckpointError::Malformed { file, reason });
                };
                if slice.start > covered {
                    return Err(CheckpointError::Gap { file, variable, start: covered, end: slice.start });
                }
                if slice.start < covered {
                    return Err(CheckpointError::Overlap {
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

    /// Returns the slices of each variable, sorted by their start.
    pub(crate) fn slices_by_variable(&self) -> BTreeMap<&str, Vec<IndexedSlice<'_>>> {
        let mut slices: BTreeMap<&str, Vec<IndexedSlice<'_>>> = BTreeMap::new();
        for (file_index, file) in self.files.iter().enumerate() {
            for slice in &file.slices {
                slices.entry(&slice.variable).or_default().push((file_index, slice));
            }
        }
        for slices in slices.values_mut() {
            slices.sort_by_key(|(_, slice)| slice.start);
        }
        slices
    }

    /// Reads and validates the manifest of checkpoint `number`. The shard files are not read.
    pub(crate) fn read(store: &dyn Store, number: u64) -> Result<Self, CheckpointError> {
        let file = name::manifest_file(number);
        let bytes = store.read(&file).map_err(|error| CheckpointError::from_read_error(&file, error))?;
        let manifest = Self::parse(&file, &bytes)?;
        if manifest.number != number {
            let reason = format!(
                "the manifest is for checkpoint {}, but its directory is for checkpoint {number}",
                manifest.number
            );
            return Err(CheckpointError::Malformed { file, reason });
        }
        manifest.check()?;
        Ok(manifest)
    }

    fn parse(file: &str, bytes: &[u8]) -> Result<Self, CheckpointError> {
        let malformed = |reason: String| CheckpointError::malformed(file, reason);
        let invalid_first_line =
            || malformed(format!("the first line is not \"{MAGIC}{FORMAT} BYTES CHECKSUM\""));
        let line = bytes.iter().position(|&byte| byte == b'\n').ok_or_else(invalid_first_line)?;
        let (head, body) = bytes.split_at(line + 1);
        let text = str::from_utf8(&head[..line]).map_err(|_| invalid_first_line())?;
        let mut words = text.strip_prefix(MAGIC).ok_or_else(invalid_first_line)?.split(' ');
        let (Some(format), Some(length), Some(hash), None) =
            (words.next(), words.next(), words.next(), words.next())
        else {
            return Err(invalid_first_line());
        };
        let Some(format) = (FORMAT_MIN..=FORMAT).find(|known| known.to_string() == format) else {
            return Err(malformed(format!(
                "the manifest has format {format:?}, but this version of Windlass reads formats {FORMAT_MIN} \
                 to {FORMAT}"
            )));
        };
        let right: u64 = length.parse().map_err(|_| invalid_first_line())?;
        if body.len() as u64 != right {
            let line = head.len() as u64;
            let (found, right) = (bytes.len() as u64, right.saturating_add(line));
            return Err(CheckpointError::Length { file: file.to_owned(), found, expected: right });
        }
        verify_checksum(file, xxhash_rust::xxh3::xxh3_128(body), hash)?;
        if head != header(format, body).as_bytes() {
            return Err(invalid_first_line());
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
        match (&self.aggregator, self.row_files().next()) {
            (Some(_), _) => FORMAT,
            (None, Some(_)) => TABLES_FORMAT,
            (None, None) => DENSE_FORMAT,
        }
    }
}

fn header(format: u64, body: &[u8]) -> String {
    format!("{MAGIC}{format} {} {}\n", body.len(), checksum_hex(xxhash_rust::xxh3::xxh3_128(body)))
}

/// Writes the manifest, which commits the checkpoint. All other files must already have been written.
///
/// # Errors
/// If the write fails, or if the manifest's files or slices are inconsistent, so that it could not be read
/// back.
pub fn write_manifest(store: &dyn Store, manifest: &Manifest) -> Result<(), StoreError> {
    let name = name::manifest_file(manifest.number);
    let invalid = |reason: String| StoreError::InvalidContent { name: name.clone(), reason };
    manifest.check().map_err(|damage| invalid(damage.to_string()))?;
    let body = serde_json::to_vec(manifest).map_err(|error| invalid(error.to_string()))?;
    store.put(&name, &[header(manifest.format(), &body).as_bytes(), &body])
}
