//! Resolves and compares the addresses of peers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::error::TransportError;
use crate::happy_eyeballs::interleave;
use crate::tunnel::SCHEME;

/// The delay before a failed name lookup is retried.
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long to try resolving a name from an address file before reading the file again.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a peer at this address is on this machine.
pub fn is_local(address: SocketAddr) -> bool {
    let address = canonical(address);
    address.ip().is_loopback() || source_for(address).is_ok_and(|source| source.ip() == address.ip())
}

/// The largest UDP payload that the loopback interface carries, in bytes.
pub(crate) fn loopback_payload_max() -> u16 {
    const IPV6_AND_UDP_HEADER_BYTES: u16 = 48;
    const MACOS_MTU: u16 = 16_384;
    static MTU: LazyLock<u16> = LazyLock::new(|| loopback_mtu().unwrap_or(MACOS_MTU));
    MTU.saturating_sub(IPV6_AND_UDP_HEADER_BYTES)
}

#[cfg(target_os = "linux")]
fn loopback_mtu() -> Option<u16> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
    socket.connect(socket.local_addr().ok()?).ok()?;
    rustix::net::sockopt::ip_mtu(&socket).ok()?.try_into().ok()
}

#[cfg(not(target_os = "linux"))]
fn loopback_mtu() -> Option<u16> {
    None
}

/// The address from which this machine would send to `address`. Fails if there is no route.
fn source_for(address: SocketAddr) -> io::Result<SocketAddr> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // Connecting a UDP socket sends nothing, but makes the OS choose a source address.
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(address).and_then(|()| socket.local_addr())
}

/// Converts an IPv4-mapped IPv6 address (`::ffff:127.0.0.1`) back into an IPv4 address.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Resolves `host:port`, preferring IPv4 if there are several addresses.
///
/// If `text` contains a slash, it is the path of a file that holds `host:port`, and the file is read again on
/// each attempt. Attempts continue until `time_limit` has passed, since a node that is still starting may not
/// have a resolvable name yet, or may not have written the file.
///
/// The future is safe to drop. A pending lookup then continues in the background until the system's resolver
/// ends it.
///
/// # Errors
/// Fails immediately if the address has no port, and after `time_limit` if the name cannot be resolved.
pub async fn resolve(text: &str, time_limit: Duration) -> Result<SocketAddr, TransportError> {
    Ok(resolve_all(text, time_limit).await?[0])
}

/// Like [`resolve`], but returns all addresses in the order in which to try them. There is at least one.
///
/// # Errors
/// The same as for [`resolve`].
pub async fn resolve_all(text: &str, time_limit: Duration) -> Result<Vec<SocketAddr>, TransportError> {
    if text.contains('/') {
        return resolve_from_file(text, time_limit).await;
    }
    resolve_host(text, time_limit).await
}

/// Asks the resolver once. Returns at least one address.
pub(crate) async fn look_up(host_port: &str) -> io::Result<Vec<SocketAddr>> {
    let found = interleave(tokio::net::lookup_host(host_port).await?.collect());
    if found.is_empty() {
        return Err(io::Error::other("the name resolves to no address"));
    }
    Ok(usable_or_all(found, |address| source_for(*address).is_ok()))
}

/// Omits the addresses that cannot be used. If that leaves none, it returns all, so that an attempt reports why.
pub(crate) fn usable_or_all(
    addresses: Vec<SocketAddr>,
    is_usable: impl Fn(&SocketAddr) -> bool,
) -> Vec<SocketAddr> {
    let usable: Vec<_> = addresses.iter().copied().filter(is_usable).collect();
    if usable.is_empty() { addresses } else { usable }
}

async fn resolve_host(text: &str, time_limit: Duration) -> Result<Vec<SocketAddr>, TransportError> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }
    let well_formed = text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && !host.contains([':', ' ']) && port.parse::<u16>().is_ok()
    });
    if !well_formed {
        return Err(TransportError::Address { text: text.to_owned() });
    }
    let mut last_error = "the resolver did not respond".to_owned();
    let attempts = async {
        loop {
            match look_up(text).await {
                Ok(addresses) => return addresses,
                Err(error) => last_error = error.to_string(),
            }
            sleep(LOOKUP_RETRY_INTERVAL).await;
        }
    };
    match timeout(time_limit, attempts).await {
        Ok(addresses) => Ok(addresses),
        Err(_) => Err(TransportError::Resolve { text: text.to_owned(), time_limit, reason: last_error }),
    }
}

/// Returns the `host:port` of a tunnel address, which is given directly or in a file. Returns `None` for
/// other addresses.
pub(crate) async fn tunnel_target(text: &str) -> Option<String> {
    if let Some(host_port) = text.strip_prefix(SCHEME) {
        return Some(host_port.to_owned());
    }
    let contents =
        if text.contains('/') { tokio::fs::read_to_string(text).await.ok()? } else { return None };
    contents.trim().strip_prefix(SCHEME).map(str::to_owned)
}

/// Resolves the address stored in a file. The contents may be stale until the peer has restarted at its new
/// address.
async fn resolve_from_file(file: &str, time_limit: Duration) -> Result<Vec<SocketAddr>, TransportError> {
    let deadline = Instant::now() + time_limit;
    loop {
        let path = file.to_owned();
        let read = tokio::task::spawn_blocking(move || std::fs::read_to_string(path)).await;
        let reason = match read.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(text) if text.trim().is_empty() => "the file is empty".to_owned(),
            Ok(text) => match resolve_host(text.trim(), LOOKUP_TIMEOUT.min(time_limit)).await {
                Ok(addresses) => return Ok(addresses),
                Err(error) => error.to_string(),
            },
            Err(error) => error.to_string(),
        };
        if Instant::now() + LOOKUP_RETRY_INTERVAL >= deadline {
            return Err(TransportError::Resolve { text: file.to_owned(), time_limit, reason });
        }
        sleep(LOOKUP_RETRY_INTERVAL).await;
    }
}
