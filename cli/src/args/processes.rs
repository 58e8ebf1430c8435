//! Declares the flags for workers that consist of several processes.

use std::ffi::OsString;

use clap::Args;

/// More than any node has GPUs, but few enough that a typo does not exhaust it.
const PROCESSES_MAX: i64 = 128;

/// The flag that all commands with a script have in common.
#[derive(Args, Clone, Debug)]
pub(crate) struct ProcessFlags {
    /// Processes of the script in each worker, usually one per GPU
    ///
    /// The processes get the environment variables of torchrun --standalone, so the script can use DDP or
    /// FSDP2 within a worker. The processes share the worker's GPUs and cores, and restart together. Repeat
    /// the flag when you resume.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=PROCESSES_MAX))]
    pub(crate) nproc_per_worker: Option<u32>,
}

/// `windlass worker-processes`
#[derive(Args, Clone, Debug)]
pub(crate) struct WorkerProcessesFlags {
    /// Number of processes
    #[arg(value_name = "N", value_parser = clap::value_parser!(u32).range(1..=PROCESSES_MAX))]
    pub(crate) count: u32,
    /// Training script, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}
