//! Finds the finished run of an experiment, or a directory for a new one. It never deletes a finished run.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, FileTimes};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use windlass_checkpoint::file_digest;
use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_process::{OrExit, Outcome, remark};
use windlass_report::Outcome as RunStatus;
use windlass_runs::run_dir::{self, MODEL_FILE, PLAN_FILE, discovery, privacy, read_plan};

use crate::args::Flag;
use crate::config::RunConfig;

/// The file in a run directory that holds a [`Record`].
const RECORD_FILE: &str = "outcome.json";
/// Marks a run that a comparison has started. Without a record, any other finished run may be the user's own.
const STARTED_FILE: &str = ".compared";

const FORMAT: u32 = 4;
/// Runs of earlier formats are not reused, because their clock may include loading the data.
const SCRIPT_FORMAT_MIN: u32 = 3;
const BUILT_IN_FORMAT_MIN: u32 = 2;

/// The hash of each file's content, by path.
pub(super) type FileHashes = BTreeMap<String, String>;

/// What a finished run must match to be reused.
#[derive(Debug)]
pub(super) enum Key {
    /// The plan of a built-in model, which includes a fingerprint of the data. Its name and format are ignored.
    Plan(Box<Plan>),
    Script(Value),
}

impl Key {
    /// Identifies a script's run without starting the script: by its settings, its working directory, the files that its
    /// command names, and the paths of `--collect`, without which it may have read the files of another run.
    pub(super) fn for_script(
        config: &RunConfig,
        command: &[OsString],
        collected: &[PathBuf],
    ) -> Outcome<Self> {
        // The draft covers the defaults. The flags cover settings that depend on what the script declares.
        // The metric does not affect training, so it can be corrected afterward.
        let draft = Plan { metric: None, ..config.draft("any")? }.to_text();
        let flags = config
            .given
            .filter(|flag| [Flag::Seed, Flag::Metric].iter().all(|other| other.to_string() != flag));
        let mut settings = json!({
            "command": config.workload.command(), "flags": flags, "draft": draft, "client_updates": config.client_updates
        });
        if let Some(factor) = config.lr_factor {
            settings["lr_factor"] = factor.into();
        }
        let values = command.iter().filter_map(|word| Some(word.to_str()?.split_once('=')?.1.into()));
        let files = hash_files(command.iter().map(PathBuf::from).chain(values));
        let directory = std::env::current_dir().unwrap_or_default().to_string_lossy().into_owned();
        let collected = Vec::from_iter(collected.iter().map(|path| path.to_string_lossy()));
        Ok(Self::Script(
            json!({ "settings": settings, "directory": directory, "files": files, "collect": collected }),
        ))
    }
}

/// What has become of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    /// It has a result, and its comparison is unfinished.
    Ended,
    /// It is part of a finished comparison.
    Reported,
    /// Its result does not count, because it was repeated or cannot be compared.
    Discarded,
}

/// How a run ended, and what it depended on.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// 0 in the first format, which had no number.
    #[serde(default)]
    format: u32,
    pub(super) ended: RunStatus,
    /// `None` before format 4.
    pub(super) state: Option<State>,
    /// The key of a script's run.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    key: Value,
    /// The hosts of `--hosts`.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    hosts: Value,
    /// The user's modules that the script or the aggregation rule imported.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) sources: FileHashes,
}

impl Record {
    fn is_reusable(&self, directory: &Path, key: &Key, time_limit: Option<Duration>) -> bool {
        let is_final = match self.ended {
            RunStatus::Completed | RunStatus::Diverged { .. } => true,
            RunStatus::TimedOut { after_s } => time_limit.is_some_and(|limit| after_s >= limit.as_secs()),
            RunStatus::Failed { .. } => false,
        };
        let format_min = if matches!(key, Key::Plan(_)) { BUILT_IN_FORMAT_MIN } else { SCRIPT_FORMAT_MIN };
        is_final
            && self.state != Some(State::Discarded)
            && (format_min..=FORMAT).contains(&self.format)
            && hash_files(self.sources.keys().map(PathBuf::from)) == self.sources
            && match key {
                Key::Plan(plan) => run_dir::read_plan(&directory.join(PLAN_FILE)).is_ok_and(|mut stored| {
                    // The fingerprint covers the cells that were filled in. Before format 13, a table without any had no means.
                    if stored.format < 13 {
                        stored.data.schema.missing.clone_from(&plan.data.schema.missing);
                    }
                    // A run with fewer evaluations has trained the same model.
                    if stored.format < 17 {
                        stored.training.evaluate_early = plan.training.evaluate_early;
                    }
                    stored.data.schema.legacy_tables |= stored.format < 18 && plan.data.schema.legacy_tables;
                    Plan { name: plan.name.clone(), format: plan.format, ..stored }.to_text()
                        == plan.to_text()
                }),
                Key::Script(key) => self.key == *key,
            }
    }
}

/// The directories `base`, `base.2`, `base.3` and so on that exist, and the first that does not. There may be gaps,
/// because the best trial of a search is moved.
fn numbered(base: &Path) -> (Vec<PathBuf>, PathBuf) {
    let nth = |number: u32| {
        if number == 1 { base.to_owned() } else { base.with_added_extension(number.to_string()) }
    };
    let siblings = base.parent().and_then(|parent| fs::read_dir(parent).ok()).into_iter().flatten().flatten();
    let numbers = siblings.filter_map(|entry| entry.path().extension()?.to_str()?.parse().ok());
    let existing = BTreeSet::from_iter(numbers.chain([1])).into_iter().map(nth).filter(|path| path.exists());
    (existing.collect(), (1..u32::MAX).map(nth).find(|path| !path.exists()).unwrap_or_default())
}

/// Looks for matching runs in `base`, `base.2`, `base.3` and so on.
pub(super) fn find(
    base: &Path,
    (key, hosts): (&Key, &Value),
    time_limit: Option<Duration>,
) -> Outcome<Vec<(PathBuf, Record)>> {
    let mut found = Vec::new();
    for directory in numbered(base).0 {
        if let Some(record) = read_record(&directory)?
            && record.hosts == *hosts
            && record.is_reusable(&directory, key, time_limit)
        {
            found.push((directory, record));
        }
    }
    Ok(found)
}

/// Frees the first of those directories whose run left no result, or names the next one.
pub(super) async fn free_directory(base: &Path) -> Outcome<PathBuf> {
    let lacks_result = |directory: &PathBuf| match read_record(directory) {
        Ok(None) if directory.join(STARTED_FILE).exists() => true,
        Ok(None | Some(Record { ended: RunStatus::Failed { .. }, .. })) => {
            !directory.join(MODEL_FILE).exists()
        }
        _ => false,
    };
    let (existing, next) = numbered(base);
    let Some(directory) = existing.into_iter().find(lacks_result) else { return Ok(next) };
    discovery::check_not_running(&directory).await?;
    if let Ok(plan) = read_plan(&directory.join(PLAN_FILE))
        && let Some(spent) = privacy::spent(&directory, &plan).filter(|spent| spent.releases > 0)
    {
        let run = directory.display();
        remark(&format!(
            "warning: replacing the unfinished run {run}, which has spent {spent} in addition to the new one \
             [privacy-across-runs]"
        ));
    }
    fs::remove_dir_all(&directory)
        .or_fail(Exit::System, format!("could not remove {}", directory.display()))?;
    Ok(directory)
}

/// Records how a run has ended.
pub(super) fn store(
    directory: &Path,
    (key, hosts): (Key, Value),
    sources: FileHashes,
    status: &RunStatus,
) -> Outcome<()> {
    let key = if let Key::Script(key) = key { key } else { Value::Null };
    write_record(
        directory,
        &Record { format: FORMAT, ended: status.clone(), state: Some(State::Ended), key, hosts, sources },
    )
}

/// Records that a run is about to start, so that it is replaced if it is interrupted.
pub(super) fn begin(directory: &Path) -> Outcome<()> {
    run_dir::create(directory)?;
    run_dir::write_whole(directory, STARTED_FILE, "")
}

/// Records what has become of a run, unless it has been moved or removed.
pub(crate) fn set_state(directory: &Path, state: State) -> Outcome<()> {
    match read_record(directory)? {
        Some(record) if record.state != Some(state) => {
            write_record(directory, &Record { state: Some(state), ..record })
        }
        _ => Ok(()),
    }
}

/// Whether a comparison has left this run without a result that counts.
pub(crate) fn is_left_over(directory: &Path) -> bool {
    read_record(directory).is_ok_and(|record| {
        record.map_or(directory.join(STARTED_FILE).exists(), |record| record.state == Some(State::Discarded))
    })
}

/// Discards a run that has used another version of this file, so that no report ranks it with later runs.
pub(crate) fn discard_if_edited(directory: &Path, file: &str) -> Outcome<()> {
    let used = read_record(directory)?.and_then(|mut record| record.sources.remove(file));
    let is_edited = used.is_some() && used != hash_files([file.into()].into_iter()).remove(file);
    if is_edited { set_state(directory, State::Discarded) } else { Ok(()) }
}

fn write_record(directory: &Path, record: &Record) -> Outcome<()> {
    run_dir::write_whole(directory, RECORD_FILE, &serde_json::to_string(record).or_exit(Exit::System)?)
}

fn read_record(directory: &Path) -> Outcome<Option<Record>> {
    let file = directory.join(RECORD_FILE);
    let Ok(text) = fs::read_to_string(&file) else { return Ok(None) };
    serde_json::from_str(&text).or_fail(Exit::Input, format!("{} is invalid", file.display()))
}

/// Hashes those of the paths that are readable regular files.
pub(super) fn hash_files(paths: impl Iterator<Item = PathBuf>) -> FileHashes {
    let hash = |path: PathBuf| {
        let accessed = path.metadata().ok().filter(fs::Metadata::is_file)?.accessed();
        let digest = file_digest(&path).ok()?;
        // Whether a run has read the file of an earlier one shows in its access time.
        let _ = accessed.and_then(|at| File::open(&path)?.set_times(FileTimes::new().set_accessed(at)));
        Some((path.to_string_lossy().into_owned(), digest))
    };
    paths.filter_map(hash).collect()
}
