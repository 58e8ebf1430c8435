//! Partitions the training examples among clients.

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
pub(crate) use iid::permutation;
pub use noise::FeatureNoise;

use super::{Dataset, Groups};

/// The assignment of training examples to clients. Every example appears exactly once, in `clients` or in
/// `unused`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPartitions {
    /// The example indices of each client, in ascending order. With [`Partition::Iid`] they stay in the order
    /// of the random permutation, because the reproducibility of existing runs depends on that order.
    pub clients: Vec<Vec<u32>>,
    /// The examples that are not assigned to any client, in ascending order. Only [`Partition::Dirichlet`]
    /// leaves examples unused, and always fewer than the number of clients.
    pub unused: Vec<u32>,
}

impl ClientPartitions {
    /// Assigns the examples `0..examples` to a single client, as with [`Partition::Own`].
    pub fn whole(examples: u32) -> Self {
        Self { clients: vec![(0..examples).collect()], unused: vec![] }
    }
}

/// Partitions the training examples among `clients` clients, each of which gets at least one example.
///
/// The result depends only on the arguments. It uses the dataset's labels and groups, but not its features.
///
/// # Errors
/// If the rule cannot be satisfied with this data and number of clients. The error suggests settings that
/// would work. [`Partition::Own`] is always an error, because each worker already has its data; see
/// [`ClientPartitions::whole`].
pub fn partition_dataset(
    partition: &Partition,
    seed: u64,
    train: &Dataset,
    clients: u32,
) -> Result<ClientPartitions, DataPartitionError> {
    partition_labels(partition, seed, (train.labels(), train.classes()), train.groups(), clients)
}

/// Like [`partition_dataset`], given the examples' labels with the number of classes, and their groups.
pub(crate) fn partition_labels(
    partition: &Partition,
    seed: u64,
    (labels, classes): (&[u32], usize),
    groups: Option<&Groups>,
    clients: u32,
) -> Result<ClientPartitions, DataPartitionError> {
    partition.check(clients, labels.len() as u64)?;
    let count = clients as usize;
    let partitions = match partition {
        Partition::Iid => partition_iid(seed, labels.len(), count),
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
        Partition::Lognormal { sigma } => lognormal::partition(seed, labels.len(), count, *sigma),
        Partition::Labels { per_client } => {
            check_labels(*per_client, clients, labels_present(labels, classes))?;
            labels::partition(seed, labels, classes, count, *per_client as usize)
        }
        Partition::Column { column } => column::partition(groups, column, count)?,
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

fn labels_present(labels: &[u32], classes: usize) -> usize {
    let mut present = vec![false; classes];
    labels.iter().for_each(|&label| present[label as usize] = true);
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
