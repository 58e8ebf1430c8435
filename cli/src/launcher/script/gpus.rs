//! Deals the GPUs of this machine to its workers, so that `"cuda"` is another one in each.

/// The GPUs that a process may use, by numbers or names with commas between them.
pub(super) const VARIABLE: &str = "CUDA_VISIBLE_DEVICES";

/// The value of [`VARIABLE`] for one of so many workers; `None` if there is nothing to deal.
pub(super) fn of_worker(worker: usize, workers: usize) -> Option<String> {
    let installed = || std::fs::read_dir("/proc/driver/nvidia/gpus").map_or(0, Iterator::count);
    let all: Vec<String> = match std::env::var(VARIABLE) {
        Ok(list) => list.split(',').map(str::to_owned).collect(),
        Err(_) => (0..installed()).map(|gpu| gpu.to_string()).collect(),
    };
    deal(&all, worker, workers)
}

/// Each worker gets equally many, or they take turns if there are too few.
fn deal(all: &[String], worker: usize, workers: usize) -> Option<String> {
    let each = (all.len() / workers).max(1);
    (workers > 1 && all.len() > 1).then(|| all[worker * each % all.len()..][..each].join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_share_a_gpu_only_if_there_are_too_few() {
        let all = ["4", "5", "6", "7"].map(str::to_owned);
        let dealt = |workers| Vec::from_iter((0..workers).filter_map(|w| deal(&all, w, workers))).join(" ");
        assert_eq!([1, 2, 3, 6].map(dealt), ["", "4,5 6,7", "4 5 6", "4 5 6 7 4 5"]);
    }
}
