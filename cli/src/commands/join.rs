//! Takes part in a run on several nodes: rank 0 launches or resumes it, and the other ranks follow.

use std::net::Ipv6Addr;
use std::path::Path;
use std::time::SystemTime;

use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome, print, shell};
use windlass_runs::evaluation::dataset::is_built_in;
use windlass_runs::run_dir::{COMPLETE_FILE, MODEL_FILE, PLAN_FILE, aborted_start, read_plan, write_whole};
use windlass_transport::CongestionControl;

use super::train;
use crate::args::{Given, JoinFlags};
use crate::config::{RunConfig, check_command};
use crate::launcher::rendezvous::{Node, Rank, Rendezvous, notices, registration, shared};
use crate::launcher::signals::Interrupts;
use crate::launcher::{self, LaunchOptions, Start, identities};

/// Runs `windlass join`.
pub(super) async fn run(flags: &JoinFlags, given: Given, started: SystemTime) -> Outcome<()> {
    check_command("join", &given)?;
    if let Some(address) =
        flags.advertise.as_ref().filter(|host| host.contains(':') && host.parse::<Ipv6Addr>().is_err())
    {
        return Err(Failure::usage(format!("invalid `--advertise {address}`"))
            .with_hint("pass a name or an address without a port"));
    }
    let mut interrupts = Interrupts::listen()?;
    let mut config = RunConfig::new(&flags.train.source, given)?;
    config.init_from.clone_from(&flags.train.init_from);
    config.server_nodes = flags.server_nodes.unwrap_or(0);
    let server_nodes = config.server_nodes();
    let (workers, workers_max) = (config.specified_workers(), config.specified_workers_max());
    let rank = Rank::find(|name| std::env::var(name).ok(), workers, workers_max, server_nodes)?;
    let mut config = config.with_ranks(rank.size)?;
    let rendezvous = Rendezvous::new(flags.coordinator.as_deref(), &flags.identity, flags.host.as_deref())?;
    let congestion_control =
        flags.congestion_control.map_or_else(CongestionControl::from_environment, Ok).or_exit(Exit::Usage)?;
    let directory = tempfile::Builder::new()
        .prefix("windlass-")
        .tempdir()
        .or_fail(Exit::System, "could not create a temporary directory")?;
    let (advertise, notices) = (flags.advertise.clone(), directory.path().to_owned());
    let (node, run) = (
        Node { rendezvous, rank, server_nodes, congestion_control, advertise, notices },
        flags.run.as_path(),
    );
    if run.join(MODEL_FILE).exists() {
        return report_complete(&config, run, &node);
    }
    let is_remote = node.rank.rank > 0 && !node.shares_directory();
    if is_remote && run.join(COMPLETE_FILE).exists() {
        // Otherwise, this command could join the next run at the same address.
        let run = shell::path(run);
        return print(&format!(
            "{run} is complete\nTo join a new run of this name, remove that directory on every node.\n"
        ));
    }
    if config.has_random_seed() {
        config = config.with_random_seed(node.common_entropy()?);
    }
    config.nodes = interrupts.race(registration::register(&config, run, &node)).await??;
    let options =
        LaunchOptions { node: Some(node.clone()), ..LaunchOptions::from_flags(&flags.train, started) };
    if node.rank.rank > 0 {
        let following = launcher::follow(&config, run, &node, &options, &mut interrupts);
        notices::show_during(&node, &config, run, following).await?;
        let is_complete = is_remote && !notices::has_joined_other_run(&node, run);
        return if is_complete { write_whole(run, COMPLETE_FILE, "") } else { Ok(()) };
    }

    shared::clear(run);
    let start = match run.join(PLAN_FILE).exists() && !aborted_start::exists(run) {
        true => Start::Resume(run.to_owned()),
        false => Start::New { name: None, directory: Some(run.to_owned()), planned: None },
    };
    let training = train::launch(&config, start, options, flags.train.dashboard, &mut interrupts);
    let Err(failure) = notices::show_during(&node, &config, run, training).await else {
        identities::unshare(run);
        registration::clear(run);
        return Ok(());
    };
    let failure = shared::mark_if_permanent(failure, run);
    if node.shares_directory() {
        shared::record_failure(run, node.rank.launch_id.as_deref(), &failure);
    }
    Err(failure)
}

/// A scheduler may repeat the command of a run that has finished, which is not an error.
fn report_complete(config: &RunConfig, directory: &Path, node: &Node) -> Outcome<()> {
    let (plan, run) = (read_plan(&directory.join(PLAN_FILE))?, shell::path(directory));
    if config.resumed_draft(&plan)?.goal() != plan.goal() {
        return Err(Failure::usage(format!(
            "the run in {run} is complete, and `join` cannot change its length"
        ))
        .with_hint(format!("continue in a new run directory with `--init-from {run}`")));
    }
    match (node.rank.rank, is_built_in(&plan.model.name)) {
        (0, true) => print(&format!("{run} is complete\nEvaluate: windlass eval {run}\n")),
        (0, false) => print(&format!("{run} is complete\n")),
        _ => Ok(()),
    }
}
