//! Makes the identities of a run, each in a file of its own.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_transport::{Identity, Role, RunAuthority};

use crate::error::{OrExit, Outcome};
use crate::run_dir;

/// The identities of the processes that this program starts.
#[derive(Debug)]
pub(crate) enum Identities {
    /// Those of a run on this machine alone.
    ///
    /// Their files are in a private folder of the system's temporary directory and not in the run directory,
    /// because run directories are kept, copied and shared, and private keys must not be. Each file exists
    /// from the start of its process until all processes have joined. The folder is removed when this value
    /// is dropped. If the program is killed, the keys that stay behind are useless, since the run ends with
    /// it.
    ///
    /// Only an observer's identity is in the run directory while the run lasts (`RunDiscovery`), so that the
    /// run can be watched from another terminal.
    Private {
        /// The folder.
        folder: TempDir,
        /// All identities of the run.
        all: Vec<Identity>,
    },
    /// Files that are there for as long as the run takes, by role.
    Files(BTreeMap<Role, PathBuf>),
}

impl Identities {
    /// Makes all identities of a run on this machine, and one with which this program observes it.
    ///
    /// # Errors
    /// If the folder or a file cannot be written.
    pub(crate) fn make(name: &str, servers: u32, workers: u32) -> Outcome<(Self, Identity)> {
        let folder = tempfile::Builder::new()
            .prefix("windlass-")
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir()
            .or_fail(Exit::System, "could not make a folder for the identities of the run")?;
        let authority = RunAuthority::new(name).or_exit(Exit::System)?;
        let all = roles(servers, workers).map(|role| authority.issue(role)).collect::<Result<_, _>>();
        let observer = authority.issue(Role::Observer).or_exit(Exit::System)?;
        Ok((Self::Private { folder, all: all.or_exit(Exit::System)? }, observer))
    }

    /// The file with the identity of this role. It is written unless it exists.
    ///
    /// # Errors
    /// If it cannot be written.
    ///
    /// # Panics
    /// If the run has no such role.
    pub(crate) fn file(&self, role: Role) -> Outcome<PathBuf> {
        let (folder, all) = match self {
            Self::Private { folder, all } => (folder, all),
            Self::Files(files) => return Ok(files.get(&role).expect("it was looked for before").clone()),
        };
        let file = file(folder.path(), role);
        if !file.exists() {
            let identity = all.iter().find(|identity| identity.role() == role);
            identity.expect("every process of the run has an identity").save(&file).or_exit(Exit::System)?;
        }
        Ok(file)
    }

    /// Removes the private files. To be called when every process has read its own.
    pub(crate) fn withdraw(&self) {
        let Self::Private { folder, all } = self else { return };
        for identity in all {
            // A file that cannot be removed goes with the folder.
            let _ = fs::remove_file(file(folder.path(), identity.role()));
        }
    }
}

/// The folder of a run directory that holds the identities of a run over several machines, until it is
/// complete.
pub(crate) const FOLDER: &str = "identities";
/// The file in it that says which launch of the run they are for.
pub(crate) const LAUNCH_FILE: &str = "launch";
/// The file in it with the key of the run's authority.
const AUTHORITY_FILE: &str = "authority.pem";

/// Makes the identities of a run over several machines, in its directory. Those that are there and valid
/// stay, since their processes may be alive. Returns another one, with which this program observes the run.
///
/// # Errors
/// If a file cannot be read or written.
pub(crate) fn share(
    directory: &Path,
    name: &str,
    (servers, workers): (u32, u32),
    launch: &str,
) -> Outcome<Identity> {
    let folder = directory.join(FOLDER);
    make_private(&folder)?;
    let key = folder.join(AUTHORITY_FILE);
    let authority = match fs::read_to_string(&key) {
        Ok(pem) => RunAuthority::from_key(name, &pem).or_fail(Exit::Input, key.display())?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let authority = RunAuthority::new(name).or_exit(Exit::System)?;
            write_private(&key, &authority.key_pem()).or_fail(Exit::System, key.display())?;
            authority
        }
        Err(error) => return Err(error).or_fail(Exit::Input, format!("could not read {}", key.display())),
    };
    for role in roles(servers, workers) {
        let path = file(&folder, role);
        if Identity::load(&path).is_err() {
            // There is none, or it has expired.
            let _ = fs::remove_file(&path);
            authority.issue(role).and_then(|identity| identity.save(&path)).or_exit(Exit::System)?;
        }
    }
    // The other machines wait for this file, so it comes last.
    run_dir::write_whole(&folder, LAUNCH_FILE, &format!("{launch}\n"))?;
    authority.issue(Role::Observer).or_exit(Exit::System)
}

/// Removes what [`share`] has made. The run is complete, and its directory may be copied to others.
pub(crate) fn unshare(directory: &Path) {
    // What cannot be removed is of no use any more.
    let _ = fs::remove_dir_all(directory.join(FOLDER));
}

/// Creates a directory that only its owner can read.
pub(crate) fn make_private(folder: &Path) -> Outcome<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)
        .or_fail(Exit::System, format!("could not make the directory {}", folder.display()))
}

fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

/// The servers and workers of a run.
pub(crate) fn roles(servers: u32, workers: u32) -> impl Iterator<Item = Role> {
    let servers = (0..servers).map(|n| Role::Server(ServerId(n)));
    servers.chain((0..workers).map(|n| Role::Worker(WorkerId(n))))
}

/// The file of this role in a folder of identities.
pub(crate) fn file(folder: &Path, role: Role) -> PathBuf {
    folder.join(format!("{role}.pem"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_identities_of_a_run_go_with_it() {
        let (identities, _) = Identities::make("run", 1, 1).unwrap();
        let Identities::Private { folder, .. } = &identities else { unreachable!() };
        let folder = folder.path().to_owned();
        assert_eq!(folder.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        let file = identities.file(Role::Worker(WorkerId(0))).unwrap();
        assert_eq!(Identity::load(&file).unwrap().role(), Role::Worker(WorkerId(0)));
        identities.withdraw();
        assert!(!file.exists());
        assert!(identities.file(Role::Worker(WorkerId(0))).unwrap().exists());
        drop(identities);
        assert!(!folder.exists());
    }

    #[test]
    fn identities_in_a_shared_directory_last_and_grow_with_the_run() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str| folder.path().join(FOLDER).join(name);
        share(folder.path(), "run", (1, 1), "7.0").unwrap();
        let before = fs::read_to_string(file("worker-0.pem")).unwrap();
        for (name, mode) in [("", 0o700), ("worker-0.pem", 0o600), ("authority.pem", 0o600)] {
            assert_eq!(file(name).metadata().unwrap().permissions().mode() & 0o777, mode, "{name}");
        }
        share(folder.path(), "run", (1, 3), "7.0.1").unwrap();
        assert_eq!(fs::read_to_string(file("worker-0.pem")).unwrap(), before);
        assert!(Identity::load(&file("worker-2.pem")).is_ok());
        assert_eq!(fs::read_to_string(file(LAUNCH_FILE)).unwrap(), "7.0.1\n");
        unshare(folder.path());
        assert!(!file("").exists());
    }
}
