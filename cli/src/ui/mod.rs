//! Writes to the terminal.

pub(crate) mod format;
pub(crate) mod pace;
pub(crate) mod privacy;
pub(crate) mod progress;
pub(crate) mod report;
pub(crate) mod summary;
pub(crate) mod waits;
