//! Opens connections, directly or through a tunnel, and retries after transient failures.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use windlass_common::ids::ServerId;

use super::Endpoint;
use crate::address::{is_local, resolve_all, tunnel_target, usable_or_all};
use crate::connection::Connection;
use crate::error::{
    CERTIFICATE_EXPIRED, ConnectionLost, DENIED, TransportError, alert, describe_alert, printable,
};
use crate::happy_eyeballs::race;
use crate::identity::Identity;
use crate::incoming::DEFERRED;
use crate::notices;
use crate::quic_config::{self, PathKind};
use crate::role::Role;
use crate::tls::Service;
use crate::tunnel::Dialer;

/// The initial and maximum timeout for an unanswered connection attempt. The timeout doubles after each such
/// attempt. Starting a new attempt resets the retransmission backoff.
///
/// A live peer may be slow because hundreds of processes are connecting at once. If they all gave up after
/// one second, the peer would only ever answer abandoned attempts.
const ATTEMPT_TIMEOUT_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));
/// The initial and maximum delay after an attempt that failed immediately. The delay doubles after each
/// failure.
const RETRY_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// How long to wait before reporting an unresponsive server. Connection attempts continue afterward.
const UNANSWERED_REPORT_DELAY: Duration = Duration::from_secs(6);
/// How long a server on this node may take to answer.
const LOOPBACK_TIMEOUT: Duration = Duration::from_millis(500);

impl Endpoint {
    /// Connects to the process with the `expected` role, and returns once both sides have accepted each
    /// other.
    ///
    /// Processes start in any order, so this retries until `time_limit` has passed if the peer does not
    /// respond or temporarily rejects connections. The time limit restarts whenever the peer
    /// [defers](crate::Incoming::defer) the connection. Dropping the future cancels the attempt.
    ///
    /// # Errors
    /// Fails immediately if either side rejects the other's certificate, or if the peer has an unexpected
    /// role. Fails after `time_limit` if the peer has not responded.
    pub async fn connect(
        &self,
        address: SocketAddr,
        expected: Role,
        time_limit: Duration,
    ) -> Result<Connection, TransportError> {
        self.connect_to(&address.to_string(), expected, time_limit).await
    }

    /// Like [`connect`](Self::connect), for any address that [`resolve_all`] accepts. It tries every address
    /// of a name.
    ///
    /// The name is resolved before each attempt, since a process may restart at a different address and its
    /// name may be updated only later. An address that starts with [`tunnel::SCHEME`](crate::tunnel::SCHEME),
    /// whether given directly or in a file, is reached through a tunnel.
    ///
    /// # Errors
    /// The same as for [`connect`](Self::connect) and [`resolve_all`].
    pub async fn connect_to(
        &self,
        host_port: &str,
        expected: Role,
        time_limit: Duration,
    ) -> Result<Connection, TransportError> {
        let mut deadline = Instant::now() + time_limit;
        let (mut backoff, mut attempt_timeout) = (RETRY_BACKOFF_RANGE.0, ATTEMPT_TIMEOUT_RANGE.0);
        let mut last_error = "no response".to_owned();
        let mut report_at = Some(Instant::now() + UNANSWERED_REPORT_DELAY);
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let tunneled = tunnel_target(host_port).await;
            let dialer = tunneled.as_deref().map(|host_port| self.dialer(host_port)).transpose()?;
            let addresses = match &dialer {
                Some(dialer) => vec![dialer.server],
                None => self.addresses_of(host_port, remaining).await.map_err(|error| match error {
                    TransportError::Resolve { text, reason, .. } => {
                        TransportError::Resolve { text, time_limit, reason }
                    }
                    other => other,
                })?,
            };
            let address = addresses[0];
            let attempt = |address| self.attempt((address, dialer.as_ref()), expected, attempt_timeout);
            match timeout_at(deadline, race(&addresses, attempt, AttemptFailure::progress)).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(AttemptFailure::Fatal(TransportError::Rejected { reason, .. })))
                    if let Some(host_port) = tunneled =>
                {
                    return Err(TransportError::RejectedInTunnel { host_port, reason });
                }
                Ok(Err(AttemptFailure::Fatal(error))) => return Err(error),
                Ok(Err(AttemptFailure::NoAnswer)) => {
                    if let Some(connection) = self.attempt_on_this_node(address, expected).await {
                        return Ok(connection);
                    }
                    if dialer.is_none() && report_at.take_if(|at| *at <= Instant::now()).is_some() {
                        tracing::info!(%address, %expected, "no answer over UDP so far; is the port open?");
                        notices::post(
                            &format!("{}{expected}", notices::UNANSWERED_PREFIX),
                            &address.to_string(),
                        );
                    }
                    (backoff, attempt_timeout) =
                        (RETRY_BACKOFF_RANGE.0, (attempt_timeout * 2).min(ATTEMPT_TIMEOUT_RANGE.1));
                }
                Ok(Err(AttemptFailure::Deferred)) => {
                    last_error = "it was still loading".to_owned();
                    sleep(RETRY_BACKOFF_RANGE.1).await;
                    deadline = Instant::now() + time_limit;
                }
                Ok(Err(AttemptFailure::Transient(reason))) => {
                    tracing::debug!(%address, %expected, reason, "trying again to connect");
                    last_error = reason;
                    sleep_until(deadline.min(Instant::now() + backoff)).await;
                    backoff = (backoff * 2).min(RETRY_BACKOFF_RANGE.1);
                }
                Err(_) => {}
            }
            if Instant::now() >= deadline {
                let failure = dialer.and_then(|dialer| dialer.failure.lock().clone());
                let reason = failure.map_or(last_error, |failure| failure.to_string());
                return Err(match tunneled {
                    Some(host_port) => TransportError::Tunnel { host_port, reason },
                    None => TransportError::Unreachable { expected, address, time_limit, reason },
                });
            }
        }
    }

    /// Resolves a name to the addresses that this endpoint's socket can send to.
    async fn addresses_of(
        &self,
        host_port: &str,
        time_limit: Duration,
    ) -> Result<Vec<SocketAddr>, TransportError> {
        let has_ipv6 = self.local_address().is_ok_and(|own| own.is_ipv6());
        Ok(usable_or_all(resolve_all(host_port, time_limit).await?, |address| has_ipv6 || address.is_ipv4()))
    }

    /// Tries the announced port on the loopback interface. The coordinator may announce a server at its
    /// node's floating IP address, which that node often cannot reach itself. The certificate shows whether
    /// the local server is the expected one.
    async fn attempt_on_this_node(&self, announced: SocketAddr, expected: Role) -> Option<Connection> {
        if expected == Role::Server(ServerId(0)) || is_local(announced) {
            return None;
        }
        let address = (Ipv4Addr::LOCALHOST, announced.port()).into();
        timeout(4 * LOOPBACK_TIMEOUT, self.attempt((address, None), expected, LOOPBACK_TIMEOUT))
            .await
            .ok()?
            .ok()
    }

    async fn attempt(
        &self,
        (address, dialer): (SocketAddr, Option<&Dialer>),
        expected: Role,
        attempt_timeout: Duration,
    ) -> Result<Connection, AttemptFailure> {
        let classify = |error| AttemptFailure::classify(error, address, expected, &self.identity);
        let connecting =
            self.start_handshake((address, dialer), &expected.dns_name()).map_err(AttemptFailure::Fatal)?;
        let mut connecting = connecting.map_err(|error| match error {
            quinn::ConnectError::EndpointStopping => AttemptFailure::Fatal(TransportError::Closed),
            quinn::ConnectError::CidsExhausted => AttemptFailure::Transient(error.to_string()),
            other => AttemptFailure::rejected(address, expected, other.to_string()),
        })?;
        // The attempt times out only if there is no response at all, so a live but slow peer can finish the
        // handshake.
        timeout(attempt_timeout, connecting.handshake_data())
            .await
            .map_err(|_| AttemptFailure::NoAnswer)?
            .map_err(classify)?;
        let connection = connecting.await.map_err(classify)?;
        // In TLS 1.3, the client finishes its handshake before the server has seen the client's certificate.
        // The server confirms the certificate with a welcome, which is an empty unidirectional stream.
        // Waiting for it detects a rejection here rather than at first use.
        connection.accept_uni().await.map_err(classify)?;
        let connection = Connection::new(connection, Arc::clone(&self.link), &self.limits, false)
            .map_err(|reason| AttemptFailure::rejected(address, expected, reason.to_string()))?;
        if connection.peer() != expected {
            let reason = format!("its certificate is for {}", connection.peer());
            return Err(AttemptFailure::rejected(address, expected, reason));
        }
        Ok(connection)
    }

    /// Returns the tunnel to this `host:port`, replacing any cached tunnel to a different destination.
    fn dialer(&self, host_port: &str) -> Result<Dialer, TransportError> {
        let mut current = self.dialer.lock();
        match &*current {
            Some((to, dialer)) if to == host_port => Ok(dialer.clone()),
            _ => Ok(current
                .insert((host_port.to_owned(), Dialer::new(host_port, &self.identity, &self.limits)?))
                .1
                .clone()),
        }
    }

    /// Starts a handshake with the configuration for the local, remote or tunneled path to this address.
    fn start_handshake(
        &self,
        (address, dialer): (SocketAddr, Option<&Dialer>),
        name: &str,
    ) -> Result<Result<quinn::Connecting, quinn::ConnectError>, TransportError> {
        let config = |path| quic_config::client_config(&self.identity, &self.limits, path, self.service);
        Ok(match dialer {
            Some(dialer) => dialer.endpoint.connect_with(config(PathKind::Tunnel)?, address, name),
            None if self.service == Service::Registry => {
                self.outgoing(address)?.connect_with(config(PathKind::Remote)?, address, name)
            }
            None if is_local(address) => self.outgoing(address)?.connect(address, name),
            None => self.outgoing(address)?.connect_with(self.remote_configs.0.clone(), address, name),
        })
    }
}

/// Why a connection attempt failed, which decides whether to try again.
enum AttemptFailure {
    NoAnswer,
    Deferred,
    Transient(String),
    Fatal(TransportError),
}

impl AttemptFailure {
    fn rejected(address: SocketAddr, expected: Role, reason: String) -> Self {
        Self::Fatal(TransportError::Rejected { expected, address, reason })
    }

    /// Ranks the failures at the addresses of one name. The highest one decides what happens next.
    fn progress(&self) -> usize {
        match self {
            Self::NoAnswer => 0,
            Self::Transient(_) => 1,
            Self::Fatal(_) => 2,
            Self::Deferred => 3,
        }
    }

    fn classify(
        error: quinn::ConnectionError,
        address: SocketAddr,
        expected: Role,
        identity: &Identity,
    ) -> Self {
        use quinn::ConnectionError as E;
        match error {
            E::TransportError(error) => match alert(error.code) {
                Some(number @ CERTIFICATE_EXPIRED) => {
                    Self::rejected(address, expected, describe_alert(number, "its certificate"))
                }
                Some(number) => {
                    let reason = format!("{} ({})", describe_alert(number, "its certificate"), error.reason);
                    Self::rejected(address, expected, reason)
                }
                None => Self::Transient(error.to_string()),
            },
            E::ConnectionClosed(close) => match alert(close.error_code) {
                // After an outage, a site's training process may connect before its launcher has renewed the
                // certificate. Each attempt presents the one that is in the identity's file by then.
                Some(CERTIFICATE_EXPIRED)
                    if Identity::from_pem(identity.to_pem()).is_err_and(|error| error.is_expired()) =>
                {
                    Self::Transient("this process's certificate has expired".to_owned())
                }
                Some(number) => {
                    let reason = format!(
                        "it rejected this process: {}",
                        describe_alert(number, "this process's certificate")
                    );
                    Self::rejected(address, expected, reason)
                }
                None => Self::Transient("it is not accepting connections yet".to_owned()),
            },
            E::VersionMismatch => {
                Self::rejected(address, expected, "it uses a different QUIC version".to_owned())
            }
            E::ApplicationClosed(close) if close.error_code == DEFERRED => Self::Deferred,
            E::ApplicationClosed(close) if close.error_code == DENIED => {
                Self::Fatal(TransportError::Denied(printable(&close.reason)))
            }
            E::LocallyClosed => Self::Fatal(TransportError::Closed),
            E::TimedOut => Self::NoAnswer,
            other => Self::Transient(ConnectionLost::from(other).to_string()),
        }
    }
}
