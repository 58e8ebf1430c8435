//! Stores what a job has for its controller on the first host, so that a controller can leave and attach again.
//!
//! A job's directory holds its *records*, which are the frames of the leader's output and of the offers of results, and how
//! the job has ended. The agent that serves them holds a lock on them, and has a link to its socket there.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use tokio::io::BufReader;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome};

use crate::channel::{Frame, encode, read_frame};
use crate::message::JobEnd;

const JOBS: &str = ".windlass/.jobs";
const RECORDS_FILE: &str = "records";
const END_FILE: &str = "end.json";
const VERSION_FILE: &str = "version";
const SOCKET_LINK: &str = "socket";

/// How far a job and its controller are.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) records: u64,
    pub(super) end: Option<JobEnd>,
    pub(super) is_attached: bool,
    /// The number of records that have been delivered to a controller.
    pub(super) delivered: u64,
    pub(super) is_end_delivered: bool,
}

pub(super) struct Journal {
    directory: PathBuf,
    file: Mutex<File>,
    pub(super) progress: watch::Sender<Progress>,
}

/// A job that an earlier agent has started.
pub(super) enum Found {
    /// The connection to the agent that serves it.
    Served(UnixStream),
    Ended(Box<Journal>),
}

impl Journal {
    /// Begins the journal of a new job, which has a controller.
    pub(super) fn create(job: &str, version: &str) -> Outcome<Self> {
        let directory = directory_of(job);
        let create = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
            fs::write(directory.join(VERSION_FILE), version)?;
            let file = File::create_new(directory.join(RECORDS_FILE))?;
            file.lock().map(|()| file)
        };
        let file = create().or_fail(Exit::System, format!("could not create {}", directory.display()))?;
        Ok(Self::new(directory, file, Progress::default()))
    }

    fn new(directory: PathBuf, file: File, progress: Progress) -> Self {
        let progress = watch::Sender::new(Progress { is_attached: true, ..progress });
        Self { directory, file: Mutex::new(file), progress }
    }

    /// Looks for a job that is running, or whose end no controller has seen.
    pub(super) async fn find(job: &str, own_version: &str) -> Outcome<Option<Found>> {
        let directory = directory_of(job);
        let Ok(file) = File::options().append(true).open(directory.join(RECORDS_FILE)) else {
            return Ok(None);
        };
        let version = fs::read_to_string(directory.join(VERSION_FILE)).unwrap_or_default();
        if version != own_version {
            let problem = format!("this job was started by windlass {version}, but this is {own_version}");
            return Err(Failure::new(Exit::Input, problem).with_hint(format!(
                "attach with that build, or remove {} there once the job has ended",
                directory.display()
            )));
        }
        let found = async {
            match file.try_lock() {
                Ok(()) => {
                    Self::load(directory.clone(), file).await.map(|journal| Found::Ended(Box::new(journal)))
                }
                Err(TryLockError::WouldBlock) => {
                    UnixStream::connect(fs::read_link(directory.join(SOCKET_LINK))?).await.map(Found::Served)
                }
                Err(TryLockError::Error(error)) => Err(error),
            }
        };
        found
            .await
            .map(Some)
            .or_fail(Exit::System, format!("could not open the job in {}", directory.display()))
    }

    async fn load(directory: PathBuf, file: File) -> io::Result<Self> {
        let end = serde_json::from_slice(&fs::read(directory.join(END_FILE)).unwrap_or_default());
        // Without an end, the agent was killed. Its last record may then be incomplete.
        let progress = Progress { end: Some(end.unwrap_or(JobEnd::Lost(0))), ..Progress::default() };
        let journal = Self::new(directory, file, progress);
        let mut reader = journal.reader().await?;
        while read_frame(&mut reader).await.is_ok() {
            journal.progress.send_modify(|progress| progress.records += 1);
        }
        Ok(journal)
    }

    /// Listens for later controllers, on a socket in this private directory.
    pub(super) fn listen(&self, scratch: &Path) -> Outcome<UnixListener> {
        let (socket, link) = (scratch.join("job"), self.directory.join(SOCKET_LINK));
        let _ = fs::remove_file(&link);
        let listener =
            UnixListener::bind(&socket).and_then(|listener| symlink(socket, &link).map(|()| listener));
        listener.or_fail(Exit::System, format!("could not create {}", link.display()))
    }

    /// Reads the records from the first one on. Only the number in [`Progress::records`] are complete.
    pub(super) async fn reader(&self) -> io::Result<BufReader<tokio::fs::File>> {
        tokio::fs::File::open(self.directory.join(RECORDS_FILE)).await.map(BufReader::new)
    }

    pub(super) fn append(&self, record: &Frame) -> Outcome<()> {
        let mut file = self.file.lock();
        let written = file.stream_position().and_then(|start| {
            // The next record must replace a part of this one.
            file.write_all(&encode(record)?).inspect_err(|_| _ = file.seek(io::SeekFrom::Start(start)))
        });
        written.or_fail(Exit::System, format!("could not write to {}", self.directory.display()))?;
        self.progress.send_modify(|progress| progress.records += 1);
        Ok(())
    }

    /// Waits until the controller has all records so far, or is gone.
    pub(super) async fn delivered(&self) {
        let (records, mut progress) = (self.progress.borrow().records, self.progress.subscribe());
        let _ = progress.wait_for(|progress| progress.delivered >= records || !progress.is_attached).await;
    }

    pub(super) fn end(&self, end: JobEnd) {
        // Without the file, a later controller still gets the records, and reports the job as lost.
        let _ = serde_json::to_vec(&end).map(|text| fs::write(self.directory.join(END_FILE), text));
        self.progress.send_modify(|progress| progress.end = Some(end));
    }

    /// Waits until the controller has seen the end or is gone, and removes the job unless another may come for it.
    pub(super) async fn close(&self, is_detached: bool) {
        let mut progress = self.progress.subscribe();
        let _ = progress.wait_for(|progress| progress.is_end_delivered || !progress.is_attached).await;
        if progress.borrow().is_end_delivered || !is_detached {
            let _ = fs::remove_dir_all(&self.directory);
        }
    }
}

fn directory_of(job: &str) -> PathBuf {
    std::env::home_dir().unwrap_or_default().join(JOBS).join(job)
}
