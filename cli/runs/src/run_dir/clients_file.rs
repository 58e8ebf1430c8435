//! Saves the names and class counts of federated clients, so that the dashboard does not need the data set.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::run_dir::write_whole;

/// The file's name in the run directory.
pub const CLIENTS_FILE: &str = "clients.json";
/// Only this many clients are listed, because the dashboard's charts have no room for more.
pub const LISTED_MAX: usize = 1000;

/// The contents of the file.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientsFile {
    /// Each client's value in the column that partitions the data; empty if no column does.
    pub names: Vec<String>,
    /// The number of examples per client and class.
    pub class_counts: Vec<Vec<u64>>,
}

/// Writes the file. A failure only logs a warning, because training does not depend on the file.
pub fn write(directory: &Path, clients: &ClientsFile) {
    let text = serde_json::to_string(clients).expect("strings and integers serialize to JSON");
    if let Err(failure) = write_whole(directory, CLIENTS_FILE, &text) {
        tracing::warn!(
            "the dashboard will not show the class distribution of clients: {}",
            failure.message()
        );
    }
}
