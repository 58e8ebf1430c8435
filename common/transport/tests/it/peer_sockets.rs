//! Tests that a limited number of local peers each get a dedicated socket and thread, and that the others
//! share the main socket.
#![cfg(target_os = "linux")]

use std::net::UdpSocket;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_transport::{Connection, Endpoint, Limits, Priority, Role, RunAuthority};

use crate::support::{LONG_TIMEOUT, Run, SERVER, bounded, loopback};

/// Spawns a task per connection that echoes the first frame. Each task reports its thread's name on the
/// returned channel.
fn echo(endpoint: &Endpoint) -> tokio::sync::mpsc::Receiver<String> {
    let (sender, receiver) = tokio::sync::mpsc::channel(100);
    let endpoint = endpoint.clone();
    tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            let sender = sender.clone();
            incoming.spawn(async move |incoming| {
                let Ok(connection) = incoming.finish().await else { return };
                let (mut to, mut from) = connection.accept_stream().await.unwrap();
                let mut header = AlignedVec::new();
                let header = from.header(100, &mut header).await.unwrap().unwrap().to_vec();
                let mut payload = vec![0; 200_000];
                from.payload(&mut payload).await.unwrap();
                to.send(&header, [Bytes::from(payload)]).await.unwrap();
                sender.send(thread::current().name().unwrap_or_default().to_owned()).await.unwrap();
                connection.closed().await;
            });
        }
    });
    receiver
}

async fn exchange(connection: &Connection) {
    let (mut to, mut from) = connection.open_stream(Priority::Normal).await.unwrap();
    let sent: Vec<u8> = (0..200_000_u32).map(|i| (i % 251) as u8).collect();
    to.send(b"head", [Bytes::from(sent.clone())]).await.unwrap();
    let (mut header, mut back) = (AlignedVec::new(), vec![0; 200_000]);
    assert_eq!(from.header(100, &mut header).await.unwrap().unwrap(), b"head");
    from.payload(&mut back).await.unwrap();
    assert!(sent == back, "the echoed bytes differ from those sent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_peers_get_a_thread_each_and_the_others_share() {
    bounded(async {
        let run = Run::new();
        let (server, address) = run.listen();
        server.set_peer_sockets_max(2);
        let mut threads = echo(&server);
        let clients: Vec<_> = (0..3).map(|_| run.client()).collect();
        let mut open = Vec::new();
        for (i, client) in clients.iter().enumerate() {
            let connection = client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
            assert_eq!(connection.remote_address(), address);
            exchange(&connection).await;
            assert_eq!(threads.recv().await.unwrap() == "peer socket", i < 2, "client {i}");
            open.push(connection);
        }
        // Client 0 connects again from the same port while its previous connection is open, and then closes
        // the previous one.
        for _ in 0..2 {
            let again = clients[0].connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
            exchange(&again).await;
            assert_eq!(threads.recv().await.unwrap(), "peer socket");
            open[0].close(0, "replaced");
            open[0] = again;
        }
        server.shutdown(LONG_TIMEOUT).await;
        for connection in &open {
            let text = connection.closed().await.to_string();
            assert!(text.contains("the process is shutting down"), "{text}");
        }
        assert!(server.accept().await.is_none());
    })
    .await;
}

#[tokio::test]
async fn peer_sockets_are_disabled_by_default() {
    bounded(async {
        let run = Run::new();
        let (server, address) = run.listen();
        let mut threads = echo(&server);
        let client = run.client();
        exchange(&client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap()).await;
        assert_ne!(threads.recv().await.unwrap(), "peer socket");
    })
    .await;
}

#[tokio::test]
async fn address_stays_bound_until_endpoint_is_dropped() {
    bounded(async {
        let run = Run::new();
        let (server, address) = run.listen();
        server.set_peer_sockets_max(8);
        let mut threads = echo(&server);
        let client = run.client();
        let connection = client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
        exchange(&connection).await;
        assert_eq!(threads.recv().await.unwrap(), "peer socket");
        assert!(
            UdpSocket::bind(address).is_err(),
            "another socket must not be able to bind the same address"
        );
        let other = Endpoint::bind(address, &run.server, &Limits::default()).unwrap_err().to_string();
        assert!(other.contains("the port is in use"), "{other}");
        server.shutdown(LONG_TIMEOUT).await;
        drop((server, threads));
        // The endpoint's sockets close asynchronously, as its tasks and threads exit.
        while UdpSocket::bind(address).is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// The peer's packets must reach the main socket again, even while a handle to the closed connection on its
/// peer socket still exists.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_reconnects_after_its_socket_closes() {
    bounded(async {
        let run =
            Run::with_limits(Limits { handshake_timeout: Duration::from_millis(300), ..Limits::default() });
        let (server, address) = run.listen();
        server.set_peer_sockets_max(1);
        let (held, mut connections) = tokio::sync::mpsc::unbounded_channel();
        let accepting = server.clone();
        tokio::spawn(async move {
            while let Some(incoming) = accepting.accept().await {
                let held = held.clone();
                incoming.spawn(async move |incoming| {
                    if let Ok(connection) = incoming.finish().await {
                        let is_on_peer_socket = thread::current().name() == Some("peer socket");
                        held.send((connection, is_on_peer_socket)).unwrap();
                    }
                });
            }
        });
        let client = run.client();
        client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap().close(0, "for a while");
        let (_first, is_on_peer_socket) = connections.recv().await.unwrap();
        assert!(is_on_peer_socket);
        // The limit is one peer socket, so once another client gets one, the first must have been closed.
        while {
            run.client().connect(address, SERVER, LONG_TIMEOUT).await.unwrap().close(0, "tried");
            !connections.recv().await.unwrap().1
        } {}
        client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
    })
    .await;
}

fn two_servers(authority: &RunAuthority) -> ([Role; 2], [Endpoint; 2]) {
    let roles = [0, 1].map(|number| Role::Server(ServerId(number)));
    let listen =
        |role| Endpoint::bind(loopback(), &authority.issue(role).unwrap(), &Limits::default()).unwrap();
    (roles, roles.map(listen))
}

/// Packets between the two servers must not be routed to a peer socket that does not know their connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_servers_connect_to_each_other() {
    bounded(async {
        let authority = RunAuthority::new("test").unwrap();
        let (roles, both) = two_servers(&authority);
        let addresses = [0, 1].map(|i| both[i].local_address().unwrap());
        let mut threads = [0, 1].map(|i| echo(&both[i]));
        // One server connects before peer sockets are enabled.
        let joined = both[1].connect(addresses[0], roles[0], LONG_TIMEOUT).await.unwrap();
        both.iter().for_each(|endpoint| endpoint.set_peer_sockets_max(8));
        exchange(&joined).await;
        threads[0].recv().await.unwrap();
        let mut open = vec![joined];
        for round in 0..3 {
            for (i, other) in [(0, 1), (1, 0)] {
                let connection = both[i].connect(addresses[other], roles[other], LONG_TIMEOUT).await.unwrap();
                exchange(&connection).await;
                assert_eq!(threads[other].recv().await.unwrap(), "peer socket", "round {round}");
                open.push(connection);
            }
        }
        tokio::time::sleep(Duration::from_millis(600)).await;
        assert!(open.iter().all(|connection| !connection.is_closed()));
    })
    .await;
}

/// A peer socket would capture the packets of the peer's existing connection on the main socket. A delayed
/// packet of that connection can also look like a new connection attempt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_on_main_socket_gets_no_peer_socket() {
    bounded(async {
        let authority = RunAuthority::new("test").unwrap();
        let (roles, both) = two_servers(&authority);
        let addresses = [0, 1].map(|i| both[i].local_address().unwrap());
        let mut threads = [0, 1].map(|i| echo(&both[i]));
        let joined = both[1].connect(addresses[0], roles[0], LONG_TIMEOUT).await.unwrap();
        both[1].set_peer_sockets_max(8);
        // This connection comes from the address that server 1 is already connected to.
        let back = both[0].connect(addresses[1], roles[1], LONG_TIMEOUT).await.unwrap();
        exchange(&back).await;
        assert_ne!(threads[1].recv().await.unwrap(), "peer socket");
        exchange(&joined).await;
        assert_ne!(threads[0].recv().await.unwrap(), "peer socket");
        // The same applies if the remote peer opened the existing connection.
        both[0].set_peer_sockets_max(8);
        let client =
            Endpoint::client(&authority.issue(Role::Worker(WorkerId(0))).unwrap(), &Limits::default())
                .unwrap();
        both[1].set_peer_sockets_max(0);
        let first = client.connect(addresses[1], roles[1], LONG_TIMEOUT).await.unwrap();
        both[1].set_peer_sockets_max(8);
        let second = client.connect(addresses[1], roles[1], LONG_TIMEOUT).await.unwrap();
        for connection in [&second, &first] {
            exchange(connection).await;
            assert_ne!(threads[1].recv().await.unwrap(), "peer socket");
        }
        assert!([joined, back, first, second].iter().all(|connection| !connection.is_closed()));
    })
    .await;
}
