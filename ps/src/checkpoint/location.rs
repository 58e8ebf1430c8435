//! Gives each run a dedicated directory within a checkpoint location that several runs may share.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use windlass_checkpoint::{create_directory, list, open, sync_parent, write_file};

use crate::coordinator::has_run_started;
use crate::run::directory::CHECKPOINTS_DIRECTORY;

/// The name of the file in a run directory that records the checkpoint location, if checkpoints are stored
/// elsewhere.
pub const CHECKPOINT_LOCATION_FILE: &str = "checkpoints.location";

/// Returns a run's checkpoint location, or `None` if its checkpoints are in the run directory.
pub fn checkpoint_location(run_directory: &Path) -> Option<String> {
    let text = fs::read_to_string(run_directory.join(CHECKPOINT_LOCATION_FILE)).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Finds or creates this run's checkpoint directory under the `given` location, checks that it is writable,
/// and records it in the run directory.
///
/// # Errors
/// If the location cannot store checkpoints, or if the run has checkpoints elsewhere and none in this
/// location.
pub fn claim_checkpoint_location(run_directory: &Path, name: &str, given: &str) -> anyhow::Result<String> {
    let error_context = || format!("cannot store checkpoints in `--checkpoints {given}`");
    let root = absolute_location(given).with_context(error_context)?;
    let location = match checkpoint_location(run_directory) {
        Some(known) if known == root || parent_location(&known) == root => known,
        known if has_run_started(run_directory) => {
            match find_existing_checkpoints(run_directory, known, &root)? {
                Some(found) => found,
                None => claim_unique_directory(&root, name).with_context(error_context)?,
            }
        }
        _ => claim_unique_directory(&root, name).with_context(error_context)?,
    };
    open(&location)?.probe().with_context(error_context)?;
    write_file(&run_directory.join(CHECKPOINT_LOCATION_FILE), &[location.as_bytes(), b"\n"])
        .with_context(|| format!("could not write {CHECKPOINT_LOCATION_FILE}"))?;
    Ok(location)
}

/// Checks that checkpoints can be written to the `given` location.
///
/// # Errors
/// If the location is invalid or not writable.
pub fn check_checkpoint_location(given: &str) -> anyhow::Result<()> {
    let error_context = || format!("cannot store checkpoints in `--checkpoints {given}`");
    let root = absolute_location(given).with_context(error_context)?;
    open(&root).and_then(|store| store.probe()).with_context(error_context)
}

/// Makes a location absolute, so that the run can be resumed from any working directory.
fn absolute_location(given: &str) -> anyhow::Result<String> {
    let root = match given.contains("://") {
        true => given.to_owned(),
        false => std::path::absolute(given)?.to_str().context("the path is not valid UTF-8")?.to_owned(),
    };
    Ok(root.trim_end_matches('/').to_owned())
}

fn parent_location(location: &str) -> &str {
    location.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// Returns the location of a started run's checkpoints, if they are under `root`. For backward compatibility,
/// they may also be directly in `root`.
fn find_existing_checkpoints(
    run_directory: &Path,
    known: Option<String>,
    root: &str,
) -> anyhow::Result<Option<String>> {
    let has_checkpoints = |location: &str| anyhow::Ok(!list(&*open(location)?)?.is_empty());
    let moved = known.as_ref().and_then(|known| known.rsplit_once('/'));
    let moved = moved.map(|(_, directory)| format!("{root}/{directory}"));
    for location in [Some(root.to_owned()), moved].into_iter().flatten() {
        if has_checkpoints(&location)? {
            return Ok(Some(location));
        }
    }
    let before = known.unwrap_or_else(|| run_directory.join(CHECKPOINTS_DIRECTORY).display().to_string());
    ensure!(
        !has_checkpoints(&before).unwrap_or(false),
        "`--checkpoints {root}` has no checkpoint of this run; hint: move the checkpoints in {before} \
         there first, or omit the flag"
    );
    Ok(None)
}

/// Returns a directory under `root` that no other run uses.
fn claim_unique_directory(root: &str, name: &str) -> anyhow::Result<String> {
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    let name: String = name.chars().map(|letter| if plain(letter) { letter } else { '-' }).collect();
    if root.contains("://") {
        // An object store has no directories to claim, so a timestamp makes the name unique.
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
        return Ok(format!("{root}/{name}-{now}"));
    }
    create_directory(Path::new(root))?;
    for number in 1_u64.. {
        let directory =
            if number == 1 { format!("{root}/{name}") } else { format!("{root}/{name}-{number}") };
        match fs::create_dir(&directory) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => {
                created.and_then(|()| sync_parent(Path::new(&directory)))?;
                return Ok(directory);
            }
        }
    }
    unreachable!("some directory suffix is always unused")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DECISIONS_FILE;

    /// Creates a run directory in `directory`, optionally marked as started.
    fn create_run_directory(directory: &Path, name: &str, is_started: bool) -> std::path::PathBuf {
        let run = directory.join(name);
        fs::create_dir_all(&run).unwrap();
        if is_started {
            fs::write(run.join(DECISIONS_FILE), "{}\n").unwrap();
        }
        run
    }

    fn create_checkpoint(location: &str) {
        fs::create_dir_all(format!("{location}/checkpoint-00000001")).unwrap();
        fs::write(format!("{location}/checkpoint-00000001/manifest"), "").unwrap();
    }

    #[test]
    fn runs_sharing_a_location_get_separate_directories() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("place").display().to_string();
        let claim = |run: &Path| claim_checkpoint_location(run, "mine 1", &root).unwrap();
        let [first, second] = ["a", "b"].map(|name| create_run_directory(directory.path(), name, false));
        assert_eq!([claim(&first), claim(&second)], [format!("{root}/mine-1"), format!("{root}/mine-1-2")]);
        assert_eq!(checkpoint_location(&second), Some(format!("{root}/mine-1-2")));
        create_run_directory(directory.path(), "b", true);
        for given in [root.clone(), format!("{root}/"), format!("{root}/mine-1-2")] {
            let again = claim_checkpoint_location(&second, "mine 1", &given).unwrap();
            assert_eq!(again, format!("{root}/mine-1-2"), "resuming with {given}");
        }
        let remote = |location: &str| claim_unique_directory(location, "x").unwrap();
        assert!(remote("s3://bucket/runs").starts_with("s3://bucket/runs/x-"));
    }

    #[test]
    fn resumed_run_finds_its_existing_checkpoints() {
        let directory = tempfile::tempdir().unwrap();
        let root = |name: &str| directory.path().join(name).display().to_string();
        let claim = |run: &Path, given: &str| claim_checkpoint_location(run, "mine", given);
        // A run with a manually started server and the legacy layout, which has checkpoints directly in the
        // location.
        let old = create_run_directory(directory.path(), "old", true);
        create_checkpoint(&root("kept"));
        assert_eq!(claim(&old, &root("kept")).unwrap(), root("kept"));
        assert_eq!(claim(&old, &root("kept")).unwrap(), root("kept"));
        let rejected = claim(&old, &root("empty")).unwrap_err().to_string();
        assert!(
            rejected.contains(&format!("move the checkpoints in {} there first", root("kept"))),
            "{rejected}"
        );
        fs::rename(root("kept"), root("moved")).unwrap();
        assert_eq!(claim(&old, &root("moved")).unwrap(), root("moved"));
        // A run that has no checkpoints yet may use any location.
        let young = create_run_directory(directory.path(), "young", true);
        assert_eq!(claim(&young, &root("empty")).unwrap(), root("empty/mine"));
    }

    #[test]
    fn unwritable_location_is_named_in_the_error() {
        let directory = tempfile::tempdir().unwrap();
        let run = create_run_directory(directory.path(), "run", false);
        let notes = directory.path().join("notes.txt").display().to_string();
        fs::write(&notes, "x").unwrap();
        for rejected in
            [check_checkpoint_location(&notes), claim_checkpoint_location(&run, "a", &notes).map(drop)]
        {
            let rejected = format!("{:#}", rejected.unwrap_err());
            assert!(
                rejected.starts_with(&format!("cannot store checkpoints in `--checkpoints {notes}`: ")),
                "{rejected}"
            );
        }
        assert_eq!(checkpoint_location(&run), None);
        assert!(check_checkpoint_location("").is_err());
    }
}
