//! Partitions a script's examples by their labels, with the partitioners of the built-in models.

use windlass_common::plan::Partition;
use windlass_worker::data::partition::partition_dataset;
use windlass_worker::data::{CLASSES_MAX, Dataset, EXAMPLES_MAX, Features};

/// The indices of each client's examples. `spec` is written as in `--partition`.
pub(crate) fn by_labels(
    spec: &str,
    labels: &[u32],
    seed: u64,
    clients: u32,
) -> Result<Vec<Vec<u32>>, String> {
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
