//! Collects the final parameters of all shards in the model file, without holding those of other servers in memory.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytemuck::cast_slice;
use parking_lot::Mutex;
use windlass_checkpoint::{ModelWriter, tables_path};
use windlass_common::embedding::TableSpec;
use windlass_common::ids::{ShardId, VariableId};
use windlass_common::placement::{Placement, Slice};
use windlass_common::plan::Plan;
use windlass_common::wire::PayloadSlice;
use windlass_ps_core::store::SharedSlice;

use crate::coordinator::final_tables::FinalTables;
use crate::run::directory::{MODEL_FILE, RunDirectory};

/// Received parameters are written to the file whenever there are this many bytes of them.
const WRITE_BATCH_BYTES: usize = 16 << 20;
/// How long a sender waits for the disk. After that, more is held in memory, so that the sender does not time out.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Consecutive parameters of one variable.
pub(crate) struct ModelPiece {
    pub(crate) variable: VariableId,
    /// The index of the piece's first parameter within the variable.
    pub(crate) start: u64,
    pub(crate) values: Vec<f32>,
}

/// Assembles the final model file of one lineage from the parameters of all shards.
pub(crate) struct FinalModel {
    path: PathBuf,
    /// The assignment of variable slices to shards.
    placement: Placement,
    writer: Mutex<ModelWriter>,
    /// The parameters from other servers that are not durable in the file yet.
    received: Mutex<PendingPieces>,
    /// The final embedding tables, which are written to a separate file.
    pub(crate) tables: Mutex<FinalTables>,
}

/// Parameters from other servers that are not durable yet. They stay in memory until they are, so a full disk
/// loses no data.
#[derive(Default)]
struct PendingPieces {
    pieces: Vec<ModelPiece>,
    bytes_since_write: usize,
}

impl FinalModel {
    pub(crate) fn new(directory: &RunDirectory, plan: &Plan) -> anyhow::Result<Self> {
        let path = directory.path().join(MODEL_FILE);
        let variables = Vec::from_iter(plan.model.variables.iter().map(|v| (&v.name[..], &v.shape[..])));
        let writer = ModelWriter::new(&path, &variables, &plan.result_schema())?;
        Ok(Self::with_writer(path, plan.placement()?, writer, plan.model.tables.clone()))
    }

    fn with_writer(path: PathBuf, placement: Placement, writer: ModelWriter, tables: Vec<TableSpec>) -> Self {
        let tables = Mutex::new(FinalTables::new(tables_path(&path), tables));
        Self { path, placement, writer: Mutex::new(writer), received: Mutex::default(), tables }
    }

    /// The slices of a shard, in the order in which its server sends them.
    pub(crate) fn slices_of(&self, shard: ShardId) -> &[Slice] {
        self.placement.of_shard(shard)
    }

    /// Describes those slices for a payload.
    pub(crate) fn parts_of(&self, shard: ShardId) -> Vec<PayloadSlice> {
        self.placement.parts_of(shard)
    }

    /// Adds parameters received from another server, and writes a batch to the file if one is due.
    pub(crate) async fn add(self: &Arc<Self>, piece: ModelPiece) {
        if self.received.lock().add(piece) {
            let model = Arc::clone(self);
            let writing = tokio::task::spawn_blocking(move || {
                let mut writer = model.writer.lock();
                // Another sender may have written the batch meanwhile.
                if model.received.lock().is_due() {
                    // If this fails, `finish` tries again and reports the error.
                    let _ = model.write_received(&mut writer, |writer| writer.sync());
                }
            });
            let _ = tokio::time::timeout(WRITE_TIMEOUT, writing).await;
        }
    }

    /// Adds the shards of this server, and completes the file. This can be repeated after an error.
    pub(crate) fn finish(&self, local: &BTreeMap<ShardId, Vec<SharedSlice>>) -> anyhow::Result<()> {
        // The tables come first, since a run that has a model file is complete.
        self.tables.lock().finish()?;
        let finished = self.write_received(&mut self.writer.lock(), |writer| {
            for (&shard, slices) in local {
                for (slice, values) in self.slices_of(shard).iter().zip(slices) {
                    writer.write(slice.variable.index(), 4 * slice.start, cast_slice(values))?;
                }
            }
            writer.finish()
        });
        finished.with_context(|| format!("could not write {}", self.path.display()))
    }

    /// Writes the received pieces, and frees them if `make_durable` succeeds.
    fn write_received(
        &self,
        writer: &mut ModelWriter,
        make_durable: impl FnOnce(&mut ModelWriter) -> io::Result<()>,
    ) -> io::Result<()> {
        let PendingPieces { pieces, .. } = std::mem::take(&mut *self.received.lock());
        let write = |piece: &ModelPiece| {
            writer.write(piece.variable.index(), 4 * piece.start, cast_slice(&piece.values))
        };
        let written = pieces.iter().try_for_each(write).and_then(|()| make_durable(writer));
        if written.is_err() {
            self.received.lock().pieces.splice(..0, pieces);
        }
        written
    }
}

impl PendingPieces {
    /// Queues a piece, and returns whether a batch is ready to be written.
    fn add(&mut self, piece: ModelPiece) -> bool {
        self.bytes_since_write += size_of_val(&piece.values[..]);
        self.pieces.push(piece);
        self.is_due()
    }

    fn is_due(&self) -> bool {
        self.bytes_since_write >= WRITE_BATCH_BYTES
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use safetensors::SafeTensors;
    use windlass_common::layout::{Initializer, Layout, Variable};

    use super::*;

    const FLOATS: usize = WRITE_BATCH_BYTES / 4;

    fn piece(number: usize) -> ModelPiece {
        ModelPiece {
            variable: VariableId(0),
            start: (number * FLOATS) as u64,
            values: vec![number as f32; FLOATS],
        }
    }

    #[tokio::test]
    async fn pieces_stay_in_memory_only_while_they_cannot_be_written() {
        let shape = [3 * FLOATS as u64];
        let layout = Layout::new(vec![Variable::new("w", &shape, Initializer::Zeros)]).unwrap();
        let parent = tempfile::tempdir().unwrap();
        // The directory does not exist at first.
        let run = parent.path().join("run");
        let path = run.join(MODEL_FILE);
        let writer = ModelWriter::new(&path, &[("w", &shape)], &Default::default()).unwrap();
        let model = Arc::new(FinalModel::with_writer(
            path.clone(),
            Placement::new(&layout, 1).unwrap(),
            writer,
            Vec::new(),
        ));
        model.add(piece(2)).await;
        model.add(piece(0)).await;
        assert!(model.finish(&BTreeMap::new()).is_err());

        fs::create_dir(&run).unwrap();
        model.add(piece(1)).await;
        // On a slow disk, the write may still be running.
        drop(model.writer.lock());
        assert!(model.received.lock().pieces.is_empty() && !path.exists());
        model.finish(&BTreeMap::new()).unwrap();
        let file = fs::read(path).unwrap();
        let expected = [0, 1, 2].map(|number| piece(number).values).concat();
        assert!(
            SafeTensors::deserialize(&file).unwrap().tensor("w").unwrap().data()
                == cast_slice::<f32, u8>(&expected)
        );
    }
}
