//! Takes part in a training over several machines: makes or resumes the run on the first, joins it on the
//! others.

mod exit_policy;
mod first_failure;
mod follow;
mod meeting;
mod rank;

use std::path::Path;
use std::time::SystemTime;

use windlass_common::exit::Exit;
use windlass_common::plan::{Cluster, Goal, Plan};

use crate::args::{JoinFlags, ModeName, TrainFlags};
use crate::config;
use crate::error::{Failure, OrExit, Outcome, interrupted};
use crate::evaluation::dataset;
use crate::launcher::identities;
use crate::launcher::script;
use crate::launcher::signals::Interrupts;
use crate::launcher::train::run_part;
use crate::run_dir::summary;
use crate::run_dir::{MODEL_FILE, PLAN_FILE};
use crate::ui::shell;
use meeting::Meeting;
use rank::Rank;

/// Runs `windlass join`.
///
/// # Errors
/// Says what this machine lacks to take part, or why the run could not go on.
pub(crate) async fn run(flags: Box<JoinFlags>, began: SystemTime) -> Outcome<()> {
    let JoinFlags { run, host, coordinator, identity, mut train } = *flags;
    if train.resume.is_some() || train.run_dir.is_some() || train.source.name.is_some() {
        return Err(Failure::usage("RUN says which run this is; leave out --resume, --run-dir and --name"));
    }
    let mut interrupts = Interrupts::listen()?;
    let planned = train.source.plan.as_deref().map(crate::run_dir::read_plan).transpose()?;
    let has_rounds = planned
        .as_ref()
        .map_or(train.source.recipe.mode == ModeName::Fedavg, |plan| matches!(plan.goal(), Goal::Rounds(_)));
    if train.target.is_some() && !has_rounds {
        return Err(Failure::usage(
            "on several machines --target ends rounds of --mode fedavg alone: leave it out",
        ));
    }
    if train.from.is_some() {
        return Err(Failure::usage(
            "--from is for windlass train: a run on several machines begins with random values",
        ));
    }
    let planned = planned.map(|plan| plan.cluster);
    let size = train.changes.workers.or(planned.map(|cluster| cluster.workers));
    let most = planned.map(|cluster| cluster.workers_max()).or(train.source.recipe.workers_max);
    let rank = Rank::find(|name| std::env::var(name).ok(), size, most)?;
    let servers = cluster(&mut train, planned, rank.size)?;
    let meeting = Meeting::new(coordinator, &identity, host)?;
    if run.join(MODEL_FILE).exists() {
        if rank.rank == 0 {
            let (plan, run) = (crate::run_dir::read_plan(&run.join(PLAN_FILE))?, shell::path(&run));
            let score = match dataset::is_built_in(&plan.model.name) {
                true => format!("Score it again:  windlass eval {run}\n"),
                false => String::new(),
            };
            crate::ui::print(&format!("{run} is complete\n{score}"))?;
        }
        return Ok(());
    }
    let is_begun = run.join(PLAN_FILE).exists();
    if is_begun {
        config::check_again(&train.source, &crate::run_dir::read_plan(&run.join(PLAN_FILE))?)?;
    }
    if rank.rank > 0 {
        if !is_begun {
            let source = train.source.clone();
            // The first machine does the same, and does not make the run if something is wrong. Then there is
            // nothing to wait for.
            let checking = tokio::task::spawn_blocking(move || match source.command.is_empty() {
                true => config::prepare(&source, "run").map(drop),
                false => script::check(&source).map(drop),
            });
            tokio::select! {
                checked = checking => checked.or_fail(Exit::System, "the flags could not be checked")??,
                () = interrupts.next() => return Err(interrupted()),
            }
        }
        return follow::run(&run, (rank, servers), &meeting, &train, &mut interrupts).await;
    }
    if meeting.is_shared() {
        first_failure::withdraw(&run);
    }
    if is_begun {
        train.resume = Some(run.clone());
    } else {
        train.run_dir = Some(run.clone());
    }
    train.rank = Some(rank.rank);
    let part = |plan: &Plan, directory: &Path| meeting.lead(plan, directory, &rank).map(Some);
    let ended = run_part(Box::new(train), began, &mut interrupts, part).await;
    if ended.is_ok() {
        identities::unshare(&run);
    }
    ended.map_err(|failure| {
        let failure = if repeats(&run) { again(failure) } else { failure };
        if meeting.is_shared() {
            first_failure::leave(&run, rank.launch.as_deref(), &failure);
        }
        failure
    })
}

/// Whether the run of this directory has failed by a worker's own fault.
fn repeats(run: &Path) -> bool {
    let summary = summary::read(run).ok().flatten().unwrap_or_default();
    summary.get("repeats").and_then(serde_json::Value::as_bool) == Some(true)
}

/// A run that could not go on, and would fail again in the same way.
fn again(failure: Failure) -> Failure {
    let exit = if failure.exit == Exit::Run { Exit::Repeats } else { failure.exit };
    Failure { exit, ..failure }
}

/// Fits the flags to the number of machines, and returns the number of servers.
fn cluster(train: &mut TrainFlags, planned: Option<Cluster>, size: u32) -> Outcome<u32> {
    let recipe = &mut train.source.recipe;
    let usual = || train.changes.servers.unwrap_or(recipe.servers.min(size));
    let servers = planned.map_or_else(usual, |cluster| cluster.servers);
    if servers > size {
        return Err(Failure::usage(format!(
            "--servers is {servers}, and there are {size} machines; each has one server at most"
        )));
    }
    (recipe.servers, recipe.workers) = (servers, size);
    (train.changes.servers, train.changes.workers) = (Some(servers), Some(size));
    Ok(servers)
}
