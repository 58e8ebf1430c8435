//! Trains a model on this machine: prepares a run, carries it out, and reports the result.

mod exit_policy;
mod from_model;
mod json_lines;
pub(crate) mod processes;
mod record;
pub(crate) mod restarts;
mod resume;
mod rollback;
mod run;
mod run_monitor;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_common::optimizer::{Momentum, Optimizer};
use windlass_common::plan::Plan;
use windlass_transport::{Identity, Role};
use windlass_worker::models::Score;
use windlass_worker::training::DIVERGED;

use crate::args::{SourceFlags, TrainFlags};
use crate::commands::bench;
use crate::config;
use crate::dashboard;
use crate::error::{Failure, OrExit, Outcome, interrupted};
use crate::evaluation::dataset;
use crate::evaluation::evaluator::{EvalBackend, Evaluation, Last, Metrics};
use crate::evaluation::scorer::{self, Scorer};
use crate::launcher::cpu_steal::Ticks;
use crate::launcher::identities::Identities;
use crate::launcher::programs::Programs;
use crate::launcher::script::Started;
use crate::launcher::signals::Interrupts;
use crate::run_dir::clients_file;
use crate::run_dir::model_file;
use crate::run_dir::summary::{self, Addition, Spread, Summary};
use crate::run_dir::{self, BEST_FILE, LOGS, MODEL_FILE, PLAN_FILE, Place};
use crate::ui::format::{counted, percent, time};
use crate::ui::shell;
use processes::{Part, Processes};
use run::{Run, Seen};

/// With fewer, Nesterov steps with the usual momentum of 0.9 swing more than they help.
const ROUNDS_MIN: u64 = 100;

const NOT_EVALUATED: &str =
    "--target needs a model that is evaluated: a built-in one, or a script that joins with evaluate=";

/// Everything that is checked and known before a process is started.
pub(crate) struct Prepared {
    pub(crate) plan: Plan,
    pub(crate) directory: PathBuf,
    pub(crate) programs: Programs,
    pub(crate) scorer: Option<Arc<Scorer>>,
    pub(crate) beginning: Beginning,
    /// What is started here, and the identity that observes the run, if other machines take part.
    pub(crate) part: Option<(Part, Identity)>,
    /// The script that workers run, if it is a user's.
    pub(crate) script: Option<Started>,
}

/// The state that a run begins from.
#[derive(Debug, Default)]
pub(crate) struct Beginning {
    /// The run goes on from what is in its directory.
    pub(crate) is_resumed: bool,
    /// The location of its checkpoints, if not in its directory.
    pub(crate) checkpoints: Option<String>,
    /// The evaluations made before the run was resumed.
    pub(crate) evaluations: Vec<Evaluation>,
}

/// The conditions under which a run is carried out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions {
    /// How often each worker may be restarted and, if there are checkpoints, each server.
    pub(crate) restarts: u32,
    /// How long each process tries to reach the coordinator, in seconds.
    pub(crate) connect_deadline: u64,
    /// The test accuracy at which the run ends.
    pub(crate) target: Option<f64>,
    /// How long the run may take.
    pub(crate) time_limit: Option<Duration>,
    pub(crate) quiet: bool,
    /// Whether each evaluation is written as a line of JSON. Its time counts from this moment.
    pub(crate) json: Option<SystemTime>,
}

/// Runs `windlass train`.
///
/// # Errors
/// Says why the run could not be made or could not go on, or that it was interrupted.
pub(crate) async fn run(flags: Box<TrainFlags>, began: SystemTime) -> Outcome<()> {
    run_part(flags, began, &mut Interrupts::listen()?, |_, _| Ok(None)).await
}

/// Runs a training of which other machines may have a part. `part` says what is started here, for the run's
/// plan and directory.
///
/// # Errors
/// As [`run()`].
pub(crate) async fn run_part(
    mut flags: Box<TrainFlags>,
    began: SystemTime,
    interrupts: &mut Interrupts,
    part: impl FnOnce(&Plan, &Path) -> Outcome<Option<(Part, Identity)>>,
) -> Outcome<()> {
    if let Some(directory) = &flags.resume {
        tokio::select! {
            checked = resume::check(directory) => checked?,
            () = interrupts.next() => return Err(interrupted()),
        }
    }
    let script = match flags.source.command.is_empty() {
        true => None,
        false => Some(Started::begin(&mut flags, interrupts).await?),
    };
    if script.as_ref().is_some_and(|script| script.evaluator.is_none()) && flags.target.is_some() {
        return Err(Failure::usage(NOT_EVALUATED));
    }
    let mut prepared = prepared(&flags, script, interrupts).await?;
    prepared.part = part(&prepared.plan, &prepared.directory)?;
    let conditions = Conditions {
        restarts: flags.restarts,
        connect_deadline: flags.connect_deadline,
        target: flags.target,
        time_limit: None,
        quiet: flags.quiet,
        json: flags.json.then_some(began),
    };
    let repeat = repeat(&flags.source, &prepared.directory);
    if flags.dashboard {
        let any = (Ipv4Addr::LOCALHOST, 0).into();
        crate::ui::remark(&format!("dashboard: {}", dashboard::begin(&prepared.directory, any, None).await?));
    }
    let (plan, directory) = (prepared.plan.clone(), prepared.directory.clone());
    let summary = carry_out(prepared, conditions, interrupts, began).await?;
    match flags.json {
        true => json_lines::ended(&summary),
        false => crate::ui::print(&farewell(&plan, &directory, began, &summary, &repeat)),
    }
}

/// Makes the run of these flags, whose script has been started if it has one.
///
/// # Errors
/// Says why the run could not be made, or that it was interrupted.
pub(crate) async fn prepared(
    flags: &TrainFlags,
    mut script: Option<Started>,
    interrupts: &mut Interrupts,
) -> Outcome<Prepared> {
    let given = script.as_mut().map(|script| std::mem::take(&mut script.values));
    let flags = flags.clone();
    let preparing = tokio::task::spawn_blocking(move || match &flags.resume {
        Some(directory) => resume::prepare(&flags, directory),
        None => prepare(&flags, given.as_deref()),
    });
    let prepared = tokio::select! {
        prepared = preparing => prepared.or_fail(Exit::System, "the preparation of the run failed")??,
        () = interrupts.next() => return Err(interrupted()),
    };
    Ok(Prepared { script, ..prepared })
}

/// Carries out a prepared run, and completes its summary.
///
/// # Errors
/// Says why the run could not go on, or that it was interrupted.
pub(crate) async fn carry_out(
    prepared: Prepared,
    conditions: Conditions,
    interrupts: &mut Interrupts,
    began: SystemTime,
) -> Outcome<Summary> {
    let ticks = Ticks::now();
    let Prepared { plan, directory, programs, scorer, beginning, part, script } = prepared;
    if let Some(scorer) = scorer.as_ref().filter(|_| plan.mode.local().is_some())
        && let Some(dealing) = scorer.dealing()
    {
        let names = scorer.train().groups().into_iter().flat_map(|groups| &groups.names);
        let rows = dealing.table.rows().map(|row| row.iter().copied().map(u64::from).collect());
        let clients = clients_file::ClientsFile {
            names: names.take(clients_file::LISTED_MAX).cloned().collect(),
            class_counts: rows.take(clients_file::LISTED_MAX).collect(),
        };
        clients_file::write(&directory, &clients);
    }
    let is_joined = part.is_some();
    let (part, observer) = part.map_or_else(|| everything(&plan), Ok)?;
    let deadline = conditions.connect_deadline;
    let mut processes = Processes::new(part, &directory, programs, deadline, beginning.checkpoints.clone())?;
    let mut judge = scorer.clone().map(EvalBackend::Model);
    let command = script.as_ref().map_or_else(String::new, |started| started.script.as_arguments());
    if let Some(script) = script {
        judge = script.evaluator.clone().map(EvalBackend::Script);
        processes.take_over(script);
    }
    let mut run = Run::new(plan.clone(), (processes, observer), judge, conditions, beginning);
    let outcome = tokio::select! {
        outcome = run.carry(interrupts) => outcome,
        () = limited(conditions.time_limit) => Err(Failure::new(Exit::Run, TIMED_OUT)),
    };
    let seen = run.end(interrupts).await;
    let addition = Addition {
        test_accuracy: None,
        test_loss: None,
        launch_to_first_step_s: None,
        stolen_cpu_share: ticks.and_then(|before| Ticks::now()?.stolen_share_since(before)),
        restarts: seen.restarts.workers.clone(),
        restarts_servers: seen.restarts.servers.clone(),
        client_accuracy: Vec::new(),
        client_accuracy_spread: None,
        limit: None,
        evaluations: seen.evaluations.clone(),
    };
    if let Err(failure) = outcome {
        let mut failure = report_failure(failure, &directory, began, addition);
        if let Some(best) = &seen.best {
            let file = directory.join(BEST_FILE);
            model_file::write(&file, &plan, best)?;
            failure.details.push(format!("the best model that was evaluated is in {}", shell::path(&file)));
        }
        failure.details.extend(way_on(&failure, &plan, (&directory, &command), &seen, is_joined));
        return Err(failure);
    }
    if seen.is_at_target {
        export_latest_checkpoint(&directory, &plan)?;
    }
    let reporting = tokio::task::spawn_blocking(move || {
        report(&plan, &directory, (began, conditions.json), addition, scorer, seen)
    });
    tokio::select! {
        reported = reporting => reported.or_fail(Exit::System, "the report of the run failed")?,
        () = interrupts.next() => Err(interrupted()),
    }
}

/// Makes the latest checkpoint the final model of a run that stopped at its target.
fn export_latest_checkpoint(directory: &Path, plan: &Plan) -> Outcome<()> {
    let default = || directory.join(run_dir::CHECKPOINTS).display().to_string();
    let location = windlass_ps::checkpoint_location(directory).unwrap_or_else(default);
    let store = windlass_checkpoint::open(&location).or_exit(Exit::Input)?;
    let (latest, _) = windlass_checkpoint::newest(&store).or_exit(Exit::Input)?;
    let latest =
        latest.ok_or_else(|| Failure::new(Exit::Input, format!("{location} has no valid checkpoint")))?;
    let shapes =
        plan.model.variables.iter().map(|variable| (variable.name.as_str(), variable.shape.as_slice()));
    windlass_checkpoint::export(&latest, shapes, &plan.result_schema(), &directory.join(MODEL_FILE))
        .or_exit(Exit::System)
}

/// All processes of a run on this machine, and the identity that observes it.
fn everything(plan: &Plan) -> Outcome<(Part, Identity)> {
    let cluster = &plan.cluster;
    let (identities, observer) = Identities::make(&plan.name, cluster.servers, cluster.workers_max())?;
    let servers = (0..cluster.servers).map(|n| Role::Server(ServerId(n)));
    let part = Part {
        roles: servers.chain(cluster.worker_ids().map(Role::Worker)).collect(),
        identities,
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        host: None,
        coordinator: String::new(),
        data: Some(plan.data.path.clone()),
    };
    Ok((part, observer))
}

/// The failure of a run that took too long.
pub(crate) const TIMED_OUT: &str = "the run was stopped at its time limit";

async fn limited(limit: Option<Duration>) {
    match limit {
        Some(limit) => tokio::time::sleep(limit).await,
        None => std::future::pending().await,
    }
}

/// Makes a run of the flags. It begins with the values that are `given`, if any are.
fn prepare(flags: &TrainFlags, given: Option<&[f32]>) -> Outcome<Prepared> {
    let mut flags = flags.clone();
    let from = from_model::take_names(&mut flags)?;
    let source = &flags.source;
    let base = match &source.plan {
        Some(file) => crate::run_dir::read_plan(file)?.name,
        None => config::base_name(&source.recipe),
    };
    let place = Place::of(source.name.as_deref(), flags.run_dir.as_deref(), &base)?;
    let programs = Programs::find(source.worker_program.as_deref())?;
    let (mut plan, scorer) = config::prepare(source, place.name())?;
    // All workers of this run are given the same data.
    plan.data.schema.to_be_pooled = false;
    check_target(&flags, &plan)?;
    // Before there is a directory, so that the same command can be given again.
    flags
        .checkpoints
        .as_deref()
        .map_or(Ok(()), windlass_ps::check_checkpoint_location)
        .or_exit(Exit::Usage)?;
    let (name, directory) = place.claim()?;
    plan.name = name;
    plan.check().or_exit(Exit::Usage)?;
    run_dir::write_whole(&directory, PLAN_FILE, &plan.to_text())?;
    let claim = |place| windlass_ps::claim_checkpoint_location(&directory, &plan.name, place);
    let checkpoints = flags.checkpoints.as_deref().map(claim).transpose().or_exit(Exit::Usage)?;
    if let Some(file) = from {
        from_model::begin(&file, &directory, checkpoints.as_deref(), &plan)?;
    } else if let Some(values) = given {
        from_model::begin_with_values(values, &directory, checkpoints.as_deref(), &plan)?;
    }
    let beginning = Beginning { checkpoints, ..Beginning::default() };
    let scorer = scorer.map(Arc::new);
    Ok(Prepared { plan, directory, programs, scorer, beginning, part: None, script: None })
}

/// The command that repeats a run.
fn repeat(source: &SourceFlags, directory: &Path) -> String {
    if !source.command.is_empty() {
        let words = std::env::args_os().map(|word| shell::path(Path::new(&word)));
        return words.collect::<Vec<_>>().join(" ");
    }
    let planned = shell::path(&directory.join(PLAN_FILE));
    let program = source.worker_program.as_deref();
    let program = program.map_or_else(String::new, |file| format!(" --worker-program {}", shell::path(file)));
    format!("windlass train --plan {planned}{program}")
}

fn check_target(flags: &TrainFlags, plan: &Plan) -> Outcome<()> {
    let Some(target) = flags.target else { return Ok(()) };
    if !(target > 0.0 && target <= 1.0) {
        return Err(Failure::usage(format!(
            "--target is {target}; an accuracy is more than 0 and at most 1"
        )));
    }
    if !dataset::is_built_in(&plan.model.name) && flags.source.command.is_empty() {
        return Err(Failure::usage(NOT_EVALUATED));
    }
    Ok(())
}

/// Scores the result and completes the summary.
fn report(
    plan: &Plan,
    directory: &Path,
    (began, json): (SystemTime, Option<SystemTime>),
    mut addition: Addition,
    scorer: Option<Arc<Scorer>>,
    seen: Seen,
) -> Outcome<Summary> {
    let values = model_file::load(&directory.join(MODEL_FILE), plan)?;
    let is_at_target = seen.is_at_target;
    let Some(mut summary) = summary::read(directory)? else {
        return Err(Failure::new(Exit::Run, format!("server 0 left no summary in {}", directory.display())));
    };
    let metrics = match (seen.last, &scorer) {
        (Some(Last { values: scored, metrics }), _) if is_same(&scored, &values) => Some(metrics),
        (_, Some(scorer)) => {
            let score = scorer.score(&values, scorer::all_cores()).or_exit(Exit::System)?;
            Some(Metrics::from(&score))
        }
        (_, None) => None,
    };
    if let Some(metrics) = metrics {
        let number = |name: &str| summary.get(name).and_then(serde_json::Value::as_u64).unwrap_or(0);
        let last = addition.evaluations.last();
        let result = Evaluation {
            pushes: number("pushes"),
            at_us: last.map_or(0, |e| e.at_us).max(number("last_step_us")),
            ..Evaluation::new(plan, number("examples"), number("steps"), metrics)
        };
        (addition.test_accuracy, addition.test_loss) = (result.metrics.accuracy, result.metrics.loss);
        let clients = match &scorer {
            Some(scorer) => scorer.score_clients(&values).or_exit(Exit::System)?,
            None => Vec::new(),
        };
        addition.client_accuracy = clients.iter().map(|s| s.as_ref().map(Score::accuracy)).collect();
        addition.client_accuracy_spread =
            Spread::of(addition.client_accuracy.iter().flatten().copied().collect());
        let best = directory.join(BEST_FILE);
        match (addition.evaluations.iter().all(|earlier| !earlier.is_better_than(&result)), seen.best) {
            (true, _) if best.exists() => std::fs::remove_file(&best)
                .or_fail(Exit::System, format!("could not remove {}", best.display()))?,
            (false, Some(values)) => model_file::write(&best, plan, &values)?,
            _ => {}
        }
        // The result is the last evaluation, even if no evaluation point falls on it.
        if addition.evaluations.last().is_none_or(|last| last.examples < result.examples) {
            if let Some(began) = json {
                json_lines::evaluated(&result, began)?;
            }
            record::Record::new(directory, plan).evaluated(&result);
            addition.evaluations.push(result);
        }
    }
    addition.limit = bench::limit(plan, &summary);
    summary::merge(&mut summary, began, addition, None);
    if is_at_target {
        summary.insert("completed".into(), true.into());
        summary.insert("reason".into(), "the target accuracy is reached".into());
    }
    let mut waits = false;
    while let Err(failure) = summary::write(directory, &summary) {
        // Its model is written, and figures that took long to get are not thrown away for want of room.
        if !summary::has_no_room(&failure) {
            return Err(failure);
        }
        if !std::mem::replace(&mut waits, true) {
            crate::ui::remark(&format!("{}; it is tried again until there is room", failure.message()));
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    Ok(summary)
}

/// The closing message: the key figures, and commands that may be of use next.
fn farewell(plan: &Plan, directory: &Path, began: SystemTime, summary: &Summary, repeat: &str) -> String {
    let took = time(began.elapsed().unwrap_or_default().as_secs_f64());
    let (mode, path) = (&plan.mode, shell::path(directory));
    // A model of one's own is known by the name of its run.
    let model = if dataset::is_built_in(&plan.model.name) { &plan.model.name } else { &plan.name };
    let planned = shell::path(&directory.join(PLAN_FILE));
    let (servers, workers) =
        (counted(plan.cluster.servers, "server"), counted(plan.cluster.workers, "worker"));
    let table = summary::table(summary);
    let score = match dataset::is_built_in(&plan.model.name) {
        true => format!("Score it again:  windlass eval {path}\n"),
        false => String::new(),
    };
    let unmeasured = match !summary.contains_key("limit") && bench::has_limit(plan) {
        true => format!("Its limit here:  windlass bench machine --plan {planned}\n"),
        false => String::new(),
    };
    let best = match directory.join(BEST_FILE) {
        best if best.exists() => {
            let list = summary.get("evaluations").and_then(serde_json::Value::as_array);
            let accuracies = list.into_iter().flatten().filter_map(|e| e["accuracy"].as_f64());
            format!(
                "Its best model:  {} in {}\n",
                percent(accuracies.fold(0.0, f64::max)),
                shell::path(&best)
            )
        }
        _ => String::new(),
    };
    let advice = few_rounds(plan, summary).unwrap_or_default();
    format!(
        "{advice}{model}, {mode}, {servers}, {workers}: done in {took}\n{table}\nEverything is in {path}\n{best}{score}\
         Repeat it:       {repeat}\n{unmeasured}"
    )
}

/// What to know of a run whose workers have trained by themselves, and in which a velocity could hardly build up.
fn few_rounds(plan: &Plan, summary: &Summary) -> Option<String> {
    let rounds = summary.get("steps").and_then(serde_json::Value::as_u64)?;
    let has_velocity = matches!(plan.optimizer, Optimizer::Nesterov(Momentum { mu, .. }) if mu > 0.5);
    (plan.training.interval.is_some() && has_velocity && rounds < ROUNDS_MIN).then(|| {
        format!(
            "workers have shared {rounds} times; below {ROUNDS_MIN} they learn more with --optimizer nesterov:mu=0.5, or \
             a smaller --every\n"
        )
    })
}

/// Whether two models are the same, bit for bit.
fn is_same(a: &[f32], b: &[f32]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.to_bits() == b.to_bits())
}

/// Completes the summary of a run that failed, if it has one, and says where the logs are.
fn report_failure(mut failure: Failure, directory: &Path, began: SystemTime, addition: Addition) -> Failure {
    let merged = summary::read(directory).and_then(|summary| {
        let Some(mut summary) = summary else { return Ok(()) };
        summary::merge(&mut summary, began, addition, Some(&failure.message()));
        summary::write(directory, &summary)
    });
    if let Err(second) = merged {
        failure.details.push(second.message());
    }
    if failure.exit != Exit::Interrupted {
        failure.details.push(format!("what each process wrote is in {}", directory.join(LOGS).display()));
    }
    failure
}

/// How the run is gone on with, if that would not end in the same failure.
fn way_on(
    failure: &Failure,
    plan: &Plan,
    (run, script): (&Path, &str),
    seen: &Seen,
    is_joined: bool,
) -> Option<String> {
    let resume = format!("to go on with it:  windlass train --resume {}", shell::path(run));
    let has_diverged = |text: &String| text.contains(DIVERGED);
    if has_diverged(&failure.message()) || failure.details.iter().any(has_diverged) {
        return (!is_joined).then(|| format!("{resume} {}", config::lower_rate(plan)));
    }
    match is_joined {
        _ if !seen.can_go_on => None,
        true => Some("to go on with it:  start the same command again on every machine".to_owned()),
        false => Some(resume + script),
    }
}
