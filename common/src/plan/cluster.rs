//! Configures the servers and workers of a run, and the timeouts for missing processes.

use serde::{Deserialize, Serialize};

use super::Membership;
use crate::ids::{ServerId, ShardId, WorkerId};
use crate::text::is_default;
use crate::wire::Replicas;

/// The numbers of servers, shards and workers in a run, and its fault tolerance settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// The number of parameter server processes.
    pub servers: u32,
    /// Whether server 0 only coordinates, so that all shards can be on nodes without a worker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dedicated: bool,
    /// The number of shards per server process. Each shard has its own thread.
    pub shards_per_server: u32,
    /// The number of standbys per shard, either 0 or 1. A standby is an identical copy on another server.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replicas: u32,
    /// The number of worker processes at the start of the run.
    pub workers: u32,
    /// Whether the set of workers is fixed or elastic, which determines what happens when a worker dies.
    pub membership: Membership,
    /// The timeout for the planned servers and workers to join before step 0, in seconds.
    pub join_deadline_s: u64,
    /// The timeout for a lost worker to rejoin, in seconds. If all workers are lost, the run waits this long
    /// for the first one to return.
    pub rejoin_deadline_s: u64,
    /// The time without any message after which a worker is considered unresponsive, in seconds.
    #[serde(default = "lease_s")]
    pub lease_s: u64,
    /// The timeout for a worker that blocks other workers to complete a step, in seconds. After that, the run
    /// gives up on the worker.
    #[serde(default = "stall_deadline_s")]
    pub stall_deadline_s: u64,
}

/// The default of [`Cluster::join_deadline_s`].
pub const JOIN_TIMEOUT_S: u64 = 60;
/// The default of [`Cluster::rejoin_deadline_s`].
pub const REJOIN_TIMEOUT_S: u64 = 30;
/// The default of [`Cluster::lease_s`].
pub const LEASE_S: u64 = 10;
/// The default of [`Cluster::stall_deadline_s`].
pub const STALL_TIMEOUT_S: u64 = 600;

/// The lower bound on the number of streams that a peer is allowed to open to a server.
const STREAMS_MIN: u32 = 512;

fn lease_s() -> u64 {
    LEASE_S
}

fn stall_deadline_s() -> u64 {
    STALL_TIMEOUT_S
}

impl Cluster {
    /// The number of servers that own shards.
    pub fn shard_servers(&self) -> u32 {
        self.servers.saturating_sub(self.dedicated.into())
    }

    /// Whether this server may own shards or standbys.
    pub fn may_own_shards(&self, server: ServerId) -> bool {
        server.0 >= self.dedicated.into()
    }

    /// Returns the maximum number of shards that one server may end up owning. With standbys, a server may
    /// take over the shards of all others.
    fn shards_per_server_max(&self) -> u32 {
        if self.replicas > 0 { self.shards() } else { self.shards_per_server }
    }

    /// Returns the maximum number of streams from one peer to a server. Each shard needs one for pushes and
    /// one per call in progress, and an equal number may still be closing.
    pub fn streams_max(&self) -> u32 {
        self.shards_per_server_max().saturating_mul(4).max(STREAMS_MIN)
    }

    /// Returns the maximum number of concurrent collective calls across a worker's groups. Half of the
    /// streams are reserved for other uses.
    pub fn concurrent_calls_max(&self) -> u32 {
        self.streams_max() / 2 / self.shards_per_server_max()
    }

    /// Returns the total number of shards across all servers.
    pub fn shards(&self) -> u32 {
        self.shard_servers().saturating_mul(self.shards_per_server)
    }

    /// The server that owns a shard when a run begins.
    pub fn server_of(&self, shard: ShardId) -> ServerId {
        ServerId(u32::from(self.dedicated) + shard.0 / self.shards_per_server)
    }

    /// The shards that a server owns when a run begins, in order.
    pub fn shards_of(&self, server: ServerId) -> impl Iterator<Item = ShardId> + use<> {
        let end = (server.0 + u32::from(!self.dedicated)) * self.shards_per_server;
        (end.saturating_sub(self.shards_per_server)..end).map(ShardId)
    }

    /// The replica placement when a run begins. The standby is on the next server that owns shards.
    pub fn replica_placement(&self) -> Vec<Replicas> {
        let replicas = |shard: ShardId| {
            let next = ShardId((shard.0 + self.shards_per_server) % self.shards());
            Replicas {
                primary: self.server_of(shard),
                standby: (self.replicas > 0).then(|| self.server_of(next)),
            }
        };
        (0..self.shards()).map(ShardId).map(replicas).collect()
    }

    /// The workers that a run begins with, in the order of their ranks.
    pub fn worker_ids(&self) -> impl Iterator<Item = WorkerId> + use<> {
        (0..self.workers).map(WorkerId)
    }

    /// Returns the maximum number of workers that may take part.
    pub fn workers_max(&self) -> u32 {
        match self.membership {
            Membership::Fixed => self.workers,
            Membership::Elastic { workers_max } => workers_max,
        }
    }

    /// All workers that may ever take part, in the order of their ranks.
    pub fn possible_workers(&self) -> impl Iterator<Item = WorkerId> + use<> {
        (0..self.workers_max()).map(WorkerId)
    }
}
