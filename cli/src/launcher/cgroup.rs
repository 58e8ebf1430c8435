//! Reads the memory limits of this process's control groups, which containers and Slurm jobs set.

use std::fs;
use std::path::{Path, PathBuf};

/// The lowest limits of a control group and its ancestors, in bytes. `u64::MAX` stands for no limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) memory: u64,
    /// Only cgroup v2 limits the swap space by itself.
    pub(super) swap: u64,
    /// Only cgroup v1 limits the sum of memory and swap space.
    pub(super) both: u64,
}

impl Limits {
    /// Reads them from the file system at `root`.
    pub(super) fn read(root: &Path) -> Self {
        let membership = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
        let v2 = groups(&membership, "", &root.join("sys/fs/cgroup"));
        let v1 = groups(&membership, "memory", &root.join("sys/fs/cgroup/memory"));
        // In v1, memory.stat includes the limits of the ancestors that a container cannot see.
        let of_v1 = |file, field| lowest(&v1, file, "").min(lowest(&v1, "memory.stat", field));
        Self {
            memory: lowest(&v2, "memory.max", "")
                .min(of_v1("memory.limit_in_bytes", "hierarchical_memory_limit")),
            swap: lowest(&v2, "memory.swap.max", ""),
            both: of_v1("memory.memsw.limit_in_bytes", "hierarchical_memsw_limit"),
        }
    }
}

/// The directories of this process's group and its ancestors for a controller, whose name is empty in v2.
fn groups(membership: &str, controller: &str, mount: &Path) -> Vec<PathBuf> {
    let group = membership.lines().find_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|name| name == controller).then_some(group)
    });
    // A path that starts with `..` is outside the mounted hierarchy.
    let Some(mut group) = group.filter(|group| !Path::new(group).starts_with("..")) else {
        return Vec::new();
    };
    // A container may have its own group mounted as the root, which hides the start of the path.
    while !group.is_empty() && !mount.join(group).is_dir() {
        group = group.split_once('/').map_or("", |(_, rest)| rest);
    }
    Path::new(group).ancestors().map(|group| mount.join(group)).collect()
}

/// The lowest number that follows `field` on a line of this file, in any of the groups.
fn lowest(groups: &[PathBuf], file: &str, field: &str) -> u64 {
    let read = |group: &PathBuf| {
        let text = fs::read_to_string(group.join(file)).ok()?;
        text.lines().find_map(|line| line.strip_prefix(field)?.trim().parse().ok())
    };
    groups.iter().filter_map(read).min().unwrap_or(u64::MAX)
}
