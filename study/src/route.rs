//! Finds out whether a study's server is reached over UDP or through a tunnel, and what blocks either.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use windlass_common::ids::ServerId;
use windlass_transport::tunnel::{self, ProxySetting, SCHEME, TunnelError};
use windlass_transport::{
    CongestionControl, Connection, Endpoint, Identity, Limits, Role, TransportError, resolve_all,
};

use crate::error::StudyError;

/// How long UDP may go without a response before a site uses the tunnel.
const UDP_WAIT: Duration = Duration::from_secs(3);
/// How long a connection through a tunnel may take.
const TUNNEL_WAIT: Duration = Duration::from_secs(10);
/// How long a check repeats a handshake that fails.
const PROBE_RETRY_WINDOW: Duration = Duration::from_secs(3);
const SERVER: Role = Role::Server(ServerId(0));

/// How a site reaches its server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Via {
    /// Through the tunnel if a proxy is set or UDP gets no response, and otherwise over UDP.
    #[default]
    Auto,
    /// Only over UDP.
    Udp,
    /// Only through the tunnel.
    Tcp,
}

/// The result of one stage of connecting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stage {
    /// `name resolution`, `UDP`, `TCP`, `proxy`, `TLS`, `WebSocket` or `identity`.
    pub name: &'static str,
    /// What was found, or what went wrong.
    pub result: Result<String, String>,
}

/// An open connection to the registry.
#[derive(Debug)]
pub(crate) struct Route {
    /// The address for further connections, which has a scheme if it is that of a tunnel.
    pub(crate) address: String,
    pub(crate) connection: Connection,
    pub(crate) endpoint: Endpoint,
}

impl Route {
    /// Whether it was opened with an invitation, and so can only enroll.
    pub(crate) fn is_of_invitation(&self) -> bool {
        matches!(self.endpoint.role(), Role::Invite(_))
    }
}

impl Via {
    /// Whether UDP and the tunnel are tried.
    fn candidates(self, proxy: &ProxySetting) -> (bool, bool) {
        match self {
            Self::Udp => (true, false),
            Self::Tcp => (false, true),
            Self::Auto => (proxy.is_direct(), true),
        }
    }
}

/// Makes one attempt to reach the registry at `host:port`.
pub(crate) async fn connect(address: &str, identity: &Identity, via: Via) -> Result<Route, StudyError> {
    let through_tunnel = || open(format!("{SCHEME}{address}"), identity, TUNNEL_WAIT);
    let over_udp = open(address.to_owned(), identity, UDP_WAIT);
    let proxy = ProxySetting::from_environment(address);
    match via.candidates(&proxy) {
        (true, false) => over_udp.await,
        _ if let ProxySetting::Invalid(problem) = proxy => Err(StudyError::Usage(problem)),
        // While the server is down, a probe sends one request to the proxy, whereas connecting would repeat it.
        (false, _) => match tunnel::probe(address, identity).await {
            Ok(()) => through_tunnel().await,
            Err(error) => {
                Err(TransportError::Tunnel { host_port: address.to_owned(), reason: error.to_string() }
                    .into())
            }
        },
        (true, true) => {
            // The tunnel is used only if it was open when UDP was first tried. Otherwise a server that has just
            // started would look like one whose UDP is blocked.
            let (place, prober) = (address.to_owned(), identity.clone());
            let probe = tokio::spawn(async move { tunnel::probe(&place, &prober).await });
            match over_udp.await {
                Err(StudyError::Unreachable(udp)) => match probe.await {
                    Ok(Err(tcp)) => Err(StudyError::Unreachable(format!("{udp}, and {tcp}"))),
                    _ => through_tunnel().await,
                },
                opened => opened,
            }
        }
    }
}

async fn open(address: String, identity: &Identity, within: Duration) -> Result<Route, StudyError> {
    let congestion_control =
        CongestionControl::from_environment().map_err(|error| StudyError::Usage(error.to_string()))?;
    let endpoint =
        Endpoint::client(identity, &Limits { congestion_control, ..Limits::default() })?.for_registry();
    let connection = endpoint.connect_to(&address, SERVER, within).await?;
    Ok(Route { address, connection, endpoint })
}

/// Tries each stage of connecting to `host:port`, without enrolling. The last stage, `identity`, is missing if the
/// server cannot be reached at all.
pub async fn check_route(address: &str, identity: &Identity, via: Via) -> Vec<Stage> {
    let proxy = ProxySetting::from_environment(address);
    let (tries_udp, tries_tunnel) = via.candidates(&proxy);
    let (mut stages, mut reached) = (Vec::new(), None);
    if tries_udp || proxy.is_direct() {
        stages.push(resolution_stage(address).await);
        if stages[0].result.is_err() {
            return stages;
        }
    }
    if tries_udp {
        reached = Some(open(address.to_owned(), identity, UDP_WAIT).await);
        reached.take_if(|opened| matches!(opened, Err(StudyError::Unreachable(_))));
        let silent = || format!("no response within {} s", UDP_WAIT.as_secs());
        stages
            .push(Stage { name: "UDP", result: reached.as_ref().map(|_| String::new()).ok_or_else(silent) });
    }
    if tries_tunnel {
        let probed = probe_tunnel(address, identity).await;
        stages.extend(tunnel_stages(&proxy, probed.clone().err()));
        if reached.is_none() && probed.is_ok() {
            reached = Some(open(format!("{SCHEME}{address}"), identity, TUNNEL_WAIT).await);
        }
    }
    let result = match reached {
        Some(Ok(route)) => {
            route.endpoint.shutdown(UDP_WAIT).await;
            Ok(String::new())
        }
        Some(Err(error)) => Err(error.to_string()),
        None => return stages,
    };
    stages.push(Stage { name: "identity", result });
    stages
}

async fn resolution_stage(address: &str) -> Stage {
    let result = match resolve_all(address, UDP_WAIT).await {
        Ok(found) => Ok(found.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
        Err(TransportError::Resolve { reason, .. }) => Err(reason),
        Err(other) => Err(other.to_string()),
    };
    Stage { name: "name resolution", result }
}

/// A flooded server drops handshakes. A site then tries again, so the check does too.
async fn probe_tunnel(address: &str, identity: &Identity) -> Result<(), TunnelError> {
    let deadline = Instant::now() + PROBE_RETRY_WINDOW;
    loop {
        match tunnel::probe(address, identity).await {
            Err(TunnelError::Tls(_) | TunnelError::WebSocket(_)) if Instant::now() < deadline => {
                sleep(PROBE_RETRY_WINDOW / 10).await;
            }
            probed => return probed,
        }
    }
}

/// The stages of a tunnel up to the one that has failed.
fn tunnel_stages(proxy: &ProxySetting, failure: Option<TunnelError>) -> Vec<Stage> {
    let found = if let ProxySetting::Through(proxy) = proxy { proxy.to_string() } else { String::new() };
    let first = Stage { name: if proxy.is_direct() { "TCP" } else { "proxy" }, result: Ok(found) };
    let mut stages = vec![first];
    stages.extend(["TLS", "WebSocket"].map(|name| Stage { name, result: Ok(String::new()) }));
    let (failed, reason) = match failure {
        None => return stages,
        Some(TunnelError::Connect(reason) | TunnelError::Proxy(reason)) => (0, reason),
        Some(TunnelError::Tls(reason)) => (1, reason),
        Some(TunnelError::WebSocket(reason)) => (2, reason),
    };
    stages.truncate(failed + 1);
    stages[failed].result = Err(reason);
    stages
}
