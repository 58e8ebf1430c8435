//! Gives a test several hosts with addresses and names of their own, which can be cut off from each other.
//!
//! Each host is a network namespace on a common switch, with its own host name and `/etc/hosts`. A process
//! holds its namespaces, and they are gone when it ends, however the test does. Tests that run side by side
//! have switches of their own, and so may use the same addresses.

use std::cell::RefCell;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::{Running, program, run, text};

/// Hosts named `host0`, `host1` and so on. Drop them after the programs on them.
#[derive(Debug)]
pub struct Hosts {
    folder: TempDir,
    switch: Holder,
    hosts: Vec<Holder>,
    /// For each name the host that has its address.
    names: RefCell<Vec<usize>>,
}

/// A process that holds namespaces until it is dropped, or its standard input ends with that of the test.
#[derive(Debug)]
struct Holder(Child);

impl Holder {
    /// Makes namespaces of these kinds, sets them up with this script, and holds them.
    fn start(kinds: &str, script: &str) -> Self {
        let script = format!("set -e; {script}; echo ready; exec cat");
        let mut command = Command::new("unshare");
        command.args([kinds, "sh", "-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("util-linux is installed");
        let mut line = String::new();
        let said = BufReader::new(child.stdout.take().expect("it is a pipe")).read_line(&mut line);
        assert!(said.is_ok() && line == "ready\n", "creating network namespaces needs root and iproute2");
        Self(child)
    }

    /// A command in these namespaces.
    fn command(&self, kinds: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.0.id().to_string()]).args(kinds);
        command
    }

    /// Runs `ip` with these arguments in this network.
    fn ip(&self, arguments: &str) {
        let mut command = self.command(&["--net", "ip"]);
        let done = command.args(arguments.split_whitespace()).status().expect("util-linux is installed");
        assert!(done.success(), "ip {arguments}: {done}");
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Hosts {
    /// Makes so many hosts that reach each other.
    ///
    /// # Panics
    /// If this process is not root's, or iproute2 is missing.
    pub fn new(count: usize) -> Self {
        let folder = tempfile::tempdir().expect("there is room for a temporary folder");
        let switch = Holder::start("-n", "ip link add br0 up type bridge");
        let this = Self { folder, switch, hosts: Vec::new(), names: RefCell::new((0..count).collect()) };
        this.write_names();
        let host = |n: usize| {
            let names = this.folder.path().join("hosts");
            let script =
                format!("hostname host{n}; mount --bind {} /etc/hosts; ip link set lo up", text(&names));
            let host = Holder::start("-num", &script);
            let wire = format!("type veth peer name eth0 netns {}", host.0.id());
            this.switch.ip(&format!("link add port{n} up master br0 {wire}"));
            host.ip(&format!("address add {}/24 dev eth0", Self::address(n)));
            host.ip("link set eth0 up");
            host
        };
        let hosts = (0..count).map(host).collect();
        Self { hosts, ..this }
    }

    /// The address of a host.
    pub fn address(host: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 78, 0, u8::try_from(host + 1).expect("there are few hosts"))
    }

    /// Starts a program on a host, in this folder.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start(&self, host: usize, name: &str, arguments: &[&str], folder: &Path) -> Running {
        self.start_program(host, &program(name), arguments, folder)
    }

    /// The same, of a program in a file.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start_program(&self, host: usize, file: &Path, arguments: &[&str], folder: &Path) -> Running {
        let mut command = self.hosts[host].command(&["--net", "--uts", "--mount", "env", "-C"]);
        // Both hand their process on to the program, so that signals reach it.
        command.arg(folder).arg(file).args(arguments);
        run(command, &format!("host{host}: {} {}", file.display(), arguments.join(" ")))
    }

    /// Limits the rate at which the switch delivers to a host, and drops what would wait for more than 100 ms.
    pub fn limit_rate(&self, host: usize, rate: &str) {
        let arguments = format!("qdisc add dev port{host} root tbf rate {rate} burst 64k latency 100ms");
        let done = self.switch.command(&["--net", "tc"]).args(arguments.split(' ')).status();
        assert!(done.is_ok_and(|status| status.success()), "tc {arguments}");
    }

    /// Takes a host off the switch. Whoever sends to it or from it notices nothing but silence.
    pub fn cut(&self, host: usize) {
        self.switch.ip(&format!("link set port{host} nomaster"));
    }

    /// Puts a host that was cut off back on the switch.
    pub fn join(&self, host: usize) {
        self.switch.ip(&format!("link set port{host} master br0"));
    }

    /// From now on `host{name}` is the name of this host on all of them.
    pub fn rename(&self, name: usize, host: usize) {
        self.names.borrow_mut()[name] = host;
        self.write_names();
    }

    /// The file stays the same one, since the hosts have that in their place.
    fn write_names(&self) {
        let line = |(name, &host): (usize, &usize)| format!("{} host{name}\n", Self::address(host));
        let lines: String = self.names.borrow().iter().enumerate().map(line).collect();
        fs::write(self.folder.path().join("hosts"), format!("127.0.0.1 localhost\n{lines}"))
            .expect("there is room for some names");
    }
}
