//! Carries QUIC datagrams through a WebSocket over TLS, for networks that block UDP.
//!
//! Each datagram is one binary message. QUIC still authenticates both ends, so a proxy that inspects the outer TLS
//! connection learns nothing. A client names its tunnel with a random token, from which the server derives a synthetic
//! peer address. When the TCP connection is replaced, QUIC therefore sees only a few lost packets.

mod dial;
mod http_connect;
mod listener;
mod outer_tls;
mod proxy;
mod socket;
mod web_certificate;

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, Message};

pub(crate) use dial::Dialer;
pub use dial::{TunnelError, probe, retry_delay};
pub use listener::{TunnelListener, TunnelTrust, UNAUTHENTICATED_MAX};
pub use proxy::{Proxy, ProxySetting};
pub use web_certificate::WebCertificate;

/// The prefix of addresses that are reached through a tunnel, as in `wss://host:port`.
pub const SCHEME: &str = "wss://";

/// The path prefix of the WebSocket request. The tunnel's token follows it in hexadecimal.
const PATH: &str = "/windlass/";
/// The maximum size of a WebSocket message, which is larger than any datagram.
const MESSAGE_BYTES_MAX: usize = 8 << 10;
/// The maximum number of queued datagrams in each direction. Further ones are dropped, which slows QUIC down.
const QUEUE_MAX: usize = 512;
/// The maximum time that a datagram may be queued. Older ones are dropped, so that a slow link does not delay
/// heartbeats.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(500);
/// The time without incoming messages after which a tunnel is closed. QUIC sends a keep-alive well within it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);

/// An outgoing datagram, with the time at which it was queued.
type QueuedDatagram = (Instant, Bytes);
/// A datagram that has arrived, and its sender.
type ReceivedDatagram = (SocketAddr, Bytes);

/// Returns the peer address that represents a tunnel. It is a unique local IPv6 address (RFC 4193), and is
/// never routed.
fn synthetic_address(token: u128) -> SocketAddr {
    (Ipv6Addr::from(0xfd << 120 | token >> 8), 1).into()
}

fn websocket_config() -> WebSocketConfig {
    let limit = Some(MESSAGE_BYTES_MAX);
    WebSocketConfig::default().read_buffer_size(32 << 10).max_message_size(limit).max_frame_size(limit)
}

/// Relays datagrams in both directions, until the WebSocket closes or times out, or `outgoing` is closed.
async fn relay(
    stream: WebSocketStream<impl AsyncRead + AsyncWrite + Unpin>,
    outgoing: &mut mpsc::Receiver<QueuedDatagram>,
    (peer, incoming): (SocketAddr, &mpsc::Sender<ReceivedDatagram>),
) -> Result<(), Error> {
    let (mut sink, mut messages) = stream.split();
    let sending = async {
        while let Some((since, datagram)) = outgoing.recv().await {
            if since.elapsed() <= QUEUE_DELAY_MAX {
                sink.feed(Message::Binary(datagram)).await?;
            }
            if outgoing.is_empty() {
                sink.flush().await?;
            }
        }
        Ok(())
    };
    let receiving = async {
        while let Ok(Some(message)) = tokio::time::timeout(IDLE_TIMEOUT, messages.next()).await {
            if let Message::Binary(datagram) = message?
                && incoming.send((peer, datagram)).await.is_err()
            {
                break;
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = sending => ended,
        ended = receiving => ended,
    }
}
