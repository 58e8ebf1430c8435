//! Measures the traffic exchanged with workers and the busy time of shards.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use windlass_common::recorder::ProfileRecorder;
use windlass_common::wire::{Profile, ProfileSource, ServerMeter};
use windlass_transport::{Connection, Role};

/// A server's traffic and timing measurements since its process started.
#[derive(Debug, Default)]
pub(crate) struct Meters {
    /// Its random key identifies these counters.
    identity: RandomState,
    traffic: Mutex<WorkerTraffic>,
    /// The total busy time of this server's shards, in nanoseconds.
    shard_busy_ns: AtomicU64,
    /// The payload bytes of all uploads.
    published_bytes: AtomicU64,
    /// The payload bytes of this node's sums and their results.
    node_sum_bytes: AtomicU64,
    /// The profile recorders of this lineage's shards and standbys.
    recorders: Mutex<BTreeMap<ProfileSource, Arc<Mutex<ProfileRecorder>>>>,
}

#[derive(Debug, Default)]
struct WorkerTraffic {
    /// The total traffic of closed connections.
    closed_total: ServerMeter,
    /// The worker connections whose traffic is not in `closed_total` yet.
    open: Vec<Connection>,
}

impl Meters {
    /// Includes a connection in the traffic totals if its peer is a worker.
    pub(crate) fn track(&self, connection: &Connection) {
        if matches!(connection.peer(), Role::Worker(_)) {
            self.traffic.lock().open.push(connection.clone());
        }
    }

    /// Returns the totals so far.
    pub(crate) fn total(&self) -> ServerMeter {
        let mut inner = self.traffic.lock();
        let mut sum = inner.closed_total;
        let mut open = std::mem::take(&mut inner.open);
        open.retain(|connection| {
            // Check this before reading the statistics, so that those of a closed connection are final.
            let ended = connection.is_closed();
            sum = add_connection_stats(sum, connection);
            if ended {
                inner.closed_total = add_connection_stats(inner.closed_total, connection);
            }
            !ended
        });
        inner.open = open;
        let published = self.published_bytes.load(Ordering::Relaxed);
        let node_sums = self.node_sum_bytes.load(Ordering::Relaxed);
        ServerMeter {
            process: self.identity.hash_one(()),
            shards_us: self.shard_busy_ns.load(Ordering::Relaxed) / 1000,
            published,
            node_sums,
            ..sum
        }
    }

    /// Registers a new recorder, whose profile is reported until [`clear_recorders`](Self::clear_recorders)
    /// is called.
    pub(crate) fn recorder(&self, source: ProfileSource, has_rounds: bool) -> Arc<Mutex<ProfileRecorder>> {
        let recorder = Arc::new(Mutex::new(ProfileRecorder::new(source, has_rounds)));
        self.recorders.lock().insert(source, Arc::clone(&recorder));
        recorder
    }

    /// Removes all recorders, because this server may host different shards in the next lineage.
    pub(crate) fn clear_recorders(&self) {
        self.recorders.lock().clear();
    }

    /// Makes every recorder include its latest spans in its next profile.
    pub(crate) fn sample(&self) {
        self.recorders.lock().values().for_each(|recorder| recorder.lock().sample(None));
    }

    /// Takes the current profile from every recorder.
    pub(crate) fn profiles(&self) -> Vec<Profile> {
        self.recorders.lock().values().map(|recorder| recorder.lock().take_profile()).collect()
    }

    /// Adds the payload of an upload.
    pub(crate) fn add_published(&self, bytes: u64) {
        self.published_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds the payload of a sum or its result.
    pub(crate) fn add_node_sum(&self, bytes: u64) {
        self.node_sum_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds to the total busy time of the shards.
    pub(crate) fn add_busy_time(&self, time: Duration) {
        self.shard_busy_ns.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
    }
}

fn add_connection_stats(sum: ServerMeter, connection: &Connection) -> ServerMeter {
    let stats = connection.stats();
    ServerMeter {
        payload_up: sum.payload_up + stats.payload_received,
        payload_down: sum.payload_down + stats.payload_sent,
        wire_up: sum.wire_up + stats.wire_received,
        wire_down: sum.wire_down + stats.wire_sent,
        shared_memory: sum.shared_memory + stats.shared_memory,
        ..ServerMeter::default()
    }
}
