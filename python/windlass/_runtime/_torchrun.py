"""Gives a script under `python -m windlass` the environment that torchrun would give it."""

import os
import sys
from typing import NoReturn

from .._errors import note, with_hint
from . import _files
from ._launcher import TORCHRUN_VARIABLE, Launcher

# Set to 1 if the script is known to open a process group.
PROCESS_GROUP_VARIABLE = "WINDLASS_PROCESS_GROUP"

_ORIGINAL_ENVIRONMENT, _ORIGINAL_DIRECTORY = dict(os.environ), os.getcwd()

# The worker's rank within its node, if LOCAL_RANK cannot be that, because it sees too few GPUs.
hidden_local_rank: int | None = None


def is_inside_torchrun() -> bool:
    """Whether torchrun or `--nproc-per-worker` has started this process, as a part of one worker."""
    return TORCHRUN_VARIABLE in _ORIGINAL_ENVIRONMENT


def expects_process_group() -> bool:
    """Whether the script is known to open a process group."""
    return _ORIGINAL_ENVIRONMENT.get(PROCESS_GROUP_VARIABLE) == "1"


def set_variables(launcher: Launcher) -> None:
    """Sets the variables that torchrun documents."""
    global hidden_local_rank
    local_rank, local_size = launcher.local_rank, launcher.local_size
    if 0 < launcher.gpu_count < local_size:
        # The script opens the GPU whose ordinal is LOCAL_RANK.
        hidden_local_rank, local_rank = local_rank, launcher.gpu_ordinal
        # Workers that all have the local rank 0 look like nodes of their own.
        local_size = 1 if launcher.gpu_count == 1 else local_size
    variables = {
        "RANK": launcher.rank,
        "WORLD_SIZE": launcher.size,
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": local_size,
        # Like torchrun, this takes all nodes to have the same number of consecutive ranks.
        "GROUP_RANK": launcher.rank // local_size,
        "GROUP_WORLD_SIZE": -(-launcher.size // local_size),
        "ROLE_NAME": "default",
        "ROLE_RANK": launcher.rank,
        "ROLE_WORLD_SIZE": launcher.size,
        # Libraries require these two, but nothing listens there.
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": 29500,
        "TORCHELASTIC_RESTART_COUNT": launcher.restarts,
        "TORCHELASTIC_MAX_RESTARTS": launcher.restarts_max,
        TORCHRUN_VARIABLE: launcher.name,
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
    if expects_process_group() and launcher.all_gpus is not None:
        os.environ["CUDA_VISIBLE_DEVICES"] = launcher.all_gpus


def note_repeated_local_rank(launcher: Launcher) -> None:
    """A script may rely on LOCAL_RANK to let only one process of a node write a file."""
    if launcher.gpu_count == 1 < launcher.local_size:
        note(
            with_hint(
                "every worker on this node has LOCAL_RANK=0, because each sees only one GPU",
                hint="use RANK to let only one process write a file; to train on the CPU, set "
                "CUDA_VISIBLE_DEVICES to an empty value",
            )
        )


def run_again(reason: str) -> NoReturn:
    """Replaces this process with one that expects a process group from the script's first line."""
    _files.release_others()
    run_again_with(PROCESS_GROUP_VARIABLE, f"{reason}\nhint: set {PROCESS_GROUP_VARIABLE}=1 to avoid this")


def run_again_with(variable: str, reason: str) -> NoReturn:
    """Replaces this process with one that has this environment variable."""
    print(f"note: running the script again, because {reason}", file=sys.stderr, flush=True)
    sys.stdout.flush()
    os.chdir(_ORIGINAL_DIRECTORY)
    os.execve(sys.executable, sys.orig_argv, _ORIGINAL_ENVIRONMENT | {variable: "1"})
