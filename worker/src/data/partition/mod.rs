//! Deals the training examples to clients.

mod class_table;
mod column;
mod dirichlet;
mod dirichlet_class;
mod error;
mod gamma;
mod hold_out;
mod iid;
mod labels;
mod lognormal;
mod noise;
mod shards;

#[cfg(test)]
mod tests;

use windlass_common::plan::Partition;

pub use class_table::{ClassTable, Spread};
pub use error::DataPartitionError;
pub use hold_out::hold_out;
pub use iid::partition_iid;
pub use noise::FeatureNoise;

use super::Dataset;

// Earlier names, which released programs may use.
#[doc(hidden)]
pub use self::{
    ClientPartitions as Dealt, DataPartitionError as DealError, partition_dataset as deal,
    partition_iid as deal_iid,
};

/// The training examples of each client. Every example is in exactly one place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPartitions {
    /// For each client the numbers of its examples, in ascending order. With [`Partition::Iid`] they are in
    /// the order of the permutation that was cut, on which runs of earlier versions depend.
    pub clients: Vec<Vec<u32>>,
    /// The examples that no client got, in ascending order. Only [`Partition::Dirichlet`] leaves any, fewer
    /// than there are clients.
    pub unused: Vec<u32>,
}

impl ClientPartitions {
    /// Gives the examples 0 to `examples` - 1 to one client, as with [`Partition::Own`].
    pub fn whole(examples: u32) -> Self {
        Self { clients: vec![(0..examples).collect()], unused: vec![] }
    }
}

/// Deals the training examples to this many clients, each of which gets at least one.
///
/// The result depends on nothing but the arguments, and on no part of the data but labels and groups.
///
/// # Errors
/// Says what is not possible with this data and this many clients, and what would be. [`Partition::Own`] is
/// an error, since each worker has its data already, see [`ClientPartitions::whole`].
pub fn partition_dataset(
    partition: &Partition,
    seed: u64,
    train: &Dataset,
    clients: u32,
) -> Result<ClientPartitions, DataPartitionError> {
    partition.check(clients, train.len() as u64)?;
    let (labels, classes, count) = (train.labels(), train.classes(), clients as usize);
    let partitions = match partition {
        Partition::Iid => partition_iid(seed, train.len(), count),
        Partition::Shards { per_client } => shards::partition(seed, labels, count, *per_client as usize),
        Partition::Dirichlet { alpha } => {
            let mut partitions = dirichlet::partition(seed, labels, classes, count, *alpha);
            partitions.unused.sort_unstable();
            return Ok(ClientPartitions { clients: sort_each(partitions.clients), ..partitions });
        }
        Partition::DirichletClass { beta } => {
            dirichlet_class::partition(seed, labels, classes, count, *beta).map_err(|reached| {
                DataPartitionError::Draws { partition: partition.clone(), clients, reached }
            })?
        }
        Partition::Lognormal { sigma } => lognormal::partition(seed, train.len(), count, *sigma),
        Partition::Labels { per_client } => {
            check_labels(*per_client, clients, labels_present(train))?;
            labels::partition(seed, labels, classes, count, *per_client as usize)
        }
        Partition::Column { column } => column::partition(train.groups(), column, count)?,
        Partition::Own => return Err(DataPartitionError::Own),
    };
    if let Some(client) = partitions.iter().position(Vec::is_empty) {
        return Err(DataPartitionError::NoExamples { partition: partition.clone(), client, clients });
    }
    let partitions = if *partition == Partition::Iid { partitions } else { sort_each(partitions) };
    Ok(ClientPartitions { clients: partitions, unused: vec![] })
}

fn sort_each(mut clients: Vec<Vec<u32>>) -> Vec<Vec<u32>> {
    clients.iter_mut().for_each(|examples| examples.sort_unstable());
    clients
}

fn labels_present(train: &Dataset) -> usize {
    let mut present = vec![false; train.classes()];
    train.labels().iter().for_each(|&label| present[label as usize] = true);
    present.into_iter().filter(|&present| present).count()
}

fn check_labels(per_client: u32, clients: u32, labels: usize) -> Result<(), DataPartitionError> {
    if per_client as usize > labels {
        return Err(DataPartitionError::TooManyLabels { per_client, labels });
    }
    if u64::from(clients) * u64::from(per_client) < labels as u64 {
        return Err(DataPartitionError::Unowned { per_client, clients, labels });
    }
    Ok(())
}
