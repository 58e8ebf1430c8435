//! Finishes the handshakes that peers begin.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::connection::Connection;
use crate::error::{ConnectionLost, TransportError, alert, describe_alert};
use crate::limits::Limits;
use crate::pacing::EmulatedLink;

/// The code with which a connection is closed, in place of its welcome, if the peer is to try again.
pub(crate) const DEFERRED: quinn::VarInt = quinn::VarInt::from_u32(503);

/// A handshake that a peer has begun and that waits to be finished. Dropping it ends the attempt.
#[derive(Debug)]
pub struct Incoming {
    pub(crate) inner: Handshake,
    pub(crate) address: SocketAddr,
    pub(crate) limits: Limits,
    pub(crate) link: Arc<EmulatedLink>,
    /// The runtime that drives its socket.
    pub(crate) runtime: Handle,
    /// Whether the peer has this socket alone.
    pub(crate) has_peer_socket: bool,
}

/// How far a handshake has come.
#[derive(Debug)]
pub(crate) enum Handshake {
    Started(Result<quinn::Connecting, quinn::ConnectionError>),
    /// A [gate](crate::Endpoint::gated) has finished it.
    Done(Connection),
}

impl Incoming {
    /// Serves the connection in a task of its own, on the runtime that drives its socket.
    pub fn spawn<F>(self, serve: impl FnOnce(Self) -> F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let runtime = self.runtime.clone();
        runtime.spawn(serve(self))
    }

    /// Finishes the handshake within [`Limits::handshake_timeout`]. The peer is then known by its certificate. The
    /// future may be dropped, which ends the attempt.
    ///
    /// # Errors
    /// When the peer shows no certificate of this run, does not go on in time or goes away. Other connections
    /// are not affected.
    pub async fn finish(self) -> Result<Connection, TransportError> {
        self.finish_if(|_| Ok(())).await
    }

    /// As [`Self::finish`], but [denies](Connection::deny) a peer for which `admit` returns a reason.
    ///
    /// # Errors
    /// As [`Self::finish`], and if the peer is denied.
    pub async fn finish_if(
        self,
        admit: impl FnOnce(&Connection) -> Result<(), String>,
    ) -> Result<Connection, TransportError> {
        let Self { inner, address, limits, link, has_peer_socket, .. } = self;
        let inner = match inner {
            Handshake::Started(connecting) => connecting,
            Handshake::Done(connection) => return Ok(connection),
        };
        let time_limit = limits.handshake_timeout;
        let done = match timeout(time_limit, Self::handshake(inner, link, &limits, admit)).await {
            Ok(done) => done.map(|connection| connection.with_peer_socket(has_peer_socket)),
            Err(_) => Err(format!("it did not finish within {} s", time_limit.as_secs_f64())),
        };
        done.map_err(|reason| {
            tracing::debug!(%address, reason, "a handshake failed");
            TransportError::Handshake { address, reason }
        })
    }

    /// Tells the peer that this process is alive, but not ready. The peer tries again, and restarts its timeout. The
    /// handshake comes first, so only a process of this run can prolong the wait.
    pub async fn defer(self) {
        match self.inner {
            Handshake::Started(connecting) => {
                if let Ok(Ok(connection)) =
                    timeout(self.limits.handshake_timeout, async { connecting?.await }).await
                {
                    connection.close(DEFERRED, b"not ready");
                }
            }
            Handshake::Done(connection) => connection.close(0, "not ready"),
        }
    }

    async fn handshake(
        connecting: Result<quinn::Connecting, quinn::ConnectionError>,
        link: Arc<EmulatedLink>,
        limits: &Limits,
        admit: impl FnOnce(&Connection) -> Result<(), String>,
    ) -> Result<Connection, String> {
        let connection = async { connecting?.await }.await.map_err(|error| match error {
            quinn::ConnectionError::TransportError(error) => match alert(error.code) {
                Some(number) => {
                    format!("{} ({})", describe_alert(number, "the peer's certificate"), error.reason)
                }
                None => error.to_string(),
            },
            other => ConnectionLost::from(other).to_string(),
        })?;
        let connection = Connection::new(connection, link, limits).map_err(|error| error.to_string())?;
        admit(&connection).inspect_err(|reason| connection.deny(reason))?;
        connection.welcome().await.map_err(|lost| lost.to_string())?;
        Ok(connection)
    }
}
