//! Adds up the bytes exchanged with workers, and the time that shards have worked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use windlass_common::recorder::ProfileRecorder;
use windlass_common::wire::{Profile, ProfileSource, ServerMeter};
use windlass_transport::{Connection, Role};

/// What has been measured since the process began.
#[derive(Debug, Default)]
pub(crate) struct Meters {
    traffic: Mutex<WorkerTraffic>,
    /// Time that all shards of this server have worked, in nanoseconds.
    shard_busy_ns: AtomicU64,
    /// The payload bytes of all uploads.
    published_bytes: AtomicU64,
    /// The payload bytes of this node's sums and their results.
    node_sum_bytes: AtomicU64,
    /// Those of the shards and standbys of this lineage.
    recorders: Mutex<BTreeMap<ProfileSource, Arc<Mutex<ProfileRecorder>>>>,
}

#[derive(Debug, Default)]
struct WorkerTraffic {
    /// The sum over connections that have ended.
    closed_total: ServerMeter,
    open: Vec<Connection>,
}

impl Meters {
    /// Counts this connection too, if it is a worker's.
    pub(crate) fn track(&self, connection: &Connection) {
        if matches!(connection.peer(), Role::Worker(_)) {
            self.traffic.lock().open.push(connection.clone());
        }
    }

    /// The sum so far.
    pub(crate) fn total(&self) -> ServerMeter {
        let mut inner = self.traffic.lock();
        let mut sum = inner.closed_total;
        let mut open = std::mem::take(&mut inner.open);
        open.retain(|connection| {
            // Read before the count, so that the count of a closed connection is final.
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
            shards_us: self.shard_busy_ns.load(Ordering::Relaxed) / 1000,
            published,
            node_sums,
            ..sum
        }
    }

    /// A new recorder, which is reported until [`clear_recorders`](Self::clear_recorders).
    pub(crate) fn recorder(&self, source: ProfileSource, has_rounds: bool) -> Arc<Mutex<ProfileRecorder>> {
        let recorder = Arc::new(Mutex::new(ProfileRecorder::new(source, has_rounds)));
        self.recorders.lock().insert(source, Arc::clone(&recorder));
        recorder
    }

    /// In the next lineage this server may have other shards.
    pub(crate) fn clear_recorders(&self) {
        self.recorders.lock().clear();
    }

    /// Puts the newest spans into the next profiles.
    pub(crate) fn sample(&self) {
        self.recorders.lock().values().for_each(|recorder| recorder.lock().sample(None));
    }

    /// The profiles to report now.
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

    /// Adds time that a shard has worked.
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
