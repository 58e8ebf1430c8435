//! Connects to a peer that takes long to answer.

use std::time::Duration;

use tokio::time::Instant;

use super::network::{Conditions, Network};
use super::scene::{SERVER, address, endpoint, worker};

#[test]
fn a_peer_that_takes_longer_than_a_second_to_answer_is_reached() {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let delay = Duration::from_millis(650);
        let network = Network::begin(1, Conditions { delay: (delay, delay), ..Conditions::good() });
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
        let begun = Instant::now();
        client.connect(address(SERVER), SERVER, Duration::from_secs(10)).await.unwrap();
        assert!(begun.elapsed() < Duration::from_secs(6), "{:?}", begun.elapsed());
    });
}

#[test]
fn a_peer_that_defers_connections_is_waited_for_until_it_falls_silent() {
    const WITHIN: Duration = Duration::from_secs(5);
    const LOADING: Duration = Duration::from_secs(60);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let network = Network::begin(1, Conditions::good());
        let (server, client) = (endpoint(&network, 1, SERVER), endpoint(&network, 1, worker(0)));
        let begun = Instant::now();
        let deferring = async {
            while begun.elapsed() < LOADING {
                server.accept().await.unwrap().defer().await;
            }
            // The handshake of this attempt is never completed.
            server.accept().await.unwrap()
        };
        let (connected, _) = tokio::join!(client.connect(address(SERVER), SERVER, WITHIN), deferring);
        assert!(connected.is_err());
        assert!((LOADING..LOADING + 3 * WITHIN).contains(&begun.elapsed()), "{:?}", begun.elapsed());
    });
}
