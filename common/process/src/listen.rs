//! Parses the `--listen` flag.

use std::net::{SocketAddr, ToSocketAddrs};

/// Resolves `host:port` to a socket address. IPv4 addresses are preferred, matching the choice of peers that
/// resolve the same name.
///
/// # Errors
/// If the text cannot be parsed or resolved. The message shows the expected format.
pub fn listen_address(text: &str) -> Result<SocketAddr, String> {
    let found = text
        .to_socket_addrs()
        .map_err(|error| format!("{error}; hint: use host:port, such as 127.0.0.1:7171"))?;
    found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| "the name resolves to no address".to_owned())
}
