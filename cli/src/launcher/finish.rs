//! Completes the run directory after the processes have exited.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use windlass_common::exit::Exit;
use windlass_common::metric::{AUC, Metric, RMSE};
use windlass_common::plan::Plan;
use windlass_common::records::{
    AccuracySpread, COMPLETED, Evaluation, Event, EventLine, LauncherSummary, Metrics, Summary,
};
use windlass_process::{Failure, OrExit, Outcome, remark, shell, unix_us};
use windlass_report::metric_label;
use windlass_runs::record::RunRecord;
use windlass_runs::run_dir::clients_file::{self, ClientsFile, LISTED_MAX};
use windlass_runs::run_dir::{
    BEST_FILE, CHECKPOINTS_DIRECTORY, EVENTS_FILE, LOGS, MODEL_FILE, model_file, privacy, script_result,
    summary,
};
use windlass_worker::models::EvalMetrics;

use super::options::LaunchOptions;
use super::prepare::PreparedRun;
use super::supervisor::RunOutcome;
use super::{json_lines, limit};
use crate::config::Planned;

/// Describes the clients of a federated run for the dashboard, which does not load the data.
pub(super) fn write_clients_file(planned: &Planned, directory: &Path) {
    let split = planned.data.as_ref().and_then(|data| data.split());
    let Some(split) = split.filter(|_| planned.plan.mode.local().is_some()) else { return };
    let rows = split.table.rows().map(|row| row.iter().copied().map(u64::from).collect());
    let file = ClientsFile {
        names: split.names.iter().take(LISTED_MAX).cloned().collect(),
        class_counts: rows.take(LISTED_MAX).collect(),
    };
    clients_file::write(directory, &file);
}

/// Evaluates the final model, saves the best one if that is another, and completes the summary.
pub(super) fn record_success(
    run: &PreparedRun,
    mut outcome: RunOutcome,
    measured: LauncherSummary,
) -> Outcome<Summary> {
    let PreparedRun { planned, directory, config, options, .. } = run;
    let (plan, metric) = (&planned.plan, planned.plan.ranking_metric());
    if outcome.stopped_at_checkpoint {
        export_latest_checkpoint(directory, plan)?;
    }
    // The parameters are needed only for their metrics.
    let scorer = planned.data.as_ref().and_then(|data| data.in_memory());
    let parameters = if scorer.is_none() && outcome.last.is_none() {
        Vec::new()
    } else {
        model_file::load(&directory.join(MODEL_FILE), plan)?
    };
    let mut summary = summary::read(directory)?.ok_or_else(|| {
        Failure::new(Exit::Run, format!("server 0 left no summary in {}", directory.display()))
    })?;
    add_launcher_fields(&mut summary, measured, options);
    let last = outcome.last.filter(|_| !script_result::is_other_model(directory));
    script_result::adopt(directory)?;
    // Bits are compared, because NaN is not equal to itself.
    let bits = bytemuck::cast_slice::<f32, u32>;
    let known = last.filter(|last| bits(&last.parameters) == bits(&parameters)).map(|last| last.metrics);
    let metrics = match &planned.data {
        Some(data) => Some(data.evaluate_file(&directory.join(MODEL_FILE), plan, known)?),
        None => known,
    };
    if let Some(metrics) = metrics {
        let last_at_us = summary.launcher.evaluations.last().map_or(0, |last| last.at_us);
        let result = Evaluation {
            pushes: summary.pushes,
            at_us: last_at_us.max(summary.last_step_us),
            ..Evaluation::new(plan, summary.examples, summary.steps, metrics)
        };
        let launcher = &mut summary.launcher;
        set_test_metrics(launcher, plan, &result.metrics);
        if let Some(scorer) = scorer {
            let scores = scorer.score_clients(&parameters).or_exit(Exit::System)?;
            launcher.client_accuracy =
                scores.iter().map(|score| score.as_ref().map(EvalMetrics::accuracy)).collect();
            launcher.client_accuracy_spread =
                AccuracySpread::from_accuracies(launcher.client_accuracy.iter().flatten().copied().collect());
        }
        let best_file = directory.join(BEST_FILE);
        let is_better = |earlier: &Evaluation| metric.prefers(&earlier.metrics, &result.metrics);
        match (launcher.evaluations.iter().any(is_better), outcome.best) {
            (false, _) if best_file.exists() => std::fs::remove_file(&best_file)
                .or_fail(Exit::System, format!("could not remove {}", best_file.display()))?,
            (true, Some(best)) => model_file::write(&best_file, plan, &best)?,
            _ => {}
        }
        // The final model is always the last evaluation, even if it falls between two evaluation points.
        // It also differs from the last point if a script has loaded other weights since, or a shard has applied more.
        let differs = |last: &Evaluation| last.examples < result.examples || last.metrics != result.metrics;
        if launcher.evaluations.last().is_none_or(differs) {
            json_lines::print_evaluation(&result, options)?;
            outcome.metrics.add_evaluation(&result);
            launcher.evaluations.push(result);
        }
    } else if plan.mode.local().is_some() {
        summary.launcher.validation = outcome.metrics.record().validation_after(summary.steps);
    }
    summary.launcher.limit = limit::of_run(plan, &summary).filter(|_| !plan.is_simulated());
    if config.workload.script().is_some() {
        // The plan holds only a placeholder.
        summary.batch = None;
    }
    if outcome.reached_target {
        (summary.completed, summary.reason) =
            (true, format!("the target {} is reached", metric_label(&metric)));
        log_end(directory, COMPLETED);
    }
    let record = outcome.metrics.finish(Some(summary.clone()));
    add_times(&mut summary, record, options);
    let own = record
        .shown_evaluations()
        .last()
        .filter(|_| record.has_own_metrics() && summary.launcher.validation.is_none());
    summary.launcher.script_result =
        own.filter(|last| last.examples >= summary.examples).map(|last| last.metrics);
    write_summary_when_there_is_space(directory, &summary)?;
    Ok(summary)
}

/// Saves the best model and the reason for the failure, and adds where to find them to the error.
pub(super) fn record_failure(
    mut failure: Failure,
    run: &PreparedRun,
    outcome: &mut RunOutcome,
    measured: LauncherSummary,
) -> Failure {
    let PreparedRun { planned: Planned { plan, .. }, directory, options, .. } = run;
    let record = outcome.metrics.record();
    let is_interrupted = failure.exit == Exit::Interrupted && record.was_interrupted();
    if !is_interrupted && record.end_reason() != Some(&failure.message()) {
        log_end(directory, &failure.message());
    }
    // A server that was killed has left no summary, or that of an earlier launch.
    let spent = privacy::spent(directory, plan);
    failure.details.extend(spent.map(|spent| format!("privacy spent so far: {spent}")));
    let recorded = summary::read(directory).and_then(|summary| {
        let Some(mut summary) = summary else {
            outcome.metrics.finish(None);
            return Ok(());
        };
        summary.privacy = spent.or(summary.privacy);
        add_launcher_fields(&mut summary, measured, options);
        // Server 0 knows the kind even if its exit was noticed before its last message.
        failure.kind = failure.kind.or(summary.failure_kind.filter(|_| failure.exit == Exit::Run));
        (summary.completed, summary.reason, summary.failure_kind) = (false, failure.message(), failure.kind);
        let record = outcome.metrics.finish(Some(summary.clone()));
        add_times(&mut summary, record, options);
        summary::write(directory, &summary)
    });
    failure.details.extend(recorded.err().map(|second| second.message()));
    // A script may fail after the run is complete.
    failure.details.extend(script_result::adopt(directory).err().map(|second| second.message()));
    if failure.exit != Exit::Interrupted {
        failure
            .details
            .push(format!("the logs of all processes are in {}", shell::path(&directory.join(LOGS))));
    }
    if let Some(best) = &outcome.best {
        let file = directory.join(BEST_FILE);
        failure.details.push(match model_file::write(&file, plan, best) {
            Ok(()) => format!("the best model so far is in {}", shell::path(&file)),
            Err(second) => second.message(),
        });
    }
    failure
}

/// Copies the metrics of the final model to the summary.
pub(super) fn set_test_metrics(launcher: &mut LauncherSummary, plan: &Plan, metrics: &Metrics) {
    let metric = plan.ranking_metric();
    (launcher.test_accuracy, launcher.test_loss) = (metrics.accuracy, metrics.loss);
    launcher.test_rmse = metrics.metrics.get(RMSE).copied().filter(|_| plan.is_regression());
    launcher.test_auc = Metric::standard(AUC).value_in(metrics);
    launcher.test_metric = metric.value_in(metrics);
    launcher.metric = launcher.test_metric.map(|_| metric);
}

fn add_launcher_fields(summary: &mut Summary, measured: LauncherSummary, options: &LaunchOptions) {
    summary.version = Some(crate::args::VERSION.to_owned());
    // The first step of a resumed run precedes this launch.
    let launch_to_first_step_s = seconds_since_launch(summary.first_step_us, options);
    summary.launcher = LauncherSummary { launch_to_first_step_s, ..measured };
}

fn add_times(summary: &mut Summary, record: &RunRecord, options: &LaunchOptions) {
    summary.launcher.seconds = Some(record.seconds());
    summary.launcher.epoch_wait_s = Some(record.avoidable_wait_s()).filter(|&seconds| seconds > 0.0);
    // A resumed run was ready before this launch.
    summary.launcher.startup_s = seconds_since_launch(record.started_us(), options);
}

fn seconds_since_launch(at_us: Option<u64>, options: &LaunchOptions) -> Option<f64> {
    let at = UNIX_EPOCH + Duration::from_micros(at_us?);
    Some(at.duration_since(options.started).ok()?.as_secs_f64())
}

/// Adds why the launcher has ended the run to its log, which outlasts the summary if the run is resumed.
fn log_end(directory: &Path, reason: &str) {
    let line =
        EventLine { at_us: unix_us(Instant::now()), event: Event::Ended { reason: reason.to_owned() } };
    if directory.join(EVENTS_FILE).exists()
        && let Err(error) = windlass_ps::append_event(directory, &line)
    {
        tracing::debug!(%error, "could not log the end of the run");
    }
}

/// Makes the latest checkpoint the final model of a run that stopped at its target.
fn export_latest_checkpoint(directory: &Path, plan: &Plan) -> Outcome<()> {
    let default = || directory.join(CHECKPOINTS_DIRECTORY).display().to_string();
    let location = windlass_ps::checkpoint_location(directory).unwrap_or_else(default);
    let store = windlass_checkpoint::open(&location).or_exit(Exit::Input)?;
    let (latest, _) = windlass_checkpoint::latest_valid(&store).or_exit(Exit::Input)?;
    let latest =
        latest.ok_or_else(|| Failure::new(Exit::Input, format!("{location} has no valid checkpoint")))?;
    model_file::export(&latest, plan, &directory.join(MODEL_FILE)).or_exit(Exit::System)
}

/// The model is already saved, so a full disk is no reason to lose metrics that took long to compute.
fn write_summary_when_there_is_space(directory: &Path, summary: &Summary) -> Outcome<()> {
    let mut has_warned = false;
    while let Err(failure) = summary::write(directory, summary) {
        let mut causes = failure.error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
        if !causes.any(|cause| matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)) {
            return Err(failure);
        }
        if !std::mem::replace(&mut has_warned, true) {
            remark(&format!("warning: {}; retrying until there is space [write-failed]", failure.message()));
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    Ok(())
}
