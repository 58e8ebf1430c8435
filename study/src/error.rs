//! Explains why a study cannot be managed or joined.

use std::io;
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_transport::{IdentityError, TransportError};

/// Why an operation on a study has failed.
#[derive(Debug, thiserror::Error)]
pub enum StudyError {
    /// A file cannot be read or written.
    #[error("could not {action} {}: {reason}", path.display())]
    File {
        /// `read` or `write`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        reason: io::Error,
    },
    /// A file has the wrong contents.
    #[error("{}: {problem}", path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
    /// The request contradicts the roster or the invitation.
    #[error("{0}")]
    Usage(String),
    /// The server has rejected this member.
    #[error("{0}")]
    Rejected(String),
    /// The server has moved on to the run with this name.
    #[error(
        "the organizer has started the run {0}; hint: repeat the command to join it, or pass `--all-runs`"
    )]
    OtherRun(String),
    /// The server cannot be reached at the moment.
    #[error("{0}")]
    Unreachable(String),
    /// A certificate's validity has not begun, so some clock is wrong.
    #[error("{0}")]
    NotYetValid(String),
    /// A key or a certificate cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A socket cannot be opened, or the peer is not the study's server.
    #[error(transparent)]
    Transport(TransportError),
}

impl StudyError {
    /// The exit code for a program that ends because of this.
    pub fn exit(&self) -> Exit {
        match self {
            Self::File { action: "write", .. } => Exit::System,
            Self::File { .. } | Self::Invalid { .. } | Self::NotYetValid(_) | Self::Identity(_) => {
                Exit::Input
            }
            Self::Usage(_) => Exit::Usage,
            Self::Rejected(_) | Self::OtherRun(_) => Exit::Run,
            Self::Unreachable(_) | Self::Transport(_) => Exit::Network,
        }
    }

    pub(crate) fn reading(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |reason| Self::File { action: "read", path: path.to_owned(), reason }
    }

    pub(crate) fn writing(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |reason| Self::File { action: "write", path: path.to_owned(), reason }
    }

    pub(crate) fn invalid(path: &Path) -> impl FnOnce(String) -> Self {
        move |problem| Self::Invalid { path: path.to_owned(), problem }
    }
}

impl From<TransportError> for StudyError {
    fn from(error: TransportError) -> Self {
        match error {
            TransportError::Denied(reason) => Self::Rejected(reason),
            _ if error.is_unreachable() => Self::Unreachable(error.to_string()),
            _ => Self::Transport(error),
        }
    }
}
