//! Takes a prepared run through training to its final summary.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use tokio::time::Instant;
use windlass_common::exit::{Exit, FailureKind};
use windlass_common::plan::Plan;
use windlass_common::records::{LauncherSummary, Summary};
use windlass_hosts::{Hardware, note_small_buffers};
use windlass_process::{CpuTicks, Failure, Outcome};
use windlass_runs::evaluation::evaluator::{EvalBackend, EvalTiming};
use windlass_runs::evaluation::family::OnAllCores;
use windlass_transport::Identity;
use xxhash_rust::xxh3::xxh3_64;

use super::identities::{Identities, roles};
use super::prepare::PreparedRun;
use super::processes::Processes;
use super::rendezvous::{Node, NodeSpec, shared};
use super::signals::Interrupts;
use super::supervisor::{Supervisor, until};
use super::{finish, next_commands};

impl PreparedRun {
    /// Trains, evaluates the final model, and completes `summary.json`.
    ///
    /// # Errors
    /// If the run fails or is interrupted. The hint says how to resume it, if that is possible.
    pub(crate) async fn execute(mut self, interrupts: &mut Interrupts) -> Outcome<Summary> {
        let (script, resumed) = (self.script.take(), self.resumed.take());
        let Self { planned, directory, config, options, programs, .. } = &self;
        let (plan, ticks) = (&planned.plan, CpuTicks::now().filter(|_| !planned.plan.is_simulated()));
        let script_hash = config.workload.script().and_then(hash_sources);
        finish::write_clients_file(planned, directory);
        let hosts = Vec::from_iter(options.cluster.iter().flat_map(|cluster| cluster.hardware()));
        if hosts.len() > 1 {
            note_small_buffers(plan, hosts.iter().copied());
        }
        let (node_spec, observer) = match &options.node {
            Some(node) => node.lead(plan, directory)?,
            None => all_processes(plan)?,
        };
        let scaled_lr = script.as_ref().map(|workers| workers.script.scaled_lr());
        let backend: Option<Arc<dyn EvalBackend>> = match &script {
            Some(script) => script.evaluator().map(|evaluator| Arc::new(evaluator) as _),
            None if options.evaluation == EvalTiming::Deferred => {
                planned.data.clone().map(|data| Arc::new(OnAllCores(data)) as _)
            }
            None => planned.data.clone().map(|data| data as _),
        };
        let processes = Processes::new(plan, node_spec, directory, programs.clone(), script, options)?
            .with_rule(config.rule_source());
        let evaluations = resumed.as_ref().map(|earlier| earlier.evaluations.clone());
        let earlier = resumed.unwrap_or_default();
        let mut supervisor =
            Supervisor::new(plan.clone(), processes, observer, backend, options, evaluations);

        let result = tokio::select! {
            result = supervisor.run(interrupts) => result,
            () = until(options.time_limit.map(|limit| Instant::now() + limit)) => {
                Err(Failure::new(Exit::Run, "the run reached its time limit").with_kind(FailureKind::TimedOut))
            }
        };
        if supervisor.stops_at_checkpoint() && options.node.as_ref().is_some_and(Node::shares_directory) {
            shared::record_target(directory)?;
        }
        supervisor.shut_down(interrupts).await;
        let stolen_cpu_share = ticks.and_then(|before| CpuTicks::now()?.stolen_fraction_since(before));
        let result = match result {
            Err(failure) if failure.exit == Exit::Interrupted => Err(failure),
            result => {
                supervisor.evaluate_deferred(interrupts).await.and(result).and(supervisor.check_record(""))
            }
        };
        let mut outcome = supervisor.into_outcome();
        let measured = LauncherSummary {
            stolen_cpu_share,
            machine: (options.node.is_none() && hosts.is_empty()).then(Hardware::machine_here),
            hosts: hosts
                .iter()
                .map(|&(name, hardware)| (name.to_owned(), hardware.machine.clone()))
                .collect(),
            command: config
                .script_lr
                .as_ref()
                .map_or_else(|| config.workload.command(), |(_, command)| command.clone()),
            script_lr: config.script_lr.as_ref().map(|(lr, _)| *lr).or_else(|| *scaled_lr?.borrow()),
            lr_factor: config.lr_factor,
            script_hash,
            init_from: config.init_from.as_ref().map(|path| path.display().to_string()),
            restarts: add_counts(outcome.restarts.of_workers(plan.cluster.workers), &earlier.restarts),
            restarts_servers: add_counts(
                outcome.restarts.of_servers(plan.cluster.servers),
                &earlier.restarts_servers,
            ),
            evaluations: outcome.evaluations.clone(),
            ..LauncherSummary::default()
        };
        if let Err(failure) = result {
            let mut failure = finish::record_failure(failure, &self, &mut outcome, measured);
            failure.problem.hints.extend(next_commands::hints(&failure, &self, &outcome));
            return Err(failure);
        }
        interrupts.run_blocking(move || finish::record_success(&self, outcome, measured)).await
    }
}

fn add_counts(mut counts: Vec<u32>, earlier: &[u32]) -> Vec<u32> {
    counts.iter_mut().zip(earlier).for_each(|(count, earlier)| *count += earlier);
    counts
}

/// The source files that a command names. Its other files may be outputs, which change with every run.
pub(crate) fn source_files(command: &[OsString]) -> impl Iterator<Item = &Path> {
    command
        .iter()
        .map(Path::new)
        .filter(|path| path.extension().is_some_and(|ending| ending == "py" || ending == "sh"))
}

fn hash_sources(command: &[OsString]) -> Option<String> {
    let sources = Vec::from_iter(source_files(command).filter_map(|path| std::fs::read(path).ok()));
    (!sources.is_empty()).then(|| format!("{:016x}", xxh3_64(&sources.concat())))
}

/// All processes of a run that has one launcher, and the identity that observes it.
fn all_processes(plan: &Plan) -> Outcome<(NodeSpec, Identity)> {
    let cluster = &plan.cluster;
    let (identities, observer) = Identities::temporary(&plan.name, cluster.servers, cluster.workers_max())?;
    let spec = NodeSpec {
        roles: roles(cluster.servers, cluster.workers).collect(),
        identities,
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        host: None,
        advertise: None,
        coordinator: String::new(),
        data: Some(plan.data.path.clone()),
        model_copy: None,
    };
    Ok((spec, observer))
}
