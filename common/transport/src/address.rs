//! Resolves and compares the addresses of peers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::error::TransportError;
use crate::tunnel::SCHEME;

/// The pause between two lookups of a name.
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a name from a file is looked up before the file is read again.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a peer at this address is on this machine.
pub fn is_local(address: SocketAddr) -> bool {
    let address = canonical(address);
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // Connecting sends nothing, but makes the system choose a source address. For one of its own, that is the same.
    let source = || {
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect(address).and_then(|()| socket.local_addr())
    };
    address.ip().is_loopback() || source().is_ok_and(|source| source.ip() == address.ip())
}

/// Turns an IPv4 address that an IPv6 socket has mapped (`::ffff:127.0.0.1`) back into an IPv4 address.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Resolves `host:port`, preferring IPv4 if there are several addresses. A text with a slash is the path of a
/// file that holds `host:port`, which is read anew at each attempt. It tries again until `within` has passed,
/// since the name of a machine that is just starting may not be known yet, and the file not be written. The
/// future may be dropped. A lookup that the system's resolver has not answered by then goes on in the
/// background for as long as the system lets it.
///
/// # Errors
/// At once when the text has no port; at the deadline when the name cannot be resolved.
pub async fn resolve(text: &str, time_limit: Duration) -> Result<SocketAddr, TransportError> {
    if text.contains('/') {
        return resolve_from_file(text, time_limit).await;
    }
    if let Ok(address) = text.parse() {
        return Ok(address);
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
            match tokio::net::lookup_host(text).await {
                Ok(found) => {
                    let found: Vec<SocketAddr> = found.collect();
                    if let Some(address) = found.iter().find(|a| a.is_ipv4()).or_else(|| found.first()) {
                        return *address;
                    }
                    last_error = "the name resolves to no address".to_owned();
                }
                Err(error) => last_error = error.to_string(),
            }
            sleep(LOOKUP_RETRY_INTERVAL).await;
        }
    };
    match timeout(time_limit, attempts).await {
        Ok(address) => Ok(address),
        Err(_) => Err(TransportError::Resolve { text: text.to_owned(), time_limit, reason: last_error }),
    }
}

/// The `host:port` of an address that is reached through a tunnel, or of a file that holds such an address.
pub(crate) async fn tunnel_target(text: &str) -> Option<String> {
    if let Some(host_port) = text.strip_prefix(SCHEME) {
        return Some(host_port.to_owned());
    }
    let contents =
        if text.contains('/') { tokio::fs::read_to_string(text).await.ok()? } else { return None };
    contents.trim().strip_prefix(SCHEME).map(str::to_owned)
}

/// Resolves the address that a file holds. What it says may be out of date until the peer has come back
/// elsewhere.
async fn resolve_from_file(file: &str, time_limit: Duration) -> Result<SocketAddr, TransportError> {
    let deadline = Instant::now() + time_limit;
    loop {
        let path = file.to_owned();
        let read = tokio::task::spawn_blocking(move || std::fs::read_to_string(path)).await;
        let reason = match read.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
            Ok(text) if text.trim().is_empty() => "the file is empty".to_owned(),
            Ok(text) => match Box::pin(resolve(text.trim(), LOOKUP_TIMEOUT.min(time_limit))).await {
                Ok(address) => return Ok(address),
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
