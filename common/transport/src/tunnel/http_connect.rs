//! Asks an HTTP proxy for a TCP connection to a server (RFC 9110, section 9.3.6).

use std::io;

use http::StatusCode;
use httparse::{EMPTY_HEADER, Header, ParserConfig, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Proxy;

/// The maximum size of a response's status line and headers.
const HEAD_BYTES_MAX: usize = 32 << 10;
/// The maximum number of headers in a response.
const HEADERS_MAX: usize = 128;
/// Common authentication schemes. Errors name only these, because a proxy's own text may repeat the credentials.
const SCHEMES: [&str; 5] = ["Basic", "Negotiate", "NTLM", "Kerberos", "Digest"];

/// Turns a connection to the proxy into one to `host:port`.
pub(super) async fn request(stream: &mut TcpStream, proxy: &Proxy, host_port: &str) -> io::Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let authorization = proxy
        .authorization
        .as_ref()
        .map(|value| format!("Proxy-Authorization: {value}\r\n"))
        .unwrap_or_default();
    let headers = format!("Host: {host_port}\r\nUser-Agent: windlass/{version}\r\n{authorization}");
    stream.write_all(format!("CONNECT {host_port} HTTP/1.1\r\n{headers}\r\n").as_bytes()).await?;
    while accepted_status(&read_head(stream).await?)?.is_informational() {}
    Ok(())
}

/// Reads up to the empty line, one byte at a time, because anything after it belongs to the tunnel.
async fn read_head(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if head.len() == HEAD_BYTES_MAX {
            return Err(io::Error::other("its response is too long"));
        }
        if stream.read(&mut byte).await? == 0 {
            return Err(io::Error::other("it closed the connection without a complete HTTP response"));
        }
        head.extend(byte);
    }
    Ok(head)
}

/// Returns the status of a successful or an interim response. Any other response is an error.
fn accepted_status(head: &[u8]) -> io::Result<StatusCode> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut response = Response::new(&mut headers);
    let parsed = ParserConfig::default()
        .allow_multiple_spaces_in_response_status_delimiters(true)
        .ignore_invalid_headers_in_responses(true)
        .parse_response(&mut response, head);
    match parsed.ok().and(response.code).and_then(|code| StatusCode::from_u16(code).ok()) {
        None => Err(io::Error::other("its response is not valid HTTP")),
        Some(status) if status.is_success() || status.is_informational() => Ok(status),
        Some(status) => Err(io::Error::other(match hint(status, response.headers) {
            Some(hint) => format!("it answered {status}; hint: {hint}"),
            None => format!("it answered {status}"),
        })),
    }
}

fn hint(status: StatusCode, headers: &[Header<'_>]) -> Option<String> {
    let offered: Vec<_> = SCHEMES.into_iter().filter(|scheme| offers(headers, scheme)).collect();
    Some(match status.as_u16() {
        403 => "ask its administrator to allow the server; many proxies only allow port 443".to_owned(),
        407 if offered.is_empty() || offered.contains(&"Basic") => {
            "check the user name and the password in that variable".to_owned()
        }
        407 => format!(
            "it requires {}, so ask its administrator to allow Basic authentication",
            offered.join(" or ")
        ),
        502..=504 => "check that the server is running, and that the proxy can reach it".to_owned(),
        _ => return None,
    })
}

fn offers(headers: &[Header<'_>], scheme: &str) -> bool {
    headers
        .iter()
        .filter(|header| header.name.eq_ignore_ascii_case("proxy-authenticate"))
        .flat_map(|header| header.value.split(|byte| b", ".contains(byte)))
        .any(|word| word.eq_ignore_ascii_case(scheme.as_bytes()))
}
