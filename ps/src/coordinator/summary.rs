//! Accumulates statistics from a run's events and builds its summary.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use windlass_common::ids::{ClientId, RunId, ShardId, WorkerId};
use windlass_common::plan::{Mode, Plan};
use windlass_common::records::{
    COMPLETED, ClientTally, Event, EventLine, LauncherSummary, RoundRecord, StepTimeOverruns, Summary,
};
use windlass_common::wire::{Status, StopReason, WorkerReport};

use super::measurements::Measurements;

use super::time_split::{holds_for_workers, time_fractions, time_split};

/// The cumulative statistics of a run. Pushes, steps and examples are counted on shard 0, and staleness over
/// all shards.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RunTally {
    /// The number of pushes settled, whether or not they were applied.
    pushes: u64,
    /// The number of pushes that were dropped because their step closed without them.
    late: u64,
    /// The number of pushes that were voided or rejected.
    void: u64,
    /// The number of pushes that a shard missed but another received, summed over the shards.
    partial: u64,
    steps: u64,
    /// The number of examples applied.
    examples: u64,
    /// When the first push was applied, in microseconds since the Unix epoch.
    first_us: Option<u64>,
    /// When the latest push was applied, in microseconds since the Unix epoch.
    last_us: u64,
    /// The total downtime, measured from the last step before each interruption to the first step after it.
    #[serde(default)]
    paused_us: u64,
    /// Whether the run has resumed and has not applied a push since.
    #[serde(skip)]
    goes_on: bool,
    /// A histogram that maps each staleness, in versions, to its number of applied pushes.
    staleness: BTreeMap<u64, u64>,
    /// The label of the training mode, as shown in the summary.
    mode: String,
    /// Whether applied and late pushes are also counted per client, as in federated modes.
    by_client: bool,
    /// When training first started, in microseconds since the Unix epoch.
    started_us: Option<u64>,
    /// The number of examples processed for pushes that were not applied.
    wasted: u64,
    /// The number of steps or rounds that closed without a push.
    abandoned: u64,
    /// The participation counts of each federated client, by client ID.
    clients: BTreeMap<u32, ClientTally>,
    /// The number of applied pushes per worker.
    #[serde(default)]
    workers: BTreeMap<u32, u64>,
    /// The clients selected for the open round, and those that dropped out. Checkpoints omit them, because
    /// the round is reopened on resume.
    #[serde(default, skip_serializing_if = "OpenRoundClients::is_none")]
    open: OpenRoundClients,
    /// The overruns of emulated step times that workers have reported. They are not in the event log, so a
    /// recount omits them.
    #[serde(default, skip_serializing_if = "StepTimeOverruns::is_empty")]
    pub(super) step_time: StepTimeOverruns,
    #[serde(default)]
    pub(super) measured: Measurements,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct OpenRoundClients {
    /// The clients selected for the round.
    asked: Vec<ClientId>,
    /// The clients that dropped out, or whose updates were rejected.
    dropped: Vec<ClientId>,
}

impl OpenRoundClients {
    fn is_none(&self) -> bool {
        self.asked.is_empty()
    }
}

impl RunTally {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self { mode: plan.mode_label(), by_client: plan.mode.local().is_some(), ..Self::default() }
    }

    pub(crate) fn examples(&self) -> u64 {
        self.examples
    }

    /// Returns the number of examples processed for pushes that were not applied.
    pub(crate) fn wasted_examples(&self) -> u64 {
        self.wasted
    }

    fn client_mut(&mut self, client: ClientId) -> &mut ClientTally {
        self.clients.entry(client.0).or_insert(ClientTally { client: client.0, ..ClientTally::default() })
    }

    /// Replaces the counts of coordinator decisions (abandoned steps, selected clients and dropouts) with
    /// those of `decided`, a tally from another point in time. Its open round is excluded.
    pub(crate) fn with_decisions_of(mut self, decided: &Self) -> Self {
        self.abandoned = decided.abandoned;
        self.clients.values_mut().for_each(|client| (client.asked, client.dropped) = (0, 0));
        for decided_client in decided.clients.values() {
            let client = self.client_mut(ClientId(decided_client.client));
            (client.asked, client.dropped) = (decided_client.asked, decided_client.dropped);
        }
        for &client in &decided.open.asked {
            self.client_mut(client).asked -= 1;
        }
        for &client in &decided.open.dropped {
            self.client_mut(client).dropped -= 1;
        }
        self.open = OpenRoundClients::default();
        self
    }

    /// Removes the open round's selections and dropouts from the counts, because the round will be reopened.
    pub(crate) fn reset_open_round(&mut self) {
        *self = self.clone().with_decisions_of(self);
    }

    /// Updates the statistics with a line of the event log.
    pub(crate) fn record(&mut self, line: &EventLine) {
        match &line.event {
            Event::Started => {
                // A run that resumes from a checkpoint already has a start time.
                self.goes_on = self.started_us.is_some();
                self.started_us.get_or_insert(line.at_us);
            }
            Event::Opened(RoundRecord { clients, .. }) => {
                clients.iter().for_each(|&client| self.client_mut(client).asked += 1);
                self.open = OpenRoundClients { asked: clients.clone(), dropped: Vec::new() };
            }
            Event::Dealt(RoundRecord { clients, .. }) => {
                // The clients of a worker that has finished training are withdrawn from the round.
                let is_withdrawn = |client: &mut ClientId| clients.binary_search(client).is_err();
                for client in Vec::from_iter(self.open.asked.extract_if(.., is_withdrawn)) {
                    self.client_mut(client).asked -= 1;
                }
                // In a study, newly arrived sites join the open round.
                let asked: BTreeSet<ClientId> = self.open.asked.iter().copied().collect();
                for &client in clients.iter().filter(|client| !asked.contains(client)) {
                    self.client_mut(client).asked += 1;
                    self.open.asked.push(client);
                }
            }
            Event::Dropped { client, .. } => {
                self.client_mut(*client).dropped += 1;
                if !self.open.is_none() {
                    self.open.dropped.push(*client);
                }
            }
            Event::Closed(_) => self.open = OpenRoundClients::default(),
            Event::Abandoned(_) => {
                self.abandoned += 1;
                self.open = OpenRoundClients::default();
            }
            Event::Applied(push) => {
                *self.staleness.entry(push.staleness.unwrap_or_default()).or_default() += 1;
                if push.shard == ShardId(0) {
                    self.pushes += 1;
                    *self.workers.entry(push.worker.0).or_default() += 1;
                    self.steps = push.version.unwrap_or_default().0;
                    self.examples = push.examples_applied.0;
                    self.first_us.get_or_insert(line.at_us);
                    if std::mem::take(&mut self.goes_on) && self.last_us > 0 {
                        self.paused_us += line.at_us.saturating_sub(self.last_us);
                    }
                    self.last_us = line.at_us;
                    if self.by_client {
                        self.client_mut(push.client).aggregated += 1;
                    }
                }
            }
            Event::Late(push) if push.shard == ShardId(0) => {
                self.pushes += 1;
                self.late += 1;
                self.wasted += push.work;
                if self.by_client {
                    self.client_mut(push.client).late += 1;
                }
            }
            Event::Rejected(push) if push.shard == ShardId(0) => {
                self.pushes += 1;
                self.void += 1;
                self.wasted += push.work;
                self.client_mut(push.client).dropped += 1;
                if self.open.asked.contains(&push.client) {
                    self.open.dropped.push(push.client);
                }
            }
            Event::Void(push) if push.shard == ShardId(0) => {
                // The client of a void push may be unknown, so no per-client count changes.
                self.pushes += 1;
                self.void += 1;
                self.wasted += push.work;
            }
            _ => {}
        }
    }

    pub(crate) fn add_partial_pushes(&mut self, pushes: u64) {
        self.partial += pushes;
    }

    pub(crate) fn summary(
        &self,
        plan: &Plan,
        run: RunId,
        stop: &StopReason,
        status: &Status,
        workers: &[(WorkerId, WorkerReport)],
    ) -> Summary {
        let trained_us = |first| self.last_us.saturating_sub(first).saturating_sub(self.paused_us);
        let seconds = self.first_us.map_or(0.0, |first| trained_us(first) as f64 / 1e6);
        // The first update marks the beginning of the measured time, and does not count.
        let per_second = |count: u64, first: u64| match seconds > 0.0 {
            true => count.saturating_sub(first) as f64 / seconds,
            false => 0.0,
        };
        let has_rounds = matches!(plan.mode, Mode::Fedavg(_));
        // A private round without pushes is a step too, although no push records it.
        let steps =
            plan.aggregator.privacy.map_or(self.steps, |_| status.rounds.saturating_sub(self.abandoned));
        let first_examples = self.examples.checked_div(steps).unwrap_or(0);
        let first_pushes = self.pushes.checked_div(steps).unwrap_or(0);
        let timed = Vec::from_iter(workers.iter().map(|(_, r)| *r).filter(|r| r.active_us > 0));
        let idle =
            |r: &WorkerReport| (r.active_us > 0).then(|| 1.0 - r.compute_us as f64 / r.active_us as f64);
        // Without rounds, the workers select the clients, and each selection has one of these outcomes.
        let with_asked = |tally: ClientTally| match has_rounds {
            true => tally,
            false => ClientTally { asked: tally.aggregated + tally.late + tally.dropped, ..tally },
        };
        let pushes_of = |worker: WorkerId| self.workers.get(&worker.0).copied().unwrap_or(0);
        let traffic = self.measured.totals_with([]);
        let (completed, reason, failure_kind) = match stop {
            StopReason::Completed => (true, COMPLETED.to_owned(), None),
            StopReason::Failed { reason, kind } => (false, reason.clone(), *kind),
        };
        Summary {
            name: plan.name.clone(),
            run: run.to_string(),
            version: Some(env!("CARGO_PKG_VERSION").to_owned()),
            mode: self.mode.clone(),
            model: plan.model.name.clone(),
            tables: status.tables.clone(),
            completed,
            reason,
            failure_kind,
            repeats: status.repeats,
            seed: plan.seed,
            servers: plan.cluster.servers,
            shards: plan.cluster.shards(),
            workers: plan.cluster.workers,
            batch: plan.mode.local().map_or(Some(plan.training.batch), |local| local.batch),
            pushes: self.pushes,
            pushes_late: self.late,
            pushes_void: self.void,
            pushes_partial: self.partial,
            steps,
            examples: self.examples,
            examples_wasted: self.wasted,
            rounds: status.rounds,
            rounds_abandoned: if has_rounds { self.abandoned } else { 0 },
            steps_abandoned: if has_rounds { 0 } else { self.abandoned },
            terms: status.membership.0,
            lineage: status.checkpoints.lineage.0,
            clients: plan.clients.count,
            client_tallies: self.clients.values().copied().map(with_asked).collect(),
            worker_pushes: plan.cluster.possible_workers().map(pushes_of).collect(),
            started_us: self.started_us,
            first_step_us: self.first_us,
            last_step_us: self.last_us,
            training_s: seconds,
            pushes_per_s: per_second(self.pushes, first_pushes),
            steps_per_s: per_second(steps, 1),
            examples_per_s: per_second(self.examples, first_examples),
            train_loss: status.loss,
            payload_bytes_up: traffic.payload_bytes_up,
            payload_bytes_down: traffic.payload_bytes_down,
            wire_bytes_up: traffic.wire_bytes_up,
            wire_bytes_down: traffic.wire_bytes_down,
            shared_memory_bytes: self.measured.bytes(|it| it.shared_memory),
            node_sum_bytes: self.measured.bytes(|it| it.node_sums),
            update_norms: self.measured.update_norms(),
            staleness_mean: self.staleness_mean(),
            staleness_p95: self.staleness_p95(),
            idle_share: workers.iter().map(|(_, r)| idle(r)).collect(),
            time_shares: time_fractions(&timed, plan.cluster.shards(), status.meter.shards_us),
            time_split: time_split(&timed, holds_for_workers(plan)),
            step_time: self.step_time,
            simulated: None,
            privacy: None,
            launcher: LauncherSummary::default(),
        }
    }

    fn staleness_mean(&self) -> Option<f64> {
        let count: u64 = self.staleness.values().sum();
        let sum: f64 = self.staleness.iter().map(|(&s, &n)| s as f64 * n as f64).sum();
        (count > 0).then(|| sum / count as f64)
    }

    /// The smallest staleness that at least 95 % of the pushes do not exceed.
    fn staleness_p95(&self) -> Option<u64> {
        let count: u64 = self.staleness.values().sum();
        let mut below = 0;
        self.staleness.iter().find_map(|(&staleness, &n)| {
            below += n;
            (below as f64 >= 0.95 * count as f64).then_some(staleness)
        })
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::Step;

    use super::*;

    #[test]
    fn the_95th_percentile_covers_95_percent() {
        let mut tally = RunTally::default();
        assert_eq!((tally.staleness_mean(), tally.staleness_p95()), (None, None));
        tally.staleness = BTreeMap::from([(0, 94), (3, 1), (7, 5)]);
        assert_eq!(tally.staleness_p95(), Some(3));
        assert_eq!(tally.staleness_mean(), Some(0.38));
    }

    #[test]
    fn checkpoint_omits_clients_selected_after_its_cut() {
        let log = |tally: &mut RunTally, event| tally.record(&EventLine { at_us: 0, event });
        let round =
            |step, client| RoundRecord::new(Step(step), [(ClientId(client), WorkerId(0))].into_iter());
        let mut tally = RunTally::default();
        log(&mut tally, Event::Opened(round(0, 3)));
        log(&mut tally, Event::Closed(round(0, 3)));
        let at_cut = tally.clone();
        log(&mut tally, Event::Opened(round(1, 5)));
        log(&mut tally, Event::Dropped { step: Step(1), client: ClientId(5) });

        let saved = tally.with_decisions_of(&at_cut);
        let counts = Vec::from_iter(saved.clients.values().map(|c| (c.client, c.asked, c.dropped)));
        assert_eq!(counts, [(3, 1, 0), (5, 0, 0)]);
    }

    #[test]
    fn downtime_is_excluded_from_training_time() {
        let mut tally = RunTally::default();
        let mut at = |at_us: u64, event: &str| {
            let text = format!(r#"{{"at_us": {at_us}, {event}}}"#);
            tally.record(&serde_json::from_str(&text).unwrap());
            tally.last_us - tally.first_us.unwrap_or(tally.last_us) - tally.paused_us
        };
        let push = r#""event": "applied", "shard": 0, "number": 1, "worker": 0, "incarnation": 1, "sequence": 1, "term": 1,
            "client": 0, "step": 0, "base": 0, "version": 1, "staleness": 0, "examples": 10, "work": 10,
            "examples_applied": 10, "loss": 1.0"#;
        let started = r#""event": "started""#;
        assert_eq!([at(5, started), at(10, push), at(30, push)], [0, 0, 20]);
        assert_eq!([at(900, started), at(1000, push), at(1007, push)], [20, 20, 27]);
    }
}
