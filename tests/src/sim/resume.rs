//! Resumes a new run from another run's checkpoint, possibly with a different number of shards or workers.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use windlass_common::embedding::{RecordKind, Table, Tables};
use windlass_common::ids::{Lineage, ServerId, ShardId};
use windlass_common::layout::Layout;
use windlass_common::optimizer::OptimizerState;
use windlass_common::placement::{Placement, Slice};
use windlass_ps_core::coordinator::CheckpointParts;
use windlass_ps_core::residuals::Residuals;
use windlass_ps_core::shard::ShardImage;
use windlass_ps_core::store::SliceState;

use super::disk::{FileContent, FileName, SimDisk};
use super::restore::LineageHistory;
use super::{Config, SimOutcome, World, run_to_end};

/// A complete checkpoint with all its parts.
#[derive(Clone, Debug)]
pub struct SavedCheckpoint {
    /// The checkpoint number.
    pub number: u64,
    /// The list of the checkpoint's parts, with the coordinator's saved state.
    manifest: CheckpointParts,
    /// The saved state of each shard.
    images: Vec<ShardImage>,
    /// The range of each model variable in the flat parameter buffer.
    layout: Layout,
    /// The assignment of parameter slices to shards in the run that took the checkpoint.
    placement: Placement,
}

impl SavedCheckpoint {
    /// Returns the number of steps completed when the checkpoint was taken.
    pub fn steps(&self) -> u64 {
        self.images[0].state.version.0
    }

    /// Redistributes the checkpoint's state across the shards of a different placement.
    ///
    /// # Panics
    /// Panics if the slices have different update counts, which means that they are not from the same step.
    fn reshard(&self, placement: &Placement) -> Vec<ShardImage> {
        let first = &self.images[0].slices[0];
        let (updates, vectors) = (first.optimizer_state.updates, first.optimizer_state.vectors.len());
        let has_reference = first.reference.is_some();
        let total = self.layout.total() as usize;
        let mut whole = vec![vec![f32::NAN; total]; 1 + vectors + usize::from(has_reference)];
        for (shard, image) in (0..).map(ShardId).zip(&self.images) {
            for (slice, state) in self.placement.of_shard(shard).iter().zip(&image.slices) {
                let start = self.layout.range(slice.variable).start + slice.start as usize;
                let range = start..start + slice.len as usize;
                assert_eq!(state.optimizer_state.updates, updates, "slices must be from the same step");
                whole[0][range.clone()].copy_from_slice(&state.parameters);
                for (to, vector) in
                    whole[1..].iter_mut().zip(state.optimizer_state.vectors.iter().chain(&state.reference))
                {
                    to[range.clone()].copy_from_slice(vector);
                }
            }
        }
        let image = |shard| {
            let slices = placement.of_shard(ShardId(shard)).iter().map(|slice| {
                let start = self.layout.range(slice.variable).start + slice.start as usize;
                let cut = |whole: &Vec<f32>| whole[start..start + slice.len as usize].to_vec();
                let (of_optimizer, reference) = whole[1..].split_at(vectors);
                let vectors = of_optimizer.iter().map(|whole| cut(whole).into()).collect();
                let reference = reference.first().map(|whole| cut(whole).into());
                SliceState {
                    parameters: cut(&whole[0]).into(),
                    optimizer_state: OptimizerState { vectors, updates },
                    reference,
                }
            });
            let (state, slices) = (self.images[0].state.clone(), slices.collect());
            ShardImage {
                state,
                slices,
                residuals: self.reshard_residuals(placement, ShardId(shard)),
                tables: self.reshard_tables(placement.shards(), ShardId(shard)),
                ..ShardImage::default()
            }
        };
        (0..placement.shards()).map(image).collect()
    }

    /// Builds one new shard's part of the embedding tables from the records of all checkpoint parts.
    fn reshard_tables(&self, shards: u32, shard: ShardId) -> Tables {
        let tables = self.images[0].tables.iter().map(|(id, first)| {
            let spec = first.spec();
            let mut table =
                Table::new(spec.clone(), spec.buckets_of(shard, shards), first.seed(), first.step());
            for image in &self.images {
                let part = image.tables.get(id).expect("every shard has a part of each table");
                for kind in [RecordKind::Row, RecordKind::Candidate] {
                    part.records(kind).for_each(|words| table.insert(kind, &words));
                }
            }
            (id, table)
        });
        tables.collect()
    }

    /// Builds one new shard's part of the residuals.
    fn reshard_residuals(&self, placement: &Placement, shard: ShardId) -> Residuals {
        let range_of = |slice: &Slice| {
            let start = self.layout.range(slice.variable).start + slice.start as usize;
            start..start + slice.len as usize
        };
        let mut whole: BTreeMap<_, Vec<f32>> = BTreeMap::new();
        for (from, image) in (0..).map(ShardId).zip(&self.images) {
            for (&owner, residual) in &image.residuals {
                let whole = whole.entry(owner).or_insert_with(|| vec![0.0; self.layout.total() as usize]);
                let mut values = residual.iter().copied();
                for slice in self.placement.of_shard(from) {
                    whole[range_of(slice)].fill_with(|| values.next().expect("a residual covers its shard"));
                }
            }
        }
        let cut = |whole: Vec<f32>| {
            let slices = placement.of_shard(shard).iter();
            Arc::new(slices.flat_map(|slice| whole[range_of(slice)].to_vec()).collect::<Vec<f32>>())
        };
        whole.into_iter().map(|(owner, whole)| (owner, cut(whole))).collect()
    }
}

/// Simulates a run that resumes from another run's checkpoint. Its histories contain only events after the
/// checkpoint.
///
/// # Panics
/// Panics in the same cases as [`simulate`](super::simulate), and if the run is not configured to survive the
/// loss of a server.
pub fn simulate_from(config: &Config, saved: &SavedCheckpoint) -> SimOutcome {
    assert!(config.survives_server_loss(), "only a run that survives server loss reads checkpoints");
    let mut world = World::new(config, false);
    let images = saved.reshard(&world.placement);
    let checkpoint = (Lineage(0), saved.number);
    world.disk.preload_checkpoint(checkpoint, saved.manifest.clone(), images);
    let history =
        LineageHistory { base_checkpoint: Some(checkpoint), ..LineageHistory::new(config.shards()) };
    world.resumed_history = Some(history);
    world.is_restoring = true;
    (0..config.servers).map(ServerId).for_each(|server| world.drop_shards(server));
    run_to_end(world, false)
}

impl SimDisk {
    /// Places a checkpoint on the disk before the run starts.
    fn preload_checkpoint(
        &mut self,
        (lineage, number): (Lineage, u64),
        complete: CheckpointParts,
        images: Vec<ShardImage>,
    ) {
        let parts = images.iter().map(|_| String::new()).collect();
        for (shard, image) in (0..).map(ShardId).zip(images) {
            self.preload(FileName::Part(lineage, number, shard), FileContent::Part(Rc::new(image)));
        }
        let complete = CheckpointParts { parts, ..complete };
        self.preload(FileName::Manifest(lineage, number), FileContent::Manifest(Rc::new(complete)));
    }
}

impl World<'_> {
    /// Returns all complete checkpoints of the final lineage, oldest first.
    pub(super) fn saved_checkpoints(&mut self) -> Vec<SavedCheckpoint> {
        let mut saved = Vec::new();
        let (checkpoints, last) = (self.disk.manifests(self.now), self.lineage);
        for (lineage, number) in checkpoints.into_iter().rev().filter(|(of, _)| *of == last) {
            if let Ok((complete, images)) = self.read_checkpoint((lineage, number)) {
                let (layout, placement) = (self.layout.clone(), self.placement.clone());
                saved.push(SavedCheckpoint {
                    number,
                    manifest: (*complete).clone(),
                    images,
                    layout,
                    placement,
                });
            }
        }
        saved
    }
}
