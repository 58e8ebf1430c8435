//! Loads and deals the data of a run as its plan says, the same for every process.

use std::path::Path;

use windlass_common::ids::WorkerId;
use windlass_common::plan::{Partition, Plan};
use windlass_common::wire::Moments;

use super::inference::{InferredColumn, infer};
use super::partition::{ClientPartitions, DataPartitionError, hold_out, partition_dataset};
use super::{ColumnOptions, Data, DataError, Dataset, PartitionedDataset, idx, load_with_options, table};

impl<'a> ColumnOptions<'a> {
    fn from_plan(plan: &'a Plan) -> Self {
        Self {
            label: &plan.data.label_column,
            group: plan.clients.partition.group_column(),
            schema: &plan.data.schema,
            // In the classes of older plans 0 and 0.0 are two.
            merges_numeric_labels: plan.format > 2,
        }
    }
}

/// Loads the data of a run from this path, with features as they are. If the plan names classes and features,
/// those of the files are matched to them. If it holds out training examples for validation, they replace the
/// test data.
///
/// # Errors
/// Names the file at fault, what was found there and what would be right.
pub fn load_for_plan(plan: &Plan, path: &Path) -> Result<Data, DataError> {
    apply_validation_split(load_with_options(path, ColumnOptions::from_plan(plan))?, plan.data.validation)
}

/// Infers the types of the feature columns from a CSV file, or from `train.csv` in a directory. Columns for which
/// the plan lists categories are omitted.
///
/// # Errors
/// If the file is malformed, or lacks a column that the plan names.
pub fn infer_columns(plan: &Plan, path: &Path) -> Result<Vec<InferredColumn>, DataError> {
    let train = if path.is_dir() { table::find_split_file(path, "train")? } else { None };
    infer(train.as_deref().unwrap_or(path), ColumnOptions::from_plan(plan))
}

/// The moments of a site's training examples, from which the scale of all sites' features is computed.
///
/// # Errors
/// Those of [`load_for_plan`].
pub(crate) fn moments(plan: &Plan, path: &Path) -> Result<Moments, DataError> {
    let mut moments = load_for_plan(plan, path)?.train.moments();
    // Indicators are not scaled, and their means would reveal how often each category occurs at this site.
    for input in plan.data.schema.indicators() {
        if let Some((mean, variance)) = moments.means.get_mut(input).zip(moments.variances.get_mut(input)) {
            (*mean, *variance) = (0.0, 0.0);
        }
    }
    Ok(moments)
}

/// Loads examples to score a model on whose plan names its classes: all of one CSV file, or the test examples
/// of a folder. No other examples need to be there.
///
/// # Errors
/// Those of [`load_for_plan`].
pub fn load_test_examples(plan: &Plan, path: &Path) -> Result<Dataset, DataError> {
    if path.is_file() {
        return table::load_all(path, ColumnOptions::from_plan(plan));
    }
    if let Some(examples) = idx::load_test(path, plan.data.schema.classes.len())? {
        return Ok(examples);
    }
    match table::find_split_file(path, "test")? {
        Some(file) => table::load_all(&file, ColumnOptions::from_plan(plan)),
        None => Err(DataError::missing("test.csv", path)),
    }
}

/// Loads the rows of a CSV file to ask a model about, in their order. They need no labels, and may have
/// further columns.
///
/// # Errors
/// Those of [`load_for_plan`].
pub fn load_unlabeled(plan: &Plan, file: &Path) -> Result<Dataset, DataError> {
    table::load_features(file, ColumnOptions::from_plan(plan))
}

/// The data with this many training examples held out for validation.
pub(super) fn apply_validation_split(data: Data, validation: u64) -> Result<Data, DataError> {
    if validation == 0 { Ok(data) } else { data.hold_out_validation(validation) }
}

/// The training examples of each client, and those that are held out of each client's.
///
/// # Errors
/// If the data cannot be dealt so.
pub fn partition_for_plan(
    plan: &Plan,
    data: &Data,
) -> Result<(ClientPartitions, Vec<Vec<u32>>), DataPartitionError> {
    let clients = &plan.clients;
    let mut partitions = partition_dataset(&clients.partition, plan.seed, &data.train, clients.count)?;
    let held_out = hold_out(&mut partitions, clients.held_out, plan.seed);
    Ok((partitions, held_out))
}

/// The training examples with their owners, for this worker, with features scaled as the plan says.
///
/// # Errors
/// If the data cannot be dealt as the plan says.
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
