"""What the tests of `--hosts` train."""

import pytest
from machines import HAS_TOOLS, Network

MARKS = [pytest.mark.ci, pytest.mark.skipif(not HAS_TOOLS, reason="needs root, sshd and nftables")]
MODEL = "--model softmax --epochs 0.2"
# Each step adds the mean of the ranks. The script takes its time while its host has a file named "slow".
SCRIPT = """
import json, os, socket, sys, time, numpy as np, windlass
run = windlass.join({"w": np.full(30_000, 7, np.float32)}, evaluate=lambda _: 0.5)
for step in windlass.steps(200):
    run.share([run.arrays()[0] + windlass.rank()], examples=1)
    if step == 5:
        print("training")
    time.sleep(0.5 * (step > 5 and os.path.exists("/run/home/slow")))
run.finish()
facts = [socket.gethostname(), sys.argv[1:], os.environ.get("TOKEN"), os.environ.get("CUDA_VISIBLE_DEVICES")]
print(json.dumps(facts))
open("result.txt", "w").write(f"rank {windlass.rank()}")
"""
PYTHON = "-- python train.py"


def network_with_script(workspace):
    network = Network(workspace)
    network.laptop.write({"train.py": SCRIPT})
    return network


def model(run):
    return (run / "model.safetensors").read_bytes()


def start_slowly(network, command):
    network.vms[0].write({"slow": ""})
    process = network.start(command)
    process.until(lambda: "training\n" in process.output)
    return process
