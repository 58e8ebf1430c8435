//! Tests which peers may connect, the errors that rejected peers get, and that those peers do not affect
//! other connections.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use windlass_common::ids::{ServerId, WorkerId};
use windlass_transport::{
    ConnectionLost, Endpoint, Limits, Priority, Role, RunAuthority, TransportError, quic_config, resolve,
};

use crate::support::{
    LONG_TIMEOUT, Run, SERVER, WORKER, accept_all, bounded, loopback, manually_driven_runtime, pair,
};

#[tokio::test]
async fn both_sides_know_each_other_by_certificate() {
    bounded(async {
        let pair = pair(Limits::default()).await;
        assert_eq!(pair.accepted.peer(), WORKER);
        assert_eq!(pair.opened.peer(), SERVER);
        assert_eq!(pair.opened.remote_address(), pair.server.local_address().unwrap());
        assert!(
            pair.accepted.remote_address().is_ipv4(),
            "an IPv4 peer must be reported with an IPv4 address"
        );
        assert!(!pair.opened.is_closed());
        assert_eq!((pair.server.role(), pair.client.role()), (SERVER, WORKER));
    })
    .await;
}

#[tokio::test]
async fn a_server_may_connect_to_a_server_and_from_its_own_port() {
    bounded(async {
        let authority = RunAuthority::new("run").unwrap();
        let limits = Limits::default();
        let bind = |number| {
            let identity = authority.issue(Role::Server(ServerId(number))).unwrap();
            Endpoint::bind(loopback(), &identity, &limits).unwrap()
        };
        let (one, two) = (bind(1), bind(2));
        let mut accepted = accept_all(&two);
        let address = two.local_address().unwrap();
        let opened = one.connect(address, Role::Server(ServerId(2)), LONG_TIMEOUT).await.unwrap();
        let accepted = accepted.recv().await.unwrap().unwrap();
        assert_eq!(accepted.peer(), Role::Server(ServerId(1)));
        assert_eq!(accepted.remote_address(), one.local_address().unwrap());
        drop(opened);
    })
    .await;
}

#[tokio::test]
async fn worker_of_another_run_is_rejected_without_affecting_others() {
    bounded(async {
        let (run, other) = (Run::new(), Run::new());
        let (server, address) = run.listen();
        let mut accepted = accept_all(&server);
        let error = other.client().connect(address, SERVER, LONG_TIMEOUT).await.unwrap_err();
        assert!(matches!(error, TransportError::Rejected { .. }), "{error:?}");
        let text = error.to_string();
        let expected = format!(
            "server-0 at {address}: its certificate was issued by another run's certificate authority"
        );
        assert!(text.starts_with(&expected), "{text}");
        let text = accepted.recv().await.unwrap().unwrap_err().to_string();
        assert!(text.contains("the handshake with 127.0.0.1:"), "{text}");

        run.client().connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
        assert_eq!(accepted.recv().await.unwrap().unwrap().peer(), WORKER);
    })
    .await;
}

#[tokio::test]
async fn unexpected_server_is_rejected_immediately() {
    bounded(async {
        let run = Run::new();
        let (server, address) = run.listen();
        let _accepted = accept_all(&server);
        let text = run
            .client()
            .connect(address, Role::Server(ServerId(1)), LONG_TIMEOUT)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            text.starts_with(&format!("server-1 at {address}: its certificate is not valid for this peer")),
            "{text}"
        );
        assert!(text.contains("server-0.windlass") && text.contains("server-1.windlass"), "{text}");
    })
    .await;
}

#[tokio::test]
async fn worker_cannot_impersonate_server() {
    bounded(async {
        let run = Run::new();
        let posing = Endpoint::bind(loopback(), &run.worker, &run.limits).unwrap();
        let _accepted = accept_all(&posing);
        let address = posing.local_address().unwrap();
        let error = run.client().connect(address, WORKER, LONG_TIMEOUT).await.unwrap_err();
        assert!(matches!(error, TransportError::Rejected { .. }), "{error:?}");
    })
    .await;
}

#[tokio::test]
async fn garbage_and_plaintext_are_ignored() {
    bounded(async {
        let run = Run::new();
        let (server, address) = run.listen();
        let mut accepted = accept_all(&server);
        let socket = UdpSocket::bind(loopback()).unwrap();
        // A QUIC version 1 long header followed by random bytes is the closest imitation of a real Initial
        // packet.
        let mut initial = vec![0xc3, 0, 0, 0, 1, 8, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0x44, 0x9e];
        initial.extend((0..1200).map(|i: u32| i.wrapping_mul(2_654_435_761).to_be_bytes()[0]));
        for datagram in
            [&b""[..], b"x", b"GET / HTTP/1.1\r\n\r\n", &[0xff; 1400], &[0x40; 1400], &[0; 65_000], &initial]
        {
            socket.send_to(datagram, address).unwrap();
        }
        let opened = run.client().connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
        let connection = loop {
            // The fake packet may cause a failed handshake, but must have no other effect.
            if let Ok(connection) = accepted.recv().await.unwrap() {
                break connection;
            }
        };
        assert_eq!(connection.peer(), WORKER);
        drop(opened);
    })
    .await;
}

#[tokio::test]
async fn connect_timeout_reports_address() {
    bounded(async {
        let run = Run::new();
        let silent = UdpSocket::bind(loopback()).unwrap();
        let address = silent.local_addr().unwrap();
        let error = run.client().connect(address, SERVER, Duration::from_millis(1500)).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("could not reach server-0 at {address} within 1.5 s: no response")
        );
    })
    .await;
}

#[tokio::test]
async fn connecting_before_the_server_is_up_succeeds_once_it_is() {
    bounded(async {
        let run = Run::new();
        let placeholder = tokio::net::UdpSocket::bind(loopback()).await.unwrap();
        let address = placeholder.local_addr().unwrap();
        let client = run.client();
        let connecting = tokio::spawn(async move { client.connect(address, SERVER, LONG_TIMEOUT).await });
        // A datagram on the placeholder socket proves that the client has started connecting.
        placeholder.recv_from(&mut [0; 2000]).await.unwrap();
        drop(placeholder);
        let server = Endpoint::bind(address, &run.server, &run.limits).unwrap();
        let mut accepted = accept_all(&server);
        assert_eq!(connecting.await.unwrap().unwrap().peer(), SERVER);
        assert_eq!(accepted.recv().await.unwrap().unwrap().peer(), WORKER);
    })
    .await;
}

#[tokio::test]
async fn full_server_rejects_until_connection_closes() {
    bounded(async {
        let mut run = Run::new();
        run.limits.connections = 1;
        let (server, address) = run.listen();
        let mut accepted = accept_all(&server);
        let first = run.client();
        let connection = first.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
        let second = run.client();
        let error = second.connect(address, SERVER, Duration::from_millis(300)).await.unwrap_err();
        let expected = format!(
            "could not reach server-0 at {address} within 0.3 s: it is not accepting connections yet"
        );
        assert_eq!(error.to_string(), expected);

        connection.close(7, "making room");
        let lost = accepted.recv().await.unwrap().unwrap().closed().await;
        assert_eq!(lost.to_string(), "the peer closed the connection: making room (code 7)");
        second.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn last_connection_slots_require_address_validation() {
    bounded(async {
        let mut run = Run::new();
        run.limits.connections = 3;
        let (server, address) = run.listen();
        let mut accepted = accept_all(&server);
        let mut kept = Vec::new();
        for _ in 0..3 {
            kept.push(run.client().connect(address, SERVER, LONG_TIMEOUT).await.unwrap());
            kept.push(accepted.recv().await.unwrap().unwrap());
        }
        let error = run.client().connect(address, SERVER, Duration::from_millis(300)).await.unwrap_err();
        assert!(error.to_string().ends_with("it is not accepting connections yet"), "{error}");
    })
    .await;
}

#[tokio::test]
async fn peer_closed_right_after_accept_sees_close_reason() {
    bounded(async {
        let run = Run::new();
        let (server, address) = run.listen();
        for _ in 0..20 {
            let client = run.client();
            let (_, opened) = tokio::join!(
                async {
                    server.accept().await.unwrap().finish().await.unwrap().close(4, "not in this plan\n")
                },
                client.connect(address, SERVER, LONG_TIMEOUT),
            );
            let lost = opened.unwrap().closed().await;
            assert_eq!(lost.to_string(), "the peer closed the connection: not in this plan  (code 4)");
        }
    })
    .await;
}

#[tokio::test]
async fn bind_error_names_address() {
    let run = Run::new();
    let (_server, address) = run.listen();
    let text = Endpoint::bind(address, &run.server, &run.limits).unwrap_err().to_string();
    assert_eq!(
        text,
        format!(
            "could not listen on {address}: the port is in use; hint: choose another port, or stop the \
             process that uses it"
        )
    );
    let foreign: SocketAddr = "192.0.2.1:0".parse().unwrap();
    let text = Endpoint::bind(foreign, &run.server, &run.limits).unwrap_err().to_string();
    assert_eq!(text, "could not listen on 192.0.2.1:0: this machine does not have that address");
}

#[test]
fn an_endpoint_outside_a_runtime_is_an_error() {
    let run = Run::new();
    let error = Endpoint::bind(loopback(), &run.server, &run.limits).unwrap_err();
    assert_eq!(error.to_string(), "an endpoint must be created inside a tokio runtime");
}

#[tokio::test]
async fn invalid_limits_are_rejected_on_bind() {
    let run = Run::with_limits(Limits { connections: 1000, ..Limits::default() });
    let text = Endpoint::bind(loopback(), &run.server, &run.limits).unwrap_err().to_string();
    assert!(
        text.starts_with("1000 connections with windows of 104 MiB each could hold 104000 MiB"),
        "{text}"
    );
}

#[tokio::test]
async fn unfinished_handshake_does_not_block_others() {
    bounded(async {
        let run = Run::new();
        let (server, address) = run.listen();
        let slow = run.client();
        let slow = tokio::spawn(async move { slow.connect(address, SERVER, LONG_TIMEOUT).await });
        // Leave this handshake unfinished while another client connects.
        let first = server.accept().await.unwrap();
        let mut accepted = accept_all(&server);
        let client = run.client();
        let _opened = client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
        assert_eq!(accepted.recv().await.unwrap().unwrap().peer(), WORKER);
        drop(first);
        slow.await.unwrap().unwrap();
    })
    .await;
}

/// Sends the first packet of a real handshake from a socket that sends nothing else, and waits for the response.
async fn start_stalled_handshake(run: &Run, server: SocketAddr) -> tokio::net::UdpSocket {
    let catcher = tokio::net::UdpSocket::bind(loopback()).await.unwrap();
    let (client, address) = (run.client(), catcher.local_addr().unwrap());
    let connecting = tokio::spawn(async move { client.connect(address, SERVER, LONG_TIMEOUT).await });
    let mut packet = [0; 2000];
    let length = catcher.recv(&mut packet).await.unwrap();
    connecting.abort();
    catcher.send_to(&packet[..length], server).await.unwrap();
    while catcher.recv_from(&mut packet).await.unwrap().1 != server {}
    catcher
}

#[tokio::test]
async fn only_64_handshakes_begin_for_peers_that_have_not_proved_their_address() {
    bounded(async {
        let mut run = Run::with_limits(Limits {
            handshake_timeout: LONG_TIMEOUT,
            idle_timeout: LONG_TIMEOUT,
            ..Limits::default()
        });
        (run.limits.connections, run.limits.window_when_full) = (2048, Some(1 << 20));
        let (server, address) = run.listen();
        let (mut started, mut silent) = (Vec::new(), Vec::new());
        tokio::select! {
            () = async { loop { started.push(server.accept().await) } } => {}
            () = async { for _ in 0..100 { silent.push(start_stalled_handshake(&run, address).await) } } => {}
        }
        assert_eq!(started.len(), 64);

        let mut accepted = accept_all(&server);
        let _opened = run.client().connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
        assert_eq!(accepted.recv().await.unwrap().unwrap().peer(), WORKER);
    })
    .await;
}

#[tokio::test]
async fn stalled_handshake_times_out_without_affecting_others() {
    bounded(async {
        let run =
            Run::with_limits(Limits { handshake_timeout: Duration::from_millis(500), ..Limits::default() });
        let (server, address) = run.listen();
        let mut accepted = accept_all(&server);
        let catcher = start_stalled_handshake(&run, address).await;
        let catch_address = catcher.local_addr().unwrap();

        // The server has responded to the stalled client and is waiting for it. Meanwhile, a normal client
        // can connect.
        let client = run.client();
        let _opened = client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
        let (mut served, mut given_up) = (false, None);
        while given_up.is_none() {
            match accepted.recv().await.unwrap() {
                Ok(connection) => served = connection.peer() == WORKER,
                Err(error) => given_up = Some(error.to_string()),
            }
        }
        assert!(served, "the stalled handshake delayed the normal client");
        let expected = format!("the handshake with {catch_address} failed: it did not finish within 0.5 s");
        assert_eq!(given_up.unwrap(), expected);
    })
    .await;
}

#[tokio::test]
async fn protocol_mismatch_fails_on_both_sides() {
    use quic_config::quinn;
    bounded(async {
        let run = Run::new();
        let (server, address) = run.listen();
        let mut accepted = accept_all(&server);
        // A plain quinn client connects with the run's TLS configuration, but not with a generic one.
        let plain = quic_config::endpoint(loopback(), &run.worker, &run.limits).unwrap();
        let connection = plain.connect(address, "server-0.windlass").unwrap().await.unwrap();
        assert_eq!(accepted.recv().await.unwrap().unwrap().peer(), WORKER);
        drop(connection);

        let roots = std::sync::Arc::new(quinn::rustls::RootCertStore::empty());
        #[expect(deprecated, reason = "ring is the only provider that Windlass builds")]
        let provider = std::sync::Arc::new(quinn::rustls::crypto::ring::default_provider());
        let tls = quinn::rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&quinn::rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
        let config = quinn::ClientConfig::new(std::sync::Arc::new(crypto));
        let error = plain.connect_with(config, address, "server-0.windlass").unwrap().await.unwrap_err();
        assert!(error.to_string().contains("error 120"), "{error}");
        let text = accepted.recv().await.unwrap().unwrap_err().to_string();
        assert!(text.contains("the peer uses a different protocol version; install the same version of Windlass on all nodes"), "{text}");
    })
    .await;
}

#[tokio::test]
async fn shutdown_notifies_peers_and_ends_all_waits() {
    bounded(async {
        let pair = pair(Limits::default()).await;
        let address = pair.server.local_address().unwrap();
        let accepting = tokio::spawn({
            let server = pair.server.clone();
            async move { server.accept().await.is_none() }
        });
        pair.server.shutdown(Duration::from_secs(10)).await;
        assert!(accepting.await.unwrap());
        let lost = pair.opened.closed().await;
        let reason = "the process is shutting down".to_owned();
        assert_eq!(lost, ConnectionLost::ClosedByPeer { code: 0, reason });
        assert!(pair.opened.is_closed());
        assert_eq!(pair.opened.open_stream(Priority::Normal).await.unwrap_err(), lost);
        assert_eq!(pair.accepted.closed().await, ConnectionLost::ClosedLocally);
        let error = pair.server.connect(address, SERVER, LONG_TIMEOUT).await.unwrap_err();
        assert!(matches!(error, TransportError::Closed), "{error:?}");
    })
    .await;
}

#[test]
fn a_peer_that_vanishes_is_noticed_after_the_idle_timeout() {
    let run = Run::with_limits(Limits { idle_timeout: Duration::from_secs(2), ..Limits::default() });
    let (here, there) = (manually_driven_runtime(), manually_driven_runtime());
    let (server, address) = here.block_on(async { run.listen() });
    let client = there.block_on(async { run.client() });
    // The client's runtime is suspended once both sides are connected, so it neither sends nor acknowledges
    // anything.
    let (accepted, until_accepted) = tokio::sync::oneshot::channel::<()>();
    let peer = std::thread::spawn(move || {
        let connection = there.block_on(bounded(async {
            let connection = client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
            until_accepted.await.unwrap();
            connection
        }));
        (there, client, connection)
    });
    let lost = here.block_on(bounded(async {
        let connection = server.accept().await.unwrap().finish().await.unwrap();
        accepted.send(()).unwrap();
        connection.closed().await
    }));
    assert_eq!(lost, ConnectionLost::TimedOut);
    drop(peer.join().unwrap());
}

#[tokio::test]
async fn keep_alives_hold_idle_connection_open() {
    bounded(async {
        let pair = pair(Limits { idle_timeout: Duration::from_secs(2), ..Limits::default() }).await;
        // The idle timeout is long enough that a busy machine still sends the keep-alives in time.
        let wait = tokio::time::timeout(Duration::from_secs(5), pair.opened.closed()).await;
        assert!(wait.is_err(), "the connection ended: {wait:?}");
    })
    .await;
}

#[tokio::test]
async fn address_file_that_names_itself_is_rejected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    std::fs::write(path, path).unwrap();
    let error = resolve(path, Duration::ZERO).await.unwrap_err().to_string();
    assert!(error.contains("invalid address"), "{error}");
}

#[tokio::test]
async fn addresses_resolve_or_report_errors() {
    bounded(async {
        for text in ["127.0.0.1:7171", "[::1]:7171"] {
            assert_eq!(resolve(text, LONG_TIMEOUT).await.unwrap().to_string(), text);
        }
        assert!(resolve("localhost:7171", LONG_TIMEOUT).await.unwrap().ip().is_loopback());
        for text in
            ["", "localhost", ":7171", "localhost:", "localhost:port", "localhost:70000", "a b:1", "::1:7171"]
        {
            let error = resolve(text, LONG_TIMEOUT).await.unwrap_err().to_string();
            assert_eq!(
                error,
                format!("invalid address \"{text}\"; hint: use host:port, such as 127.0.0.1:7171")
            );
        }
        let error = resolve("nowhere.invalid:1", Duration::from_millis(200)).await.unwrap_err().to_string();
        assert!(error.starts_with("could not resolve \"nowhere.invalid:1\" within 0.2 s: "), "{error}");
    })
    .await;
}

#[tokio::test]
async fn peer_roles_are_distinguished() {
    bounded(async {
        let authority = RunAuthority::new("run").unwrap();
        let limits = Limits::default();
        let server = Endpoint::bind(loopback(), &authority.issue(SERVER).unwrap(), &limits).unwrap();
        let address = server.local_address().unwrap();
        let mut accepted = accept_all(&server);
        for role in [Role::Observer, Role::Worker(WorkerId(0)), Role::Worker(WorkerId(u32::MAX))] {
            let client = Endpoint::client(&authority.issue(role).unwrap(), &limits).unwrap();
            // Keep the connection open, or the server might see it close before finishing the handshake.
            let _opened = client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
            assert_eq!(accepted.recv().await.unwrap().unwrap().peer(), role);
        }
    })
    .await;
}
