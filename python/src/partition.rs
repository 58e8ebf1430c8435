//! Partitions a script's examples by their labels, with the partitioners of the built-in models.

use numpy::{PyArray1, PyReadonlyArray1};
use pyo3::prelude::*;
use windlass_common::plan::Partition;
use windlass_common::problem::Problem;
use windlass_worker::data::partition::partition_dataset;
use windlass_worker::data::{CLASSES_MAX, Dataset, EXAMPLES_MAX, Features};

use crate::errors::Refused;

/// Partitions examples by their labels. Returns the indices of each client's examples.
#[pyfunction(name = "partition")]
pub(crate) fn partition_examples<'py>(
    py: Python<'py>,
    spec: &str,
    labels: PyReadonlyArray1<'py, u32>,
    seed: u64,
    clients: u32,
) -> PyResult<Vec<Bound<'py, PyArray1<u32>>>> {
    let labels = labels.as_array().to_vec();
    let parts = py.detach(|| by_labels(spec, &labels, seed, clients));
    let parts = parts.map_err(|message| Refused::new_err(Problem::new(message).lines()))?;
    Ok(parts.into_iter().map(|indices| PyArray1::from_vec(py, indices)).collect())
}

/// The indices of each client's examples. `spec` is written as in `--partition`.
fn by_labels(spec: &str, labels: &[u32], seed: u64, clients: u32) -> Result<Vec<Vec<u32>>, String> {
    let partition = spec.parse::<Partition>().map_err(|error| error.to_string())?;
    let classes = labels.iter().max().ok_or("there are no examples to partition")?.saturating_add(1) as usize;
    if classes > CLASSES_MAX || labels.len() as u64 > EXAMPLES_MAX {
        return Err(format!(
            "a partition takes at most {EXAMPLES_MAX} examples, with labels below {CLASSES_MAX}"
        ));
    }
    if clients == 0 {
        return Err("a partition needs at least one client".into());
    }
    // Partitioners read only the labels.
    let examples = Dataset::new(Features::Bytes(vec![0; labels.len()]), labels.to_vec(), classes);
    partition_dataset(&partition, seed, &examples, clients)
        .map(|dealt| dealt.clients)
        .map_err(|error| error.to_string())
}
