"""Embedding tables on the servers: equality with one process, faults, exports and unsupported settings."""

import pytest
from faults import Trial, assert_identical
from interpreters import torch_python
from workspace import Workspace, can_create_namespaces

torch = pytest.importorskip("torch")

import table_cases  # noqa: E402
from safetensors.numpy import load_file, save_file  # noqa: E402

import windlass.torch  # noqa: E402

pytestmark = pytest.mark.ci

# Rows are admitted, expire and are evicted all the time. Each shard's part of `wide` takes several blocks.
SETUP = """
import os, sys, faults, torch, windlass, windlass.torch
from windlass.torch import Embedding, EmbeddingBag
torch.manual_seed(0)
model = torch.nn.ModuleDict({
    "item": Embedding(dim=3, admit_after=2, expire_after=5),
    "tags": EmbeddingBag(dim=3, optimizer="row-adagrad", lr=0.1, max_rows=40),
    "wide": Embedding(dim=2048),
    "head": torch.nn.Linear(3, 1),
})
optimizer = torch.optim.Adam(model.parameters(), lr=0.02)

def train(step):
    generator = torch.Generator().manual_seed(1000 * windlass.rank() + step)
    ids = (300 * torch.rand(6, 4, generator=generator) ** 2).long() * 0x1234_5678_9ABC_DEF1
    optimizer.zero_grad()
    x = model.item(ids).sum(1) + model.tags(ids) + model.wide(ids[:, 0])[:, :3]
    (model.head(x) - ids[:, :1] % 3).square().mean().backward()
    optimizer.step()
    faults.after_step(step)
"""
JOIN = 'windlass.torch.join(model, optimizer, share=os.environ.get("SHARE", "auto"))'
FINISH = """
windlass.torch.finish(model)
faults.save(model.state_dict())
"""
STEPS = f"""{SETUP}{JOIN}
for step in windlass.steps(int(os.environ.get("STEPS", 40))):
    train(step)
{FINISH}"""
PLAIN_LOOP = f"""{SETUP}{JOIN}
for step in range(40):
    train(step)
{FINISH}"""
LOAD_OWN = """
first, file = 0, f"last-{windlass.rank()}.pt"
if os.path.exists(file):
    first, weights, moments = torch.load(file)
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)
"""
SAVE_OWN = f"""
for step in windlass.steps(40 - first):
    train(first + step)
    if first + step == 7:
        torch.save((8, model.state_dict(), optimizer.state_dict()), file)
{FINISH}"""
FLAGS = "--workers 2 --checkpoint-every 13steps"


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def trial_of(workspace, source=STEPS, name="run", **env):
    return Trial(workspace, workspace.write(source), name, env)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """Returns the result of STEPS on one shard, given the strategy."""
    results = {}

    def result(share="average"):
        if share not in results:
            with Workspace(tmp_path_factory.mktemp(share)) as workspace:
                (trial := trial_of(workspace, SHARE=share)).run("--workers 2 --servers 1")
                results[share] = trial.result()
        return results[share]

    return result


def assert_exported(file, state_dict):
    exported = load_file(file)
    for table in "item", "tags", "wide":
        order = exported[f"{table}.ids"].argsort()
        names = f"{table}.ids", f"{table}.weight"
        assert_identical({n: exported[n][order] for n in names}, {n: state_dict[n] for n in names})


@pytest.mark.parametrize(
    ("name", "share"),
    [
        *((name, "average") for name in ["sgd", "collection", "restoring"]),
        *(
            slow(name, "average")
            for name in ["adagrad", "combined", "filler", "clipping", "max-norm", "overflow", "fused"]
        ),
        ("even", "gradients"),
        slow("restoring", "updates"),
        slow("restoring", "gradients"),
    ],
)
def test_two_workers_match_pytorch_in_one_process(workspace, name, share):
    command = ["--", torch_python(), table_cases.__file__, name, share]
    result = workspace.run("windlass", "train", "--run-dir", "run", "--workers", 2, "--servers", 2, *command)
    assert "warning:" not in result.stderr
    model = table_cases.Model(windlass.torch, collects=table_cases.CASES[name].collects)
    windlass.torch.load(model, workspace.path / "run")
    table_cases.assert_matches_pytorch(model, table_cases.CASES[name])


@pytest.mark.slow
def test_one_worker_matches_the_script_without_the_launcher(workspace):
    alone, launched = trial_of(workspace, name="alone"), trial_of(workspace)
    workspace.run(*alone.command, env=alone.env)
    launched.run("--workers 1")
    assert_identical(launched.result(), alone.result())


@pytest.mark.slow
@pytest.mark.parametrize("share", ["average", "gradients"])
def test_a_killed_worker_changes_nothing_on_five_shards(workspace, undisturbed, share):
    trial = trial_of(workspace, SHARE=share)
    trial.kill_worker(f"{FLAGS} --servers 1 --shards-per-server 5", step=18)
    assert 0 < trial.restart_step(1) <= 19
    assert_identical(trial.result(), undisturbed(share))


@pytest.mark.parametrize("server", [0, slow(1)])
def test_a_standby_takes_over_with_the_same_rows(workspace, undisturbed, server):
    trial = trial_of(workspace)
    # The checkpoint that the run has started from is deleted by then.
    trial.kill_server(f"{FLAGS} --replicas 1 --keep 1", step=18, server=server, recovery="went on")
    assert workspace.summary()["steps"] == 40
    assert_identical(trial.result(), undisturbed("gradients"))


def test_a_killed_server_changes_nothing_and_the_export_has_the_live_rows(workspace, undisturbed):
    trial = trial_of(workspace)
    trial.kill_server(FLAGS, step=18)
    result = trial.result()
    assert trial.restart_step() > 0
    assert_identical(result, undisturbed())
    assert_exported(workspace.path / "run/model.tables.safetensors", result)
    rows = {table["name"]: table["rows"] for table in workspace.summary()["tables"]}
    assert rows == {name: len(result[f"{name}.ids"]) for name in ("item", "tags", "wide")}
    assert 0 < rows["item"] < rows["wide"] and 30 < rows["tags"] <= 40


@pytest.mark.slow
def test_a_run_resumes_on_another_number_of_servers(workspace, undisturbed):
    trial = trial_of(workspace)
    trial.terminate("--workers 2 --servers 2", step=18)
    workspace.run("windlass", "checkpoint", "export", "run", "--to", "early.safetensors")
    assert len(load_file(workspace.path / "early.tables.safetensors")["wide.ids"]) > 50
    trial.resume("--servers 3")
    assert trial.restart_step() > 18
    assert_identical(trial.result(), undisturbed())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "restart_step"),
    [
        (PLAIN_LOOP, 0),
        (f"{SETUP}{LOAD_OWN}{JOIN}{SAVE_OWN}", 8),
        (f"{SETUP}{JOIN}{LOAD_OWN}{SAVE_OWN}", 8),
    ],
    ids=["starts over", "loads before join", "loads after join"],
)
def test_the_rows_follow_a_script_that_does_not_use_the_checkpoint(
    workspace, undisturbed, source, restart_step
):
    trial = trial_of(workspace, source)
    trial.kill_worker(f"{FLAGS} --restarts 1", step=18)
    assert trial.restart_step() == restart_step
    assert_identical(trial.result(), undisturbed())


# The loss is linear, so each step adds exactly 1 to its rows, whatever the order of the pushes.
COUNTING = """
import os, faults, torch, windlass, windlass.torch
table = windlass.torch.Embedding(dim=1, init_range=0)
optimizer = torch.optim.SGD(table.parameters(), lr=1)
windlass.torch.join(table, optimizer)
for step in windlass.steps(int(os.environ.get("STEPS", 30))):
    optimizer.zero_grad()
    table(torch.arange(step + 1)).sum().neg().backward()
    optimizer.step()
    faults.after_step(step)
"""


def counts(workspace, run="run"):
    table = windlass.torch.Embedding(dim=1)
    windlass.torch.load(table, workspace.path / run)
    return table.state_dict()["weight"].flatten().tolist()


@pytest.mark.parametrize("mode", ["async", slow("ssp")])
def test_each_push_counts_once_in_a_model_that_is_only_a_table(workspace, mode):
    trial_of(workspace, COUNTING).kill_worker(f"--workers 2 --servers 2 --mode {mode}", step=9, checkpoints=0)
    assert counts(workspace) == list(range(60, 0, -2))


def test_a_finished_run_can_be_extended_and_can_start_another(workspace):
    trial = trial_of(workspace, COUNTING, STEPS="3")
    trial.run("--workers 1")
    trial.env["STEPS"] = "5"
    trial.resume()
    assert counts(workspace) == [5, 4, 3, 2, 1]
    trial_of(workspace, COUNTING, "next", STEPS="2").run("--workers 1 --init-from run")
    assert counts(workspace, "next") == [7, 5, 3, 2, 1]


@pytest.mark.slow
def test_a_run_that_fails_before_its_first_checkpoint_resumes_from_its_initial_model(workspace):
    source = """
        import os, torch, windlass.torch
        model = torch.nn.ModuleList([windlass.torch.Embedding(dim=1), torch.nn.Embedding(1, 1)])
        windlass.torch.join(model, torch.optim.SGD(model.parameters()))
        print([layer(torch.tensor(0)).item() for layer in model], os.environ["WORKS"])
    """
    save_file(
        {"0.weight": torch.ones(1, 1).numpy(), "1.weight": -torch.ones(1, 1).numpy()},
        workspace.path / "first",
    )
    assert workspace.train(source, "--workers 1 --restarts 0 --init-from first", code=None).returncode
    resumed = workspace.run(
        "windlass", "train", "--resume", "run", "--", *workspace.write(source), env={"WORKS": ""}
    )
    assert "[1.0, -1.0]" in resumed.stdout


@pytest.mark.slow
def test_a_table_that_a_restarted_script_does_not_load_starts_from_the_initial_model(workspace):
    source = """
        import os, faults, torch, windlass, windlass.torch
        tables = torch.nn.ModuleList(windlass.torch.Embedding(dim=1) for _ in range(2))
        optimizer = torch.optim.SGD(tables.parameters(), lr=1)
        windlass.torch.join(tables, optimizer)
        if os.path.exists("run-trial/paused"):
            tables[0].load_state_dict({"weight": torch.zeros(1, 1)})
        for step in windlass.steps(30):
            optimizer.zero_grad()
            sum(table(torch.tensor(0)) for table in tables).neg().backward()
            optimizer.step()
            faults.after_step(step)
    """
    save_file({f"{n}.weight": torch.full((1, 1), 100.0).numpy() for n in (0, 1)}, workspace.path / "first")
    trial_of(workspace, source).kill_worker(f"{FLAGS} --restarts 1 --init-from first", step=18)
    exported = load_file(workspace.path / "run/model.tables.safetensors")
    assert [exported[f"{n}.weight"].item() for n in (0, 1)] == [30, 130]


@pytest.mark.slow
def test_a_row_that_has_overflowed_is_not_checkpointed(workspace):
    source = """
        import itertools, torch, windlass, windlass.torch
        table = windlass.torch.Embedding(dim=1)
        optimizer = torch.optim.SGD(table.parameters(), lr=1e30)
        windlass.torch.join(table, optimizer)
        for step in itertools.count():
            optimizer.zero_grad()
            (1e10 * table(torch.tensor(step))).backward()
            optimizer.step()
    """
    train = "windlass train --run-dir run --workers 1 --mode async --checkpoint-every 13steps --"
    launcher, events = (
        workspace.start(*train.split(), *workspace.write(source)),
        workspace.path / "run/events.jsonl",
    )
    launcher.until(lambda: events.exists() and "some parameters are not finite" in events.read_text())
    launcher.terminate()
    assert "no final checkpoint was saved" in launcher.finish(130).stderr
    assert "the final checkpoint failed 10 times" in workspace.events("ended")[-1]["reason"]
    assert not workspace.events("checkpoint")


@pytest.mark.slow
@pytest.mark.skipif(not can_create_namespaces(), reason="needs root on Linux, and iproute2")
def test_workers_wait_for_a_standby_that_takes_long_to_fill(workspace):
    source = """
        import torch, windlass, windlass.torch
        table = windlass.torch.Embedding.from_pretrained(torch.zeros(500_000, 64), freeze=False)
        optimizer = torch.optim.SGD(table.parameters(), lr=1)
        windlass.torch.join(table, optimizer)
        for _ in windlass.steps(200):
            optimizer.zero_grad()
            table(torch.tensor(0)).sum().neg().backward()
            optimizer.step()
    """
    # The copy takes over 50 s, and a worker gives up on a shard that is silent for 30 s.
    throttle = "ip link set lo up mtu 1500; tc qdisc add dev lo root tbf rate 20mbit burst 32k latency 5ms"
    train = "windlass train --run-dir run --workers 1 --servers 2 --replicas 1 --restarts 0 --"
    command = [*train.split(), *workspace.write(source)]
    workspace.run("unshare", "--net", "sh", "-ec", f'{throttle}; exec "$@"', "sh", *command)
    assert len(workspace.events("replicated")) == 2
    assert load_file(workspace.path / "run/model.tables.safetensors")["weight"].sum() == 200 * 64


@pytest.mark.parametrize(
    ("mode", "expected"),
    [("sync", ["lookup", "finish_reduce", "update"]), slow("async", ["lookup", "push_pull"])],
)
def test_a_step_with_26_tables_takes_at_most_three_round_trips(workspace, mode, expected):
    source = """
        import sys, torch, windlass, windlass.torch
        tables = {str(n): windlass.torch.Embedding(dim=n + 1) for n in range(26)}
        model = windlass.torch.EmbeddingCollection(tables)
        optimizer = torch.optim.AdamW(model.parameters())
        windlass.torch.join(model, optimizer)
        # The methods of the Rust client that do not wait for a server.
        LOCAL = {"begin_reduce", "attach", "is_stopping"}

        def record(frame, event, function):
            if event == "c_call" and function.__qualname__.startswith(("Client.", "ServerTables.")):
                calls.append(function.__name__)

        for step in windlass.steps(7):
            calls = []
            sys.setprofile(record)
            optimizer.zero_grad()
            ids = dict.fromkeys(tables, torch.arange(9) + windlass.rank())
            torch.cat(list(model(ids).values()), 1).square().mean().backward()
            optimizer.step()
            sys.setprofile(None)
        print([name for name in calls if name not in LOCAL])
    """
    assert str(expected) in workspace.train(source, f"--workers 2 --servers 2 --mode {mode}").stdout


def test_unsupported_settings_are_rejected(workspace):
    source = """
        import pytest, torch, windlass, windlass.torch
        table = windlass.torch.Embedding(dim=1)
        optimizer = torch.optim.SGD(table.parameters())
        with pytest.raises(windlass.Refused, match="embedding tables cannot be used with"):
            windlass.torch.join(table, optimizer, overlap=True)
        table(torch.tensor(1)).backward()
        with pytest.raises(windlass.Refused, match="not part of the run"):
            optimizer.step()
        windlass.torch.join(torch.nn.ModuleDict({"item": table}), optimizer)
    """
    stderr = workspace.train(source, "--workers 1 --mode diloco", code=2).stderr
    assert "item" in stderr and "cannot be trained with local steps" in stderr


def test_a_large_sparse_embedding_gets_a_note(workspace):
    source = """
        import torch, windlass.torch
        model = torch.nn.Embedding(100_000, 10, sparse=True)
        windlass.torch.join(model, torch.optim.SGD(model.parameters()))
    """
    result = workspace.train(source, "--workers 1")
    assert "windlass.torch.Embedding sends only the rows" in result.stdout + result.stderr
