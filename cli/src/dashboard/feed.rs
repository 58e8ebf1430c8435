//! Listens to the coordinator of a run for as long as somebody looks at it.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use windlass_common::wire::{Phase, Profile, Status, WorkerStatus};
use windlass_worker::observer::{Observer, Seen};

use crate::run_dir::COORDINATOR_FILE;
use crate::run_dir::discovery::RunAddress;
use crate::ui::pace::Pace;

/// A run that nobody has looked at for so long is watched no more.
const UNSEEN: Duration = Duration::from_secs(10);
const CONNECT: Duration = Duration::from_secs(2);
/// How long the first look waits for the coordinator's first word.
const FIRST: Duration = Duration::from_secs(1);
const AGAIN: Duration = Duration::from_millis(500);
/// The rates of workers are taken from the first to the last of so many samples, which is six seconds.
const SAMPLES: usize = 4;

/// The profiles of a run at one moment, and its workers then.
#[derive(Clone)]
pub(super) struct Sample {
    pub(super) at_s: f64,
    pub(super) workers: Vec<WorkerStatus>,
    pub(super) profiles: Arc<[Profile]>,
}

/// What a coordinator has said over one connection.
#[derive(Clone, Default)]
pub(super) struct Heard {
    pub(super) status: Option<Status>,
    pub(super) pace: Pace,
    /// The newest last.
    pub(super) samples: VecDeque<Sample>,
    /// When somebody has last looked; `None` if no task listens.
    seen: Option<Instant>,
}

/// The observer of one run.
#[derive(Clone)]
pub(super) struct Listener {
    directory: PathBuf,
    heard: Arc<Mutex<Heard>>,
}

impl Listener {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), heard: Arc::default() }
    }

    /// What was heard by now. Begins to listen if the run is under way. To be called on a blocking thread of the
    /// runtime.
    pub(super) fn heard(&self) -> Heard {
        let now = Instant::now();
        if self.directory.join(COORDINATOR_FILE).exists() && self.heard.lock().seen.replace(now).is_none() {
            tokio::spawn(self.clone().listen());
            while self.heard.lock().samples.is_empty() && now.elapsed() < FIRST {
                std::thread::sleep(FIRST / 40);
            }
        }
        self.heard.lock().clone()
    }

    async fn listen(self) {
        while self.is_looked_at() {
            self.follow().await;
            {
                let mut heard = self.heard.lock();
                *heard = Heard { seen: heard.seen, ..Heard::default() };
            }
            tokio::time::sleep(AGAIN).await;
        }
        self.heard.lock().seen = None;
    }

    fn is_looked_at(&self) -> bool {
        self.heard.lock().seen.is_some_and(|seen| seen.elapsed() < UNSEEN)
    }

    /// Follows one connection to its end.
    async fn follow(&self) {
        let Ok(address) = RunAddress::of(&self.directory.to_string_lossy(), None) else { return };
        let connecting = Observer::watch_profiles(&address.coordinator, &address.identity, CONNECT);
        let Ok(mut statuses) = connecting.await else { return };
        let began = Instant::now();
        while self.is_looked_at()
            && let Ok(Seen::Status(status)) = statuses.next().await
        {
            let (mut heard, at_s) = (self.heard.lock(), began.elapsed().as_secs_f64());
            if status.phase == Phase::Training {
                heard.pace.add(at_s, &status);
            }
            if let Some(profiles) = statuses.profiles() {
                if heard.samples.len() == SAMPLES {
                    heard.samples.pop_front();
                }
                heard.samples.push_back(Sample {
                    at_s,
                    workers: status.workers.clone(),
                    profiles: profiles.into(),
                });
            }
            heard.status = Some(*status);
        }
    }
}
