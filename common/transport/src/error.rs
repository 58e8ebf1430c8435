//! Explains why an endpoint could not be made, or why a connection failed or ended.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use crate::limits::LimitsError;
use crate::role::Role;

/// The code with which a connection is closed if its peer is not welcome.
pub(crate) const DENIED: quinn::VarInt = quinn::VarInt::from_u32(403);

/// Why an endpoint could not be made, or a peer not be reached.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The local address could not be bound.
    #[error("could not listen on {address}: {}", bind_reason(source))]
    Bind {
        /// The address asked for.
        address: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
    /// The limits contradict each other.
    #[error(transparent)]
    Limits(#[from] LimitsError),
    /// The identity cannot be used for TLS.
    #[error("the TLS identity cannot be used: {0}")]
    Tls(String),
    /// A socket that was handed over cannot be used.
    #[error("the socket cannot be used: {0}")]
    Socket(#[source] io::Error),
    /// There is no tokio runtime here.
    #[error("an endpoint must be created inside a tokio runtime")]
    NoRuntime,
    /// A text is not an address.
    #[error("invalid address \"{text}\"; hint: use host:port, such as 127.0.0.1:7171")]
    Address {
        /// The text.
        text: String,
    },
    /// A name could not be resolved.
    #[error("could not resolve \"{text}\" within {} s: {reason}", time_limit.as_secs_f64())]
    Resolve {
        /// The text.
        text: String,
        /// The deadline that passed.
        time_limit: Duration,
        /// What the resolver says.
        reason: String,
    },
    /// No connection was made in time.
    #[error("could not reach {expected} at {address} within {} s: {reason}", time_limit.as_secs_f64())]
    Unreachable {
        /// The role that was expected.
        expected: Role,
        /// Where.
        address: SocketAddr,
        /// The deadline that passed.
        time_limit: Duration,
        /// What the last attempt met.
        reason: String,
    },
    /// The answering peer is not the one expected, or it does not accept this process. Trying again does not
    /// help.
    #[error("{expected} at {address}: {reason}")]
    Rejected {
        /// The role that was expected.
        expected: Role,
        /// Where.
        address: SocketAddr,
        /// Which side refused the other, and why.
        reason: String,
    },
    /// No connection was made through a tunnel in time.
    #[error("could not reach {host_port} through a tunnel: {reason}")]
    Tunnel {
        /// The server's `host:port`.
        host_port: String,
        /// What the last attempt met.
        reason: String,
    },
    /// As [`Self::Rejected`], through a tunnel.
    #[error("the server at {host_port}: {reason}")]
    RejectedInTunnel {
        /// The server's `host:port`.
        host_port: String,
        /// Which side refused the other, and why.
        reason: String,
    },
    /// The server knows this process, and does not admit it.
    #[error("the server denied access: {0}")]
    Denied(String),
    /// An incoming handshake failed.
    #[error("the handshake with {address} failed: {reason}")]
    Handshake {
        /// The address that it came from.
        address: SocketAddr,
        /// What went wrong.
        reason: String,
    },
    /// The endpoint was shut down meanwhile.
    #[error("the endpoint has been shut down")]
    Closed,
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
    /// The peer closed it and said why.
    #[error("the peer closed the connection: {reason} (code {code})")]
    ClosedByPeer {
        /// The peer's number for the reason.
        code: u64,
        /// The peer's words.
        reason: String,
    },
    /// This process closed it.
    #[error("this process closed the connection")]
    ClosedLocally,
    /// Nothing came from the peer for the idle timeout.
    #[error("the connection timed out: the peer's process or the network is down")]
    TimedOut,
    /// The peer does not know the connection.
    #[error("the peer has restarted and reset the connection")]
    Restarted,
    /// The peer refused this process's certificate.
    #[error("the peer rejected this process: {0}")]
    Rejected(String),
    /// The QUIC protocol was violated or could not go on.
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

/// A peer's words, without control characters, which could disturb a terminal or a log.
pub(crate) fn printable(words: &[u8]) -> String {
    String::from_utf8_lossy(words).replace(char::is_control, " ")
}

/// The TLS alert that a QUIC error code stands for, if it does (RFC 9001, section 4.8).
pub(crate) fn alert(code: quinn::TransportErrorCode) -> Option<u8> {
    u64::from(code).checked_sub(0x100).and_then(|number| u8::try_from(number).ok())
}

/// What a TLS alert (RFC 8446, section 6.2) says about a certificate; `whose` names it.
pub(crate) fn describe_alert(alert: u8, subject: &str) -> String {
    match alert {
        48 | 51 => {
            format!(
                "{subject} was issued by another run's certificate authority; check that both identities \
                 belong to the same run"
            )
        }
        45 => format!("{subject} has expired or is not valid yet; check the clocks of both nodes"),
        42 | 43 | 46 => format!("{subject} is not valid for this peer and purpose"),
        116 => "no certificate was presented".to_owned(),
        120 => {
            "the peer uses a different protocol version; install the same version of Windlass on all nodes"
                .to_owned()
        }
        other => format!("the TLS handshake failed with alert {other}"),
    }
}
