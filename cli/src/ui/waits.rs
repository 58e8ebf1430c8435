//! Measures how long each worker has held up the others.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::WorkerId;
use windlass_common::wire::Status;

use super::format::time;

/// For each worker that blocks others, the number of blocked workers and their longest wait in microseconds.
pub(crate) fn blockers(status: &Status) -> BTreeMap<WorkerId, (usize, u64)> {
    let mut waiters: BTreeMap<WorkerId, (BTreeSet<WorkerId>, u64)> = BTreeMap::new();
    for blocked in &status.blocked {
        for &worker in blocked.wait.workers() {
            let entry = waiters.entry(worker).or_default();
            entry.0.insert(blocked.worker);
            entry.1 = entry.1.max(blocked.since_us);
        }
    }
    waiters.into_iter().map(|(worker, (waiters, us))| (worker, (waiters.len(), us))).collect()
}

/// Formats a duration, with one decimal below 10 s.
pub(crate) fn elapsed(us: u64) -> String {
    let seconds = us as f64 / 1e6;
    if seconds < 9.95 { format!("{seconds:.1} s") } else { time(seconds) }
}
