//! Opens the rounds of federated averaging (McMahan et al., 2017), and decides when and with which pushes
//! they close.
//!
//! A push is complete once every shard has it. `Rounds` closes a round with its complete pushes when:
//!
//! - their number reaches the plan's `cohort`,
//! - the round's deadline passes,
//! - every selected client has pushed or dropped out, or
//! - there is a quorum, and all missing clients belong to lost workers.
//!
//! A round that ends with fewer pushes than the plan's `quorum` is abandoned: it closes with no pushes, but
//! still counts as a round. A federation may keep it open instead (`federation.rs`).
//!
//! Client sampling depends only on the plan and the round number, not on the connected workers or on earlier
//! samples. The exception is that clients of workers that have finished training are not sampled. A round
//! that selects fewer clients than its cohort or quorum needs only those clients.
//!
//! Under differential privacy, the shell may draw the samples instead. Such a round waits for all of its clients, and
//! has no quorum.
//!
//! The conditions are checked on every push, and a round selects up to 16,384 clients, so `OpenRound`
//! maintains the necessary sets incrementally.

mod folds;

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::cohort::{self, ClientAssignment};
use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::plan::{Fedavg, Folding, Hosting, Plan, Sampler};
use windlass_common::wire::{ClientTask, CohortEntry};

use crate::Time;

/// Tracks the federated rounds of a run.
#[derive(Debug)]
pub(crate) struct Rounds {
    /// The plan's settings for federated averaging.
    fedavg: Fedavg,
    folding: Option<Folding>,
    seed: u64,
    client_count: u32,
    /// The number of training examples of each client, indexed by client.
    client_sizes: Vec<u32>,
    open_round: Option<OpenRound>,
    closed_count: u64,
    /// Whether the coordinator has decided to open no further round.
    is_concluded: bool,
    /// Whether a round has been opened since the workers joined. Until then, they may still be loading their
    /// data.
    has_opened_round: bool,
    /// The workers that have been absent for too long. Rounds do not wait for their clients.
    excluded_workers: BTreeSet<WorkerId>,
    /// Whether the shell draws the samples.
    has_secret_samples: bool,
    /// Its sample for the next round. None is used twice.
    next_sample: Option<Vec<ClientId>>,
}

/// The state of the round in progress.
#[derive(Debug, Default)]
struct OpenRound {
    /// One task for each selected client, sorted by client.
    tasks: Vec<ClientTask>,
    /// Clients that will not push.
    dropped_clients: BTreeSet<ClientId>,
    /// Those of them that count toward the quorum, with an update of zero.
    zeroed_clients: BTreeSet<ClientId>,
    /// The clients that the round does not wait for, because their workers are absent.
    absent_clients: BTreeSet<ClientId>,
    /// The pushes that every shard has received, and that came from the client's assigned worker.
    complete_pushes: BTreeSet<CohortEntry>,
    /// The clients that may still push, grouped by their assigned worker. No set is empty.
    awaited_clients: BTreeMap<WorkerId, BTreeSet<ClientId>>,
    deadline: Option<Time>,
    /// The first client that the running sum has not passed. The pushes of earlier clients are final.
    first_unfolded: ClientId,
    /// The worker that the shards were last told to wait for.
    next_worker: Option<WorkerId>,
}

impl OpenRound {
    fn new(tasks: Vec<ClientTask>, absent_clients: BTreeSet<ClientId>, deadline: Option<Time>) -> Self {
        let mut open = Self { tasks, absent_clients, deadline, ..Self::default() };
        open.recompute_awaited();
        open
    }

    /// The worker that a client is assigned to, if the client was selected for this round.
    fn worker_of(&self, client: ClientId) -> Option<WorkerId> {
        let found = self.tasks.binary_search_by_key(&client, |task| task.client);
        found.ok().map(|index| self.tasks[index].worker)
    }

    fn is_dropped_or_absent(&self, client: ClientId) -> bool {
        self.dropped_clients.contains(&client) || self.absent_clients.contains(&client)
    }

    /// Rebuilds `awaited_clients` from scratch. Use this only for changes that are less frequent than pushes.
    fn recompute_awaited(&mut self) {
        let pushed: BTreeSet<ClientId> = self.complete_pushes.iter().map(|entry| entry.client).collect();
        self.awaited_clients.clear();
        for &ClientTask { client, worker } in &self.tasks {
            if !pushed.contains(&client) && !self.is_dropped_or_absent(client) {
                self.awaited_clients.entry(worker).or_default().insert(client);
            }
        }
    }

    fn stop_waiting_for(&mut self, client: ClientId, worker: WorkerId) {
        if let Some(clients) = self.awaited_clients.get_mut(&worker) {
            clients.remove(&client);
            if clients.is_empty() {
                self.awaited_clients.remove(&worker);
            }
        }
    }
}

impl Rounds {
    pub(crate) fn new(plan: &Plan, fedavg: &Fedavg, closed_count: u64, is_concluded: bool) -> Self {
        Self {
            fedavg: fedavg.clone(),
            folding: Folding::of(plan),
            seed: plan.seed,
            client_count: plan.clients.count,
            client_sizes: plan.clients.sizes.clone(),
            open_round: None,
            closed_count,
            is_concluded,
            has_opened_round: false,
            excluded_workers: BTreeSet::new(),
            has_secret_samples: plan.private_sampling().is_some(),
            next_sample: None,
        }
    }

    pub(crate) fn needs_sample(&self) -> bool {
        self.has_secret_samples && self.next_sample.is_none()
    }

    pub(crate) fn set_sample(&mut self, clients: Vec<ClientId>) {
        self.next_sample = Some(clients);
    }

    /// Whether opening further rounds has been ruled out.
    pub(crate) fn is_concluded(&self) -> bool {
        self.is_concluded
    }

    /// The number of rounds that have closed.
    pub(crate) fn closed_count(&self) -> u64 {
        self.closed_count
    }

    /// Whether no round is open and none will be.
    pub(crate) fn is_finished(&self) -> bool {
        self.open_round.is_none() && (self.is_concluded || self.closed_count >= self.fedavg.rounds)
    }

    /// Prevents further rounds from opening, which makes the open round the last one.
    pub(crate) fn conclude(&mut self) {
        self.is_concluded = true;
    }

    /// Whether the rounds ended before the planned number.
    pub(crate) fn ended_early(&self) -> bool {
        self.is_finished() && self.closed_count < self.fedavg.rounds
    }

    /// Whether a round should open as soon as a worker can take part in it.
    pub(crate) fn needs_new_round(&self) -> bool {
        self.open_round.is_none() && !self.is_finished()
    }

    /// Opens the next round, if any rounds remain and a worker can take part. Returns the round and its
    /// tasks.
    pub(crate) fn open_next(
        &mut self,
        now: Time,
        assignment: &ClientAssignment,
        members: &[WorkerId],
        retired: &[WorkerId],
    ) -> Option<(Step, Vec<ClientTask>)> {
        if self.is_finished() || members.is_empty() {
            return None;
        }
        let Fedavg { sampler, asked, hosting, deadline_ms, .. } = &self.fedavg;
        let chosen = match self.has_secret_samples {
            true => self.next_sample.take()?,
            false => cohort::sample_cohort(
                sampler,
                self.seed,
                self.closed_count,
                self.client_count,
                &self.client_sizes,
                *asked,
            ),
        };
        let tasks = match retired.is_empty() || self.has_secret_samples {
            true => cohort::assign_tasks(*hosting, &chosen, &self.client_sizes, assignment, members),
            false => self.sample_excluding(retired, assignment, members)?,
        };
        // The first round's deadline is counted from its first push or dropout.
        let deadline = deadline_ms.filter(|_| self.has_opened_round).map(|ms| deadline_after(now, ms));
        let is_away = |w: WorkerId| self.excluded_workers.contains(&w) || members.binary_search(&w).is_err();
        let absent = tasks.iter().filter(|t| is_away(t.worker)).map(|t| t.client).collect();
        self.open_round = Some(OpenRound::new(tasks.clone(), absent, deadline));
        self.has_opened_round = true;
        Some((Step(self.closed_count), tasks))
    }

    /// Samples the tasks of a round without the `retired` workers. Returns `None` if no client can be
    /// trained.
    fn sample_excluding(
        &self,
        retired: &[WorkerId],
        assignment: &ClientAssignment,
        members: &[WorkerId],
    ) -> Option<Vec<ClientTask>> {
        let Fedavg { sampler, asked, hosting, .. } = &self.fedavg;
        let trains = |worker: &WorkerId| retired.binary_search(worker).is_err();
        let members = Vec::from_iter(members.iter().copied().filter(trains));
        let is_available =
            |&client: &ClientId| *hosting == Hosting::Balanced || trains(&assignment.of(client));
        let available = Vec::from_iter((0..self.client_count).map(ClientId).filter(is_available));
        if members.is_empty() || available.is_empty() {
            return None;
        }
        let sizes = Vec::from_iter(
            available.iter().filter_map(|client| self.client_sizes.get(client.index()).copied()),
        );
        // A list sampler refers to clients by their index among all clients, so it cannot be applied to a
        // subset.
        let sampler = if matches!(sampler, Sampler::List { .. }) { &Sampler::Uniform } else { sampler };
        let count = available.len() as u32;
        let indices =
            cohort::sample_cohort(sampler, self.seed, self.closed_count, count, &sizes, count.min(*asked));
        let chosen = Vec::from_iter(indices.into_iter().map(|position| available[position.index()]));
        Some(cohort::assign_tasks(*hosting, &chosen, &self.client_sizes, assignment, &members))
    }

    /// Withdraws the tasks that the `retired` workers have not pushed yet. `retired` must be sorted by rank.
    ///
    /// Returns the round's tasks if they have changed. If no task remains, the round is treated as if it had
    /// never opened.
    pub(crate) fn retire(&mut self, retired: &[WorkerId]) -> Option<(Step, Vec<ClientTask>)> {
        let open = self.open_round.as_mut().filter(|_| !retired.is_empty())?;
        if self.has_secret_samples {
            // Another draw would select the remaining clients more often than the accountant assumes.
            open.awaited_clients.retain(|worker, _| retired.binary_search(worker).is_err());
            return None;
        }
        let pushed: BTreeSet<ClientId> = open.complete_pushes.iter().map(|entry| entry.client).collect();
        let asked = open.tasks.len();
        open.tasks
            .retain(|task| retired.binary_search(&task.worker).is_err() || pushed.contains(&task.client));
        if open.tasks.len() == asked {
            return None;
        }
        open.recompute_awaited();
        let tasks = open.tasks.clone();
        self.open_round.take_if(|open| open.tasks.is_empty());
        Some((Step(self.closed_count), tasks))
    }

    /// Drops the open round at the end of a stage. As in the first round, the next round's deadline is
    /// counted from its first push.
    pub(crate) fn pause(&mut self) {
        (self.open_round, self.has_opened_round) = (None, false);
    }

    /// Whether rounds no longer wait for a worker, because it has been absent for too long.
    pub(crate) fn is_excluded(&self, worker: WorkerId) -> bool {
        self.excluded_workers.contains(&worker)
    }

    /// Reassigns the open round's clients whose workers have left. Their new workers restart the clients'
    /// local training. A client whose data no other worker has will not push.
    ///
    /// Returns the round's tasks if they have changed.
    pub(crate) fn reassign_tasks(
        &mut self,
        assignment: &ClientAssignment,
        members: &[WorkerId],
    ) -> Option<(Step, Vec<ClientTask>)> {
        let open = self.open_round.as_mut().filter(|_| !members.is_empty())?;
        let is_member = |worker: WorkerId| members.binary_search(&worker).is_ok();
        let mut loads = vec![0_usize; members.len()];
        for task in &open.tasks {
            if let Ok(member) = members.binary_search(&task.worker) {
                loads[member] += 1;
            }
        }
        let mut has_changed = false;
        for task in open.tasks.iter_mut().filter(|t| !is_member(t.worker)) {
            if open.dropped_clients.contains(&task.client) || task.client < open.first_unfolded {
                continue;
            }
            let host = assignment.of(task.client);
            if self.fedavg.hosting == Hosting::Fixed && !is_member(host) {
                open.absent_clients.insert(task.client);
                continue;
            }
            // The client may be marked as absent, because a federation excludes a withdrawing site before
            // reassigning its clients.
            open.absent_clients.remove(&task.client);
            task.worker = match self.fedavg.hosting {
                Hosting::Fixed => host,
                Hosting::Balanced => {
                    let least_loaded = (0..loads.len())
                        .min_by_key(|&w| (loads[w], w))
                        .expect("the run has at least one member");
                    loads[least_loaded] += 1;
                    members[least_loaded]
                }
            };
            has_changed = true;
        }
        open.recompute_awaited();
        has_changed.then(|| (Step(self.closed_count), open.tasks.clone()))
    }

    /// Excludes a worker that has been absent for too long. Its clients may still be selected, but rounds no
    /// longer wait for them.
    pub(crate) fn exclude(&mut self, worker: WorkerId) {
        if self.excluded_workers.insert(worker)
            && let Some(open) = &mut self.open_round
        {
            let clients = open.tasks.iter().filter(|t| t.worker == worker).map(|t| t.client);
            open.absent_clients.extend(clients);
            open.awaited_clients.remove(&worker);
        }
    }

    /// Records that a worker has rejoined. Rounds wait for its clients again, starting with the next round.
    pub(crate) fn readmit(&mut self, worker: WorkerId) {
        self.excluded_workers.remove(&worker);
    }

    /// Makes the open round wait for the clients of a worker that has come back.
    pub(crate) fn resume_waiting_for(&mut self, worker: WorkerId) {
        if let Some(open) = &mut self.open_round {
            for task in open.tasks.iter().filter(|task| task.worker == worker) {
                open.absent_clients.remove(&task.client);
            }
            open.recompute_awaited();
        }
    }

    /// Adds these workers' own clients to the open round. Returns its tasks if they have changed.
    pub(crate) fn add_workers(&mut self, workers: &[WorkerId]) -> Option<(Step, Vec<ClientTask>)> {
        let open = self.open_round.as_mut()?;
        let asked = open.tasks.len();
        for &worker in workers {
            let task = ClientTask { client: ClientId(worker.0), worker };
            if let Err(position) = open.tasks.binary_search(&task) {
                open.tasks.insert(position, task);
                open.dropped_clients.remove(&task.client);
                open.absent_clients.remove(&task.client);
            }
        }
        open.recompute_awaited();
        (open.tasks.len() > asked).then(|| (Step(self.closed_count), open.tasks.clone()))
    }

    /// Drops the open round, and makes `step` the next round.
    pub(crate) fn skip_to(&mut self, step: Step) {
        (self.open_round, self.closed_count) = (None, step.0);
    }

    /// Clears the open round's deadline. [`Self::start_deadline`] restarts the timer from zero.
    pub(crate) fn suspend_deadline(&mut self) {
        self.open_round.iter_mut().for_each(|open| open.deadline = None);
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open_round.is_some()
    }

    /// Starts the open round's deadline timer, unless it is already running. Called when a client pushes or
    /// drops out, and when a quorum is restored.
    pub(crate) fn start_deadline(&mut self, now: Time) {
        if let (Some(open), Some(ms)) = (&mut self.open_round, self.fedavg.deadline_ms) {
            open.deadline.get_or_insert(deadline_after(now, ms));
        }
    }

    /// The time at which the open round ends at the latest.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.open_round.as_ref()?.deadline
    }

    /// Records that a client will not push in this round. Returns whether this is a new dropout, which
    /// requires that the round is open and has assigned this client to this worker.
    pub(crate) fn record_dropout(&mut self, client: ClientId, worker: WorkerId, step: Step) -> bool {
        if step == Step(self.closed_count)
            && let Some(open) = &mut self.open_round
            && open.worker_of(client) == Some(worker)
        {
            open.stop_waiting_for(client, worker);
            return !open.absent_clients.contains(&client) && open.dropped_clients.insert(client);
        }
        false
    }

    /// Records that every shard has received this push. The push is ignored if its client has since been
    /// assigned to another worker, or has dropped out and been passed by the running sum.
    pub(crate) fn record_push(&mut self, entry: CohortEntry) {
        if let Some(open) = &mut self.open_round
            && entry.client >= open.first_unfolded
            && open.worker_of(entry.client) == Some(entry.worker)
        {
            open.complete_pushes.insert(entry);
            open.zeroed_clients.remove(&entry.client);
            open.stop_waiting_for(entry.client, entry.worker);
        }
    }

    /// Removes a rejected push from the open round, whose client then counts as a dropout.
    pub(crate) fn reject_push(&mut self, entry: CohortEntry) {
        self.record_dropout(entry.client, entry.worker, Step(self.closed_count));
        if let Some(open) = &mut self.open_round {
            open.complete_pushes.remove(&entry);
        }
    }

    /// Whether the open round has this push.
    pub(crate) fn has_push(&self, entry: &CohortEntry) -> bool {
        self.open_round.as_ref().is_some_and(|open| open.complete_pushes.contains(entry))
    }

    /// Discards a worker's pushes in the open round, except those in the running sum.
    pub(crate) fn void_pushes(&mut self, worker: WorkerId) {
        if let Some(open) = &mut self.open_round {
            open.complete_pushes.retain(|entry| entry.worker != worker || entry.client < open.first_unfolded);
            open.recompute_awaited();
        }
    }

    /// Counts a client that has dropped out toward the open round's quorum.
    pub(crate) fn record_zero_update(&mut self, client: ClientId) {
        self.open_round.iter_mut().for_each(|open| _ = open.zeroed_clients.insert(client));
    }

    pub(crate) fn zero_updates(&self) -> usize {
        self.open_round.as_ref().map_or(0, |open| open.zeroed_clients.len())
    }

    /// The number of pushes that the open round needs for its quorum.
    pub(crate) fn pushes_min(&self) -> usize {
        let open = self.open_round.as_ref().filter(|_| !self.has_secret_samples);
        open.map_or(0, |open| open.tasks.len().min(self.fedavg.quorum as usize))
            .saturating_sub(self.zero_updates())
    }

    /// The workers whose clients the open round waits for.
    pub(crate) fn awaited_workers(&self) -> impl Iterator<Item = WorkerId> {
        self.open_round.iter().flat_map(|open| open.awaited_clients.keys().copied())
    }

    /// Returns the pushes with which to close the open round, following the rules in the module
    /// documentation, or `None` if the round stays open. `is_lost` identifies the absent workers.
    ///
    /// A lost worker may rejoin, so the round stops waiting for its clients only if there is a quorum without
    /// them.
    pub(crate) fn ready_cohort(
        &self,
        now: Time,
        is_lost: impl Fn(WorkerId) -> bool,
    ) -> Option<Vec<CohortEntry>> {
        let OpenRound { complete_pushes, awaited_clients, deadline, tasks, .. } = self.open_round.as_ref()?;
        if self.has_secret_samples {
            return awaited_clients.is_empty().then(|| complete_pushes.iter().copied().collect());
        }
        let cohort = self.fedavg.cohort.min(tasks.len() as u32);
        let has_quorum = complete_pushes.len() >= self.pushes_min();
        let is_over = complete_pushes.len() >= cohort as usize
            || deadline.is_some_and(|deadline| now >= deadline)
            || awaited_clients.is_empty()
            || (has_quorum && awaited_clients.keys().all(|&worker| is_lost(worker)));
        match (is_over, has_quorum) {
            (false, _) => None,
            (true, true) => Some(complete_pushes.iter().take(cohort as usize).copied().collect()),
            (true, false) => Some(Vec::new()),
        }
    }

    pub(crate) fn close(&mut self) {
        self.open_round = None;
        self.closed_count += 1;
    }
}

fn deadline_after(now: Time, ms: u64) -> Time {
    Time(now.0.saturating_add(ms.saturating_mul(1000)))
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::Sequence;
    use windlass_common::plan::{ClientWeighting, Hosting, LocalWork, Sampler};

    use super::*;

    pub(super) fn rounds(cohort: u32, asked: u32, quorum: u32, deadline_ms: Option<u64>) -> Rounds {
        let fedavg = Fedavg {
            rounds: 2,
            cohort,
            asked,
            quorum,
            deadline_ms,
            sampler: Sampler::RoundRobin,
            weights: ClientWeighting::Examples,
            hosting: Hosting::Fixed,
            local: LocalWork::default(),
        };
        let mut rounds = Rounds {
            fedavg,
            folding: None,
            seed: 1,
            has_secret_samples: false,
            next_sample: None,
            client_count: 6,
            client_sizes: vec![1; 6],
            open_round: None,
            closed_count: 0,
            is_concluded: false,
            has_opened_round: false,
            excluded_workers: BTreeSet::new(),
        };
        open(&mut rounds, 0).unwrap();
        rounds
    }

    const MEMBERS: [WorkerId; 2] = [WorkerId(0), WorkerId(1)];

    fn open(rounds: &mut Rounds, now: u64) -> Option<(Step, Vec<ClientTask>)> {
        rounds.open_next(Time(now), &ClientAssignment::dealt(6, &MEMBERS), &MEMBERS, &[])
    }

    pub(super) fn push(rounds: &mut Rounds, clients: &[u32]) {
        let entry =
            |&c: &u32| CohortEntry { client: ClientId(c), worker: WorkerId(c % 2), sequence: Sequence(0) };
        clients.iter().map(entry).for_each(|entry| rounds.record_push(entry));
    }

    /// The number of pushes that the round would be closed with if these clients, and no others, had pushed.
    fn cohort_size_after(rounds: &mut Rounds, now: u64, clients: &[u32]) -> Option<usize> {
        MEMBERS.iter().for_each(|&worker| rounds.void_pushes(worker));
        push(rounds, clients);
        rounds.ready_cohort(Time(now), |_| false).map(|cohort| cohort.len())
    }

    #[test]
    fn a_round_is_over_with_its_cohort_or_at_its_deadline() {
        let mut rounds = rounds(3, 4, 2, Some(5));
        assert_eq!(rounds.deadline(), None, "no client has pushed or dropped out yet");
        rounds.start_deadline(Time(0));
        assert_eq!(cohort_size_after(&mut rounds, 4_999, &[0, 1]), None);
        assert_eq!(
            cohort_size_after(&mut rounds, 0, &[0, 1, 3]),
            Some(3),
            "the fourth client is not awaited"
        );
        assert_eq!(cohort_size_after(&mut rounds, 5_000, &[0, 1]), Some(2));
        assert_eq!(
            cohort_size_after(&mut rounds, 5_000, &[0]),
            Some(0),
            "a round without a quorum is abandoned"
        );
        rounds.start_deadline(Time(1_000));
        assert_eq!(rounds.deadline(), Some(Time(5_000)), "only the first call starts the timer");
        rounds.close();
        open(&mut rounds, 7_000).unwrap();
        assert_eq!(rounds.deadline(), Some(Time(12_000)), "later rounds start their timer when they open");
    }

    #[test]
    fn dropped_clients_are_not_awaited() {
        let mut rounds = rounds(3, 3, 2, None);
        rounds.record_dropout(ClientId(2), WorkerId(0), Step(0));
        rounds.record_dropout(ClientId(1), WorkerId(0), Step(0)); // The client belongs to another worker.
        rounds.record_dropout(ClientId(1), WorkerId(1), Step(1)); // Not this round.
        assert_eq!(cohort_size_after(&mut rounds, 0, &[0]), None);
        assert_eq!(cohort_size_after(&mut rounds, 0, &[0, 1]), Some(2));
        rounds.record_dropout(ClientId(1), WorkerId(1), Step(0));
        assert_eq!(cohort_size_after(&mut rounds, 0, &[0]), Some(0));
    }

    #[test]
    fn lost_worker_is_skipped_only_with_quorum() {
        let mut rounds = rounds(3, 3, 2, None);
        let is_lost = |worker| worker == WorkerId(0);
        push(&mut rounds, &[1]);
        assert_eq!(rounds.ready_cohort(Time(0), is_lost), None);
        push(&mut rounds, &[0]);
        assert_eq!(rounds.ready_cohort(Time(0), is_lost).map(|c| c.len()), Some(2));
    }

    #[test]
    fn excluded_worker_is_not_awaited_until_it_rejoins() {
        let mut rounds = rounds(3, 3, 2, None);
        rounds.exclude(WorkerId(0));
        assert_eq!(
            cohort_size_after(&mut rounds, 0, &[1]),
            Some(0),
            "clients 0 and 2 are excluded, and one push is not a quorum"
        );
        rounds.close();
        rounds.readmit(WorkerId(0));
        open(&mut rounds, 0).unwrap();
        assert_eq!(cohort_size_after(&mut rounds, 0, &[3]), None, "clients 4 and 5 are waited for");
    }

    #[test]
    fn rounds_end_as_planned_or_earlier() {
        let mut rounds = rounds(3, 3, 3, None);
        rounds.close();
        assert_eq!(open(&mut rounds, 0).unwrap().0, Step(1));
        rounds.conclude();
        assert!(!rounds.is_finished());
        rounds.close();
        assert!(rounds.is_finished() && !rounds.ended_early());
        let mut early = self::rounds(3, 3, 3, None);
        early.conclude();
        early.close();
        assert!(early.ended_early() && open(&mut early, 0).is_none());
    }

    #[test]
    fn clients_of_departed_worker_are_reassigned() {
        let mut rounds = rounds(3, 3, 3, None);
        assert_eq!(rounds.reassign_tasks(&ClientAssignment::dealt(6, &MEMBERS), &MEMBERS), None);
        assert_eq!(
            rounds.reassign_tasks(&ClientAssignment::dealt(6, &MEMBERS), &[]),
            None,
            "no worker remains to take over the clients"
        );
        let mut assignment = ClientAssignment::dealt(6, &MEMBERS);
        assignment.reassign(&MEMBERS[1..]);
        let (step, tasks) = rounds.reassign_tasks(&assignment, &MEMBERS[1..]).unwrap();
        assert_eq!((step, tasks.len()), (Step(0), 3));
        assert!(tasks.iter().all(|t| t.worker == WorkerId(1)));
        assert_eq!(cohort_size_after(&mut rounds, 0, &[0, 1]), None, "client 2 is waited for");

        let mut own = self::rounds(3, 3, 3, None);
        assert_eq!(own.reassign_tasks(&ClientAssignment::own(6), &MEMBERS[..1]), None);
        assert_eq!(
            cohort_size_after(&mut own, 0, &[0, 2]),
            Some(0),
            "no other worker has the data of client 1, and two pushes are not a quorum"
        );
    }
}
