//! Keeps the files that a script writes in one run of a comparison away from its other runs.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use serde::{Deserialize, Serialize};
use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome};

use super::{create, write_whole};

/// The subdirectory of a run that `{run}` stands for, and that receives the paths of `--collect`.
pub const OUTPUT: &str = "output";
/// Exists in a comparison's directory while a script may write to the paths that it lists.
const CLAIM_FILE: &str = ".collecting.json";
/// Receives the files of runs that have no result. Their own directories are replaced when they are repeated.
const UNFINISHED: &str = "unfinished";

/// The paths of `--collect`. Every host handles its own copies of them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Collection {
    /// The directory of the comparison.
    pub out: PathBuf,
    pub paths: Vec<PathBuf>,
}

/// What a host does with a [`Collection`], for the run in a directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CollectionStep {
    Begin(PathBuf),
    End(PathBuf),
}

impl Collection {
    /// Makes sure that none of the paths exists. Those that an unfinished run has left are set aside.
    ///
    /// # Errors
    /// If one exists for another reason, or overlaps with the comparison's directory.
    pub fn check(&self) -> Outcome<()> {
        let claim = fs::read(self.out.join(CLAIM_FILE)).unwrap_or_default();
        let claimed: Vec<PathBuf> = serde_json::from_slice(&claim).unwrap_or_default();
        let mut numbered = (1..u64::MAX).map(|number| self.out.join(UNFINISHED).join(number.to_string()));
        let aside = numbered.find(|directory| !directory.exists()).unwrap_or_default();
        let out = absolute(&self.out);
        for path in &self.paths {
            let (flag, full) = (format!("`--collect {}`", path.display()), absolute(path));
            if out.starts_with(&full) || full.starts_with(&out) {
                return Err(Failure::usage(format!(
                    "{flag} overlaps with the output directory {}",
                    self.out.display()
                ))
                .with_hint("choose another one with `--out`"));
            }
            if claimed.contains(&full) {
                move_into(path, &aside)?;
            }
            if exists(path) {
                return Err(Failure::usage(format!(
                    "{flag} already exists, so the first run could start from it"
                ))
                .with_hint("move or delete it; `compare` moves only what its own runs have written"));
            }
        }
        self.release();
        Ok(())
    }

    /// # Errors
    /// As [`Self::check`], or if a file cannot be moved.
    pub fn take(&self, step: &CollectionStep) -> Outcome<()> {
        match step {
            CollectionStep::Begin(run) => {
                self.check()?;
                // The first host has removed an unfinished run of this name, but the others still have their part.
                let _ = fs::remove_dir_all(run.join(OUTPUT));
                if !self.paths.is_empty() {
                    let paths = Vec::from_iter(self.paths.iter().map(|path| absolute(path)));
                    create(&self.out)?;
                    write_whole(&self.out, CLAIM_FILE, &serde_json::to_string(&paths).or_exit(Exit::Usage)?)?;
                }
            }
            CollectionStep::End(run) => {
                self.paths.iter().try_for_each(|path| move_into(path, &run.join(OUTPUT)))?;
                self.release();
            }
        }
        Ok(())
    }

    fn release(&self) {
        let _ = fs::remove_file(self.out.join(CLAIM_FILE));
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Moves a path, if it exists, to the same place below `directory`. It never replaces anything there.
fn move_into(path: &Path, directory: &Path) -> Outcome<()> {
    if !exists(path) {
        return Ok(());
    }
    let names = path.components().filter(|part| matches!(part, Component::Normal(_)));
    let mut target = directory.join(PathBuf::from_iter(names));
    while exists(&target) {
        target.add_extension("collected");
    }
    target.parent().into_iter().try_for_each(create)?;
    let moved = fs::rename(path, &target).or_else(|error| {
        // Between file systems, `mv` copies a whole tree with its links and permissions.
        let has_copied = error.kind() == ErrorKind::CrossesDevices
            && Command::new("mv").arg("--").arg(path).arg(&target).status()?.success();
        if has_copied { io::Result::Ok(()) } else { Err(error) }
    });
    moved.or_fail(Exit::System, format!("could not move {} to {}", path.display(), target.display()))
}
