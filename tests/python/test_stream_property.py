"""Wherever torchrun with one seed loses or repeats no example of a stream, neither does Windlass."""

from pathlib import Path

import pytest
from interpreters import torch_python
from workspace import requires

pytestmark = requires("torch")

SCRIPT = Path(__file__).with_name("stream_cases.py")


def complete_cases(workspace, launcher, workers, seeds):
    from stream_cases import ALWAYS_KEPT

    def is_complete(parts):
        rows = [row for part in parts for row in part]
        return len(rows) == len(set(rows)) and set(rows) >= set(ALWAYS_KEPT)

    by_rank = [workspace.json(f"{launcher}-{rank}.json") for rank in range(workers)]
    return {
        seed
        for seed, *ranks in zip(seeds, *by_rank, strict=True)
        if all(map(is_complete, zip(*ranks, strict=True)))
    }


@pytest.mark.parametrize(
    ("method", "mode", "workers", "seeds"),
    [
        pytest.param("none", "sync", 2, range(-5, 8), marks=pytest.mark.slow),
        pytest.param("fork", "async", 3, range(40, 48), marks=pytest.mark.ci),
        pytest.param("spawn", "sync", 2, range(2), marks=pytest.mark.slow),
        pytest.param("none", "sync", 3, range(100, 300), marks=pytest.mark.slow),
        pytest.param("fork", "sync", 2, range(500, 600), marks=pytest.mark.slow),
        pytest.param("spawn", "async", 2, range(600, 608), marks=pytest.mark.slow),
    ],
)
def test_generated_streams(workspace, method, mode, workers, seeds):
    # These variables are all that torchrun gives a script without a process group. Such a script draws the
    # same numbers with every start method.
    plain = [torch_python(), SCRIPT, method.replace("spawn", "fork"), *seeds]
    for rank in range(workers):
        workspace.run(*plain, env={"RANK": str(rank), "WORLD_SIZE": str(workers)})
    expected = sorted(complete_cases(workspace, "torchrun", workers, seeds))
    assert len(expected) > len(seeds) / 2, "most cases must test something"
    # The other cases repeat examples under torchrun too, which Windlass may reject.
    flags = f"--mode {mode} --workers {workers} --servers 1".split()
    workspace.run("windlass", "train", *flags, "--", torch_python(), SCRIPT, method, *expected)
    assert complete_cases(workspace, "windlass", workers, expected) == set(expected)
