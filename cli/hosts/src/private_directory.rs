//! Provides temporary directories for keys, which the next command removes if their process is killed.
//!
//! The process holds a lock on a file in each of its directories. The system releases that however the process ends.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use tempfile::TempDir;

use super::hardware::hostname;

const PREFIX: &str = "windlass-";

/// A directory that only the user can read, which is removed when this value is dropped.
#[derive(Debug)]
pub struct PrivateDirectory {
    // This is closed first, because NFS cannot remove a directory with an open file.
    _lock: File,
    directory: TempDir,
}

impl PrivateDirectory {
    /// Creates one in TMPDIR.
    pub fn create() -> io::Result<Self> {
        Self::create_in(&std::env::temp_dir())
    }

    pub(super) fn create_in(parent: &Path) -> io::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix(PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        // The file gets its name only once it is locked, so that a new directory never looks abandoned.
        let unlocked = directory.path().join(".lock");
        let lock = File::create_new(&unlocked)?;
        if lock.try_lock().is_ok() {
            fs::rename(unlocked, directory.path().join(lock_name()))?;
        }
        Ok(Self { _lock: lock, directory })
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Removes those in TMPDIR that this user's killed processes have left.
    pub fn remove_abandoned() {
        remove_abandoned(&std::env::temp_dir(), rustix::process::geteuid().as_raw());
    }
}

fn remove_abandoned(parent: &Path, user: u32) {
    let is_abandoned = |entry: &fs::DirEntry| {
        let lock = || File::options().write(true).open(entry.path().join(lock_name()));
        entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
            && entry.metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == user)
            && lock().is_ok_and(|lock| lock.try_lock().is_ok())
    };
    for entry in fs::read_dir(parent).into_iter().flatten().flatten().filter(is_abandoned) {
        // Another command may be removing it too.
        let _ = fs::remove_dir_all(entry.path());
    }
}

/// Nodes that share a TMPDIR may not see each other's locks, so each removes only its own directories.
fn lock_name() -> String {
    format!(".lock-{}", hostname())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_the_users_abandoned_directories_on_this_node_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let with_file = |name: &str, file: &str| {
            let directory = parent.path().join(name);
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join(file), "").unwrap();
            directory.join(file)
        };
        let live = PrivateDirectory::create_in(parent.path()).unwrap();
        let abandoned = with_file("windlass-killed", &lock_name());
        let others = [
            live.path().join(lock_name()),
            with_file("windlass-source", "Cargo.toml"),
            with_file("windlass-remote", ".lock-another-node"),
            with_file("project", &lock_name()),
        ];
        symlink("project", parent.path().join("windlass-link")).unwrap();
        let user = parent.path().metadata().unwrap().uid();
        remove_abandoned(parent.path(), user + 1);
        assert!(abandoned.exists());
        remove_abandoned(parent.path(), user);
        assert!(!abandoned.parent().unwrap().exists());
        assert!(others.iter().all(|file| file.exists()) && parent.path().join("windlass-link").exists());
    }
}
