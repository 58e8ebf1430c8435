//! Gives each run a folder of its own in a place for checkpoints that several runs may share.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use windlass_checkpoint::{create_directory, list, open, sync_parent, write_file};

use crate::coordinator::has_begun;
use crate::run::directory::CHECKPOINTS;

/// The file in a run directory that says where the checkpoints are, if not there.
pub const CHECKPOINT_LOCATION_FILE: &str = "checkpoints.location";

/// Where a run's checkpoints are, if not in its directory.
pub fn checkpoint_location(run_directory: &Path) -> Option<String> {
    let text = fs::read_to_string(run_directory.join(CHECKPOINT_LOCATION_FILE)).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// The location for the checkpoints of this run in the place that was `given`. It can be written, and is
/// noted in the run directory.
///
/// # Errors
/// If the place cannot hold checkpoints, or the run has some elsewhere and none there.
pub fn claim_checkpoint_location(run_directory: &Path, name: &str, given: &str) -> anyhow::Result<String> {
    let cannot = || format!("cannot store checkpoints in `--checkpoints {given}`");
    let place = absolute(given).with_context(cannot)?;
    let location = match checkpoint_location(run_directory) {
        Some(known) if known == place || above(&known) == place => known,
        known if has_begun(run_directory) => match of_begun(run_directory, known, &place)? {
            Some(found) => found,
            None => own_folder(&place, name).with_context(cannot)?,
        },
        _ => own_folder(&place, name).with_context(cannot)?,
    };
    open(&location)?.try_out().with_context(cannot)?;
    write_file(&run_directory.join(CHECKPOINT_LOCATION_FILE), &[location.as_bytes(), b"\n"])
        .with_context(|| format!("could not write {CHECKPOINT_LOCATION_FILE}"))?;
    Ok(location)
}

/// Checks that checkpoints can be written to a place.
///
/// # Errors
/// If they cannot.
pub fn check_checkpoint_location(given: &str) -> anyhow::Result<()> {
    let cannot = || format!("cannot store checkpoints in `--checkpoints {given}`");
    let place = absolute(given).with_context(cannot)?;
    open(&place).and_then(|store| store.try_out()).with_context(cannot)
}

/// The place, wherever a process that goes on with the run is started.
fn absolute(given: &str) -> anyhow::Result<String> {
    let place = match given.contains("://") {
        true => given.to_owned(),
        false => std::path::absolute(given)?.to_str().context("the path is not valid UTF-8")?.to_owned(),
    };
    Ok(place.trim_end_matches('/').to_owned())
}

fn above(location: &str) -> &str {
    location.rsplit_once('/').map_or("", |(above, _)| above)
}

/// The checkpoints of a run that has begun, if they are in this place. Earlier releases kept them in the place
/// itself.
fn of_begun(run_directory: &Path, known: Option<String>, place: &str) -> anyhow::Result<Option<String>> {
    let holds_some = |location: &str| anyhow::Ok(!list(&*open(location)?)?.is_empty());
    let moved = known.as_ref().and_then(|known| known.rsplit_once('/'));
    let moved = moved.map(|(_, folder)| format!("{place}/{folder}"));
    for location in [Some(place.to_owned()), moved].into_iter().flatten() {
        if holds_some(&location)? {
            return Ok(Some(location));
        }
    }
    let before = known.unwrap_or_else(|| run_directory.join(CHECKPOINTS).display().to_string());
    ensure!(
        !holds_some(&before).unwrap_or(false),
        "`--checkpoints {place}` has no checkpoint of this run; hint: move the checkpoints in {before} \
         there first, or omit the flag"
    );
    Ok(None)
}

/// A folder that no other run has.
fn own_folder(place: &str, name: &str) -> anyhow::Result<String> {
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    let name: String = name.chars().map(|letter| if plain(letter) { letter } else { '-' }).collect();
    if place.contains("://") {
        // An object store has no folders that could be taken.
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
        return Ok(format!("{place}/{name}-{now}"));
    }
    create_directory(Path::new(place))?;
    for number in 1_u64.. {
        let folder = if number == 1 { format!("{place}/{name}") } else { format!("{place}/{name}-{number}") };
        match fs::create_dir(&folder) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => {
                created.and_then(|()| sync_parent(Path::new(&folder)))?;
                return Ok(folder);
            }
        }
    }
    unreachable!("there are more numbers than folders")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DECISIONS_FILE;

    /// A run directory in `folder`, begun or not.
    fn run(folder: &Path, name: &str, begun: bool) -> std::path::PathBuf {
        let run = folder.join(name);
        fs::create_dir_all(&run).unwrap();
        if begun {
            fs::write(run.join(DECISIONS_FILE), "{}\n").unwrap();
        }
        run
    }

    fn checkpoint(location: &str) {
        fs::create_dir_all(format!("{location}/checkpoint-00000001")).unwrap();
        fs::write(format!("{location}/checkpoint-00000001/manifest"), "").unwrap();
    }

    #[test]
    fn runs_that_share_a_place_have_a_folder_each() {
        let folder = tempfile::tempdir().unwrap();
        let place = folder.path().join("place").display().to_string();
        let claim = |run: &Path| claim_checkpoint_location(run, "mine 1", &place).unwrap();
        let [first, second] = ["a", "b"].map(|name| run(folder.path(), name, false));
        assert_eq!([claim(&first), claim(&second)], [format!("{place}/mine-1"), format!("{place}/mine-1-2")]);
        assert_eq!(checkpoint_location(&second), Some(format!("{place}/mine-1-2")));
        run(folder.path(), "b", true);
        for given in [place.clone(), format!("{place}/"), format!("{place}/mine-1-2")] {
            let again = claim_checkpoint_location(&second, "mine 1", &given).unwrap();
            assert_eq!(again, format!("{place}/mine-1-2"), "whoever goes on says {given}");
        }
        let remote = |location: &str| own_folder(location, "x").unwrap();
        assert!(remote("s3://bucket/runs").starts_with("s3://bucket/runs/x-"));
    }

    #[test]
    fn a_run_goes_on_with_the_checkpoints_that_it_has() {
        let folder = tempfile::tempdir().unwrap();
        let place = |name: &str| folder.path().join(name).display().to_string();
        let claim = |run: &Path, given: &str| claim_checkpoint_location(run, "mine", given);
        // That of an earlier release, whose server was started by hand.
        let old = run(folder.path(), "old", true);
        checkpoint(&place("kept"));
        assert_eq!(claim(&old, &place("kept")).unwrap(), place("kept"));
        assert_eq!(claim(&old, &place("kept")).unwrap(), place("kept"));
        let refused = claim(&old, &place("empty")).unwrap_err().to_string();
        assert!(
            refused.contains(&format!("move the checkpoints in {} there first", place("kept"))),
            "{refused}"
        );
        fs::rename(place("kept"), place("moved")).unwrap();
        assert_eq!(claim(&old, &place("moved")).unwrap(), place("moved"));
        // One that has none yet may keep them anywhere.
        let young = run(folder.path(), "young", true);
        assert_eq!(claim(&young, &place("empty")).unwrap(), place("empty/mine"));
    }

    #[test]
    fn a_place_that_cannot_be_written_is_refused_by_name() {
        let folder = tempfile::tempdir().unwrap();
        let run = run(folder.path(), "run", false);
        let notes = folder.path().join("notes.txt").display().to_string();
        fs::write(&notes, "x").unwrap();
        for refused in
            [check_checkpoint_location(&notes), claim_checkpoint_location(&run, "a", &notes).map(drop)]
        {
            let refused = format!("{:#}", refused.unwrap_err());
            assert!(
                refused.starts_with(&format!("cannot store checkpoints in `--checkpoints {notes}`: ")),
                "{refused}"
            );
        }
        assert_eq!(checkpoint_location(&run), None);
        assert!(check_checkpoint_location("").is_err());
    }
}
