//! Tracks open connections, and divides the memory and the socket buffer that their peers share.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use windlass_common::plan::Plan;
use windlass_transport::{Connection, Endpoint, Limits, Role};

const MIB: u64 = 1 << 20;
/// The size of the receive and send windows for a peer on this machine, and the least for any other.
const BASE_WINDOW_BYTES: u32 = 8 << 20;
/// The most for a peer on another machine, and the sum for all of them while each has more than the least.
const REMOTE_WINDOW_BYTES_MAX: u32 = 64 << 20;
const REMOTE_WINDOW_BUDGET_BYTES: u32 = 2 << 30;
/// Workers in a plan up to which each peer on this machine gets a socket of its own.
const DEDICATED_SOCKET_WORKERS_MAX: usize = 8;
/// Peers that may have a socket of their own. Other servers and observers connect too, so there are more than
/// workers.
const DEDICATED_SOCKETS_MAX: usize = 2 * DEDICATED_SOCKET_WORKERS_MAX;
/// Bytes that each peer on this machine may always send ahead of the reader. While few are connected, each
/// has a larger share of the socket's buffer.
///
/// The datagrams of such peers are large, and congestion control always allows each sender two in flight. So
/// it cannot keep hundreds of senders from overrunning the buffer. Without this limit the slowest of 256
/// sessions made 0.035 of the mean number of exchanges. A limit that began only after 8 MiB lost 3 % of the
/// packets in the first exchanges.
const LOCAL_WINDOW_BYTES_MIN: usize = 16 << 10;
/// Subtracted from each share for the headers of a datagram and for what Linux adds when it counts the
/// datagram. Linux rounds the sum up to the next power of two, so a few more bytes would fill the buffer
/// twice as fast.
const DATAGRAM_OVERHEAD_BYTES: usize = 1 << 10;
/// The windows of shared memory that the servers of one node have together, at 4 MiB each. Further workers use QUIC.
const SHARED_MEMORY_WINDOWS_MAX: u32 = 128;

/// The limits of a server's endpoint: connections for as many workers, servers and observers as there may be,
/// and for attempts that their peers have given up.
pub fn limits() -> Limits {
    Limits {
        connections: 2048,
        local_stream_window: 4 * MIB,
        receive_window: REMOTE_WINDOW_BYTES_MAX.into(),
        initial_receive_window: (LOCAL_WINDOW_BYTES_MIN - DATAGRAM_OVERHEAD_BYTES) as u64,
        window_when_full: Some(BASE_WINDOW_BYTES.into()),
        window_memory: 32 * 1024 * MIB,
        ..Limits::default()
    }
}

/// The receive and send windows for a peer on another machine, while this many connections are open.
fn remote_windows(open: usize) -> (u32, u64) {
    let share = (REMOTE_WINDOW_BUDGET_BYTES / open.next_power_of_two() as u32)
        .clamp(BASE_WINDOW_BYTES, REMOTE_WINDOW_BYTES_MAX);
    (share, limits().send_window.min(share.into()))
}

/// Gives each peer on this machine a socket of its own, if the plan has few workers. With more workers some
/// peers would go without, and those would be served less.
pub(crate) fn open_peer_sockets(endpoint: &Endpoint, plan: &Plan) {
    let sockets_max =
        if plan.cluster.workers as usize <= DEDICATED_SOCKET_WORKERS_MAX { DEDICATED_SOCKETS_MAX } else { 0 };
    endpoint.set_peer_sockets_max(sockets_max);
}

/// The connections of one lineage. When the run goes back, all of them are closed, and every peer connects
/// again.
pub(crate) struct ConnectionTable {
    streams_max: u32,
    /// One permit for each window of shared memory, unless the plan has none.
    shared_windows: Option<Arc<Semaphore>>,
    inner: Mutex<ConnectionLists>,
}

#[derive(Default)]
struct ConnectionLists {
    open: Vec<Connection>,
    /// Connections with a socket of their own.
    dedicated: Vec<Connection>,
    /// Why the table takes no more connections, once it is closed.
    close_reason: Option<&'static str>,
}

impl ConnectionTable {
    pub(crate) fn new(plan: &Plan) -> Self {
        let cluster = &plan.cluster;
        let windows =
            SHARED_MEMORY_WINDOWS_MAX / cluster.servers.div_ceil(plan.topology.node_count().unwrap_or(1));
        let shared_windows = plan.uses_shared_memory().then(|| Arc::new(Semaphore::new(windows as usize)));
        // With sums per node, a worker's streams for the shards of other servers also end here.
        let for_sums = plan.summed_nodes().map_or(0, |_| 4 * cluster.shards());
        Self { streams_max: cluster.streams_max() + for_sums, shared_windows, inner: Mutex::default() }
    }

    pub(crate) fn add(&self, connection: &Connection) {
        connection.set_streams_max(self.streams_max);
        let mut inner = self.inner.lock();
        if let Some(reason) = inner.close_reason {
            connection.close(0, reason);
            return;
        }
        if let (Some(permits), Role::Worker(_)) = (&self.shared_windows, connection.peer()) {
            tokio::spawn(connection.clone().offer_shared_memory(Arc::clone(permits)));
        }
        let ConnectionLists { open, dedicated, .. } = &mut *inner;
        for connections in [open, dedicated] {
            if connections.len() == connections.capacity() {
                connections.retain(|c| !c.is_closed());
            }
        }
        if connection.is_local() {
            connection.set_send_window(BASE_WINDOW_BYTES.into());
        }
        if connection.has_peer_socket() {
            // This peer has its own socket, so it takes nothing from the share of the others.
            connection.set_receive_window(BASE_WINDOW_BYTES.min(connection.socket_buffer_bytes()));
            inner.dedicated.push(connection.clone());
            return;
        }
        inner.open.push(connection.clone());
        let open = inner.open.len();
        let share = (connection.socket_buffer_bytes() as usize / open.next_power_of_two())
            .max(LOCAL_WINDOW_BYTES_MIN)
            - DATAGRAM_OVERHEAD_BYTES;
        let share = BASE_WINDOW_BYTES.min(share as u32);
        let (remote_receive, remote_send) = remote_windows(open);
        // The share changes only when the number of connections has doubled. Then all connections get the new
        // one.
        let first = if (open - 1).is_power_of_two() { 0 } else { open - 1 };
        for connection in &inner.open[first..] {
            if connection.is_local() {
                connection.set_receive_window(share);
            } else {
                connection.set_receive_window(remote_receive);
                connection.set_send_window(remote_send);
            }
        }
    }

    pub(crate) fn close(&self, reason: &'static str) {
        let mut inner = self.inner.lock();
        inner.close_reason = Some(reason);
        let ConnectionLists { open, dedicated, .. } = &mut *inner;
        for connection in open.drain(..).chain(dedicated.drain(..)) {
            connection.close(0, reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_windows_fit_the_memory_limit_at_every_number_of_connections() {
        let limits = limits();
        limits.check().unwrap();
        assert_eq!(remote_windows(32), (64 << 20, 40 * MIB));
        for open in 1..=limits.connections {
            let (receive, send) = remote_windows(open);
            assert!((u64::from(receive) + send) * open as u64 <= 32 * 1024 * MIB, "{open} connections");
        }
    }
}
