//! Opens connections, directly or through a tunnel, and tries again while that may help.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use windlass_common::ids::ServerId;

use super::Endpoint;
use crate::address::{is_local, resolve, tunneled};
use crate::connection::Connection;
use crate::error::{ConnectionLost, DENIED, TransportError, alert, objection, printable};
use crate::incoming::DEFERRED;
use crate::notices;
use crate::quic_config::{self, Path};
use crate::role::Role;
use crate::tls::Service;
use crate::tunnel::Dialer;

/// How long an attempt to connect may go unanswered until it is given up for a new one, whose packets follow
/// each other faster again. It begins with the first value and doubles up to the second.
///
/// A peer may be there and slow, since hundreds connect to it at once. If all of them gave up after a second,
/// it would answer nothing but attempts that have been given up.
const UNANSWERED: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));
/// The pause after an attempt that failed at once. It begins with the first value and doubles up to the
/// second.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// A server that has not answered for this long is reported, while the attempts continue.
const REPORT_AFTER: Duration = Duration::from_secs(6);
/// How long a server on this node may take to answer.
const LOOPBACK_TIMEOUT: Duration = Duration::from_millis(500);

impl Endpoint {
    /// Opens a connection to the process with that role, and returns when both sides have accepted each
    /// other.
    ///
    /// Processes start in any order. So it tries again until `within` has passed if nobody answers, or if the
    /// peer refuses connections for now. That time starts again whenever the peer [defers](crate::Incoming::defer) it. The
    /// future may be dropped, which gives the attempt up.
    ///
    /// # Errors
    /// At once if either side rejects the other's certificate, or another role than expected answers. At the
    /// deadline if nobody has answered.
    pub async fn connect(
        &self,
        address: SocketAddr,
        expected: Role,
        within: Duration,
    ) -> Result<Connection, TransportError> {
        self.connect_to(&address.to_string(), expected, within).await
    }

    /// As [`connect`](Self::connect), to what [`resolve`] takes. A name is resolved before each attempt, since
    /// a process may come back at another address, and names change some time after that. An address that
    /// begins with [`tunnel::SCHEME`](crate::tunnel::SCHEME), also in a file, is reached through a tunnel.
    ///
    /// # Errors
    /// Those of [`connect`](Self::connect) and [`resolve`].
    pub async fn connect_to(
        &self,
        place: &str,
        expected: Role,
        within: Duration,
    ) -> Result<Connection, TransportError> {
        let mut deadline = Instant::now() + within;
        let (mut pause, mut patience) = (PAUSE.0, UNANSWERED.0);
        let mut last = "no response".to_owned();
        let mut report_at = Some(Instant::now() + REPORT_AFTER);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let tunneled = tunneled(place).await;
            let dialer = tunneled.as_deref().map(|place| self.dialer(place)).transpose()?;
            let address = match &dialer {
                Some(dialer) => dialer.server,
                None => resolve(place, left).await.map_err(|error| match error {
                    TransportError::Resolve { text, reason, .. } => {
                        TransportError::Resolve { text, within, reason }
                    }
                    other => other,
                })?,
            };
            match timeout_at(deadline, self.attempt((address, dialer.as_ref()), expected, patience)).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(Failure::Final(TransportError::Refused { reason, .. })))
                    if let Some(place) = tunneled =>
                {
                    return Err(TransportError::RefusedInTunnel { place, reason });
                }
                Ok(Err(Failure::Final(error))) => return Err(error),
                Ok(Err(Failure::NoAnswer)) => {
                    if let Some(connection) = self.attempt_on_this_node(address, expected).await {
                        return Ok(connection);
                    }
                    if dialer.is_none() && report_at.take_if(|at| *at <= Instant::now()).is_some() {
                        tracing::info!(%address, %expected, "no answer over UDP so far; is the port open?");
                        notices::leave(&format!("{}{expected}", notices::UNANSWERED), &address.to_string());
                    }
                    (pause, patience) = (PAUSE.0, (patience * 2).min(UNANSWERED.1));
                }
                Ok(Err(Failure::Deferred)) => {
                    last = "it was still loading".to_owned();
                    sleep(PAUSE.1).await;
                    deadline = Instant::now() + within;
                }
                Ok(Err(Failure::Passing(reason))) => {
                    tracing::debug!(%address, %expected, reason, "trying again to connect");
                    last = reason;
                    sleep_until(deadline.min(Instant::now() + pause)).await;
                    pause = (pause * 2).min(PAUSE.1);
                }
                Err(_) => {}
            }
            if Instant::now() >= deadline {
                let failure = dialer.and_then(|dialer| dialer.failure.lock().clone());
                let reason = failure.map_or(last, |failure| failure.to_string());
                return Err(match tunneled {
                    Some(place) => TransportError::Tunnel { place, reason },
                    None => TransportError::Unreachable { expected, address, within, reason },
                });
            }
        }
    }

    /// A node often cannot reach its own floating IP address, at which the coordinator has announced its server. The
    /// certificate shows whether that server is the one on this node.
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
        patience: Duration,
    ) -> Result<Connection, Failure> {
        let judge = |error| Failure::judge(error, address, expected);
        let connecting = self.begin((address, dialer), &expected.dns_name()).map_err(Failure::Final)?;
        let mut connecting = connecting.map_err(|error| match error {
            quinn::ConnectError::EndpointStopping => Failure::Final(TransportError::Closed),
            quinn::ConnectError::CidsExhausted => Failure::Passing(error.to_string()),
            other => Failure::refused(address, expected, other.to_string()),
        })?;
        // Only an attempt that nothing has answered is replaced. A peer that is alive but slow is given its
        // time.
        timeout(patience, connecting.handshake_data())
            .await
            .map_err(|_| Failure::NoAnswer)?
            .map_err(judge)?;
        let connection = connecting.await.map_err(judge)?;
        // In TLS 1.3 the connecting side is done before the other has seen its certificate. The accepting
        // side's welcome, an empty one-way stream, says that the certificate was good. So a refusal is known
        // here and not at first use.
        connection.accept_uni().await.map_err(judge)?;
        let connection = Connection::new(connection, Arc::clone(&self.link), &self.limits)
            .map_err(|reason| Failure::refused(address, expected, reason.to_string()))?;
        if connection.peer() != expected {
            let reason = format!("its certificate is for {}", connection.peer());
            return Err(Failure::refused(address, expected, reason));
        }
        Ok(connection)
    }

    /// The tunnel to this `host:port`. It replaces one to another place.
    fn dialer(&self, place: &str) -> Result<Dialer, TransportError> {
        let mut current = self.dialer.lock();
        match &*current {
            Some((to, dialer)) if to == place => Ok(dialer.clone()),
            _ => Ok(current
                .insert((place.to_owned(), Dialer::new(place, &self.identity, &self.limits)?))
                .1
                .clone()),
        }
    }

    /// Begins a handshake over the path that leads to this address.
    fn begin(
        &self,
        (address, dialer): (SocketAddr, Option<&Dialer>),
        name: &str,
    ) -> Result<Result<quinn::Connecting, quinn::ConnectError>, TransportError> {
        let config = |path| quic_config::client_config(&self.identity, &self.limits, path, self.service);
        Ok(match dialer {
            Some(dialer) => dialer.endpoint.connect_with(config(Path::Tunnel)?, address, name),
            None if self.service == Service::Registry => {
                self.outgoing(address)?.connect_with(config(Path::Far)?, address, name)
            }
            None if is_local(address) => self.outgoing(address)?.connect(address, name),
            None => self.outgoing(address)?.connect_with(self.far.0.clone(), address, name),
        })
    }
}

/// Why an attempt failed, which decides whether to try again.
enum Failure {
    NoAnswer,
    Deferred,
    Passing(String),
    Final(TransportError),
}

impl Failure {
    fn refused(address: SocketAddr, expected: Role, reason: String) -> Self {
        Self::Final(TransportError::Refused { expected, address, reason })
    }

    fn judge(error: quinn::ConnectionError, address: SocketAddr, expected: Role) -> Self {
        use quinn::ConnectionError as E;
        match error {
            E::TransportError(error) => match alert(error.code) {
                Some(number) => {
                    let reason = format!("{} ({})", objection(number, "its certificate"), error.reason);
                    Self::refused(address, expected, reason)
                }
                None => Self::Passing(error.to_string()),
            },
            E::ConnectionClosed(close) => match alert(close.error_code) {
                Some(number) => {
                    let reason = format!(
                        "it rejected this process: {}",
                        objection(number, "this process's certificate")
                    );
                    Self::refused(address, expected, reason)
                }
                None => Self::Passing("it is not accepting connections yet".to_owned()),
            },
            E::VersionMismatch => {
                Self::refused(address, expected, "it uses a different QUIC version".to_owned())
            }
            E::ApplicationClosed(close) if close.error_code == DEFERRED => Self::Deferred,
            E::ApplicationClosed(close) if close.error_code == DENIED => {
                Self::Final(TransportError::Denied(printable(&close.reason)))
            }
            E::LocallyClosed => Self::Final(TransportError::Closed),
            E::TimedOut => Self::NoAnswer,
            other => Self::Passing(ConnectionLost::from(other).to_string()),
        }
    }
}
