"""An unedited script finds and leaves the files of one process, whichever worker is ahead."""

import shutil
import subprocess
import textwrap

import file_operations
import pytest
from test_unedited import launch, results, write
from workspace import requires

pytestmark = [pytest.mark.ci, requires("torch")]

# The script learns its rank without Windlass noticing, only to decide which worker is ahead.
RANK = """
import pathlib, shutil, subprocess, time
rank = json.loads(os.environ.get("WINDLASS_WORKER", "{}")).get("rank", 0)
def train():
    for batch in loader:
        step(*batch)
"""
SEQUENCES = """
import random, file_operations
def operations(phase, seed):
    return file_operations.draw(f"trees/{phase}-{seed}", f"{phase} {seed}", 30)
def report(phase, seed, outcomes):
    result([phase, seed, outcomes, file_operations.contents(f"trees/{phase}-{seed}")])

seeds = range(int(sys.argv[1]))
for seed in seeds:
    report("setup", seed, [file_operations.perform(*it) for it in operations("setup", seed)])

# In sync, a step is a barrier. Before each, one of the workers takes some of its operations.
pending, outcomes = {seed: operations("training", seed) for seed in seeds}, {seed: [] for seed in seeds}
rng = random.Random(0)
twelve_steps = DataLoader(data, sampler=[0] * 12 * int(os.environ.get("WORLD_SIZE", 1)))
for turn, batch in enumerate(twelve_steps):
    step(*batch)
    for seed in seeds:
        counts = [rng.choice([0, 0, 3, 10, 30]) for _ in range(3)]
        count = 30 if turn >= 9 else counts[rank]
        if turn % 3 == rank:
            outcomes[seed] += [file_operations.perform(*it) for it in pending[seed][:count]]
            del pending[seed][:count]
for seed in seeds:
    report("training", seed, outcomes[seed])
"""


def run_sequences(workspace, seeds, env):
    """Returns the outcomes of plain Python, and those of each worker."""
    shutil.copy(file_operations.__file__, workspace.path)
    python, script = write(workspace, RANK + SEQUENCES)
    trees, found = workspace.path / "trees", []
    launcher = "windlass train --run-dir run --workers 3 --".split()
    for command in [python], [*launcher, python, "-m", "windlass"]:
        shutil.rmtree(trees, ignore_errors=True)
        for name in (f"{phase}-{seed}" for phase in ("setup", "training") for seed in range(seeds)):
            file_operations.create_tree(trees / name)
        found.append((workspace.run(*command, script, seeds, env=env), file_operations.contents(trees)))
    (plain, plain_tree), (_, tree) = found
    assert tree == plain_tree
    return results(plain.stdout), [results(workspace.log(worker)) for worker in range(3)]


def assert_same(expected, found):
    for (*name, outcomes, tree), (*_, own_outcomes, own_tree) in zip(expected, found, strict=True):
        for index, (outcome, own) in enumerate(zip(outcomes, own_outcomes, strict=True)):
            assert own == outcome, "\n".join([str(name), *outcomes[:index]])
        assert own_tree == tree, "\n".join([str(name), *outcomes])


@pytest.mark.parametrize("seeds", [40, pytest.param(300, marks=pytest.mark.slow)])
def test_every_operation_has_the_outcome_of_plain_python_on_every_worker(workspace, seeds):
    plain, workers = run_sequences(workspace, seeds, {})
    assert_same(plain, workers[0])
    # In their setup, the other workers find what rank 0 has prepared.
    for worker in workers[1:]:
        assert_same(plain[seeds:], worker[seeds:])


@pytest.mark.parametrize("seeds", [10, pytest.param(100, marks=pytest.mark.slow)])
def test_a_setup_that_is_run_again_has_the_outcomes_of_plain_python(workspace, seeds):
    plain, workers = run_sequences(workspace, seeds, {"WINDLASS_ORIGINAL_FILES": "1"})
    for worker in workers:
        assert_same(plain, worker)


def run(workspace, source, flags="--workers 3", **options):
    return launch(workspace, RANK + textwrap.dedent(source), flags, **options)


def tree_of(workspace, name="out"):
    found = file_operations.contents(workspace.path / name).items()
    return {path: value and value.removeprefix("644 ") for path, value in found}


SETUP = """
import logging
if not os.path.exists("data/rows.txt"):
    result("download")
    os.makedirs("data", exist_ok=True)
    with open("data/rows.txt", "w") as file:
        print("first", file=file, flush=True)
        time.sleep(0.5)
        print("second", file=file)
assert open("data/rows.txt").read().split() == ["first", "second"]
if os.path.exists("out"):
    shutil.rmtree("out")
os.makedirs("out")
os.system("rm -rf out/logs && mkdir out/logs")
os.mkdir("out/plots")
logging.basicConfig(filename="out/logs/log", level=logging.INFO, format="%(message)s")
history = open("out/history", "w")
is_new = not os.path.exists("table")
with open("table", "a") as file:
    file.write("header " * is_new)
for epoch in range(3):
    train()
    print(epoch, end="", file=history, flush=True)
    logging.info(epoch)
    with open("table", "a") as file:
        file.write("row ")
    subprocess.run(["cp", "out/history", "out/plots/copy"], check=True)
    subprocess.run("cd out/plots && cp copy spare.txt && mv spare.txt copy", shell=True, check=True)
    assert open("out/plots/copy").read() == "012"[: epoch + 1]
assert open("table").read() == "header row row row "
"""


def assert_prepared_once(workspace, logs):
    assert [results(log) for log in logs] == [["download"]] + [[]] * (len(logs) - 1)
    assert not any("running the script again" in log for log in logs)
    expected = {"history": "012", "logs": None, "logs/log": "0\n1\n2\n", "plots": None, "plots/copy": "012"}
    assert tree_of(workspace) == expected
    assert (workspace.path / "table").read_text() == "header row row row "


@pytest.mark.parametrize("mode", ["async", pytest.param("sync", marks=pytest.mark.slow)])
def test_the_others_reuse_the_downloads_of_the_first_worker_and_leave_its_files_alone(workspace, mode):
    file_operations.create_tree(workspace.path / "out")
    run(workspace, SETUP, f"--workers 3 --mode {mode}")
    assert_prepared_once(workspace, [workspace.log(worker) for worker in range(3)])


def test_workers_with_their_own_launchers_share_the_setup_through_the_run_directory(workspace):
    python, script = write(workspace, RANK + SETUP)
    command = [
        "windlass",
        "join",
        "run",
        "--host",
        "127.0.0.1",
        "--workers",
        2,
        "--",
        python,
        "-m",
        "windlass",
    ]
    for process in [workspace.start(*command, script, env={"WINDLASS_RANK": rank}) for rank in "01"]:
        process.finish()
    assert_prepared_once(workspace, [workspace.log(worker) for worker in range(2)])
    assert not list(workspace.path.glob("run/*.files"))


def test_a_command_that_hides_its_files_runs_once(workspace):
    (workspace.path / "reset.sh").write_text("rm -rf out; mkdir out; echo ready; exit 3")
    (workspace.path / "evaluate.sh").write_text("sleep 0.2; printf x >> out/scores")
    source = """
    done = subprocess.run(["sh", "reset.sh"], capture_output=True)
    result([done.returncode, done.stdout == b"ready\\n"])
    history = open("out/history", "w")
    for epoch in range(3):
        train()
        print(epoch, end="", file=history, flush=True)
        time.sleep(0.2 * (rank == epoch))
        assert not (os.system("sh evaluate.sh") if epoch else subprocess.check_call(["sh", "evaluate.sh"]))
        result(open("out/scores").read())
    result(subprocess.check_output("cat", input=str(rank), text=True))
    """
    run(workspace, source)
    assert tree_of(workspace) == {"history": "012", "scores": "xxx"}
    for worker in range(3):
        assert results(workspace.log(worker)) == [[3, True], "x", "xx", "xxx", str(worker)]


def test_commands_that_name_their_files_leave_what_one_process_leaves(workspace):
    (workspace.path / "score.sh").write_text("cat $1 >> out/scores; cat $1")
    source = """
    shell = lambda command: subprocess.check_output(command, shell=True, text=True)
    shell("rm -rf out")
    shell("mkdir -p out/a/b")
    shell("mkdir out/vocabulary")
    shutil.rmtree("out/a")
    shell("mkdir -p out/a/c/d")
    open("out/a/c/d/config", "w").close()
    for epoch in range(2):
        train()
        pathlib.Path("out/metric").write_text(str(epoch))
        result(shell("sh score.sh out/metric"))
        shell(f"mkdir epoch-{epoch}")
        shell(f"cp out/metric epoch-{epoch}/metric")
        result(open(f"epoch-{epoch}/metric").read())
        shell(f"rm -r epoch-{epoch}")
    """
    run(workspace, source, "--workers 2")
    directories = dict.fromkeys(["a", "a/c", "a/c/d", "vocabulary"])
    assert tree_of(workspace) == directories | {"a/c/d/config": "", "metric": "1", "scores": "01"}
    assert results(workspace.log(0)) == results(workspace.log(1)) == ["0", "0", "1", "1"]
    assert "running the script again" not in workspace.log(1)


@pytest.mark.slow
def test_a_script_that_insists_on_a_new_directory_trains(workspace):
    source = """
    if os.path.exists("out"):
        sys.exit("out exists")
    os.mkdir("out")
    train()
    pathlib.Path("out/done").write_text("yes")
    """
    run(workspace, source, "--workers 2")
    assert tree_of(workspace) == {"done": "yes"}
    assert "out exists" in run(workspace, source, "--workers 2", run="again", code=5).stderr


def test_random_numbers_that_went_into_a_cache_do_not_change_the_split(workspace):
    source = """
    if not os.path.exists("noise.pt"):
        torch.save(torch.randn(100, 1), "noise.pt")
    part, _ = random_split(TensorDataset(x, y + torch.load("noise.pt")), [60, 40])
    loader = DataLoader(part, 8, shuffle=True)
    train()
    result(part.indices)
    """
    run(workspace, source, "--workers 2")
    assert results(workspace.log(0)) == results(workspace.log(1))


def test_a_directory_that_is_named_after_the_time_is_left_once(workspace):
    source = """
    os.makedirs(directory := f"out/{time.time_ns()}")
    os.chdir(directory)
    train()
    torch.save(model.state_dict(), "model.pt")
    model.load_state_dict(torch.load(pathlib.Path.cwd() / "model.pt", mmap=True))
    """
    run(workspace, source)
    assert [path.name for path in (workspace.path / "out").glob("*/*")] == ["model.pt"]
    assert len(list((workspace.path / "out").iterdir())) == 1


@pytest.mark.parametrize(
    ("line", "knows"),
    [
        ("if False: torch.distributed.init_process_group(); os.environ['RANK']", False),
        ("import windlass; dict(os.environ), os.environ.copy(), os.environ['WORLD_SIZE']", False),
        ("os.getenv('LOCAL_RANK')", True),
        ("import windlass; windlass.rank()", True),
    ],
    ids=["unused", "listed", "read", "asked"],
)
def test_what_the_script_does_decides_whether_every_worker_writes(workspace, line, knows):
    source = f"""
    os.makedirs("out", exist_ok=True)
    early = open(f"out/early-{{rank}}", "w")
    print("before", file=early, flush=True)
    {line}
    train()
    print("after", file=early, flush=True)
    open(f"out/late-{{rank}}", "w").close()
    """
    run(workspace, source, "--workers 2")
    names = [("early", "before\nafter\n"), ("late", "")]
    assert tree_of(workspace) == {f"{name}-{n}": text for n in range(1 + knows) for name, text in names}


def test_a_file_can_be_renamed_after_the_script_has_asked_for_its_rank(workspace):
    source = """
    train()
    os.makedirs("out", exist_ok=True)
    torch.save(x, partial := f"out/{os.getpid()}")
    os.replace(partial, "out/" + os.environ["RANK"])
    """
    run(workspace, source, "--workers 2")
    assert sorted(path.name for path in (workspace.path / "out").iterdir()) == ["0", "1"]


def test_a_worker_does_not_wait_for_the_first_before_it_opens_a_process_group(workspace):
    source = """
    os.makedirs("out/logs", exist_ok=True)
    open("script.py").close()
    # Rank 0 would wait forever if the other worker could not get here before it.
    if rank:
        print("arrived")
    while not rank and "arrived" not in open("run/logs/worker-1.log").read():
        time.sleep(0.01)
    torch.distributed.init_process_group("gloo")
    open(f"out/logs/{rank}", "w").close()
    """
    run(workspace, source, "--workers 2")
    assert tree_of(workspace) == {"logs": None, "logs/0": "", "logs/1": ""}


def test_libraries_read_what_a_worker_has_written_before_rank_0_has(workspace):
    source = """
    import sqlite3
    train()
    time.sleep(0.5 * (rank == 0))
    os.mkdir("out")
    with sqlite3.connect("out/results.db") as database:
        database.execute("create table results (rank)").execute("insert into results values (?)", [rank])
    torch.jit.script(model).save("out/model.pt")
    torch.jit.load("out/model.pt")
    result(sqlite3.connect("out/results.db").execute("select * from results").fetchall())
    """
    run(workspace, source, "--workers 2")
    assert [results(workspace.log(worker)) for worker in range(2)] == [[[[0]]], [[[1]]]]


@pytest.mark.slow
@requires("datasets")
def test_a_dataset_is_mapped_after_the_training(workspace):
    source = """
    import datasets
    datasets.disable_progress_bars()
    datasets.Dataset.from_dict({"n": range(10)}).save_to_disk("test")
    test = datasets.load_from_disk("test")
    train()
    time.sleep(1 * (rank == 0))
    result(sum(test.map(lambda row: {"double": 2 * row["n"]})["double"]))
    """
    run(workspace, source, "--workers 2")
    assert [results(workspace.log(worker)) for worker in range(2)] == [[90], [90]]
    assert len(list(workspace.path.glob("test/cache-*"))) == 1


def test_a_failure_in_other_native_code_names_the_redirection_and_leaves_no_copies(workspace):
    source = """
    import io
    train()
    open(name := f"result-{rank}.bin", "w").close()
    io.FileIO(name)
    """
    (temporary := workspace.path / "temporary").mkdir()
    python, script = write(workspace, RANK + textwrap.dedent(source))
    command = [
        "windlass",
        "train",
        "--run-dir",
        "run",
        "--workers",
        2,
        "--",
        python,
        "-m",
        "windlass",
        script,
    ]
    errors = workspace.run(*command, code=5, env={"TMPDIR": str(temporary)}).stderr
    assert "redirected to copies" in errors and 'os.environ["RANK"]' in errors
    assert [path.name for path in workspace.path.rglob("result-*")] == ["result-0.bin"]


def can_mount():
    command = ["unshare", "-rm", "true"]
    return bool(shutil.which("unshare")) and subprocess.run(command, check=False).returncode == 0


@pytest.mark.skipif(not can_mount(), reason="needs a mount namespace")
@pytest.mark.fresh_interpreter
def test_the_copies_of_many_checkpoints_fit_on_a_small_disk(workspace):
    source = """
    for epoch in range(12):
        train()
        torch.save(torch.full([500_000], epoch), f"{epoch}.pt")
    train()
    result([int(torch.load(f"{epoch}.pt")[0]) for epoch in range(12)])
    """
    python, script = write(workspace, RANK + textwrap.dedent(source))
    (small := workspace.path / "small").mkdir()
    command = "mount -t tmpfs -o size=20m small small && windlass train --workers 2 --run-dir small/run"
    command += f" -- {python} -m windlass {script} && cat small/run/logs/worker-1.log"
    done = workspace.run("unshare", "-rm", "sh", "-c", command, env={"TMPDIR": str(small)})
    assert results(done.stdout) == [list(range(12))] * 2
