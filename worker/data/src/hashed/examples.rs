//! Gives a worker the examples of some parts of the training data, in an order that depends only on the plan.

use std::ops::Range;
use std::path::Path;

use windlass_common::ids::WorkerId;
use windlass_common::plan::{Partition, Plan};
use windlass_models::SparseBatch;

use super::shuffle::{ShuffledStream, part_size};
use super::{ClientRows, TrainingFiles};
use crate::{DataError, ExampleStream};

/// The training examples of a run.
#[derive(Debug)]
pub struct TrainingExamples<'a> {
    files: TrainingFiles<'a>,
    /// All examples, and those of each client. Unless the partition is iid, a client's rows can be anywhere in the files.
    loaded: Option<(SparseBatch, Vec<Vec<u32>>)>,
}

impl<'a> TrainingExamples<'a> {
    /// The plan's examples at `path`. They are read now, unless the partition is iid.
    ///
    /// # Errors
    /// If the files are not those of the plan.
    pub fn open(plan: &'a Plan, path: &Path) -> Result<Self, DataError> {
        let mut this = Self { files: TrainingFiles::new(plan, path), loaded: None };
        if plan.clients.partition != Partition::Iid {
            let mut examples = SparseBatch::default();
            let partitioned = ClientRows::read(plan, path, Some(&mut examples))?.partition(plan);
            let (partitions, _) = partitioned.map_err(|error| {
                DataError::invalid(path, None, error.to_string(), "write the plan again with `windlass plan`")
            })?;
            this.loaded = Some((examples, partitions.clients));
        }
        Ok(this)
    }

    /// The number of examples of a client.
    pub fn size(&self, client: u32) -> u64 {
        let plan = self.files.plan;
        match &self.loaded {
            Some((_, clients)) => clients[client as usize].len() as u64,
            None => part_size(plan, client, plan.clients.count),
        }
    }

    /// The examples of the parts `own`, out of `parts`. Unless the partition is iid, the parts are the clients.
    ///
    /// # Panics
    /// If `own` is empty, or a part has no example.
    pub fn sequence(&self, own: &[u32], parts: u32) -> ExampleSequence<'_> {
        let Some((examples, clients)) = &self.loaded else {
            return ExampleSequence(Source::Files(ShuffledStream::new(&self.files, own, parts)));
        };
        let rows = own.iter().flat_map(|&client| &clients[client as usize]).copied().collect();
        let order = ExampleStream::new(self.files.plan.seed, WorkerId(own[0]), rows)
            .expect("every client has examples");
        ExampleSequence(Source::Memory(examples, order))
    }
}

/// An endless sequence of examples, in which each occurs once per epoch.
#[allow(missing_debug_implementations, reason = "it holds open files")]
pub struct ExampleSequence<'a>(Source<'a>);

enum Source<'a> {
    Files(ShuffledStream<'a>),
    Memory(&'a SparseBatch, ExampleStream),
}

impl ExampleSequence<'_> {
    /// The number of examples in one epoch.
    pub fn epoch_len(&self) -> u64 {
        match &self.0 {
            Source::Files(stream) => stream.epoch_len(),
            Source::Memory(_, order) => order.pass_len() as u64,
        }
    }

    /// Replaces the contents of a batch with the examples at these positions.
    ///
    /// # Errors
    /// If the files are not those of the plan.
    pub fn read(&mut self, positions: Range<u64>, batch: &mut SparseBatch) -> Result<(), DataError> {
        match &mut self.0 {
            Source::Files(stream) => stream.read(positions, batch),
            Source::Memory(examples, order) => {
                let mut rows = Vec::new();
                order.read(positions.start.into(), (positions.end - positions.start) as usize, &mut rows);
                batch.clear();
                batch.push_rows_of(examples, &rows);
                Ok(())
            }
        }
    }
}
