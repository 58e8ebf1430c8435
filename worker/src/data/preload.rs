//! Loads the data of a run while its worker is still joining.

use std::path::Path;
use std::thread::JoinHandle;

use windlass_common::plan::Plan;

use super::planned::apply_validation_split;
use super::{Data, DataError, idx, load_for_plan};

/// IDX files that are being read. Their content does not depend on the plan, unlike that of CSV files, whose
/// columns the plan names.
#[derive(Debug)]
pub(crate) struct Preload(JoinHandle<Result<Data, DataError>>);

impl Preload {
    /// Begins to read the IDX files in this folder, if there are any. Errors are reported only when the plan
    /// asks for the files.
    pub(crate) fn start(directory: &Path) -> Option<Self> {
        let files = idx::find(directory).ok()??;
        let source = directory.to_owned();
        let load = move || idx::load(&files, &source);
        let thread = std::thread::Builder::new().name("data".into());
        thread.spawn(load).ok().map(Self)
    }
}

/// As [`load_for_plan`], with what has been read early.
///
/// # Errors
/// Those of [`load_for_plan`].
pub(crate) fn load_with_preload(
    plan: &Plan,
    path: &Path,
    preload: Option<Preload>,
) -> Result<Data, DataError> {
    let preload = preload.filter(|_| plan.clients.partition.group_column().is_none());
    // If the thread panicked it has printed why, and loading again shows the same.
    match preload.and_then(|Preload(thread)| thread.join().ok()) {
        Some(data) => {
            apply_validation_split(data?.with_schema_classes(&plan.data.schema)?, plan.data.validation)
        }
        None => load_for_plan(plan, path),
    }
}
