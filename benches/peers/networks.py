"""Builds small networks of Linux namespaces that have no route to the outside. Requires root."""

import fcntl
import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
LINK_PROGRAM = Path(
    os.environ.get("CARGO_TARGET_DIR", Path(__file__).parents[2] / "target"), "release", "long-link"
)
LINK_LOG = Path("/run/link.log")


@dataclass(frozen=True)
class Network:
    """Nodes with Ethernet packets of 1,500 bytes. `connected` can give only two nodes a delay and loss."""

    nodes: int
    mbit: float | None = None
    round_trip_ms: int = 0
    loss_percent: float = 0
    # A switch lets this much through at once after a pause.
    burst_kib: int = 64


def isolate() -> None:
    """Restarts this program in namespaces of its own, whose processes, devices and `/run` end with it."""
    if os.getpid() != 1:
        flags = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp("unshare", ["unshare", *flags, sys.executable, *sys.argv])
    # OpenMP registers in /dev/shm by process id, which is unique only within the namespace.
    _run(
        "mount -t tmpfs none /run", "mount -t tmpfs none /dev/shm", "mount --bind /dev/null /etc/resolv.conf"
    )


def address(node: int) -> str:
    """The IP address of a node."""
    return f"10.78.0.{10 + node}"


def on_node(node: int) -> list[str]:
    """The prefix of a command that runs on a node."""
    return ["ip", "netns", "exec", f"n{node}"]


def at_home(node: int, homes: Path) -> list[str]:
    """As `on_node`, in the directory `homes/NODE`. The other nodes' directories are invisible there."""
    (homes / str(node)).mkdir(exist_ok=True)
    Path("/run/home").mkdir(exist_ok=True)
    enter = f'mount --bind "$0/{node}" /run/home && mount -t tmpfs none "$0" && cd /run/home && exec "$@"'
    return [*on_node(node), "sh", "-c", enter, str(homes)]


def set_offline(node: int, is_offline: bool) -> None:
    """Silently drops all packets between node 0 and this node of a `star`, or stops doing so."""
    for end, device in (0, f"hub{node}"), (node, "eth0"):
        change = "add dev {} root pfifo limit 0" if is_offline else "delete dev {} root"
        _run(f"tc -n n{end} qdisc {change.format(device)}")


def dropped_fraction() -> float:
    """The fraction of all bytes that the link with a delay has dropped so far."""
    offered, dropped = map(int, LINK_LOG.read_text().splitlines()[-1].split())
    return dropped / offered


@contextmanager
def connected(network: Network, tcp: str) -> Iterator[None]:
    """Creates the nodes, whose TCP connections use the congestion control `tcp`."""
    nodes = range(network.nodes)
    with _long_link(network, "e0", "e1") if network.round_trip_ms else _switch(network):
        for node in nodes:
            ip = f"ip -n n{node}"
            _run(
                f"ip netns add n{node}",
                f"ip link set e{node} netns n{node}",
                f"{ip} link set e{node} name eth0 up txqueuelen 10000",
                f"{ip} link set lo up",
                f"{ip} address add {address(node)}/24 dev eth0",
                f"{ip} route replace 10.78.0.0/24 dev eth0 congctl {tcp}",
            )
            if network.mbit and not network.round_trip_ms:
                limit = f"root tbf rate {network.mbit}mbit burst {network.burst_kib}k latency 50ms"
                _run(f"tc -n n{node} qdisc add dev eth0 {limit}", f"tc qdisc add dev port{node} {limit}")
        yield
    _run(*(f"ip netns delete n{node}" for node in nodes))


@contextmanager
def star(network: Network, tcp: str) -> Iterator[None]:
    """As `connected`, but gives each node a long link of its own to node 0."""
    with ExitStack() as links:
        for node in range(network.nodes):
            _run(f"ip netns add n{node}", f"ip -n n{node} link set lo up")
        for node in range(1, network.nodes):
            links.enter_context(_long_link(network, f"hub{node}", "eth0"))
            for end, peer, device in (0, node, f"hub{node}"), (node, 0, "eth0"):
                _run(
                    f"ip link set {device} netns n{end}",
                    f"ip -n n{end} link set {device} up txqueuelen 10000",
                    f"ip -n n{end} address add {address(end)} peer {address(peer)} dev {device}",
                    f"ip -n n{end} route replace {address(peer)} dev {device} congctl {tcp}",
                )
        yield
    _run(*(f"ip netns delete n{node}" for node in range(network.nodes)))


@contextmanager
def _switch(network: Network) -> Iterator[None]:
    nodes = range(network.nodes)
    _run("ip link add switch up type bridge")
    _run(*(f"ip link add port{node} up master switch type veth peer name e{node}" for node in nodes))
    yield
    _run("ip link delete switch", *(f"ip link delete port{node}" for node in nodes))


@contextmanager
def _long_link(network: Network, *names: str) -> Iterator[None]:
    settings = map(str, (network.mbit, network.round_trip_ms, network.loss_percent))
    with (
        open("/dev/net/tun", "r+b", 0) as e0,
        open("/dev/net/tun", "r+b", 0) as e1,
        LINK_LOG.open("w") as log,
    ):
        for device, name in zip((e0, e1), names, strict=True):
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
        # The link must keep its timing while the nodes use every core.
        link = subprocess.Popen(
            ["nice", "-n", "-10", str(LINK_PROGRAM), *settings], stdin=e0, stdout=e1, stderr=log
        )
    try:
        yield
    finally:
        link.kill()
        link.wait()


def _run(*commands: str) -> None:
    for command in commands:
        subprocess.run(command.split(), check=True)
