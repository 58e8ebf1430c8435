"""Reads the settings and checkpoints of a fedavg run from its directory."""

import contextlib
import json
import tomllib
from pathlib import Path
from typing import NamedTuple

PLAN_FILE = "plan.toml"


class Plan(NamedTuple):
    """The settings that flags may have changed from those that the strategy asked for."""

    rounds: int
    clients: int
    asked: int
    quorum: int
    # Whether a round waits for every client that it has asked.
    waits_for_stragglers: bool
    is_elastic: bool
    rejoin_timeout_s: int
    compresses_pulls: bool

    @classmethod
    def read(cls, run_directory: Path) -> "Plan":
        """Returns the plan of a run that this worker has joined."""
        plan = tomllib.loads((run_directory / PLAN_FILE).read_text())
        mode, cluster = plan["mode"], plan["cluster"]
        return cls(
            rounds=mode["rounds"],
            clients=plan["clients"]["count"],
            asked=mode["asked"],
            quorum=mode["quorum"],
            waits_for_stragglers="deadline_ms" not in mode and mode["asked"] == mode["cohort"],
            is_elastic=cluster["membership"] != "fixed",
            rejoin_timeout_s=cluster["rejoin_deadline_s"],
            compresses_pulls=plan.get("codecs", {}).get("pull", "f32") != "f32",
        )


def oldest_checkpoint_round(run_directory: Path) -> int:
    """Returns the earliest round that the run can roll back to, or 0 if its checkpoints are elsewhere."""
    for manifest in sorted(run_directory.glob("checkpoints/checkpoint-*/manifest")):
        # The servers may delete a checkpoint at any time. The first line of a manifest is its checksum.
        with contextlib.suppress(OSError, ValueError):
            return int(json.loads(manifest.read_bytes().partition(b"\n")[2])["rounds"])
    return 0
