//! Stores where a comparison looks for the metric of a script's run.

use std::path::Path;

use serde::{Deserialize, Serialize};
use windlass_common::exit::Exit;
use windlass_common::metric::Metric;
use windlass_process::{OrExit, Outcome};

use crate::run_dir::write_whole;

/// The file in a run directory that holds a [`MetricChoice`].
pub const CHOICE_FILE: &str = "metric.json";

/// The values of `--metric` and `--metric-pattern` in the latest comparison that has used a script's run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MetricChoice {
    /// The ranking metric, unless it is the default.
    pub metric: Option<Metric>,
    /// The text of the [`MetricPattern`](super::MetricPattern).
    pub pattern: Option<String>,
}

impl MetricChoice {
    /// Stores the choice in a run directory.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, run: &Path) -> Outcome<()> {
        write_whole(run, CHOICE_FILE, &serde_json::to_string(self).or_exit(Exit::System)?)
    }

    pub(super) fn load(run: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(run.join(CHOICE_FILE)).ok()?).ok()
    }
}
