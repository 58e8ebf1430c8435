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
use windlass_common::wire::{Entry, Task};

use crate::Time;

/// The rounds of a run.
#[derive(Debug)]
pub(crate) struct Rounds {
    fedavg: Fedavg,
    seed: u64,
    clients: u32,
    sizes: Vec<u32>,
    open: Option<Open>,
    closed: u64,
    concluded: bool,
    /// Whether a round has been opened since the workers joined. Before that they still load their data.
    is_warm: bool,
    /// Workers that were away for too long. Nothing waits for their clients.
    given_up: BTreeSet<WorkerId>,
}

/// The round that is open.
#[derive(Debug)]
struct Open {
    /// One for each client that was asked, in order of the clients.
    tasks: Vec<Task>,
    /// Clients that will not push.
    dropped: BTreeSet<ClientId>,
    /// Clients that nothing waits for, because their workers are away.
    away: BTreeSet<ClientId>,
    /// The pushes that every shard has, of workers that the clients are assigned to.
    complete: BTreeSet<Entry>,
    /// The clients that may still push, by the worker that they are assigned to. No worker is without any.
    missing: BTreeMap<WorkerId, BTreeSet<ClientId>>,
    deadline: Option<Time>,
}

impl Open {
    fn new(tasks: Vec<Task>, away: BTreeSet<ClientId>, deadline: Option<Time>) -> Self {
        let (dropped, complete, missing) = Default::default();
        let mut open = Self { tasks, dropped, away, complete, missing, deadline };
        open.count_missing();
        open
    }

    /// The worker that a client is assigned to, if the client was asked.
    fn worker_of(&self, client: ClientId) -> Option<WorkerId> {
        let found = self.tasks.binary_search_by_key(&client, |task| task.client);
        found.ok().map(|index| self.tasks[index].worker)
    }

    fn is_excused(&self, client: ClientId) -> bool {
        self.dropped.contains(&client) || self.away.contains(&client)
    }

    /// Counts the missing clients anew. This is for changes that are rarer than pushes.
    fn count_missing(&mut self) {
        let pushed: BTreeSet<ClientId> = self.complete.iter().map(|entry| entry.client).collect();
        self.missing.clear();
        for &Task { client, worker } in &self.tasks {
            if !pushed.contains(&client) && !self.is_excused(client) {
                self.missing.entry(worker).or_default().insert(client);
            }
        }
    }

    /// Notes that a client of this worker is not waited for any more.
    fn waits_no_more_for(&mut self, client: ClientId, worker: WorkerId) {
        if let Some(clients) = self.missing.get_mut(&worker) {
            clients.remove(&client);
            if clients.is_empty() {
                self.missing.remove(&worker);
            }
        }
    }
}

impl Rounds {
    pub(crate) fn new(plan: &Plan, fedavg: &Fedavg, closed: u64, concluded: bool) -> Self {
        Self {
            fedavg: fedavg.clone(),
            seed: plan.seed,
            clients: plan.clients.count,
            sizes: plan.clients.sizes.clone(),
            open: None,
            closed,
            concluded,
            is_warm: false,
            given_up: BTreeSet::new(),
        }
    }

    /// Whether no further round is to be opened.
    pub(crate) fn is_concluded(&self) -> bool {
        self.concluded
    }

    /// Rounds closed.
    pub(crate) fn closed(&self) -> u64 {
        self.closed
    }

    /// Whether no round is open and none will be.
    pub(crate) fn are_over(&self) -> bool {
        self.open.is_none() && (self.concluded || self.closed >= self.fedavg.rounds)
    }

    /// Makes the open round the last.
    pub(crate) fn conclude(&mut self) {
        self.concluded = true;
    }

    /// Whether the rounds ended before the planned number.
    pub(crate) fn ended_early(&self) -> bool {
        self.are_over() && self.closed < self.fedavg.rounds
    }

    /// Whether a round is to be opened as soon as a worker can take part in it.
    pub(crate) fn is_none_open(&self) -> bool {
        self.open.is_none() && !self.are_over()
    }

    /// Opens the next round, if there is one and a worker to take part in it. Returns the clients that it
    /// asks.
    pub(crate) fn open(
        &mut self,
        now: Time,
        hosts: &ClientAssignment,
        members: &[WorkerId],
        retired: &[WorkerId],
    ) -> Option<(Step, Vec<Task>)> {
        if self.are_over() || members.is_empty() {
            return None;
        }
        let Fedavg { sampler, asked, hosting, deadline_ms, .. } = &self.fedavg;
        let chosen = cohort::choose(sampler, self.seed, self.closed, self.clients, &self.sizes, *asked);
        let tasks = match retired {
            [] => cohort::deal(*hosting, &chosen, &self.sizes, hosts, members),
            _ => self.draw_without(retired, hosts, members)?,
        };
        // The time of the first round begins with the first push or dropout.
        let deadline = deadline_ms.filter(|_| self.is_warm).map(|ms| after(now, ms));
        let is_away = |w: WorkerId| self.given_up.contains(&w) || members.binary_search(&w).is_err();
        let in_vain = tasks.iter().filter(|t| is_away(t.worker)).map(|t| t.client).collect();
        self.open = Some(Open::new(tasks.clone(), in_vain, deadline));
        self.is_warm = true;
        Some((Step(self.closed), tasks))
    }

    /// The tasks of a round in which these workers take no part; `None` if no client can be trained.
    fn draw_without(
        &self,
        retired: &[WorkerId],
        hosts: &ClientAssignment,
        members: &[WorkerId],
    ) -> Option<Vec<Task>> {
        let Fedavg { sampler, asked, hosting, .. } = &self.fedavg;
        let trains = |worker: &WorkerId| retired.binary_search(worker).is_err();
        let members = Vec::from_iter(members.iter().copied().filter(trains));
        let is_available = |&client: &ClientId| *hosting == Hosting::Balanced || trains(&hosts.of(client));
        let available = Vec::from_iter((0..self.clients).map(ClientId).filter(is_available));
        if members.is_empty() || available.is_empty() {
            return None;
        }
        let sizes =
            Vec::from_iter(available.iter().filter_map(|client| self.sizes.get(client.index()).copied()));
        // A list names clients by their number among all clients.
        let sampler = if matches!(sampler, Sampler::List { .. }) { &Sampler::Uniform } else { sampler };
        let count = available.len() as u32;
        let places = cohort::choose(sampler, self.seed, self.closed, count, &sizes, count.min(*asked));
        let chosen = Vec::from_iter(places.into_iter().map(|place| available[place.index()]));
        Some(cohort::deal(*hosting, &chosen, &self.sizes, hosts, &members))
    }

    /// Withdraws the tasks of these workers, in order of rank, unless they have pushed for them. Returns the round's
    /// tasks if they have changed. With none left, the round has never been open.
    pub(crate) fn retire(&mut self, retired: &[WorkerId]) -> Option<(Step, Vec<Task>)> {
        let open = self.open.as_mut().filter(|_| !retired.is_empty())?;
        let pushed: BTreeSet<ClientId> = open.complete.iter().map(|entry| entry.client).collect();
        let asked = open.tasks.len();
        open.tasks
            .retain(|task| retired.binary_search(&task.worker).is_err() || pushed.contains(&task.client));
        if open.tasks.len() == asked {
            return None;
        }
        open.count_missing();
        let tasks = open.tasks.clone();
        self.open.take_if(|open| open.tasks.is_empty());
        Some((Step(self.closed), tasks))
    }

    /// Ends a stage. The time of the next round begins with its first push, as that of the first round does.
    pub(crate) fn pause(&mut self) {
        (self.open, self.is_warm) = (None, false);
    }

    /// Whether a worker was away for so long that nothing waits for it.
    pub(crate) fn has_given_up(&self, worker: WorkerId) -> bool {
        self.given_up.contains(&worker)
    }

    /// Assigns the clients of the open round whose workers have left to others, which train them from the
    /// start. A client whose data no other worker has will not push. Returns the tasks of the round, if they
    /// have changed.
    pub(crate) fn deal_anew(
        &mut self,
        hosts: &ClientAssignment,
        members: &[WorkerId],
    ) -> Option<(Step, Vec<Task>)> {
        let open = self.open.as_mut().filter(|_| !members.is_empty())?;
        let is_member = |worker: WorkerId| members.binary_search(&worker).is_ok();
        let mut loads = vec![0_usize; members.len()];
        for task in &open.tasks {
            if let Ok(member) = members.binary_search(&task.worker) {
                loads[member] += 1;
            }
        }
        let mut has_changed = false;
        for task in open.tasks.iter_mut().filter(|t| !is_member(t.worker)) {
            if open.dropped.contains(&task.client) {
                continue;
            }
            let host = hosts.of(task.client);
            if self.fedavg.hosting == Hosting::Fixed && !is_member(host) {
                open.away.insert(task.client);
                continue;
            }
            // A federation gives up a site that withdraws before its clients are assigned to others.
            open.away.remove(&task.client);
            task.worker = match self.fedavg.hosting {
                Hosting::Fixed => host,
                Hosting::Balanced => {
                    let least = (0..loads.len()).min_by_key(|&w| (loads[w], w)).expect("there is a member");
                    loads[least] += 1;
                    members[least]
                }
            };
            has_changed = true;
        }
        open.count_missing();
        has_changed.then(|| (Step(self.closed), open.tasks.clone()))
    }

    /// Gives up a worker that was away for too long. From now on its clients are asked in vain.
    pub(crate) fn give_up(&mut self, worker: WorkerId) {
        if self.given_up.insert(worker)
            && let Some(open) = &mut self.open
        {
            let its = open.tasks.iter().filter(|t| t.worker == worker).map(|t| t.client);
            open.away.extend(its);
            open.missing.remove(&worker);
        }
    }

    /// Notes that a worker has come back. From the next round on its clients are waited for again.
    pub(crate) fn take_back(&mut self, worker: WorkerId) {
        self.given_up.remove(&worker);
    }

    /// Makes the open round wait for the clients of a worker that has come back.
    pub(crate) fn ask_again(&mut self, worker: WorkerId) {
        if let Some(open) = &mut self.open {
            for task in open.tasks.iter().filter(|task| task.worker == worker) {
                open.away.remove(&task.client);
            }
            open.count_missing();
        }
    }

    /// Adds these workers' own clients to the open round. Returns its tasks if they have changed.
    pub(crate) fn ask_also(&mut self, workers: &[WorkerId]) -> Option<(Step, Vec<Task>)> {
        let open = self.open.as_mut()?;
        let asked = open.tasks.len();
        for &worker in workers {
            let task = Task { client: ClientId(worker.0), worker };
            if let Err(place) = open.tasks.binary_search(&task) {
                open.tasks.insert(place, task);
                open.dropped.remove(&task.client);
                open.away.remove(&task.client);
            }
        }
        open.count_missing();
        (open.tasks.len() > asked).then(|| (Step(self.closed), open.tasks.clone()))
    }

    /// Drops the open round, and makes this one the next.
    pub(crate) fn skip_to(&mut self, step: Step) {
        (self.open, self.closed) = (None, step.0);
    }

    /// Stops the time of the open round. It starts again from zero with [`Self::heard`].
    pub(crate) fn suspend_deadline(&mut self) {
        self.open.iter_mut().for_each(|open| open.deadline = None);
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Notes that a client has pushed in the open round, or dropped out of it.
    pub(crate) fn heard(&mut self, now: Time) {
        if let (Some(open), Some(ms)) = (&mut self.open, self.fedavg.deadline_ms) {
            open.deadline.get_or_insert(after(now, ms));
        }
    }

    /// The latest time at which the open round is over.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.open.as_ref()?.deadline
    }

    /// Notes that a client will not push in this round. Returns whether that is news: the round is open, and
    /// has asked this client of this worker.
    pub(crate) fn dropped(&mut self, client: ClientId, worker: WorkerId, step: Step) -> bool {
        if step == Step(self.closed)
            && let Some(open) = &mut self.open
            && open.worker_of(client) == Some(worker)
        {
            open.waits_no_more_for(client, worker);
            return !open.away.contains(&client) && open.dropped.insert(client);
        }
        false
    }

    /// Notes that every shard has this push. It does not count if its client is assigned to another worker by
    /// now.
    pub(crate) fn pushed(&mut self, entry: Entry) {
        if let Some(open) = &mut self.open
            && open.worker_of(entry.client) == Some(entry.worker)
        {
            open.complete.insert(entry);
            open.waits_no_more_for(entry.client, entry.worker);
        }
    }

    /// Notes that what a worker has pushed in the open round is void.
    pub(crate) fn void(&mut self, worker: WorkerId) {
        if let Some(open) = &mut self.open {
            open.complete.retain(|entry| entry.worker != worker);
            open.count_missing();
        }
    }

    /// The workers whose clients the open round waits for.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = WorkerId> {
        self.open.iter().flat_map(|open| open.missing.keys().copied())
    }

    /// The pushes to close the open round with, as the table of this module says; `None` if it stays open.
    /// `is_lost` says which workers are away.
    ///
    /// A lost worker may come back, so its clients are given up only if there is a quorum without them.
    pub(crate) fn verdict(&self, now: Time, is_lost: impl Fn(WorkerId) -> bool) -> Option<Vec<Entry>> {
        let Open { complete, missing, deadline, tasks, .. } = self.open.as_ref()?;
        let [cohort, quorum] = [self.fedavg.cohort, self.fedavg.quorum].map(|n| n.min(tasks.len() as u32));
        let has_quorum = complete.len() >= quorum as usize;
        let is_over = complete.len() >= cohort as usize
            || deadline.is_some_and(|deadline| now >= deadline)
            || missing.is_empty()
            || (has_quorum && missing.keys().all(|&worker| is_lost(worker)));
        match (is_over, has_quorum) {
            (false, _) => None,
            (true, true) => Some(complete.iter().take(cohort as usize).copied().collect()),
            (true, false) => Some(Vec::new()),
        }
    }

    /// Closes the open round.
    pub(crate) fn close(&mut self) {
        self.open = None;
        self.closed += 1;
    }
}

fn after(now: Time, ms: u64) -> Time {
    Time(now.0.saturating_add(ms.saturating_mul(1000)))
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::Sequence;
    use windlass_common::plan::{Hosting, LocalWork, Sampler, Weights};

    use super::*;

    fn rounds(cohort: u32, asked: u32, quorum: u32, deadline_ms: Option<u64>) -> Rounds {
        let fedavg = Fedavg {
            rounds: 2,
            cohort,
            asked,
            quorum,
            deadline_ms,
            sampler: Sampler::RoundRobin,
            weights: Weights::Examples,
            hosting: Hosting::Fixed,
            local: LocalWork::default(),
        };
        let mut rounds = Rounds {
            fedavg,
            seed: 1,
            clients: 6,
            sizes: vec![1; 6],
            open: None,
            closed: 0,
            concluded: false,
            is_warm: false,
            given_up: BTreeSet::new(),
        };
        open(&mut rounds, 0).unwrap();
        rounds
    }

    const MEMBERS: [WorkerId; 2] = [WorkerId(0), WorkerId(1)];

    fn open(rounds: &mut Rounds, now: u64) -> Option<(Step, Vec<Task>)> {
        rounds.open(Time(now), &ClientAssignment::dealt(6, &MEMBERS), &MEMBERS, &[])
    }

    fn push(rounds: &mut Rounds, clients: &[u32]) {
        let entry = |&c: &u32| Entry { client: ClientId(c), worker: WorkerId(c % 2), sequence: Sequence(0) };
        clients.iter().map(entry).for_each(|entry| rounds.pushed(entry));
    }

    /// The number of pushes that the round would be closed with if these clients, and no others, had pushed.
    fn verdict(rounds: &mut Rounds, now: u64, clients: &[u32]) -> Option<usize> {
        MEMBERS.iter().for_each(|&worker| rounds.void(worker));
        push(rounds, clients);
        rounds.verdict(Time(now), |_| false).map(|cohort| cohort.len())
    }

    #[test]
    fn a_round_is_over_with_its_cohort_or_at_its_deadline() {
        let mut rounds = rounds(3, 4, 2, Some(5));
        assert_eq!(rounds.deadline(), None, "nobody has been heard");
        rounds.heard(Time(0));
        assert_eq!(verdict(&mut rounds, 4_999, &[0, 1]), None);
        assert_eq!(verdict(&mut rounds, 0, &[0, 1, 3]), Some(3), "the fourth is not waited for");
        assert_eq!(verdict(&mut rounds, 5_000, &[0, 1]), Some(2));
        assert_eq!(verdict(&mut rounds, 5_000, &[0]), Some(0), "without a quorum it is abandoned");
        rounds.heard(Time(1_000));
        assert_eq!(rounds.deadline(), Some(Time(5_000)), "it is the first word that counts");
        rounds.close();
        open(&mut rounds, 7_000).unwrap();
        assert_eq!(rounds.deadline(), Some(Time(12_000)), "later rounds begin when they are opened");
    }

    #[test]
    fn nobody_is_waited_for_who_will_not_push() {
        let mut rounds = rounds(3, 3, 2, None);
        rounds.dropped(ClientId(2), WorkerId(0), Step(0));
        rounds.dropped(ClientId(1), WorkerId(0), Step(0)); // Not its client.
        rounds.dropped(ClientId(1), WorkerId(1), Step(1)); // Not this round.
        assert_eq!(verdict(&mut rounds, 0, &[0]), None);
        assert_eq!(verdict(&mut rounds, 0, &[0, 1]), Some(2));
        rounds.dropped(ClientId(1), WorkerId(1), Step(0));
        assert_eq!(verdict(&mut rounds, 0, &[0]), Some(0));
    }

    #[test]
    fn who_is_away_is_given_up_only_with_a_quorum() {
        let mut rounds = rounds(3, 3, 2, None);
        let is_lost = |worker| worker == WorkerId(0);
        push(&mut rounds, &[1]);
        assert_eq!(rounds.verdict(Time(0), is_lost), None);
        push(&mut rounds, &[0]);
        assert_eq!(rounds.verdict(Time(0), is_lost).map(|c| c.len()), Some(2));
    }

    #[test]
    fn who_is_given_up_is_asked_in_vain_until_it_is_back() {
        let mut rounds = rounds(3, 3, 2, None);
        rounds.give_up(WorkerId(0));
        assert_eq!(
            verdict(&mut rounds, 0, &[1]),
            Some(0),
            "clients 0 and 2 are never heard, and one is no quorum"
        );
        rounds.close();
        rounds.take_back(WorkerId(0));
        open(&mut rounds, 0).unwrap();
        assert_eq!(verdict(&mut rounds, 0, &[3]), None, "clients 4 and 5 are waited for");
    }

    #[test]
    fn rounds_end_as_planned_or_earlier() {
        let mut rounds = rounds(3, 3, 3, None);
        rounds.close();
        assert_eq!(open(&mut rounds, 0).unwrap().0, Step(1));
        rounds.conclude();
        assert!(!rounds.are_over());
        rounds.close();
        assert!(rounds.are_over() && !rounds.ended_early());
        let mut early = self::rounds(3, 3, 3, None);
        early.conclude();
        early.close();
        assert!(early.ended_early() && open(&mut early, 0).is_none());
    }

    #[test]
    fn clients_of_who_has_gone_are_dealt_anew() {
        let mut rounds = rounds(3, 3, 3, None);
        assert_eq!(rounds.deal_anew(&ClientAssignment::dealt(6, &MEMBERS), &MEMBERS), None);
        assert_eq!(
            rounds.deal_anew(&ClientAssignment::dealt(6, &MEMBERS), &[]),
            None,
            "there is nobody to take them"
        );
        let mut hosts = ClientAssignment::dealt(6, &MEMBERS);
        hosts.deal_anew(&MEMBERS[1..]);
        let (step, tasks) = rounds.deal_anew(&hosts, &MEMBERS[1..]).unwrap();
        assert_eq!((step, tasks.len()), (Step(0), 3));
        assert!(tasks.iter().all(|t| t.worker == WorkerId(1)));
        assert_eq!(verdict(&mut rounds, 0, &[0, 1]), None, "client 2 is waited for");

        let mut own = self::rounds(3, 3, 3, None);
        assert_eq!(own.deal_anew(&ClientAssignment::own(6), &MEMBERS[..1]), None);
        assert_eq!(
            verdict(&mut own, 0, &[0, 2]),
            Some(0),
            "nobody else has the data of client 1, and two are no quorum"
        );
    }
}
