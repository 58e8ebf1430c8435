//! Tracks open connections, and divides the memory and the socket buffer that their peers share.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use windlass_common::plan::Plan;
use windlass_transport::{Connection, Endpoint, Limits, Role};

const MIB: u64 = 1 << 20;
/// The size of the receive and send windows for a peer on this machine, and the least for any other.
const WINDOW: u32 = 8 << 20;
/// The most for a peer on another machine, and the sum for all of them while each has more than the least.
const FAR_WINDOW_MAX: u32 = 64 << 20;
const FAR_WINDOWS: u32 = 2 << 30;
/// Workers in a plan up to which each peer on this machine gets a socket of its own.
const LANED: usize = 8;
/// Peers that may have a socket of their own. Other servers and observers connect too, so there are more than
/// workers.
const LANES: usize = 2 * LANED;
/// Bytes that each peer on this machine may always send ahead of the reader. While few are connected, each
/// has a larger share of the socket's buffer.
///
/// The datagrams of such peers are large, and congestion control always allows each sender two in flight. So
/// it cannot keep hundreds of senders from overrunning the buffer. Without this limit the slowest of 256
/// sessions made 0.035 of the mean number of exchanges. A limit that began only after 8 MiB lost 3 % of the
/// packets in the first exchanges.
const AHEAD_LEAST: usize = 16 << 10;
/// Subtracted from each share for the headers of a datagram and for what Linux adds when it counts the
/// datagram. Linux rounds the sum up to the next power of two, so a few more bytes would fill the buffer
/// twice as fast.
const NOTED: usize = 1 << 10;
/// The windows of shared memory that the servers of one node have together, at 4 MiB each. Further workers use QUIC.
const SHARED_WINDOWS_MAX: u32 = 128;

/// The limits of a server's endpoint: connections for as many workers, servers and observers as there may be,
/// and for attempts that their peers have given up.
pub fn limits() -> Limits {
    Limits {
        connections: 2048,
        local_stream_window: 4 * MIB,
        receive_window: FAR_WINDOW_MAX.into(),
        first_window: (AHEAD_LEAST - NOTED) as u64,
        window_when_full: Some(WINDOW.into()),
        window_memory: 32 * 1024 * MIB,
        ..Limits::default()
    }
}

/// The receive and send windows for a peer on another machine, while this many connections are open.
fn far_windows(open: usize) -> (u32, u64) {
    let share = (FAR_WINDOWS / open.next_power_of_two() as u32).clamp(WINDOW, FAR_WINDOW_MAX);
    (share, limits().send_window.min(share.into()))
}

/// Gives each peer on this machine a socket of its own, if the plan has few workers. With more workers some
/// peers would go without, and those would be served less.
pub(crate) fn open_peer_sockets(endpoint: &Endpoint, plan: &Plan) {
    let most = if plan.cluster.workers as usize <= LANED { LANES } else { 0 };
    endpoint.set_lanes(most);
}

/// The connections of one lineage. When the run goes back, all of them are closed, and every peer connects
/// again.
pub(crate) struct ConnectionTable {
    streams_max: u32,
    /// One permit for each window of shared memory, unless the plan has none.
    shared_windows: Option<Arc<Semaphore>>,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    open: Vec<Connection>,
    /// Connections with a socket of their own.
    laned: Vec<Connection>,
    /// Why the table takes no more connections, once it is closed.
    closed: Option<&'static str>,
}

impl ConnectionTable {
    pub(crate) fn new(plan: &Plan) -> Self {
        let cluster = &plan.cluster;
        let windows = SHARED_WINDOWS_MAX / cluster.servers.div_ceil(plan.topology.node_count().unwrap_or(1));
        let shared_windows = plan.uses_shared_memory().then(|| Arc::new(Semaphore::new(windows as usize)));
        // With sums per node, a worker's streams for the shards of other servers also end here.
        let for_sums = plan.summed_nodes().map_or(0, |_| 4 * cluster.shards());
        Self { streams_max: cluster.streams_max() + for_sums, shared_windows, inner: Mutex::default() }
    }

    pub(crate) fn add(&self, connection: &Connection) {
        connection.set_streams_max(self.streams_max);
        let mut inner = self.inner.lock();
        if let Some(why) = inner.closed {
            connection.close(0, why);
            return;
        }
        if let (Some(permits), Role::Worker(_)) = (&self.shared_windows, connection.peer()) {
            tokio::spawn(connection.clone().offer_shared_memory(Arc::clone(permits)));
        }
        let Inner { open, laned, .. } = &mut *inner;
        for connections in [open, laned] {
            if connections.len() == connections.capacity() {
                connections.retain(|c| !c.is_closed());
            }
        }
        if connection.is_local() {
            connection.set_send_window(WINDOW.into());
        }
        if connection.has_lane() {
            // This peer has its own socket, so it takes nothing from the share of the others.
            connection.set_receive_window(WINDOW.min(connection.held()));
            inner.laned.push(connection.clone());
            return;
        }
        inner.open.push(connection.clone());
        let open = inner.open.len();
        let share = (connection.held() as usize / open.next_power_of_two()).max(AHEAD_LEAST) - NOTED;
        let share = WINDOW.min(share as u32);
        let (far_receive, far_send) = far_windows(open);
        // The share changes only when the number of connections has doubled. Then all connections get the new
        // one.
        let first = if (open - 1).is_power_of_two() { 0 } else { open - 1 };
        for connection in &inner.open[first..] {
            if connection.is_local() {
                connection.set_receive_window(share);
            } else {
                connection.set_receive_window(far_receive);
                connection.set_send_window(far_send);
            }
        }
    }

    pub(crate) fn close(&self, why: &'static str) {
        let mut inner = self.inner.lock();
        inner.closed = Some(why);
        let Inner { open, laned, .. } = &mut *inner;
        for connection in open.drain(..).chain(laned.drain(..)) {
            connection.close(0, why);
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
        assert_eq!(far_windows(32), (64 << 20, 40 * MIB));
        for open in 1..=limits.connections {
            let (receive, send) = far_windows(open);
            assert!((u64::from(receive) + send) * open as u64 <= 32 * 1024 * MIB, "{open} connections");
        }
    }
}
