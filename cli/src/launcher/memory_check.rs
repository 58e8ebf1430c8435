//! Rejects a run whose processes cannot fit into this node's memory, before they allocate it.

use std::fs;
use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;

use crate::config::{MemoryFloor, ModelSpec};
use crate::error::{Failure, Outcome};
use crate::ui::format::{bytes, pluralize};
use crate::ui::remark;

/// The memory of this node in bytes, including swap space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NodeMemory {
    /// What this process and its children may use at most.
    limit: u64,
    /// What is not in use at the moment.
    available: u64,
}

/// Checks that this many servers and workers fit into this node. Warns if other programs would have to free memory.
/// Where the system does not report its memory as Linux does, nothing is checked.
///
/// # Errors
/// If they need more than the node has.
pub(super) fn check(plan: &Plan, script: Option<&ModelSpec>, servers: u32, workers: u32) -> Outcome<()> {
    check_with(plan, script, (servers, workers), 0)
}

/// The same for a node whose servers were started before its worker had declared the model.
///
/// # Errors
/// If they need more than the node has.
pub(super) fn check_running(plan: &Plan, script: &ModelSpec, servers: u32) -> Outcome<()> {
    check_with(plan, Some(script), (servers, 1), servers)
}

fn check_with(
    plan: &Plan,
    script: Option<&ModelSpec>,
    (servers, workers): (u32, u32),
    running_servers: u32,
) -> Outcome<()> {
    let Some(node) = NodeMemory::read(Path::new("/")) else { return Ok(()) };
    let floor = MemoryFloor::of(plan, script)?;
    let needed = floor
        .server
        .saturating_mul(servers.into())
        .saturating_add(floor.worker.saturating_mul(workers.into()));
    let parts = [(servers, "server", floor.server), (workers, "worker", floor.worker)];
    let parts = parts.iter().filter(|(count, ..)| *count > 0);
    let parts =
        parts.map(|&(count, role, each)| format!("{} of {}", pluralize(count, role), bytes(each as f64)));
    let need = format!(
        "the run needs at least {} of memory on this node ({})",
        bytes(needed as f64),
        Vec::from_iter(parts).join(" and ")
    );
    if needed > node.limit {
        return Err(Failure::new(
            Exit::System,
            format!("{need}, but the limit is {}", bytes(node.limit as f64)),
        )
        .with_hint(
            "use fewer workers or a smaller model, or spread the run over more nodes with `windlass join`",
        ));
    }
    // A script's workers are running already, and their parameters are no longer counted as available.
    let held = script.map_or(0, |script| script.host_bytes.now.saturating_mul(workers.into()));
    let available = node
        .available
        .saturating_add(held)
        .saturating_add(floor.server.saturating_mul(running_servers.into()));
    if needed > available {
        remark(&format!("warning: {need}, but only {} is available [low-memory]", bytes(available as f64)));
    }
    Ok(())
}

impl NodeMemory {
    fn read(root: &Path) -> Option<Self> {
        let info = fs::read_to_string(root.join("proc/meminfo")).ok()?;
        let field = |name: &str| {
            let kibibytes = info.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"))?;
            Some(1024 * kibibytes.trim().parse::<u64>().ok()?)
        };
        let physical = cgroup_limit(root).unwrap_or(u64::MAX).min(field("MemTotal:")?);
        let available = field("MemAvailable:")?.min(physical) + field("SwapFree:")?;
        Some(Self { limit: physical + field("SwapTotal:")?, available })
    }
}

/// The lowest memory limit of this process's control group and its ancestors, which containers and Slurm jobs set.
fn cgroup_limit(root: &Path) -> Option<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let limit = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, file) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            "memory" => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => return None,
        };
        let read = |group: &Path| fs::read_to_string(root.join(mount).join(group).join(file)).ok();
        Path::new(group).ancestors().filter_map(|group| read(group)?.trim().parse().ok()).min()
    };
    groups.lines().filter_map(limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_lowest_of_the_machine_and_its_control_groups() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let read = || NodeMemory::read(root.path()).map(|node| (node.limit, node.available));
        assert_eq!(read(), None);
        write("proc/meminfo", "MemTotal:  100 kB\nMemAvailable:  60 kB\nSwapTotal:  8 kB\nSwapFree:  4 kB\n");
        assert_eq!(read(), Some((108 << 10, 64 << 10)));

        write("proc/self/cgroup", "0::/job/step\n");
        write("sys/fs/cgroup/job/step/memory.max", "max\n");
        assert_eq!(read(), Some((108 << 10, 64 << 10)));
        write("sys/fs/cgroup/job/memory.max", "51200\n");
        assert_eq!(read(), Some((58 << 10, 54 << 10)));

        // In a container of cgroup v1, the group is mounted as the root.
        write("proc/self/cgroup", "5:cpu:/docker/a\n4:memory:/docker/a\n");
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "10240\n");
        assert_eq!(read(), Some((18 << 10, 14 << 10)));
    }
}
