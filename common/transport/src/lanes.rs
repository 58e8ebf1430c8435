//! Spreads the large payloads of a connection over several threads.
//!
//! QUIC's cost is mostly per packet, and one thread handles all packets of a connection. A *lane* is a further
//! connection to the same peer and port, which another thread drives at each end. A stream's headers stay on the main
//! connection, with a record for each piece of payload that names its lane. The stream therefore keeps its order, and
//! its users notice no difference. A connection and its lanes end together.

mod dialer;
mod inboxes;
mod policy;
mod reader;
mod registry;
mod ticket;
mod writer;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::timeout;

pub(crate) use dialer::LaneDialer;
pub use policy::{LanePolicy, network_threads_from_environment};
pub(crate) use reader::LaneReader;
pub(crate) use registry::LaneRegistry;
pub(crate) use ticket::LaneTicket;
pub(crate) use writer::LaneWriter;

use crate::limits::{LANES_MAX, Limits};
use crate::meter::FrameCounters;
use crate::write_queue::WriteQueue;
use inboxes::Inboxes;

/// How long a connection outlives a lane. The peer may have closed both, and its reason is the more useful one.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_millis(250);

/// The lanes of one connection. Most connections have none.
#[derive(Debug)]
pub(crate) struct Lanes {
    main: quinn::Connection,
    slots: [OnceLock<Lane>; LANES_MAX],
    /// Whether a lane has been requested, so that the peer's streams may consist of records.
    is_requested: AtomicBool,
    /// The slot after the one that carried the last piece.
    next_slot: AtomicUsize,
    inboxes: Arc<Inboxes>,
    /// The flow-control windows of the main connection, which the lanes divide among themselves.
    receive_window: AtomicU64,
    send_window: AtomicU64,
}

#[derive(Debug)]
struct Lane {
    connection: quinn::Connection,
    /// The number of lanes that were requested with this one.
    count: u64,
    write_queue: WriteQueue,
    task: AbortHandle,
}

impl Lanes {
    pub(crate) fn new(main: &quinn::Connection, counters: &Arc<FrameCounters>, limits: &Limits) -> Arc<Self> {
        Arc::new(Self {
            main: main.clone(),
            slots: Default::default(),
            is_requested: AtomicBool::new(false),
            next_slot: AtomicUsize::new(0),
            inboxes: Arc::new(Inboxes::new(Arc::clone(counters))),
            receive_window: limits.receive_window.into(),
            send_window: limits.send_window.into(),
        })
    }

    /// The QUIC connections of the lanes.
    pub(crate) fn connections(&self) -> impl Iterator<Item = &quinn::Connection> {
        self.slots.iter().filter_map(|slot| Some(&slot.get()?.connection))
    }

    pub(crate) fn set_receive_window(&self, bytes: u32) {
        self.receive_window.store(bytes.into(), Relaxed);
        self.divide_windows();
    }

    pub(crate) fn set_send_window(&self, bytes: u64) {
        self.send_window.store(bytes, Relaxed);
        self.divide_windows();
    }

    fn divide_windows(&self) {
        for Lane { connection, count, .. } in self.slots.iter().filter_map(OnceLock::get) {
            let receive = u32::try_from(self.receive_window.load(Relaxed) / count).unwrap_or(u32::MAX);
            connection.set_receive_window(receive.into());
            connection.set_send_window(self.send_window.load(Relaxed) / count);
        }
    }

    /// Adds an established lane. The current runtime must be the one that drives it.
    fn attach(&self, ticket: LaneTicket, connection: &quinn::Connection) {
        self.slots[usize::from(ticket.index)].get_or_init(|| {
            let inboxes = Arc::clone(&self.inboxes);
            let task =
                tokio::spawn(serve(self.main.clone(), connection.clone(), ticket.index.into(), inboxes));
            Lane {
                connection: connection.clone(),
                count: ticket.count.into(),
                write_queue: WriteQueue::default(),
                task: task.abort_handle(),
            }
        });
        self.divide_windows();
    }

    /// Returns each lane in turn, with its index.
    fn next_lane(&self) -> Option<(usize, &Lane)> {
        let mut indices = (self.next_slot.load(Relaxed)..).take(LANES_MAX).map(|index| index % LANES_MAX);
        let (index, lane) = indices.find_map(|index| Some((index, self.slots[index].get()?)))?;
        self.next_slot.store(index + 1, Relaxed);
        Some((index, lane))
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        // The task would keep the main connection open.
        self.task.abort();
        self.connection.close(0u32.into(), b"");
    }
}

/// Receives a lane's streams until it or the main connection ends, and then closes the other.
async fn serve(main: quinn::Connection, lane: quinn::Connection, index: usize, inboxes: Arc<Inboxes>) {
    let receiving = async {
        while let Ok(stream) = lane.accept_uni().await {
            tokio::spawn(Arc::clone(&inboxes).receive(index, stream));
        }
    };
    tokio::select! {
        () = receiving => if timeout(CLOSE_REASON_TIMEOUT, main.closed()).await.is_err() {
            main.close(0u32.into(), b"the connection of a network thread has failed");
        },
        _ = main.closed() => lane.close(0u32.into(), b""),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use windlass_common::ids::{ServerId, WorkerId};

    use super::*;
    use crate::{Endpoint, Role, RunAuthority};

    #[tokio::test]
    async fn a_lane_of_another_worker_is_rejected_and_its_failure_ends_the_connection() {
        let (run, limits, within) =
            (RunAuthority::new("run").unwrap(), Limits::default(), Duration::from_secs(60));
        let roles = [Role::Server(ServerId(0)), Role::Worker(WorkerId(0)), Role::Worker(WorkerId(1))];
        let [server, worker, other] = roles.map(|role| {
            let endpoint =
                Endpoint::bind((Ipv4Addr::LOCALHOST, 0).into(), &run.issue(role).unwrap(), &limits).unwrap();
            endpoint.enable_lanes(LanePolicy::fixed(2));
            endpoint
        });
        let (accepted, opened) =
            tokio::join!(async { server.accept().await.unwrap().finish().await.unwrap() }, async {
                worker.connect(server.local_address().unwrap(), roles[0], within).await.unwrap()
            },);
        tokio::select! {
            () = other.open_lanes(&opened) => {}
            _ = server.accept() => panic!("a lane was accepted as a connection"),
        }
        let reason = timeout(within, accepted.closed()).await.unwrap().to_string();
        assert!(reason.contains("network thread has failed"), "{reason}");
        assert_eq!(accepted.lanes.connections().count(), 0);
    }
}
