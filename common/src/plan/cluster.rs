//! Says which processes take part in a run, and how long a missing one is waited for.

use serde::{Deserialize, Serialize};

use super::Membership;
use crate::ids::{ServerId, ShardId, WorkerId};
use crate::wire::Replicas;

/// The processes of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// Parameter-server processes.
    pub servers: u32,
    /// Whether server 0 only coordinates, so that all shards can be on nodes without a worker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dedicated: bool,
    /// Shards, each with its thread, per server process.
    pub shards_per_server: u32,
    /// Copies of each shard, on other servers, that are kept equal to it: 0 or 1.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub replicas: u32,
    /// Worker processes at the start.
    pub workers: u32,
    /// What happens when a worker dies.
    pub membership: Membership,
    /// Step 0 waits at most this long for the planned servers and workers. Seconds.
    pub join_deadline_s: u64,
    /// A lost worker is waited for at most this long. If all are lost, the training waits this long for the
    /// first one to come back. Seconds.
    pub rejoin_deadline_s: u64,
    /// A worker that has not been heard of for this long is silent. Seconds.
    #[serde(default = "lease_s")]
    pub lease_s: u64,
    /// A worker that others wait for is given up when it has made no step for this long. Seconds.
    #[serde(default = "stall_deadline_s")]
    pub stall_deadline_s: u64,
}

/// The default of [`Cluster::lease_s`].
pub const LEASE_S: u64 = 10;
/// The default of [`Cluster::stall_deadline_s`].
pub const STALL_TIMEOUT_S: u64 = 600;

/// The fewest streams that a peer may open to a server.
const STREAMS_MIN: u32 = 512;

fn is_zero(number: &u32) -> bool {
    *number == 0
}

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

    /// The most shards that one server can come to own. With standbys, it may take over those of all others.
    fn shards_per_server_max(&self) -> u32 {
        if self.replicas > 0 { self.shards() } else { self.shards_per_server }
    }

    /// The most streams from one peer to a server. Each shard needs one for pushes and one for each call in progress,
    /// and as many again may be closing.
    pub fn streams_max(&self) -> u32 {
        self.shards_per_server_max().saturating_mul(4).max(STREAMS_MIN)
    }

    /// The most calls that a worker's groups may have in progress. Half of the streams remain for other uses.
    pub fn concurrent_calls_max(&self) -> u32 {
        self.streams_max() / 2 / self.shards_per_server_max()
    }

    /// Number of shards over all servers.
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

    /// Most workers that may take part.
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
