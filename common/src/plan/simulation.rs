//! Describes runs whose training is real, but whose clock and order of arrival are computed.
//!
//! Such a run has one server with one shard, because results do not depend on their number. The servers of the cluster
//! that it stands for enter only the model of the links.

use serde::{Deserialize, Serialize};

use super::{Cadence, Heterogeneity, LinkRate, Membership, Mode, Plan, PlanError, SERVERS_MAX, check_range};

/// The highest bandwidth at which the model of the links has been compared with real runs. Far above it, CPUs limit a run.
pub const SIMULATED_RATE_CHECKED: LinkRate = LinkRate(1_000_000_000);

/// A script's step time is measured on at most this many steps, which usually ends before the script writes a checkpoint.
const MEASURED_SCRIPT_STEPS_MAX: u64 = 30;

/// The servers of a simulated cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Simulation {
    /// Server k shares the node of worker k, unless the servers have links of their own.
    pub servers: u32,
    /// The number of buckets, whose replies overlap with the pushes of later ones.
    pub shards_per_server: u32,
}

impl Plan {
    /// Whether the run's clock is computed.
    pub fn is_simulated(&self) -> bool {
        self.heterogeneity.simulation.is_some() && self.heterogeneity.step_time.is_some()
    }

    /// Whether the run only measures the step time for a simulation, and ends once it has.
    pub fn measures_step_time(&self) -> bool {
        self.heterogeneity.simulation.is_some() && self.heterogeneity.step_time.is_none()
    }

    /// If the run measures the step time of a script, the number of timed steps after which the script is stopped.
    pub fn measured_steps_max(&self) -> Option<u64> {
        (self.measures_step_time() && self.training.share.is_some()).then_some(MEASURED_SCRIPT_STEPS_MAX)
    }

    /// The number of servers in the cluster that the run stands for.
    pub fn described_servers(&self) -> u32 {
        self.heterogeneity.simulation.map_or(self.cluster.servers, |simulation| simulation.servers)
    }

    /// The settings that describe the cluster's links. A single worker shares its node with the servers, and has none.
    pub fn links(&self) -> Heterogeneity {
        if self.cluster.workers_max() > 1 { self.heterogeneity } else { Heterogeneity::default() }
    }

    /// The settings of the links that really delay the run's traffic.
    pub fn emulated_links(&self) -> Heterogeneity {
        if self.heterogeneity.simulation.is_none() { self.links() } else { Heterogeneity::default() }
    }

    /// Moves the run's servers into the model of its links, if it is a simulation.
    pub fn simulate_servers(&mut self) {
        if let Some(simulation) = &mut self.heterogeneity.simulation {
            simulation.servers = std::mem::replace(&mut self.cluster.servers, 1);
            simulation.shards_per_server = std::mem::replace(&mut self.cluster.shards_per_server, 1);
        }
    }

    pub(super) fn check_simulation(&self) -> Result<(), PlanError> {
        let Some(simulation) = self.heterogeneity.simulation else { return Ok(()) };
        check_range("--servers", simulation.servers, 1..=SERVERS_MAX)?;
        check_range("--shards-per-server", simulation.shards_per_server, 1..=super::SHARDS_PER_SERVER_MAX)?;
        let no_faults = "no process of a simulated cluster fails or joins late, so remove it";
        let has_deadline = matches!(&self.mode, Mode::Fedavg(fedavg) if fedavg.deadline_ms.is_some());
        let is_timed = self.training.interval.is_some_and(|it| matches!(it.every, Cadence::Seconds(_)));
        let obstacles = [
            (self.cluster.replicas > 0, "`--replicas`", no_faults),
            (self.cluster.membership != Membership::Fixed, "`--membership elastic`", no_faults),
            (self.checkpoints.every != Cadence::Never, "`--checkpoint-every`", no_faults),
            (has_deadline, "`--round-deadline`", "end rounds early with `--ask` above `--cohort`"),
            (is_timed, "a time in `--sync-every`", "pass a number of steps"),
            (self.study.is_some(), "a study", "simulate its sites with `windlass train`"),
            (self.clients.driven_by_app, "a Flower app that has its own loop", "use a strategy"),
            (
                self.cluster.shards() > 1,
                "more than one real shard",
                "set the servers in the plan's simulation",
            ),
        ];
        match obstacles.into_iter().find(|&(is_set, ..)| is_set) {
            Some((_, what, hint)) => Err(PlanError::Aggregator {
                flag: "--simulate".into(),
                problem: format!("cannot be used with {what}; hint: {hint}"),
            }),
            None => Ok(()),
        }
    }
}
