//! Tracks open connections, and divides the memory and the socket buffer that their peers share.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use windlass_common::plan::Plan;
use windlass_transport::{Connection, Endpoint, LanePolicy, Limits, Role, TransportError};

const MIB: u64 = 1 << 20;
/// The receive and send window size for a peer on this machine, and the minimum for a remote peer.
const BASE_WINDOW_BYTES: u32 = 8 << 20;
/// The maximum window size for a remote peer. All remote peers share `REMOTE_WINDOW_BUDGET_BYTES`, as long as
/// that gives each more than the minimum.
const REMOTE_WINDOW_BYTES_MAX: u32 = 64 << 20;
/// The total flow-control window that is divided among remote peers.
const REMOTE_WINDOW_BUDGET_BYTES: u32 = 2 << 30;
/// The maximum number of planned workers for which each peer on this machine gets a dedicated socket.
const DEDICATED_SOCKET_WORKERS_MAX: usize = 8;
/// The maximum number of dedicated sockets. It exceeds the number of workers because other servers and
/// observers also connect.
const DEDICATED_SOCKETS_MAX: usize = 2 * DEDICATED_SOCKET_WORKERS_MAX;
/// The minimum receive window for a peer on this machine. With few connections, each peer gets a larger
/// fraction of the socket buffer.
///
/// Local peers send large datagrams, and congestion control always allows each sender two in flight, so it
/// cannot prevent hundreds of senders from overflowing the buffer. Without this window limit, the slowest of
/// 256 sessions completed 0.035 times the mean number of exchanges. With a limit that took effect only after
/// 8 MiB, 3% of the packets in the first exchanges were lost.
const LOCAL_WINDOW_BYTES_MIN: usize = 16 << 10;
/// The allowance for datagram headers and Linux's accounting overhead, which is subtracted from each local
/// peer's window. Linux rounds a datagram's total size up to the next power of two, so a few extra bytes
/// would fill the buffer twice as fast.
const DATAGRAM_OVERHEAD_BYTES: usize = 1 << 10;
/// The maximum number of 4 MiB shared-memory windows across all servers of one node. Additional workers use
/// QUIC.
const SHARED_MEMORY_WINDOWS_MAX: u32 = 128;

/// Returns the limits for a server's endpoint. They allow connections for the maximum number of workers,
/// servers and observers, plus connection attempts that peers have abandoned.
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

/// Returns the receive and send window sizes for a remote peer, given the number of `open` connections.
fn remote_windows(open: usize) -> (u32, u64) {
    let share = (REMOTE_WINDOW_BUDGET_BYTES / open.next_power_of_two() as u32)
        .clamp(BASE_WINDOW_BYTES, REMOTE_WINDOW_BYTES_MAX);
    (share, limits().send_window.min(share.into()))
}

/// Enables lanes, and gives each peer on this machine a dedicated socket if the plan has few workers. With more, some
/// peers would have none and would get less throughput than the others.
pub(crate) fn enable_network_threads(endpoint: &Endpoint, plan: &Plan) -> Result<(), TransportError> {
    let sockets_max =
        if plan.cluster.workers as usize <= DEDICATED_SOCKET_WORKERS_MAX { DEDICATED_SOCKETS_MAX } else { 0 };
    endpoint.set_peer_sockets_max(sockets_max);
    LanePolicy::for_plan(plan)?.into_iter().for_each(|policy| endpoint.enable_lanes(policy));
    Ok(())
}

/// The open connections of one lineage. When the run rolls back, all of them are closed and every peer
/// reconnects.
pub(crate) struct ConnectionTable {
    /// The maximum number of concurrent streams per connection.
    streams_max: u32,
    /// One permit per shared-memory window. `None` if the plan does not use shared memory.
    shared_windows: Option<Arc<Semaphore>>,
    /// The tracked connections, and whether new ones are still accepted.
    inner: Mutex<ConnectionLists>,
}

/// The connections of a `ConnectionTable`, grouped by the kind of socket that they use.
#[derive(Default)]
struct ConnectionLists {
    /// The connections that share the server's main socket.
    open: Vec<Connection>,
    /// The connections that have a dedicated socket.
    dedicated: Vec<Connection>,
    /// The reason for rejecting new connections, set when the table is closed.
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
            // This peer has a dedicated socket, so it uses none of the shared socket buffer.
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
        // Window sizes change only when the number of connections passes a power of two. In that case, update
        // all connections.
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
