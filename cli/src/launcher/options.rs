//! Describes how a run is launched, as opposed to what it trains.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use windlass_hosts::Cluster;
use windlass_runs::evaluation::evaluator::EvalTiming;

use super::rendezvous::Node;
use crate::args::TrainFlags;
use crate::config::Planned;

/// How many times each process may be restarted, unless `--restarts` is given.
const DEFAULT_RESTARTS: u32 = 2;

/// Where a run starts from.
#[derive(Debug)]
pub(crate) enum Start {
    /// A new run. Its name and directory default to each other, or to a numbered name under `runs/`.
    /// The caller may already have planned that of a built-in model, which saves loading the data again.
    New { name: Option<String>, directory: Option<PathBuf>, planned: Option<Box<Planned>> },
    /// The run in this directory resumes.
    Resume(PathBuf),
}

/// The settings of the launcher.
#[derive(Clone, Debug)]
pub(crate) struct LaunchOptions {
    /// Where to store checkpoints, if not in the run directory. Preparing a run resolves this to its own location.
    pub(crate) checkpoints: Option<String>,
    /// How many times each process may be restarted.
    pub(crate) restarts: u32,
    /// Whether a script's run must stop rather than recover with another result.
    pub(crate) recovers_exactly: bool,
    /// The number of processes of a script in each worker, if they form a process group.
    pub(crate) nproc_per_worker: Option<u32>,
    pub(crate) overlap: OverlapRequest,
    /// How long each process tries to reach the coordinator.
    pub(crate) connect_timeout_s: u64,
    /// The value of the plan's ranking metric at which the run stops.
    pub(crate) target: Option<f64>,
    pub(crate) time_limit: Option<Duration>,
    pub(crate) evaluation: EvalTiming,
    pub(crate) quiet: bool,
    /// Whether to print each evaluation as a line of JSON.
    pub(crate) json: bool,
    /// When the launch began. Reported times count from here.
    pub(crate) started: SystemTime,
    /// This process's place in a run on several nodes.
    pub(crate) node: Option<Node>,
    /// The hosts on which this launcher starts the processes, if not only on its own.
    pub(crate) cluster: Option<Arc<Cluster>>,
    /// The file to which a script's processes append the paths of the user's modules that they import.
    pub(crate) modules_file: Option<PathBuf>,
    /// As [`RunConfig::client_updates`](crate::config::RunConfig::client_updates).
    pub(crate) client_updates: Option<u64>,
    /// As [`RunConfig::lr_factor`](crate::config::RunConfig::lr_factor).
    pub(crate) lr_factor: Option<f64>,
    /// Whether the run is one of a series, as under `windlass compare`.
    pub(crate) is_compared: bool,
}

/// Whether a script whose optimizer runs on the servers sends its gradients during the backward pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OverlapRequest {
    /// Only if it passes `overlap=True`.
    #[default]
    IfScriptAsks,
    /// If its first step meets the conditions.
    IfPossible,
    Required,
}

impl LaunchOptions {
    /// The options of a run on this machine.
    pub(crate) fn from_flags(flags: &TrainFlags, started: SystemTime) -> Self {
        Self {
            checkpoints: flags.checkpoints.clone(),
            restarts: flags.restarts.unwrap_or(DEFAULT_RESTARTS),
            recovers_exactly: flags.restarts.is_none(),
            nproc_per_worker: flags.source.training.cluster.processes.nproc_per_worker,
            overlap: if flags.source.training.compression.overlap {
                OverlapRequest::Required
            } else {
                OverlapRequest::IfScriptAsks
            },
            connect_timeout_s: flags.connect_timeout,
            target: flags.target,
            time_limit: None,
            evaluation: EvalTiming::Live,
            quiet: flags.quiet,
            json: flags.json,
            started,
            node: None,
            cluster: None,
            modules_file: None,
            client_updates: None,
            lr_factor: None,
            is_compared: false,
        }
    }

    /// A restart or a skipped evaluation would make a simulated run depend on the real clock.
    pub(super) fn adapt_to_simulation(&mut self) {
        self.restarts = 0;
        if self.evaluation == EvalTiming::Live {
            self.evaluation = EvalTiming::Complete;
        }
    }

    /// The flags that the plan does not store, each with a leading space.
    pub(crate) fn unstored_arguments(&self) -> String {
        self.target.map(|target| format!(" --target {target}")).unwrap_or_default()
            + &self.nproc_per_worker.map(|count| format!(" --nproc-per-worker {count}")).unwrap_or_default()
            + if self.overlap == OverlapRequest::Required { " --overlap" } else { "" }
            + self.cluster.as_ref().map_or("", |cluster| &cluster.arguments)
    }
}
