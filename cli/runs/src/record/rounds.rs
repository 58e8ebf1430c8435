//! Reconstructs federated rounds and per-client counts from the events of a run.

use std::collections::BTreeMap;

use windlass_common::ids::ClientId;
use windlass_common::plan::{ClientWeighting, Mode};
use windlass_common::records::{Event, EventLine, PushRecord, RoundRecord};
use windlass_common::wire::ProfileSource;
use windlass_report::live::{CohortMember, LiveClient, LiveRound, TimeBreakdown};

/// Only this many recent rounds are retained.
const ROUNDS_MAX: usize = 500;
/// Only this many clients of a round are listed.
const COHORT_MAX: usize = 20;

#[derive(Debug, Default, PartialEq)]
struct Round {
    /// The weights of its cohort are not normalized yet.
    data: LiveRound,
    total_weight: f64,
    /// The total weight of the updates that have a loss.
    loss_weight: f64,
    opened_us: u64,
}

/// The recent rounds, and the counts of each client.
#[derive(Debug, Default, PartialEq)]
pub struct Rounds {
    rounds: BTreeMap<u64, Round>,
    clients: BTreeMap<u32, LiveClient>,
    /// What has been counted for which client in which round, so that a rollback can undo it.
    counted: Vec<(u64, ClientId, Count)>,
    /// The rounds of FedAvg that the model has had so far, and those that rollbacks have discarded.
    closed: u64,
    pub(crate) undone: u64,
    /// When the last step was applied. In asynchronous modes, each step is shown as a round.
    last_step_us: u64,
}

/// What has become of a client's update.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Count {
    Used,
    Late,
    Dropped,
}

impl Count {
    fn of(self, client: &mut LiveClient) -> &mut u64 {
        match self {
            Self::Used => &mut client.used,
            Self::Late => &mut client.late,
            Self::Dropped => &mut client.dropped,
        }
    }
}

impl Rounds {
    /// The counts and the latest loss of a client.
    pub fn of_client(&self, client: u32) -> LiveClient {
        self.clients.get(&client).cloned().unwrap_or_default()
    }

    /// The latest rounds, oldest first.
    pub fn recent(&self) -> Vec<LiveRound> {
        let normalized = |round: &Round| {
            let mut data = round.data.clone();
            for weight in data.cohort.iter_mut().filter_map(|member| member.weight.as_mut()) {
                *weight /= round.total_weight;
            }
            if data.seconds.is_some() {
                data.lost = data.asked.saturating_sub(data.used + data.late);
            }
            data
        };
        self.rounds.values().map(normalized).collect()
    }

    /// Adds an event. The caller passes the pushes of one shard only.
    pub(super) fn add(&mut self, &EventLine { at_us, ref event }: &EventLine, mode: &Mode) {
        match (event, mode) {
            _ if mode.local().is_none() => {}
            (Event::Started, _) => self.last_step_us = at_us,
            (Event::Opened(record), Mode::Fedavg(_)) => {
                self.undone +=
                    std::mem::replace(&mut self.closed, record.step.0).saturating_sub(record.step.0);
                let round = self.open(record.step.0, at_us);
                record.clients.iter().for_each(|&client| round.select(client));
            }
            (Event::Closed(record) | Event::Abandoned(record), Mode::Fedavg(_)) => self.close(at_us, record),
            (Event::Applied(push), Mode::Fedavg(fedavg)) => {
                self.client(push.client).loss = push.loss.map(f64::from);
                let weight =
                    if fedavg.weights == ClientWeighting::Uniform { 1.0 } else { push.examples.into() };
                self.rounds.entry(push.step.0).and_modify(|round| {
                    round.total_weight += weight;
                    round.add_loss(push, weight);
                    round.set_outcome(push.client, "used", Some(weight));
                });
            }
            (Event::Applied(push), Mode::Fedbuff { buffer, scaling, .. }) => {
                self.add_buffered(at_us, push, scaling.factor(push.staleness.unwrap_or(0)), *buffer);
            }
            (Event::Applied(push), Mode::Fedasync { scaling, .. }) => {
                self.add_buffered(at_us, push, scaling.factor(push.staleness.unwrap_or(0)), 1);
            }
            (Event::Late(push), _) => {
                self.count(push.client, Count::Late);
                self.rounds.entry(push.step.0).and_modify(|round| {
                    round.data.late += 1;
                    round.set_outcome(push.client, "late", None);
                });
            }
            (Event::Dealt(record), Mode::Fedavg(_)) => {
                // A study adds the sites that arrive.
                if let Some(round) =
                    self.rounds.get_mut(&record.step.0).filter(|r| r.data.asked < COHORT_MAX as u64)
                {
                    let is_new =
                        |client: &&ClientId| round.data.cohort.iter().all(|member| member.client != client.0);
                    Vec::from_iter(record.clients.iter().filter(is_new))
                        .into_iter()
                        .for_each(|&c| round.select(c));
                }
            }
            (Event::Rejected(push), _) => self.count(push.client, Count::Dropped),
            (Event::Dropped { client, .. }, _) => self.count(*client, Count::Dropped),
            (Event::Times { source, rounds }, _) => {
                for (step, times) in rounds {
                    self.rounds.entry(step.0).and_modify(|round| match source {
                        ProfileSource::Worker(_) => round.data.client_times += TimeBreakdown::from(times),
                        _ => round.data.server_times += TimeBreakdown::from(times),
                    });
                }
            }
            _ => {}
        }
    }

    fn client(&mut self, client: ClientId) -> &mut LiveClient {
        self.clients.entry(client.0).or_default()
    }

    fn count(&mut self, client: ClientId, count: Count) {
        *count.of(self.client(client)) += 1;
        self.counted.push((self.rounds.last_key_value().map_or(0, |(&round, _)| round), client, count));
    }

    fn open(&mut self, round: u64, opened_us: u64) -> &mut Round {
        // After a rollback, the run repeats rounds.
        if !self.rounds.split_off(&round).is_empty() {
            while let Some((_, client, count)) = self.counted.pop_if(|last| last.0 >= round) {
                *count.of(self.client(client)) -= 1;
            }
        }
        if self.rounds.len() == ROUNDS_MAX {
            self.rounds.pop_first();
        }
        let data = LiveRound { round, ..LiveRound::default() };
        self.rounds.entry(round).or_insert(Round { data, opened_us, ..Round::default() })
    }

    fn close(&mut self, at_us: u64, record: &RoundRecord) {
        record.clients.iter().for_each(|&client| self.count(client, Count::Used));
        self.closed = record.step.0 + 1;
        let Some(round) = self.rounds.get_mut(&record.step.0) else { return };
        round.end(at_us);
        round.data.used = record.clients.len() as u64;
        for member in &mut round.data.cohort {
            member.outcome = if record.clients.contains(&ClientId(member.client)) { "used" } else { "lost" };
        }
    }

    /// Adds a push in a mode that applies one step per `buffer` pushes.
    fn add_buffered(&mut self, at_us: u64, push: &PushRecord, staleness_factor: f32, buffer: u32) {
        self.client(push.client).loss = push.loss.map(f64::from);
        let step = push.version.map_or(0, |version| version.0.saturating_sub(1));
        let previous_step_us = std::mem::replace(&mut self.last_step_us, at_us);
        let round = match self
            .rounds
            .last_entry()
            .filter(|last| *last.key() == step && last.get().data.asked < buffer.into())
        {
            Some(last) => last.into_mut(),
            None => self.open(step, previous_step_us),
        };
        round.select(push.client);
        round.add_loss(push, 1.0);
        round.set_outcome(push.client, "used", Some(staleness_factor.into()));
        round.end(at_us);
        (round.data.used, round.total_weight) = (round.data.asked, buffer.into());
        self.count(push.client, Count::Used);
    }
}

impl Round {
    fn select(&mut self, ClientId(client): ClientId) {
        self.data.asked += 1;
        if self.data.cohort.len() < COHORT_MAX {
            self.data.cohort.push(CohortMember { client, outcome: "asked", weight: None });
        }
    }

    fn set_outcome(&mut self, ClientId(client): ClientId, outcome: &'static str, weight: Option<f64>) {
        if let Some(member) = self.data.cohort.iter_mut().rfind(|member| member.client == client) {
            *member = CohortMember { client, outcome, weight };
        }
    }

    fn add_loss(&mut self, push: &PushRecord, weight: f64) {
        if let Some(loss) = push.loss.filter(|_| weight > 0.0) {
            self.loss_weight += weight;
            let mean = self.data.loss.get_or_insert(0.0);
            *mean += (f64::from(loss) - *mean) * weight / self.loss_weight;
        }
    }

    fn end(&mut self, at_us: u64) {
        self.data.seconds = Some(at_us.saturating_sub(self.opened_us) as f64 / 1e6);
    }
}
