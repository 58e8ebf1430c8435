"""In sync, n workers produce the model that their script produces in one process with n batches joined.

The cases are in differential/. To generate others, set WINDLASS_TEST_SEED to the first of 300 seeds:

WINDLASS_TEST_SEED=7000 pytest tests/python/test_differential.py --all -k generated
"""

import os

import pytest
from faults import IMPORT_PATH
from interpreters import torch_python
from workspace import Workspace

torch = pytest.importorskip("torch")

from differential import generated, joined, runner, unchanged  # noqa: E402, because they import PyTorch
from differential.problem import cases  # noqa: E402

pytestmark = pytest.mark.ci

FIRST_SEED = int(os.environ.get("WINDLASS_TEST_SEED", "0"))
TOLERANCE = 1e-4


def launch(workspace, suite, names, workers, flags=""):
    """Runs the cases in as few launches as possible. Returns the error of each case that ended a launch."""
    interpreter = [torch_python(), "-m", "windlass"] if suite == "unchanged" else [torch_python()]
    errors = {}
    while names:
        launcher = f"windlass train --workers {workers} --run-dir run-{len(errors)} {flags} --".split()
        done = workspace.run(
            *launcher, *interpreter, runner.__file__, suite, *names, code=None, env=IMPORT_PATH
        )
        if done.returncode == 0:
            break
        unfinished = [name for name in names if not all(results(workspace, name, r) for r in range(workers))]
        assert unfinished, done.stdout + done.stderr
        errors[unfinished[0]] = done.stderr
        names = unfinished[1:]
    return errors


def results(workspace, name, rank):
    """The files with a worker's results for a case, one for each start that reached the end of the case."""
    return list(workspace.path.glob(f"{name}.{rank}.*.pt"))


def differences(workspace, suite, names, workers):
    """Describes how each case differs from one process. A case that matches has None."""
    # A loader's processes must not be forked from this one, whose other threads may hold locks.
    (directory := workspace.path / "alone").mkdir()
    alone = workspace.enter_context(Workspace(directory))
    alone.run(torch_python(), runner.__file__, suite, *names, env=IMPORT_PATH)
    return {
        name: difference(workspace, name, torch.load(*results(alone, name, 0)), workers) for name in names
    }


def difference(workspace, name, expected, workers):
    for rank in range(workers):
        if not (files := results(workspace, name, rank)):
            return f"worker {rank} has no result"
        for file in files:
            try:
                torch.testing.assert_close(torch.load(file), expected, atol=TOLERANCE, rtol=0)
            except AssertionError as error:
                return f"worker {rank}: {' '.join(str(error).split())}"
    return None


def assert_no_failures(failures):
    report = "\n\n".join(f"{name}: {failure}" for name, failure in failures.items() if failure)
    if report:
        pytest.fail(report, pytrace=False)


def check_handwritten(workspace, suite, names, workers):
    errors = launch(workspace, suite, names, workers)
    assert_no_failures(differences(workspace, suite, names, workers) | errors)


def check_generated(workspace, capsys, seeds, workers, kills):
    # A kill restarts all workers, which takes as long as dozens of cases, so only a few cases get one.
    killed = seeds[len(seeds) // (2 * kills) :: len(seeds) // kills][:kills]
    names = [f"{seed}:kill" if seed in killed else str(seed) for seed in seeds]
    # Each kill can also make a plain loop start over.
    flags = f"--checkpoint-every 5steps --restarts {2 * kills}"
    errors = launch(workspace, "generated", names, workers, flags)
    refusals = {file.stem: file.read_text() for file in workspace.path.glob("*.refused")}
    raised = [name for name in errors if "\nhint: " in refusals.get(name, "")]
    found = differences(workspace, "generated", [name for name in names if name not in raised], workers)
    failures = {generated.Recipe.from_name(name): errors.get(name) or found[name] for name in found}
    matched = sum(failure is None for failure in failures.values())
    were_killed = [seed for seed in killed if (workspace.path / f"killed-{seed}").exists()]
    with capsys.disabled():
        print(
            f"\nseeds {seeds[0]} to {seeds[-1]} on {workers} workers: "
            f"{matched} matched, {len(raised)} raised, {len(were_killed)} were killed"
        )
    assert_no_failures(failures)
    assert len(raised) <= 0.05 * len(names), refusals
    assert all(seed in were_killed or f"{seed}:kill" in raised for seed in killed)


@pytest.mark.parametrize("workers", [pytest.param(2, marks=pytest.mark.slow), 3])
def test_scripts_that_join_match_one_process(workspace, workers):
    check_handwritten(workspace, "joined", list(cases(joined)), workers)


@pytest.mark.parametrize("workers", [2, pytest.param(3, marks=pytest.mark.slow)])
def test_unchanged_scripts_match_one_process(workspace, workers):
    check_handwritten(workspace, "unchanged", list(cases(unchanged)), workers)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "seeds"),
    [(2, range(1000, 1012)), (3, range(1012, 1024))],
    ids=["2", "3"],
)
def test_random_combinations_match_one_process(workspace, capsys, workers, seeds):
    check_generated(workspace, capsys, seeds, workers, kills=1)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(6))
def test_300_generated_scripts_match_one_process(workspace, capsys, part):
    first = FIRST_SEED + 50 * part
    check_generated(workspace, capsys, range(first, first + 50), workers=2 + part % 2, kills=4)
