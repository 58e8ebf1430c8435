"""Compares sync, async and FedAvg on examples/language_model, over SSH on three emulated hosts.

    PATH="$PWD/target/python/bin:$PATH" python benches/peers/language_model.py runs/language-model

Each host is a network namespace with an sshd and a rate-limited link. This requires root, and the environment
that `scripts/test.sh --ci python` creates. It takes about 20 minutes on two cores.
"""

import argparse
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests/python"))

from machines import HAS_TOOLS, Network  # noqa: E402
from workspace import Workspace  # noqa: E402

COMPARE = "compare --modes sync,async,fedavg,fedavg-5=fedavg --set fedavg-5:sync-every=5"
COMPARE += " --metric loss --metric-pattern 'val loss (\\S+)' --out report"
SCRIPT = "python -m windlass train.py --lr {lr} --seed {seed}"


def limit_links(network: Network, mbit: float) -> None:
    """Limits the bandwidth of each host in both directions."""
    limit = f"root tbf rate {mbit}mbit burst 64k latency 50ms"
    for vm in network.vms:
        vm.administer(f"tc qdisc add dev eth0 {limit}")
        network.laptop.administer(f"tc qdisc add dev {vm.name} {limit}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("out", type=Path, help="a new directory for the report and the runs")
    parser.add_argument("--mbit", type=float, default=100, help="each host's bandwidth (default: 100)")
    parser.add_argument("--compare-flags", default="--lr auto --seeds 3", help="default: %(default)s")
    parser.add_argument("--script-flags", default="", help="such as --script-flags='--epochs 2'")
    args = parser.parse_args()
    if not HAS_TOOLS:
        parser.error("the hosts require root, sshd and nftables")
    if args.out.exists():
        parser.error(f"{args.out} already exists")

    with tempfile.TemporaryDirectory() as directory, Workspace(Path(directory)) as workspace:
        network = Network(workspace)
        limit_links(network, args.mbit)
        network.laptop.write({"train.py": (ROOT / "examples/language_model/train.py").read_text()})
        process = network.start(
            *shlex.split(f"{COMPARE} {args.compare_flags} -- {SCRIPT} {args.script_flags}")
        )
        with subprocess.Popen(["tail", "--quiet", "--follow", "-n+1", f"--pid={process.pid}", *process.logs]):
            process.wait()
        if (network.home / "report").exists():
            shutil.copytree(network.home / "report", args.out)
    sys.exit(process.returncode)


if __name__ == "__main__":
    main()
