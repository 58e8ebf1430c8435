//! Puts together what is known of a run: its files and, while it lasts, what its coordinator says.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Deserialize;
use windlass_common::ids::{Examples, Step};
use windlass_common::plan::Plan;
use windlass_common::wire::{Profile, Status};
use windlass_ps::{LastStatus, STATUS_FILE};
use windlass_report::live::{KeptModel, LiveClient, LiveEvaluation, LiveRun, LiveWorker, Position};

use super::files::{JsonFile, Stamp, stamp};
use super::feed::{Heard, Listener, Sample};
use super::log::{History, RunLog};
use super::processes;
use crate::evaluation::evaluator::Evaluation;
use crate::launcher::model_history;
use crate::run_dir::clients_file::{CLIENTS_FILE, ClientsFile, LISTED_MAX};
use crate::run_dir::{EVALUATIONS_FILE, EVENTS_FILE, MODEL_FILE, PLAN_FILE, SUMMARY_FILE};

/// The newest models that are listed. Older ones can be downloaded all the same.
const MODELS_MAX: usize = 100;
/// What changes when anything is written of a run. Whole files are renamed into its directory, the dot.
const WRITTEN: [&str; 4] = [".", EVENTS_FILE, EVALUATIONS_FILE, SUMMARY_FILE];

/// A run at one moment.
#[derive(Default)]
pub(super) struct Look {
    pub(super) run: LiveRun,
    pub(super) profiles: Arc<[Profile]>,
}

/// A run that is looked at again and again.
pub(super) struct Watched {
    listener: Listener,
    files: Files,
    /// The last look without a coordinator. It holds until something is written.
    at_rest: Option<([Stamp; WRITTEN.len()], Arc<Look>)>,
}

/// What was read of a run's directory.
struct Files {
    directory: PathBuf,
    planned: Stamp,
    plan: Result<Plan, String>,
    log: RunLog,
    summary: JsonFile<Summary>,
    last: JsonFile<LastStatus>,
    clients: JsonFile<ClientsFile>,
}

/// The fields of summary.json that are shown.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Summary {
    completed: bool,
    reason: String,
    steps: u64,
    examples: u64,
    examples_wasted: u64,
    steps_per_s: Option<f64>,
    wire_bytes_up: u64,
    wire_bytes_down: u64,
    idle_share: Vec<Option<f64>>,
    client_accuracy: Vec<Option<f64>>,
}

pub(super) fn name_of(directory: &Path) -> String {
    directory.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

impl Watched {
    pub(super) fn new(directory: &Path) -> Self {
        Self { listener: Listener::new(directory), files: Files::new(directory), at_rest: None }
    }

    /// The run as it is now. To be called on a blocking thread of the runtime.
    pub(super) fn look(&mut self) -> Arc<Look> {
        let written = WRITTEN.map(|name| stamp(&self.files.directory.join(name)));
        let heard = self.listener.heard();
        if let Some((_, look)) =
            self.at_rest.as_ref().filter(|(then, _)| heard.status.is_none() && *then == written)
        {
            return Arc::clone(look);
        }
        if stamp(&self.files.directory.join(PLAN_FILE)) != self.files.planned {
            // It goes on with other settings, or another run has taken its place.
            self.files = Files::new(&self.files.directory);
        }
        let look = Arc::new(self.files.look(&heard));
        self.at_rest = heard.status.is_none().then(|| (written, Arc::clone(&look)));
        look
    }
}

impl Files {
    fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            planned: stamp(&directory.join(PLAN_FILE)),
            plan: crate::run_dir::read_plan(&directory.join(PLAN_FILE)).map_err(|failure| failure.message()),
            log: RunLog::new(directory),
            summary: JsonFile::new(directory.join(SUMMARY_FILE)),
            last: JsonFile::new(directory.join(STATUS_FILE)),
            clients: JsonFile::new(directory.join(CLIENTS_FILE)),
        }
    }

    fn look(&mut self, heard: &Heard) -> Look {
        let mut look = Look::default();
        (look.run.name, look.run.phase) = (name_of(&self.directory), "unreachable".into());
        let plan = match &self.plan {
            Ok(plan) => plan,
            Err(error) => {
                look.run.error.clone_from(error);
                return look;
            }
        };
        let (history, evaluations) = self.log.read(plan);
        look.take_log(plan, history, evaluations);
        look.run.models = models(&self.directory, plan, evaluations);
        if look.run.is_federated {
            look.take_clients(plan, history, self.clients.read());
        }
        if let Some(status) = &heard.status {
            look.profiles =
                heard.samples.back().map(|sample| Arc::clone(&sample.profiles)).unwrap_or_default();
            look.take_status(status, heard.samples.front().zip(heard.samples.back()));
            let run = &mut look.run;
            (run.is_live, run.waiting, run.advice) = (true, status.waiting.clone(), status.advice.clone());
            (run.left_s, run.steps_per_s) =
                (heard.pace.left_s(status), heard.pace.rates().map(|rates| rates.steps));
        } else if let Some(summary) = self.summary.read().filter(|s| s.completed || history.ended.is_some()) {
            if let Some(last) = self.last.read() {
                look.profiles = last.profiles.as_slice().into();
                look.take_status(&last.status, None);
            }
            look.take_summary(summary);
        } else {
            look.run.waiting =
                "Server 0 does not answer: it is starting, was killed, or was started by hand. This is \
                                what the files of the run tell."
                    .into();
        }
        look
    }
}

impl Look {
    fn take_log(&mut self, plan: &Plan, history: &History, evaluations: &[Evaluation]) {
        let run = &mut self.run;
        (run.model, run.mode) = (plan.model.name.clone(), plan.mode.to_string());
        (run.is_federated, run.shards) = (plan.mode.local().is_some(), processes::planned_shards(plan));
        (run.curve, run.marks, run.rounds) = (history.curve.clone(), history.marks(), history.rounds.shown());
        let last = history.curve.last().copied().unwrap_or_default();
        (run.steps, run.examples) = (last.steps, last.position.examples);
        run.examples_wasted = history.progress.map_or(0, |point| point.examples_wasted);
        run.evaluations.extend(evaluations.iter().map(|evaluation| LiveEvaluation {
            position: Position { examples: evaluation.examples, ..history.position(evaluation.at_us) },
            accuracy: evaluation.metrics.accuracy,
            loss: evaluation.metrics.loss,
        }));
    }

    fn take_clients(&mut self, plan: &Plan, history: &History, file: Option<&ClientsFile>) {
        let client = |client: u32| LiveClient {
            name: file
                .and_then(|file| file.names.get(client as usize))
                .cloned()
                .unwrap_or_else(|| client.to_string()),
            class_counts: file
                .and_then(|file| file.class_counts.get(client as usize))
                .cloned()
                .unwrap_or_default(),
            ..history.rounds.clients.get(&client).cloned().unwrap_or_default()
        };
        self.run.clients = (0..plan.clients.count).take(LISTED_MAX).map(client).collect();
        (self.run.client_count, self.run.classes) = (plan.clients.count, plan.data.schema.classes.clone());
    }

    fn take_status(&mut self, status: &Status, between: Option<(&Sample, &Sample)>) {
        let run = &mut self.run;
        (run.phase, run.steps, run.examples) = (status.phase.to_string(), status.steps, status.examples.0);
        let (done, all) = match status.rounds_target {
            0 => (status.examples.0, status.examples_target.0),
            rounds => (status.rounds, rounds),
        };
        run.progress = (all > 0).then(|| (done as f64 / all as f64).min(1.0));
        (run.wire_up, run.wire_down) = (status.meter.wire_up, status.meter.wire_down);
        run.metrics.clone_from(&status.metrics);
        run.workers = processes::workers(status, &self.profiles, between);
        processes::report_shards(&mut run.shards, status, &self.profiles);
    }

    fn take_summary(&mut self, summary: &Summary) {
        let run = &mut self.run;
        match summary.completed {
            true => (run.phase, run.progress) = ("done".into(), Some(1.0)),
            false => (run.phase, run.error) = ("failed".into(), summary.reason.clone()),
        }
        (run.steps, run.examples, run.examples_wasted) =
            (summary.steps, summary.examples, summary.examples_wasted);
        (run.steps_per_s, run.wire_up, run.wire_down) =
            (summary.steps_per_s, summary.wire_bytes_up, summary.wire_bytes_down);
        run.clients
            .iter_mut()
            .zip(&summary.client_accuracy)
            .for_each(|(client, share)| client.accuracy = *share);
        run.workers
            .iter_mut()
            .filter(|worker| worker.state == "active")
            .for_each(|w| w.state = "left".into());
        // The first release kept no last status.
        if run.workers.is_empty() {
            let left = |(worker, &idle_share)| LiveWorker {
                worker,
                state: "left".into(),
                idle_share,
                ..LiveWorker::default()
            };
            run.workers = (0..).zip(&summary.idle_share).map(left).collect();
        }
    }
}

fn models(directory: &Path, plan: &Plan, evaluations: &[Evaluation]) -> Vec<KeptModel> {
    let position = |e: &Evaluation| plan.goal().position(Step(e.step.unwrap_or(0)), Examples(e.examples));
    let shown = |model: model_history::ModelFile| {
        let evaluation = match model.position {
            Some(at) => evaluations.binary_search_by_key(&at, position).ok().map(|found| &evaluations[found]),
            None if model.name == MODEL_FILE => evaluations.last(),
            None => {
                evaluations.iter().reduce(|best, other| if other.is_better_than(best) { other } else { best })
            }
        };
        let accuracy = evaluation.and_then(|evaluation| evaluation.metrics.accuracy);
        Some(KeptModel { bytes: model.path.metadata().ok()?.len(), file: model.name, accuracy })
    };
    model_history::list(directory).into_iter().take(MODELS_MAX).filter_map(shown).collect()
}
