//! Describes which processes share a node, so that they can use shared memory and reduce within the node
//! first.

use serde::{Deserialize, Serialize};

use super::{Plan, PlanError};
use crate::ids::{ServerId, WorkerId};

/// The nodes of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Topology {
    /// Whether a worker and a server on one node exchange payloads through shared memory.
    pub shared_memory: bool,
    /// The node of each worker at the start of the run; empty if unknown. Nodes are numbered in order of
    /// their first workers, and server k is on node k. The list determines the summation order, so it does
    /// not change when the run resumes on other nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<u32>,
}

impl Topology {
    /// The number of nodes with workers, if they are known.
    pub fn node_count(&self) -> Option<u32> {
        self.nodes.iter().max().map(|last| last + 1)
    }

    /// The server that is colocated with a worker, provided that the run has enough servers. Every node gets
    /// one server before any node gets a second.
    pub fn server_next_to(&self, worker: WorkerId) -> ServerId {
        let earlier_on_node =
            |rank: usize| self.nodes[..rank].iter().filter(|&&node| node == self.nodes[rank]).count();
        let mut ranks = Vec::from_iter(0..self.nodes.len());
        ranks.sort_by_cached_key(|&rank| (earlier_on_node(rank), self.nodes[rank]));
        ServerId(ranks.iter().position(|&rank| rank == worker.index()).map_or(worker.0, |index| index as u32))
    }
}

impl Plan {
    /// Whether servers offer shared memory. It would bypass an emulated link, and the sites of a study are not trusted.
    pub fn uses_shared_memory(&self) -> bool {
        self.topology.shared_memory && self.study.is_none() && !self.emulated_links().has_links()
    }

    /// Whether a connection may use several network threads. The reasons against it are those for shared memory.
    pub fn allows_lanes(&self) -> bool {
        self.study.is_none() && !self.emulated_links().has_links()
    }

    /// The node of each worker, if collective calls add up each node's contributions first.
    pub fn summed_nodes(&self) -> Option<&[u32]> {
        let is_grouped = (2..self.cluster.workers).contains(&self.topology.node_count()?);
        (is_grouped && self.restarts_together()).then_some(&self.topology.nodes)
    }

    /// The server that adds up a worker's chunks with those of its node, and the workers of that node.
    pub fn summing_server(&self, worker: WorkerId) -> Option<(ServerId, Vec<WorkerId>)> {
        let nodes =
            self.summed_nodes().filter(|_| !self.cluster.dedicated && !self.emulated_links().has_links())?;
        let node = *nodes.get(worker.index()).filter(|&&node| node < self.cluster.servers)?;
        Some((
            ServerId(node),
            self.cluster.worker_ids().filter(|other| nodes[other.index()] == node).collect(),
        ))
    }

    pub(super) fn check_topology(&self) -> Result<(), PlanError> {
        let nodes = &self.topology.nodes;
        let count =
            nodes.iter().try_fold(0, |count: u32, &node| (node <= count).then(|| count.max(node + 1)));
        if nodes.is_empty() || count.is_some() && nodes.len() == self.cluster.workers as usize {
            return Ok(());
        }
        let remedy = "list one node for each worker, numbered from 0 in order of first appearance";
        PlanError::range("topology.nodes", format!("{nodes:?}"), remedy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_gets_a_server_before_any_gets_a_second() {
        let servers = |nodes: &[u32]| {
            let topology = Topology { nodes: nodes.to_vec(), ..Topology::default() };
            [0, 1, 2, 3, 4].map(|rank| topology.server_next_to(WorkerId(rank)).0)
        };
        assert_eq!(servers(&[0, 0, 0, 1, 1]), [0, 2, 4, 1, 3]);
        assert_eq!(servers(&[0, 1, 1, 0, 2]), [0, 1, 4, 3, 2]);
        assert_eq!(servers(&[]), [0, 1, 2, 3, 4]);
    }
}
