//! Decides how long transfers take on the links of a simulated cluster.
//!
//! Each node has one full-duplex link, and traffic within a node is free. A transfer is spread evenly over the servers,
//! and all connections share the links max-min fairly.

use std::collections::BTreeMap;

use windlass_common::plan::{LinkRate, Plan};

use super::RequestId;

/// The fraction of a link that carries payloads. The rest carries headers and acknowledgments.
pub const PAYLOAD_FRACTION: f64 = 0.93;
/// Loads below this are rounding errors.
const EPSILON: f64 = 1e-9;

/// The two directions of a transfer or a link, as seen from its node: out, and then in.
type Duplex = [f64; 2];

/// The links of a cluster, and the transfers in progress on them.
#[derive(Clone, Debug)]
pub(super) struct Network {
    /// The bytes per microsecond of each node's link. The workers' nodes come first.
    capacities: Vec<f64>,
    /// The nodes that have a server.
    servers: std::ops::Range<usize>,
    transfers: BTreeMap<RequestId, Transfer>,
    /// When `Transfer::bytes_left` was last updated.
    updated_at: u64,
    /// Whether a transfer has begun or ended since the rates were computed.
    has_changed: bool,
}

#[derive(Clone, Debug)]
struct Transfer {
    /// The bytes in each direction, relative to the larger one.
    weights: Duplex,
    /// What remains of the larger direction for each server, and the bytes per microsecond at which that shrinks.
    bytes_left: f64,
    rate: f64,
    ends_at: u64,
}

impl Network {
    pub(super) fn new(plan: &Plan) -> Self {
        let capacity = |rate: Option<LinkRate>| {
            rate.map_or(f64::INFINITY, |LinkRate(bits)| bits as f64 * PAYLOAD_FRACTION / 8e6)
        };
        let (links, workers) = (plan.links(), plan.cluster.workers as usize);
        let first = if links.server_link_rate.is_some() { workers } else { 0 };
        let servers = first..first + plan.described_servers() as usize;
        let mut capacities = vec![capacity(links.link_rate); workers];
        capacities.resize(workers.max(servers.end), capacity(links.server_link_rate.or(links.link_rate)));
        Self { capacities, servers, transfers: BTreeMap::new(), updated_at: 0, has_changed: false }
    }

    /// Begins to send `bytes` to the servers and to receive them, both at once. Returns false if that takes no time.
    pub(super) fn begin(&mut self, id: RequestId, bytes: Duplex) -> bool {
        let most = bytes[0].max(bytes[1]);
        let is_limited = |node: usize| self.capacities[node].is_finite();
        let is_slow = is_limited(id.worker.index()) || is_limited(self.servers.start);
        if most == 0.0 || !is_slow || self.remote_servers(id.worker.index()) == 0.0 {
            return false;
        }
        let (weights, bytes_left) = (bytes.map(|bytes| bytes / most), most / self.servers.len() as f64);
        self.transfers.insert(id, Transfer { weights, bytes_left, rate: 0.0, ends_at: u64::MAX });
        self.has_changed = true;
        true
    }

    /// When the next transfer ends. Call this before the time moves on from `now`.
    pub(super) fn next_end(&mut self, now: u64) -> Option<u64> {
        if std::mem::take(&mut self.has_changed) {
            let elapsed = (now - std::mem::replace(&mut self.updated_at, now)) as f64;
            let rates = self.fair_rates();
            for (transfer, rate) in self.transfers.values_mut().zip(rates) {
                transfer.bytes_left = (transfer.bytes_left - transfer.rate * elapsed).max(0.0);
                transfer.rate = rate;
                transfer.ends_at = now + ((transfer.bytes_left / rate).ceil() as u64).max(1);
            }
        }
        self.transfers.values().map(|transfer| transfer.ends_at).min()
    }

    /// Removes the transfers that have ended.
    pub(super) fn take_ended(&mut self, now: u64) -> Vec<RequestId> {
        let ended = self.transfers.extract_if(.., |_, transfer| transfer.ends_at <= now);
        let ended = Vec::from_iter(ended.map(|(id, _)| id));
        self.has_changed |= !ended.is_empty();
        ended
    }

    fn remote_servers(&self, node: usize) -> f64 {
        (self.servers.len() - usize::from(self.servers.contains(&node))) as f64
    }

    /// Raises all rates together, and stops raising those that cross a full link (Bertsekas and Gallager 1992).
    fn fair_rates(&self) -> Vec<f64> {
        let mut rates = vec![0.0; self.transfers.len()];
        let mut spare = Vec::from_iter(self.capacities.iter().map(|&capacity| [capacity; 2]));
        let transfers = self.transfers.iter().map(|(id, transfer)| (id.worker.index(), transfer.weights));
        let mut rising = Vec::from_iter(transfers.enumerate());
        while !rising.is_empty() {
            let loads = self.loads(rising.iter().map(|&(_, transfer)| transfer));
            let room = |spare: f64, load: f64| if load > EPSILON { spare / load } else { f64::INFINITY };
            let links = spare.as_flattened().iter().zip(loads.as_flattened());
            let rise = links.map(|(&spare, &load)| room(spare, load)).fold(f64::INFINITY, f64::min);
            let mut is_full = vec![[false; 2]; spare.len()];
            let links = spare.as_flattened_mut().iter_mut().zip(loads.as_flattened());
            for ((spare, &load), is_full) in links.zip(is_full.as_flattened_mut()) {
                *is_full = room(*spare, load) <= rise * (1.0 + EPSILON);
                *spare -= rise * load;
            }
            let full_servers = [0, 1].map(|way| self.servers.clone().filter(|&it| is_full[it][way]).count());
            rising.retain(|&(index, (node, weights))| {
                rates[index] += rise;
                let is_blocked = |way: usize| {
                    let own_server = usize::from(self.servers.contains(&node) && is_full[node][1 - way]);
                    weights[way] > EPSILON && (is_full[node][way] || full_servers[1 - way] > own_server)
                };
                !is_blocked(0) && !is_blocked(1)
            });
        }
        rates
    }

    /// The traffic on each link, if each of these transfers has the rate 1.
    fn loads(&self, transfers: impl Iterator<Item = (usize, Duplex)>) -> Vec<Duplex> {
        let (mut loads, mut total) = (vec![[0.0; 2]; self.capacities.len()], [0.0; 2]);
        for (node, weights) in transfers {
            for way in [0, 1] {
                total[way] += weights[way];
                loads[node][way] += weights[way] * self.remote_servers(node);
                if self.servers.contains(&node) {
                    loads[node][1 - way] -= weights[way];
                }
            }
        }
        for load in &mut loads[self.servers.clone()] {
            *load = [load[0] + total[1], load[1] + total[0]];
        }
        loads
    }
}
