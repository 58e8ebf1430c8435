//! Lets commands find a run in progress by its directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_study::{StudyDirectory, run_directory};
use windlass_transport::{Endpoint, IDENTITY_VARIABLE, Identity, Limits, Role, resolve};

use crate::run_dir::{COORDINATOR_FILE, OBSERVER_FILE};

/// How long a run in progress may take to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Two files in a run directory with which the same user can observe the run: the coordinator's address and
/// an identity for observers. They are removed when this value is dropped. If the launcher is killed, they
/// remain but are useless.
#[derive(Debug)]
pub struct RunDiscovery {
    directory: PathBuf,
}

impl RunDiscovery {
    /// Writes both files. The address comes last, so that a reader that finds it finds the identity too.
    ///
    /// # Errors
    /// If one cannot be written.
    pub fn open(directory: &Path, coordinator: &str, observer: &Identity) -> Outcome<Self> {
        let discovery = Self { directory: directory.to_owned() };
        let address = directory.join(COORDINATOR_FILE);
        observer.save(&directory.join(OBSERVER_FILE)).or_exit(Exit::System)?;
        fs::write(&address, format!("{coordinator}\n"))
            .or_fail(Exit::System, format!("could not write {}", address.display()))?;
        Ok(discovery)
    }
}

/// Checks that no run is in progress in this directory. Stale files from a killed launcher do not count.
///
/// # Errors
/// If server 0 of the run answers.
pub async fn check_not_running(directory: &Path) -> Outcome<()> {
    let text = fs::read_to_string(directory.join(COORDINATOR_FILE)).unwrap_or_default();
    // A stale link to an unnamed key may lead to another process's pipe.
    let file = Some(directory.join(OBSERVER_FILE)).filter(|file| file.is_file());
    let (address, identity) = (text.trim(), file.and_then(|file| Identity::load(&file).ok()));
    let Some(identity) = identity.filter(|identity| identity.role() == Role::Observer && !address.is_empty())
    else {
        return Ok(());
    };
    let endpoint = Endpoint::client(&identity, &Limits::default()).or_exit(Exit::System)?;
    let Ok(socket) = resolve(address, PROBE_TIMEOUT).await else { return Ok(()) };
    if endpoint.connect(socket, Role::Server(ServerId(0)), PROBE_TIMEOUT).await.is_err() {
        return Ok(());
    }
    let message =
        format!("the run in {} is still in progress: its server 0 answers at {address}", directory.display());
    Err(Failure::usage(message).with_hint("stop it first"))
}

/// The directory of the run that a study has served last. Any other directory is returned unchanged.
pub fn current_run(directory: &Path) -> PathBuf {
    let roster = StudyDirectory::open(directory).and_then(|study| study.roster());
    roster.map_or_else(|_| directory.to_owned(), |roster| run_directory(directory, roster.current_run()))
}

/// Removes the files of a [`RunDiscovery`], which a killed launcher may have left.
pub fn clear(directory: &Path) {
    for name in [COORDINATOR_FILE, OBSERVER_FILE] {
        // The file may be gone already.
        let _ = fs::remove_file(directory.join(name));
    }
}

impl Drop for RunDiscovery {
    fn drop(&mut self) {
        clear(&self.directory);
    }
}

/// The coordinator of a run and the identity with which the run is observed.
#[derive(Debug)]
pub struct RunAddress {
    pub coordinator: String,
    pub identity: Identity,
}

impl RunAddress {
    /// Finds them for a run directory, for a study's current run, or for HOST:PORT with the identity file of an observer.
    ///
    /// # Errors
    /// If it is neither, the run is not in progress, or the identity cannot be read or is not that of an
    /// observer.
    pub fn of(address: &str, identity: Option<&Path>) -> Outcome<Self> {
        let directory = Path::new(address);
        if directory.is_dir() {
            return Self::in_directory(&current_run(directory), identity);
        }
        if !address.contains(':') {
            return Err(Failure::usage(format!("{address} is neither a run directory nor HOST:PORT")));
        }
        Ok(Self { coordinator: address.to_owned(), identity: observer(identity)? })
    }

    /// Like [`Self::of`], for the run in exactly this directory.
    pub fn in_directory(directory: &Path, identity: Option<&Path>) -> Outcome<Self> {
        let text = fs::read_to_string(directory.join(COORDINATOR_FILE)).unwrap_or_default();
        if text.trim().is_empty() {
            let message = format!("no run is in progress in {}", directory.display());
            return Err(Failure::new(Exit::Input, message).with_hint(
                "for a cluster that you started without `train` or `join`, pass HOST:PORT and `--identity`",
            ));
        }
        let identity = observer(Some(identity.unwrap_or(&directory.join(OBSERVER_FILE))))?;
        Ok(Self { coordinator: text.trim().to_owned(), identity })
    }
}

fn observer(file: Option<&Path>) -> Outcome<Identity> {
    let identity = Identity::from_file_or_env(file);
    let identity = identity.map_err(|error| Failure::of(error.exit(), error))?;
    if !matches!(identity.role(), Role::Observer | Role::Viewer(_)) {
        let given = file.map_or(IDENTITY_VARIABLE.into(), |file| format!("--identity {}", file.display()));
        let message = format!("{given} is the identity of {}", identity.role());
        return Err(Failure::usage(message).with_hint("watching a run requires observer.pem"));
    }
    Ok(identity)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use windlass_common::ids::WorkerId;
    use windlass_transport::RunAuthority;

    use super::*;

    #[test]
    fn a_run_can_be_found_while_it_lasts() {
        let directory = tempfile::tempdir().unwrap();
        let run = directory.path().to_str().unwrap();
        let failure = RunAddress::of(run, None).unwrap_err();
        assert_eq!(failure.exit, Exit::Input);
        assert!(failure.message().contains("no run is in progress"), "{}", failure.message());
        let authority = RunAuthority::new("run").unwrap();
        let discovery =
            RunDiscovery::open(directory.path(), "127.0.0.1:7171", &authority.issue(Role::Observer).unwrap())
                .unwrap();
        let mode = directory.path().join(OBSERVER_FILE).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let address = RunAddress::of(run, None).unwrap();
        assert_eq!(
            (address.coordinator.as_str(), address.identity.role()),
            ("127.0.0.1:7171", Role::Observer)
        );
        drop(discovery);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_address_needs_an_observers_identity() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("id.pem");
        let of = |address, identity: Option<&Path>| RunAddress::of(address, identity).unwrap_err();
        assert!(of("nowhere", None).message().contains("neither a run directory nor HOST:PORT"));
        let failure = of("host0:7171", None);
        assert!(failure.exit == Exit::Usage && failure.to_string().contains("--identity"));
        assert_eq!(of("host0:7171", Some(&file)).exit, Exit::Input);
        RunAuthority::new("run").unwrap().issue(Role::Worker(WorkerId(0))).unwrap().save(&file).unwrap();
        let failure = of("host0:7171", Some(&file));
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.message().contains("is the identity of worker-0"), "{}", failure.message());
    }
}
