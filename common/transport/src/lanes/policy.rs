//! Chooses how many network threads a process uses, and for which connections.

use std::time::Duration;

use windlass_common::plan::Plan;

use crate::error::TransportError;
use crate::limits::LANES_MAX;

/// The environment variable that overrides the number of network threads.
const VARIABLE: &str = "WINDLASS_NETWORK_THREADS";
/// The most threads that are chosen automatically.
const AUTOMATIC_THREADS_MAX: usize = 8;
/// A thread needs this many parameters to be worth waking in each step.
const PARAMETERS_PER_THREAD: u64 = 1 << 19;
/// Beyond a data center, the link is the limit, and more connections would only take bandwidth from others.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(2);

/// Returns the number of threads that `WINDLASS_NETWORK_THREADS` sets, or `None` if it is unset or empty.
///
/// # Errors
/// If it is not a number in the supported range.
pub fn network_threads_from_environment() -> Result<Option<usize>, TransportError> {
    let Some(text) = std::env::var_os(VARIABLE).filter(|text| !text.is_empty()) else { return Ok(None) };
    let text = text.to_string_lossy();
    let threads = text.parse().ok().filter(|threads| (1..=LANES_MAX).contains(threads));
    threads.map(Some).ok_or_else(|| TransportError::NetworkThreads(text.into_owned()))
}

/// How a process spreads its connections over network threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LanePolicy {
    pub(super) threads: usize,
    /// The number of connections that share the threads.
    peers: usize,
    /// Whether only peers on nearby nodes get lanes.
    is_automatic: bool,
}

impl LanePolicy {
    /// Gives every connection a lane on each of this many threads, up to 16. With one thread, there are no lanes.
    pub fn fixed(threads: usize) -> Self {
        Self { threads: threads.clamp(1, LANES_MAX), peers: 1, is_automatic: false }
    }

    /// The policy for a process of this run, or `None` if the run cannot have lanes.
    ///
    /// # Errors
    /// If `WINDLASS_NETWORK_THREADS` is invalid.
    pub fn for_plan(plan: &Plan) -> Result<Option<Self>, TransportError> {
        let chosen = network_threads_from_environment()?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let workers =
            plan.cluster.workers.div_ceil(plan.topology.node_count().unwrap_or(plan.cluster.workers).max(1));
        // The plan of a process group does not know the size of its collectives.
        let parameters = plan.layout().ok().filter(|_| !plan.is_process_group()).map(|layout| layout.total());
        let servers = plan.cluster.shard_servers() as usize;
        Ok(plan.allows_lanes().then(|| Self {
            threads: chosen.unwrap_or_else(|| automatic_threads(cores, workers as usize, parameters)),
            peers: servers.saturating_sub(usize::from(!plan.cluster.dedicated)).max(1),
            is_automatic: chosen.is_none(),
        }))
    }

    /// The number of lanes for a connection.
    pub(crate) fn lanes(self, is_local: bool, round_trip: Duration) -> usize {
        let is_useless = self.threads == 1 || self.is_automatic && (is_local || round_trip > ROUND_TRIP_MAX);
        if is_useless { 0 } else { self.threads.div_ceil(self.peers) }
    }
}

/// Each worker of a node computes on one core, and the node's server needs as many network threads as the workers.
fn automatic_threads(cores: usize, workers: usize, parameters: Option<u64>) -> usize {
    let spare = (cores / workers.max(1)).saturating_sub(1).div_ceil(2);
    let useful = parameters.map_or(usize::MAX, |count| (count / PARAMETERS_PER_THREAD) as usize);
    spare.min(useful).clamp(1, AUTOMATIC_THREADS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_need_spare_cores_and_a_large_model() {
        let large = Some(25_000_000);
        assert_eq!([2, 4, 8, 96].map(|cores| automatic_threads(cores, 1, large)), [1, 2, 4, 8]);
        assert_eq!([8, 32, 64].map(|workers| automatic_threads(32, workers, None)), [2, 1, 1]);
        assert_eq!(automatic_threads(96, 1, Some(200_000)), 1);
    }

    #[test]
    fn nearby_nodes_share_the_threads() {
        let (near, far) = (Duration::from_micros(200), Duration::from_millis(30));
        let policy = |peers| LanePolicy { threads: 4, peers, is_automatic: true };
        assert_eq!([1, 3, 31].map(|peers| policy(peers).lanes(false, near)), [4, 2, 1]);
        assert_eq!([policy(1).lanes(true, near), policy(1).lanes(false, far)], [0, 0]);
        assert_eq!([1, 4].map(|threads| LanePolicy::fixed(threads).lanes(true, far)), [0, 4]);
    }
}
