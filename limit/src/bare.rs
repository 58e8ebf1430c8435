//! Exchanges the same bytes over bare quinn: the same endpoints, windows and MTU, and nothing of Windlass
//! above them.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use windlass_common::ids::ServerId;
use windlass_transport::quic_config::{self, quinn};
use windlass_transport::{Identity, Limits, Role};

use crate::cpu::cpu_time;

/// The time that a series of exchanges took.
#[derive(Clone, Copy, Debug)]
pub struct ExchangeTimes {
    /// Wall time.
    pub wall: Duration,
    /// Processor time of this process, servers and clients together.
    pub cpu: Duration,
    /// Exchanges of all clients together.
    pub exchanges: u64,
}

impl ExchangeTimes {
    /// Exchanges per second, all clients together.
    pub fn per_second(&self) -> f64 {
        self.exchanges as f64 / self.wall.as_secs_f64()
    }

    /// Processor seconds of one exchange, both ends together.
    pub fn core_seconds(&self) -> f64 {
        self.cpu.as_secs_f64() / self.exchanges as f64
    }
}

/// Bytes of a push, and of the values pulled for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PayloadSizes {
    /// From the worker.
    pub up: usize,
    /// To the worker.
    pub down: usize,
}

/// Starts a server that reads a push from each stream and answers with the values of a pull, again and again.
/// As in a run, clients share a thread only if there are more of them than cores. Client i is to use address
/// i, and clients beyond the last address begin again with the first.
///
/// # Errors
/// If an endpoint cannot be made.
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

/// This many bytes to send, in memory of their own as those of a run. A large buffer of zeros that was never
/// written to is one page for the processor, so that copying it is faster than sending anything would be.
fn resident_buffer(bytes: usize) -> Bytes {
    Bytes::from(vec![1; bytes])
}

/// Runs `exchanges` push-pulls on each of several clients at once, each with a thread and a runtime as a
/// worker has.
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
        let server = servers[client % servers.len()];
        let mut client = Client::connect(server, &identities[client], payload)?;
        Ok(move || client.exchange())
    })
}

/// A client with a runtime like that of a worker.
#[derive(Debug)]
pub struct Client {
    runtime: tokio::runtime::Runtime,
    send: quinn::SendStream,
    receive: quinn::RecvStream,
    gradient: Bytes,
    parameters: Vec<u8>,
    _endpoint: quinn::Endpoint,
}

impl Client {
    /// Connects to a server that exchanges the same numbers of bytes.
    ///
    /// # Errors
    /// If it cannot be reached.
    pub fn connect(server: SocketAddr, identity: &Identity, payload: PayloadSizes) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (endpoint, send, receive) = runtime.block_on(async {
            let any = SocketAddr::from(([127, 0, 0, 1], 0));
            let endpoint = quic_config::endpoint(any, identity, &Limits::default())?;
            let name = Role::Server(ServerId(0)).dns_name();
            let connection = endpoint.connect(server, &name)?.await?;
            let (send, receive) = connection.open_bi().await?;
            anyhow::Ok((endpoint, send, receive))
        })?;
        let (gradient, parameters) = (resident_buffer(payload.up), vec![0; payload.down]);
        Ok(Self { runtime, send, receive, gradient, parameters, _endpoint: endpoint })
    }

    /// Makes one push-pull.
    ///
    /// # Errors
    /// If the connection is lost.
    pub fn exchange(&mut self) -> anyhow::Result<()> {
        let Self { runtime, send, receive, gradient, parameters, .. } = self;
        runtime.block_on(async {
            send.write_chunk(gradient.clone()).await?;
            receive.read_exact(parameters).await?;
            anyhow::Ok(())
        })
    }
}

/// Prepares each client on a thread of its own, warms it up, and then has all of them call their function
/// `exchanges` times at once.
///
/// # Errors
/// If one of them fails.
pub fn measure_concurrently<E: FnMut() -> anyhow::Result<()>>(
    clients: usize,
    exchanges: u64,
    prepare: impl Fn(usize) -> anyhow::Result<E> + Sync,
) -> anyhow::Result<ExchangeTimes> {
    const WARM_UP: u64 = 50;
    let ready = std::sync::Barrier::new(clients + 1);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..clients)
            .map(|client| {
                let (prepare, ready) = (&prepare, &ready);
                scope.spawn(move || -> anyhow::Result<()> {
                    let prepared = prepare(client).and_then(|mut exchange| {
                        (0..WARM_UP.min(exchanges)).try_for_each(|_| exchange())?;
                        Ok(exchange)
                    });
                    ready.wait();
                    let mut exchange = prepared?;
                    (0..exchanges).try_for_each(|_| exchange())
                })
            })
            .collect();
        ready.wait();
        let (start, before) = (Instant::now(), cpu_time());
        for thread in threads {
            thread.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
        }
        let (wall, cpu) = (start.elapsed(), cpu_time() - before);
        Ok(ExchangeTimes { wall, cpu, exchanges: exchanges * clients as u64 })
    })
}
