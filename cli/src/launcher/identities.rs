//! Creates the certificates and keys with which the processes of a run authenticate each other.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_hosts::PrivateDirectory;
use windlass_process::{OrExit, Outcome};
use windlass_runs::run_dir;
use windlass_transport::{Identity, Role, RunAuthority};

/// The directory within a shared run directory that holds the identities until the run is complete.
pub(super) const SHARED_DIRECTORY: &str = "identities";
/// The file in it that names the launch that they belong to.
pub(super) const LAUNCH_FILE: &str = "launch";
/// The file in it with the key of the run's certificate authority.
const AUTHORITY_FILE: &str = "authority.pem";

/// The identities of the processes that one launcher starts.
#[derive(Debug)]
pub(crate) enum Identities {
    /// Those of a run with a single launcher.
    ///
    /// Run directories get copied and shared, so these private keys go in a temporary directory instead. Each file
    /// exists from the start of its process until all processes have joined. If the launcher is killed, the next
    /// command removes the keys that remain.
    Temporary { directory: PrivateDirectory, all: Vec<Identity> },
    /// Files that exist for as long as the run lasts.
    Files(BTreeMap<Role, PathBuf>),
}

impl Identities {
    /// Creates the identities of a run on this machine, and one with which the launcher observes it.
    pub(super) fn temporary(name: &str, servers: u32, workers: u32) -> Outcome<(Self, Identity)> {
        let directory = PrivateDirectory::create()
            .or_fail(Exit::System, "could not create a directory for the run's identities")?;
        let authority = RunAuthority::new(name).or_exit(Exit::System)?;
        let all = roles(servers, workers).map(|role| authority.issue(role)).collect::<Result<_, _>>();
        let observer = authority.issue(Role::Observer).or_exit(Exit::System)?;
        Ok((Self::Temporary { directory, all: all.or_exit(Exit::System)? }, observer))
    }

    /// The identity file of a process that this launcher starts. A temporary file is written if it is missing.
    pub(super) fn file(&self, role: Role) -> Outcome<PathBuf> {
        let directory = match self {
            Self::Temporary { directory, .. } => directory,
            Self::Files(files) => {
                return Ok(files.get(&role).expect("every role of the node has a file").clone());
            }
        };
        let file = file(directory.path(), role);
        if !file.exists() {
            self.get(role)?.save(&file).or_exit(Exit::System)?;
        }
        Ok(file)
    }

    /// The identity of a process that this launcher starts.
    pub(super) fn get(&self, role: Role) -> Outcome<Identity> {
        match self {
            Self::Temporary { all, .. } => Ok(all
                .iter()
                .find(|identity| identity.role() == role)
                .expect("every process has an identity")
                .clone()),
            Self::Files(_) => Identity::load(&self.file(role)?).or_exit(Exit::Input),
        }
    }

    pub(super) fn remove_temporary_files(&self) {
        let Self::Temporary { directory, all } = self else { return };
        for identity in all {
            // A file that cannot be removed now goes with the directory.
            let _ = fs::remove_file(file(directory.path(), identity.role()));
        }
    }
}

/// Creates the identities of a multi-node run in its shared directory, and returns one for the launcher to observe
/// it with. Valid identities that already exist are retained, because their processes may be running.
pub(super) fn share(
    run: &Path,
    name: &str,
    servers: u32,
    workers: u32,
    launch_id: &str,
) -> Outcome<Identity> {
    let directory = run.join(SHARED_DIRECTORY);
    make_private(&directory)?;
    let key = directory.join(AUTHORITY_FILE);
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
        let path = file(&directory, role);
        if Identity::load(&path).is_err() {
            // It is missing or has expired.
            let _ = fs::remove_file(&path);
            authority.issue(role).and_then(|identity| identity.save(&path)).or_exit(Exit::System)?;
        }
    }
    // The other ranks wait for this file, so it comes last.
    run_dir::write_whole(&directory, LAUNCH_FILE, &format!("{launch_id}\n"))?;
    authority.issue(Role::Observer).or_exit(Exit::System)
}

/// Removes the shared identities of a complete run, so that its directory is safe to pass on.
pub(crate) fn unshare(run: &Path) {
    // The keys are useless now, so a failure does not matter.
    let _ = fs::remove_dir_all(run.join(SHARED_DIRECTORY));
}

/// Creates a directory that only its owner can read.
///
/// # Errors
/// If it cannot be created.
pub(crate) fn make_private(directory: &Path) -> Outcome<()> {
    (fs::DirBuilder::new().recursive(true).mode(0o700).create(directory))
        .and_then(|()| windlass_checkpoint::sync_parent(directory))
        .or_fail(Exit::System, format!("could not create the directory {}", directory.display()))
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

/// The file of this role in a directory of identities.
pub(crate) fn file(directory: &Path, role: Role) -> PathBuf {
    directory.join(format!("{role}.pem"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn temporary_identities_are_private_and_go_with_the_run() {
        let (identities, _) = Identities::temporary("run", 1, 1).unwrap();
        let worker = Role::Worker(WorkerId(0));
        let file = identities.file(worker).unwrap();
        let directory = file.parent().unwrap();
        assert_eq!((mode(directory), Identity::load(&file).unwrap().role()), (0o700, worker));
        identities.remove_temporary_files();
        assert!(!file.exists());
        assert!(identities.file(worker).unwrap().exists());
        drop(identities);
        assert!(!directory.exists());
    }

    #[test]
    fn shared_identities_persist_and_grow_with_the_run() {
        let run = tempfile::tempdir().unwrap();
        let file = |name: &str| run.path().join(SHARED_DIRECTORY).join(name);
        share(run.path(), "run", 1, 1, "7.0").unwrap();
        let before = fs::read_to_string(file("worker-0.pem")).unwrap();
        assert_eq!(
            ["", "worker-0.pem", "authority.pem"].map(|name| mode(&file(name))),
            [0o700, 0o600, 0o600]
        );
        share(run.path(), "run", 1, 3, "7.0.1").unwrap();
        assert_eq!(fs::read_to_string(file("worker-0.pem")).unwrap(), before);
        assert!(Identity::load(&file("worker-2.pem")).is_ok());
        assert_eq!(fs::read_to_string(file(LAUNCH_FILE)).unwrap(), "7.0.1\n");
        unshare(run.path());
        assert!(!file("").exists());
    }
}
