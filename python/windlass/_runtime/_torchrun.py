"""Gives a script under `python -m windlass` the environment that torchrun would give it."""

import os
import sys
from typing import NoReturn

from ._launcher import TORCHRUN_VARIABLE, Launcher

# Set to 1 if the script is known to open a process group.
PROCESS_GROUP_VARIABLE = "WINDLASS_PROCESS_GROUP"

_ORIGINAL_ENVIRONMENT, _ORIGINAL_DIRECTORY = dict(os.environ), os.getcwd()


def is_inside_torchrun() -> bool:
    """Whether torchrun or `--nproc-per-worker` has started this process, as a part of one worker."""
    return TORCHRUN_VARIABLE in _ORIGINAL_ENVIRONMENT


def expects_process_group() -> bool:
    """Whether the script is known to open a process group."""
    return _ORIGINAL_ENVIRONMENT.get(PROCESS_GROUP_VARIABLE) == "1"


def set_variables(launcher: Launcher) -> None:
    """Sets the variables that torchrun documents."""
    variables = {
        "RANK": launcher.rank,
        "WORLD_SIZE": launcher.size,
        "LOCAL_RANK": launcher.local_rank,
        "LOCAL_WORLD_SIZE": launcher.local_size,
        # Like torchrun, this takes all nodes to have the same number of consecutive ranks.
        "GROUP_RANK": launcher.rank // launcher.local_size,
        "GROUP_WORLD_SIZE": -(-launcher.size // launcher.local_size),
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
        # The script selects its GPU by LOCAL_RANK.
        os.environ["CUDA_VISIBLE_DEVICES"] = launcher.all_gpus


def run_again(reason: str) -> NoReturn:
    """Replaces this process with one that expects a process group from the script's first line."""
    print(f"note: running the script again, because {reason}", file=sys.stderr)
    print(f"hint: set {PROCESS_GROUP_VARIABLE}=1 to avoid this", file=sys.stderr, flush=True)
    sys.stdout.flush()
    os.chdir(_ORIGINAL_DIRECTORY)
    os.execve(sys.executable, sys.orig_argv, _ORIGINAL_ENVIRONMENT | {PROCESS_GROUP_VARIABLE: "1"})
