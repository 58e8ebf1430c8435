//! Loads the data in the background while the worker is still joining the run.

use std::path::Path;
use std::thread::JoinHandle;

use windlass_common::plan::Plan;

use super::planned::apply_validation_split;
use super::{Data, DataError, idx, load_for_plan};

/// A background thread that is loading IDX files. These can be loaded before the plan is known, unlike CSV
/// files, whose columns the plan specifies.
#[derive(Debug)]
pub struct Preload(JoinHandle<Result<Data, DataError>>);

impl Preload {
    /// Starts loading the IDX files in `directory`, if there are any. Errors are reported later, and only if
    /// the plan needs these files.
    pub fn start(directory: &Path) -> Option<Self> {
        let files = idx::find(directory).ok()??;
        let source = directory.to_owned();
        let load = move || idx::load(&files, &source);
        let thread = std::thread::Builder::new().name("data".into());
        thread.spawn(load).ok().map(Self)
    }
}

/// Loads the data like [`load_for_plan`], but uses the preloaded data if possible.
///
/// # Errors
/// In the same cases as [`load_for_plan`].
pub fn load_with_preload(plan: &Plan, path: &Path, preload: Option<Preload>) -> Result<Data, DataError> {
    let preload = preload
        .filter(|_| plan.clients.partition.group_column().is_none() && plan.data.schema.test_path.is_none());
    // If the thread panicked, it has already printed the cause, and loading again reproduces the failure.
    match preload.and_then(|Preload(thread)| thread.join().ok()) {
        Some(data) => {
            apply_validation_split(data?.with_schema_classes(&plan.data.schema)?, plan.data.validation)
        }
        None => load_for_plan(plan, path),
    }
}
