//! Adds up the bytes exchanged with workers, and the time that shards have worked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use windlass_common::recorder::Recorder;
use windlass_common::wire::{Meter, Profile, Source};
use windlass_transport::{Connection, Role};

/// What has been measured since the process began.
#[derive(Debug, Default)]
pub(crate) struct Meters {
    bytes: Mutex<Inner>,
    /// Time that all shards of this server have worked, in nanoseconds.
    shards_ns: AtomicU64,
    /// The payload bytes of all uploads.
    published: AtomicU64,
    /// The payload bytes of this node's sums and their results.
    node_sums: AtomicU64,
    /// Those of the shards and standbys of this lineage.
    recorders: Mutex<BTreeMap<Source, Arc<Mutex<Recorder>>>>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The sum over connections that have ended.
    ended: Meter,
    open: Vec<Connection>,
}

impl Meters {
    /// Counts this connection too, if it is a worker's.
    pub(crate) fn watch(&self, connection: &Connection) {
        if matches!(connection.peer(), Role::Worker(_)) {
            self.bytes.lock().open.push(connection.clone());
        }
    }

    /// The sum so far.
    pub(crate) fn total(&self) -> Meter {
        let mut inner = self.bytes.lock();
        let mut sum = inner.ended;
        let mut open = std::mem::take(&mut inner.open);
        open.retain(|connection| {
            // Read before the count, so that the count of a closed connection is final.
            let ended = connection.is_closed();
            sum = plus(sum, connection);
            if ended {
                inner.ended = plus(inner.ended, connection);
            }
            !ended
        });
        inner.open = open;
        let published = self.published.load(Ordering::Relaxed);
        let node_sums = self.node_sums.load(Ordering::Relaxed);
        Meter { shards_us: self.shards_ns.load(Ordering::Relaxed) / 1000, published, node_sums, ..sum }
    }

    /// A new recorder, which is reported until [`forget_recorders`](Self::forget_recorders).
    pub(crate) fn recorder(&self, source: Source, has_rounds: bool) -> Arc<Mutex<Recorder>> {
        let recorder = Arc::new(Mutex::new(Recorder::new(source, has_rounds)));
        self.recorders.lock().insert(source, Arc::clone(&recorder));
        recorder
    }

    /// In the next lineage this server may have other shards.
    pub(crate) fn forget_recorders(&self) {
        self.recorders.lock().clear();
    }

    /// Puts the newest spans into the next profiles.
    pub(crate) fn sample(&self) {
        self.recorders.lock().values().for_each(|recorder| recorder.lock().sample(None));
    }

    /// The profiles to report now.
    pub(crate) fn profiles(&self) -> Vec<Profile> {
        self.recorders.lock().values().map(|recorder| recorder.lock().take()).collect()
    }

    /// Adds the payload of an upload.
    pub(crate) fn add_published(&self, bytes: u64) {
        self.published.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds the payload of a sum or its result.
    pub(crate) fn add_node_sum(&self, bytes: u64) {
        self.node_sums.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds time that a shard has worked.
    pub(crate) fn worked(&self, time: Duration) {
        self.shards_ns.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
    }
}

fn plus(sum: Meter, connection: &Connection) -> Meter {
    let stats = connection.stats();
    Meter {
        payload_up: sum.payload_up + stats.payload_received,
        payload_down: sum.payload_down + stats.payload_sent,
        wire_up: sum.wire_up + stats.wire_received,
        wire_down: sum.wire_down + stats.wire_sent,
        shared_memory: sum.shared_memory + stats.shared_memory,
        ..Meter::default()
    }
}
