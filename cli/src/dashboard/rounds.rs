//! Puts federated rounds and clients together from the log of a run.

use std::collections::BTreeMap;

use serde::Deserialize;
use windlass_common::plan::{Mode, Weights};
use windlass_common::wire::{Source, Times};
use windlass_report::live::{CohortMember, LiveClient, LiveRound};

use super::processes::breakdown;

/// The newest rounds that are kept.
const ROUNDS_MAX: usize = 500;
/// The clients of a round that are named.
const COHORT_MAX: usize = 20;

/// The fields of a line of events.jsonl that rounds are made of.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Line {
    at_us: u64,
    event: String,
    shard: u32,
    step: u64,
    version: u64,
    client: u32,
    clients: Vec<u32>,
    examples: u32,
    staleness: u64,
    loss: Option<f64>,
    source: Option<Source>,
    rounds: Vec<(u64, Times)>,
}

#[derive(Debug, Default)]
struct Round {
    /// Its weights are still to be divided.
    shown: LiveRound,
    divisor: f64,
    opened_us: u64,
}

/// The newest rounds, and the counts of each client.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    rounds: BTreeMap<u64, Round>,
    pub(super) clients: BTreeMap<u32, LiveClient>,
    /// In modes without rounds: when the last step was made.
    stepped_us: u64,
}

impl Rounds {
    pub(super) fn shown(&self) -> Vec<LiveRound> {
        let shown = |round: &Round| {
            let mut shown = round.shown.clone();
            shown
                .cohort
                .iter_mut()
                .filter_map(|member| member.weight.as_mut())
                .for_each(|w| *w /= round.divisor);
            if shown.seconds.is_some() {
                shown.lost = shown.asked.saturating_sub(shown.used + shown.late);
            }
            shown
        };
        self.rounds.values().map(shown).collect()
    }

    pub(super) fn take(&mut self, text: &str, mode: &Mode) {
        let Some(line) = serde_json::from_str::<Line>(text).ok().filter(|line| line.shard == 0) else {
            return;
        };
        match (line.event.as_str(), mode) {
            ("started", _) => self.stepped_us = line.at_us,
            ("opened", Mode::Fedavg(_)) => {
                let round = self.open(line.step, line.at_us);
                line.clients.iter().for_each(|&client| round.ask(client));
            }
            ("closed" | "abandoned", Mode::Fedavg(_)) => self.close(&line),
            ("applied", Mode::Fedavg(fedavg)) => {
                self.client(line.client).loss = line.loss;
                let weight = if fedavg.weights == Weights::Uniform { 1.0 } else { line.examples.into() };
                self.rounds.entry(line.step).and_modify(|round| {
                    round.divisor += weight;
                    round.settle(line.client, "used", Some(weight));
                });
            }
            ("applied", Mode::Fedbuff { buffer, scaling, .. }) => {
                self.buffered(&line, scaling.factor(line.staleness), *buffer)
            }
            ("applied", Mode::Fedasync { scaling, .. }) => {
                self.buffered(&line, scaling.factor(line.staleness), 1)
            }
            ("late", _) => {
                self.client(line.client).late += 1;
                self.rounds.entry(line.step).and_modify(|round| {
                    round.shown.late += 1;
                    round.settle(line.client, "late", None);
                });
            }
            ("dropped", _) => self.client(line.client).dropped += 1,
            ("times", _) => {
                for (step, times) in &line.rounds {
                    self.rounds.entry(*step).and_modify(|round| match line.source {
                        Some(Source::Worker(_)) => round.shown.client_times += breakdown(times),
                        _ => round.shown.server_times += breakdown(times),
                    });
                }
            }
            _ => {}
        }
    }

    fn client(&mut self, client: u32) -> &mut LiveClient {
        self.clients.entry(client).or_default()
    }

    fn open(&mut self, round: u64, opened_us: u64) -> &mut Round {
        // The run may have gone back.
        self.rounds.split_off(&round);
        if self.rounds.len() == ROUNDS_MAX {
            self.rounds.pop_first();
        }
        let shown = LiveRound { round, ..LiveRound::default() };
        self.rounds.entry(round).or_insert(Round { shown, divisor: 0.0, opened_us })
    }

    fn close(&mut self, line: &Line) {
        line.clients.iter().for_each(|&client| self.client(client).used += 1);
        let Some(round) = self.rounds.get_mut(&line.step) else { return };
        round.end(line.at_us);
        round.shown.used = line.clients.len() as u64;
        for member in &mut round.shown.cohort {
            member.outcome = if line.clients.contains(&member.client) { "used" } else { "lost" };
        }
    }

    /// Takes in a push of a mode in which a buffer of so many makes a step.
    fn buffered(&mut self, line: &Line, factor: f32, buffer: u32) {
        let client = self.client(line.client);
        (client.used, client.loss) = (client.used + 1, line.loss);
        let (step, before) =
            (line.version.saturating_sub(1), std::mem::replace(&mut self.stepped_us, line.at_us));
        let round = match self.rounds.last_entry().filter(|last| *last.key() == step) {
            Some(last) => last.into_mut(),
            None => self.open(step, before),
        };
        round.ask(line.client);
        round.settle(line.client, "used", Some(factor.into()));
        round.end(line.at_us);
        (round.shown.used, round.divisor) = (round.shown.asked, buffer.into());
    }
}

impl Round {
    fn ask(&mut self, client: u32) {
        self.shown.asked += 1;
        if self.shown.cohort.len() < COHORT_MAX {
            self.shown.cohort.push(CohortMember { client, outcome: "asked", weight: None });
        }
    }

    fn settle(&mut self, client: u32, outcome: &'static str, weight: Option<f64>) {
        if let Some(member) = self.shown.cohort.iter_mut().rfind(|member| member.client == client) {
            *member = CohortMember { client, outcome, weight };
        }
    }

    fn end(&mut self, at_us: u64) {
        self.shown.seconds = Some(at_us.saturating_sub(self.opened_us) as f64 / 1e6);
    }
}
