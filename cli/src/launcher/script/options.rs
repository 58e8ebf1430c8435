//! Describes how a script is launched.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use windlass_common::ids::WorkerId;
use windlass_hosts::{Cluster, Hardware, RemoteHost};
use windlass_runs::run_dir::MODEL_FILE;
use windlass_transport::Role;

use super::resources::RankGpus;
use crate::launcher::options::{LaunchOptions, OverlapRequest};
use crate::launcher::rendezvous::{LocalRank, Node};

/// What a script's processes need to know besides the plan.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScriptOptions {
    /// The model file that the script starts from.
    pub(crate) init_from: Option<PathBuf>,
    /// Whether this launch extends a finished run, whose result is `init_from`.
    pub(crate) extends: bool,
    /// Whether the servers start from the parameters that the script declares.
    pub(crate) sends_parameters: bool,
    pub(crate) node: Option<Node>,
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) restarts: u32,
    pub(crate) recovers_exactly: bool,
    pub(crate) nproc_per_worker: Option<u32>,
    pub(crate) overlap: OverlapRequest,
    pub(crate) modules_file: Option<PathBuf>,
    pub(crate) client_updates: Option<u64>,
    pub(crate) lr_factor: Option<f64>,
    pub(crate) is_compared: bool,
    /// Whether the script is a site of a study, or is described for one. It then sees no other worker.
    pub(crate) is_site: bool,
    /// Whether only worker 0 runs, until it declares its model.
    pub(crate) is_inspected: bool,
    /// The value of a site's `--min-rows`. Statistics of fewer rows are withheld.
    pub(crate) rows_min: u64,
    /// The directory for what a site retains from one run to the next.
    pub(crate) site_directory: Option<PathBuf>,
    /// The rounds and the files of the models that a site's script validates, instead of training.
    pub(crate) models_to_validate: Vec<(u64, PathBuf)>,
}

impl ScriptOptions {
    /// The options of a script that starts from its own parameters.
    pub(crate) fn new(launch: &LaunchOptions) -> Self {
        Self {
            node: launch.node.clone(),
            cluster: launch.cluster.clone(),
            restarts: launch.restarts,
            recovers_exactly: launch.recovers_exactly,
            nproc_per_worker: launch.nproc_per_worker,
            overlap: launch.overlap,
            modules_file: launch.modules_file.clone(),
            client_updates: launch.client_updates,
            lr_factor: launch.lr_factor,
            is_compared: launch.is_compared,
            ..Self::default()
        }
    }

    /// The place of one of this many workers among those on its machine.
    pub(super) fn local_rank(&self, worker: WorkerId, workers: u32) -> LocalRank {
        let (index, count) =
            self.cluster.as_ref().map_or((worker.0, workers), |hosts| hosts.local_rank(worker, workers));
        self.node.as_ref().map_or(LocalRank::new(index, count), Node::local_rank)
    }

    /// The GPUs of one of this many workers, if its script opens a process group that spans the workers.
    pub(super) fn rank_gpus(&self, worker: WorkerId, workers: u32) -> RankGpus {
        if self.nproc_per_worker.is_some() {
            return RankGpus::default();
        }
        let hardware = self.remote(worker).map_or_else(Hardware::here, |host| host.hardware().clone());
        RankGpus::new(self.local_rank(worker, workers), &hardware.gpus)
    }

    /// The host of a worker, unless it is this one.
    pub(super) fn remote(&self, worker: WorkerId) -> Option<RemoteHost> {
        self.cluster.as_ref()?.remote(Role::Worker(worker))
    }

    /// The options of the script of a site.
    pub(crate) fn for_site(restarts: u32, nproc_per_worker: Option<u32>) -> Self {
        Self { restarts, nproc_per_worker, is_site: true, ..Self::default() }
    }

    /// Starts a new run, from this model file or else from the script's own parameters.
    pub(crate) fn starting(self, init_from: Option<PathBuf>) -> Self {
        Self { init_from, sends_parameters: true, ..self }
    }

    /// Starts from the result of the finished run in this directory.
    pub(crate) fn extending(self, run: &Path) -> Self {
        Self { init_from: Some(run.join(MODEL_FILE)), extends: true, sends_parameters: true, ..self }
    }
}
