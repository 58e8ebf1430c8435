//! Makes directories and their entries survive a power failure.
//!
//! Syncing a file does not sync its name. That takes a sync of the directory that holds it (fsync(2)).

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// Creates a directory and its missing ancestors, like [`fs::create_dir_all`], and syncs each new one to its
/// parent.
///
/// # Errors
/// If a directory cannot be created or synced.
pub fn create_directory(path: &Path) -> io::Result<()> {
    create_with(path, &mut sync_directory)
}

/// Makes the name of a file or directory durable, after it was created or renamed.
///
/// # Errors
/// If the parent directory cannot be synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_directory(parent_of(path))
}

fn create_with(path: &Path, sync: &mut impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = parent_of(path);
    if parent != path && !parent.exists() {
        create_with(parent, sync)?;
    }
    match fs::create_dir(path) {
        // Another process created the directory first, and may not have synced it yet.
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => sync(parent),
        created => created.and_then(|()| sync(parent)),
    }
}

pub(crate) fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        Some(_) => Path::new("."),
        None => path,
    }
}

pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    use ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    match File::open(path).and_then(|directory| directory.sync_all()) {
        // Some network file systems cannot sync a directory, and a shared one may be writable but not readable.
        Err(error) if matches!(error.kind(), InvalidInput | Unsupported | PermissionDenied) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_new_directory_is_synced_to_its_parent_after_it_is_created() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("runs/sync/checkpoints");
        let mut synced = Vec::new();
        let mut record = |parent: &Path| {
            synced
                .push((parent.strip_prefix(root.path()).unwrap().to_owned(), fs::read_dir(parent)?.count()));
            Ok(())
        };
        create_with(&path, &mut record).unwrap();
        create_with(&path, &mut record).unwrap();
        assert!(path.is_dir());
        assert_eq!(synced, ["", "runs", "runs/sync"].map(|parent| (parent.into(), 1)));
    }

    #[test]
    fn failures_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let failed = create_with(&root.path().join("run"), &mut |_| Err(ErrorKind::StorageFull.into()));
        assert_eq!(failed.unwrap_err().kind(), ErrorKind::StorageFull);
        let file = root.path().join("file");
        fs::write(&file, "").unwrap();
        assert_eq!(create_directory(&file).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(create_directory(&file.join("run")).unwrap_err().kind(), ErrorKind::NotADirectory);
        assert_eq!(create_directory(Path::new("")).unwrap_err().kind(), ErrorKind::NotFound);
    }
}
