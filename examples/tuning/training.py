"""A tuning objective: a Windlass run that is evaluated twice per epoch."""

import json
import subprocess
import tempfile
from collections.abc import Iterator
from typing import Any

FLAGS = "--mode=async --servers=1 --workers=1 --epochs=2 --evaluate-every=30000 --checkpoint-every=never"

# The configuration to try first, and the search space for the remaining trials. The keys are flag names.
FIRST = [{"lr": 0.1, "batch-size": 64}]
SPACE = {"lr": [0.01, 0.03, 0.1, 0.3], "batch-size": [32, 64, 128]}


def accuracies(config: dict[str, Any]) -> Iterator[float]:
    """Yields the test accuracy at each evaluation. Closing the generator stops the run."""
    with tempfile.TemporaryDirectory() as directory:
        flags = [*FLAGS.split(), *(f"--{name}={value}" for name, value in config.items())]
        command = ["windlass", "train", "--json", f"--run-dir={directory}/run", *flags]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                for line in process.stdout or []:
                    if "accuracy" in (evaluation := json.loads(line)):
                        yield evaluation["accuracy"]
            except GeneratorExit:
                process.terminate()
                raise
        if process.returncode:
            raise RuntimeError(f"{' '.join(command)} exited with code {process.returncode}")
