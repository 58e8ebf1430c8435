//! Works out which processes a rank starts, with which identities and addresses.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_common::plan::{Plan, Topology};
use windlass_hosts::{host_and_port, hostname};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::run_dir::COORDINATOR_FILE;
use windlass_transport::{CONGESTION_CONTROL_VARIABLE, CongestionControl, Identity, Role, is_local, notices};
use xxhash_rust::xxh3::xxh3_64;

use super::rank::{LocalRank, Rank};
use crate::launcher::identities::{self, Identities};

/// How the ranks of a run find each other.
#[derive(Clone, Debug)]
pub(crate) enum Rendezvous {
    /// Through the run directory, which all share. This node is reached as `host`, and its server takes any port.
    Directory { host: String },
    /// At the address of rank 0. Each rank has been given its identity files, or a directory of them.
    Address { host: String, port: u16, identities: Vec<PathBuf> },
}

impl Rendezvous {
    /// Reads the flags of `windlass join`.
    ///
    /// # Errors
    /// If the coordinator's address has no port.
    pub(crate) fn new(
        coordinator: Option<&str>,
        identities: &[PathBuf],
        host: Option<&str>,
    ) -> Outcome<Self> {
        let Some(address) = coordinator else {
            return Ok(Self::Directory { host: host.map_or_else(hostname, str::to_owned) });
        };
        let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let Some((host, port @ 1..)) = parts else {
            return Err(
                Failure::usage(format!("invalid `--coordinator {address}`")).with_hint("use HOST:PORT")
            );
        };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Ok(Self::Address { host, port, identities: identities.to_vec() })
    }

    fn host(&self) -> &str {
        let (Self::Directory { host } | Self::Address { host, .. }) = self;
        host
    }
}

/// The processes that one launcher starts, and their addresses.
#[derive(Debug)]
pub(crate) struct NodeSpec {
    /// The processes, with server 0 first if it is among them.
    pub(crate) roles: Vec<Role>,
    pub(crate) identities: Identities,
    /// Where a server listens when it first starts.
    pub(crate) listen: SocketAddr,
    /// The name or address at which other nodes reach this one; `None` if there are no others.
    pub(crate) host: Option<String>,
    /// The name or address at which its server is announced, if not the one that the coordinator sees.
    pub(crate) advertise: Option<String>,
    /// The address of server 0, or the file that holds it. On rank 0 it is empty until the server has started.
    pub(crate) coordinator: String,
    /// The path of the data on this node, if it is known before the plan arrives.
    pub(crate) data: Option<String>,
    /// Where the built-in worker saves the final model.
    pub(crate) model_copy: Option<PathBuf>,
}

/// One `windlass join` process and its place in the run.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) rendezvous: Rendezvous,
    pub(crate) rank: Rank,
    /// How many of the ranks that the run starts with have no worker. They are the last ones.
    pub(crate) server_nodes: u32,
    pub(crate) congestion_control: CongestionControl,
    /// The value of `--advertise`.
    pub(crate) advertise: Option<String>,
    /// The directory in which this rank's processes leave their notices.
    pub(crate) notices: PathBuf,
}

impl Node {
    pub(crate) fn shares_directory(&self) -> bool {
        matches!(self.rendezvous, Rendezvous::Directory { .. })
    }

    /// The number of workers that the run starts with.
    fn workers(&self) -> u32 {
        self.rank.size - self.server_nodes
    }

    /// This rank's worker, unless it is a server node. Ranks that join an elastic run follow the server nodes.
    pub(crate) fn worker(&self) -> Option<WorkerId> {
        match self.rank.rank {
            rank if rank < self.workers() => Some(WorkerId(rank)),
            rank if rank < self.rank.size => None,
            rank => Some(WorkerId(rank - self.server_nodes)),
        }
    }

    /// This rank's worker, or the server of a server node.
    pub(crate) fn main_role(&self) -> Role {
        self.worker()
            .map_or_else(|| Role::Server(ServerId(1 + self.rank.rank - self.workers())), Role::Worker)
    }

    /// A random number that all ranks have before they meet, unless they can read the plan in a shared directory.
    ///
    /// # Errors
    /// If this rank has no valid identity.
    pub(crate) fn common_entropy(&self) -> Outcome<Option<u64>> {
        let Rendezvous::Address { identities, .. } = &self.rendezvous else { return Ok(None) };
        Ok(Some(xxh3_64(load_identity(identities, self.main_role())?.authority_der())))
    }

    /// The variables that this node's servers and workers need.
    pub(crate) fn environment(&self) -> [(OsString, OsString); 2] {
        [
            (CONGESTION_CONTROL_VARIABLE.into(), self.congestion_control.to_string().into()),
            (notices::DIRECTORY_VARIABLE.into(), self.notices.clone().into()),
        ]
    }

    /// Whether the ranks meet on loopback, so that all of them are on this machine.
    pub(crate) fn is_on_loopback(&self) -> bool {
        let host = self.rendezvous.host();
        host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// This rank's place among those on the same machine.
    pub(crate) fn local_rank(&self) -> LocalRank {
        let (index, count) = if self.is_on_loopback() {
            (self.worker().map_or(0, |worker| worker.0), self.workers())
        } else {
            (0, 1)
        };
        self.rank.local.unwrap_or(LocalRank::new(index, count))
    }

    /// The processes of rank 0, and the identity with which it observes the run. In a shared directory, this
    /// creates the identities of all ranks.
    pub(crate) fn lead(&self, plan: &Plan, directory: &Path) -> Outcome<(NodeSpec, Identity)> {
        let cluster = &plan.cluster;
        let observer = match &self.rendezvous {
            Rendezvous::Directory { .. } => {
                let launch_id = self.rank.launch_id.as_deref().unwrap_or_default();
                identities::share(directory, &plan.name, cluster.servers, cluster.workers_max(), launch_id)?
            }
            Rendezvous::Address { identities, .. } => load_identity(identities, Role::Observer)?,
        };
        let spec = self.spec(directory, cluster.servers, &plan.topology)?;
        Ok((NodeSpec { coordinator: String::new(), data: Some(plan.data.path.clone()), ..spec }, observer))
    }

    /// The processes of this rank.
    pub(crate) fn spec(&self, directory: &Path, servers: u32, topology: &Topology) -> Outcome<NodeSpec> {
        let (rank, beside_workers) = (self.rank.rank, servers.saturating_sub(self.server_nodes));
        let server = Some(topology.server_next_to(WorkerId(rank)))
            .filter(|server| server.0 < beside_workers)
            .map(Role::Server);
        let roles = Vec::from_iter(server.into_iter().chain([self.main_role()]));
        let (port, coordinator) = match &self.rendezvous {
            Rendezvous::Directory { .. } => (0, directory.join(COORDINATOR_FILE).display().to_string()),
            Rendezvous::Address { host, port, .. } => {
                // Rank 0 needs that very port, and may start later than another rank on its machine.
                let is_here =
                    || (host.as_str(), *port).to_socket_addrs().is_ok_and(|mut all| all.any(is_local));
                let is_taken = rank > 0 && (self.local_rank().index > 0 || is_here());
                (port.saturating_add(is_taken.into()), host_and_port(host, *port))
            }
        };
        let file = |role| match &self.rendezvous {
            Rendezvous::Directory { .. } => {
                Ok(identities::file(&directory.join(identities::SHARED_DIRECTORY), role))
            }
            Rendezvous::Address { identities, .. } => find_identity(identities, role),
        };
        let files = roles.iter().map(|&role| Ok((role, file(role)?))).collect::<Outcome<BTreeMap<_, _>>>()?;
        let host = self.rendezvous.host();
        Ok(NodeSpec {
            roles,
            identities: Identities::Files(files),
            listen: SocketAddr::new(listen_ip(host), port),
            host: Some(host.to_owned()),
            advertise: self.advertise.clone(),
            coordinator,
            data: None,
            model_copy: None,
        })
    }

    /// Where this rank saves the final model of a federation, unless it can read that of rank 0.
    pub(crate) fn model_copy(&self, directory: &Path) -> Option<PathBuf> {
        let rank = self.rank.rank;
        (rank > 0 && !self.shares_directory()).then(|| directory.join(format!("worker-{rank}.safetensors")))
    }
}

/// Servers listen on all interfaces, unless the ranks meet on loopback.
pub(crate) fn listen_ip(host: &str) -> IpAddr {
    match host.parse() {
        Ok(ip) if IpAddr::is_loopback(&ip) => ip,
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Reads the identity of a role from among files and directories.
pub(super) fn load_identity(paths: &[PathBuf], role: Role) -> Outcome<Identity> {
    Identity::load(&find_identity(paths, role)?).or_exit(Exit::Input)
}

/// Finds the identity of a role among files and directories.
fn find_identity(paths: &[PathBuf], role: Role) -> Outcome<PathBuf> {
    for path in paths {
        let file = identities::file(path, role);
        if path.is_dir() && file.exists() {
            return Ok(file);
        }
        if !path.is_dir() && Identity::load(path).or_exit(Exit::Input)?.role() == role {
            return Ok(path.clone());
        }
    }
    Err(Failure::usage(format!("this node needs the identity of {role}"))
        .with_hint(format!("add `--identity {role}.pem`, or pass the directory that contains it")))
}

#[cfg(test)]
mod tests {
    use windlass_transport::RunAuthority;

    use super::*;

    fn node(rank: u32, coordinator: Option<&str>, identities: &[PathBuf], host: Option<&str>) -> Node {
        let rendezvous = Rendezvous::new(coordinator, identities, host).unwrap();
        let rank = Rank { rank, size: 4, launch_id: None, local: None };
        Node {
            rendezvous,
            rank,
            server_nodes: 0,
            congestion_control: CongestionControl::default(),
            advertise: None,
            notices: PathBuf::new(),
        }
    }

    #[test]
    fn ranks_meet_in_the_directory_or_at_an_address() {
        let run = Path::new("/runs/a");
        let spec = node(2, None, &[], Some("node7")).spec(run, 2, &Topology::default()).unwrap();
        assert_eq!(spec.roles, [Role::Worker(WorkerId(2))]);
        assert_eq!(
            (spec.coordinator.as_str(), spec.listen.to_string().as_str()),
            ("/runs/a/coordinator", "0.0.0.0:0")
        );

        let directory = tempfile::tempdir().unwrap();
        let authority = RunAuthority::new("run").unwrap();
        let roles = [Role::Server(ServerId(1)), Role::Worker(WorkerId(1))];
        let files = roles.map(|role| identities::file(directory.path(), role));
        for (role, file) in roles.iter().zip(&files) {
            authority.issue(*role).unwrap().save(file).unwrap();
        }
        for paths in [files.to_vec(), vec![directory.path().to_owned()]] {
            let spec =
                node(1, Some("192.0.2.7:7171"), &paths, None).spec(run, 2, &Topology::default()).unwrap();
            assert_eq!(
                (&spec.roles[..], spec.coordinator.as_str(), spec.listen.port()),
                (&roles[..], "192.0.2.7:7171", 7171)
            );
            let missing =
                node(3, Some("192.0.2.7:7171"), &paths, None).spec(run, 2, &Topology::default()).unwrap_err();
            assert!(missing.exit == Exit::Usage && missing.to_string().contains("--identity worker-3.pem"));
        }
        assert!(Rendezvous::new(Some("node0"), &[], None).is_err());
    }

    #[test]
    fn server_nodes_follow_the_first_workers_and_precede_those_that_join_later() {
        let roles = |rank| {
            let spec = Node { server_nodes: 2, ..node(rank, None, &[], None) }
                .spec(Path::new("run"), 3, &Topology::default())
                .unwrap();
            Vec::from_iter(spec.roles.iter().map(Role::to_string)).join(" and ")
        };
        assert_eq!(
            [0, 1, 2, 3, 4].map(roles),
            ["server-0 and worker-0", "worker-1", "server-1", "server-2", "worker-2"]
        );
    }

    #[test]
    fn ranks_on_loopback_share_the_machine_and_listen_only_there() {
        assert_eq!(
            ["127.0.0.1", "10.0.0.7", "fd00::7"].map(|host| listen_ip(host).to_string()),
            ["127.0.0.1", "0.0.0.0", "::"]
        );
        assert_eq!(node(2, None, &[], Some("127.0.0.1")).local_rank(), LocalRank::new(2, 4));
        assert_eq!(node(2, None, &[], Some("node7")).local_rank(), LocalRank::new(0, 1));
    }
}
