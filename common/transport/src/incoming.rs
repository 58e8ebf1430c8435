//! Completes, denies or defers the handshakes of incoming connections.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::connection::Connection;
use crate::error::{ConnectionLost, TransportError, alert, describe_alert};
use crate::lanes::LaneRegistry;
use crate::limits::Limits;
use crate::pacing::EmulatedLink;

/// The close code that asks a connecting peer to retry later. It is sent instead of the welcome.
pub(crate) const DEFERRED: quinn::VarInt = quinn::VarInt::from_u32(503);

/// An incoming connection whose handshake has yet to be finished. Dropping it aborts the attempt.
#[derive(Debug)]
pub struct Incoming {
    /// The QUIC handshake in progress, or the connection if it is already established.
    pub(crate) inner: Handshake,
    /// The address of the connecting peer.
    pub(crate) address: SocketAddr,
    /// The endpoint's settings, which supply the handshake timeout and the socket buffer size.
    pub(crate) limits: Limits,
    /// The endpoint's emulated bandwidth limit and latency, for the new connection to use.
    pub(crate) link: Arc<EmulatedLink>,
    /// The runtime that drives the connection's socket.
    pub(crate) runtime: Handle,
    /// Whether the socket is dedicated to this peer.
    pub(crate) has_peer_socket: bool,
    /// Where the connection's lanes will look for it.
    pub(crate) lanes: Arc<LaneRegistry>,
}

/// The state of an incoming handshake.
#[derive(Debug)]
pub(crate) enum Handshake {
    Started(Result<quinn::Connecting, quinn::ConnectionError>),
    /// A [gate](crate::Endpoint::gated) has already finished the handshake.
    Done(Connection),
}

impl Incoming {
    /// Serves the connection in a new task, on the runtime that drives its socket.
    pub fn spawn<F>(self, serve: impl FnOnce(Self) -> F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let runtime = self.runtime.clone();
        runtime.spawn(serve(self))
    }

    /// Finishes the handshake within [`Limits::handshake_timeout`], which authenticates the peer by its
    /// certificate. Dropping the future aborts the attempt.
    ///
    /// # Errors
    /// If the peer presents no certificate from this run, times out or disconnects. Other connections are not
    /// affected.
    pub async fn finish(self) -> Result<Connection, TransportError> {
        self.finish_if(|_| Ok(())).await
    }

    /// Like [`Self::finish`], but [denies](Connection::deny) a peer for which `admit` returns an error.
    ///
    /// # Errors
    /// The same as for [`Self::finish`], and if the peer is denied.
    pub async fn finish_if(
        self,
        admit: impl FnOnce(&Connection) -> Result<(), String>,
    ) -> Result<Connection, TransportError> {
        let Self { inner, address, limits, link, has_peer_socket, lanes, .. } = self;
        let connecting = match inner {
            Handshake::Started(connecting) => connecting,
            Handshake::Done(connection) => return Ok(connection),
        };
        let handshake = async {
            let connection = async { connecting?.await }.await.map_err(describe_failure)?;
            let connection = Connection::new(connection, link, &limits, has_peer_socket)
                .map_err(|error| error.to_string())?;
            admit(&connection).inspect_err(|reason| connection.deny(reason))?;
            lanes.insert(&connection.lanes);
            connection.welcome().await.map_err(|lost| lost.to_string())?;
            Ok(connection)
        };
        let time_limit = limits.handshake_timeout;
        let done = timeout(time_limit, handshake).await;
        let done =
            done.unwrap_or_else(|_| Err(format!("it did not finish within {} s", time_limit.as_secs_f64())));
        done.map_err(|reason| {
            tracing::debug!(%address, reason, "a handshake failed");
            TransportError::Handshake { address, reason }
        })
    }

    /// Notifies the peer that this process is alive but not ready, so that the peer restarts its timeout and
    /// retries. The handshake is completed first, so only a process of this run can extend the wait.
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
}

fn describe_failure(error: quinn::ConnectionError) -> String {
    match error {
        quinn::ConnectionError::TransportError(error) => match alert(error.code) {
            Some(number) => {
                format!("{} ({})", describe_alert(number, "the peer's certificate"), error.reason)
            }
            None => error.to_string(),
        },
        other => ConnectionLost::from(other).to_string(),
    }
}
