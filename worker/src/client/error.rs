//! Defines the errors that a client can encounter when it joins, pulls or pushes.

use std::time::Duration;

use windlass_common::exit::Exit;
use windlass_common::plan::PlanError;
use windlass_common::wire::{Reject, STUDY_COMPLETE, StopReason};
use windlass_transport::{FrameError, Role, TransportError, UnknownCongestionControl};

/// The reason of [`ClientError::Ended`] for a run that has succeeded.
const RUN_COMPLETE_REASON: &str = "it is complete";

/// An error from joining a run or from a client request.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum ClientError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    CongestionControl(#[from] UnknownCongestionControl),
    #[error("lost the connection to {server}: {source}")]
    Lost { server: String, source: FrameError },
    #[error("lost the connection to the coordinator: {0}")]
    Gone(String),
    #[error("{who} has not responded for {} s", after.as_secs_f64())]
    Silent { who: String, after: Duration },
    #[error("{who} has not read any data for {} s", after.as_secs_f64())]
    NotTaken { who: String, after: Duration },
    #[error("{}{}", rejection_prefix(.0), .0)]
    Rejected(Reject),
    #[error("the run has rolled back to its latest checkpoint, and this worker has to restart")]
    RolledBack,
    #[error("this worker was removed from the run: {0}")]
    GivenUp(Reject),
    #[error("the run has ended: {0}")]
    Ended(String),
    #[error("the coordinator sent an unusable plan: {0}")]
    Plan(#[from] PlanError),
    #[error("interrupted")]
    Interrupted,
    #[error(
        "this process was forked from process {process}, and only that process can use the connection to \
         the run"
    )]
    Forked { process: u32 },
    #[error("could not start the network thread: {0}")]
    Thread(std::io::Error),
    #[error(
        "this worker and the coordinator interpret the plan differently; hint: install the same version of \
         Windlass on all nodes"
    )]
    PlanHash,
    #[error("{who} sent an invalid message: {what}")]
    Protocol { who: String, what: String },
    #[error("this identity is for {found}, but {expected} identity is required")]
    WrongRole { expected: &'static str, found: Role },
    #[error("the buffer has {found} elements, but the model has {expected} parameters")]
    Length { expected: usize, found: usize },
    #[error("the coordinator needs the feature statistics of this worker's data first")]
    AskedForData { plan: String },
    #[error(
        "this site requires secure aggregation, but the run does not use it; hint: ask the organizer for a run with \
         `--secure-aggregation`"
    )]
    Unmasked,
    #[error("the model has no variable {name}; its variables are {known}")]
    UnknownVariable { name: String, known: String },
}

/// Returns the prefix for a rejection's message. Rejections of collective calls and barriers are
/// self-explanatory and need none.
fn rejection_prefix(reason: &Reject) -> &'static str {
    match reason {
        Reject::CallMismatch { .. }
        | Reject::Absent { .. }
        | Reject::OutOfStep { .. }
        | Reject::InvalidCall { .. } => "",
        _ => "the request was rejected: ",
    }
}

impl ClientError {
    /// The exit code for a program that fails with this error.
    pub fn exit(&self) -> Exit {
        match self {
            Self::Transport(_)
            | Self::Silent { .. }
            | Self::NotTaken { .. }
            | Self::Lost { .. }
            | Self::Gone(_) => Exit::Network,
            Self::Plan(_) => Exit::Input,
            Self::WrongRole { .. } | Self::CongestionControl(_) | Self::Unmasked => Exit::Usage,
            Self::Interrupted => Exit::Interrupted,
            Self::Thread(_) => Exit::System,
            _ => Exit::Run,
        }
    }

    /// Whether a site has missed the end of its study, whose server now only offers the final model.
    pub fn is_study_complete(&self) -> bool {
        match self {
            Self::Transport(TransportError::Denied(reason)) => reason == STUDY_COMPLETE,
            Self::Ended(reason) => reason == RUN_COMPLETE_REASON,
            _ => false,
        }
    }

    /// Whether the server is too close to the end of training to admit a worker.
    pub fn is_ending(&self) -> bool {
        matches!(self, Self::Rejected(Reject::Ended))
    }

    /// Whether the same request may succeed over a new connection.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Lost { .. } | Self::GivenUp(_))
    }

    /// Whether a server or the coordinator cannot be reached.
    pub(crate) fn is_disconnected(&self) -> bool {
        self.is_transient() || self.exit() == Exit::Network
    }

    pub(crate) fn invalid(reason: impl Into<String>) -> Self {
        Self::Rejected(Reject::InvalidCall { reason: reason.into() })
    }

    /// Rejects a request that would bypass the masks.
    pub(crate) fn not_maskable() -> Self {
        Self::invalid("under secure aggregation, a site cannot publish, post or make collective calls")
    }

    /// Rejects an argument of more than `limit` bytes.
    pub(crate) fn check_length(what: &str, found: usize, limit: usize) -> Result<(), Self> {
        match found > limit {
            true => Err(Self::invalid(format!("{what} has {found} bytes, over the limit of {limit}"))),
            false => Ok(()),
        }
    }

    /// Rejects a buffer that does not have one element for each parameter of the model.
    pub(crate) fn check_elements(expected: usize, found: usize) -> Result<(), Self> {
        if found == expected { Ok(()) } else { Err(Self::Length { expected, found }) }
    }

    /// Whether a shard rejected the request because this incarnation is no longer part of the run or belongs
    /// to another lineage.
    pub(crate) fn is_stale_session(&self) -> bool {
        matches!(
            self,
            Self::Rejected(
                Reject::StaleIncarnation { .. } | Reject::NotAdmitted { .. } | Reject::WrongLineage { .. }
            )
        )
    }

    /// Converts a stream failure into a timeout error if the peer stalled, or a lost connection otherwise.
    pub(crate) fn lost(server: impl ToString, source: impl Into<FrameError>) -> Self {
        let who = server.to_string();
        match source.into() {
            FrameError::WriteStalled { time_limit } => Self::NotTaken { who, after: time_limit },
            FrameError::ReadStalled { time_limit, .. } => Self::Silent { who, after: time_limit },
            source => Self::Lost { server: who, source },
        }
    }

    pub(crate) fn silent(who: impl ToString, after: Duration) -> Self {
        Self::Silent { who: who.to_string(), after }
    }

    pub(crate) fn protocol(who: impl ToString, what: impl ToString) -> Self {
        Self::Protocol { who: who.to_string(), what: what.to_string() }
    }

    pub(crate) fn ended(stop: &StopReason) -> Self {
        match stop {
            StopReason::Completed => Self::Ended(RUN_COMPLETE_REASON.into()),
            StopReason::Failed { reason, .. } => Self::Ended(reason.clone()),
        }
    }
}
