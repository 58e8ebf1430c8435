//! Says where the machines of a run meet: in the directory that they share, or at an address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_common::plan::Plan;
use windlass_transport::{Identity, Role};

use super::rank::Rank;
use crate::error::{Failure, OrExit, Outcome};
use crate::launcher::identities::{self, Identities};
use crate::launcher::train::processes::Part;
use crate::run_dir::COORDINATOR_FILE;

/// Where the machines of a run meet.
#[derive(Debug)]
pub(super) enum Meeting {
    /// In the run directory, which all share. The first machine is reached at this name, and takes any port.
    Directory { host: String },
    /// At this address of the first machine. Each machine has been given its identities.
    Address { host: String, port: u16, given: Vec<PathBuf> },
}

impl Meeting {
    /// # Errors
    /// If the address has no port.
    pub(super) fn new(coordinator: Option<String>, given: &[PathBuf], host: Option<String>) -> Outcome<Self> {
        let Some(address) = coordinator else {
            return Ok(Self::Directory { host: host.unwrap_or_else(host_name) });
        };
        let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let Some((host, port @ 1..)) = parts else {
            return Err(Failure::usage(format!("--coordinator is {address}; write it as HOST:PORT")));
        };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Ok(Self::Address { host, port, given: given.to_vec() })
    }

    /// Whether the machines share the run directory.
    pub(super) fn is_shared(&self) -> bool {
        matches!(self, Self::Directory { .. })
    }

    /// What the first machine starts: server 0 and worker 0. In a shared directory it makes the identities of
    /// all. Returns also the one with which it observes the run.
    ///
    /// # Errors
    /// If identities are missing, or cannot be written.
    pub(super) fn lead(&self, plan: &Plan, directory: &Path, rank: &Rank) -> Outcome<(Part, Identity)> {
        let cluster = &plan.cluster;
        let observer = match self {
            Self::Directory { .. } => {
                let launch = rank.launch.as_deref().unwrap_or_default();
                identities::share(directory, &plan.name, (cluster.servers, cluster.workers_max()), launch)?
            }
            Self::Address { given, .. } => {
                Identity::load(&file_of(given, Role::Observer)?).or_exit(Exit::Input)?
            }
        };
        let mut part = self.part(directory, rank.rank, cluster.servers)?;
        (part.coordinator, part.data) = (String::new(), Some(plan.data.path.clone()));
        Ok((part, observer))
    }

    /// What the machine of this rank starts: worker n, and server n if there are so many.
    ///
    /// # Errors
    /// If it was not given their identities.
    pub(super) fn part(&self, directory: &Path, rank: u32, servers: u32) -> Outcome<Part> {
        let server = (rank < servers).then_some(Role::Server(ServerId(rank)));
        let roles: Vec<Role> = server.into_iter().chain([Role::Worker(WorkerId(rank))]).collect();
        let (host, port, coordinator) = match self {
            Self::Directory { host } => (host, 0, directory.join(COORDINATOR_FILE).display().to_string()),
            Self::Address { host, port, .. } => {
                (host, *port, crate::launcher::train::processes::at(host, *port))
            }
        };
        let mut files = BTreeMap::new();
        for &role in &roles {
            files.insert(
                role,
                match self {
                    Self::Directory { .. } => identities::file(&directory.join(identities::FOLDER), role),
                    Self::Address { given, .. } => file_of(given, role)?,
                },
            );
        }
        Ok(Part {
            roles,
            identities: Identities::Files(files),
            listen: SocketAddr::new(listen(host), port),
            host: Some(host.clone()),
            coordinator,
            data: None,
        })
    }
}

/// The name of this machine.
pub(super) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Servers listen on all interfaces, unless the machine is only reached by itself.
fn listen(host: &str) -> IpAddr {
    match host.parse() {
        Ok(ip) if IpAddr::is_loopback(&ip) => ip,
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// The identity of this role among files, and folders of them.
fn file_of(given: &[PathBuf], role: Role) -> Outcome<PathBuf> {
    for path in given {
        let file = identities::file(path, role);
        if path.is_dir() && file.exists() {
            return Ok(file);
        }
        if !path.is_dir() && Identity::load(path).or_exit(Exit::Input)?.role() == role {
            return Ok(path.clone());
        }
    }
    Err(Failure::usage(format!(
        "this machine needs the identity of {role}; add --identity {role}.pem, or the folder that has it"
    )))
}

#[cfg(test)]
mod tests {
    use windlass_transport::RunAuthority;

    use super::*;

    #[test]
    fn machines_meet_in_the_directory_or_at_an_address() {
        let shared = Meeting::new(None, &[], Some("node7".into())).unwrap();
        let part = shared.part(Path::new("/runs/a"), 2, 2).unwrap();
        assert_eq!(part.roles, [Role::Worker(WorkerId(2))]);
        assert_eq!(part.coordinator, "/runs/a/coordinator");
        assert_eq!(part.listen.to_string(), "0.0.0.0:0");
        let folder = tempfile::tempdir().unwrap();
        let authority = RunAuthority::new("run").unwrap();
        for role in [Role::Server(ServerId(1)), Role::Worker(WorkerId(1))] {
            authority.issue(role).unwrap().save(&identities::file(folder.path(), role)).unwrap();
        }
        let files: Vec<PathBuf> =
            ["worker-1.pem", "server-1.pem"].map(|name| folder.path().join(name)).into();
        for given in [files, vec![folder.path().to_owned()]] {
            let apart = Meeting::new(Some("node0:7171".into()), &given, None).unwrap();
            let part = apart.part(Path::new("/runs/a"), 1, 2).unwrap();
            assert_eq!(part.roles, [Role::Server(ServerId(1)), Role::Worker(WorkerId(1))]);
            assert_eq!((part.coordinator.as_str(), part.listen.port()), ("node0:7171", 7171));
            let missing = apart.part(Path::new("/runs/a"), 3, 2).unwrap_err();
            assert!(missing.exit == Exit::Usage && missing.message().contains("--identity worker-3.pem"));
        }
        assert!(Meeting::new(Some("node0".into()), &[], None).is_err());
    }

    #[test]
    fn a_machine_that_only_reaches_itself_listens_to_nobody_else() {
        assert_eq!(listen("127.0.0.1").to_string(), "127.0.0.1");
        assert_eq!(listen("10.0.0.7").to_string(), "0.0.0.0");
        assert_eq!(listen("fd00::7").to_string(), "::");
    }
}
