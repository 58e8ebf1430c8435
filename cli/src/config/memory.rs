//! Estimates the memory of a run's processes.

use std::fmt;

use windlass_common::codec::Codec;
use windlass_common::exit::Exit;
use windlass_common::ids::ShardId;
use windlass_common::plan::{Cadence, Mode, Plan, ShareStrategy};
use windlass_process::{OrExit, Outcome};
use windlass_ps::{SNAPSHOT_BUDGET_BYTES, SNAPSHOTS_MAX, SNAPSHOTS_MIN};

use super::ModelSpec;
use crate::ui::format::bytes;

/// The program itself, its threads and batches.
const PROGRAM: u64 = 24 << 20;
/// The buffers of a connection.
const CONNECTION: u64 = 256 << 10;

/// The peak memory of each process of a run, in bytes.
///
/// It is counted in copies of the model, at 4 bytes per parameter, as in docs/guides/multi-node.md.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Memory {
    /// The server with the largest share of the model.
    pub(crate) server: u64,
    pub(crate) worker: u64,
    /// The launcher, which also evaluates the model.
    pub(crate) launcher: u64,
    /// Whether the size of the data is known, which each worker has in memory.
    knows_data: bool,
}

impl Memory {
    /// The estimate for a plan, with the size of its training and test data in memory; 0 if that is not known.
    ///
    /// # Errors
    /// If the plan's model cannot be placed.
    pub(crate) fn of(plan: &Plan, script: Option<&ModelSpec>, (train, test): (u64, u64)) -> Outcome<Self> {
        let placement = plan.placement().or_exit(Exit::Usage)?;
        let (mut on_servers, cluster) = (vec![0; plan.cluster.servers as usize], &plan.cluster);
        for shard in (0..placement.shards()).map(ShardId) {
            on_servers[cluster.server_of(shard).index()] += 4 * placement.values_of(shard);
        }
        let share = on_servers.into_iter().max().unwrap_or_default();
        let model = 4 * plan.layout().or_exit(Exit::Usage)?.total();
        let workers = u64::from(cluster.workers_max());
        let copies = 1 + u64::from(cluster.replicas);
        let server = match script.filter(|_| plan.is_averaging()) {
            // The parameters are replaced by a publication, which also holds the optimizer's state.
            Some(script) => {
                let saved = script.host_bytes.saved / u64::from(cluster.shard_servers());
                (share * (2 + snapshots(plan, model))).saturating_add(saved)
            }
            None => copies * share * on_server(plan, model),
        };
        let worker = match plan.training.share {
            Some(_) => MemoryFloor::of(plan, script)?.worker,
            None => model * on_worker(plan),
        };
        Ok(Self {
            server: (PROGRAM + CONNECTION * workers).saturating_add(server),
            worker: (PROGRAM + CONNECTION * u64::from(cluster.servers) + train).saturating_add(worker),
            launcher: PROGRAM
                + train
                + test
                + if script.is_none_or(|script| script.evaluates) { 3 * model } else { 0 },
            knows_data: train > 0,
        })
    }
}

/// The memory that each process of a run is certain to need, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryFloor {
    pub(crate) server: u64,
    pub(crate) worker: u64,
}

impl MemoryFloor {
    /// # Errors
    /// If the plan's model is invalid.
    pub(crate) fn of(plan: &Plan, script: Option<&ModelSpec>) -> Outcome<Self> {
        let model = 4 * plan.layout().or_exit(Exit::Usage)?.total();
        let (cluster, state) = (&plan.cluster, plan.server_optimizer().state_vectors() as u64);
        let stored = (1 + state) * u64::from(1 + cluster.replicas);
        // Besides what they store, the servers hold a publication or the pushes of one step.
        let copies = match plan.mode {
            _ if plan.is_averaging() => 2,
            Mode::Sync { backup } => stored + u64::from(cluster.workers - backup),
            _ => stored + 1,
        };
        let buffers = match plan.training.share {
            Some(ShareStrategy::Average) => 0,
            Some(ShareStrategy::Updates) => 2,
            Some(ShareStrategy::Gradients) | None => 1,
        };
        let host = script.map(|script| script.host_bytes).unwrap_or_default();
        let saved =
            if plan.is_averaging() && plan.checkpoints.every != Cadence::Never { host.saved } else { 0 };
        Ok(Self {
            server: (copies * model).saturating_add(saved) / u64::from(cluster.servers),
            worker: (buffers * model).saturating_add(host.now).saturating_add(host.added),
        })
    }
}

/// How many times a server may hold its share of the model.
fn on_server(plan: &Plan, model: u64) -> u64 {
    let state = plan.server_optimizer().state_vectors() as u64;
    let has_checkpoints = plan.checkpoints.every != Cadence::Never;
    let parameters = if has_checkpoints { 3 + 2 * state } else { 2 + state };
    let residuals = if has_checkpoints { plan.residuals_max() } else { 0 };
    // Each worker may be sending a push.
    let workers = u64::from(plan.cluster.workers_max() * plan.mode.in_flight());
    let pushes = match &plan.mode {
        Mode::Sync { .. } => workers,
        // A masked update has 8 bytes per parameter.
        Mode::Fedavg(fedavg) if plan.aggregator.secure => 2 * u64::from(fedavg.asked),
        Mode::Fedavg(fedavg) => plan.round_pushes_max(fedavg).into(),
        Mode::Softsync { buffer, .. } | Mode::Fedbuff { buffer, .. } => workers + u64::from(*buffer),
        // Versions that are replaced while workers are still sent them; for some rules also the version that
        // each worker has.
        Mode::Fedasync { .. } => 2 * workers + 2,
        Mode::Async { .. } | Mode::Ssp { .. } if plan.mode.compensation().is_some() => 2 * workers + 2,
        Mode::Async { .. } | Mode::Ssp { .. } => workers + 2,
    };
    let pulls = if let Codec::TopK { .. } | Codec::Int4 = plan.codecs.pull { 3 } else { 0 };
    parameters + residuals + pushes + pulls + snapshots(plan, model)
}

/// How many evaluation points a server may hold.
fn snapshots(plan: &Plan, model: u64) -> u64 {
    let room = (SNAPSHOT_BUDGET_BYTES / model.max(1)).clamp(SNAPSHOTS_MIN, SNAPSHOTS_MAX);
    let points = plan.training.evaluation_point(plan.goal().total()).saturating_add(1);
    if plan.has_snapshots() { points.min(room) } else { 0 }
}

/// How many times a worker may hold the model.
fn on_worker(plan: &Plan) -> u64 {
    let workers = u64::from(plan.cluster.workers);
    let parameters = match plan.mode.local() {
        Some(_) => 3,
        // Each twice, since gradients stay until all of their bytes have arrived, which takes longer on a busy machine.
        None if plan.mode.in_flight() > 1 => 2 * 4,
        // A gradient is sent, and the next parameters arrive, in parts.
        None if plan.training.overlap => 2 * 5,
        None => 2 * 2,
    };
    let residuals = match &plan.mode {
        _ if !plan.codecs.push.is_biased() => 0,
        Mode::Fedavg(fedavg) => 2 * u64::from(fedavg.asked).div_ceil(workers) + 2,
        mode if mode.local().is_some() => u64::from(plan.clients.count).div_ceil(workers) + 2,
        _ => 3,
    };
    // A gradient and the previous step, besides the optimizer's state.
    let optimizer =
        if plan.has_optimizer_on_workers() { 2 + plan.optimizer.state_vectors() as u64 } else { 0 };
    parameters + residuals + optimizer
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let data = if self.knows_data { "" } else { " and its data" };
        write!(
            f,
            "estimated peak memory: {} for each server, {}{data} for each worker, {} for the launcher; rank 0 of \
             windlass join runs all three: {}{data}",
            bytes(self.server as f64),
            bytes(self.worker as f64),
            bytes(self.launcher as f64),
            bytes((self.server + self.worker + self.launcher) as f64)
        )
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::optimizer::Optimizer;

    use super::*;
    use crate::testing::plan_of_model;

    #[test]
    fn optimizer_state_and_checkpoints_add_memory() {
        let plan = plan_of_model("2nn", 2, 1);
        let of = |plan: &Plan| Memory::of(plan, None, (47 << 20, 8 << 20)).unwrap();
        let usual = of(&plan);
        let share = 4 * 199_210 / 2;
        let more = |change: &dyn Fn(&mut Plan)| {
            let mut plan = plan.clone();
            change(&mut plan);
            ((of(&plan).server - usual.server) as f64 / f64::from(share)).round()
        };
        let adam = "adam".parse::<Optimizer>().unwrap();
        assert_eq!(more(&|plan| plan.optimizer = adam), 2.0);
        assert_eq!(more(&|plan| plan.checkpoints.every = Cadence::Steps(9)), 1.0);
        assert_eq!(
            more(&|plan| (plan.optimizer, plan.checkpoints.every) = (adam, Cadence::Steps(9))),
            5.0,
            "the state is copied with the parameters"
        );
        assert!(usual.worker > 47 << 20);
        let unknown = Memory::of(&plan, None, (0, 0)).unwrap().to_string();
        assert!(unknown.contains(" and its data for each worker"), "{unknown}");
    }
}
