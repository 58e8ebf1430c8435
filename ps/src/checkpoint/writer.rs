//! Writes checkpoints on a dedicated thread, so that training never waits for the disk.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use crossbeam::channel::{self, Sender};
use serde::{Deserialize, Serialize};
use windlass_checkpoint::{
    AggregatorFile, ByteSource, Manifest, Pruner, ResidualPart, ShardFile, SlicePart, Store, StoreError,
    write_manifest, write_rows, write_shard,
};
use windlass_common::ids::{ClientId, ShardId, WorkerId};
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::Plan;
use windlass_common::wire::Report;
use windlass_ps_core::coordinator::RunState;
use windlass_ps_core::shard::{ShardImage, ShardState};

/// The maximum number of queued checkpoint writes per shard in this process. Further checkpoints fail without
/// being written.
const QUEUED_PER_SHARD_MAX: usize = 2;

/// The error hint for servers that cannot see each other's files.
pub(crate) const SHARED_STORAGE_HINT: &str =
    "hint: pass `--checkpoints` with a location that all servers share";

/// The name under which a checkpoint file stores the reference for pull patches, alongside the optimizer
/// state.
pub(crate) const REFERENCE_STATE_NAME: &str = "pull-reference";

/// Describes a shard's written part of a checkpoint to the coordinator.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WrittenPart {
    /// The manifest entry for the shard's file.
    pub(crate) file: ShardFile,
    /// The shard's counters and worker records, excluding its parameters.
    pub(crate) state: ShardState,
}

/// The coordinator and shard state that is stored in a checkpoint's manifest.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ManifestState {
    /// The coordinator's state at the checkpoint.
    pub(crate) run: RunState,
    /// The shards' states, in order.
    pub(crate) shards: Vec<ShardState>,
    /// The serialized statistics for the run's summary.
    pub(crate) tally: serde_json::Value,
}

/// Returns a residual's name in a checkpoint file, formed from its client and the worker that sent it.
fn residual_name(client: ClientId, worker: WorkerId) -> String {
    format!("{}-{}", client.0, worker.0)
}

/// Parses the client and worker from a residual's name.
pub(crate) fn parse_residual_name(name: &str) -> Option<(ClientId, WorkerId)> {
    let (client, worker) = name.split_once('-')?;
    Some((ClientId(client.parse().ok()?), WorkerId(worker.parse().ok()?)))
}

/// A request to write a shard's part of a checkpoint, or its manifest. It is called with the state of the writer
/// thread, or with the reason why it could not be queued.
type WriteJob = Box<dyn FnOnce(Result<&mut WriterThread, String>) + Send>;

/// The failure reason that is reported when the write queue is full.
const QUEUE_FULL_REASON: &str = "earlier checkpoints are still being written";

/// A handle for queuing jobs on the checkpoint writer thread.
#[derive(Clone)]
pub(crate) struct CheckpointWriter {
    jobs: Sender<WriteJob>,
}

impl CheckpointWriter {
    /// Starts the writer thread.
    ///
    /// # Errors
    /// If the plan's layout or placement is invalid, or the thread cannot be spawned.
    pub(crate) fn start(store: Arc<dyn Store>, plan: &Plan, shards: usize) -> anyhow::Result<Self> {
        let (jobs, queue) = channel::bounded::<WriteJob>(QUEUED_PER_SHARD_MAX * shards.max(1) + 1);
        let (layout, placement) = (plan.layout()?, plan.placement()?);
        let state_names = plan.server_optimizer().state_names();
        let mut writer = WriterThread { store, layout, placement, state_names, pruner: Pruner::default() };
        let run = move || queue.iter().for_each(|job| job(Ok(&mut writer)));
        thread::Builder::new().name("checkpoint_writer".into()).spawn(run)?;
        Ok(Self { jobs })
    }

    /// Queues a shard's part of a checkpoint for writing. `done` receives the report for the coordinator once
    /// that has succeeded or failed.
    pub(crate) fn queue_part(
        &self,
        checkpoint: u64,
        shard: ShardId,
        image: Box<ShardImage>,
        done: impl FnOnce(Report) + Send + 'static,
    ) {
        self.queue(Box::new(move |writer| {
            let part = writer.and_then(|writer| match is_finite(&image) {
                true => writer.write_part(checkpoint, shard, &image).map_err(|e| e.to_string()),
                false => Err("training diverged: some parameters are not finite".into()),
            });
            drop(image);
            done(Report::CheckpointSaved { checkpoint, part });
        }));
    }

    /// Queues the manifest of a checkpoint whose parts are all stored. After writing it, the thread prunes
    /// old checkpoints. `done` runs when the checkpoint is complete, or receives the reason why it failed.
    pub(crate) fn queue_manifest(
        &self,
        manifest: Manifest,
        aggregator_state: Bytes,
        keep: u32,
        log: Option<File>,
        done: impl FnOnce(Result<(), String>) + Send + 'static,
    ) {
        self.queue(Box::new(move |writer| {
            done(writer.and_then(|writer| {
                writer.commit_manifest(manifest, &aggregator_state, keep as usize, log.as_ref())
            }));
        }));
    }

    fn queue(&self, job: WriteJob) {
        if let Err(rejected) = self.jobs.try_send(job) {
            rejected.into_inner()(Err(QUEUE_FULL_REASON.into()));
        }
    }
}

/// Returns whether all parameters are finite. Otherwise training cannot resume from them, and an earlier
/// checkpoint is more useful.
fn is_finite(image: &ShardImage) -> bool {
    image.slices.iter().all(|slice| slice.parameters.iter().all(|value| value.is_finite()))
        && image.tables.iter().all(|(_, table)| table.is_finite())
}

/// The state of the thread that writes checkpoints.
struct WriterThread {
    store: Arc<dyn Store>,
    layout: Layout,
    /// The assignment of variable slices to shards.
    placement: Placement,
    /// The names of the optimizer's state vectors, in order.
    state_names: &'static [&'static str],
    /// Deletes old checkpoints.
    pruner: Pruner,
}

impl WriterThread {
    fn write_part(&self, checkpoint: u64, shard: ShardId, image: &ShardImage) -> Result<String, StoreError> {
        let mut slices = Vec::with_capacity(image.slices.len());
        for (slice, slice_state) in self.placement.of_shard(shard).iter().zip(&image.slices) {
            let states = self.state_names.iter().copied().zip(&slice_state.optimizer_state.vectors);
            let states =
                states.chain(slice_state.reference.iter().map(|reference| (REFERENCE_STATE_NAME, reference)));
            slices.push(SlicePart {
                variable: &self.layout.variables()[slice.variable.index()].name,
                start: slice.start,
                parameters: ByteSource::from_floats(&slice_state.parameters),
                states: states.map(|(name, vector)| (name, ByteSource::from_floats(vector))).collect(),
                updates: slice_state.optimizer_state.updates,
            });
        }
        let residuals: Vec<ResidualPart<'_>> = image
            .residuals
            .iter()
            .map(|(&(client, worker), values)| ResidualPart { name: residual_name(client, worker), values })
            .collect();
        let file = write_shard(
            &*self.store,
            checkpoint,
            shard.0,
            &slices,
            &residuals,
            ByteSource::Memory(&image.script.part),
        )?;
        let rows = write_rows(
            &*self.store,
            checkpoint,
            shard.0,
            image.tables.iter().map(|(_, table)| table.into()).collect(),
        )?;
        let part = WrittenPart { file: ShardFile { rows, ..file }, state: image.state.clone() };
        Ok(serde_json::to_string(&part).expect("shard state is serializable as JSON"))
    }

    fn commit_manifest(
        &mut self,
        mut manifest: Manifest,
        aggregator_state: &[u8],
        keep: usize,
        log: Option<&File>,
    ) -> Result<(), String> {
        // The event log must durably record at least the pushes that the checkpoint includes.
        if let Some(log) = log {
            log.sync_data().map_err(|e| format!("could not sync the event log: {e}"))?;
        }
        manifest.aggregator = AggregatorFile::write(&*self.store, manifest.number, aggregator_state)
            .map_err(|e| e.to_string())?;
        write_manifest(&*self.store, &manifest).map_err(|e| e.to_string())?;
        let names = manifest.file_names();
        if let Some(name) = discard_if_incomplete(&*self.store, names).map_err(|error| error.to_string())? {
            return Err(format!("server 0 cannot see {name}; {SHARED_STORAGE_HINT}"));
        }
        self.pruner.record_written(manifest.number);
        // The checkpoint is complete even if pruning fails. Pruning is retried after the next checkpoint.
        if let Err(error) = self.pruner.prune(&self.store, keep, Some(manifest.number + 1)) {
            tracing::warn!(%error, "could not delete old checkpoints");
        }
        Ok(())
    }
}

/// If a file of one checkpoint is missing, deletes the rest of that checkpoint, and returns the file's name.
fn discard_if_incomplete<'a>(
    store: &dyn Store,
    names: impl Iterator<Item = &'a str>,
) -> Result<Option<&'a str>, StoreError> {
    let listed = BTreeSet::from_iter(store.list()?);
    // A network file system may have cached its listing, so only a failed read proves that a file is missing.
    let mut unlisted = names.filter(|name| !listed.contains(*name));
    let missing = unlisted.find(|name| matches!(store.open(name), Err(StoreError::Missing { .. })));
    if let Some(directory) = missing.map(|name| Path::new(name).parent()) {
        let mut siblings = listed.iter().filter(|name| Path::new(name).parent() == directory);
        siblings.try_for_each(|name| store.delete(name))?;
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use windlass_checkpoint::{ByteChunks, LocalStore, StoredFile};

    use super::*;

    /// A store whose listing lacks the file `2/b`.
    #[derive(Debug)]
    struct StaleListing(LocalStore);

    impl Store for StaleListing {
        fn put_pieces(&self, name: &str, bytes: u64, pieces: &mut ByteChunks<'_>) -> Result<(), StoreError> {
            self.0.put_pieces(name, bytes, pieces)
        }

        fn open(&self, name: &str) -> Result<StoredFile<'_>, StoreError> {
            self.0.open(name)
        }

        fn list(&self) -> Result<Vec<String>, StoreError> {
            Ok(self.0.list()?.into_iter().filter(|name| name != "2/b").collect())
        }

        fn delete(&self, name: &str) -> Result<(), StoreError> {
            self.0.delete(name)
        }

        fn place(&self) -> String {
            self.0.place()
        }
    }

    #[test]
    fn a_checkpoint_is_discarded_only_if_a_file_is_really_missing() {
        let directory = tempfile::tempdir().unwrap();
        let store = StaleListing(LocalStore::new(directory.path()));
        let check = || discard_if_incomplete(&store, ["2/a", "2/b"].into_iter()).unwrap();
        ["1/a", "2/a", "2/b"].into_iter().for_each(|name| store.put(name, &[b"x"]).unwrap());
        assert_eq!((check(), store.0.list().unwrap().len()), (None, 3));
        store.delete("2/b").unwrap();
        assert_eq!((check(), store.0.list().unwrap()), (Some("2/b"), vec!["1/a".to_owned()]));
    }
}
