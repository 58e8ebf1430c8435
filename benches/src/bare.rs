//! Benchmarks the traffic of pushes and pulls over plain quinn, without the Windlass protocol.
//!
//! The payload sizes, endpoint configuration, flow-control windows and MTU are the same as in a run.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use windlass_common::ids::ServerId;
use windlass_limit::{ExchangeTimes, PayloadSizes, measure_concurrently, resident_buffer};
use windlass_transport::quic_config::{self, quinn};
use windlass_transport::{Identity, Limits, Role};

/// Starts a server that repeatedly reads a push from each client and replies with a payload the size of a
/// pull.
///
/// Returns one address per server thread. As in a run, clients share a thread only if they outnumber the
/// cores. Client `i` should use address `i` modulo the number of addresses.
///
/// # Errors
/// If an endpoint cannot be created.
pub fn serve(
    identity: &Identity,
    limits: &Limits,
    payload: PayloadSizes,
    clients: usize,
) -> anyhow::Result<Vec<SocketAddr>> {
    let threads = std::thread::available_parallelism()?.get().min(clients);
    let (address_tx, address_rx) = std::sync::mpsc::channel();
    for _ in 0..threads {
        let (identity, limits, address_tx) = (identity.clone(), limits.clone(), address_tx.clone());
        std::thread::spawn(move || -> anyhow::Result<()> {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async move {
                let endpoint =
                    quic_config::endpoint(SocketAddr::from(([127, 0, 0, 1], 0)), &identity, &limits)?;
                address_tx.send(endpoint.local_addr()?)?;
                while let Some(incoming) = endpoint.accept().await {
                    tokio::spawn(async move { echo(incoming.await?, payload).await });
                }
                Ok(())
            })
        });
    }
    let address = |_| {
        address_rx.recv_timeout(Duration::from_secs(10)).context("the QUIC benchmark server did not start")
    };
    (0..threads).map(address).collect()
}

async fn echo(connection: quinn::Connection, payload: PayloadSizes) -> anyhow::Result<()> {
    let (mut send, mut receive) = connection.accept_bi().await?;
    let mut gradient = vec![0; payload.up];
    let parameters = resident_buffer(payload.down);
    loop {
        receive.read_exact(&mut gradient).await?;
        send.write_chunk(parameters.clone()).await?;
    }
}

/// Runs `exchanges` push-pulls on each of several clients concurrently. Like a worker, each client has its
/// own thread and runtime.
///
/// # Errors
/// If a client cannot connect or loses its connection.
pub fn exchange(
    servers: &[SocketAddr],
    identities: &[Identity],
    payload: PayloadSizes,
    exchanges: u64,
) -> anyhow::Result<ExchangeTimes> {
    measure_concurrently(identities.len(), exchanges, |client| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (mut send, mut receive) =
            runtime.block_on(connect(servers[client % servers.len()], &identities[client]))?;
        let (gradient, mut parameters) = (resident_buffer(payload.up), vec![0; payload.down]);
        Ok(move || {
            runtime.block_on(async {
                send.write_chunk(gradient.clone()).await?;
                Ok(receive.read_exact(&mut parameters).await?)
            })
        })
    })
}

async fn connect(
    server: SocketAddr,
    identity: &Identity,
) -> anyhow::Result<(quinn::SendStream, quinn::RecvStream)> {
    let endpoint =
        quic_config::endpoint(SocketAddr::from(([127, 0, 0, 1], 0)), identity, &Limits::default())?;
    let connection = endpoint.connect(server, &Role::Server(ServerId(0)).dns_name())?.await?;
    Ok(connection.open_bi().await?)
}
