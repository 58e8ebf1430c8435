//! Lets commands find a run that is under way by its directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_transport::{Endpoint, IDENTITY_VARIABLE, Identity, Limits, Role, resolve};

use crate::error::{Failure, OrExit, Outcome};
use crate::run_dir::{COORDINATOR_FILE, OBSERVER_FILE};

/// How long a run that is under way may take to answer.
const ANSWER: Duration = Duration::from_secs(2);

/// Two files in a run directory with which the same user can observe the run: the coordinator's address and
/// an identity for observers. They are removed when this value is dropped. If the program is killed they
/// stay, and are useless.
#[derive(Debug)]
pub(crate) struct RunDiscovery {
    files: [PathBuf; 2],
}

impl RunDiscovery {
    /// Writes both files. The address comes last, so that a reader that finds it finds the identity too.
    ///
    /// # Errors
    /// If one cannot be written.
    pub(crate) fn open(directory: &Path, coordinator: &str, observer: &Identity) -> Outcome<Self> {
        let discovery = Self { files: [COORDINATOR_FILE, OBSERVER_FILE].map(|name| directory.join(name)) };
        let [address, identity] = &discovery.files;
        observer.save(identity).or_exit(Exit::System)?;
        fs::write(address, format!("{coordinator}\n"))
            .or_fail(Exit::System, format!("could not write {}", address.display()))?;
        Ok(discovery)
    }
}

/// The coordinator's address, if the run of this directory answers there; `None` if it does not, or there are
/// no such files.
///
/// # Errors
/// If this machine cannot open an endpoint.
pub(crate) async fn answering(directory: &Path) -> Outcome<Option<String>> {
    let text = fs::read_to_string(directory.join(COORDINATOR_FILE)).unwrap_or_default();
    let (address, identity) = (text.trim(), Identity::load(&directory.join(OBSERVER_FILE)));
    let Ok(identity) = identity else { return Ok(None) };
    if address.is_empty() || identity.role() != Role::Observer {
        return Ok(None);
    }
    let endpoint = Endpoint::client(&identity, &Limits::default()).or_exit(Exit::System)?;
    let Ok(socket) = resolve(address, ANSWER).await else { return Ok(None) };
    let connected = endpoint.connect(socket, Role::Server(ServerId(0)), ANSWER).await;
    Ok(connected.is_ok().then(|| address.to_owned()))
}

/// Removes the files that a killed program has left.
pub(crate) fn clear(directory: &Path) {
    for name in [COORDINATOR_FILE, OBSERVER_FILE] {
        // The file may be gone already.
        let _ = fs::remove_file(directory.join(name));
    }
}

impl Drop for RunDiscovery {
    fn drop(&mut self) {
        for file in &self.files {
            // The file may be gone already.
            let _ = fs::remove_file(file);
        }
    }
}

/// The coordinator of a run and the identity with which the run is observed.
#[derive(Debug)]
pub(crate) struct RunAddress {
    pub(crate) coordinator: String,
    pub(crate) identity: Identity,
}

impl RunAddress {
    /// Finds them for a run directory, or for HOST:PORT with the identity file of an observer.
    ///
    /// # Errors
    /// If it is neither, the run is not under way, or the identity cannot be read or is not that of an
    /// observer.
    pub(crate) fn of(address: &str, identity: Option<&Path>) -> Outcome<Self> {
        let directory = Path::new(address);
        if directory.is_dir() {
            let file = directory.join(COORDINATOR_FILE);
            let text = fs::read_to_string(&file).unwrap_or_default();
            if text.trim().is_empty() {
                let sentence = format!(
                    "{address} is not under way: there is no {}, which windlass train and join keep while they run; for one that was \
                     started by hand give HOST:PORT and --identity",
                    file.display()
                );
                return Err(Failure::new(Exit::Input, sentence));
            }
            let own = directory.join(OBSERVER_FILE);
            let identity = observer(Some(identity.unwrap_or(&own)))?;
            return Ok(Self { coordinator: text.trim().to_owned(), identity });
        }
        if !address.contains(':') {
            let sentence = format!("{address} is neither the directory of a run nor HOST:PORT");
            return Err(Failure::usage(sentence));
        }
        Ok(Self { coordinator: address.to_owned(), identity: observer(identity)? })
    }
}

fn observer(file: Option<&Path>) -> Outcome<Identity> {
    let identity = Identity::given(file);
    let identity = identity.map_err(|error| Failure::of(error.exit(), error))?;
    if identity.role() != Role::Observer {
        let given = file.map_or(IDENTITY_VARIABLE.into(), |file| format!("--identity {}", file.display()));
        let sentence = format!(
            "{given} is that of {}; to look at a run takes that of an observer (observer.pem)",
            identity.role()
        );
        return Err(Failure::usage(sentence));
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
    fn a_run_can_be_looked_at_while_it_lasts() {
        let folder = tempfile::tempdir().unwrap();
        let run = folder.path().to_str().unwrap();
        let failure = RunAddress::of(run, None).unwrap_err();
        assert_eq!(failure.exit, Exit::Input);
        assert!(failure.message().contains("is not under way"), "{}", failure.message());
        let authority = RunAuthority::new("run").unwrap();
        let discovery =
            RunDiscovery::open(folder.path(), "127.0.0.1:7171", &authority.issue(Role::Observer).unwrap())
                .unwrap();
        let mode = folder.path().join(OBSERVER_FILE).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let address = RunAddress::of(run, None).unwrap();
        assert_eq!(
            (address.coordinator.as_str(), address.identity.role()),
            ("127.0.0.1:7171", Role::Observer)
        );
        drop(discovery);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_address_needs_an_observers_identity() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("id.pem");
        let of = |address, identity: Option<&Path>| RunAddress::of(address, identity).unwrap_err();
        assert!(of("nowhere", None).message().contains("neither the directory of a run nor HOST:PORT"));
        let failure = of("host0:7171", None);
        assert!(failure.exit == Exit::Usage && failure.message().contains("add --identity FILE"));
        assert_eq!(of("host0:7171", Some(&file)).exit, Exit::Input);
        RunAuthority::new("run").unwrap().issue(Role::Worker(WorkerId(0))).unwrap().save(&file).unwrap();
        let failure = of("host0:7171", Some(&file));
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.message().contains("is that of worker-0"), "{}", failure.message());
    }
}
