//! Converts the record of a run to a run of the report.

use windlass_common::codec::{Codec, Patch, Precision};
use windlass_common::metric::Metric;
use windlass_common::plan::{Mode, Plan, ROUNDS_MAX, Sampler};
use windlass_common::records::{
    COMPLETED, Evaluation, EvaluationPoint, Metrics, Summary, TimeSplit, TrafficTotals,
};
use windlass_report::{ClientContribution, Cost, LearningCurvePoint, RunResult, find_crossing, metric_label};

use super::learning;
use crate::evaluation::family::{Family, RunData};
use crate::evaluation::load_data;
use crate::evaluation::scorer::Scorer;
use crate::record::RunRecord;
use crate::run_dir::{MODEL_FILE, privacy};

impl RunRecord {
    /// The run as the report shows it. `majority` is the accuracy of always predicting the most common class.
    pub fn result(&self, target: Option<f64>, majority: Option<f64>) -> RunResult {
        let empty = Summary::default();
        let summary = self.summary.as_ref().unwrap_or(&empty);
        let (curve, end) = (self.curve(), self.end());
        let crossing = target.and_then(|target| find_crossing(&curve, &self.plan.ranking_metric(), target));
        let absent = (0..self.plan.cluster.workers).filter(|&worker| {
            self.plan.study.is_none() && summary.worker_pushes.get(worker as usize) == Some(&0)
        });
        RunResult {
            directory: self.directory.display().to_string(),
            seed: self.plan.seed,
            outcome: self.status.clone(),
            target_is_upper_bound: crossing.as_ref().is_some_and(|crossing| crossing.is_upper_bound),
            at_target: crossing.map(|crossing| crossing.cost),
            at_end: end.as_ref().or(curve.last()).map(Cost::from),
            examples_applied: summary.examples,
            examples_per_s: end.map_or(f64::NAN, |end| summary.examples as f64 / end.seconds),
            // The summary of a run that was killed is missing or outdated.
            privacy: privacy::spent(&self.directory, &self.plan).or(summary.privacy),
            rounds: summary.rounds,
            rounds_abandoned: summary.rounds_abandoned,
            rounds_undone: self.history().rounds.undone,
            rounds_missing: self.rounds_missing(),
            absent_workers: (!summary.worker_pushes.is_empty()).then(|| absent.map(u64::from).collect()),
            time_includes_loading: self.is_of_earlier_version()
                || self.predates_milestones() && self.plan.is_process_group() && self.plan.is_averaging(),
            version: summary.version.clone(),
            initial_weights: self.initial_model().map(|model| model.weights.clone()),
            examples_unevaluated: self.examples_unevaluated(),
            coupled_steps: self.history().script.coupled_steps,
            overlaps: self.overlaps(),
            setup_bytes: self
                .started_us()
                .filter(|_| self.history().script.was_ready)
                .and_then(|at_us| self.history().traffic_at(at_us))
                .map(|it| it.wire_bytes_up + it.wire_bytes_down),
            learned_nothing: self.learned_nothing(majority),
            missing: self.missing(&curve),
            best_accuracy: self.best_accuracy(),
            staleness_mean: summary.staleness_mean.unwrap_or(f64::NAN),
            staleness_p95: summary.staleness_p95.map_or(f64::NAN, |staleness| staleness as f64),
            software: self.history().script.software.iter().cloned().collect(),
            time_split: self.time_split(summary),
            is_bandwidth_bound: is_bandwidth_bound(&self.plan, summary),
            idle_share: summary.idle_share.iter().map(|idle| idle.unwrap_or(f64::NAN)).collect(),
            time_factors: summary.simulated.clone().unwrap_or_default().time_factors,
            pushes_late: summary.pushes_late,
            examples_late: summary.examples_wasted,
            client_contributions: self.contributions(summary),
            curve,
        }
    }

    /// Evaluates the final model unless a launcher has. `scorer` is the run's data, or the reason why it is missing.
    pub(super) fn evaluate_final_model(&mut self, scorer: Result<&Scorer, &str>) {
        let (Some(summary), None) = (self.completed(), self.final_evaluation()) else { return };
        let evaluate =
            |data: &dyn RunData| data.evaluate_file(&self.directory.join(MODEL_FILE), &self.plan, None);
        let metrics = match scorer {
            Ok(scorer) => evaluate(scorer).map_err(|failure| failure.message()),
            Err(reason) if Family::of_plan(&self.plan).is_in_memory() => Err(reason.to_owned()),
            _ => load_data(&self.plan, None)
                .and_then(|data| evaluate(&*data))
                .map_err(|failure| failure.message()),
        };
        match metrics {
            Ok(metrics) => {
                let evaluation = Evaluation::new(&self.plan, summary.examples, summary.steps, metrics);
                self.evaluations.push(Evaluation {
                    pushes: summary.pushes,
                    at_us: summary.last_step_us,
                    ..evaluation
                });
            }
            Err(reason) => self.not_evaluated = Some(reason),
        }
    }

    fn time_split(&self, summary: &Summary) -> Option<TimeSplit> {
        let mut split = summary.time_split?;
        // The workers' clocks stop at the last step, but a script's validation after it is a part of the run.
        split.compute_s += self.seconds() - self.seconds_at(summary.last_step_us);
        // The server of a single worker is on the same node, and only takes the optimizer's steps.
        let is_single = self.plan.cluster.workers == 1;
        Some(if is_single { TimeSplit { compute_s: split.total_s(), ..TimeSplit::default() } } else { split })
    }

    fn rounds_missing(&self) -> u64 {
        let plan = &self.plan;
        let (Mode::Fedavg(fedavg), Some(summary)) = (&plan.mode, self.completed()) else { return 0 };
        let (metric, target) = (plan.ranking_metric(), plan.study.and_then(|study| study.target));
        let mut values = self.metrics().filter_map(|metrics| metric.value_in(metrics));
        let is_at_target = summary.reason != COMPLETED
            || target.is_some_and(|target| values.any(|value| metric.reaches(value, target)));
        // Only a script's last epoch or a privacy budget ends a run early against the user's wish.
        let can_run_out = plan.training.share.is_some() || plan.aggregator.privacy.is_some();
        match can_run_out && fedavg.rounds < ROUNDS_MAX && !is_at_target {
            true => fedavg.rounds.saturating_sub(summary.rounds),
            false => 0,
        }
    }

    fn overlaps(&self) -> Option<bool> {
        /// DDP's first bucket has 1 MiB, so a smaller model is exchanged after the backward pass.
        const FIRST_BUCKET_PARAMETERS: u64 = 1 << 18;
        if self.plan.is_process_group() && self.plan.is_averaging() {
            return self
                .history()
                .script
                .initial_model
                .as_ref()
                .map(|model| model.parameters > FIRST_BUCKET_PARAMETERS);
        }
        self.history()
            .script
            .overlaps
            .filter(|_| self.plan.mode.local().is_none() && self.plan.training.interval.is_none())
    }

    fn curve(&self) -> Vec<LearningCurvePoint> {
        let point = |evaluation: &Evaluation| {
            let recorded = evaluation.point.and_then(|point| self.history().points.get(&point).copied());
            let steps = evaluation.step.unwrap_or(evaluation.pushes);
            let is_final = self.final_evaluation().is_some_and(|last| std::ptr::eq(last, evaluation));
            let (at_us, cost) = match (recorded, is_final.then(|| self.end()).flatten()) {
                // This is the time on server 0, like the start. The evaluation's may be by another server's clock.
                (Some((at_us, cost)), _) => (at_us, Some(cost)),
                (None, _) if self.has_own_metrics() => (evaluation.at_us, self.cost_at(evaluation.at_us)),
                (None, Some(end)) => return end,
                (None, _) => (evaluation.at_us, (steps == 0).then(EvaluationPoint::default)),
            };
            self.point(at_us, (steps, evaluation.pushes, evaluation.examples), cost, &evaluation.metrics)
        };
        self.evaluations.iter().map(point).collect()
    }

    /// The cost at one of the script's own evaluations. If no reading follows, the run has ended first.
    fn cost_at(&self, at_us: u64) -> Option<EvaluationPoint> {
        let at_end = || self.summary.as_ref().filter(|_| !self.predates_milestones()).map(total_traffic);
        Some(EvaluationPoint {
            traffic: self.history().traffic_at(at_us).or_else(at_end)?,
            ..EvaluationPoint::default()
        })
    }

    /// The totals of a completed run, with the metrics of its final model if they are known.
    fn end(&self) -> Option<LearningCurvePoint> {
        let summary = self.completed()?;
        let cost = EvaluationPoint {
            point: 0,
            examples_wasted: summary.examples_wasted,
            traffic: total_traffic(summary),
        };
        let steps = if matches!(self.plan.mode, Mode::Fedavg(_)) { summary.rounds } else { summary.steps };
        let last = self.final_evaluation().filter(|_| self.examples_unevaluated() == 0);
        let metrics = last.map(|last| last.metrics.clone()).unwrap_or_default();
        Some(self.point(self.end_us(), (steps, summary.pushes, summary.examples), Some(cost), &metrics))
    }

    fn point(
        &self,
        at_us: u64,
        (steps, pushes, examples): (u64, u64, u64),
        cost: Option<EvaluationPoint>,
        metrics: &Metrics,
    ) -> LearningCurvePoint {
        let bytes = cost.filter(|_| self.history().has_total_traffic()).map(|cost| cost.traffic);
        let downloads = match &self.plan.mode {
            // A selected client downloads the model even if it drops out or is too late.
            Mode::Fedavg(fedavg) if !matches!(fedavg.sampler, Sampler::List { .. }) => {
                steps * u64::from(fedavg.asked)
            }
            _ => pushes,
        };
        let separate =
            |bytes: TrafficTotals| Some(bytes.payload_bytes_up + downloads * separate_download(&self.plan)?);
        LearningCurvePoint {
            seconds: self.seconds_at(at_us),
            steps,
            pushes,
            gradient_evaluations: examples + cost.map_or(0, |cost| cost.examples_wasted),
            payload_bytes_up: bytes.map(|bytes| bytes.payload_bytes_up),
            payload_bytes_down: bytes.map(|bytes| bytes.payload_bytes_down),
            wire_bytes_up: bytes.map(|bytes| bytes.wire_bytes_up),
            wire_bytes_down: bytes.map(|bytes| bytes.wire_bytes_down),
            separate_client_bytes: bytes.and_then(separate),
            accuracy: metrics.accuracy.unwrap_or(f64::NAN),
            loss: metrics.loss.unwrap_or(f64::NAN),
            metrics: metrics.metrics.clone().into_iter().filter(|(_, value)| value.is_finite()).collect(),
        }
    }

    fn learned_nothing(&self, majority: Option<f64>) -> bool {
        let Some(summary) = self.completed() else { return false };
        let initial =
            self.evaluations.first().filter(|first| first.examples == 0).map(|first| &first.metrics);
        let Some(last) = self.final_evaluation().filter(|_| summary.examples > 0) else {
            return summary.examples == 0;
        };
        learning::learned_nothing(&self.plan.ranking_metric(), initial, &last.metrics, majority)
    }

    fn is_of_earlier_version(&self) -> bool {
        self.summary.as_ref().is_some_and(|summary| summary.worker_pushes.is_empty())
    }

    /// What the run did not record, and why.
    fn missing(&self, curve: &[LearningCurvePoint]) -> Vec<String> {
        let is_earlier = self.is_of_earlier_version();
        let has_rounds = matches!(self.plan.mode, Mode::Fedavg(_));
        let has_dropouts = self
            .plan
            .mode
            .local()
            .is_some_and(|local| self.plan.heterogeneity.dropout + local.stragglers > 0.0);
        let has_curve = self.evaluations.len() > usize::from(self.final_evaluation().is_some());
        let is_paused = !self.history().has_total_traffic();
        let notes = [
            (
                is_earlier,
                "when the workers were ready and which of them contributed, so the time includes loading the data (an earlier version made the run)",
            ),
            (
                !is_earlier && self.predates_milestones(),
                "the initial weights and the time of the first step, so the time may include the script's setup (an earlier version made the run)",
            ),
            (is_earlier && has_dropouts && !has_rounds, "the dropouts"),
            (
                is_paused,
                "the traffic, because the run was resumed or lost a server (its time omits the pauses)",
            ),
            (
                !is_paused
                    && self.plan.study.is_none()
                    && curve.iter().any(|point| point.wire_bytes_up.is_none()),
                "the traffic and the discarded examples at each evaluation",
            ),
            (
                self.completed().is_some()
                    && self.plan.study.is_none()
                    && !has_curve
                    && !self.has_own_metrics(),
                "evaluations during training (see `--evaluate-every`, and `windlass watch --record` for plain processes)",
            ),
        ];
        let notes = notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned());
        let metric = self.plan.ranking_metric();
        // Without an accuracy, the report shows the loss.
        let lacks_value = metric != Metric::default()
            && self.final_metrics().is_some_and(|last| metric.value_in(last).is_none());
        let reason =
            self.not_evaluated.as_deref().or(lacks_value.then_some("the evaluation has no value for it"));
        notes
            .chain(reason.map(|reason| format!("the final {}, because {reason}", metric_label(&metric))))
            .collect()
    }

    fn contributions(&self, summary: &Summary) -> Vec<ClientContribution> {
        let (tallies, accuracies) = (&summary.client_tallies, &summary.launcher.client_accuracy);
        if tallies.is_empty() && accuracies.is_empty() {
            return Vec::new();
        }
        let clients = &self.plan.clients;
        let contribution = |client: u32| {
            // The tallies are sorted by client, and omit clients that were never selected.
            let found = tallies.binary_search_by_key(&client, |tally| tally.client);
            let tally = found.map(|index| tallies[index]).unwrap_or_default();
            ClientContribution {
                client: client.into(),
                // Earlier versions did not count selections in modes without rounds.
                asked: tally.asked.max(tally.aggregated + tally.late + tally.dropped),
                aggregated: tally.aggregated,
                late: tally.late,
                dropped: tally.dropped,
                examples: clients.sizes.get(client as usize).copied().unwrap_or(0).into(),
                accuracy: accuracies.get(client as usize).copied().flatten(),
            }
        };
        match self.plan.study {
            Some(_) => self.history().trainers.iter().map(|site| contribution(site.0)).collect(),
            None => (0..clients.count).map(contribution).collect(),
        }
    }
}

/// Whether smaller transfers would save most of the time on the network.
fn is_bandwidth_bound(plan: &Plan, summary: &Summary) -> bool {
    /// The latency of a real network is unknown. It is taken to dominate smaller exchanges, and the CPUs faster ones.
    const BYTES_MIN: f64 = 1e5;
    const BYTES_PER_S_MAX: f64 = 2.5e8;
    let (Some(split), links) = (summary.time_split, plan.links()) else { return false };
    let pushes = summary.pushes as f64;
    let exchange_s = split.network_s * f64::from(plan.cluster.workers) / pushes;
    let bytes = (summary.payload_bytes_up + summary.payload_bytes_down) as f64 / pushes;
    let latency_s = links.link_latency.map_or(0.0, |round_trip| round_trip.0 as f64 / 1e6);
    let has_slow_link = match links.link_rate.or(links.server_link_rate) {
        Some(_) => true,
        None => {
            plan.topology.node_count() > Some(1)
                && bytes >= BYTES_MIN
                && bytes <= BYTES_PER_S_MAX * exchange_s
        }
    };
    has_slow_link && latency_s < exchange_s / 2.0
}

fn total_traffic(summary: &Summary) -> TrafficTotals {
    let &Summary { payload_bytes_up, payload_bytes_down, wire_bytes_up, wire_bytes_down, .. } = summary;
    TrafficTotals { payload_bytes_up, payload_bytes_down, wire_bytes_up, wire_bytes_down }
}

/// The bytes that a client on its own machine would download for each update, if workers simulate several clients.
/// Such a client has no earlier version that a patch could refer to.
fn separate_download(plan: &Plan) -> Option<u64> {
    plan.mode.local().filter(|_| plan.study.is_none() && plan.clients.count > plan.cluster.workers)?;
    let codec = if Patch::for_codec(plan.codecs.pull).is_some() { Codec::F32 } else { plan.codecs.pull };
    let codec_of = |index| codec.for_precision(Precision::at(&plan.model.precisions, index));
    Some(
        plan.model
            .variables
            .iter()
            .enumerate()
            .map(|(index, variable)| codec_of(index).bytes_max(variable.len()))
            .sum(),
    )
}
