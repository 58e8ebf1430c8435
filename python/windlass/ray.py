"""Training on a Ray cluster whose nodes share a directory.

Each worker is an actor that runs `windlass join`. If a node fails, Ray restarts that node's actors on other
nodes, and the actors rejoin the run.
"""

import contextlib
import json
import os
import socket
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ray

from ._runtime import _watchdog
from ._windlass import WindlassError

__all__ = ["Result", "train"]

# How long `windlass join` may take to save a checkpoint and stop its processes after its actor has died.
_GRACE_SECONDS = 60


@dataclass(frozen=True)
class Result:
    """The outcome of a completed run.

    Attributes:
        metrics: The contents of the run's `summary.json`.
        path: The run directory.
        checkpoint: The final model, a safetensors file.
    """

    metrics: dict[str, Any]
    path: Path
    checkpoint: Path


class _Node:
    """The actor that runs `windlass join` on the node where Ray schedules it."""

    def run(self, arguments: Sequence[str], rank: int) -> tuple[int, str]:
        """Returns the exit code and the end of the output."""
        process = subprocess.Popen(
            ["windlass", "join", "--host", ray.util.get_node_ip_address(), *arguments],
            env=os.environ | {"WINDLASS_RANK": str(rank)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        # If this actor is killed, its end of the pair closes, and the watchdog stops the launcher.
        held, watched = socket.socketpair()
        with process, held, watched:
            _watchdog.start(watched, process.pid, _GRACE_SECONDS)
            output, _ = process.communicate()
        return process.returncode, output[-4000:]


def train(
    command: Sequence[str] = (),
    *,
    storage_path: str | os.PathLike[str],
    num_workers: int,
    name: str = "windlass",
    flags: Sequence[str] = (),
    resources_per_worker: dict[str, float] | None = None,
    max_failures: int = -1,
) -> Result:
    """Trains a script or a built-in model on the Ray cluster, and waits for the run to complete.

    Calling `train` again with the same arguments resumes an interrupted run.

    Args:
        command: The command that runs your script. Omit it to train a built-in model.
        storage_path: A directory that all nodes share.
        num_workers: The number of workers. Each worker is one actor.
        name: The name of the run directory inside `storage_path`.
        flags: Additional flags for `windlass join`.
        resources_per_worker: The Ray resources for each actor, such as `{"CPU": 4, "GPU": 1}`. The default is
            one CPU.
        max_failures: How many times Ray restarts each actor. -1 means no limit.

    Returns:
        The run's summary, directory and final model.

    Raises:
        WindlassError: If `windlass join` fails on any node. The message includes the end of that command's
            output.

    Example:
        result = windlass.ray.train(["python", "train.py"], storage_path="/shared/runs", num_workers=4)
        print(result.metrics["test_accuracy"], result.checkpoint)
    """
    path = Path(storage_path).absolute() / name
    resources = {"CPU": 1.0, **(resources_per_worker or {})}
    actor_class = ray.remote(
        num_cpus=resources.pop("CPU"),
        num_gpus=resources.pop("GPU", 0.0),
        resources=resources,
        max_restarts=max_failures,
        max_task_retries=max_failures,
        scheduling_strategy="SPREAD",
    )(_Node)
    arguments = [str(path), "--workers", str(num_workers), *flags, *(["--", *command] if command else [])]
    actors = [actor_class.remote() for _ in range(num_workers)]
    try:
        running = [actor.run.remote(arguments, rank) for rank, actor in enumerate(actors)]
        while running:
            (finished,), running = ray.wait(running)
            code, output = ray.get(finished)
            if code:
                raise WindlassError(f"`windlass join` exited with code {code}:\n{output}")
    finally:
        for actor in actors:
            with contextlib.suppress(ray.exceptions.RayError):
                ray.kill(actor)
    metrics = json.loads((path / "summary.json").read_text())
    return Result(metrics=metrics, path=path, checkpoint=path / "model.safetensors")
