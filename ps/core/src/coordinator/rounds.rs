//! Opens federated rounds, and decides when one is over and with which pushes.
//!
//! | a round is over | it is closed with |
//! |---|---|
//! | when as many pushes are complete as the plan's `cohort` | these |
//! | at its deadline | the complete pushes |
//! | when each client that was asked has pushed or dropped out | the complete pushes |
//! | when there is a quorum, and all missing clients belong to lost workers | the complete pushes |
//!
//! A round that is over with fewer pushes than the plan's `quorum` is abandoned: it is closed with none, and
//! still counts as a round. A federation may keep it open instead (`federation.rs`).
//!
//! Cohorts follow from plan and round alone, not from the workers that are there, nor from earlier draws.
//! The exception is workers that have finished training: their clients are not drawn, and a round that asks fewer
//! clients than its cohort or quorum needs only those.
//!
//! Whether a round is over is asked at each push. So what that depends on is kept up to date, and not counted
//! anew: a round asks up to 16,384 clients.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::cohort::{self, ClientAssignment};
use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::plan::{Fedavg, Hosting, Plan, Sampler};
use windlass_common::wire::{ClientTask, CohortEntry};

use crate::Time;

/// The rounds of a run.
#[derive(Debug)]
pub(crate) struct Rounds {
    fedavg: Fedavg,
    seed: u64,
    client_count: u32,
    client_sizes: Vec<u32>,
    open_round: Option<OpenRound>,
    closed_count: u64,
    is_concluded: bool,
    /// Whether a round has been opened since the workers joined. Before that they still load their data.
    has_opened_round: bool,
    /// Workers that were away for too long. Nothing waits for their clients.
    excluded_workers: BTreeSet<WorkerId>,
}

/// The round that is open.
#[derive(Debug)]
struct OpenRound {
    /// One for each client that was asked, in order of the clients.
    tasks: Vec<ClientTask>,
    /// Clients that will not push.
    dropped_clients: BTreeSet<ClientId>,
    /// Clients that nothing waits for, because their workers are away.
    absent_clients: BTreeSet<ClientId>,
    /// The pushes that every shard has, of workers that the clients are assigned to.
    complete_pushes: BTreeSet<CohortEntry>,
    /// The clients that may still push, by the worker that they are assigned to. No worker is without any.
    awaited_clients: BTreeMap<WorkerId, BTreeSet<ClientId>>,
    deadline: Option<Time>,
}

impl OpenRound {
    fn new(tasks: Vec<ClientTask>, absent_clients: BTreeSet<ClientId>, deadline: Option<Time>) -> Self {
        let (dropped_clients, complete_pushes, awaited_clients) = Default::default();
        let mut open =
            Self { tasks, dropped_clients, absent_clients, complete_pushes, awaited_clients, deadline };
        open.recompute_awaited();
        open
    }

    /// The worker that a client is assigned to, if the client was asked.
    fn worker_of(&self, client: ClientId) -> Option<WorkerId> {
        let found = self.tasks.binary_search_by_key(&client, |task| task.client);
        found.ok().map(|index| self.tasks[index].worker)
    }

    fn is_dropped_or_absent(&self, client: ClientId) -> bool {
        self.dropped_clients.contains(&client) || self.absent_clients.contains(&client)
    }

    /// Counts the missing clients anew. This is for changes that are rarer than pushes.
    fn recompute_awaited(&mut self) {
        let pushed: BTreeSet<ClientId> = self.complete_pushes.iter().map(|entry| entry.client).collect();
        self.awaited_clients.clear();
        for &ClientTask { client, worker } in &self.tasks {
            if !pushed.contains(&client) && !self.is_dropped_or_absent(client) {
                self.awaited_clients.entry(worker).or_default().insert(client);
            }
        }
    }

    /// Notes that a client of this worker is not waited for any more.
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
            seed: plan.seed,
            client_count: plan.clients.count,
            client_sizes: plan.clients.sizes.clone(),
            open_round: None,
            closed_count,
            is_concluded,
            has_opened_round: false,
            excluded_workers: BTreeSet::new(),
        }
    }

    /// Whether no further round is to be opened.
    pub(crate) fn is_concluded(&self) -> bool {
        self.is_concluded
    }

    /// Rounds closed.
    pub(crate) fn closed_count(&self) -> u64 {
        self.closed_count
    }

    /// Whether no round is open and none will be.
    pub(crate) fn is_finished(&self) -> bool {
        self.open_round.is_none() && (self.is_concluded || self.closed_count >= self.fedavg.rounds)
    }

    /// Makes the open round the last.
    pub(crate) fn conclude(&mut self) {
        self.is_concluded = true;
    }

    /// Whether the rounds ended before the planned number.
    pub(crate) fn ended_early(&self) -> bool {
        self.is_finished() && self.closed_count < self.fedavg.rounds
    }

    /// Whether a round is to be opened as soon as a worker can take part in it.
    pub(crate) fn needs_new_round(&self) -> bool {
        self.open_round.is_none() && !self.is_finished()
    }

    /// Opens the next round, if there is one and a worker to take part in it. Returns the clients that it
    /// asks.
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
        let chosen = cohort::sample_cohort(
            sampler,
            self.seed,
            self.closed_count,
            self.client_count,
            &self.client_sizes,
            *asked,
        );
        let tasks = match retired {
            [] => cohort::assign_tasks(*hosting, &chosen, &self.client_sizes, assignment, members),
            _ => self.sample_excluding(retired, assignment, members)?,
        };
        // The time of the first round begins with the first push or dropout.
        let deadline = deadline_ms.filter(|_| self.has_opened_round).map(|ms| deadline_after(now, ms));
        let is_away = |w: WorkerId| self.excluded_workers.contains(&w) || members.binary_search(&w).is_err();
        let absent = tasks.iter().filter(|t| is_away(t.worker)).map(|t| t.client).collect();
        self.open_round = Some(OpenRound::new(tasks.clone(), absent, deadline));
        self.has_opened_round = true;
        Some((Step(self.closed_count), tasks))
    }

    /// The tasks of a round in which these workers take no part; `None` if no client can be trained.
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
        // A list names clients by their number among all clients.
        let sampler = if matches!(sampler, Sampler::List { .. }) { &Sampler::Uniform } else { sampler };
        let count = available.len() as u32;
        let indices =
            cohort::sample_cohort(sampler, self.seed, self.closed_count, count, &sizes, count.min(*asked));
        let chosen = Vec::from_iter(indices.into_iter().map(|position| available[position.index()]));
        Some(cohort::assign_tasks(*hosting, &chosen, &self.client_sizes, assignment, &members))
    }

    /// Withdraws the tasks of these workers, in order of rank, unless they have pushed for them. Returns the round's
    /// tasks if they have changed. With none left, the round has never been open.
    pub(crate) fn retire(&mut self, retired: &[WorkerId]) -> Option<(Step, Vec<ClientTask>)> {
        let open = self.open_round.as_mut().filter(|_| !retired.is_empty())?;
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

    /// Ends a stage. The time of the next round begins with its first push, as that of the first round does.
    pub(crate) fn pause(&mut self) {
        (self.open_round, self.has_opened_round) = (None, false);
    }

    /// Whether a worker was away for so long that nothing waits for it.
    pub(crate) fn is_excluded(&self, worker: WorkerId) -> bool {
        self.excluded_workers.contains(&worker)
    }

    /// Assigns the clients of the open round whose workers have left to others, which train them from the
    /// start. A client whose data no other worker has will not push. Returns the tasks of the round, if they
    /// have changed.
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
            if open.dropped_clients.contains(&task.client) {
                continue;
            }
            let host = assignment.of(task.client);
            if self.fedavg.hosting == Hosting::Fixed && !is_member(host) {
                open.absent_clients.insert(task.client);
                continue;
            }
            // A federation gives up a site that withdraws before its clients are assigned to others.
            open.absent_clients.remove(&task.client);
            task.worker = match self.fedavg.hosting {
                Hosting::Fixed => host,
                Hosting::Balanced => {
                    let least_loaded =
                        (0..loads.len()).min_by_key(|&w| (loads[w], w)).expect("there is a member");
                    loads[least_loaded] += 1;
                    members[least_loaded]
                }
            };
            has_changed = true;
        }
        open.recompute_awaited();
        has_changed.then(|| (Step(self.closed_count), open.tasks.clone()))
    }

    /// Gives up a worker that was away for too long. From now on its clients are asked in vain.
    pub(crate) fn exclude(&mut self, worker: WorkerId) {
        if self.excluded_workers.insert(worker)
            && let Some(open) = &mut self.open_round
        {
            let clients = open.tasks.iter().filter(|t| t.worker == worker).map(|t| t.client);
            open.absent_clients.extend(clients);
            open.awaited_clients.remove(&worker);
        }
    }

    /// Notes that a worker has come back. From the next round on its clients are waited for again.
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

    /// Drops the open round, and makes this one the next.
    pub(crate) fn skip_to(&mut self, step: Step) {
        (self.open_round, self.closed_count) = (None, step.0);
    }

    /// Stops the time of the open round. It starts again from zero with [`Self::start_deadline`].
    pub(crate) fn suspend_deadline(&mut self) {
        self.open_round.iter_mut().for_each(|open| open.deadline = None);
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open_round.is_some()
    }

    /// Notes that a client has pushed in the open round, or dropped out of it.
    pub(crate) fn start_deadline(&mut self, now: Time) {
        if let (Some(open), Some(ms)) = (&mut self.open_round, self.fedavg.deadline_ms) {
            open.deadline.get_or_insert(deadline_after(now, ms));
        }
    }

    /// The latest time at which the open round is over.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.open_round.as_ref()?.deadline
    }

    /// Notes that a client will not push in this round. Returns whether that is news: the round is open, and
    /// has asked this client of this worker.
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

    /// Notes that every shard has this push. It does not count if its client is assigned to another worker by
    /// now.
    pub(crate) fn record_push(&mut self, entry: CohortEntry) {
        if let Some(open) = &mut self.open_round
            && open.worker_of(entry.client) == Some(entry.worker)
        {
            open.complete_pushes.insert(entry);
            open.stop_waiting_for(entry.client, entry.worker);
        }
    }

    /// Notes that what a worker has pushed in the open round is void.
    pub(crate) fn void_pushes(&mut self, worker: WorkerId) {
        if let Some(open) = &mut self.open_round {
            open.complete_pushes.retain(|entry| entry.worker != worker);
            open.recompute_awaited();
        }
    }

    /// The workers whose clients the open round waits for.
    pub(crate) fn awaited_workers(&self) -> impl Iterator<Item = WorkerId> {
        self.open_round.iter().flat_map(|open| open.awaited_clients.keys().copied())
    }

    /// The pushes to close the open round with, as the table of this module says; `None` if it stays open.
    /// `is_lost` says which workers are away.
    ///
    /// A lost worker may come back, so its clients are given up only if there is a quorum without them.
    pub(crate) fn ready_cohort(
        &self,
        now: Time,
        is_lost: impl Fn(WorkerId) -> bool,
    ) -> Option<Vec<CohortEntry>> {
        let OpenRound { complete_pushes, awaited_clients, deadline, tasks, .. } = self.open_round.as_ref()?;
        let [cohort, quorum] = [self.fedavg.cohort, self.fedavg.quorum].map(|n| n.min(tasks.len() as u32));
        let has_quorum = complete_pushes.len() >= quorum as usize;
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

    /// Closes the open round.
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

    fn rounds(cohort: u32, asked: u32, quorum: u32, deadline_ms: Option<u64>) -> Rounds {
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
            seed: 1,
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

    fn push(rounds: &mut Rounds, clients: &[u32]) {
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
        assert_eq!(rounds.deadline(), None, "nobody has been heard");
        rounds.start_deadline(Time(0));
        assert_eq!(cohort_size_after(&mut rounds, 4_999, &[0, 1]), None);
        assert_eq!(cohort_size_after(&mut rounds, 0, &[0, 1, 3]), Some(3), "the fourth is not waited for");
        assert_eq!(cohort_size_after(&mut rounds, 5_000, &[0, 1]), Some(2));
        assert_eq!(cohort_size_after(&mut rounds, 5_000, &[0]), Some(0), "without a quorum it is abandoned");
        rounds.start_deadline(Time(1_000));
        assert_eq!(rounds.deadline(), Some(Time(5_000)), "it is the first word that counts");
        rounds.close();
        open(&mut rounds, 7_000).unwrap();
        assert_eq!(rounds.deadline(), Some(Time(12_000)), "later rounds begin when they are opened");
    }

    #[test]
    fn dropped_clients_are_not_awaited() {
        let mut rounds = rounds(3, 3, 2, None);
        rounds.record_dropout(ClientId(2), WorkerId(0), Step(0));
        rounds.record_dropout(ClientId(1), WorkerId(0), Step(0)); // Not its client.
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
            "clients 0 and 2 are never heard, and one is no quorum"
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
            "there is nobody to take them"
        );
        let mut assignment = ClientAssignment::dealt(6, &MEMBERS);
        assignment.deal_anew(&MEMBERS[1..]);
        let (step, tasks) = rounds.reassign_tasks(&assignment, &MEMBERS[1..]).unwrap();
        assert_eq!((step, tasks.len()), (Step(0), 3));
        assert!(tasks.iter().all(|t| t.worker == WorkerId(1)));
        assert_eq!(cohort_size_after(&mut rounds, 0, &[0, 1]), None, "client 2 is waited for");

        let mut own = self::rounds(3, 3, 3, None);
        assert_eq!(own.reassign_tasks(&ClientAssignment::own(6), &MEMBERS[..1]), None);
        assert_eq!(
            cohort_size_after(&mut own, 0, &[0, 2]),
            Some(0),
            "nobody else has the data of client 1, and two are no quorum"
        );
    }
}
