//! Runs the processes of a rank other than 0, until the run ends.

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_hosts::hostname;
use windlass_process::{Failure, OrExit, Outcome, remark};
use windlass_runs::run_dir::last_status::has_completed_without;
use windlass_runs::run_dir::{COORDINATOR_FILE, LOGS, PLAN_FILE, read_plan};
use windlass_transport::Role;

use super::children::Exited;
use super::exit_policy::{ExitAction, ExitContext, on_exit};
use super::memory_check;
use super::options::LaunchOptions;
use super::processes::Processes;
use super::programs::Programs;
use super::rendezvous::shared::{self, POLL_INTERVAL};
use super::rendezvous::{Node, notices};
use super::script::{Script, ScriptOptions, ScriptWorkers};
use super::signals::Interrupts;
use super::supervisor::{or_never, until};
use crate::config::RunConfig;

/// How long processes get to exit after SIGTERM, in addition to the time for the coordinator's final checkpoint.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long processes get to exit on their own after a complete run, except for a script that took part in it.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long server 0 may take to record why the run failed.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long rank 0 may take to write the final model. If it dies in that time, no other rank notices.
const RESULT_TIMEOUT: Duration = Duration::from_secs(600);

/// Starts this rank's worker, its server or both, and restarts them until the run ends.
///
/// # Errors
/// If the flags are invalid, this rank or the run fails, or on an interruption.
pub(crate) async fn follow(
    config: &RunConfig,
    directory: &Path,
    node: &Node,
    options: &LaunchOptions,
    interrupts: &mut Interrupts,
) -> Outcome<()> {
    let directory = std::path::absolute(directory).or_fail(Exit::Usage, "invalid run directory")?;
    let (mut processes, plan) = set_up(config, &directory, node, options, interrupts).await?;
    let shared = node.shares_directory().then_some(&*directory);
    let launch_id = node.rank.launch_id.as_deref();
    let too_large = script_does_not_fit(&processes, &plan);
    let result = tokio::select! {
        result = supervise(&mut processes, shared) => result,
        failure = too_large => Err(failure),
        () = interrupts.next() => Err(Failure::interrupted()),
        result = shared::wait_for_summary(&directory), if shared.is_some() => result,
        failure = shared::wait_for_failure(&directory, launch_id), if shared.is_some() => Err(failure),
    };
    // To stop at the target, rank 0 interrupts its server, which looks like a failure from here.
    let has_reached_target =
        || shared.map_or_else(|| notices::has_reached_target(node), shared::has_reached_target);
    let result = match result {
        Ok(()) => wait_for_script(&mut processes, node, interrupts).await,
        Err(_) if has_reached_target() => Ok(()),
        Err(failure) => Err(failure),
    };
    if result.is_ok() {
        processes.children.wait_all(EXIT_TIMEOUT).await;
    }
    // Without a shared directory, only the script knows the size of the model.
    let declared = processes.script.as_ref().map_or(0, Script::final_checkpoint_timeout_s);
    let checkpoint_s = plan.final_checkpoint_timeout_s().max(declared);
    let grace = Duration::from_secs(checkpoint_s) + GRACE_PERIOD;
    if let Some(names) = processes.children.terminate(grace, interrupts.next()).await {
        remark(&format!("killed {names}, which did not exit after SIGTERM"));
    }
    let Err(mut failure) = result else { return Ok(()) };
    // Once one task has failed, `srun --kill-on-bad-exit` kills rank 0, which may be saving the final checkpoint.
    if failure.exit == Exit::Interrupted && std::env::var_os("SLURM_STEP_ID").is_some() {
        let deadline = Instant::now() + grace;
        while directory.join(COORDINATOR_FILE).exists() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }
    // Server 0 writes the summary while it tells the others, so it may not be there yet.
    let deadline = Instant::now() + SUMMARY_TIMEOUT;
    while shared.is_some() && failure.exit == Exit::Run && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        failure = shared::mark_if_permanent(failure, &directory);
    }
    Err(failure)
}

/// Checks the flags, waits for rank 0 if the directory is shared, and works out which processes run here.
async fn set_up(
    config: &RunConfig,
    directory: &Path,
    node: &Node,
    options: &LaunchOptions,
    interrupts: &mut Interrupts,
) -> Outcome<(Processes, Plan)> {
    let programs = Programs::find(&config.workload)?;
    // Rank 0 makes the same checks. If they fail, there is no run to wait for.
    let mut plan = expected_plan(config, directory, node, interrupts).await?;
    if node.shares_directory() {
        let within = Duration::from_secs(options.connect_timeout_s);
        tokio::select! {
            ready = shared::wait_for_identity(directory, &node.rank, node.main_role(), within) => ready?,
            failure = shared::wait_for_failure(directory, node.rank.launch_id.as_deref()) => return Err(failure),
            () = interrupts.next() => return Err(Failure::interrupted()),
        }
        plan = config.resumed_draft(&read_plan(&directory.join(PLAN_FILE))?)?;
    } else {
        remark(&format!("the logs of this node are in {}:{}", hostname(), directory.join(LOGS).display()));
    }
    let mut script = None;
    if let (Some(command), Some(_)) = (config.workload.script(), node.worker()) {
        let workers =
            script.insert(ScriptWorkers::new(command, &plan, directory, ScriptOptions::new(options))?);
        // Without the plan, only the size of the model tells whether this rank hosts a server.
        let may_host_server = config.specified_servers().is_none() && node.rank.rank < plan.cluster.servers;
        if may_host_server && !node.shares_directory() {
            let script = workers.declare(interrupts).await?.spec;
            plan.cluster.servers = config.servers_for(&script.variables, Some(&script));
        }
    }
    let mut spec = node.spec(directory, plan.cluster.servers, &plan.topology)?;
    let servers = spec.roles.len() as u32 - u32::from(node.worker().is_some());
    // A script's worker is checked once it has declared its model.
    memory_check::check(&plan, (None, 0), servers, u32::from(node.worker().is_some() && script.is_none()))?;
    if node.worker().is_some() {
        spec.data = config.data_path()?;
        spec.model_copy = node.model_copy(directory).filter(|_| plan.is_federation());
    }
    Ok((Processes::new(&plan, spec, directory, programs, script, options)?, plan))
}

/// The plan as far as this rank can work it out alone.
async fn expected_plan(
    config: &RunConfig,
    directory: &Path,
    node: &Node,
    interrupts: &mut Interrupts,
) -> Outcome<Plan> {
    let file = directory.join(PLAN_FILE);
    if file.exists() {
        return config.resumed_draft(&read_plan(&file)?);
    }
    // Only rank 0 needs to have the file of `--init-from`, and only workers need the data.
    if config.workload.script().is_some() || config.init_from.is_some() || node.worker().is_none() {
        return config.draft("run");
    }
    let config = config.clone();
    interrupts.run_blocking(move || Ok(config.plan("run", None)?.plan)).await
}

/// Resolves if this rank's script declares a model for which the node has too little memory.
fn script_does_not_fit<'a>(processes: &Processes, plan: &'a Plan) -> impl Future<Output = Failure> + use<'a> {
    let declared = processes.script.as_ref().map(Script::declared_model);
    let servers = processes.roles().iter().filter(|role| matches!(role, Role::Server(_))).count() as u32;
    async move {
        if let Some(declared) = declared
            && let Some(model) = declared.await
            && let Err(failure) = memory_check::check_running(plan, &model, servers)
        {
            return failure;
        }
        std::future::pending().await
    }
}

/// Returns when the processes are no longer needed.
async fn supervise(processes: &mut Processes, shared: Option<&Path>) -> Outcome<()> {
    start_all(processes)?;
    loop {
        let is_idle = processes.children.is_empty() && processes.restarts.next_due().is_none();
        if is_idle && shared.is_none() {
            return Ok(());
        }
        // If the run rolls back now, it needs this rank's worker again. In an averaging run, that can happen while
        // the rank's server stays up.
        let has_exited = |role: &Role| matches!(role, Role::Worker(_)) && !processes.children.has(*role);
        let may_be_needed = is_idle || processes.script.is_some() && processes.roles().iter().any(has_exited);
        let rolled_back = or_never(shared.filter(|_| may_be_needed).map(shared::wait_for_rollback));
        tokio::select! {
            exited = processes.children.next_exit() => handle_exit(exited, processes)?,
            () = until(processes.restarts.next_due()) => drop(processes.start_due()?),
            () = rolled_back => start_all(processes)?,
            () = sleep(RESULT_TIMEOUT), if is_idle => return Ok(()),
        }
    }
}

/// Waits for this rank's script after a complete run. There is no timeout, because it may do anything with the final
/// model. A script that was started too late to join is not waited for.
async fn wait_for_script(processes: &mut Processes, node: &Node, interrupts: &mut Interrupts) -> Outcome<()> {
    let Some(role) = node.worker().filter(|_| processes.script.is_some()).map(Role::Worker) else {
        return Ok(());
    };
    let is_needed = |processes: &Processes| {
        !processes.wants_restart(role) && !has_completed_without(processes.directory(), role)
    };
    while processes.children.has(role) && is_needed(processes) {
        let exited = tokio::select! {
            exited = processes.children.next_exit() => exited,
            () = sleep(EXIT_TIMEOUT) => continue,
            () = interrupts.next() => return Err(Failure::interrupted()),
        };
        if exited.role == role && !exited.status.success() && is_needed(processes) {
            let message = format!("{} after training; the run is complete", exited.message());
            return Err(Failure::new(Exit::Run, message).with_details(exited.last_lines));
        }
    }
    Ok(())
}

/// Starts those of this rank's processes that are not running.
fn start_all(processes: &mut Processes) -> Outcome<()> {
    processes.roles().into_iter().try_for_each(|role| processes.start(role))
}

fn handle_exit(exited: Exited, processes: &mut Processes) -> Outcome<()> {
    let context = ExitContext {
        is_follower: true,
        is_script: processes.script.is_some(),
        wants_restart: processes.wants_restart(exited.role),
        ..ExitContext::default()
    };
    match on_exit(exited.role, exited.status, context) {
        ExitAction::Fail(Exit::Interrupted) => {
            Err(Failure::interrupted().with_details(vec![exited.message()]))
        }
        ExitAction::Fail(exit) => {
            let failure = Failure::new(exit, exited.message()).with_details(exited.last_lines);
            Err(match &processes.script {
                Some(script) => script.with_crash_hint(failure, exited.role),
                None => failure,
            })
        }
        ExitAction::Restart => match processes.restart(&exited)? {
            Some(notice) => {
                remark(&notice);
                Ok(())
            }
            None => Err(processes.out_of_restarts(exited)),
        },
        ExitAction::RestartOnRequest => processes.restart_on_request(exited.role),
        ExitAction::Ignore | ExitAction::Report | ExitAction::Complete | ExitAction::Wait => Ok(()),
    }
}
