//! Defines the checkpoint file format, writes checkpoints durably, and finds the latest valid one.
//!
//! A checkpoint is a directory such as `checkpoint-00000012`, with one safetensors file per shard and a
//! `manifest`. With embedding tables, each shard has a second file for its rows. The manifest is written
//! last, and the checkpoint does not exist until then. It lists every file with its length and checksum, and
//! has its own checksum, so torn, lost or modified files are detected.
//!
//! - `Store` provides atomic, durable writes to a directory or an object store.
//! - `write_shard`, `write_rows` and `write_manifest` write a checkpoint.
//! - `Checkpoint` reads it back for any number of shards, and `export` converts it into a model file.
//! - `latest_valid` selects the checkpoint to resume from, and `Pruner` removes old ones.
//!
//! This crate is independent of the shard logic and of the network protocol.

#[cfg(target_endian = "big")]
compile_error!(
    "Windlass requires a little-endian target, because it stores floats in their in-memory representation"
);

mod aggregator_file;
mod checkpoint;
mod checksum;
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

pub use aggregator_file::AggregatorFile;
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
