//! Shows what the processes of a rank learn about their run and their network.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use windlass_common::ids::ServerId;
use windlass_common::plan::Plan;
use windlass_hosts::{Hardware, host_and_port, hostname, note_small_buffers};
use windlass_process::remark_once;
use windlass_runs::run_dir::read_plan;
use windlass_transport::notices::{PLAN, TARGET_REACHED, UNANSWERED_PREFIX};
use windlass_transport::{Endpoint, Limits, Role, TransportError};

use super::node::{Node, Rendezvous, load_identity};
use super::shared::POLL_INTERVAL;
use crate::config::RunConfig;

/// How long the coordinator may take to answer before that is reported.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs `work`, and shows the notices that arrive meanwhile.
pub(crate) async fn show_during<T>(
    node: &Node,
    config: &RunConfig,
    run: &Path,
    work: impl Future<Output = T>,
) -> T {
    let mut has_plan = false;
    let mut show = || {
        has_plan = has_plan || received_plan(node).map(|plan| check_plan(node, config, run, &plan)).is_some();
        for entry in fs::read_dir(&node.notices).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Some(server) = name.strip_prefix(UNANSWERED_PREFIX)
                && let Ok(address) = fs::read_to_string(entry.path()).unwrap_or_default().parse()
            {
                warn_unanswered(server, address);
            }
        }
    };
    let watching = async {
        // A script may load its data for minutes before it first tries to connect.
        if node.rank.rank > 0 && config.workload.script().is_some() && !node.is_on_loopback() {
            probe_coordinator(node).await;
        }
        loop {
            show();
            sleep(POLL_INTERVAL).await;
        }
    };
    let result = tokio::select! {
        result = work => result,
        never = watching => never,
    };
    // A short run can end between two polls.
    show();
    result
}

/// Whether the coordinator has told this rank's worker that the run stops at its target.
pub(crate) fn has_reached_target(node: &Node) -> bool {
    // A script with a strategy runs to its end, so its failure is a real one.
    node.notices.join(TARGET_REACHED).exists()
        && received_plan(node).is_some_and(|plan| plan.training.share.is_none())
}

/// Whether the worker has joined a run of another name. Sites name their directories as they like.
pub(crate) fn has_joined_other_run(node: &Node, run: &Path) -> bool {
    received_plan(node)
        .is_some_and(|plan| run.file_name() != Some(plan.name.as_ref()) && !plan.is_federation())
}

fn received_plan(node: &Node) -> Option<Plan> {
    read_plan(&node.notices.join(PLAN)).ok()
}

fn check_plan(node: &Node, config: &RunConfig, run: &Path, plan: &Plan) {
    if !node.is_on_loopback() && node.rank.size > node.local_rank().count {
        note_small_buffers(plan, [(&*hostname(), &Hardware::here())]);
    }
    if node.rank.rank == 0 || node.shares_directory() {
        return;
    }
    let warn = |problem: String| {
        let hint = "unless that is intended, stop the run, and start the same command on every node";
        remark_once(&format!("warning: {problem} [mismatched-nodes]\nhint: {hint}"));
    };
    // Scripts compare the names themselves, so that rank 0 shows the warning too.
    if has_joined_other_run(node, run) && config.workload.script().is_none() {
        let own = run.file_name().unwrap_or_default().display();
        warn(format!("this node was started for the run {own}, but has joined {}", plan.name));
    }
    for flag in config.flags_overridden_by(plan) {
        warn(format!("`--{flag}` has no effect on this node, because rank 0 has another setting"));
    }
}

/// Any other error is left to the worker, which meets it too.
async fn probe_coordinator(node: &Node) -> Option<()> {
    let Rendezvous::Address { host, port, identities } = &node.rendezvous else { return None };
    let identity = load_identity(identities, node.main_role()).ok()?;
    let (endpoint, server) =
        (Endpoint::client(&identity, &Limits::default()).ok()?, Role::Server(ServerId(0)));
    if let TransportError::Unreachable { address, .. } =
        endpoint.connect_to(&host_and_port(host, *port), server, PROBE_TIMEOUT).await.err()?
    {
        warn_unanswered(&server.to_string(), address);
    }
    Some(())
}

fn warn_unanswered(server: &str, address: SocketAddr) {
    // No firewall is in the way on loopback.
    if !address.ip().is_loopback() {
        remark_once(&format!(
            "warning: {server} at {address} has not answered yet, and this node keeps trying [unreachable-server]\n\
             hint: if it has started, open UDP port {} of that node to the others",
            address.port()
        ));
    }
}
