//! Samples the clients that take part in a round, and assigns each of them to a worker.
//!
//! `sample_cohort` draws a round's cohort, and `assign_tasks` distributes it among the workers.
//! `ClientAssignment` records which worker holds each client's data.
//!
//! The cohort depends only on the plan and the round number. Its assignment also depends on which workers are
//! members. Neither depends on earlier random draws.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use crate::ids::{ClientId, WorkerId};
use crate::plan::{Hosting, Sampler};
use crate::rng::{Rng, RngPurpose};
use crate::wire::ClientTask;

/// Samples the clients of a round, and returns them in ascending order.
///
/// `sizes` holds the number of examples of each client. Only [`Sampler::BySize`] needs it.
///
/// # Panics
/// Panics if `sample_size` exceeds `clients`, or a list sampler is empty. Plan validation rules out both.
pub fn sample_cohort(
    sampler: &Sampler,
    seed: u64,
    round: u64,
    clients: u32,
    sizes: &[u32],
    sample_size: u32,
) -> Vec<ClientId> {
    assert!(sample_size <= clients, "the sample size must not exceed the number of clients");
    let mut rng = Rng::new(seed, RngPurpose::Cohort { round });
    let mut chosen: Vec<u32> = match sampler {
        Sampler::Uniform => {
            let mut all: Vec<u32> = (0..clients).collect();
            // A partial shuffle is enough, because only the first `sample_size` positions are used.
            for i in 0..sample_size as usize {
                let other = i + rng.below(u64::from(clients) - i as u64) as usize;
                all.swap(i, other);
            }
            all.truncate(sample_size as usize);
            all
        }
        Sampler::BySize => {
            // Efraimidis and Spirakis 2006, "Weighted random sampling with a reservoir", algorithm A. Taking
            // the largest keys log(u) / size is equivalent to sampling without replacement, with
            // probabilities proportional to size.
            let key = |client: u32| libm::log(rng.unit()) / f64::from(sizes[client as usize].max(1));
            let mut keys: Vec<(f64, u32)> = (0..clients).map(key).zip(0..clients).collect();
            keys.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
            keys.into_iter().take(sample_size as usize).map(|(_, client)| client).collect()
        }
        Sampler::RoundRobin => {
            let first = u128::from(round) * u128::from(sample_size);
            let client = |i: u32| ((first + u128::from(i)) % u128::from(clients)) as u32;
            (0..sample_size).map(client).collect()
        }
        Sampler::List { rounds } => rounds[(round % rounds.len() as u64) as usize].clone(),
    };
    chosen.sort_unstable();
    chosen.into_iter().map(ClientId).collect()
}

/// Assigns the clients of a round's cohort to workers. The tasks are ordered by client.
///
/// # Panics
/// Panics if hosting is balanced and `members` is empty.
pub fn assign_tasks(
    hosting: Hosting,
    cohort: &[ClientId],
    sizes: &[u32],
    assignment: &ClientAssignment,
    members: &[WorkerId],
) -> Vec<ClientTask> {
    match hosting {
        Hosting::Fixed => {
            cohort.iter().map(|&client| ClientTask { client, worker: assignment.of(client) }).collect()
        }
        Hosting::Balanced => assign_balanced(cohort, sizes, members),
    }
}

/// A map from each client to the worker that holds its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientAssignment {
    /// The worker that holds each client's data, indexed by client id.
    of: Vec<WorkerId>,
    /// Whether each worker brings its own data (`--partition own`), in which case clients cannot be
    /// reassigned.
    own: bool,
}

impl ClientAssignment {
    /// Assigns `clients` clients to the members in round-robin order.
    ///
    /// # Panics
    /// Panics if `members` is empty.
    pub fn dealt(clients: u32, members: &[WorkerId]) -> Self {
        let of = (0..clients as usize).map(|client| members[client % members.len()]).collect();
        Self { of, own: false }
    }

    /// Permanently assigns client i to worker i, for workers that bring their own data.
    pub fn own(clients: u32) -> Self {
        Self { of: (0..clients).map(WorkerId).collect(), own: true }
    }

    /// Returns the worker that holds a client's data.
    pub fn of(&self, client: ClientId) -> WorkerId {
        self.of[client.index()]
    }

    /// Returns the clients whose data a worker holds, in ascending order.
    pub fn clients_of(&self, worker: WorkerId) -> Vec<ClientId> {
        let assigned = self.of.iter().enumerate().filter(|(_, owner)| **owner == worker);
        assigned.map(|(client, _)| ClientId(client as u32)).collect()
    }

    /// Returns each worker's clients in ascending order, indexed by worker id. This takes linear time for all
    /// workers together, as [`clients_of`](Self::clients_of) does for one.
    pub fn by_worker(&self) -> Vec<Vec<ClientId>> {
        let workers = self.of.iter().map(|worker| worker.index() + 1).max().unwrap_or(0);
        let mut all = vec![Vec::new(); workers];
        for (client, worker) in self.of.iter().enumerate() {
            all[worker.index()].push(ClientId(client as u32));
        }
        all
    }

    /// Rebalances the clients across `members`, in rank order, and returns the clients that moved.
    ///
    /// Afterward, the members' client counts differ by at most one. As few clients as possible move.
    pub fn reassign(&mut self, members: &[WorkerId]) -> Vec<ClientTask> {
        if self.own || members.is_empty() {
            return Vec::new();
        }
        let mut counts: BTreeMap<WorkerId, usize> = members.iter().map(|&w| (w, 0)).collect();
        for owner in &self.of {
            if let Some(count) = counts.get_mut(owner) {
                *count += 1;
            }
        }
        // If the clients do not divide evenly, the workers that have the most clients keep one extra.
        let (base_count, mut remainder) = (self.of.len() / members.len(), self.of.len() % members.len());
        let mut order = members.to_vec();
        order.sort_by_key(|worker| (Reverse(counts[worker]), *worker));
        let mut capacity: BTreeMap<WorkerId, usize> = BTreeMap::new();
        for worker in order {
            capacity.insert(worker, base_count + usize::from(remainder > 0));
            remainder = remainder.saturating_sub(1);
        }
        let mut moving = Vec::new();
        for (client, owner) in self.of.iter().enumerate() {
            match capacity.get_mut(owner) {
                Some(slots) if *slots > 0 => *slots -= 1,
                _ => moving.push(client),
            }
        }
        let mut slots = capacity.into_iter().flat_map(|(worker, slots)| std::iter::repeat_n(worker, slots));
        let mut moved = Vec::with_capacity(moving.len());
        for client in moving {
            self.of[client] = slots.next().expect("the members have capacity for every client");
            moved.push(ClientTask { client: ClientId(client as u32), worker: self.of[client] });
        }
        moved
    }
}

/// Samples the client that a worker trains at `step`, uniformly from those that it hosts. Modes without
/// cohorts use this.
///
/// # Panics
/// Panics if `hosted` is empty.
pub fn next_client(seed: u64, worker: WorkerId, step: u64, hosted: &[ClientId]) -> ClientId {
    let mut rng = Rng::new(seed, RngPurpose::NextClient { worker: worker.0, step });
    hosted[rng.below(hosted.len() as u64) as usize]
}

/// Assigns the largest client first, each to the worker with the least load (Graham 1969, longest processing
/// time).
fn assign_balanced(cohort: &[ClientId], sizes: &[u32], members: &[WorkerId]) -> Vec<ClientTask> {
    let size = |client: ClientId| sizes.get(client.index()).copied().unwrap_or(1);
    let mut order: Vec<ClientId> = cohort.to_vec();
    order.sort_by_key(|&client| (Reverse(size(client)), client));
    let mut loads: BinaryHeap<_> = (0..members.len()).map(|member| Reverse((0_u64, member))).collect();
    let mut tasks: Vec<ClientTask> = order
        .into_iter()
        .map(|client| {
            let mut least_loaded = loads.peek_mut().expect("there is at least one member");
            let Reverse((load, member)) = &mut *least_loaded;
            *load += u64::from(size(client));
            ClientTask { client, worker: members[*member] }
        })
        .collect();
    tasks.sort_unstable();
    tasks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: impl IntoIterator<Item = u32>) -> Vec<ClientId> {
        numbers.into_iter().map(ClientId).collect()
    }

    #[test]
    fn cohort_is_determined_by_seed_and_round() {
        let sizes: Vec<u32> = (1..=50).collect();
        for sampler in [Sampler::Uniform, Sampler::BySize] {
            let cohort = |seed, round| sample_cohort(&sampler, seed, round, 50, &sizes, 12);
            for round in 0..50 {
                let found = cohort(1, round);
                assert_eq!(found.len(), 12);
                assert!(found.windows(2).all(|pair| pair[0] < pair[1]) && found[11].0 < 50);
                assert_eq!(found, cohort(1, round));
            }
            assert_ne!(cohort(1, 0), cohort(1, 1));
            assert_ne!(cohort(1, 0), cohort(2, 0));
            assert_eq!(sample_cohort(&sampler, 1, 0, 50, &sizes, 50), ids(0..50));
        }
    }

    #[test]
    fn sampling_is_uniform_or_proportional_to_size() {
        let sizes = [100, 300, 600];
        let mut counts = [[0_u32; 3]; 2];
        for round in 0..20_000 {
            for (sampler, counts) in [Sampler::Uniform, Sampler::BySize].iter().zip(&mut counts) {
                counts[sample_cohort(sampler, 7, round, 3, &sizes, 1)[0].index()] += 1;
            }
        }
        assert!(counts[0].iter().all(|&c| (6_400..6_930).contains(&c)), "{counts:?}");
        for (&count, size) in counts[1].iter().zip(sizes) {
            assert!((f64::from(count) / 20_000.0 - f64::from(size) / 1000.0).abs() < 0.015, "{counts:?}");
        }
    }

    #[test]
    fn round_robin_and_list_samplers_follow_their_order() {
        let robin = |round| sample_cohort(&Sampler::RoundRobin, 1, round, 5, &[], 2);
        assert_eq!([robin(0), robin(1), robin(2)], [ids([0, 1]), ids([2, 3]), ids([0, 4])]);
        assert_eq!(robin(u64::MAX).len(), 2);
        let list = Sampler::List { rounds: vec![vec![3, 1], vec![0, 4]] };
        let listed = |round| sample_cohort(&list, 1, round, 5, &[], 2);
        assert_eq!([listed(0), listed(1), listed(2)], [ids([1, 3]), ids([0, 4]), ids([1, 3])]);
    }

    #[test]
    fn every_client_has_one_worker() {
        let sizes = [5, 1, 9, 9, 2, 7];
        let cohort = ids([0, 2, 3, 4, 5]);
        let members = [WorkerId(0), WorkerId(1)];
        let assignment = ClientAssignment::dealt(6, &members);
        let tasks = assign_tasks(Hosting::Balanced, &cohort, &sizes, &assignment, &members);
        assert_eq!(tasks.iter().map(|t| t.client).collect::<Vec<_>>(), cohort);
        let load = |w| {
            tasks.iter().filter(|t| t.worker == WorkerId(w)).map(|t| sizes[t.client.index()]).sum::<u32>()
        };
        assert_eq!((load(0), load(1)), (16, 16));
        let fixed = assign_tasks(Hosting::Fixed, &cohort, &sizes, &assignment, &members);
        assert!(fixed.iter().all(|t| t.worker.0 == t.client.0 % 2));
        assert_eq!(assignment.clients_of(WorkerId(1)), ids([1, 3, 5]));
        assert!(assignment.clients_of(WorkerId(3)).is_empty());
        assert_eq!(assignment.by_worker(), [ids([0, 2, 4]), ids([1, 3, 5])]);
    }

    #[test]
    fn rebalancing_is_even_and_moves_few_clients() {
        let workers = |numbers: &[u32]| numbers.iter().copied().map(WorkerId).collect::<Vec<_>>();
        let mut assignment = ClientAssignment::dealt(10, &workers(&[0, 1, 2, 3]));
        let mut rng = Rng::new(5, RngPurpose::Partition);
        for _ in 0..200 {
            let mut members = workers(&[0, 1, 2, 3, 4, 5]);
            members.retain(|_| rng.below(3) > 0);
            let before = assignment.clone();
            let moved = assignment.reassign(&members);
            if members.is_empty() {
                assert_eq!(assignment, before);
                continue;
            }
            let counts: Vec<usize> = members.iter().map(|&w| assignment.clients_of(w).len()).collect();
            assert_eq!(counts.iter().sum::<usize>(), 10);
            assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{counts:?}");
            let kept = |w: &&WorkerId| before.clients_of(**w).len();
            let over = members
                .iter()
                .map(|w| kept(&w).saturating_sub(assignment.clients_of(*w).len()))
                .sum::<usize>();
            let orphaned = (0..10).filter(|&c| !members.contains(&before.of(ClientId(c)))).count();
            assert_eq!(moved.len(), over + orphaned, "only excess and orphaned clients should move");
            assert_eq!(assignment.reassign(&members), []);
        }
        let mut own = ClientAssignment::own(4);
        assert_eq!(own.reassign(&workers(&[1, 2])), []);
        assert_eq!(own.clients_of(WorkerId(3)), ids([3]));
    }

    #[test]
    fn next_client_is_sampled_uniformly() {
        let own = ids([1, 4, 7]);
        let mut counts = [0_u32; 8];
        for step in 0..3_000 {
            counts[next_client(1, WorkerId(1), step, &own).index()] += 1;
        }
        assert!(own.iter().all(|c| (900..1_100).contains(&counts[c.index()])), "{counts:?}");
    }
}
