//! Provides a private temporary directory whose path is short enough for Unix sockets.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome};

use super::PrivateDirectory;

/// The limit on macOS. Linux allows 107.
const SOCKET_PATH_BYTES_MAX: usize = 103;
/// The room for a socket's name, such as `worker-12`.
const SOCKET_NAME_BYTES_MAX: usize = 20;
/// Where a link to the directory can be. In a container, some of these may be read-only.
const SHORT_PARENTS: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];

/// A directory in TMPDIR, which is removed when this value is dropped.
///
/// If its path is too long, it is reached through a symbolic link, so that large files still go to TMPDIR.
#[derive(Debug)]
pub struct ScratchDirectory {
    path: PathBuf,
    _link_parent: Option<PrivateDirectory>,
    _directory: PrivateDirectory,
}

impl ScratchDirectory {
    pub fn create() -> Outcome<Self> {
        Self::create_in(&std::env::temp_dir())
    }

    /// The short path. Resolving its links may make it too long for a socket.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn create_in(parent: &Path) -> Outcome<Self> {
        let directory = PrivateDirectory::create_in(parent)
            .or_fail(Exit::System, "could not create a temporary directory")
            .map_err(|failure| failure.with_hint("set TMPDIR to a writable directory"))?;
        if directory.path().as_os_str().len() + 1 + SOCKET_NAME_BYTES_MAX <= SOCKET_PATH_BYTES_MAX {
            return Ok(Self { path: directory.path().to_owned(), _link_parent: None, _directory: directory });
        }
        for link_parent in
            SHORT_PARENTS.iter().flat_map(|parent| PrivateDirectory::create_in(Path::new(parent)))
        {
            let path = link_parent.path().join("scratch");
            if symlink(directory.path(), &path).is_ok() {
                return Ok(Self { path, _link_parent: Some(link_parent), _directory: directory });
            }
        }
        let message =
            format!("{} is too long for a socket's path, and /tmp is not writable", parent.display());
        Err(Failure::new(Exit::System, message).with_hint("set TMPDIR to a shorter path"))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn a_parent_of_any_length_holds_private_sockets_until_the_drop() {
        let root = tempfile::tempdir().unwrap();
        for length in 1..150 {
            let parent = root.path().canonicalize().unwrap().join("d".repeat(length));
            fs::create_dir(&parent).unwrap();
            let scratch = ScratchDirectory::create_in(&parent).unwrap();
            let path = scratch.path().to_owned();
            let socket = path.join("s".repeat(SOCKET_NAME_BYTES_MAX));
            assert!(socket.as_os_str().len() <= SOCKET_PATH_BYTES_MAX);
            UnixListener::bind(&socket).unwrap();
            assert!(socket.canonicalize().unwrap().starts_with(&parent));
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
            drop(scratch);
            assert!(!path.is_symlink() && parent.read_dir().unwrap().next().is_none());
        }
    }
}
