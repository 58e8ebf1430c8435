//! Subscribes to the coordinator of a run while the dashboard receives requests for that run.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use windlass_common::wire::{Profile, Status, WorkerStatus};
use windlass_runs::run_dir::COORDINATOR_FILE;
use windlass_runs::run_dir::discovery::RunAddress;
use windlass_worker::observer::{Observer, StatusEvent};

use crate::ui::pace::Pace;

/// The subscription ends when the run has not been requested for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first request waits for the coordinator's first status.
const FIRST_STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Worker throughput is averaged over this many samples, which span six seconds.
const SAMPLES: usize = 4;

/// The workers and profiles of a run at one point in time.
#[derive(Clone)]
pub(super) struct Sample {
    pub(super) at_s: f64,
    pub(super) workers: Vec<WorkerStatus>,
    pub(super) profiles: Arc<[Profile]>,
}

/// What the coordinator has reported over the current connection.
#[derive(Clone, Default)]
pub(super) struct LiveState {
    pub(super) status: Option<Status>,
    pub(super) pace: Pace,
    /// Oldest first.
    pub(super) samples: VecDeque<Sample>,
    /// When the run was last requested; `None` if no subscription task is running.
    requested_at: Option<Instant>,
}

/// The status feed of one run.
#[derive(Clone)]
pub(super) struct StatusFeed {
    directory: PathBuf,
    state: Arc<Mutex<LiveState>>,
}

impl StatusFeed {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), state: Arc::default() }
    }

    /// Returns the latest state, and subscribes first if the run is active. Must be called on a blocking thread of
    /// the runtime.
    pub(super) fn latest(&self) -> LiveState {
        let now = Instant::now();
        if self.directory.join(COORDINATOR_FILE).exists()
            && self.state.lock().requested_at.replace(now).is_none()
        {
            tokio::spawn(self.clone().subscribe());
            while self.state.lock().samples.is_empty() && now.elapsed() < FIRST_STATUS_TIMEOUT {
                std::thread::sleep(FIRST_STATUS_TIMEOUT / 40);
            }
        }
        self.state.lock().clone()
    }

    async fn subscribe(self) {
        while self.is_in_use() {
            self.receive_statuses().await;
            {
                let mut state = self.state.lock();
                *state = LiveState { requested_at: state.requested_at, ..LiveState::default() };
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        self.state.lock().requested_at = None;
    }

    fn is_in_use(&self) -> bool {
        self.state.lock().requested_at.is_some_and(|at| at.elapsed() < IDLE_TIMEOUT)
    }

    /// Connects, and receives statuses until the connection ends or the feed is no longer in use.
    async fn receive_statuses(&self) {
        let Ok(address) = RunAddress::in_directory(&self.directory, None) else { return };
        let connecting = Observer::watch_profiles(&address.coordinator, &address.identity, CONNECT_TIMEOUT);
        let Ok(mut statuses) = connecting.await else { return };
        let connected_at = Instant::now();
        // A study's server can answer at the same address with another run. This run's file is gone by then.
        while self.is_in_use()
            && self.directory.join(COORDINATOR_FILE).exists()
            && let Ok(StatusEvent::Status(status)) = statuses.next().await
        {
            let (mut state, at_s) = (self.state.lock(), connected_at.elapsed().as_secs_f64());
            state.pace.add(at_s, &status);
            if let Some(profiles) = statuses.profiles() {
                if state.samples.len() == SAMPLES {
                    state.samples.pop_front();
                }
                state.samples.push_back(Sample {
                    at_s,
                    workers: status.workers.clone(),
                    profiles: profiles.into(),
                });
            }
            state.status = Some(*status);
        }
    }
}
