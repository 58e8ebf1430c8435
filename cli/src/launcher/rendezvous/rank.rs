//! Reads this process's rank from the environment variables that schedulers and MPI launchers set.

use windlass_process::{Failure, Outcome};

/// The variables of one way to start the same command many times.
struct Scheduler {
    rank: &'static str,
    /// The number of ranks. The first variable that is set counts.
    sizes: &'static [&'static str],
    /// Together, these are equal for all ranks of a launch and differ between launches.
    launch_id: &'static [&'static str],
    /// The rank and the number of ranks on this machine.
    local: (&'static str, &'static str),
}

const OWN_LOCAL: (&str, &str) = ("WINDLASS_LOCAL_RANK", "WINDLASS_LOCAL_SIZE");
const PMI_RANK: &str = "PMI_RANK";
const SLURM_RANK: &str = "SLURM_PROCID";

/// The innermost comes first. Within a Slurm job, `mpirun` starts its processes through one Slurm task per node,
/// whose rank they all inherit.
const SCHEDULERS: [Scheduler; 5] = [
    Scheduler { rank: "WINDLASS_RANK", sizes: &["WINDLASS_SIZE"], launch_id: &[], local: OWN_LOCAL },
    Scheduler {
        rank: "OMPI_COMM_WORLD_RANK",
        sizes: &["OMPI_COMM_WORLD_SIZE"],
        launch_id: &["PMIX_NAMESPACE"],
        local: ("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    },
    Scheduler {
        rank: PMI_RANK,
        sizes: &["PMI_SIZE"],
        launch_id: &[],
        local: ("MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    },
    Scheduler {
        rank: SLURM_RANK,
        sizes: &["SLURM_STEP_NUM_TASKS", "SLURM_NTASKS"],
        launch_id: &["SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_RESTART_COUNT"],
        local: SLURM_LOCAL,
    },
    Scheduler { rank: "JOB_COMPLETION_INDEX", sizes: &["WINDLASS_SIZE"], launch_id: &[], local: OWN_LOCAL },
];
const SLURM_LOCAL: (&str, &str) = ("SLURM_LOCALID", "SLURM_STEP_TASKS_PER_NODE");

/// This process's place among the ranks of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rank {
    pub(crate) rank: u32,
    /// The number of ranks that the run starts with.
    pub(crate) size: u32,
    /// Identifies the launch, if the scheduler tells launches apart.
    pub(crate) launch_id: Option<String>,
    /// The place among the ranks on this machine, if the scheduler reports it.
    pub(crate) local: Option<LocalRank>,
}

/// A worker's place among those that share a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocalRank {
    pub(crate) index: u32,
    pub(crate) count: u32,
    /// The cores that the scheduler has allotted to each.
    pub(crate) cores: Option<u32>,
    /// The number of GPUs that they have together, if the scheduler may show only some of those to each.
    pub(crate) bound_gpus: Option<u32>,
}

impl LocalRank {
    pub(crate) fn new(index: u32, count: u32) -> Self {
        Self { index, count: count.max(1), cores: None, bound_gpus: None }
    }
}

impl Rank {
    /// Reads the rank through `variable`. `workers` overrides the environment. `workers_max` allows higher ranks, for
    /// an elastic run. Neither counts the server nodes.
    ///
    /// # Errors
    /// If the rank or the size is missing or invalid.
    pub(crate) fn find(
        variable: impl Fn(&str) -> Option<String>,
        workers: Option<u32>,
        workers_max: Option<u32>,
        server_nodes: u32,
    ) -> Outcome<Self> {
        let [size, size_max] = [workers, workers_max].map(|count| Some(count?.saturating_add(server_nodes)));
        let variable = |name: &str| variable(name).filter(|text| !text.is_empty());
        let number = |name: &str| -> Outcome<Option<u32>> {
            let Some(text) = variable(name) else { return Ok(None) };
            let invalid =
                |_| Failure::usage(format!("{name} is {text:?}, but must be a non-negative integer"));
            text.trim().parse().map(Some).map_err(invalid)
        };
        // Slurm's plugins pmi2 and cray_shasta repeat the task's place, as does a wrapper that sets WINDLASS_RANK.
        let is_slurm_task = |scheduler: &Scheduler| {
            variable(scheduler.local.0).is_none()
                && variable(scheduler.rank) == variable(SLURM_RANK)
                && variable(scheduler.sizes[0])
                    .is_none_or(|size| Some(size) == variable("SLURM_STEP_NUM_TASKS"))
        };
        let has_started = |scheduler: &&Scheduler| {
            variable(scheduler.rank).is_some() && !(scheduler.rank == PMI_RANK && is_slurm_task(scheduler))
        };
        let Some(scheduler) = SCHEDULERS.iter().find(has_started) else {
            return Err(Failure::usage("this process has no rank").with_hint(
                "start `windlass join` with srun, mpirun or a Kubernetes Indexed Job, or set WINDLASS_RANK to 0, 1, ... \
                 on each node and pass `--workers N`; on a single machine, use `windlass train`",
            ));
        };
        let name = scheduler.rank;
        // A batch script has a rank too, but is not a task of a job step.
        if name == SLURM_RANK
            && variable("SLURM_JOB_ID").is_some()
            && variable("SLURM_STEP_NUM_TASKS").is_none()
        {
            return Err(Failure::usage("this is a Slurm batch script, which runs on one node only")
                .with_hint("use `srun windlass join`"));
        }
        let rank = number(name)?.unwrap_or_default();
        let flags = if server_nodes == 0 { "--workers" } else { "--workers plus --server-nodes" };
        let mut found = size.map(|size| (flags, size));
        for &name in scheduler.sizes {
            found = found.or(number(name)?.map(|size| (name, size)));
        }
        let Some((source, size)) = found else {
            return Err(Failure::usage(format!("{name} is {rank}, but the number of ranks is unknown"))
                .with_hint("add `--workers N`"));
        };
        if rank >= size.max(size_max.unwrap_or(0)) {
            return Err(Failure::usage(format!("{name} is {rank}, but {source} is {size}"))
                .with_hint("ranks count from 0"));
        }
        // The components of a heterogeneous Slurm job may have different ids.
        let parts: Vec<String> = scheduler.launch_id.iter().filter_map(|name| variable(name)).collect();
        let launch_id = (variable("SLURM_HET_SIZE").is_none() && !parts.is_empty()).then(|| parts.join("."));
        let local = match scheduler.local {
            SLURM_LOCAL => slurm_local_rank(variable),
            _ if is_slurm_task(scheduler) => slurm_local_rank(variable),
            (index, count) => {
                number(index)?.zip(number(count)?).map(|(index, count)| LocalRank::new(index, count))
            }
        };
        Ok(Self { rank, size, launch_id, local })
    }
}

fn slurm_local_rank(variable: impl Fn(&str) -> Option<String>) -> Option<LocalRank> {
    let number = |name: &str| variable(name)?.parse::<u32>().ok();
    let count = tasks_on_node(&variable(SLURM_LOCAL.1)?, number("SLURM_NODEID").unwrap_or(0))?;
    let local = LocalRank::new(number(SLURM_LOCAL.0)?, count);
    let per_task =
        variable("SLURM_GPUS_PER_TASK").map(|list| list.split(',').map(requested).sum()).or_else(|| {
            variable("SLURM_TRES_PER_TASK")?
                .split(',')
                .filter(|it| names_gpus(it))
                .map(requested)
                .reduce(u32::saturating_add)
        });
    let binding = variable("SLURM_GPU_BIND")
        .or_else(|| variable("SLURM_TRES_BIND").filter(|binding| names_gpus(binding)))
        .or_else(|| variable("SLURM_NTASKS_PER_GPU"));
    Some(LocalRank {
        cores: number("SLURM_CPUS_PER_TASK")
            .or(number("SLURM_CPUS_ON_NODE").map(|cores| cores / local.count)),
        bound_gpus: match (per_task, binding) {
            (_, Some(binding)) if binding.ends_with("none") => None,
            (Some(each), _) => Some(local.count.saturating_mul(each)),
            (None, binding) => binding.and_then(|_| number("SLURM_GPUS_ON_NODE")),
        },
        ..local
    })
}

/// Whether one of Slurm's resources is a GPU, as in `gres/gpu=2` or `gres:gpu:a100:2`.
fn names_gpus(resource: &str) -> bool {
    resource.split(['/', ':', '=', '+']).any(|word| word == "gpu")
}

/// The number at the end of a request such as `a100:2`.
fn requested(resource: &str) -> u32 {
    resource.rsplit([':', '=']).next().and_then(|count| count.parse().ok()).unwrap_or(1)
}

/// Looks up a node in Slurm's list of task counts, where `2(x3),1` stands for 2, 2, 2, 1.
fn tasks_on_node(list: &str, mut node: u32) -> Option<u32> {
    for entry in list.split(',') {
        let (tasks, repeats) = entry.trim_end_matches(')').split_once("(x").unwrap_or((entry, "1"));
        match node.checked_sub(repeats.parse().ok()?) {
            Some(rest) => node = rest,
            None => return tasks.parse().ok(),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `environment` is a list such as `A=1 B=2`.
    fn find(environment: &str, size: Option<u32>, size_max: Option<u32>) -> Result<Rank, String> {
        let variable = |name: &str| {
            environment
                .split(' ')
                .find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
        };
        Rank::find(variable, size, size_max, 0).map_err(|failure| failure.to_string())
    }

    fn place(environment: &str, size: Option<u32>) -> (u32, u32) {
        let found = find(environment, size, None).unwrap();
        (found.rank, found.size)
    }

    #[test]
    fn every_scheduler_provides_the_rank_and_the_size() {
        assert_eq!(place("SLURM_PROCID=2 SLURM_NTASKS=3", None), (2, 3));
        assert_eq!(place("OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_SIZE=4", None), (0, 4));
        assert_eq!(place("PMI_RANK=1 PMI_SIZE=2", None), (1, 2));
        assert_eq!(place("JOB_COMPLETION_INDEX=1", Some(2)), (1, 2));
        assert_eq!(place("WINDLASS_RANK=1 WINDLASS_SIZE=2", None), (1, 2));
        assert_eq!(find("WINDLASS_RANK=4", Some(3), Some(6)).unwrap().size, 3);
    }

    #[test]
    fn server_nodes_are_ranks_in_addition_to_the_workers() {
        let find =
            |rank: &str| Rank::find(|name| (name == "WINDLASS_RANK").then(|| rank.into()), Some(2), None, 1);
        assert_eq!(find("2").unwrap().size, 3);
        assert!(find("3").unwrap_err().to_string().contains("--workers plus --server-nodes is 3"));
    }

    #[test]
    fn the_innermost_scheduler_counts() {
        let mpirun_in_slurm = "SLURM_PROCID=0 SLURM_NTASKS=2 OMPI_COMM_WORLD_RANK=3 OMPI_COMM_WORLD_SIZE=4";
        assert_eq!(place(mpirun_in_slurm, None), (3, 4));
        assert_eq!(place(&format!("{mpirun_in_slurm} WINDLASS_RANK=5 WINDLASS_SIZE=6"), None), (5, 6));
    }

    #[test]
    fn a_slurm_step_is_told_apart_from_its_batch_script() {
        let script = "SLURM_JOB_ID=7 SLURM_PROCID=0 SLURM_NTASKS=6";
        assert!(find(script, None, None).unwrap_err().contains("srun windlass join"));
        // A step may have fewer tasks than its job.
        let step = format!("{script} SLURM_STEP_NUM_TASKS=3 SLURM_STEP_ID=0");
        assert_eq!(place(&step, None), (0, 3));
        let launch_id = |environment: &str| find(environment, None, None).unwrap().launch_id.unwrap();
        assert_eq!(
            (launch_id(&step), launch_id(&format!("{step} SLURM_RESTART_COUNT=1"))),
            ("7.0".into(), "7.0.1".into())
        );
    }

    #[test]
    fn schedulers_report_how_many_ranks_share_the_machine() {
        let local = |environment: &str| find(environment, Some(9), None).unwrap().local;
        let second_of_two = LocalRank::new(1, 2);
        assert_eq!(local("WINDLASS_RANK=5"), None);
        assert_eq!(local("WINDLASS_RANK=5 WINDLASS_LOCAL_RANK=1 WINDLASS_LOCAL_SIZE=2"), Some(second_of_two));
        assert_eq!(local("PMI_RANK=5 MPI_LOCALRANKID=1 MPI_LOCALNRANKS=2"), Some(second_of_two));
        let open_mpi = "OMPI_COMM_WORLD_RANK=5 OMPI_COMM_WORLD_LOCAL_RANK=1 OMPI_COMM_WORLD_LOCAL_SIZE=2";
        assert_eq!(local(open_mpi), Some(second_of_two));
        let slurm = "SLURM_PROCID=5 SLURM_LOCALID=1 SLURM_NODEID=2 SLURM_STEP_TASKS_PER_NODE=3,2(x2),1 SLURM_CPUS_ON_NODE=8";
        assert_eq!(local(slurm), Some(LocalRank { cores: Some(4), ..second_of_two }));
        let allotted = local(&format!("{slurm} SLURM_CPUS_PER_TASK=3 SLURM_GPUS_PER_TASK=2"));
        assert_eq!(allotted, Some(LocalRank { cores: Some(3), bound_gpus: Some(4), ..second_of_two }));
        assert_eq!(
            [0, 1, 2, 3, 4].map(|node| tasks_on_node("3,2(x2),1", node)),
            [Some(3), Some(2), Some(2), Some(1), None]
        );
    }

    const SLURM_TASK: &str = "SLURM_JOB_ID=7 SLURM_STEP_ID=0 SLURM_PROCID=3 SLURM_STEP_NUM_TASKS=4 SLURM_LOCALID=1 \
                              SLURM_NODEID=1 SLURM_STEP_TASKS_PER_NODE=2(x2)";

    #[test]
    fn variables_that_repeat_a_slurm_task_s_rank_do_not_hide_its_node() {
        let find = |more: &str| find(&format!("{SLURM_TASK} {more}"), None, None).unwrap();
        assert_eq!(find("PMI_RANK=3 PMI_SIZE=4"), find(""));
        assert_eq!(find("WINDLASS_RANK=3 WINDLASS_SIZE=4").local, Some(LocalRank::new(1, 2)));
        // These are ranks of an mpirun within the task.
        assert_eq!(find("PMI_RANK=3 PMI_SIZE=8").local, None);
        let hydra = find("PMI_RANK=3 PMI_SIZE=4 MPI_LOCALRANKID=3 MPI_LOCALNRANKS=4");
        assert_eq!(hydra.local, Some(LocalRank::new(3, 4)));
    }

    #[test]
    fn slurm_reports_the_gpus_that_it_binds_to_a_node_s_tasks() {
        for (request, bound) in [
            ("", None),
            ("SLURM_GPUS_PER_TASK=a100:2", Some(4)),
            ("SLURM_TRES_PER_TASK=cpu=4,gres/gpu:a100=3", Some(6)),
            ("SLURM_TRES_PER_TASK=gres:gpu", Some(2)),
            ("SLURM_TRES_PER_TASK=cpu=4", None),
            ("SLURM_GPUS_PER_TASK=1 SLURM_GPU_BIND=verbose,none", None),
            ("SLURM_GPUS_PER_TASK=1 SLURM_TRES_BIND=gres/gpu:none", None),
            ("SLURM_GPU_BIND=closest", Some(8)),
            ("SLURM_TRES_BIND=gres/gpu:mask_gpu:0xf,0xf0", Some(8)),
        ] {
            let rank = find(&format!("{SLURM_TASK} SLURM_GPUS_ON_NODE=8 {request}"), None, None).unwrap();
            assert_eq!(rank.local.unwrap().bound_gpus, bound, "{request}");
        }
    }

    #[test]
    fn a_missing_or_invalid_rank_gets_a_hint() {
        let error = |environment, size| find(environment, size, None).unwrap_err();
        assert!(error("SLURM_JOB_ID=7", Some(3)).contains("set WINDLASS_RANK to 0"));
        assert!(error("JOB_COMPLETION_INDEX=1", None).ends_with("add `--workers N`"));
        assert!(error("WINDLASS_RANK=3", Some(3)).starts_with("WINDLASS_RANK is 3, but --workers is 3"));
        assert!(error("WINDLASS_RANK=first", Some(3)).starts_with("WINDLASS_RANK is \"first\""));
    }
}
