//! Test fixtures: run identities, endpoints and connected pairs.

use std::net::SocketAddr;
use std::time::Duration;

use windlass_common::ids::{ServerId, WorkerId};
use windlass_transport::{Connection, Endpoint, Identity, Limits, Role, RunAuthority, TransportError};

/// The role in the test server's certificate.
pub(crate) const SERVER: Role = Role::Server(ServerId(0));
/// The role in the test worker's certificate.
pub(crate) const WORKER: Role = Role::Worker(WorkerId(3));
/// A timeout longer than any test, for operations that must end for some other reason.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// Runs a test, and panics if it takes more than a minute.
pub(crate) async fn bounded<T>(test: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), test).await.expect("the test must end within a minute")
}

pub(crate) fn loopback() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// The identities of a server and a worker of the same run, and their transport limits.
#[derive(Clone)]
pub(crate) struct Run {
    /// The server's TLS identity.
    pub(crate) server: Identity,
    /// The worker's TLS identity.
    pub(crate) worker: Identity,
    /// The transport timeouts, windows and buffer sizes for both endpoints.
    pub(crate) limits: Limits,
}

impl Run {
    pub(crate) fn new() -> Self {
        Self::with_limits(Limits::default())
    }

    pub(crate) fn with_limits(limits: Limits) -> Self {
        let authority = RunAuthority::new("test").unwrap();
        Self { server: authority.issue(SERVER).unwrap(), worker: authority.issue(WORKER).unwrap(), limits }
    }

    pub(crate) fn listen(&self) -> (Endpoint, SocketAddr) {
        let endpoint = Endpoint::bind(loopback(), &self.server, &self.limits).unwrap();
        let address = endpoint.local_address().unwrap();
        (endpoint, address)
    }

    pub(crate) fn client(&self) -> Endpoint {
        Endpoint::client(&self.worker, &self.limits).unwrap()
    }
}

/// Finishes every handshake in its own task, as a server does, and sends each result to the returned channel.
pub(crate) fn accept_all(
    endpoint: &Endpoint,
) -> tokio::sync::mpsc::Receiver<Result<Connection, TransportError>> {
    let (sender, receiver) = tokio::sync::mpsc::channel(100);
    let endpoint = endpoint.clone();
    tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            let sender = sender.clone();
            tokio::spawn(async move { sender.send(incoming.finish().await).await });
        }
    });
    receiver
}

/// A connected pair with the endpoints that keep it alive.
pub(crate) struct Pair {
    /// The server's listening endpoint.
    pub(crate) server: Endpoint,
    /// The worker's endpoint, which opened the connection.
    pub(crate) client: Endpoint,
    /// The server's side.
    pub(crate) accepted: Connection,
    /// The worker's side.
    pub(crate) opened: Connection,
}

pub(crate) async fn pair(limits: Limits) -> Pair {
    let run = Run::with_limits(limits);
    let (server, address) = run.listen();
    let client = run.client();
    let (accepted, opened) =
        tokio::join!(async { server.accept().await.unwrap().finish().await.unwrap() }, async {
            client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap()
        },);
    Pair { server, client, accepted, opened }
}

/// Returns a runtime that makes progress only inside `block_on`, and otherwise behaves like a suspended
/// process.
pub(crate) fn manually_driven_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}
