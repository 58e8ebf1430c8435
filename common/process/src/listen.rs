//! Reads the flag `--listen`.

use std::net::{SocketAddr, ToSocketAddrs};

/// The address that a text names. Of several it is one of IPv4, which others that are given the name take, too.
///
/// # Errors
/// Says how an address is written.
pub fn listen_address(text: &str) -> Result<SocketAddr, String> {
    let found = text
        .to_socket_addrs()
        .map_err(|error| format!("{error}; hint: use host:port, such as 127.0.0.1:7171"))?;
    found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| "the name resolves to no address".to_owned())
}
