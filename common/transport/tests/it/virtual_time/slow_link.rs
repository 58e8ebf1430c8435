//! Tests connecting to a peer that is slow to respond.

use std::time::Duration;

use tokio::time::Instant;

use super::endpoints::{SERVER, address, endpoint, worker};
use super::network::{Conditions, Network};

#[test]
fn a_peer_that_takes_longer_than_a_second_to_answer_is_reached() {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let delay = Duration::from_millis(650);
        let network = Network::start(1, Conditions { delay: (delay, delay), ..Conditions::fault_free() });
        let (server, client) = (endpoint(&network, 1, SERVER), endpoint(&network, 1, worker(0)));
        tokio::spawn(async move {
            while let Some(incoming) = server.accept().await {
                tokio::spawn(async move {
                    let connection = incoming.finish().await;
                    if let Ok(connection) = connection {
                        connection.closed().await;
                    }
                });
            }
        });
        let started = Instant::now();
        client.connect(address(SERVER), SERVER, Duration::from_secs(10)).await.unwrap();
        assert!(started.elapsed() < Duration::from_secs(6), "{:?}", started.elapsed());
    });
}

#[test]
fn a_peer_that_defers_connections_is_waited_for_until_it_falls_silent() {
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
    const LOADING_TIME: Duration = Duration::from_secs(60);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let network = Network::start(1, Conditions::fault_free());
        let (server, client) = (endpoint(&network, 1, SERVER), endpoint(&network, 1, worker(0)));
        let started = Instant::now();
        let deferring = async {
            while started.elapsed() < LOADING_TIME {
                server.accept().await.unwrap().defer().await;
            }
            // The handshake of this attempt is never completed.
            server.accept().await.unwrap()
        };
        let (connected, _) =
            tokio::join!(client.connect(address(SERVER), SERVER, CONNECT_TIMEOUT), deferring);
        assert!(connected.is_err());
        assert!(
            (LOADING_TIME..LOADING_TIME + 3 * CONNECT_TIMEOUT).contains(&started.elapsed()),
            "{:?}",
            started.elapsed()
        );
    });
}
