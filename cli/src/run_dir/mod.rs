//! Gives each run a name and a directory of its own, and names the files in it.

pub(crate) mod clients_file;
pub(crate) mod discovery;
pub(crate) mod model_file;
pub(crate) mod summary;
pub(crate) mod tensorboard;

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use windlass_checkpoint::write_file;
use windlass_common::exit::Exit;
use windlass_common::plan::{Plan, TEXT_BYTES_MAX};
pub(crate) use windlass_ps::{CHECKPOINTS, DECISIONS_FILE, EVENTS_FILE, MODEL_FILE, PLAN_FILE, SUMMARY_FILE};

use crate::error::{Failure, OrExit, Outcome};

/// Where runs are kept, unless a directory is named.
pub(crate) const RUNS: &str = "runs";
/// The values with the best evaluation, if those are not the last.
pub(crate) const BEST_FILE: &str = "best.safetensors";
/// A line for each evaluation.
pub(crate) const EVALUATIONS_FILE: &str = "evaluations.jsonl";
/// The curves and settings for TensorBoard.
pub(crate) const TENSORBOARD_FILE: &str = "events.out.tfevents.windlass";
/// The file that holds the address of server 0 while the run is under way.
pub(crate) const COORDINATOR_FILE: &str = "coordinator";
/// The file with the observer's identity for such a run.
pub(crate) const OBSERVER_FILE: &str = "observer.pem";
/// The folder of a run directory that holds the output of the processes.
pub(crate) const LOGS: &str = "logs";

/// The name and directory that a run is to have.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Place {
    /// This directory, under this name.
    Named { name: String, path: PathBuf },
    /// The first that is free of `BASE-1`, `BASE-2` and so on, in this folder.
    Numbered { base: String, folder: PathBuf },
}

impl Place {
    /// The name and directory that the flags give. `base` is the default name of a run.
    ///
    /// # Errors
    /// If the directory has no name that a run could have.
    pub(crate) fn of(name: Option<&str>, directory: Option<&Path>, base: &str) -> Outcome<Self> {
        match (name, directory) {
            (Some(name), Some(path)) => Ok(Self::Named { name: name.to_owned(), path: path.to_owned() }),
            (Some(name), None) => Ok(Self::Named { name: name.to_owned(), path: Path::new(RUNS).join(name) }),
            (None, None) => Ok(Self::Numbered { base: without_number(base).to_owned(), folder: RUNS.into() }),
            (None, Some(path)) => {
                let name = path.file_name().and_then(|name| name.to_str()).ok_or_else(|| {
                    Failure::usage(format!("--run-dir {} gives the run no name; add --name", path.display()))
                })?;
                Ok(Self::Named { name: name.to_owned(), path: path.to_owned() })
            }
        }
    }

    /// The name as far as it is known before the directory is made.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Named { name, .. } => name,
            Self::Numbered { base, .. } => base,
        }
    }

    /// Makes the directory, and returns the name of the run and the path.
    ///
    /// # Errors
    /// If it holds a run already, or cannot be made.
    pub(crate) fn claim(&self) -> Outcome<(String, PathBuf)> {
        match self {
            Self::Named { name, path } => {
                let files = [PLAN_FILE, EVENTS_FILE, DECISIONS_FILE, MODEL_FILE, SUMMARY_FILE];
                if let Some(found) = files.iter().find(|file| path.join(file).exists()) {
                    let what = format!("{} holds a run already ({found})", path.display());
                    return Err(Failure::usage(format!(
                        "{what}; choose another --run-dir or --name, or remove it"
                    )));
                }
                make(path)?;
                Ok((name.clone(), path.clone()))
            }
            Self::Numbered { base, folder } => {
                make(folder)?;
                for number in 1_u64.. {
                    let name = format!("{base}-{number}");
                    let path = folder.join(&name);
                    // `create_dir` fails if the directory exists, so that two runs that start at once do not
                    // share it.
                    match fs::create_dir(&path) {
                        Ok(()) => return Ok((name, path)),
                        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                        Err(error) => return Err(error).or_fail(Exit::System, could_not_make(&path)),
                    }
                }
                unreachable!("there are more numbers than directories")
            }
        }
    }
}

/// Reads and checks the plan in a file.
///
/// # Errors
/// Names the file, and says what is wrong with it.
pub(crate) fn read_plan(file: &Path) -> Outcome<Plan> {
    let unreadable = || format!("could not read the plan {}", file.display());
    let length = std::fs::metadata(file).or_fail(Exit::Input, unreadable())?.len();
    if length > TEXT_BYTES_MAX as u64 {
        let found = format!("{} has {length} bytes; a plan has at most {TEXT_BYTES_MAX}", file.display());
        return Err(Failure::new(Exit::Input, found));
    }
    let text = std::fs::read_to_string(file).or_fail(Exit::Input, unreadable())?;
    Plan::parse(&text).or_fail(Exit::Input, file.display())
}

/// Writes a file of a run directory, whole or not at all.
///
/// # Errors
/// If it cannot be written. An earlier file of this name then stays as it was.
pub(crate) fn write_whole(directory: &Path, name: &str, text: &str) -> Outcome<()> {
    let path = directory.join(name);
    write_file(&path, &[text.as_bytes()]).or_fail(Exit::System, format!("could not write {}", path.display()))
}

fn make(path: &Path) -> Outcome<()> {
    fs::create_dir_all(path).or_fail(Exit::System, could_not_make(path))
}

fn could_not_make(path: &Path) -> String {
    format!("could not make the directory {}", path.display())
}

/// A name without the number that an earlier run was given.
fn without_number(name: &str) -> &str {
    match name.rsplit_once('-') {
        Some((base, number)) if !base.is_empty() && number.parse::<u64>().is_ok() => base,
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_without_a_name_get_the_next_number() {
        let folder = tempfile::tempdir().unwrap();
        let place = |base: &str| Place::Numbered { base: base.into(), folder: folder.path().join("runs") };
        let names: Vec<String> = (0..3).map(|_| place("a-sync").claim().unwrap().0).collect();
        assert_eq!(names, ["a-sync-1", "a-sync-2", "a-sync-3"]);
        assert_eq!(place("b").claim().unwrap().0, "b-1");
        assert!(folder.path().join("runs/b-1").is_dir());
    }

    #[test]
    fn runs_that_start_at_once_get_different_names() {
        let folder = tempfile::tempdir().unwrap();
        let place = Place::Numbered { base: "x".into(), folder: folder.path().into() };
        let names: std::collections::BTreeSet<String> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..16).map(|_| scope.spawn(|| place.claim().unwrap().0)).collect();
            threads.into_iter().map(|t| t.join().unwrap()).collect()
        });
        assert_eq!(names.len(), 16);
    }

    #[test]
    fn a_directory_with_a_run_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("mine");
        let place = Place::of(None, Some(&path), "base").unwrap();
        assert_eq!(place.claim().unwrap(), ("mine".to_owned(), path.clone()));
        fs::write(path.join(EVENTS_FILE), "").unwrap();
        let failure = place.claim().unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.message().contains("holds a run already (events.jsonl)"));
    }

    #[test]
    fn a_file_is_written_whole_or_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        write_whole(folder.path(), PLAN_FILE, "first").unwrap();
        write_whole(folder.path(), PLAN_FILE, "second").unwrap();
        assert_eq!(fs::read_to_string(folder.path().join(PLAN_FILE)).unwrap(), "second");
        // If the new file cannot be put in place, the old one stays, and nothing else.
        fs::create_dir(folder.path().join(LOGS)).unwrap();
        assert_eq!(write_whole(folder.path(), LOGS, "third").unwrap_err().exit, Exit::System);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
    }

    #[test]
    fn names_come_from_flags_or_the_directory() {
        let of = |name, path: Option<&str>| Place::of(name, path.map(Path::new), "2nn-sync-7");
        assert_eq!(of(Some("n"), Some("d")).unwrap(), Place::Named { name: "n".into(), path: "d".into() });
        assert_eq!(of(Some("n"), None).unwrap(), Place::Named { name: "n".into(), path: "runs/n".into() });
        assert_eq!(of(None, Some("x/d/")).unwrap().name(), "d");
        let numbered = Place::Numbered { base: "2nn-sync".into(), folder: "runs".into() };
        assert_eq!(of(None, None).unwrap(), numbered);
        assert!(of(None, Some("..")).is_err());
        assert_eq!(without_number("7"), "7");
        assert_eq!(without_number("a-b"), "a-b");
    }
}
