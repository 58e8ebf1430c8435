//! Exchanges the bytes of pushes and pulls over a run's transport, without its protocol.
//!
//! As in a run on one node, payloads go through shared memory if the plan allows it, and otherwise over QUIC.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_common::plan::Plan;
use windlass_transport::{
    Endpoint, FrameReceiver, FrameSender, Identity, Incoming, Limits, Priority, Role, RunAuthority,
    RuntimeThread,
};

const SERVER: Role = Role::Server(ServerId(0));
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// The sizes of a push and of the parameters pulled in reply, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PayloadSizes {
    /// The bytes that the worker sends.
    pub up: usize,
    /// The bytes that the worker receives.
    pub down: usize,
}

/// Allocates a send buffer that is backed by physical memory, as in a real run. A large zeroed buffer that
/// was never written maps to a single page, so copying it would be unrealistically fast.
pub fn resident_buffer(bytes: usize) -> Bytes {
    Bytes::from(vec![1; bytes])
}

/// A server that answers each push with a payload the size of a pull.
pub(crate) struct EchoServer {
    /// Clients share a thread only if they outnumber the cores.
    threads: Vec<(SocketAddr, RuntimeThread)>,
    worker: Identity,
    payload: PayloadSizes,
    uses_shared_memory: bool,
}

impl EchoServer {
    pub(crate) fn start(plan: &Plan, payload: PayloadSizes, clients: usize) -> anyhow::Result<Self> {
        let (authority, uses_shared_memory) = (RunAuthority::new("limit")?, plan.uses_shared_memory());
        let start_thread = |_| {
            let identity = authority.issue(SERVER)?;
            RuntimeThread::start("echo", move || async move {
                let limits = windlass_ps::limits();
                let limits = Limits { initial_receive_window: limits.receive_window, ..limits };
                let endpoint = Endpoint::bind((Ipv4Addr::LOCALHOST, 0).into(), &identity, &limits)?;
                let address = endpoint.local_address()?;
                tokio::spawn(async move {
                    while let Some(incoming) = endpoint.accept().await {
                        incoming.spawn(|incoming| echo(incoming, payload, uses_shared_memory));
                    }
                });
                anyhow::Ok((address, std::future::ready(())))
            })
        };
        let count = std::thread::available_parallelism()?.get().min(clients);
        let threads = (0..count).map(start_thread).collect::<anyhow::Result<_>>()?;
        Ok(Self { threads, worker: authority.issue(Role::Worker(WorkerId(0)))?, payload, uses_shared_memory })
    }

    /// Connects the client with this index.
    pub(crate) fn connect(&self, index: usize) -> anyhow::Result<Client> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (sender, receiver) = runtime.block_on(async {
            let (address, _) = self.threads[index % self.threads.len()];
            let endpoint = Endpoint::client(&self.worker, &Limits::default())?;
            let connection = endpoint.connect(address, SERVER, CONNECT_TIMEOUT).await?;
            if self.uses_shared_memory {
                connection.accept_shared_memory().await;
            }
            anyhow::Ok(connection.open_stream(Priority::Normal).await?)
        })?;
        let (gradient, parameters) = (resident_buffer(self.payload.up), vec![0; self.payload.down]);
        Ok(Client { sender, receiver, gradient, parameters, runtime })
    }
}

async fn echo(incoming: Incoming, payload: PayloadSizes, uses_shared_memory: bool) -> anyhow::Result<()> {
    let connection = incoming.finish().await?;
    if uses_shared_memory {
        connection.clone().offer_shared_memory(Arc::new(Semaphore::new(1))).await;
    }
    let (mut sender, mut receiver) = connection.accept_stream().await?;
    let (mut gradient, parameters) = (vec![0; payload.up], resident_buffer(payload.down));
    while receiver.header(0, &mut Default::default()).await?.is_some() {
        receiver.payload(&mut gradient).await?;
        sender.send(&[], [parameters.clone()]).await?;
    }
    Ok(())
}

/// Stands in for a worker, and like a worker, does its own I/O.
pub(crate) struct Client {
    sender: FrameSender,
    receiver: FrameReceiver,
    gradient: Bytes,
    parameters: Vec<u8>,
    runtime: Runtime,
}

impl Client {
    /// Sends one push and reads the reply.
    pub(crate) fn exchange(&mut self) -> anyhow::Result<()> {
        self.runtime.block_on(async {
            self.sender.send(&[], [self.gradient.clone()]).await?;
            self.receiver
                .header(0, &mut Default::default())
                .await?
                .context("the server has ended the stream")?;
            Ok(self.receiver.payload(&mut self.parameters).await?)
        })
    }
}
