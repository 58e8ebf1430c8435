//! Divides the time of a run among its activities, from the reports of its workers.

use windlass_common::plan::{Mode, Plan};
use windlass_common::records::{TimeFractions, TimeSplit};
use windlass_common::wire::WorkerReport;

/// How workers and shards spent their time; `None` if no worker has measured its time.
pub(super) fn time_fractions(workers: &[WorkerReport], shards: u32, shards_us: u64) -> Option<TimeFractions> {
    let longest = workers.iter().map(|r| r.active_us).max()?;
    let sum = |part: fn(&WorkerReport) -> u64| workers.iter().map(|r| part(r) as f64).sum::<f64>();
    let all = sum(|r| r.active_us);
    Some(TimeFractions {
        compute: sum(|r| r.compute_us) / all,
        encode: sum(|r| r.encode_us) / all,
        wire: sum(|r| r.exchange_us.saturating_sub(r.held_us)) / all,
        wait: sum(|r| r.held_us.min(r.exchange_us) + r.peers_us) / all,
        shards: shards_us as f64 / (longest as f64 * f64::from(shards)),
    })
}

/// Whether the shards of this run hold a request for other workers, and not only to apply it.
pub(super) fn holds_for_workers(plan: &Plan) -> bool {
    plan.is_simulated() || matches!(plan.mode, Mode::Sync { .. } | Mode::Ssp { .. } | Mode::Fedavg(_))
}

/// Splits the time of the worker that was active for the longest. One that has finished sooner has waited for the rest.
pub(super) fn time_split(workers: &[WorkerReport], holds_for_workers: bool) -> Option<TimeSplit> {
    let longest_us = workers.iter().map(|r| r.active_us).max()?;
    let compute_us = workers.iter().map(|r| r.compute_us).sum::<u64>() / workers.len() as u64;
    let own_network_us = |r: &WorkerReport| {
        let held_us = if holds_for_workers { r.held_us } else { 0 };
        r.active_us.saturating_sub(r.compute_us + r.peers_us + held_us)
    };
    // A worker on a server's node transfers nothing, and waits for the transfers of the others instead.
    let idle_us = longest_us.saturating_sub(compute_us);
    let network_us = workers.iter().map(own_network_us).max()?.min(idle_us);
    let [compute_s, network_s, wait_s] =
        [compute_us, network_us, idle_us - network_us].map(|us| us as f64 / 1e6);
    Some(TimeSplit { compute_s, network_s, wait_s })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each worker has its seconds of computing, transferring and being held.
    fn split(workers: &[[u64; 3]], holds_for_workers: bool) -> [f64; 3] {
        let report = |seconds: &[u64; 3]| {
            let [compute_us, transfer_us, held_us] = seconds.map(|seconds| seconds * 1_000_000);
            let exchange_us = transfer_us + held_us;
            WorkerReport {
                compute_us,
                exchange_us,
                held_us,
                active_us: compute_us + exchange_us,
                ..Default::default()
            }
        };
        let split = time_split(&Vec::from_iter(workers.iter().map(report)), holds_for_workers).unwrap();
        [split.compute_s, split.network_s, split.wait_s]
    }

    #[test]
    fn waiting_is_attributed_to_what_the_others_were_doing() {
        assert_eq!(split(&[[2, 0, 8], [2, 8, 0]], true), [2.0, 8.0, 0.0], "a remote worker's link");
        assert_eq!(split(&[[2, 1, 6], [8, 1, 0]], true), [5.0, 1.0, 3.0], "a straggler");
        assert_eq!(split(&[[2, 0, 0], [8, 0, 0]], false), [5.0, 0.0, 3.0], "a worker that finishes early");
        assert_eq!(split(&[[10, 0, 0], [2, 8, 0]], false), [6.0, 4.0, 0.0], "async with a remote worker");
        assert_eq!(split(&[[6, 1, 3], [6, 1, 3]], false), [6.0, 4.0, 0.0], "busy servers in async");
    }
}
