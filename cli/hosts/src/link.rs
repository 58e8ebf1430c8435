//! Connects the other agents to the first one over QUIC. Host n has the identity of server n, from the job's authority.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncWriteExt, duplex};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_transport::{Endpoint, FrameReceiver, FrameSender, Identity, Limits, Priority, Role};

use super::channel::{self, CHUNK_BYTES, Receiver, Sender, read_some};
use super::message::{FIRST_PORT, Message, PORTS};

/// A host that answers no packet for this long is lost.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

fn limits() -> Limits {
    Limits { idle_timeout: IDLE_TIMEOUT, ..Limits::default() }
}

/// Listens on the first of these ports that is free, and returns that port.
pub(super) fn bind(identity: &Identity, mut ports: impl Iterator<Item = u16>) -> Outcome<(u16, Endpoint)> {
    let bind = |port| {
        let mut everywhere = [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()].into_iter();
        everywhere.find_map(|ip| Some((port, Endpoint::bind((ip, port).into(), identity, &limits()).ok()?)))
    };
    ports.find_map(bind).ok_or_else(|| {
        Failure::new(Exit::Network, format!("all {PORTS} UDP ports from {FIRST_PORT} on are in use"))
    })
}

/// Waits until hosts 1 to `hosts - 1` have connected, and returns their channels in that order.
pub(super) async fn accept(endpoint: &Endpoint, hosts: usize) -> Vec<(Sender, Receiver)> {
    let (mut channels, mut handshakes) = (BTreeMap::new(), FuturesUnordered::new());
    while channels.len() + 1 < hosts {
        tokio::select! {
            Some(incoming) = endpoint.accept() => handshakes.push(async {
                let connection = incoming.finish().await.ok()?;
                Some((connection.peer(), connection.accept_stream().await.ok()?))
            }),
            Some(handshake) = handshakes.next() => {
                if let Some((Role::Server(host), stream)) = handshake && (1..hosts).contains(&host.index()) {
                    channels.insert(host.index(), carry(stream).0);
                }
            }
        }
    }
    channels.into_values().collect()
}

/// The connection of another agent to the first one.
pub(super) struct Uplink {
    pub(super) sender: Sender,
    pub(super) receiver: Receiver,
    endpoint: Endpoint,
    sending: JoinHandle<()>,
}

impl Uplink {
    pub(super) async fn connect(identity: &Identity, address: &str) -> Outcome<Self> {
        let endpoint = Endpoint::client(identity, &limits()).or_exit(Exit::Network)?;
        let connection = endpoint.connect_to(address, Role::Server(ServerId(0)), CONNECT_TIMEOUT).await;
        let stream = connection.or_exit(Exit::Network)?.open_stream(Priority::Normal).await;
        let ((sender, receiver), sending) = carry(stream.or_exit(Exit::Network)?);
        // The peer learns of a stream only when something is sent on it.
        sender.send(Message::Heartbeat);
        Ok(Self { sender, receiver, endpoint, sending })
    }

    /// Delivers the remaining messages, and disconnects.
    pub(super) async fn close(self) {
        self.sender.close();
        let _ = timeout(CLOSE_TIMEOUT, self.sending).await;
        self.endpoint.shutdown(CLOSE_TIMEOUT).await;
    }
}

/// Opens a channel whose bytes travel on a stream. The task ends once the peer has all of them.
fn carry((mut to_peer, mut from_peer): (FrameSender, FrameReceiver)) -> ((Sender, Receiver), JoinHandle<()>) {
    let ((writer, outgoing), (mut incoming, reader)) = (duplex(CHUNK_BYTES), duplex(CHUNK_BYTES));
    tokio::spawn(async move {
        let mut buffer = Default::default();
        while let Ok(Some(bytes)) = from_peer.header(CHUNK_BYTES, &mut buffer).await
            && incoming.write_all(bytes).await.is_ok()
        {}
    });
    let sending = tokio::spawn(async move {
        let mut outgoing = Some(outgoing);
        while let bytes @ [_, ..] = &read_some(&mut outgoing).await[..] {
            if to_peer.send(bytes, []).await.is_err() {
                return;
            }
        }
        if to_peer.finish().is_ok() {
            let _ = to_peer.received(CLOSE_TIMEOUT).await;
        }
    });
    (channel::open(reader, writer), sending)
}

#[cfg(test)]
mod tests {
    use windlass_transport::RunAuthority;

    use super::*;

    #[tokio::test]
    async fn only_the_hosts_of_the_job_are_linked() {
        let [job, other] = ["job"; 2].map(|name| RunAuthority::new(name).unwrap());
        let host = |authority: &RunAuthority, host| authority.issue(Role::Server(ServerId(host))).unwrap();
        let listen = |authority| {
            let endpoint = Endpoint::bind((Ipv4Addr::LOCALHOST, 0).into(), &host(authority, 0), &limits());
            let endpoint = endpoint.unwrap();
            let address = endpoint.local_address().unwrap().to_string();
            (address, tokio::spawn(async move { (accept(&endpoint, 2).await, endpoint) }))
        };
        let ((address, accepting), (impostor, _accepting)) = (listen(&job), listen(&other));
        assert!(Uplink::connect(&host(&job, 1), &impostor).await.is_err());
        assert!(Uplink::connect(&host(&other, 1), &address).await.is_err());
        let _unlisted = Uplink::connect(&host(&job, 2), &address).await.unwrap();

        let uplink = Uplink::connect(&host(&job, 1), &address).await.unwrap();
        let payload = Vec::from_iter((0..3 * CHUNK_BYTES).map(|index| (index % 251) as u8));
        uplink.sender.send_with(Message::Chunk, payload.clone());
        let (mut channels, _endpoint) = accepting.await.unwrap();
        let (_, receiver) = &mut channels[0];
        assert!(matches!(receiver.recv().await, Some((Message::Chunk, bytes)) if bytes == payload));
        uplink.close().await;
        assert!(receiver.recv().await.is_none());
    }
}
