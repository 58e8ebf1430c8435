//! Stores the opaque state of an aggregator in a checkpoint.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::checksum::{checksum_hex, verify_checksum};
use crate::error::{CheckpointError, StoreError};
use crate::name;
use crate::store::Store;

/// The manifest's entry for the file with an aggregator's state.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct AggregatorFile {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    hash: String,
}

impl AggregatorFile {
    /// Writes the file of checkpoint `number`, unless the state is empty.
    ///
    /// # Errors
    /// If the write fails.
    pub fn write(store: &dyn Store, number: u64, state: &[u8]) -> Result<Option<Self>, StoreError> {
        if state.is_empty() {
            return Ok(None);
        }
        let name = name::aggregator_file(number);
        store.put(&name, &[state])?;
        Ok(Some(Self { name, bytes: state.len() as u64, hash: checksum_hex(xxh3_128(state)) }))
    }

    pub(crate) fn read(&self, store: &dyn Store) -> Result<Vec<u8>, CheckpointError> {
        let state =
            store.read(&self.name).map_err(|error| CheckpointError::from_read_error(&self.name, error))?;
        verify_checksum(&self.name, xxh3_128(&state), &self.hash)?;
        Ok(state)
    }
}
