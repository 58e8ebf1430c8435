"""Times the steps of GPT-2, ResNet-50 and a model of 480 small tensors on one GPU, beside DDP.

    python benches/peers/gpu.py

All processes share the first GPU, or else run on the CPU. ResNet-50 requires torchvision. The ways are:

    alone      that many processes that exchange nothing, which is the limit on a shared GPU
    ddp        DDP under torchrun, with NCCL over TCP as between nodes, or with gloo on the CPU
    sync, async, diloco    the script for one process under Windlass
    ddp-sync   the DDP script under Windlass

A step with the tiny batch consists of little more than the exchange. The CPU time is that of the training
thread in such a step, which on a GPU includes waiting for it.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import torch

SCRIPT = Path(__file__).with_name("gpu_steps.py")
WAYS = "alone", "ddp", "sync", "async", "diloco", "ddp-sync"
COLUMNS = {"usual_ms": "step", "tiny_ms": "tiny step", "tiny_cpu_ms": "CPU time"}


def commands(way: str, workers: int, script: list[str]) -> list[list[str]]:
    """Returns the commands that run at the same time."""
    backend = "nccl" if torch.cuda.is_available() else "gloo"
    if way == "alone":
        return [[sys.executable, *script]] * workers
    if way == "ddp":
        torchrun = f"-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node {workers}"
        return [[sys.executable, *torchrun.split(), *script, backend]]
    launcher = f"windlass train --workers {workers} --mode {way.removeprefix('ddp-')} --run-dir run --"
    return [[*launcher.split(), sys.executable, "-m", "windlass", *script, *[backend] * (way == "ddp-sync")]]


def measure(way: str, workers: int, script: list[str]) -> dict[str, float]:
    """Returns the result of one process."""
    gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    variables = {"WORKERS": str(workers), "CUDA_VISIBLE_DEVICES": gpu, "OMP_NUM_THREADS": "1"}
    environment = os.environ | variables | {"NCCL_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo"}
    with tempfile.TemporaryDirectory() as directory, open(Path(directory, "log"), "a+") as log:
        processes = [
            subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)
            for command in commands(way, workers, script)
        ]
        codes = [process.wait() for process in processes]
        output = Path(log.name).read_text()
    if any(codes) or (found := re.search(r"RESULT (\{.*?\})", output)) is None:
        sys.exit(f"error: `{way}` has failed with {workers} workers:\n{output}")
    result: dict[str, float] = json.loads(found[1])
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    models = "gpt2", "resnet50", "layers"
    parser.add_argument("--models", nargs="+", choices=models, default=models)
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS)
    parser.add_argument("--workers", nargs="+", type=int, default=[1, 2, 4], help="default: %(default)s")
    parser.add_argument("--steps", type=int, default=100, help="the timed steps (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=1, help="the runs behind each median (default: 1)")
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32")
    options = parser.parse_args()
    print(
        torch.cuda.get_device_name() if torch.cuda.is_available() else "CPU",
        "with PyTorch",
        torch.__version__,
    )
    print(
        f"{'model':10}{'workers':>8}  {'way':10}", *(f"{title + ' (ms)':>15}" for title in COLUMNS.values())
    )
    for model in options.models:
        script = [str(SCRIPT), model, str(options.steps), options.dtype]
        for workers in options.workers:
            # The ways take turns, so that a change in the machine's load affects all of them.
            runs = [{way: measure(way, workers, script) for way in options.ways} for _ in range(options.runs)]
            for way in options.ways:
                medians = (statistics.median(run[way][key] for run in runs) for key in COLUMNS)
                print(f"{model:10}{workers:8}  {way:10}", *(f"{ms:15.1f}" for ms in medians), flush=True)


if __name__ == "__main__":
    main()
