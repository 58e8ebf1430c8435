//! Error types for stores and checkpoints.

use std::io;

/// The reason why a store operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The file does not exist.
    #[error("{location} has no file {name}")]
    Missing {
        /// The location of the store.
        location: String,
        /// The name of the requested file.
        name: String,
    },
    /// The file name is not valid in any store.
    #[error(
        "invalid file name {name:?}; expected DIRECTORY/FILE, each made of letters, digits, '-', '_' and \
         '.', and not starting with '.'"
    )]
    InvalidName {
        /// The rejected name.
        name: String,
    },
    /// The file system or the storage service returned an error.
    #[error("could not {operation} {target}: {reason}")]
    Failed {
        /// The attempted operation, such as `write`.
        operation: &'static str,
        /// The file or location that was accessed.
        target: String,
        /// The kind of I/O error, which lets callers recognize a full disk.
        kind: io::ErrorKind,
        /// The message of the underlying error.
        reason: String,
    },
    /// The location cannot be opened.
    #[error("{location} cannot hold checkpoints: {reason}")]
    InvalidLocation {
        /// The rejected location.
        location: String,
        /// The problem with the location, and how to fix it.
        reason: String,
    },
    /// The file was not written, because its contents would be rejected when read back.
    #[error("{name} was not written: {reason}")]
    InvalidContent {
        /// The name of the file.
        name: String,
        /// The problem with the contents.
        reason: String,
    },
}

impl StoreError {
    pub(crate) fn failed(operation: &'static str, target: impl Into<String>, error: &io::Error) -> Self {
        Self::Failed { operation, target: target.into(), kind: error.kind(), reason: error.to_string() }
    }
}

/// The reason why a checkpoint cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// A file could not be read, so it is unknown whether the checkpoint is damaged.
    #[error(transparent)]
    Unreadable(StoreError),
    /// A file does not exist.
    #[error("{file} is missing")]
    Missing {
        /// The name of the file.
        file: String,
    },
    /// A file has been truncated or extended.
    #[error("{file} has {found} bytes, expected {expected}")]
    Length {
        /// The name of the file.
        file: String,
        /// The actual length, in bytes.
        found: u64,
        /// The length recorded when the file was written, in bytes.
        expected: u64,
    },
    /// A file's contents do not match its checksum.
    #[error("{file} has checksum {found}, expected {expected}")]
    Checksum {
        /// The name of the file.
        file: String,
        /// The actual 128-bit XXH3 checksum, in hexadecimal.
        found: String,
        /// The checksum recorded when the file was written.
        expected: String,
    },
    /// A file has invalid or unexpected contents.
    #[error("{file}: {reason}")]
    Malformed {
        /// The name of the file.
        file: String,
        /// What was found, and what was expected.
        reason: String,
    },
    /// A range of a variable is not covered by any slice.
    #[error("{file}: elements {start}..{end} of variable {variable} are missing")]
    Gap {
        /// The name of the manifest file.
        file: String,
        /// The name of the variable.
        variable: String,
        /// The index of the first missing element.
        start: u64,
        /// The exclusive end of the missing range.
        end: u64,
    },
    /// A range of a variable is covered by two slices.
    #[error("{file}: elements {start}..{end} of variable {variable} are in two slices")]
    Overlap {
        /// The name of the manifest file.
        file: String,
        /// The name of the variable.
        variable: String,
        /// The index of the first duplicated element.
        start: u64,
        /// The exclusive end of the duplicated range.
        end: u64,
    },
}

impl CheckpointError {
    /// Converts a store error from reading `file` into a checkpoint error.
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
