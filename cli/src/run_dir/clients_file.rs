//! Writes down who the federated clients of a run are, so that the dashboard does without its data.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::evaluation::scorer::Scorer;
use crate::run_dir::write_whole;

/// The file's name in the run directory.
pub(crate) const CLIENTS_FILE: &str = "clients.json";
/// The first clients that are listed. A picture has no room for more.
pub(crate) const LISTED_MAX: usize = 1000;

/// The content of the file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClientsFile {
    /// Each client's value in the column that the data are dealt by; empty if there is none.
    pub(crate) names: Vec<String>,
    /// Each client's examples of each class.
    pub(crate) class_counts: Vec<Vec<u64>>,
}

/// Writes the file, if the plan deals the data. The training does without it.
pub(crate) fn write(directory: &Path, scorer: &Scorer) {
    let Some(dealing) = scorer.dealing() else { return };
    let names = scorer.train().groups().into_iter().flat_map(|groups| &groups.names);
    let rows = dealing.table.rows().map(|row| row.iter().copied().map(u64::from).collect());
    let file = ClientsFile {
        names: names.take(LISTED_MAX).cloned().collect(),
        class_counts: rows.take(LISTED_MAX).collect(),
    };
    let text = serde_json::to_string(&file).expect("texts and numbers can be written as JSON");
    if let Err(failure) = write_whole(directory, CLIENTS_FILE, &text) {
        tracing::warn!("the dashboard will not show the classes of clients: {}", failure.message());
    }
}
