//! Trains one model in the foreground, and prints the result.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use windlass_common::optimizer::{Momentum, Optimizer};
use windlass_common::plan::{Goal, Mode, Plan, ShareStrategy};
use windlass_common::records::{COMPLETED, Summary};
use windlass_hosts::Cluster;
use windlass_process::warning_names::with_name;
use windlass_process::{Outcome, print, remark, remark_once, shell};
use windlass_report::layout::wrap;
use windlass_report::{format_metric, metric_label};
use windlass_runs::evaluation::dataset::is_built_in;
use windlass_runs::evaluation::family::{Family, Labels, RunData};
use windlass_runs::evaluation::warnings::{
    constant_warning, majority_fraction, majority_warning, unreported_metric,
};
use windlass_runs::record::RunRecord;
use windlass_runs::reporting::describe_estimate;
use windlass_runs::reporting::overrun_warning;
use windlass_runs::run_dir::{BEST_FILE, MODEL_FILE, PLAN_FILE, selects_on_test_set};

use super::independence::Independence;
use super::step_time::Measurement;
use crate::args::TrainFlags;
use crate::config::{RunConfig, warn_if_never_evaluated};
use crate::dashboard;
use crate::launcher::signals::Interrupts;
use crate::launcher::{self, LaunchOptions, Start, limit};
use crate::ui::format::{pluralize, time};
use crate::ui::privacy;
use crate::ui::summary::format_summary;

/// With fewer outer steps than this, Nesterov momentum of 0.9 oscillates more than it helps.
const OUTER_STEPS_MIN: u64 = 100;

/// Runs `windlass train` or `windlass flower`.
pub(super) async fn run(
    mut config: RunConfig,
    flags: &TrainFlags,
    cluster: Option<Arc<Cluster>>,
    started: SystemTime,
) -> Outcome<()> {
    let start = match &flags.resume {
        Some(directory) => Start::Resume(directory.clone()),
        None => {
            Start::New { name: flags.source.name.clone(), directory: flags.run_dir.clone(), planned: None }
        }
    };
    config.nodes = cluster.iter().flat_map(|cluster| cluster.nodes()).collect();
    config.init_from.clone_from(&flags.init_from);
    let mut config = config.with_random_seed(None);
    let options = LaunchOptions { cluster, ..LaunchOptions::from_flags(flags, started) };
    let (interrupts, mut independence) = (&mut Interrupts::listen()?, None);
    if config.lacks_step_time() && flags.resume.is_none() {
        let Measurement { step_time, record } = Measurement::take(&config, &options, interrupts).await?;
        config.set_step_time(step_time);
        independence = Independence::after_measurement(&config, &record);
    }
    let Some(independence) = independence else {
        return launch(&config, start, options, flags.dashboard, interrupts).await.map(drop);
    };
    let mut leftovers = independence.leftovers();
    let directory = tokio::select! {
        launched = launch(&config, start, options, flags.dashboard, interrupts) => launched?,
        never = leftovers.watch() => match never {},
    };
    independence.check_single(&RunRecord::read(&directory)?, leftovers, &config)
}

/// Prepares and executes a run, and prints its summary. Returns its directory.
pub(super) async fn launch(
    config: &RunConfig,
    start: Start,
    options: LaunchOptions,
    with_dashboard: bool,
    interrupts: &mut Interrupts,
) -> Outcome<PathBuf> {
    let (started, is_json, is_quiet) = (options.started, options.json, options.quiet);
    // A command that names its run directory cannot be repeated as it is, because the directory is then taken.
    let is_repeatable = matches!(start, Start::New { name: None, directory: None, .. });
    let is_resumed = matches!(start, Start::Resume(_));
    let (has_target, unstored) = (options.target.is_some(), options.unstored_arguments());
    let run = launcher::prepare(config, start, options, interrupts).await?;
    let (plan, directory) = (run.planned.plan.clone(), run.directory.clone());
    let seed = config.has_random_seed().then(|| format!("seed: {}", plan.seed));
    let description = describe_strategy(&plan).into_iter().chain(seed).chain(privacy::describe(&plan));
    for line in description.filter(|_| !is_quiet) {
        remark(&line);
    }
    if with_dashboard {
        dashboard::begin_locally(&directory).await?;
    }
    let data = run.planned.data.clone();
    let summary = run.execute(interrupts).await?;
    data.iter().flat_map(|data| data.remarks()).for_each(|text| remark_once(&text));
    if plan.is_open() {
        let length = match plan.goal() {
            Goal::Rounds(_) => Goal::Rounds(summary.rounds),
            Goal::Examples(_) => Goal::Examples(summary.examples),
        };
        warn_if_never_evaluated(config.settings.optimization.evaluate_every, length);
    }
    let warnings = [
        overrun_warning(&summary).map(|text| with_name(&text, "[distorted-timing]")),
        privacy::budget_warning(&plan, &summary).or_else(|| early_end_warning(&plan, &summary)),
        privacy::noise_warning(&summary),
        momentum_warning(&plan, &summary),
        overfitting_warning(&plan, &summary),
        metric_warning(&plan, &directory, &summary, has_target),
        data.and_then(|data| learning_warning(&*data, &plan, &directory, &summary)),
    ];
    for warning in warnings.into_iter().flatten() {
        remark(&format!("warning: {warning}"));
    }
    if is_json {
        return launcher::print_summary_line(&summary).map(|()| directory);
    }
    let name = if is_built_in(&plan.model.name) { &plan.model.name } else { &plan.name };
    let (servers, workers) =
        (pluralize(plan.described_servers(), "server"), pluralize(plan.cluster.workers, "worker"));
    let elapsed = time(started.elapsed().unwrap_or_default().as_secs_f64());
    let repeat = match config.workload.script() {
        // A plan does not contain a script's initial parameters.
        Some(_) => is_repeatable.then(|| launcher::new_run_command(config, &plan)),
        // Nor does it record how a resumed run began.
        None => (!is_resumed).then(|| repeat_from_plan(config, &directory, &unstored)),
    };
    let table = match plan.clients.driven_by_app {
        true => String::new(),
        false => format_summary(&summary, plan.data.validation > 0),
    };
    let estimate = String::from_iter(
        describe_estimate([&plan]).iter().flat_map(|text| wrap(text, 100, "")).map(|line| line + "\n"),
    );
    let next_steps = next_steps(&plan, &directory, &summary, repeat);
    print(&format!(
        "{name}, {}, {servers}, {workers}: finished in {elapsed}\n{table}{estimate}\n{next_steps}",
        plan.mode_label()
    ))?;
    Ok(directory)
}

/// Names a script's strategy. In sync, users expect the result of one process, so it adds how the result differs.
fn describe_strategy(plan: &Plan) -> Option<String> {
    let share = plan.training.share?;
    if plan.is_process_group() {
        let description = match share {
            ShareStrategy::Average => "the script's collectives run on the servers",
            _ => "DDP keeps its gradients local, and workers push the change in their parameters",
        };
        return Some(format!("strategy: process group ({description})"));
    }
    let is_sync = matches!(plan.mode, Mode::Sync { .. }) && plan.training.interval.is_none();
    let description = match (share, is_sync) {
        (ShareStrategy::Average, _) => {
            "workers average their gradients, and each runs the script's optimizer"
        }
        (ShareStrategy::Updates, false) => {
            "workers run the script's optimizer and push the change in their parameters"
        }
        (ShareStrategy::Updates, true) => {
            "workers run the script's optimizer and average the changes; with an adaptive optimizer, the result \
             differs from that of one process with the joined batch"
        }
        (ShareStrategy::Gradients, false) => "workers push gradients, and the servers run the optimizer",
        (ShareStrategy::Gradients, true) => {
            "workers push gradients, and the servers run the optimizer; clipping applies to each worker's gradient"
        }
    };
    Some(format!("strategy: share=\"{share}\" ({description})"))
}

/// The command that repeats a run which is not a script. `flags` are those that its plan does not store.
fn repeat_from_plan(config: &RunConfig, directory: &Path, flags: &str) -> String {
    let init_from = config.init_from.as_deref().map(|model| format!(" --init-from {}", shell::path(model)));
    let (plan_file, workload) = (shell::path(&directory.join(PLAN_FILE)), config.code_arguments());
    format!("windlass train --plan {plan_file}{}{flags}{workload}", init_from.unwrap_or_default())
}

/// Where the results are, and the commands that are likely to be useful next.
fn next_steps(plan: &Plan, directory: &Path, summary: &Summary, repeat: Option<String>) -> String {
    let (run, plan_file) = (shell::path(directory), shell::path(&directory.join(PLAN_FILE)));
    let lacks_limit =
        summary.launcher.limit.is_none() && summary.launcher.hosts.is_empty() && limit::is_measurable(plan);
    let lines = [
        ("Run directory:", Some(run.clone())),
        ("Best model:", best_model(plan, directory, summary)),
        ("Evaluate:", is_built_in(&plan.model.name).then(|| format!("windlass eval {run}"))),
        ("Recommend:", plan.ratings().map(|_| format!("windlass recommend {run} --user ID"))),
        ("Repeat:", repeat),
        ("Peak throughput:", lacks_limit.then(|| format!("windlass bench machine --plan {plan_file}"))),
    ];
    lines.into_iter().filter_map(|(label, value)| Some(format!("{label:<17}{}\n", value?))).collect()
}

/// The best model with the metric that it was chosen by, if it is not the final model.
fn best_model(plan: &Plan, directory: &Path, summary: &Summary) -> Option<String> {
    let metric = &plan.ranking_metric();
    let file = Some(directory.join(BEST_FILE)).filter(|file| file.exists())?;
    let trained = summary.launcher.evaluations.iter().filter(|evaluation| evaluation.examples > 0);
    let best = &trained
        .reduce(|best, next| if metric.prefers(&next.metrics, &best.metrics) { next } else { best })?
        .metrics;
    let ranked = metric
        .value_in(best)
        .map(|value| format!("{} {}", metric_label(metric), format_metric(metric, value)));
    let (file, value) = (shell::path(&file), ranked.or(best.loss.map(|loss| format!("loss {loss:.4}")))?);
    Some(match selects_on_test_set(plan) {
        true => format!("{file} (selected on the test set, so its {value} is not a test result)"),
        false => format!("{file} (validation {value})"),
    })
}

/// A warning if `--metric` or `--target` refers to a metric that the run has never reported.
fn metric_warning(plan: &Plan, directory: &Path, summary: &Summary, has_target: bool) -> Option<String> {
    let flags = match (plan.metric.is_some(), has_target) {
        (true, true) => "--metric and --target",
        (true, false) => "--metric",
        (false, true) => "--target",
        (false, false) => return None,
    };
    let evaluations = summary
        .launcher
        .evaluations
        .iter()
        .map(|evaluation| &evaluation.metrics)
        .chain(&summary.launcher.validation);
    let problem = match plan.is_process_group() {
        true => RunRecord::read(directory).ok()?.unreported_metric()?,
        false => unreported_metric(&plan.ranking_metric(), evaluations)?,
    };
    Some(format!("{flags} had no effect, because {problem} [missing-metric]"))
}

/// A warning if the final model of a built-in run is no better than a constant, or predicts only the majority class.
fn learning_warning(data: &dyn RunData, plan: &Plan, directory: &Path, summary: &Summary) -> Option<String> {
    let (labels, loss, accuracy) =
        (data.labels(), summary.launcher.test_loss?, summary.launcher.test_accuracy);
    let majority = || {
        let Labels::Classes(counts) = &labels else { return None };
        // Any other accuracy rules that out, which saves classifying the test set again.
        accuracy.filter(|&accuracy| accuracy == majority_fraction(counts))?;
        let predictions = data.prediction_counts(&directory.join(MODEL_FILE), plan)?;
        majority_warning(&plan.data.schema.classes, counts, &predictions)
    };
    let lr_flag = if plan.mode.local().is_some() { "--local-lr" } else { "--lr" };
    majority().or_else(|| constant_warning(&labels, loss, accuracy, lr_flag))
}

/// Of a model with hashed features in a table, only the final one is saved, even if an earlier one was clearly better.
fn overfitting_warning(plan: &Plan, summary: &Summary) -> Option<String> {
    const NOISE: f64 = 0.01;
    let (metric, last) = (plan.ranking_metric(), summary.launcher.test_metric?);
    let earlier =
        summary.launcher.evaluations.iter().filter(|found| (1..summary.examples).contains(&found.examples));
    let best = earlier
        .reduce(|best, next| if metric.prefers(&next.metrics, &best.metrics) { next } else { best })?;
    let (value, epochs) =
        (metric.value_in(&best.metrics)?, best.examples as f64 / plan.data.train_examples as f64);
    (Family::of_plan(plan).overfits_quickly()
        && plan.has_tables()
        && metric.oriented(value - last) > NOISE * last.abs())
    .then(|| {
        format!(
            "the {metric} was {value:.4} after {epochs:.1} epochs, but is {last:.4} for the saved model \
                 [final-model-worse]\n\
                 hint: lower `--epochs` or `--lr`"
        )
    })
}

/// A warning if a script has ended before the last of its `--rounds`.
fn early_end_warning(plan: &Plan, summary: &Summary) -> Option<String> {
    let Goal::Rounds(planned) = plan.goal() else { return None };
    let is_early = plan.training.share.is_some() && !plan.is_open() && summary.rounds < planned;
    (is_early && summary.reason == COMPLETED).then(|| {
        format!(
            "training ended after {} of {planned} rounds [out-of-epochs]\n\
             hint: give the script more epochs, or lower `--rounds`",
            summary.rounds
        )
    })
}

fn momentum_warning(plan: &Plan, summary: &Summary) -> Option<String> {
    let has_high_momentum = matches!(plan.optimizer, Optimizer::Nesterov(Momentum { mu, .. }) if mu > 0.5);
    (plan.training.interval.is_some() && has_high_momentum && summary.steps < OUTER_STEPS_MIN).then(|| {
        format!(
            "the workers synchronized only {} times; below {OUTER_STEPS_MIN}, they learn more with \
             --optimizer nesterov:mu=0.5 or a smaller --sync-every [few-outer-steps]",
            summary.steps
        )
    })
}
