//! Divides a machine's GPUs and cores among the workers that share it.

use std::ffi::OsString;

use serde::Serialize;
use windlass_hosts::{Hardware, is_mig};
use windlass_transport::Role;

use crate::launcher::rendezvous::LocalRank;
use crate::ui::format::pluralize;

/// The environment that gives each of a worker's `processes` its share. `"cuda"` is then a different device in each
/// worker. The user's settings for threads and memory are respected. The evaluator shares the worker's GPUs only if the
/// node has too few spare ones.
pub(super) fn environment(
    role: Role,
    local: LocalRank,
    processes: u32,
    hardware: &Hardware,
) -> Vec<(OsString, OsString)> {
    let threads = (threads(local, hardware.machine.cores as usize) / processes as usize).max(1);
    let mut defaults = vec![(Hardware::THREADS_VARIABLE, threads.to_string())];
    let mut gpus = None;
    if let Some(share) = GpuShare::new(&hardware.gpus, local, processes) {
        let is_evaluator = role == Role::Observer;
        gpus = share.spare().filter(|_| is_evaluator).or_else(|| share.own());
        // TensorFlow would leave nothing for an evaluator, which starts after the workers. JAX leaves a quarter.
        defaults.push((Hardware::TENSORFLOW_MEMORY_VARIABLE, "true".into()));
        if is_evaluator || share.is_oversubscribed() {
            defaults.push((Hardware::JAX_MEMORY_VARIABLE, "false".into()));
        }
    }
    defaults.retain(|(name, _)| !hardware.is_set_by_user(name));
    let variables = defaults.into_iter().chain(gpus.map(|gpus| (Hardware::GPUS_VARIABLE, gpus)));
    variables.map(|(name, value)| (name.into(), value.into())).collect()
}

/// A warning if a worker has GPUs, but not one for each of its processes.
pub(super) fn gpu_shortage(processes: u32, hardware: &Hardware) -> Option<String> {
    let count = hardware.gpus.len() as u32;
    (1..processes).contains(&count).then(|| {
        format!(
            "warning: a worker has {processes} processes but only {} [too-few-gpus]\n\
             hint: lower `--nproc-per-worker`, or give each worker more GPUs",
            pluralize(count, "GPU")
        )
    })
}

/// The GPUs of a script for torchrun, which opens the one whose ordinal is `LOCAL_RANK`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct RankGpus {
    /// The GPUs that the script sees, if [`environment`] gives it only some of them.
    all_gpus: Option<String>,
    /// Their number, and the position of the worker's own among them.
    gpu_count: usize,
    gpu_ordinal: usize,
}

impl RankGpus {
    /// Scripts also take `LOCAL_RANK == 0` for their node's first process, so no other worker gets that ordinal
    /// unless it sees only one GPU. CUDA rejects a list that repeats a GPU, so the list is rotated instead.
    pub(super) fn new(local: LocalRank, gpus: &[String]) -> Self {
        let Some(share) = GpuShare::new(gpus, local, 1) else { return Self::default() };
        // A process can use only the first MIG instance that it sees.
        if gpus.iter().any(|gpu| is_mig(gpu)) {
            return Self { all_gpus: None, gpu_count: 1, gpu_ordinal: 0 };
        }
        let (count, own) = (gpus.len(), share.seat % gpus.len());
        let ordinal = match local.index as usize {
            index if index < count => index,
            _ if own > 0 => own,
            _ => count - 1,
        };
        let all_gpus = share.own().map(|_| share.list(own + count - ordinal, count));
        Self { all_gpus, gpu_count: count, gpu_ordinal: ordinal }
    }
}

fn threads(local: LocalRank, available: usize) -> usize {
    local.cores.map_or(available / local.count as usize, |cores| cores as usize).clamp(1, available)
}

/// A worker's part of the GPUs that its launcher sees. Every worker gets the same number, round-robin.
struct GpuShare<'a> {
    gpus: &'a [String],
    /// This worker's index among those that see the same GPUs, and their number.
    seat: usize,
    seats: usize,
    gpus_each: usize,
}

impl<'a> GpuShare<'a> {
    /// Returns `None` without a GPU.
    fn new(gpus: &'a [String], local: LocalRank, processes: u32) -> Option<Self> {
        let (index, count) = ((local.index % local.count) as usize, local.count as usize);
        // A binding shows different GPUs to each group of tasks, such as those of one socket.
        let groups = (local.bound_gpus.unwrap_or(0) as usize).checked_div(gpus.len())?.clamp(1, count);
        let seats = count.div_ceil(groups);
        // Slurm fills the groups either one after another or in turn. Skipping a seat at each common multiple gives
        // the tasks of a group different seats in both orders.
        let period = (1..groups).find(|n| (n * seats).is_multiple_of(groups)).unwrap_or(groups) * seats;
        let gpus_each = (gpus.len() / seats).max(processes as usize).min(gpus.len());
        Some(Self { gpus, seat: (index + index / period) % seats, seats, gpus_each })
    }

    /// Returns `None` if the worker has all GPUs.
    fn own(&self) -> Option<String> {
        (self.gpus_each < self.gpus.len()).then(|| self.list(self.seat * self.gpus_each, self.gpus_each))
    }

    /// As many GPUs as a worker has, from those that no worker has. The script may address all of them.
    fn spare(&self) -> Option<String> {
        Some(self.gpus.chunks_exact(self.gpus_each).nth(self.seats)?.join(","))
    }

    fn is_oversubscribed(&self) -> bool {
        self.seats * self.gpus_each > self.gpus.len()
    }

    fn list(&self, first: usize, count: usize) -> String {
        Vec::from_iter(self.gpus.iter().cycle().skip(first).take(count).map(String::as_str)).join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpus(count: u32) -> Vec<String> {
        (0..count).map(|gpu| gpu.to_string()).collect()
    }

    fn own(gpus: &[String], local: LocalRank, processes: u32) -> Option<String> {
        GpuShare::new(gpus, local, processes)?.own()
    }

    #[test]
    fn workers_share_a_gpu_only_if_there_are_too_few() {
        let all = ["4", "5", "6", "7"].map(str::to_owned);
        let assigned = |(count, processes)| {
            Vec::from_iter((0..count).filter_map(|i| own(&all, LocalRank::new(i, count), processes)))
                .join(" ")
        };
        assert_eq!([(1, 1), (2, 1), (3, 1), (6, 1)].map(assigned), ["", "4,5 6,7", "4 5 6", "4 5 6 7 4 5"]);
        // NCCL needs another GPU for each process of a worker.
        assert_eq!([(3, 2), (2, 3), (2, 4)].map(assigned), ["4,5 6,7 4,5", "4,5,6 7,4,5", ""]);
    }

    #[test]
    fn tasks_that_a_binding_shows_the_same_gpus_divide_them() {
        for (groups, seats) in (1..=4).flat_map(|groups| (1..=6).map(move |seats| (groups, seats))) {
            let count = groups * seats;
            for is_cyclic in [false, true] {
                let taken = std::collections::BTreeSet::from_iter((0..count).map(|index| {
                    let local = LocalRank { bound_gpus: Some(2 * count), ..LocalRank::new(index, count) };
                    (if is_cyclic { index % groups } else { index / seats }, own(&gpus(2 * seats), local, 1))
                }));
                assert_eq!(taken.len(), count as usize, "{groups} groups of {seats}");
                assert!(
                    taken
                        .iter()
                        .all(|(_, own)| own.as_ref().map_or(seats == 1, |own| own.split(',').count() == 2))
                );
            }
        }
    }

    #[test]
    fn local_rank_names_a_visible_gpu_and_is_zero_once_if_there_are_two() {
        for (count, workers) in (1..=4).flat_map(|count| (1..=9).map(move |workers| (count, workers))) {
            for index in 0..workers {
                let rank = RankGpus::new(LocalRank::new(index, workers), &gpus(count));
                let list = rank.all_gpus.unwrap_or_else(|| gpus(count).join(","));
                let mut list = Vec::from_iter(list.split(','));
                assert_eq!(list[rank.gpu_ordinal], (index % count).to_string());
                assert_eq!(rank.gpu_ordinal == 0, index == 0 || count == 1);
                list.sort_unstable();
                assert_eq!(list, gpus(count));
            }
        }
    }

    #[test]
    fn a_rank_sees_only_its_own_mig_instance() {
        let (all, second) = (["MIG-a", "MIG-b"].map(str::to_owned), LocalRank::new(1, 2));
        assert_eq!(own(&all, second, 1).unwrap(), "MIG-b");
        assert_eq!(RankGpus::new(second, &all), RankGpus { all_gpus: None, gpu_count: 1, gpu_ordinal: 0 });
    }

    #[test]
    fn spare_gpus_are_used_only_if_there_are_as_many_as_a_worker_has() {
        let spare = |(count, workers)| GpuShare::new(&gpus(count), LocalRank::new(0, workers), 1)?.spare();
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
