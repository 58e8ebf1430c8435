//! Divides a machine's GPUs and cores among the workers that share it.

use std::ffi::OsString;

use windlass_hosts::Hardware;
use windlass_transport::Role;

use crate::launcher::rendezvous::LocalRank;
use crate::ui::format::pluralize;

/// The environment that gives each of a worker's `processes` its share. `"cuda"` is then a different device in each
/// worker. A number of threads that the user has set is respected. The evaluator shares the worker's GPUs only if the
/// node has too few spare ones.
pub(super) fn environment(
    role: Role,
    local: LocalRank,
    processes: u32,
    hardware: &Hardware,
) -> Vec<(OsString, OsString)> {
    let threads = (threads(local, hardware.machine.cores as usize) / processes as usize).max(1);
    let spare = spare_gpus(&hardware.gpus, local).filter(|_| role == Role::Observer);
    let variables = [
        (Hardware::THREADS_VARIABLE, (!hardware.has_thread_count).then(|| threads.to_string())),
        (Hardware::GPUS_VARIABLE, spare.or_else(|| assign_gpus(&hardware.gpus, local))),
    ];
    variables.into_iter().filter_map(|(name, value)| Some((name.into(), value?.into()))).collect()
}

/// All GPUs of the node, if [`environment`] gives a worker only some of them.
pub(super) fn divided_gpus(local: LocalRank, hardware: &Hardware) -> Option<String> {
    assign_gpus(&hardware.gpus, local).map(|_| hardware.gpus.join(","))
}

/// A warning if a worker has GPUs, but not one for each of its processes.
pub(super) fn gpu_shortage(local: LocalRank, processes: u32, hardware: &Hardware) -> Option<String> {
    let visible = assign_gpus(&hardware.gpus, local).unwrap_or_else(|| hardware.gpus.join(","));
    // An empty list or -1 hides all GPUs.
    let count = visible.split(',').take_while(|gpu| !["", "-1", "NoDevFiles"].contains(gpu)).count() as u32;
    (1..processes).contains(&count).then(|| {
        format!(
            "warning: a worker has {processes} processes but only {} [too-few-gpus]\n\
             hint: lower `--nproc-per-worker`, or run fewer workers on each node",
            pluralize(count, "GPU")
        )
    })
}

fn threads(local: LocalRank, available: usize) -> usize {
    local.cores.map_or(available / local.count as usize, |cores| cores as usize).clamp(1, available)
}

/// Every worker gets the same number of GPUs. If there are too few, they are assigned round-robin.
fn assign_gpus(all: &[String], local: LocalRank) -> Option<String> {
    let (index, count) = ((local.index % local.count) as usize, local.count as usize);
    let each = (all.len() / count).max(1);
    (count > 1 && all.len() > 1 && !local.has_own_gpus)
        .then(|| all[index * each % all.len()..][..each].join(","))
}

/// As many GPUs as a worker has, from those that no worker has. The script may address all of them.
fn spare_gpus(all: &[String], local: LocalRank) -> Option<String> {
    let each = assign_gpus(all, local)?.split(',').count();
    Some(all.chunks_exact(each).nth(local.count as usize)?.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_share_a_gpu_only_if_there_are_too_few() {
        let all = ["4", "5", "6", "7"].map(str::to_owned);
        let assigned = |count| {
            Vec::from_iter((0..count).filter_map(|i| assign_gpus(&all, LocalRank::new(i, count)))).join(" ")
        };
        assert_eq!([1, 2, 3, 6].map(assigned), ["", "4,5 6,7", "4 5 6", "4 5 6 7 4 5"]);
        assert_eq!(assign_gpus(&all, LocalRank { has_own_gpus: true, ..LocalRank::new(1, 2) }), None);
    }

    #[test]
    fn spare_gpus_are_used_only_if_there_are_as_many_as_a_worker_has() {
        let all = Vec::from_iter((0..8).map(|gpu| gpu.to_string()));
        let spare = |(gpus, workers): (usize, u32)| spare_gpus(&all[..gpus], LocalRank::new(0, workers));
        assert_eq!([(3, 2), (8, 3), (8, 5)].map(spare).map(Option::unwrap), ["2", "6,7", "5"]);
        assert!([(0, 2), (2, 1), (2, 3), (4, 2), (5, 2)].map(spare).iter().all(Option::is_none));
    }

    #[test]
    fn workers_divide_the_cores_unless_the_scheduler_has() {
        assert_eq!([1, 2, 3, 16].map(|count| threads(LocalRank::new(0, count), 8)), [8, 4, 2, 1]);
        let allotted = |cores| threads(LocalRank { cores: Some(cores), ..LocalRank::new(0, 2) }, 8);
        assert_eq!([8, 3, 32].map(allotted), [8, 3, 8]);
    }
}
