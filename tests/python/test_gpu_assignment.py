"""The launcher finds a node's GPUs, and gives each worker its own or lets the workers share them."""

import shutil
import subprocess
import sys

import pytest

JAX, TENSORFLOW = "XLA_PYTHON_CLIENT_PREALLOCATE", "TF_FORCE_GPU_ALLOW_GROWTH"
REPORT = """
import json, os, numpy as np, windlass
with open(f"{windlass.rank()}.json", "w") as file:
    json.dump(dict(os.environ), file)
run = windlass.join({"w": np.zeros(8)})
run.share([run.arrays()[0] + 1 + windlass.rank()], examples=1)
run.finish()
"""
# GPU 0 is denied by a cgroup. With MIG, GPU 1 has two instances and an empty slot, and GPU 2 is whole.
NVML = """
#include <stdio.h>
int nvmlInit_v2(void) { return 0; }
int nvmlShutdown(void) { return 0; }
int nvmlDeviceGetCount_v2(unsigned *count) { *count = 3; return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, long *gpu) { *gpu = index; return index ? 0 : 4; }
int nvmlDeviceGetMigMode(long gpu, unsigned *on, unsigned *next) { *on = 1; return MIG && gpu == 1 ? 0 : 3; }
int nvmlDeviceGetMaxMigDeviceCount(long gpu, unsigned *count) { *count = 3; return 0; }
int nvmlDeviceGetMigDeviceHandleByIndex(long gpu, unsigned slot, long *mig) {
    *mig = 10 + slot;
    return slot == 1 ? 6 : 0;
}
int nvmlDeviceGetUUID(long gpu, char *name, unsigned size) {
    snprintf(name, size, gpu < 10 ? "GPU-%ld" : "MIG-%ld", gpu);
    return 0;
}
"""


def command(workspace, is_rank):
    workspace.write(REPORT)
    return [sys.executable, *["-m", "windlass"] * is_rank, "script.py"]


def environment(gpus, **others):
    return {"CUDA_VISIBLE_DEVICES": gpus, "WINDLASS_PROCESS_GROUP": "1", JAX: None, TENSORFLOW: None} | others


def train(workspace, workers, env, is_rank=False):
    """Returns the environment of each worker."""
    workspace.run("windlass", "train", "--workers", workers, "--", *command(workspace, is_rank), env=env)
    return [workspace.json(f"{rank}.json") for rank in range(workers)]


def opened(seen):
    """The GPU that a script for torchrun opens."""
    visible = seen["CUDA_VISIBLE_DEVICES"].split(",")
    assert len(set(visible)) == len(visible)
    return visible[int(seen["LOCAL_RANK"])]


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("gpus", "expected", "local_ranks"), [("4", "444", "000"), ("4,5", "454", "011"), ("4,5,6", "456", "012")]
)
def test_local_rank_is_the_ordinal_of_the_worker_s_gpu(workspace, gpus, expected, local_ranks):
    workers = train(workspace, 3, environment(gpus), is_rank=True)
    assert "".join(map(opened, workers)) == expected
    assert "".join(seen["LOCAL_RANK"] for seen in workers) == local_ranks
    assert [seen["LOCAL_RANK"] == seen["GROUP_RANK"] == "0" for seen in workers] == [True, False, False]


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("env", "expected"),
    [
        (environment("0"), ("false", "true")),
        (environment("0,1"), (None, "true")),
        (environment(""), (None, None)),
        (environment("0", **{JAX: "true", TENSORFLOW: "false"}), ("true", "false")),
    ],
)
def test_no_worker_reserves_the_memory_of_a_shared_gpu(workspace, env, expected):
    assert {(seen.get(JAX), seen.get(TENSORFLOW)) for seen in train(workspace, 2, env)} == {expected}


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("gpus", "request_", "is_rank"),
    [
        (["0,1", "0,1"], {"PMI_SIZE": "2"}, False),
        (["0,1", "0,1"], {"SLURM_GPUS_PER_TASK": "1", "SLURM_GPU_BIND": "none"}, False),
        (["0", "1"], {"SLURM_GPUS_PER_TASK": "1"}, True),
    ],
)
def test_slurm_s_tasks_use_different_gpus(workspace, gpus, request_, is_rank):
    step = {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_TASKS_PER_NODE": "2"} | request_
    names = ["SLURM_PROCID", "SLURM_LOCALID", *["PMI_RANK"] * ("PMI_SIZE" in step)]
    # On a host that is spelled "localhost", the ranks would know without Slurm that they share a node.
    join = [*"windlass join run --host LOCALHOST --servers 1 --".split(), *command(workspace, is_rank)]
    tasks = [environment(gpus[rank], **step, **dict.fromkeys(names, str(rank))) for rank in range(2)]
    for task in [workspace.start(*join, env=env) for env in tasks]:
        task.finish()
    assert [opened({"LOCAL_RANK": "0"} | workspace.json(f"{rank}.json")) for rank in range(2)] == ["0", "1"]


@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler")
@pytest.mark.parametrize(("mig", "expected"), [(0, ["0", "1", "0"]), (1, ["MIG-10", "MIG-12", "GPU-2"])])
def test_nvml_lists_the_usable_gpus_and_mig_instances(workspace, mig, expected):
    library = workspace.path / "libnvidia-ml.so.1"
    build = ["cc", "-shared", "-fPIC", f"-DMIG={mig}", "-xc", "-", "-o", library]
    subprocess.run(build, input=NVML, text=True, check=True)
    workers = train(workspace, 3, environment(None, LD_LIBRARY_PATH=str(workspace.path)), is_rank=True)
    assert list(map(opened, workers)) == expected
