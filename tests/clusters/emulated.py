"""Stands in for examples/tuning/forest.py. Each trial sleeps for as long as the real one computes."""

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from forest import FIRST as FIRST
from forest import SPACE as SPACE

SECONDS = Path(os.environ.get("TRIAL_SECONDS", "seconds.json"))
# One line per trial, with its start and end times.
RAN = SECONDS.with_name("ran")


def key(config: dict[str, Any]) -> str:
    return json.dumps(config, sort_keys=True)


def accuracies(config: dict[str, Any]) -> Iterator[float]:
    started = time.time()
    time.sleep(json.loads(SECONDS.read_text())[key(config)])
    with RAN.open("a") as ran:
        ran.write(f"{started} {time.time()}\n")
    yield 0.0
