//! Builds the state of a run from its files and, while it is active, from its coordinator.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use windlass_common::ids::{Examples, Step};
use windlass_common::metric::Metric;
use windlass_common::plan::{CUSTOM_MODEL, Plan};
use windlass_common::records::{COMPLETED, Evaluation, Summary};
use windlass_common::schedule::ScheduleShape;
use windlass_common::wire::{Profile, Status, TableStatus, WorkerState};
use windlass_ps::{LastStatus, STATUS_FILE};
use windlass_report::live::{
    LiveClient, LiveEvaluation, LiveRun, LiveStudy, LiveTable, LiveWorker, RunPosition, SavedModel,
};
use windlass_runs::record::{CHOICE_FILE, RunRecord};
use windlass_runs::run_dir::clients_file::{CLIENTS_FILE, ClientsFile, LISTED_MAX};
use windlass_runs::run_dir::ranking::Ranking;
use windlass_runs::run_dir::{
    BEST_FILE, EVALUATIONS_FILE, EVENTS_FILE, PLAN_FILE, SUMMARY_FILE, read_plan, selects_on_test_set,
};

use super::feed::{LiveState, Sample, StatusFeed};
use super::files::{JsonFile, Stamp, stamp};
use super::{processes, sites};
use crate::launcher::model_history;

/// Only this many recent models are listed. Older ones can still be downloaded.
const MODELS_MAX: usize = 100;
/// Every write to a run changes one of these paths. Files that are replaced by a rename change the directory.
const WATCHED_PATHS: [&str; 4] = [".", EVENTS_FILE, EVALUATIONS_FILE, SUMMARY_FILE];

/// The state of a run at one point in time.
#[derive(Default)]
pub(super) struct RunSnapshot {
    pub(super) run: LiveRun,
    pub(super) profiles: Arc<[Profile]>,
}

/// Takes snapshots of one run.
pub(super) struct RunReader {
    name: String,
    feed: StatusFeed,
    files: RunFiles,
    /// The last snapshot taken without a coordinator. It stays valid until the run's files change.
    cached: Option<([Stamp; WATCHED_PATHS.len()], Arc<RunSnapshot>)>,
}

/// The files of a run directory, as far as they have been read.
struct RunFiles {
    directory: PathBuf,
    /// Those of the files that decide how the others are read.
    stamps: [Stamp; 2],
    record: Result<RunRecord, String>,
    last_status: JsonFile<LastStatus>,
    clients: JsonFile<ClientsFile>,
}

impl RunReader {
    pub(super) fn new(name: String, directory: &Path) -> Self {
        Self { name, feed: StatusFeed::new(directory), files: RunFiles::new(directory), cached: None }
    }

    /// Returns the current state of the run. Must be called on a blocking thread of the runtime.
    pub(super) fn snapshot(&mut self) -> Arc<RunSnapshot> {
        let stamps = WATCHED_PATHS.map(|name| stamp(&self.files.directory.join(name)));
        let live = self.feed.latest();
        if let Some((cached_stamps, snapshot)) = &self.cached
            && live.status.is_none()
            && *cached_stamps == stamps
        {
            return Arc::clone(snapshot);
        }
        if RunFiles::stamps(&self.files.directory) != self.files.stamps {
            // The run was resumed with other settings, or another run replaced it.
            self.files = RunFiles::new(&self.files.directory);
        }
        let snapshot = Arc::new(self.files.snapshot(&self.name, &live));
        self.cached = live.status.is_none().then(|| (stamps, Arc::clone(&snapshot)));
        snapshot
    }
}

impl RunFiles {
    fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            stamps: Self::stamps(directory),
            record: read_plan(&directory.join(PLAN_FILE))
                .map(|plan| RunRecord::new(directory, plan))
                .map_err(|failure| failure.message()),
            last_status: JsonFile::new(directory.join(STATUS_FILE)),
            clients: JsonFile::new(directory.join(CLIENTS_FILE)),
        }
    }

    fn stamps(directory: &Path) -> [Stamp; 2] {
        [PLAN_FILE, CHOICE_FILE].map(|name| stamp(&directory.join(name)))
    }

    fn snapshot(&mut self, name: &str, live: &LiveState) -> RunSnapshot {
        let mut snapshot = RunSnapshot::default();
        (snapshot.run.name, snapshot.run.phase) = (name.to_owned(), "unreachable".into());
        let record = self.record.as_mut().map_err(|error| error.clone());
        let record =
            match record.and_then(|it| it.refresh().map(|()| &*it).map_err(|failure| failure.message())) {
                Ok(record) => record,
                Err(error) => {
                    snapshot.run.error = error;
                    return snapshot;
                }
            };
        let plan = &record.plan;
        snapshot.add_record(record);
        let best_round = Ranking::load(&self.directory).and_then(|ranking| ranking.best());
        let evaluations = if record.has_own_metrics() { &[] } else { &record.evaluations[..] };
        snapshot.run.models =
            saved_models(&self.directory, plan, evaluations, (&snapshot.run.metric, best_round));
        if snapshot.run.is_federated {
            snapshot.add_clients(record, self.clients.read());
        }
        if let Some(status) = &live.status {
            snapshot.profiles =
                live.samples.back().map(|sample| Arc::clone(&sample.profiles)).unwrap_or_default();
            snapshot.add_status(status, live.samples.front().zip(live.samples.back()));
            let run = &mut snapshot.run;
            (run.is_live, run.waiting, run.advice) = (true, status.waiting.clone(), status.advice.clone());
            (run.left_s, run.steps_per_s) =
                (live.pace.left_s(status), live.pace.rates().map(|rates| rates.steps));
        } else if let Some(reason) =
            record.end_reason().filter(|&it| it != COMPLETED || record.summary.is_some())
        {
            // If server 0 was killed, the summary is that of an earlier launch.
            let is_current =
                |summary: &&Summary| summary.completed || summary.examples >= snapshot.run.examples;
            if let Some(summary) = record.summary.as_ref().filter(is_current) {
                if let Some(last) = self.last_status.read() {
                    snapshot.profiles = last.profiles.as_slice().into();
                    snapshot.add_status(&last.status, None);
                }
                snapshot.add_summary(summary);
            }
            let run = &mut snapshot.run;
            match record.summary.as_ref().is_some_and(|summary| summary.completed) {
                true => (run.phase, run.progress) = ("done".into(), Some(1.0)),
                false if record.was_interrupted() => run.phase = "interrupted".into(),
                false => (run.phase, run.error) = ("failed".into(), reason.to_owned()),
            }
        } else if plan.study.is_some() {
            snapshot.run.waiting = "The study's server is not training this run, or is not reachable.".into();
        } else {
            snapshot.run.waiting =
                "Server 0 is not reachable. It may be starting, may have been killed, or may have \
                                    been started manually. This page shows the contents of the run directory."
                    .into();
        }
        snapshot
    }
}

impl RunSnapshot {
    fn add_record(&mut self, record: &RunRecord) {
        let (run, plan, history) = (&mut self.run, &record.plan, record.history());
        (run.metric, run.seconds) = (plan.ranking_metric(), record.seconds());
        run.is_validated = plan.data.validation > 0 || record.reports_validation();
        (run.model, run.mode) = (plan.model.name.clone(), plan.mode_label());
        run.study = plan.study.map(|_| LiveStudy {
            round: history.round_at(u64::MAX).unwrap_or(0),
            rounds: plan.study_rounds().filter(|_| !plan.is_combiner()),
            ..LiveStudy::default()
        });
        run.is_custom_model = plan.model.name == CUSTOM_MODEL;
        (run.is_federated, run.shards) = (plan.mode.local().is_some(), processes::planned_shards(plan));
        (run.curve, run.marks, run.rounds) =
            (history.live_curve(), record.markers(), history.rounds.recent());
        if let Some(placeholder) = placeholder_lr(plan) {
            run.curve.iter_mut().for_each(|point| point.rate = point.rate.filter(|&lr| lr != placeholder));
        }
        let last = history.totals();
        (run.steps, run.examples, run.examples_wasted) = (last.steps, last.examples, last.examples_wasted);
        (run.wire_up, run.wire_down) =
            last.wire_bytes_up.map(|up| (up, last.wire_bytes.saturating_sub(up))).unwrap_or_default();
        run.evaluations.extend(record.shown_evaluations().map(|evaluation| LiveEvaluation {
            position: RunPosition {
                examples: evaluation.examples,
                round: plan.study.and(evaluation.step),
                ..history.position(evaluation.at_us)
            },
            accuracy: evaluation.metrics.accuracy,
            loss: evaluation.metrics.loss,
            metrics: evaluation.metrics.metrics,
        }));
    }

    fn add_clients(&mut self, record: &RunRecord, file: Option<&ClientsFile>) {
        let plan = &record.plan;
        let (names, counts) = file.map_or((&[][..], &[][..]), |file| (&file.names, &file.class_counts));
        let client = |client: u32| LiveClient {
            name: names.get(client as usize).cloned().unwrap_or_else(|| client.to_string()),
            class_counts: counts.get(client as usize).cloned().unwrap_or_default(),
            ..record.history().rounds.of_client(client)
        };
        self.run.clients = (0..plan.clients.count).take(LISTED_MAX).map(client).collect();
        (self.run.client_count, self.run.classes) = (plan.clients.count, plan.data.schema.classes.clone());
    }

    fn add_status(&mut self, status: &Status, window: Option<(&Sample, &Sample)>) {
        let run = &mut self.run;
        (run.phase, run.steps, run.examples) = (status.phase.to_string(), status.steps, status.examples.0);
        let (done, total) = match status.rounds_target {
            0 => (status.examples.0, status.examples_target.0),
            rounds => (status.rounds, rounds),
        };
        run.progress = (total > 0).then(|| (done as f64 / total as f64).min(1.0));
        (run.wire_up, run.wire_down) = (status.meter.wire_up, status.meter.wire_down);
        run.metrics.clone_from(&status.metrics);
        run.tables = status.tables.iter().map(live_table).collect();
        run.workers = processes::workers(status, &self.profiles, window);
        processes::update_shards(&mut run.shards, status, &self.profiles);
        if let Some(study) = &mut run.study {
            *study = sites::study(&run.name, status);
            // A study has a client for each slot, whether or not a site has it.
            run.client_count = study.sites.last().map_or(0, |site| site.worker + 1);
            run.clients.truncate(run.client_count as usize);
            run.workers.retain(|worker| study.sites.iter().any(|site| site.worker == worker.worker));
            for site in &study.sites {
                if let Some(client) = run.clients.get_mut(site.worker as usize) {
                    client.name.clone_from(&site.name);
                }
            }
        }
    }

    fn add_summary(&mut self, summary: &Summary) {
        let run = &mut self.run;
        (run.steps, run.examples, run.examples_wasted) =
            (summary.steps, summary.examples, summary.examples_wasted);
        (run.steps_per_s, run.wire_up, run.wire_down) = (
            (run.seconds > 0.0).then(|| summary.steps as f64 / run.seconds),
            summary.wire_bytes_up,
            summary.wire_bytes_down,
        );
        run.tables = summary.tables.iter().map(live_table).collect();
        for (client, accuracy) in run.clients.iter_mut().zip(&summary.launcher.client_accuracy) {
            client.accuracy = *accuracy;
        }
        let [active, left] = [WorkerState::Active, WorkerState::Left].map(|state| state.to_string());
        for worker in run.workers.iter_mut().filter(|worker| worker.state == active) {
            worker.state.clone_from(&left);
        }
        // Runs of the first release have no saved status.
        if run.workers.is_empty() {
            let worker = |(worker, &idle_share)| LiveWorker {
                worker,
                state: left.clone(),
                idle_share,
                ..LiveWorker::default()
            };
            run.workers = (0..).zip(&summary.idle_share).map(worker).collect();
        }
    }
}

fn live_table(table: &TableStatus) -> LiveTable {
    LiveTable { name: table.name.clone(), rows: table.rows, bytes: table.bytes }
}

/// The learning rate in the plan of a script, if it is only a placeholder.
///
/// A script either sends its own learning rate with each push, or pushes updates that its local optimizer has already
/// scaled. Its plan holds a constant 1, which the log repeats until a push brings another learning rate.
fn placeholder_lr(plan: &Plan) -> Option<f64> {
    let schedule = &plan.schedule;
    let is_identity =
        schedule.rate == 1.0 && schedule.shape == ScheduleShape::Constant && schedule.warm_up == 0.0;
    (plan.model.name == CUSTOM_MODEL && is_identity).then_some(schedule.rate)
}

fn saved_models(
    directory: &Path,
    plan: &Plan,
    evaluations: &[Evaluation],
    (metric, best_round): (&Metric, Option<u64>),
) -> Vec<SavedModel> {
    let position = |e: &Evaluation| plan.goal().position(Step(e.step.unwrap_or(0)), Examples(e.examples));
    let describe = |model: model_history::ModelFile| {
        let evaluation = match model.position {
            Some(at) => evaluations.binary_search_by_key(&at, position).ok().map(|index| &evaluations[index]),
            None if model.name != BEST_FILE => evaluations.last(),
            None if selects_on_test_set(plan) => None,
            None if best_round.is_some() => {
                evaluations.iter().rfind(|evaluation| evaluation.step == best_round)
            }
            None => evaluations.iter().reduce(|best, other| {
                if metric.prefers(&other.metrics, &best.metrics) { other } else { best }
            }),
        };
        let accuracy = evaluation.and_then(|evaluation| evaluation.metrics.accuracy);
        let metric_value = evaluation.and_then(|evaluation| metric.value_in(&evaluation.metrics));
        Some(SavedModel {
            bytes: model.path.metadata().ok()?.len(),
            file: model.name,
            accuracy,
            metric_value,
        })
    };
    model_history::list(directory).into_iter().take(MODELS_MAX).filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use windlass_common::records::{CurvePoint, Event, EventLine};

    use super::*;
    use crate::testing::plan_of_model;

    #[test]
    fn the_placeholder_learning_rate_of_a_script_is_not_shown() {
        let learning_rates = |model: &str| {
            let directory = tempfile::tempdir().unwrap();
            let mut plan = plan_of_model("softmax", 1, 1);
            plan.model.name = model.into();
            (plan.schedule.rate, plan.schedule.shape, plan.schedule.warm_up) =
                (1.0, ScheduleShape::Constant, 0.0);
            fs::write(directory.path().join(PLAN_FILE), plan.to_text()).unwrap();
            let lines = [1.0, 0.5].map(|lr| {
                let event = Event::Progress(CurvePoint { rate: Some(lr), ..CurvePoint::default() });
                serde_json::to_string(&EventLine { at_us: 1, event }).unwrap() + "\n"
            });
            fs::write(directory.path().join(EVENTS_FILE), lines.concat()).unwrap();
            let snapshot = RunFiles::new(directory.path()).snapshot("run", &LiveState::default());
            Vec::from_iter(snapshot.run.curve.iter().map(|point| point.rate))
        };
        assert_eq!(learning_rates(CUSTOM_MODEL), [None, Some(0.5)]);
        assert_eq!(learning_rates("softmax"), [Some(1.0), Some(0.5)]);
    }

    #[test]
    fn a_model_that_the_test_set_has_selected_is_listed_without_metrics() {
        let (run, mut plan) = (tempfile::tempdir().unwrap(), crate::testing::plan_of_model("softmax", 1, 1));
        fs::write(run.path().join(BEST_FILE), "").unwrap();
        let metrics = windlass_common::records::Metrics { accuracy: Some(0.9), ..Default::default() };
        let evaluations = [Evaluation::new(&plan, 64, 1, metrics)];
        for (validation, expected) in [(0, None), (10, Some(0.9))] {
            plan.data.validation = validation;
            let models = saved_models(run.path(), &plan, &evaluations, (&plan.ranking_metric(), None));
            assert_eq!((models[0].accuracy, models[0].metric_value), (expected, expected));
        }
    }
}
