"""A laptop and three VMs in namespaces, with separate homes and a real sshd. Nothing else is reachable."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from workspace import can_create_namespaces, until

HAS_TOOLS = can_create_namespaces() and all(map(shutil.which, ["sshd", "nft", "setpriv"]))
VMS = ["vm0", "vm1", "vm2"]
ADDRESSES = {"laptop": "10.79.0.1"} | {name: f"10.79.0.1{n}" for n, name in enumerate(VMS)}
PROGRAMS = Path(shutil.which("windlass")).parent
SETUP = f"export PATH={PROGRAMS}:$PATH OMP_NUM_THREADS=1"
# An ordinary user cannot run an installation in root's home.
_PARENTS = [*PROGRAMS.parents, *Path(sys.executable).resolve().parents]
UID = 1500 if all(path.stat().st_mode & 1 for path in _PARENTS) else 0


class Machine:
    """Its user's home is /run/home. As on Debian, its own name resolves to 127.0.1.1."""

    def __init__(self, workspace, name):
        self.workspace, self.name, self.path = workspace, name, workspace.path / name
        self.home = self.path / "home"
        (self.home / ".ssh").mkdir(parents=True)
        (self.path / "tmp").mkdir()
        names = ADDRESSES | {name: "127.0.1.1", "localhost": "127.0.0.1"}
        (self.path / "hosts").write_text("".join(f"{address} {host}\n" for host, address in names.items()))
        users = f"student:*:{UID}:{UID}::/run/home:/bin/bash", "sshd:*:1501:1501::/run/sshd:/bin/false"
        (self.path / "passwd").write_text("\n".join([*users, "root:*:0:0::/:/bin/sh\n"]))
        script = f"""
            cd {name}; hostname {name}; ip link set lo up; mount --bind /dev/null /etc/resolv.conf
            mount --bind hosts /etc/hosts; mount --bind passwd /etc/passwd
            mount -t tmpfs -o mode=755 none /run; mkdir /run/home /run/tmp /run/sshd
            mount --bind home /run/home; mount --bind tmp /run/tmp; touch up; exec sleep infinity
        """
        unshare = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--uts"]
        self.holder = workspace.start(*unshare, "sh", "-ec", script)
        self.holder.until((self.path / "up").exists)
        self._enter = ["nsenter", f"--target={self.holder.pid}", "--net", "--mount", "--uts"]
        self._network, self._services = os.readlink(f"/proc/{self.holder.pid}/ns/net"), {self.holder.pid}
        workspace.callback(self.crash)

    def administer(self, script):
        """Runs a shell script as root."""
        subprocess.run([*self._enter, "sh", "-ec", script], check=True)

    def start(self, *command, env=None):
        """Starts a command as the user, as the leader of a process group."""
        user = [
            "setsid",
            "setpriv",
            f"--reuid={UID}",
            f"--regid={UID}",
            "--clear-groups",
            "env",
            "-C",
            "/run/home",
        ]
        own = {"HOME": "/run/home", "TMPDIR": "/run/tmp", "SSH_AUTH_SOCK": None, "XDG_CACHE_HOME": None}
        return self.workspace.start(*self._enter, *user, *command, env=own | (env or {}))

    def start_as_root(self, *command, env=None):
        """Starts a command in the workspace, which all machines share."""
        return self.workspace.start(*self._enter, "env", "-C", self.workspace.path, *command, env=env)

    def bytes_sent(self, interface="eth0"):
        counters = Path(f"/proc/{self.holder.pid}/net/dev").read_text().partition(f"{interface}:")[2]
        return int(counters.split()[8])

    def set_shell(self, shell):
        passwd = self.path / "passwd"
        passwd.write_text(passwd.read_text().replace("/bin/bash", shell))

    def write(self, files):
        for name, text in files.items():
            (self.home / name).parent.mkdir(parents=True, exist_ok=True)
            (self.home / name).write_text(text)
        subprocess.run(["chown", "-R", f"{UID}:{UID}", self.home, self.path / "tmp"], check=True)

    def start_sshd(self, key):
        options = ["PidFile=none", "PasswordAuthentication=no", "SetEnv TMPDIR=/run/tmp", "StrictModes=no"]
        sshd = [shutil.which("sshd"), "-De", "-f/dev/null", f"-h{key}", *(f"-o{o}" for o in options)]
        process = self.workspace.start(*self._enter, "setpriv", "--pdeathsig=KILL", *sshd)
        process.until(lambda: "listening" in process.output)
        self._services.add(process.pid)
        self.sshd = process

    def processes(self):
        """Returns the command of every process in this machine's namespace by its id, except for sshd."""
        found = {}
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.readlink(path / "ns/net") == self._network and int(path.name) not in self._services:
                    found[int(path.name)] = (path / "cmdline").read_text().replace("\0", " ")
        return found

    def crash(self, containing=""):
        """Kills these processes without letting any react to the end of another."""
        ids = [pid for pid, command in self.processes().items() if containing in command]
        for number in signal.SIGSTOP, signal.SIGKILL:
            for pid in ids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def keys(self):
        files = (file for top in (self.home, self.path / "tmp") for file in top.rglob("*") if file.is_file())
        return [file for file in files if re.search(rb"BEGIN PRIVATE KEY-+\s+MI", file.read_bytes())]

    def drop_udp(self, ports="1-65535"):
        """Acts as a firewall does for the ports that have not been opened."""
        rule = f"iif != lo udp dport {ports} drop"
        self.administer(f"nft 'table inet f {{ chain c {{ type filter hook input priority 0; {rule}; }}; }}'")


class Network:
    """The laptop is also the switch and the router."""

    def __init__(self, workspace):
        self.laptop, *self.vms = (Machine(workspace, name) for name in ADDRESSES)
        self.home, key = self.laptop.home, workspace.path / "key"
        self.laptop.administer("ip link add lan up type bridge; ip address add 10.79.0.1/24 dev lan")
        workspace.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
        public = key.with_suffix(".pub").read_text()
        shutil.copy(key, self.home / ".ssh/id_ed25519")
        self.laptop.write({".ssh/known_hosts": f"vm?,10.* {public}"})
        for vm in self.vms:
            self.laptop.administer(
                f"ip link add {vm.name} up master lan type veth peer name eth0 netns {vm.holder.pid}"
            )
            vm.administer(f"ip address add {ADDRESSES[vm.name]}/24 dev eth0; ip link set eth0 up")
            vm.administer("ip route add default via 10.79.0.1")
            vm.write({".ssh/authorized_keys": public})
            vm.start_sshd(key)

    def start(self, command, *arguments, hosts="--hosts vm0,vm1,vm2", setup=SETUP, env=None):
        """Starts `windlass` on the laptop."""
        name, *flags = command.split()
        return self.laptop.start(
            "windlass", name, *hosts.split(), "--remote-setup", setup, *flags, *arguments, env=env
        )

    def copy_on(self, number):
        """Returns the working directory of a VM."""
        return self.vms[number].home / ".windlass/laptop/run/home"

    def use_floating_addresses(self):
        """VM n is then reachable only as 10.80.0.1n, and not even so from itself."""
        self.laptop.administer("echo 1 > /proc/sys/net/ipv4/ip_forward")
        for vm in self.vms:
            private, public = ADDRESSES[vm.name], ADDRESSES[vm.name].replace("10.79", "10.80")
            vm.administer(f"""nft 'table ip floating {{
                chain inbound {{ type filter hook prerouting priority -300; iif eth0 ip daddr {private} drop;
                    ip daddr {public} ip daddr set {private}; }}
                chain outbound {{ type filter hook postrouting priority 0; oif eth0 ip saddr set {public}; }}
            }}'""")
            self.laptop.administer(
                f"ip route add {public} via {private}; ip rule add from {public} to {public} blackhole"
            )

    def assert_nothing_is_left(self):
        machines = [self.laptop, *self.vms]
        until(lambda: not any(machine.processes() for machine in machines), 150)
        assert not [key for machine in machines for key in machine.keys()]
