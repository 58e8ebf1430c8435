//! Rejects a run whose processes cannot fit into this node's memory, before they allocate it.

use std::fs;
use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_process::{Failure, Outcome, remark};
use windlass_worker::data::MEMORY_LIMIT;

use super::cgroup;
use crate::config::{MemoryFloor, ModelSpec};
use crate::ui::format::{bytes, pluralize};

/// The memory of this node in bytes, including the swap space that this process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NodeMemory {
    /// What this process and its children may use at most.
    limit: u64,
    /// What is not in use at the moment.
    available: u64,
}

/// Few scripts need more than this before they declare their model.
const SCRIPT_BYTES_TYPICAL_MAX: u64 = 2 << 30;

/// Makes this process reject a table that it cannot hold, before the system would kill it.
pub(crate) fn limit_tables_to_memory() {
    if let Some(node) = NodeMemory::read(Path::new("/")) {
        MEMORY_LIMIT.get_or_init(|| node.limit);
    }
}

/// Whether a simulated run has so many workers that one should show what a script needs before all start.
pub(super) fn may_not_start(plan: &Plan) -> bool {
    let most = SCRIPT_BYTES_TYPICAL_MAX * u64::from(plan.cluster.workers);
    plan.is_simulated()
        && plan.cluster.workers > 1
        && NodeMemory::read(Path::new("/")).is_some_and(|node| most > node.available)
}

/// Checks that this many servers and workers fit into this node. `workload` is what a script has declared, and the bytes of
/// a built-in model's training data. Warns if other programs would have to free memory.
/// Where the system does not report its memory as Linux does, nothing is checked.
///
/// # Errors
/// If they need more than the node has.
pub(super) fn check(
    plan: &Plan,
    workload: (Option<&ModelSpec>, u64),
    servers: u32,
    workers: u32,
) -> Outcome<()> {
    check_with(plan, workload, (servers, workers), 0)
}

/// The same for a node whose servers were started before its worker had declared the model.
///
/// # Errors
/// If they need more than the node has.
pub(super) fn check_running(plan: &Plan, script: &ModelSpec, servers: u32) -> Outcome<()> {
    check_with(plan, (Some(script), 0), (servers, 1), servers)
}

fn check_with(
    plan: &Plan,
    (script, data_bytes): (Option<&ModelSpec>, u64),
    (servers, workers): (u32, u32),
    running_servers: u32,
) -> Outcome<()> {
    let Some(node) = NodeMemory::read(Path::new("/")) else { return Ok(()) };
    let mut floor = MemoryFloor::of(plan, script)?;
    // A script's workers are running already, and their parameters are no longer counted as available.
    let mut held = script.map_or(0, |script| script.host_bytes.now);
    let mut hint =
        "use fewer workers or a smaller model, or spread the run over more nodes with `windlass join`";
    if plan.is_simulated() {
        // With many workers of a small model, their interpreters and data matter more than their parameters.
        let process = script.map_or(data_bytes, |script| script.process_bytes.saturating_sub(held));
        (floor.worker, held) = (floor.worker + process, held + script.map_or(0, |_| process));
        hint = "all simulated workers run on this machine, so use fewer of them";
    } else if plan.hashed().is_none() {
        floor.worker += data_bytes;
    }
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
        .with_hint(hint));
    }
    let available = node
        .available
        .saturating_add(held.saturating_mul(workers.into()))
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
        let limits = cgroup::Limits::read(root);
        let usable =
            |memory: u64, swap: u64| (memory.min(limits.memory) + swap.min(limits.swap)).min(limits.both);
        Some(Self {
            limit: usable(field("MemTotal:")?, field("SwapTotal:")?),
            available: usable(field("MemAvailable:")?, field("SwapFree:")?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit and the available memory in KiB, on a node with 100 KiB of memory, 8 KiB of swap, and these files.
    fn read(groups: &str, files: &[(&str, &str)]) -> (u64, u64) {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        assert_eq!(NodeMemory::read(root.path()), None);
        write("proc/meminfo", "MemTotal:  100 kB\nMemAvailable:  60 kB\nSwapTotal:  8 kB\nSwapFree:  4 kB");
        write("proc/self/cgroup", groups);
        files.iter().for_each(|(path, text)| write(&format!("sys/fs/cgroup/{path}"), text));
        let node = NodeMemory::read(root.path()).unwrap();
        (node.limit >> 10, node.available >> 10)
    }

    #[test]
    fn cgroup_v2_limits_memory_and_swap_separately() {
        let (group, memory) = ("0::/job/step", ("job/memory.max", "51200"));
        assert_eq!(read("", &[]), (108, 64));
        assert_eq!(read(group, &[("job/step/memory.max", "max")]), (108, 64));
        assert_eq!(read(group, &[memory, ("job/step/memory.swap.max", "max")]), (58, 54));
        assert_eq!(read(group, &[memory, ("job/step/memory.swap.max", "0")]), (50, 50));
        assert_eq!(
            read(group, &[("job/step/memory.max", "10240"), ("job/memory.swap.max", "6144")]),
            (16, 14)
        );
        assert_eq!(read("0::/", &[("memory.swap.max", "0")]), (100, 60));
    }

    #[test]
    fn cgroup_v1_limits_memory_and_its_sum_with_swap() {
        let (groups, memory) =
            ("5:cpu:/b\n4:memory,pids:/a\n0::/", ("memory/a/memory.limit_in_bytes", "10240"));
        assert_eq!(read(groups, &[memory]), (18, 14));
        assert_eq!(read(groups, &[memory, ("memory/a/memory.memsw.limit_in_bytes", "10240")]), (10, 10));
        assert_eq!(read(groups, &[memory, ("memory/memory.memsw.limit_in_bytes", "16384")]), (16, 14));
    }

    #[test]
    fn a_container_has_the_limits_of_the_groups_above_and_below_its_own() {
        // The container's group is mounted as the root, but /proc has the whole path.
        assert_eq!(read("4:memory:/docker/a", &[("memory/memory.limit_in_bytes", "10240")]), (18, 14));
        assert_eq!(
            read("0::/docker/a/job", &[("memory.max", "51200"), ("job/memory.max", "10240")]),
            (18, 14)
        );
        let stat = "cache 0\nhierarchical_memory_limit 10240\nhierarchical_memsw_limit 12288";
        assert_eq!(read("4:memory:/pod/a", &[("memory/memory.stat", stat)]), (12, 12));
        // This process is outside the group that is mounted.
        assert_eq!(read("0::/../other", &[("memory.max", "10240")]), (108, 64));
    }
}
