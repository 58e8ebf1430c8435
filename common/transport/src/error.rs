//! Defines the errors for creating endpoints and connecting, and the reasons why a connection ends.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use crate::limits::{LANES_MAX, LimitsError};
use crate::role::Role;

/// The close code for a connection whose peer is denied access.
pub(crate) const DENIED: quinn::VarInt = quinn::VarInt::from_u32(403);
/// The TLS alert for a certificate that has expired, or is not valid yet.
pub(crate) const CERTIFICATE_EXPIRED: u8 = 45;

/// An error from creating an endpoint or establishing a connection.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The local address could not be bound.
    #[error("could not listen on {address}: {}", bind_reason(source))]
    Bind {
        /// The requested address.
        address: SocketAddr,
        /// The OS error.
        source: io::Error,
    },
    /// The limits are invalid or inconsistent.
    #[error(transparent)]
    Limits(#[from] LimitsError),
    /// The identity cannot be used for TLS.
    #[error("the TLS identity cannot be used: {0}")]
    Tls(String),
    /// The supplied socket cannot be used.
    #[error("the socket cannot be used: {0}")]
    Socket(#[source] io::Error),
    /// The caller is not running inside a tokio runtime.
    #[error("an endpoint must be created inside a tokio runtime")]
    NoRuntime,
    /// An address could not be parsed.
    #[error("invalid address \"{text}\"; hint: use host:port, such as 127.0.0.1:7171")]
    Address {
        /// The invalid address.
        text: String,
    },
    /// A name could not be resolved.
    #[error("could not resolve \"{text}\" within {} s: {reason}", time_limit.as_secs_f64())]
    Resolve {
        /// The name, or the path of the address file.
        text: String,
        /// The timeout that expired.
        time_limit: Duration,
        /// The error from the last attempt.
        reason: String,
    },
    /// No connection was established before the timeout.
    #[error("could not reach {expected} at {address} within {} s: {reason}", time_limit.as_secs_f64())]
    Unreachable {
        /// The role that was expected.
        expected: Role,
        /// The peer's address.
        address: SocketAddr,
        /// The timeout that expired.
        time_limit: Duration,
        /// The error from the last attempt.
        reason: String,
    },
    /// The peer is not the expected one, or it rejected this process. Retrying will not help.
    #[error("{expected} at {address}: {reason}")]
    Rejected {
        /// The role that was expected.
        expected: Role,
        /// The peer's address.
        address: SocketAddr,
        /// Which side rejected the other, and why.
        reason: String,
    },
    /// No connection was established through a tunnel before the timeout.
    #[error("could not reach {host_port} through a tunnel: {reason}")]
    Tunnel {
        /// The server's `host:port`.
        host_port: String,
        /// The error from the last attempt.
        reason: String,
    },
    /// Like [`Self::Rejected`], for a connection through a tunnel.
    #[error("the server at {host_port}: {reason}")]
    RejectedInTunnel {
        /// The server's `host:port`.
        host_port: String,
        /// Which side rejected the other, and why.
        reason: String,
    },
    /// The server authenticated this process, but denied it access.
    #[error("the server denied access: {0}")]
    Denied(String),
    /// An incoming handshake failed.
    #[error("the handshake with {address} failed: {reason}")]
    Handshake {
        /// The peer's address.
        address: SocketAddr,
        /// What went wrong.
        reason: String,
    },
    /// The endpoint was shut down during the operation.
    #[error("the endpoint has been shut down")]
    Closed,
    /// The environment has an invalid number of network threads.
    #[error("invalid WINDLASS_NETWORK_THREADS `{0}`; hint: use a number from 1 to {LANES_MAX}, or unset it")]
    NetworkThreads(String),
}

impl TransportError {
    /// Whether the peer could not be reached, so that a later attempt may succeed.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Resolve { .. } | Self::Unreachable { .. } | Self::Tunnel { .. })
    }

    pub(crate) fn tls(reason: impl fmt::Display) -> Self {
        Self::Tls(reason.to_string())
    }
}

fn bind_reason(source: &io::Error) -> String {
    match source.kind() {
        io::ErrorKind::AddrInUse => {
            "the port is in use; hint: choose another port, or stop the process that uses it".to_owned()
        }
        io::ErrorKind::AddrNotAvailable => "this machine does not have that address".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied; hint: use a port of 1024 or above".to_owned(),
        _ => source.to_string(),
    }
}

/// Why a connection has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionLost {
    /// The peer closed the connection and gave a reason.
    #[error("the peer closed the connection: {reason} (code {code})")]
    ClosedByPeer {
        /// The peer's close code.
        code: u64,
        /// The peer's message.
        reason: String,
    },
    /// This process closed the connection.
    #[error("this process closed the connection")]
    ClosedLocally,
    /// No packet arrived from the peer within the idle timeout.
    #[error("the connection timed out: the peer's process or the network is down")]
    TimedOut,
    /// The peer has restarted, and no longer recognizes the connection.
    #[error("the peer has restarted and reset the connection")]
    Restarted,
    /// The peer rejected this process's certificate.
    #[error("the peer rejected this process: {0}")]
    Rejected(String),
    /// A protocol violation or another fatal QUIC error occurred.
    #[error("the connection failed: {0}")]
    Failed(String),
}

impl From<quinn::ConnectionError> for ConnectionLost {
    fn from(error: quinn::ConnectionError) -> Self {
        use quinn::ConnectionError as E;
        match error {
            E::ApplicationClosed(close) => {
                Self::ClosedByPeer { code: close.error_code.into_inner(), reason: printable(&close.reason) }
            }
            E::LocallyClosed => Self::ClosedLocally,
            E::TimedOut => Self::TimedOut,
            E::Reset => Self::Restarted,
            E::ConnectionClosed(close) => match alert(close.error_code) {
                Some(number) => Self::Rejected(describe_alert(number, "this process's certificate")),
                None => Self::Failed(close.to_string()),
            },
            other => Self::Failed(other.to_string()),
        }
    }
}

/// Converts a peer's message to text and replaces control characters, which could corrupt a terminal or a
/// log.
pub(crate) fn printable(words: &[u8]) -> String {
    String::from_utf8_lossy(words).replace(char::is_control, " ")
}

/// The TLS alert that a QUIC error code represents, if any (RFC 9001, section 4.8).
pub(crate) fn alert(code: quinn::TransportErrorCode) -> Option<u8> {
    u64::from(code).checked_sub(0x100).and_then(|number| u8::try_from(number).ok())
}

/// Describes a TLS alert (RFC 8446, section 6.2). `subject` is the phrase that refers to the certificate in
/// question.
pub(crate) fn describe_alert(alert: u8, subject: &str) -> String {
    match alert {
        48 | 51 => {
            format!(
                "{subject} was issued by another run's certificate authority; check that both identities \
                 belong to the same run"
            )
        }
        CERTIFICATE_EXPIRED => {
            format!("{subject} has expired or is not valid yet; hint: check the clocks of both machines")
        }
        42 | 43 | 46 => format!("{subject} is not valid for this peer and purpose"),
        116 => "no certificate was presented".to_owned(),
        120 => {
            "the peer uses a different protocol version; install the same version of Windlass on all nodes"
                .to_owned()
        }
        other => format!("the TLS handshake failed with alert {other}"),
    }
}
