//! Finds out at which addresses this host reaches the others, by completing an authenticated handshake.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_process::{OrExit, Outcome};
use windlass_transport::{Endpoint, Identity, Limits, Role};

use crate::link::{self, CLOSE_TIMEOUT};
use crate::message::{FIRST_PORT, PORTS};

const TIMEOUT: Duration = Duration::from_secs(8);
/// Once one address of a host has answered, its others get this much longer.
const GRACE_PERIOD: Duration = Duration::from_millis(500);

/// The addresses of this host's interfaces, with those of IPv4 first.
pub(super) fn own_addresses() -> Vec<String> {
    let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.retain(|interface| !interface.is_loopback() && !interface.is_link_local());
    interfaces.sort_by_key(|interface| interface.ip().is_ipv6());
    interfaces.iter().map(|interface| interface.ip().to_string()).collect()
}

/// Answers probes on the port that a server would take. Host n has the identity of server n.
pub(super) struct Prober {
    pub(super) port: u16,
    identity: Identity,
    endpoint: Endpoint,
}

impl Prober {
    pub(super) fn listen(pem: &str) -> Outcome<Self> {
        let identity = Identity::from_pem(pem).or_exit(Exit::Input)?;
        let (port, endpoint) = link::bind(&identity, FIRST_PORT..FIRST_PORT + PORTS)?;
        let accepting = endpoint.clone();
        tokio::spawn(async move {
            while let Some(incoming) = accepting.accept().await {
                tokio::spawn(async move { Some(incoming.finish().await.ok()?.closed().await) });
            }
        });
        Ok(Self { port, identity, endpoint })
    }

    /// Returns the candidates that answer, for each host.
    pub(super) async fn probe(&self, candidates: Vec<Vec<String>>) -> Outcome<Vec<Vec<String>>> {
        // Probes from the listening port would open a path through a stateful firewall that workers do not have.
        let endpoint = Endpoint::client(&self.identity, &Limits::default()).or_exit(Exit::Network)?;
        let hosts = (0..).map(|host| Role::Server(ServerId(host))).zip(candidates);
        Ok(join_all(hosts.map(|(role, addresses)| probe_host(&endpoint, role, addresses))).await)
    }

    /// Frees the port for a server, and returns the host's identity.
    pub(super) async fn close(self) -> Identity {
        let Self { port, identity, endpoint } = self;
        endpoint.shutdown(CLOSE_TIMEOUT).await;
        drop(endpoint);
        let freed = async {
            while UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        // Another command may have taken it already.
        let _ = timeout(GRACE_PERIOD, freed).await;
        identity
    }
}

async fn probe_host(endpoint: &Endpoint, role: Role, addresses: Vec<String>) -> Vec<String> {
    let attempt =
        |address: String| async move { endpoint.connect_to(&address, role, TIMEOUT).await.map(|_| address) };
    let mut attempts = FuturesUnordered::from_iter(addresses.into_iter().map(attempt));
    let (mut reached, mut deadline) = (Vec::new(), Instant::now() + TIMEOUT);
    while let Ok(Some(result)) = timeout_at(deadline, attempts.next()).await {
        if let Ok(address) = result {
            reached.push(address);
            deadline = deadline.min(Instant::now() + GRACE_PERIOD);
        }
    }
    reached
}
