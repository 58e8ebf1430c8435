//! Defines the errors from partitioning examples among clients.

use windlass_common::plan::{
    DIRICHLET_CLASS_DRAWS_MAX, DIRICHLET_CLASS_EXAMPLES_MIN, Partition, PartitionError,
};

/// An error from partitioning a dataset among clients.
#[derive(Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs)]
pub enum DataPartitionError {
    #[error(transparent)]
    Partition(#[from] PartitionError),
    #[error("partition own does not split a dataset: each worker's data belongs to its one client")]
    Own,
    #[error(
        "partition {partition}: each client needs {DIRICHLET_CLASS_EXAMPLES_MIN} examples, but in \
         {DIRICHLET_CLASS_DRAWS_MAX} draws the smallest of {clients} clients never had more than {reached}; \
         hint: use fewer clients or a larger concentration"
    )]
    Draws { partition: Partition, clients: u32, reached: u64 },
    #[error(
        "partition labels:{per_client}: the training examples have only {labels} labels; hint: use at most \
         labels:{labels}"
    )]
    TooManyLabels { per_client: u32, labels: usize },
    #[error(
        "partition labels:{per_client}: {clients} clients cover at most {} labels, but the training \
         examples have {labels}; hint: use at least {} clients or labels:{}", u64::from(*clients) * u64::from(*per_client),
        labels.div_ceil(*per_client as usize), labels.div_ceil(*clients as usize)
    )]
    Unowned { per_client: u32, clients: u32, labels: usize },
    #[error("partition column:{column} requires CSV data with a column {column}")]
    NoColumn { column: String },
    #[error(
        "column {column} has {values} distinct values in the training data, but there are {clients} \
         clients; hint: omit `--clients`, or pass `--clients {values}`"
    )]
    ColumnClients { column: String, values: usize, clients: usize },
    #[error(
        "partition {partition} leaves client {client} of {clients} without examples; hint: use fewer clients"
    )]
    NoExamples { partition: Partition, client: usize, clients: u32 },
}
