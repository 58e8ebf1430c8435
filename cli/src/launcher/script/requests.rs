//! Handles the requests that a script's process may send at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::Instant;
use windlass_common::plan::Cluster;
use windlass_common::wire::{SetupCall, Validation};
use windlass_process::remark;
use windlass_process::warning_names::is_ignored;
use windlass_transport::Role;
use xxhash_rust::xxh3::xxh3_64;

use super::setup::{ScriptSetup, SetupRequest};
use crate::config::ModelSpec;
use crate::launcher::children::log_file;

/// The most distinct warnings that are shown. A script could otherwise fill the terminal and the launcher's memory.
const WARNINGS_MAX: usize = 1000;
/// The restarts that a worker may request beyond those that the loss of another process explains.
const SPARE_RESTARTS: u32 = 10;
/// A process that has run for this long is not in a loop of restarts, so its worker's count begins again.
const STABLE_AFTER: Duration = Duration::from_secs(600);

/// A line that is not part of the handshake.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Request {
    Warning(String),
    Setup(SetupRequest),
    /// The results for the models of a complete run.
    Validated(Vec<Validation>),
    /// From now on, a restart of the worker would change the result, for this reason.
    Obstacle(String),
    /// The highest learning rate so far, after it was multiplied by the run's factor.
    Lr(f64),
    /// The process is about to kill itself, and wants to be started again.
    Restart {
        start_over: bool,
    },
}

/// What the processes on this node have requested in this launch.
#[derive(Debug)]
pub(super) struct Requests {
    pub(super) setup: ScriptSetup,
    run: PathBuf,
    restarts_max: u32,
    /// The hashes of the warnings that have been shown.
    shown: Mutex<BTreeSet<u64>>,
    processes: Mutex<BTreeMap<Role, History>>,
    /// The model that was last declared.
    model: watch::Sender<Option<ModelSpec>>,
    pub(super) validations: Mutex<Option<Vec<Validation>>>,
    pub(super) scaled_lr: watch::Sender<Option<f64>>,
}

#[derive(Debug, Default)]
struct History {
    connected_at: Option<Instant>,
    wants_restart: bool,
    starts_over: bool,
    /// The first reason why a restart would change the result.
    obstacle: Option<String>,
    restarts: u32,
    /// The processes that have been started in this role.
    starts: u32,
    /// Whether the latest one has declared its model.
    has_declared: watch::Sender<bool>,
}

impl Requests {
    /// `restarts` is the value of `--restarts`.
    pub(super) fn new(run: &Path, cluster: &Cluster, restarts: u32, setup: ScriptSetup) -> Self {
        // In an averaging run, every worker restarts when any process is lost, or when a worker starts over.
        let explained =
            restarts.saturating_mul(cluster.workers + cluster.servers).saturating_add(cluster.workers);
        let restarts_max = explained.saturating_add(SPARE_RESTARTS);
        let (shown, processes, model, validations, scaled_lr) = Default::default();
        Self { setup, run: run.to_owned(), restarts_max, shown, processes, model, validations, scaled_lr }
    }

    /// Records that a process is about to start.
    pub(super) fn on_start(&self, role: Role) {
        let mut history = self.history(role);
        (history.starts, history.has_declared) = (history.starts + 1, watch::Sender::default());
    }

    pub(super) fn on_declaration(&self, role: Role, model: &ModelSpec) {
        self.setup.record(role, SetupCall::Join);
        self.model.send_replace(Some(model.clone()));
        self.history(role).has_declared.send_replace(true);
    }

    pub(super) fn model(&self) -> watch::Receiver<Option<ModelSpec>> {
        self.model.subscribe()
    }

    /// Resolves when the latest process in this role has declared its model, or has been replaced.
    pub(super) fn declaration_of(&self, role: Role) -> impl Future<Output = ()> + use<> {
        let mut has_declared = self.history(role).has_declared.subscribe();
        async move { drop(has_declared.wait_for(|&has_declared| has_declared).await) }
    }

    /// How many processes have had this role before the latest, for whatever reason they ended.
    pub(super) fn restarts_so_far(&self, role: Role) -> u32 {
        self.history(role).starts.saturating_sub(1)
    }

    /// Records that a process has connected, and returns whether it starts over.
    pub(super) fn on_connect(&self, role: Role) -> bool {
        self.setup.on_connect(role);
        let mut history = self.history(role);
        history.connected_at = Some(Instant::now());
        history.starts_over
    }

    /// The file with the output of the processes in this role.
    pub(super) fn log_of(&self, role: Role) -> PathBuf {
        log_file(&self.run, role)
    }

    /// Logs a warning, and shows it unless it has been shown before or is silenced.
    pub(super) fn on_warning(&self, role: Role, text: &str) {
        let line = format!("warning: {text}");
        // A full disk may not stop the run.
        let log = OpenOptions::new().create(true).append(true).open(self.log_of(role));
        let _ = log.and_then(|mut log| log.write_all(format!("{line}\n").as_bytes()));
        if !is_ignored(text) && self.is_new(text) {
            remark(&line);
        }
    }

    pub(super) fn on_restart(&self, role: Role, start_over: bool) {
        let mut history = self.history(role);
        if history.connected_at.is_some_and(|at| at.elapsed() >= STABLE_AFTER) {
            history.restarts = 0;
        }
        history.wants_restart = true;
        history.starts_over |= start_over;
    }

    pub(super) fn on_obstacle(&self, role: Role, obstacle: String) {
        self.history(role).obstacle.get_or_insert(obstacle);
    }

    /// Why a restart in this role would change the result, if it would.
    pub(super) fn obstacle(&self, role: Role) -> Option<String> {
        self.history(role).obstacle.clone()
    }

    /// Whether that is so in any role.
    pub(super) fn has_obstacle(&self) -> bool {
        self.processes.lock().values().any(|history| history.obstacle.is_some())
    }

    /// Whether the latest process in this role has asked to be restarted.
    pub(super) fn wants_restart(&self, role: Role) -> bool {
        self.history(role).wants_restart
    }

    /// Counts a requested restart.
    ///
    /// # Errors
    /// Returns the number of requests if they suggest an endless loop.
    pub(super) fn count_restart(&self, role: Role) -> Result<(), u32> {
        let mut history = self.history(role);
        (history.wants_restart, history.restarts) = (false, history.restarts.saturating_add(1));
        if history.restarts > self.restarts_max { Err(history.restarts) } else { Ok(()) }
    }

    fn history(&self, role: Role) -> MappedMutexGuard<'_, History> {
        MutexGuard::map(self.processes.lock(), |processes| processes.entry(role).or_default())
    }

    fn is_new(&self, warning: &str) -> bool {
        let mut shown = self.shown.lock();
        shown.len() < WARNINGS_MAX && shown.insert(xxh3_64(warning.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::WorkerId;

    use super::*;
    use crate::testing::plan_of_model;

    const WORKER: Role = Role::Worker(WorkerId(0));

    fn requests() -> Requests {
        Requests::new(Path::new("run"), &plan_of_model("softmax", 1, 1).cluster, 2, ScriptSetup::default())
    }

    #[test]
    fn a_limited_number_of_warnings_is_shown_once_each() {
        let requests = requests();
        assert_eq!(["a", "b", "a"].map(|text| requests.is_new(text)), [true, true, false]);
        assert_eq!(
            (0..2 * WARNINGS_MAX).filter(|n| requests.is_new(&n.to_string())).count(),
            WARNINGS_MAX - 2
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_restarts_in_quick_succession_are_limited() {
        let requests = requests();
        let restart_after = async |lifetime| {
            requests.on_connect(WORKER);
            tokio::time::sleep(lifetime).await;
            requests.on_restart(WORKER, false);
            requests.count_restart(WORKER)
        };
        // Two workers and one server may each be lost twice, and each worker may start over.
        let limit = 6 + 2 + SPARE_RESTARTS;
        for _ in 0..limit {
            assert_eq!(restart_after(Duration::from_secs(5)).await, Ok(()));
        }
        assert_eq!(restart_after(Duration::from_secs(5)).await, Err(limit + 1));
        assert_eq!(restart_after(STABLE_AFTER).await, Ok(()));
        assert!(!requests.wants_restart(WORKER));
    }
}
