//! Lets rank 0 learn which ranks share a node, before it makes the plan.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use windlass_process::{Outcome, remark};
use windlass_runs::run_dir::{self, PLAN_FILE, aborted_start, read_plan};

use super::node::{Node, Rendezvous};
use super::shared::{POLL_INTERVAL, refresh};
use crate::config::RunConfig;

/// Holds a file for each rank, with the id of its launch and the name of its node.
const DIRECTORY: &str = "rank-nodes";

/// Records this rank's node. On rank 0, it returns the node of every rank if the plan depends on them, and otherwise nothing.
///
/// # Errors
/// If the run directory cannot be written.
pub(crate) async fn register(config: &RunConfig, run: &Path, node: &Node) -> Outcome<Vec<u32>> {
    if node.is_on_loopback() || !config.is_placed_by_node() || !is_plan_open(run, node) {
        return Ok(Vec::new());
    }
    let (rank, directory) = (&node.rank, run.join(DIRECTORY));
    let Rendezvous::Directory { host } = &node.rendezvous else {
        if rank.rank == 0 && rank.size > config.servers_max() && config.specified_servers().is_none() {
            remark(
                "note: two servers carry all traffic; with more nodes, `--servers N` for one per node is faster, if each \
                 has a server identity and an open UDP port",
            );
        }
        return Ok(Vec::new());
    };
    if !run.join(PLAN_FILE).exists() && config.draft("run").is_err() {
        // The launcher is about to report the invalid flags, which need not wait for the other ranks.
        return Ok(Vec::new());
    }
    let launch = format!("{}\n", rank.launch_id.as_deref().unwrap_or_default());
    run_dir::create(&directory)?;
    run_dir::write_whole(&directory, &rank.rank.to_string(), &format!("{launch}{host}"))?;
    if rank.rank > 0 {
        return Ok(Vec::new());
    }
    let timeout = Duration::from_secs(config.settings.cluster.join_timeout);
    Ok(collect(&directory, &launch, rank.size, timeout).await.unwrap_or_else(|missing| {
        remark(&format!(
            "warning: rank {missing} has not started within {} s, so the servers are not placed one per node \
             [absent-worker]\n\
             hint: raise `--join-timeout`, and check that all nodes share {}",
            timeout.as_secs(),
            run.display()
        ));
        Vec::new()
    }))
}

/// Removes the records of a complete run.
pub(crate) fn clear(run: &Path) {
    // Often there are none.
    let _ = fs::remove_dir_all(run.join(DIRECTORY));
}

/// A stored run keeps its nodes, unless its size changes. Even then, the other ranks need a launch id to tell the new plan
/// from the old one.
fn is_plan_open(run: &Path, node: &Node) -> bool {
    match read_plan(&run.join(PLAN_FILE)) {
        Ok(plan) if !aborted_start::exists(run) => {
            node.rank.launch_id.is_some()
                && ![0, node.rank.size as usize].contains(&plan.topology.nodes.len())
        }
        _ => true,
    }
}

/// Numbers the nodes in order of their first ranks, or returns a rank that is missing.
async fn collect(directory: &Path, launch: &str, ranks: u32, timeout: Duration) -> Result<Vec<u32>, usize> {
    let (started, mut hosts, mut nodes) = (Instant::now(), Vec::new(), Vec::new());
    while nodes.len() < ranks as usize {
        let record = fs::read_to_string(directory.join(nodes.len().to_string())).unwrap_or_default();
        if record.starts_with(launch) {
            let known = hosts.iter().position(|host| *host == record);
            nodes.push(known.unwrap_or(hosts.len()) as u32);
            hosts.extend(known.is_none().then_some(record));
        } else if started.elapsed() < timeout {
            sleep(POLL_INTERVAL).await;
            refresh(directory);
        } else {
            return Err(nodes.len());
        }
    }
    Ok(nodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nodes_are_numbered_by_their_first_ranks_in_the_current_launch() {
        let directory = tempfile::tempdir().unwrap();
        for (rank, record) in ["7\nb", "7\na", "7\nb", "7\nc", "6\na"].iter().enumerate() {
            fs::write(directory.path().join(rank.to_string()), record).unwrap();
        }
        let nodes = |ranks| collect(directory.path(), "7\n", ranks, Duration::from_secs(9));
        assert_eq!((nodes(4).await, nodes(5).await), (Ok(vec![0, 1, 0, 2]), Err(4)));
    }
}
