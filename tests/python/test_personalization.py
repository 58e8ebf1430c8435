"""`local=` keeps tensors at a worker, and a site's model files are the models that it has evaluated."""

import json
import re
import sys

import numpy as np
import personal_site
import pytest
from interpreters import python_for
from personal_site import BEST_ROUND, oracle
from safetensors.numpy import load_file
from studies import assert_identical, finish
from workspace import requires

SCRIPT = [sys.executable, personal_site.__file__]


def model(workspace, name):
    tensors = load_file(workspace.path / f"{name}.safetensors")
    return [tensors["body"], tensors["head.weight"]]


def validated(workspace, site):
    return list(map(json.loads, (workspace.path / f"validated-{site}.jsonl").read_text().splitlines()))


def assert_close(found, expected):
    np.testing.assert_allclose(np.concatenate(found), np.concatenate(expected), rtol=1e-5)


def assert_absent(directory, arrays):
    contents = b"".join(file.read_bytes() for file in directory.rglob("*") if file.is_file())
    assert not any(np.float32(array).tobytes() in contents for array in arrays)


def test_a_rehearsal_with_killed_workers_matches_the_oracle(workspace):
    command = "windlass train --run-dir run --workers 2 --mode fedavg --restarts 2 --"
    workspace.run(*command.split(), *SCRIPT, 0, "kill", 3)
    for worker, expected in enumerate(oracle([[0, 1]] * 8)[-1]):
        assert_close(model(workspace, f"run/worker-{worker}"), expected)
    assert_identical(model(workspace, "run/model"), model(workspace, "run/worker-0"))


@pytest.mark.parametrize(
    ("arguments", "mode", "error"),
    [
        ("local=['head', 'hed*']", "fedavg", "'hed*' in local= matches no tensor"),
        ("local=[0]", "fedavg", "must be a list of tensor names"),
        ("local='head'", "sync", "requires a federated mode"),
        ("local='head', evaluate=len", "fedavg", "evaluate= needs the whole model"),
    ],
)
def test_a_selection_that_cannot_work_is_rejected(workspace, arguments, mode, error):
    script = f"import windlass; windlass.join(dict(body=[0.0], head=[0.0]), examples=1, {arguments})"
    result = workspace.train(script, f"--workers 1 --mode {mode}", code=None)
    assert result.returncode and error in result.stderr


@pytest.mark.ci
def test_sites_get_the_models_that_they_evaluated_despite_faults(study):
    workspace = study.workspace
    study.serve(f"{study.describe(*SCRIPT, 0)} --sites 2 --quorum 2 --rounds 7")
    study.invite("s0", "s1")
    sites = [study.join("s0", "--", *SCRIPT, 0, "kill", BEST_ROUND), study.join("s1", "--", *SCRIPT, 1)]
    finish(*sites, study.server)

    def check_files():
        for site in 0, 1:
            seen = {body[0]: [body, head] for body, head in validated(workspace, site)}
            for name, round in ("model", 7), ("best", BEST_ROUND):
                assert_close(seen[round], oracle([[0, 1]] * round)[-1][site])
                assert_identical(model(workspace, f"s{site}/{name}"), seen[round])
            assert_absent(study.path, [head for round, (_, head) in seen.items() if round])
            assert {file.stem for file in workspace.path.glob(f"s{site}/local/*")} == {"latest", "2", "7"}

    check_files()
    assert list(load_file(study.path / "model.safetensors")) == ["body"]

    study.invite("s2")
    study.serve(is_new=False)
    finish(study.join("s0", "--", *SCRIPT, 0), study.join("s1", "--validate-only", "--", *SCRIPT, 1))
    check_files()
    external = study.join("s2", "--validate-only", "--", *SCRIPT, 2).finish()
    assert "has not trained its local tensors" in external.stderr
    for name, seen in zip(["best", "model"], sorted(validated(workspace, 2)), strict=True):
        assert_identical(model(workspace, f"s2/{name}"), seen)


@pytest.mark.slow
def test_a_head_survives_nan_and_a_missed_end(study):
    workspace = study.workspace
    study.serve(
        f"{study.describe(*SCRIPT, 0)} --sites 2 --quorum 1 --rounds 4 --round-deadline 5s --stall-timeout 4"
    )
    study.invite("s0", "s1")
    sites = [study.join("s0", "--", *SCRIPT, 0, "nan", 1), study.join("s1", "--", *SCRIPT, 1, "miss", 3)]
    finish(*sites, study.server)
    for site, expected in enumerate(oracle([[0, 1], [1], [0, 1], [0]])[-1]):
        assert_close(model(workspace, f"s{site}/model"), expected)
        assert_close(list(np.load(workspace.path / f"final-{site}.npz").values()), expected)


@pytest.mark.slow
def test_the_best_model_of_fedbuff_has_the_head_of_its_first_evaluation(study):
    study.serve(f"{study.describe(*SCRIPT, 0)} --sites 1 --mode fedbuff --buffer 2 --rounds 4")
    study.invite("s0")
    finish(study.join("s0", "--", *SCRIPT, 0), study.server)
    best, seen = model(study.workspace, "s0/best"), validated(study.workspace, 0)
    assert_identical(best, next(arrays for arrays in seen if arrays[0] == best[0].tolist()))
    assert_identical(model(study.workspace, "s0/model"), seen[-1])


OPPOSITE_LABELS = """
import sys, numpy as np
site = int(sys.argv[1])
x = np.random.default_rng(site).normal(size=(400, 4)).astype(np.float32)
y = ((x[:, 0] > 0) ^ site).astype(np.int64)
"""
FRAMEWORKS = {
    "torch": """
import collections, torch, windlass.torch
from torch import nn
x, y = torch.tensor(50 * site + 3 * x), torch.tensor(y)
layers = collections.OrderedDict(norm=nn.BatchNorm1d(4), body=nn.Linear(4, 8), head=nn.Linear(8, 2))
model = nn.Sequential(layers)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x[:300], y[:300]), 30)
validate = lambda model: ((model(held_out).argmax(1) == y[300:]).float().mean(), 100)
loader = windlass.torch.join(model, optimizer, loader, local=["head.*"], buffers="own", validate=validate)
held_out = x[300:]
for _ in windlass.epochs(9):
    for inputs, labels in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
windlass.torch.finish(model)
np.savez(f"final-{site}.npz", **model.state_dict())
""",
    "keras": """
import keras, windlass.keras
head, share = keras.layers.Dense(2, "softmax", name="head"), windlass.keras.Share(local=["*head/*"])
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(8), head])
model.compile(keras.optimizers.SGD(0.2), "sparse_categorical_crossentropy", metrics=["accuracy"])
model.fit(x, y, epochs=9, validation_split=0.25, verbose=0, callbacks=[share])
np.savez(f"final-{site}.npz", **{weight.path: weight.numpy() for weight in model.weights})
""",
    "jax": """
import jax, windlass.jax
logits = lambda params, x: x @ params["body"] @ params["head"]
gradient = jax.jit(jax.grad(lambda params, x, y: jax.nn.softplus((1 - 2 * y) * logits(params, x)).mean()))
validate = lambda params: (((logits(params, x[300:]) > 0) == y[300:]).mean(), 100)
params = {"body": jax.numpy.eye(4), "head": jax.numpy.zeros(4)}
windlass.shard(x[:300])
share = windlass.jax.join(params, validate=validate, local=["['head']"])
params = share.params
for _ in windlass.epochs(9):
    for rows in share.batches(np.arange(300).reshape(10, 30)):
        params = share(jax.tree.map(lambda p, g: p - 0.2 * g, params, gradient(params, x[rows], y[rows])), 30)
    params = share.end_round(params)
np.savez(f"final-{site}.npz", **{f"['{name}']": leaf for name, leaf in share.finish(params).items()})
""",
}


@pytest.mark.parametrize(
    "framework",
    [
        pytest.param("torch", marks=[requires("torch"), pytest.mark.ci]),
        pytest.param("keras", marks=[requires("keras", "jax"), pytest.mark.slow]),
        pytest.param("jax", marks=[requires("jax"), pytest.mark.slow]),
    ],
)
def test_sites_with_opposite_labels_learn_with_local_heads(study, framework):
    root = study.workspace.path
    script = [python_for(framework), study.workspace.write(OPPOSITE_LABELS + FRAMEWORKS[framework])[-1]]
    study.serve(f"{study.describe(*script, 0)} --sites 2 --rounds 7")
    study.invite("s0", "s1")
    finish(*[study.join(f"s{site}", "--", *script, site) for site in (0, 1)], study.server)

    results = {e["worker"]: e["metrics"]["accuracy"] for e in study.events("validation") if e["round"] == 7}
    for site in 0, 1:
        assert results[site] > 0.9
        final, file = np.load(root / f"final-{site}.npz"), load_file(root / f"s{site}/model.safetensors")
        np.testing.assert_equal(file, dict(final))
        assert_absent(study.path, [file[name] for name in file if re.search("head|running", name)])


ISLAND = """
import os, pathlib, signal, sys, torch, windlass.torch
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
x, layers = torch.randn(40, 4), torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.SGD(layers.parameters(), 0.1)
loss = lambda model, x: (model(x) - x[:, :1]).square().mean()
validate = lambda _: ({"loss": loss(layers, x)}, 40)
loader = torch.utils.data.DataLoader(x, 10)
loader = windlass.torch.join(model, optimizer, loader, local="1.*", validate=validate)
for epoch in windlass.epochs(3):
    for batch in loader:
        optimizer.zero_grad()
        loss(model, batch).backward()
        optimizer.step()
        if epoch == 1 and sys.argv[1:] and os.environ["RANK"] == "0" and not os.path.exists("killed"):
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
windlass.torch.finish(model)
"""


@pytest.mark.slow
@requires("torch")
def test_all_processes_of_a_restarted_site_get_its_head_back(study):
    workspace = study.workspace
    script = ["--nproc-per-worker", 2, "--", *workspace.write(ISLAND)]
    workspace.train(ISLAND, "--workers 1 --mode fedavg --nproc-per-worker 2")
    workspace.run("windlass", "describe", "--out", "first.safetensors", *script)
    study.serve("--init-from first.safetensors --sites 1 --rounds 3")
    study.invite("s0", "s1")
    finish(site := study.join("s0", *script, "kill"), study.server)
    assert "restarting it" in site.output
    np.testing.assert_equal(workspace.model("s0"), workspace.model("run"))
    study.serve(is_new=False)
    assert "validated model.safetensors" in study.join("s1", "--validate-only", *script).finish().stderr
