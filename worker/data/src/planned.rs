//! Loads and partitions a run's data according to its plan, identically in every process.

use std::path::Path;

use windlass_common::ids::WorkerId;
use windlass_common::plan::{Partition, Plan};

use super::inference::{Extent, Inference, infer};
use super::partition::{ClientPartitions, DataPartitionError, hold_out, partition_dataset};
use super::{
    ColumnOptions, Data, DataError, Dataset, PartitionedDataset, ReadRules, TableFile, TextFiles, idx,
    load_with_options, table,
};

impl<'a> ColumnOptions<'a> {
    pub(super) fn from_plan(plan: &'a Plan) -> Self {
        Self {
            label: &plan.data.label_column,
            group: plan.clients.partition.group_column(),
            carried: None,
            schema: &plan.data.schema,
            // In plan formats up to 2, the labels `0` and `0.0` are different classes.
            merges_numeric_labels: plan.format > 2,
            // Up to format 12, `NA` is a class.
            skips_missing_labels: plan.format > 12,
            rules: ReadRules::of(plan),
        }
    }
}

/// Loads a run's data from `path`, without scaling the features.
///
/// If the plan lists classes and features, the files' labels and columns are matched to them. If the plan
/// holds out training examples for validation, those examples replace the test set.
///
/// # Errors
/// If the data cannot be loaded. The error names the file, what was found and what was expected.
pub fn load_for_plan(plan: &Plan, path: &Path) -> Result<Data, DataError> {
    apply_validation_split(load_with_options(path, ColumnOptions::from_plan(plan))?, plan.data.validation)
}

/// Infers the types of the label and the feature columns from the start or the whole of some files. Columns for which
/// the plan lists categories are omitted.
///
/// # Errors
/// If a file is malformed, or lacks a column that the plan names.
pub fn infer_parts(plan: &Plan, files: &[TableFile], extent: Extent) -> Result<Inference, DataError> {
    infer(files, ColumnOptions::from_plan(plan), extent)
}

/// Loads evaluation examples for a model whose plan lists its classes. `path` is either a table, which is
/// loaded in full, or a directory, which only needs to contain the test set.
///
/// # Errors
/// In the same cases as [`load_for_plan`].
pub fn load_test_examples(plan: &Plan, path: &Path) -> Result<Dataset, DataError> {
    if path.is_dir()
        && let Some(examples) = idx::load_test(path, plan.data.schema.classes.len())?
    {
        return Ok(examples);
    }
    table::load_all(&TextFiles::of_test(path, ReadRules::of(plan))?, ColumnOptions::from_plan(plan))
}

/// Loads examples that need no labels, and returns them with the cells of the column with this name or position.
///
/// # Errors
/// In the same cases as [`load_for_plan`].
pub fn load_unlabeled_with_ids(
    plan: &Plan,
    file: &Path,
    id_column: Option<&str>,
) -> Result<(Dataset, Vec<String>), DataError> {
    table::load_features(
        &TextFiles::of_test(file, ReadRules::of(plan))?,
        ColumnOptions { carried: id_column, ..ColumnOptions::from_plan(plan) },
    )
}

/// Replaces the test set with `validation` held-out training examples, unless `validation` is 0.
pub(super) fn apply_validation_split(data: Data, validation: u64) -> Result<Data, DataError> {
    if validation == 0 { Ok(data) } else { data.hold_out_validation(validation) }
}

/// Returns the training examples and the held-out examples of each client.
///
/// # Errors
/// If the data cannot be partitioned as the plan specifies.
pub fn partition_for_plan(
    plan: &Plan,
    data: &Data,
) -> Result<(ClientPartitions, Vec<Vec<u32>>), DataPartitionError> {
    let clients = &plan.clients;
    let mut partitions = partition_dataset(&clients.partition, plan.seed, &data.train, clients.count)?;
    let held_out = hold_out(&mut partitions, clients.held_out, plan.seed);
    Ok((partitions, held_out))
}

/// Builds a worker's partitioned training set, with the features scaled as the plan specifies.
///
/// # Errors
/// If the data cannot be partitioned as the plan specifies.
pub fn partition_for_worker(
    plan: &Plan,
    mut data: Data,
    worker: WorkerId,
) -> Result<PartitionedDataset, DataPartitionError> {
    let clients = match plan.clients.partition {
        Partition::Own => {
            let mut clients = vec![Vec::new(); plan.clients.count as usize];
            let mut whole = ClientPartitions::whole(data.train.len() as u32);
            hold_out(&mut whole, plan.clients.held_out, plan.seed);
            clients[worker.index()] = whole.clients.swap_remove(0);
            clients
        }
        _ => partition_for_plan(plan, &data)?.0.clients,
    };
    if let Some(scale) = &plan.data.schema.scale {
        data.train.apply(scale);
    }
    Ok(PartitionedDataset::new(data.train, clients, plan.seed, plan.clients.feature_noise))
}
