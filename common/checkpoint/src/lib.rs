//! Owns the files of checkpoints: their format, how they become durable, and which one is the newest that is
//! sound.
//!
//! A checkpoint is a folder `checkpoint-00000012` with one safetensors file per shard and a `manifest`. The
//! manifest is written last: before it is there, the checkpoint does not exist. It names every file with its
//! length and checksum, and has a checksum of its own, so that a file that was torn, lost or changed is
//! noticed. With embedding tables, a shard has a second file for its rows.
//!
//! Nothing here knows what a shard does or what travels on the network.

#[cfg(target_endian = "big")]
compile_error!(
    "Windlass requires a little-endian target, because it stores floats in their in-memory representation"
);

mod checkpoint;
mod content;
mod directory;
mod error;
mod export;
mod header;
mod history;
mod local;
mod manifest;
mod model_writer;
mod name;
#[cfg(feature = "object-store")]
mod remote;
mod row_file;
mod shard_file;
mod shard_reader;
mod store;
mod tables;
mod tables_reader;
mod tables_writer;
mod trained_rows;

pub use checkpoint::{Checkpoint, ReadRequest, TensorKind, VariableRange};
pub use content::{ByteChunks, ByteSource};
pub use directory::{create_directory, sync_parent};
pub use error::{CheckpointError, StoreError};
pub use export::{ExportError, export};
pub use header::{HeaderError, SafetensorsHeader};
pub use history::{
    CheckpointCondition, CheckpointSummary, ListedCheckpoint, Pruner, SkippedCheckpoint, latest_valid, list,
};
pub use local::{LocalStore, file_digest, write_file};
pub use manifest::{Manifest, write_manifest};
pub use model_writer::{ModelWriter, SCHEMA_METADATA_KEY, write_model};
pub use name::{directory_name, manifest_file, shard_file, split_name};
#[cfg(feature = "object-store")]
pub use remote::ObjectStore;
pub use row_file::{RowFile, TableEntry, TablePart, write_rows};
pub use shard_file::{ResidualPart, ShardFile, SliceEntry, SlicePart, write_shard};
pub use store::{Store, StoredFile, open};
pub use tables_reader::TablesReader;
pub use tables_writer::{ExportedTable, TablesWriter, tables_path};
pub use trained_rows::TrainedRows;
