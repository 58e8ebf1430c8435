//! Names what can be wrong with a store and with a checkpoint in it.

use std::io;

/// Why a store did not do what it was asked to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The file is not there.
    #[error("{location} has no file {name}")]
    Missing {
        /// The store.
        location: String,
        /// The file asked for.
        name: String,
    },
    /// No store has a file of this name.
    #[error(
        "invalid file name {name:?}; expected DIRECTORY/FILE, each made of letters, digits, '-', '_' and \
         '.', and not starting with '.'"
    )]
    InvalidName {
        /// What was given.
        name: String,
    },
    /// The disk or the service refused.
    #[error("could not {operation} {target}: {reason}")]
    Failed {
        /// What was tried, such as `write`.
        operation: &'static str,
        /// The file or place.
        target: String,
        /// What kind of failure it is, so that a full disk can be told apart.
        kind: io::ErrorKind,
        /// The words of the system.
        reason: String,
    },
    /// The location cannot be opened.
    #[error("{location} cannot hold checkpoints: {reason}")]
    InvalidLocation {
        /// What was given.
        location: String,
        /// What is wrong with it, and what would be right.
        reason: String,
    },
    /// The file was not written, because it could not be read back.
    #[error("{name} was not written: {reason}")]
    InvalidContent {
        /// The file.
        name: String,
        /// What is wrong with it.
        reason: String,
    },
}

impl StoreError {
    pub(crate) fn failed(operation: &'static str, target: impl Into<String>, error: &io::Error) -> Self {
        Self::Failed { operation, target: target.into(), kind: error.kind(), reason: error.to_string() }
    }
}

/// Why a checkpoint must not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// A file could not be read, so that nothing is known of it.
    #[error(transparent)]
    Unreadable(StoreError),
    /// A file is not there.
    #[error("{file} is missing")]
    Missing {
        /// The file.
        file: String,
    },
    /// A file was cut or has grown.
    #[error("{file} has {found} bytes, expected {expected}")]
    Length {
        /// The file.
        file: String,
        /// Its bytes.
        found: u64,
        /// The bytes it was written with.
        expected: u64,
    },
    /// A file's bytes have changed.
    #[error("{file} has checksum {found}, expected {expected}")]
    Checksum {
        /// The file.
        file: String,
        /// XXH3 of its bytes, 128 bits in hexadecimal.
        found: String,
        /// That of the bytes it was written with.
        expected: String,
    },
    /// A file is whole, but not what it should be.
    #[error("{file}: {reason}")]
    Malformed {
        /// The file.
        file: String,
        /// What was found and what would be right.
        reason: String,
    },
    /// No slice holds these values.
    #[error("{file}: elements {start}..{end} of variable {variable} are missing")]
    Gap {
        /// The manifest.
        file: String,
        /// The variable.
        variable: String,
        /// The first value that is missing.
        start: u64,
        /// The value after the last that is missing.
        end: u64,
    },
    /// Two slices hold the same values.
    #[error("{file}: elements {start}..{end} of variable {variable} are in two slices")]
    Overlap {
        /// The manifest.
        file: String,
        /// The variable.
        variable: String,
        /// The first value that is there twice.
        start: u64,
        /// The value after the last that is there twice.
        end: u64,
    },
}

impl CheckpointError {
    /// The damage that an error in reading this file means.
    pub(crate) fn from_read_error(file: &str, error: StoreError) -> Self {
        match error {
            StoreError::Missing { .. } => Self::Missing { file: file.to_owned() },
            other => Self::Unreadable(other),
        }
    }

    pub(crate) fn malformed(file: &str, reason: impl Into<String>) -> Self {
        Self::Malformed { file: file.to_owned(), reason: reason.into() }
    }
}
