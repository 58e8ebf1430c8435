//! Records which result the models in a site's or a combiner's run directory belong to.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::wire::RunResult;
use windlass_process::{OrExit, Outcome};

const RESULT_FILE: &str = "result.json";

/// The result whose models are all in this directory. Earlier versions did not record it.
pub fn stored_result(run: &Path) -> Option<RunResult> {
    let result: RunResult = serde_json::from_slice(&std::fs::read(run.join(RESULT_FILE)).ok()?).ok()?;
    result.models().all(|(model, _)| run.join(model.file_name()).exists()).then_some(result)
}

pub fn record_result(run: &Path, result: &RunResult) -> Outcome<()> {
    super::write_whole(run, RESULT_FILE, &serde_json::to_string(result).or_exit(Exit::System)?)
}
