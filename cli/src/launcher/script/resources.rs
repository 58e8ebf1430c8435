//! Divides a machine's GPUs and cores among the workers that share it.

use std::ffi::OsString;

use crate::hosts::Hardware;
use crate::launcher::rendezvous::LocalRank;

/// The environment that gives a worker its share. `"cuda"` is then a different device in each worker. A number of
/// threads that the user has set is respected.
pub(super) fn environment(local: LocalRank, hardware: &Hardware) -> Vec<(OsString, OsString)> {
    let threads =
        (!hardware.has_thread_count).then(|| threads(local, hardware.machine.cores as usize).to_string());
    let variables = [
        (Hardware::THREADS_VARIABLE, threads),
        (Hardware::GPUS_VARIABLE, assign_gpus(&hardware.gpus, local)),
    ];
    variables.into_iter().filter_map(|(name, value)| Some((name.into(), value?.into()))).collect()
}

/// All GPUs of the node, if [`environment`] gives a worker only some of them.
pub(super) fn divided_gpus(local: LocalRank, hardware: &Hardware) -> Option<String> {
    assign_gpus(&hardware.gpus, local).map(|_| hardware.gpus.join(","))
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
    fn workers_divide_the_cores_unless_the_scheduler_has() {
        assert_eq!([1, 2, 3, 16].map(|count| threads(LocalRank::new(0, count), 8)), [8, 4, 2, 1]);
        let allotted = |cores| threads(LocalRank { cores: Some(cores), ..LocalRank::new(0, 2) }, 8);
        assert_eq!([8, 3, 32].map(allotted), [8, 3, 8]);
    }
}
