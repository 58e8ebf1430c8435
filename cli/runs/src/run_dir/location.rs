//! Gives each new run a name and a directory of its own.

use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome};

use super::{DECISIONS_FILE, EVENTS_FILE, MODEL_FILE, PLAN_FILE, RUNS, SUMMARY_FILE, create};

/// The name and the directory that a run is to have.
#[derive(Clone, Debug, PartialEq)]
pub enum RunLocation {
    Named {
        name: String,
        directory: PathBuf,
    },
    /// The first of `BASE-1`, `BASE-2` and so on that is free in `parent`.
    Numbered {
        base: String,
        parent: PathBuf,
    },
}

impl RunLocation {
    /// Combines `--name` and `--run-dir`. `base` is the default name.
    ///
    /// # Errors
    /// If no name follows from the directory.
    pub fn new(name: Option<&str>, directory: Option<&Path>, base: &str) -> Outcome<Self> {
        let (name, directory) = match (name, directory) {
            (None, None) => {
                return Ok(Self::Numbered { base: without_number(base).to_owned(), parent: RUNS.into() });
            }
            (Some(name), None) => (name, Path::new(RUNS).join(name)),
            (name, Some(directory)) => {
                let name =
                    name.or(directory.file_name().and_then(|name| name.to_str())).ok_or_else(|| {
                        Failure::usage(format!(
                            "cannot name a run after the directory {}",
                            directory.display()
                        ))
                        .with_hint("use a subdirectory, such as runs/first")
                    })?;
                (name, directory.to_owned())
            }
        };
        Ok(Self::Named { name: name.to_owned(), directory })
    }

    /// The name, without the number that it may get.
    pub fn name(&self) -> &str {
        let (Self::Named { name, .. } | Self::Numbered { base: name, .. }) = self;
        name
    }

    /// Checks that the directory holds no run.
    pub fn check_is_free(&self) -> Outcome<()> {
        let Self::Named { directory, .. } = self else { return Ok(()) };
        let files = [PLAN_FILE, EVENTS_FILE, DECISIONS_FILE, MODEL_FILE, SUMMARY_FILE];
        match files.iter().find(|file| directory.join(file).exists()) {
            Some(found) => {
                Err(Failure::usage(format!("{} already holds a run ({found})", directory.display()))
                    .with_hint(
                        "resume it with `--resume`, choose another `--run-dir` or `--name`, or remove it",
                    ))
            }
            None => Ok(()),
        }
    }

    /// Creates the directory, and returns the run's name and path.
    ///
    /// # Errors
    /// If the directory already holds a run, or cannot be created.
    pub fn claim(&self) -> Outcome<(String, PathBuf)> {
        match self {
            Self::Named { name, directory } => {
                super::aborted_start::discard(directory)?;
                self.check_is_free()?;
                create(directory)?;
                Ok((name.clone(), directory.clone()))
            }
            Self::Numbered { base, parent } => {
                create(parent)?;
                for number in 1_u64.. {
                    let name = format!("{base}-{number}");
                    let directory = parent.join(&name);
                    // `create_dir` fails if the directory exists, so two runs that start together cannot share one.
                    match std::fs::create_dir(&directory)
                        .and_then(|()| windlass_checkpoint::sync_parent(&directory))
                    {
                        Ok(()) => return Ok((name, directory)),
                        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                        Err(error) => {
                            let context = format!("could not create the directory {}", directory.display());
                            return Err(error).or_fail(Exit::System, context);
                        }
                    }
                }
                unreachable!("there are more numbers than directories")
            }
        }
    }
}

/// A name for the runs of a command: its first argument that is a file or directory, or else its program.
pub fn script_name(command: &[OsString]) -> String {
    // A report can be made in another directory.
    let is_script = |path: &Path| path.exists() || path.extension().is_some_and(|it| it == "py");
    let word = command.iter().skip(1).find(|word| is_script(Path::new(word))).or(command.first());
    let stem = word.and_then(|word| Path::new(word).file_stem()).and_then(OsStr::to_str).unwrap_or("script");
    stem.chars().take(100).map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' }).collect()
}

/// Strips the number that an earlier run was given.
fn without_number(name: &str) -> &str {
    match name.rsplit_once('-') {
        Some((base, number)) if !base.is_empty() && number.parse::<u64>().is_ok() => base,
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn unnamed_runs_get_consecutive_numbers_even_if_they_start_together() {
        let root = tempfile::tempdir().unwrap();
        let location = RunLocation::Numbered { base: "x".into(), parent: root.path().join("runs") };
        let names: BTreeSet<String> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..16).map(|_| scope.spawn(|| location.claim().unwrap().0)).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert_eq!(names, (1..=16).map(|number| format!("x-{number}")).collect());
        assert!(root.path().join("runs/x-1").is_dir());
    }

    #[test]
    fn a_directory_with_a_run_is_not_reused() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("mine");
        let location = RunLocation::new(None, Some(&directory), "base").unwrap();
        assert_eq!(location.claim().unwrap(), ("mine".to_owned(), directory.clone()));
        std::fs::write(directory.join(EVENTS_FILE), "").unwrap();
        let failure = location.claim().unwrap_err();
        assert!(
            failure.exit == Exit::Usage && failure.message().contains("already holds a run (events.jsonl)")
        );
    }

    #[test]
    fn name_and_directory_default_to_each_other() {
        let new =
            |name, directory: Option<&str>| RunLocation::new(name, directory.map(Path::new), "2nn-sync-7");
        let named = |directory: &str| RunLocation::Named { name: "n".into(), directory: directory.into() };
        assert_eq!(new(Some("n"), Some("d")).unwrap(), named("d"));
        assert_eq!(new(Some("n"), None).unwrap(), named("runs/n"));
        assert_eq!(new(None, Some("x/n/")).unwrap(), named("x/n"));
        assert_eq!(
            new(None, None).unwrap(),
            RunLocation::Numbered { base: "2nn-sync".into(), parent: "runs".into() }
        );
        assert!(new(None, Some("..")).is_err());
        assert_eq!(["7", "a-b"].map(without_number), ["7", "a-b"]);
    }
}
