"""A script's random numbers follow from `--seed`, and those of Opacus do not, in any order of imports."""

import random
import re
import sys
import tomllib

import numpy as np
import pytest
from studies import reserve_address
from workspace import requires

from windlass._state._random import _has_long_seed


def draw(workspace, source):
    """Importing Windlass does not connect to the launcher, so the variables are enough."""
    return workspace.run(
        sys.executable, "-c", source, env={"WINDLASS": "unused", "WINDLASS_SEED": "7"}
    ).stdout


def test_a_seed_of_the_script_is_told_from_one_of_the_operating_system():
    def is_long(seed):
        return _has_long_seed(np.array(random.Random(seed).getstate()[1][:-1], np.uint32))

    assert is_long(None) and not any(map(is_long, [0, 42, 2**70, 0.5, "text"]))


@pytest.mark.parametrize("seeding", ["random.seed(3)", "np.random.seed(3)"])
def test_a_seed_has_the_same_effect_before_and_after_the_import(workspace, seeding):
    source = "import random, numpy as np; {}; {}; print(random.random(), np.random.rand())"
    lines = seeding, "import windlass"
    assert draw(workspace, source.format(*lines)) == draw(workspace, source.format(*reversed(lines)))


# Importing Keras and JAX has this effect.
LIBRARY_DRAWS = "import random, numpy as np; {}; random.randbytes({}); np.random.rand(9)"
NEXT_DRAWS = "; print(random.random(), np.random.rand())"


@pytest.mark.parametrize("count", [4, 200_000])
def test_draws_before_the_import_are_not_taken_for_a_seed(workspace, count):
    source = LIBRARY_DRAWS.format("pass", count) + "; import windlass" + NEXT_DRAWS
    assert draw(workspace, source) == draw(workspace, "import random, numpy as np, windlass" + NEXT_DRAWS)


@pytest.mark.parametrize("count", [4, 200_000])
def test_draws_before_the_import_do_not_hide_a_seed(workspace, count):
    source = LIBRARY_DRAWS.format("random.seed(3); np.random.seed(3)", count)
    assert draw(workspace, source + "; import windlass" + NEXT_DRAWS) == draw(workspace, source + NEXT_DRAWS)


@requires("torch")
@pytest.mark.slow
def test_pytorch_gets_the_same_seed_before_and_after_the_import(workspace):
    later = "import windlass, importlib.util; importlib.util.find_spec('torch'); import torch"
    first, second = (draw(workspace, f"{s}; print(torch.rand(3))") for s in ("import torch, windlass", later))
    assert first == second


@requires("torch")
@pytest.mark.slow
@pytest.mark.fresh_interpreter
def test_clients_that_import_pytorch_in_their_function_draw_different_numbers(workspace):
    source = """
    import numpy as np, windlass
    def fit(parameters, config):
        import torch
        return [np.eye(2)[config["client"]] * torch.rand(()).item()], 1, {}
    windlass.train_clients(fit, [np.zeros(2)], clients=2, rounds=1)
    """
    for workers in "12":
        workspace.train(source, f"--mode fedavg --workers {workers}", run=workers)
    first, second = (workspace.model(run)["parameter0"].tolist() for run in "12")
    assert first == second and first[0] != first[1]


PRIVATE_STEP = """
import numpy as np, torch
from opacus.optimizers import DPOptimizer
def private_step():
    print("public", torch.rand(()).item())
    weight = torch.nn.Parameter(torch.zeros(4))
    inner = torch.optim.SGD([weight], lr=1)
    optimizer = DPOptimizer(inner, noise_multiplier=1, max_grad_norm=1, expected_batch_size=1)
    weight.grad_sample = torch.zeros(1, 4)
    optimizer.step()
    print("noise", weight.tolist())
    return weight.detach().numpy()
"""
CLIENTS = """
import windlass
windlass.train_clients(lambda *_: ([private_step()], 1, {}), [np.zeros(4, np.float32)], clients=1, rounds=2)
"""
FLOWER_APP = """
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
client, server = ClientApp(), ServerApp()
@client.train()
def train(message, context):
    reply = {"arrays": ArrayRecord([private_step()]), "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(reply), reply_to=message)
@server.main()
def main(grid, context):
    print("initial", initial := torch.rand(4))
    FedAvg(fraction_evaluate=0).start(grid, ArrayRecord([initial.numpy()]), num_rounds=1)
"""


def assert_only_the_noise_differs(first, second):
    before_opacus = [
        re.findall(r"^(?:initial|public) .*", out.partition("noise")[0], re.M) for out in (first, second)
    ]
    assert before_opacus[0] == before_opacus[1] != []
    assert len(set(re.findall(r"^noise .*", first + second, re.M))) == 4


@requires("opacus")
def test_opacus_is_secret_under_train_clients(workspace):
    runs = [workspace.train(PRIVATE_STEP + CLIENTS, "--mode fedavg --workers 1", run=run) for run in "ab"]
    assert_only_the_noise_differs(*(run.stdout for run in runs))
    assert "warning:" not in runs[0].stderr


@requires("opacus")
def test_clients_whose_script_seeds_opacus_get_a_warning(workspace):
    source = PRIVATE_STEP + "torch.manual_seed(0)" + CLIENTS
    assert "[opacus-seed]" in workspace.train(source, "--mode fedavg --workers 1").stderr


@pytest.mark.slow
@requires("opacus", "flwr")
def test_a_flower_app_follows_the_seed_except_for_opacus(workspace):
    workspace.write(PRIVATE_STEP + FLOWER_APP, "app.py")
    components = '[tool.flwr.app.components]\nserverapp = "app:server"\nclientapp = "app:client"\n'
    (workspace.path / "pyproject.toml").write_text(components)
    command = ["windlass", "flower", ".", "--clients", 2, "--workers", 1, "--seed", 5]
    assert_only_the_noise_differs(*(workspace.run(*command).stdout for _ in range(2)))


DRAWS = """
import json, random, numpy as np, windlass
print("drew", random.random(), np.random.rand())
windlass.train_clients(lambda *_: ([np.zeros(2)], 1, {}), [np.zeros(2)], clients=1, rounds=1)
"""
NOISY_STREAM = """
import random, numpy as np, torch, windlass.torch
SEEDING
def draw(place):
    print("drew", place, random.random(), np.random.rand(), torch.rand((), dtype=torch.float64).item())

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        draw("in the stream")
        yield torch.ones(1)

draw("before joining")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(Stream()))
for _ in windlass.epochs(1):
    for inputs in loader:
        model(inputs).backward()
        optimizer.step()
"""


def draws_in(output):
    return re.findall(r"\S*\d\S*", " ".join(re.findall(r"^drew .*", output, re.M)))


def test_a_run_without_a_seed_gets_a_random_one_that_repeats_it(workspace):
    workspace.seed = None
    first, second = (workspace.train(DRAWS, "--mode fedavg --workers 1", run=run) for run in "ab")
    seed = tomllib.loads((workspace.path / "a/plan.toml").read_text())["seed"]
    again = workspace.train(DRAWS, f"--mode fedavg --workers 1 --seed {seed}", run="c")
    assert f"seed: {seed}\n" in first.stderr
    assert draws_in(again.stdout) == draws_in(first.stdout) != draws_in(second.stdout)


@pytest.mark.parametrize("has_shared_directory", [True, False])
def test_all_nodes_get_the_same_random_seed(workspace, has_shared_directory):
    workspace.seed, flags = None, ["--host", "127.0.0.1"]
    if not has_shared_directory:
        workspace.run(*"windlass identities --out ids --servers 2 --workers 2".split())
        flags = ["--coordinator", reserve_address(workspace), "--identity", "ids"]
    script = workspace.write(DRAWS.replace("clients=1", "clients=2"))
    runs = ["run", "run" if has_shared_directory else "other/run"]
    flags += ["--mode", "fedavg", "--workers", 2, "--", *script]
    nodes = [
        workspace.start("windlass", "join", runs[n], *flags, env={"WINDLASS_RANK": str(n)}) for n in (0, 1)
    ]
    for node in nodes:
        node.finish()
    assert draws_in(workspace.log(0)) == draws_in(workspace.log(1, runs[1])) != []
    assert tomllib.loads((workspace.path / "run/plan.toml").read_text())["seed"] != 1


@requires("torch")
@pytest.mark.ci
@pytest.mark.parametrize("is_seeded", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_random_numbers_of_a_site_follow_only_from_its_own_seed(study, is_seeded):
    seeding = "n = int(os.environ.get('SECRET', 0)); random.seed(n); np.random.seed(n); torch.manual_seed(n)"
    command = study.workspace.write(NOISY_STREAM.replace("SEEDING", f"import os; {seeding}" * is_seeded))
    study.serve(f"{study.describe(*command)} --sites 2 --rounds 1")
    study.invite("a", "b")
    sites = [study.join(name, "--", *command, env={"SECRET": str(n)}) for n, name in enumerate("ab")]
    draws = [draw for site in sites for draw in draws_in(site.finish().stdout)]
    assert len(set(draws)) == len(draws) == 12
