//! Finds out which machine of a run this is, and of how many, from what the launcher has set.

use crate::error::{Failure, Outcome};

/// A way to start the same command on many machines, by the variables that it sets.
struct Launcher {
    rank: &'static str,
    /// The number of processes, the first that is set.
    sizes: &'static [&'static str],
    /// Together these are the same for all processes of a launch, and differ from one launch to the next.
    launch: &'static [&'static str],
}

/// The innermost launcher comes first: `mpirun` within a Slurm job starts its processes through one of Slurm's
/// per machine, whose rank they all inherit.
const LAUNCHERS: [Launcher; 5] = [
    Launcher { rank: "WINDLASS_RANK", sizes: &["WINDLASS_SIZE"], launch: &[] },
    Launcher { rank: "OMPI_COMM_WORLD_RANK", sizes: &["OMPI_COMM_WORLD_SIZE"], launch: &["PMIX_NAMESPACE"] },
    Launcher { rank: "PMI_RANK", sizes: &["PMI_SIZE"], launch: &[] },
    Launcher {
        rank: "SLURM_PROCID",
        sizes: &["SLURM_STEP_NUM_TASKS", "SLURM_NTASKS"],
        launch: &["SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_RESTART_COUNT"],
    },
    Launcher { rank: "JOB_COMPLETION_INDEX", sizes: &["WINDLASS_SIZE"], launch: &[] },
];

/// The place of a machine among those of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rank {
    /// From 0.
    pub(super) rank: u32,
    /// The number of machines with which the run begins.
    pub(super) size: u32,
    /// The launch that this process belongs to, if its launcher tells.
    pub(super) launch: Option<String>,
}

impl Rank {
    /// Reads it from the environment. `size`, if given, goes before what the environment says. `most` machines
    /// may take part, if more than the run begins with.
    ///
    /// # Errors
    /// If there is no rank or size, or they do not fit. The sentence says what to set.
    pub(super) fn find(
        variable: impl Fn(&str) -> Option<String>,
        size: Option<u32>,
        most: Option<u32>,
    ) -> Outcome<Self> {
        let variable = |name: &str| variable(name).filter(|text| !text.is_empty());
        let number = |name: &str| -> Outcome<Option<u32>> {
            let Some(text) = variable(name) else { return Ok(None) };
            let wrong = |_| Failure::usage(format!("{name} is {text:?}, and should be a number from 0"));
            text.trim().parse().map(Some).map_err(wrong)
        };
        let Some(launcher) = LAUNCHERS.iter().find(|launcher| variable(launcher.rank).is_some()) else {
            return Err(Failure::usage(
                "this machine has no rank; start windlass join by srun, mpirun or an Indexed Job, or set WINDLASS_RANK to 0 \
                 on the first machine, 1 on the next, and so on, with --workers COUNT (to train on this machine alone: windlass \
                 train)",
            ));
        };
        let name = launcher.rank;
        // The script of a Slurm job has a rank, too, and is no task of a step.
        if name == "SLURM_PROCID"
            && variable("SLURM_JOB_ID").is_some()
            && variable("SLURM_STEP_NUM_TASKS").is_none()
        {
            return Err(Failure::usage(
                "this is the script of a Slurm job, which runs on one machine; write srun before windlass join",
            ));
        }
        let rank = number(name)?.unwrap_or_default();
        let mut found = size.map(|size| ("--workers", size));
        for &name in launcher.sizes {
            found = found.or(number(name)?.map(|size| (name, size)));
        }
        let Some((of, size)) = found else {
            return Err(Failure::usage(format!(
                "{name} is {rank}, and nothing says how many machines there are; add --workers COUNT"
            )));
        };
        if rank >= size.max(most.unwrap_or(0)) {
            return Err(Failure::usage(format!(
                "{name} is {rank} and {of} is {size}; ranks go from 0 to one less than the number of machines"
            )));
        }
        // The parts of a heterogeneous Slurm job may have numbers of their own.
        let is_whole = variable("SLURM_HET_SIZE").is_none();
        let launch: Vec<String> = launcher.launch.iter().filter_map(|name| variable(name)).collect();
        let launch = (is_whole && !launch.is_empty()).then(|| launch.join("."));
        Ok(Self { rank, size, launch })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of<'a>(variables: &'a [(&str, &str)]) -> impl Fn(&str) -> Option<String> + 'a {
        |name| variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
    }

    fn find(variables: &[(&str, &str)], size: Option<u32>) -> Result<(u32, u32), String> {
        let found = Rank::find(of(variables), size, None);
        found.map(|found| (found.rank, found.size)).map_err(|failure| failure.message())
    }

    #[test]
    fn each_launcher_says_which_machine_this_is() {
        assert_eq!(find(&[("SLURM_PROCID", "2"), ("SLURM_NTASKS", "3")], None), Ok((2, 3)));
        assert_eq!(find(&[("OMPI_COMM_WORLD_RANK", "0"), ("OMPI_COMM_WORLD_SIZE", "4")], None), Ok((0, 4)));
        assert_eq!(find(&[("PMI_RANK", "1"), ("PMI_SIZE", "2")], None), Ok((1, 2)));
        assert_eq!(find(&[("JOB_COMPLETION_INDEX", "1")], Some(2)), Ok((1, 2)));
        assert_eq!(find(&[("WINDLASS_RANK", "1"), ("WINDLASS_SIZE", "2")], None), Ok((1, 2)));
        let elastic = Rank::find(of(&[("WINDLASS_RANK", "4")]), Some(3), Some(6)).unwrap();
        assert_eq!((elastic.rank, elastic.size), (4, 3));
    }

    #[test]
    fn the_innermost_launcher_counts() {
        let slurm = [("SLURM_PROCID", "0"), ("SLURM_NTASKS", "2")];
        let mpirun = [("OMPI_COMM_WORLD_RANK", "3"), ("OMPI_COMM_WORLD_SIZE", "4")];
        assert_eq!(find(&[slurm, mpirun].concat(), None), Ok((3, 4)));
        let own = [("WINDLASS_RANK", "5"), ("WINDLASS_SIZE", "6")];
        assert_eq!(find(&[slurm, mpirun, own].concat(), None), Ok((5, 6)));
    }

    #[test]
    fn a_step_of_slurm_is_told_from_the_script_of_its_job() {
        let script = [("SLURM_JOB_ID", "7"), ("SLURM_PROCID", "0"), ("SLURM_NTASKS", "6")];
        assert!(find(&script, None).unwrap_err().ends_with("write srun before windlass join"));
        // A step may have fewer tasks than its job.
        let step = [&script[..], &[("SLURM_STEP_NUM_TASKS", "3"), ("SLURM_STEP_ID", "0")]].concat();
        assert_eq!(find(&step, None), Ok((0, 3)));
        assert_eq!(Rank::find(of(&step), None, None).unwrap().launch.as_deref(), Some("7.0"));
        let requeued = [&step[..], &[("SLURM_RESTART_COUNT", "1")]].concat();
        assert_eq!(Rank::find(of(&requeued), None, None).unwrap().launch.as_deref(), Some("7.0.1"));
    }

    #[test]
    fn without_a_rank_it_says_what_to_set() {
        let none = find(&[("SLURM_JOB_ID", "7")], Some(3)).unwrap_err();
        assert!(none.contains("set WINDLASS_RANK to 0 on the first machine"), "{none}");
        let alone = find(&[("JOB_COMPLETION_INDEX", "1")], None).unwrap_err();
        assert!(alone.ends_with("add --workers COUNT"), "{alone}");
        let beyond = find(&[("WINDLASS_RANK", "3")], Some(3)).unwrap_err();
        assert!(beyond.starts_with("WINDLASS_RANK is 3 and --workers is 3"), "{beyond}");
        let word = find(&[("WINDLASS_RANK", "first")], Some(3)).unwrap_err();
        assert!(word.starts_with("WINDLASS_RANK is \"first\""), "{word}");
    }
}
