//! Notices a run that may have started from the files of an earlier one.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::{self, File, FileTimes, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ignore::{DirEntry, WalkBuilder};
use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome, remark};
use windlass_report::format::join_list;
use windlass_report::inheritance_warning;
use windlass_runs::record::RunRecord;
use windlass_runs::run_dir::write_whole;

use super::compare::experiment::{State, set_state};
use crate::config::RunConfig;

/// The most entries that are examined in each directory tree, which may hold a dataset, and the most files that are named.
const ENTRIES_MAX: usize = 200_000;
const NAMED_MAX: usize = 3;
/// This many of the largest files are watched. A script needs longer than the interval to join and take a step.
const WATCHED_MAX: usize = 100;
const WATCH_INTERVAL: Duration = Duration::from_millis(20);
/// In the output directory, the files because of which the last comparison has stopped.
const USED_FILE: &str = ".inherited.json";

/// The files that earlier runs had left when a run began.
pub(super) struct Leftovers {
    at: SystemTime,
    files: Vec<PathBuf>,
    /// When the run first read a file that it had not changed, and the size of that file.
    reads: BTreeMap<PathBuf, (SystemTime, u64)>,
}

impl Leftovers {
    /// Notes reads during the run, which may overwrite a file later. A file system may not record reads.
    pub(super) async fn watch(&mut self) -> Infallible {
        loop {
            self.note_reads();
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    fn note_reads(&mut self) {
        for path in self.files.iter().take(WATCHED_MAX) {
            if let Ok(file) = fs::metadata(path)
                && let (Ok(modified), Ok(read)) = (file.modified(), file.accessed())
                && (modified..=read).contains(&self.at)
            {
                self.reads.entry(path.clone()).or_insert((read, file.len()));
            }
        }
    }

    /// The files that the run has read before its first step, if they are large enough to hold its weights.
    fn sources_of(mut self, record: &RunRecord) -> Vec<PathBuf> {
        self.note_reads();
        let first_step = record.initial_model().and(started(record));
        self.reads.retain(|_, &mut (read, _)| first_step.is_none_or(|step| read < step));
        let bytes: u64 = self.reads.values().map(|&(_, bytes)| bytes).sum();
        let is_large = record.initial_model().is_none_or(|model| bytes >= model.parameters);
        self.files.into_iter().filter(|file| is_large && self.reads.contains_key(file)).collect()
    }
}

fn started(record: &RunRecord) -> Option<SystemTime> {
    record.started_us().map(|at_us| UNIX_EPOCH + Duration::from_micros(at_us))
}

/// The initial weights of a series of runs.
#[derive(Default)]
pub(super) struct Independence {
    /// The output directory of a comparison, and the command of its script.
    out: PathBuf,
    command: Vec<String>,
    /// For each seed, the initial weights and the start of its first run.
    first: BTreeMap<u64, (String, SystemTime)>,
    /// The files that some run may have started from, as text.
    pub(super) shared_files: Option<String>,
}

impl Independence {
    pub(super) fn new(out: &Path, command: Vec<String>) -> Self {
        Self { out: out.to_owned(), command, ..Self::default() }
    }

    /// The series of a single script that has been started once before, to measure its step time.
    pub(super) fn after_measurement(config: &RunConfig, measurement: &RunRecord) -> Option<Self> {
        let mut this =
            Self::new(&measurement.directory, config.workload.script().map(|_| config.workload.command())?);
        this.add(measurement);
        Some(this)
    }

    /// Remembers the initial weights of a run, if it is the first of its seed.
    pub(super) fn add(&mut self, record: &RunRecord) {
        if let Some((model, started)) = record.initial_model().zip(started(record)) {
            self.first.entry(record.plan.seed).or_insert_with(|| (model.weights.clone(), started));
        }
    }

    fn has_other_start(&self, record: &RunRecord) -> bool {
        // A script that finds a complete checkpoint takes no step at all.
        let has_skipped =
            record.summary.as_ref().is_some_and(|summary| summary.steps == 0 && summary.completed);
        let first = self.first.get(&record.plan.seed);
        first.is_some_and(|(first, _)| {
            record.initial_model().map_or(has_skipped, |model| model.weights != *first)
        })
    }

    /// Checks the run that has followed the measurement.
    ///
    /// # Errors
    /// If it has continued from the files of that.
    pub(super) fn check_single(
        &self,
        record: &RunRecord,
        leftovers: Leftovers,
        config: &RunConfig,
    ) -> Outcome<()> {
        let used = names(&leftovers.sources_of(record)).filter(|_| self.has_other_start(record));
        let Some((used, step_time)) = used.zip(config.settings.emulation.step_time) else { return Ok(()) };
        Err(Failure::new(
            Exit::Input,
            format!("the run has continued from {used}, which the measurement of the step time had left"),
        )
        .with_hint(format!("remove those files, and repeat the run with `--step-time {step_time}`")))
    }

    /// Adds the files of earlier runs to the reason why a script has ended before its first step, which they may explain.
    pub(super) fn explain(&self, reason: &mut String) {
        if let Some(files) = names(&self.changed_files()) {
            *reason += &format!(
                "; if the script continues from files of earlier runs ({files}), use `{{run}}` or `--collect`"
            );
        }
    }

    /// The files that have changed since the first run began.
    fn changed_files(&self) -> Vec<PathBuf> {
        let since = self.first.values().map(|&(_, since)| since).min();
        since.map(|since| files_changed_since(&self.out, &self.command, since)).unwrap_or_default()
    }

    /// Starts to watch which files of earlier runs the next run uses.
    pub(super) fn leftovers(&self) -> Leftovers {
        let files = self.changed_files();
        for file in &files {
            // Linux records a read only if the file has changed since the previous one.
            let _ = File::open(file)
                .and_then(|file| file.set_times(FileTimes::new().set_accessed(file.metadata()?.modified()?)));
        }
        Leftovers { files, at: SystemTime::now(), reads: BTreeMap::new() }
    }

    /// Checks a run whose initial weights differ from the first of its seed. `leftovers` is `None` if it was reused.
    ///
    /// # Errors
    /// If the run has read a file of an earlier one before its first step. If there were only files that it may have used, it is marked.
    pub(super) fn check(&mut self, record: &RunRecord, leftovers: Option<Leftovers>) -> Outcome<()> {
        self.add(record);
        if let Some(leftovers) = leftovers.filter(|_| self.has_other_start(record))
            && let Some(files) = names(&leftovers.files)
        {
            record.save_inherited_files(&files)?;
            let files = leftovers.sources_of(record);
            if let Some(used) = names(&files) {
                set_state(&record.directory, State::Discarded)?;
                write_whole(&self.out, USED_FILE, &serde_json::to_string(&files).or_exit(Exit::System)?)?;
                let message = format!(
                    "a run has started from other weights than the first, and has used {used} of an earlier run"
                );
                return Err(inheritance_failure(message));
            }
        }
        if self.shared_files.is_none() {
            self.shared_files = record.inherited_files();
            self.shared_files
                .iter()
                .for_each(|files| remark(&format!("warning: {}", inheritance_warning(files))));
        }
        Ok(())
    }
}

/// Checks that the files because of which the last comparison has stopped are gone. The first run would start from them, and
/// no earlier run would reveal that.
pub(super) fn check_start(out: &Path) -> Outcome<()> {
    let list = out.join(USED_FILE);
    let mut files: Vec<PathBuf> =
        serde_json::from_slice(&fs::read(&list).unwrap_or_default()).unwrap_or_default();
    files.retain(|file| file.exists());
    if let Some(files) = names(&files) {
        return Err(inheritance_failure(format!("the first run could start from {files} of an earlier run")));
    }
    let _ = fs::remove_file(list);
    Ok(())
}

fn inheritance_failure(message: String) -> Failure {
    Failure::new(Exit::Input, message)
        .with_hint("remove those files, and then give each run its own directory with `{run}`, or name them with `--collect`")
        .with_hint("if the script does not load weights from them, remove them and seed its model with `windlass.seed()`")
}

/// The files that have changed in the working directory, or in a path among the script's arguments, largest first.
fn files_changed_since(out: &Path, command: &[String], since: SystemTime) -> Vec<PathBuf> {
    let identity = |file: Metadata| (file.dev(), file.ino());
    // The output of this command may be redirected to a file.
    let own = [out, Path::new("/dev/stdout"), Path::new("/dev/stderr")];
    let own = own.map(|path| fs::metadata(path).ok().map(identity));
    let is_of_script = move |entry: &DirEntry| {
        !["__pycache__", ".git"].iter().any(|&name| entry.file_name() == name)
            && !own.contains(&entry.metadata().ok().map(identity))
    };
    let named = command.iter().skip(1).filter_map(|word| word.rsplit('=').next());
    let roots =
        named.filter(|word| word.starts_with("..") || word.starts_with('/') && *word != "/").chain(["."]);
    let walk = |root| {
        WalkBuilder::new(root).standard_filters(false).filter_entry(is_of_script).build().take(ENTRIES_MAX)
    };
    let changed: BTreeSet<(u64, PathBuf)> = roots
        .flat_map(walk)
        .flatten()
        .filter_map(|entry| {
            let file = entry.metadata().ok().filter(Metadata::is_file)?;
            (file.modified().ok()? >= since).then(|| (file.len(), entry.into_path()))
        })
        .collect();
    changed.into_iter().rev().map(|(_, path)| path).collect()
}

/// Names the first of these files.
fn names(files: &[PathBuf]) -> Option<String> {
    let name = |path: &PathBuf| path.strip_prefix(".").unwrap_or(path).display().to_string();
    let mut names = Vec::from_iter(files.iter().take(NAMED_MAX).map(name));
    names.extend((files.len() > NAMED_MAX).then(|| format!("{} more", files.len() - NAMED_MAX)));
    (!names.is_empty()).then(|| join_list(&names))
}
