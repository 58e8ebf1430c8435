"""`python -m windlass` runs a Keras script that does not mention Windlass."""

import json
import re

import numpy as np
import pytest
from interpreters import keras_python
from machines import HAS_TOOLS, VMS, Network
from studies import finish
from test_keras import SLOW_JAX, TENSORFLOW, TORCH
from workspace import requires

pytestmark = [pytest.mark.ci, requires("keras")]

PRELUDE = """
import json, os, keras, numpy as np
keras.utils.set_random_seed(0)
rng = np.random.default_rng(0)
x = rng.normal(size=(80, 4)).astype("float32")
y = x.sum(1, keepdims=True) + 1
scale = float(os.environ.get("SCALE", 1))

def build(optimizer):
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, kernel_initializer="zeros")])
    model.compile(optimizer, "mse")
    return model

def result(value):
    print(f"RESULT {json.dumps(value)}\\n", end="")
"""
# With one step per epoch, the result does not depend on which worker has which example.
SOURCES = """
size = int(os.environ.get("BATCH", 32))

class Batches(keras.utils.PyDataset):
    __len__ = lambda self: 64 // size
    __getitem__ = lambda self, i: (x[i * size : (i + 1) * size], y[i * size : (i + 1) * size])

def generate():
    while True:
        for rows in np.random.permutation(64).reshape(-1, size):
            yield x[rows], y[rows]

sources = [
    lambda: dict(x=x, y=y, sample_weight=np.linspace(0, 2, 80), batch_size=size, validation_split=0.2),
    lambda: dict(x=Batches()),
    lambda: dict(x=generate(), steps_per_epoch=64 // size),
]
if keras.backend.backend() == "tensorflow":
    import tensorflow as tf
    examples = tf.data.Dataset.from_tensor_slices((x[:64], y[:64]))
    sources.append(lambda: dict(x=examples.shuffle(64).batch(size)))
if keras.backend.backend() == "torch":
    from torch.utils.data import DataLoader
    sources.append(lambda: dict(x=DataLoader(list(zip(x[:64], y[:64])), size, shuffle=True)))
for source in sources:
    model = build(keras.optimizers.SGD(keras.optimizers.schedules.CosineDecay(0.1, 3 * 64 // size)))
    saving = keras.callbacks.ModelCheckpoint("last.weights.h5", save_weights_only=True)
    history = model.fit(**source(), epochs=3, verbose=0, callbacks=[saving]).history
    model.load_weights("last.weights.h5")
    model.save("model.keras")
    weights = keras.saving.load_model("model.keras").get_weights()
    result([*weights[0][:, 0].tolist(), history.get("val_loss", [0])[-1]])
"""
SHORT = """
model = build(keras.optimizers.AdamW(0.05 * scale, weight_decay=0.1))
halving = keras.callbacks.LearningRateScheduler(lambda epoch, lr: lr / 2)
model.fit(x, y, batch_size=int(os.environ.get("BATCH", 40)), epochs=3, validation_data=(x, y), verbose=0,
          callbacks=[halving])
result(model.evaluate(x, y, verbose=0))
"""


def unedited():
    return [keras_python(), "-m", "windlass", "script.py"]


def results(text):
    return [json.loads(line) for line in re.findall(r"^RESULT (.*)", text, re.MULTILINE)]


@pytest.mark.parametrize("backend", [SLOW_JAX, TORCH, TENSORFLOW])
def test_sync_matches_one_process_for_every_kind_of_data(workspace, monkeypatch, backend):
    monkeypatch.setenv("KERAS_BACKEND", backend)
    plain = workspace.run(*workspace.write(PRELUDE + SOURCES), env={"BATCH": "64"})
    done = workspace.run("windlass", "train", "--run-dir", "run", "--workers", 2, "--", *unedited())
    assert "warning:" not in done.stderr and len(results(plain.stdout)) >= 3
    for worker in 0, 1:
        np.testing.assert_allclose(results(workspace.log(worker)), results(plain.stdout), rtol=1e-4)


@pytest.mark.ci
@pytest.mark.parametrize("backend", [SLOW_JAX, TORCH, TENSORFLOW])
def test_a_factor_equals_scaling_the_learning_rate_in_the_script(workspace, monkeypatch, backend):
    monkeypatch.setenv("KERAS_BACKEND", backend)
    script = workspace.write(PRELUDE + SHORT)
    flags = "--modes sync --workers 2 --no-baselines --lr auto --grid 30,1000 --out out".split()
    workspace.run("windlass", "compare", *flags, "--", *unedited())
    (row,) = workspace.json("out/report.json")["modes"]
    assert (row["rate_factor"], row["rate"]) == (30, pytest.approx(0.75))
    assert [factor for factor, _ in row["tuning"]["trials"]] == [1, 30, 1000]
    plain = workspace.run(*script, env={"SCALE": "30", "BATCH": "80"})
    assert row["runs"][0]["at_end"]["loss"] == pytest.approx(results(plain.stdout)[0], rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["async", "ssp", "softsync", "diloco", "fedavg", "fedbuff", "fedasync"])
def test_every_mode_trains_each_example_once_per_epoch(workspace, mode):
    workspace.write(PRELUDE + SHORT)
    workspace.run("windlass", "train", "--run-dir", "run", "--workers", 2, "--mode", mode, "--", *unedited())
    assert workspace.summary()["examples"] == 240
    assert results(workspace.log(0)) == results(workspace.log(1))


@pytest.mark.slow
def test_a_site_trains_like_one_process(study):
    plain = study.workspace.run(*study.workspace.write(PRELUDE + SHORT))
    server = study.serve(f"{study.describe(*unedited())} --sites 1 --rounds 3")
    study.invite("s0")
    finish(site := study.join("s0", "--", *unedited()), server)
    assert results(site.output) == pytest.approx(results(plain.stdout), rel=1e-4)


@pytest.mark.slow
@pytest.mark.skipif(not HAS_TOOLS, reason="needs root, sshd and nftables")
def test_one_command_compares_one_two_and_three_hosts(workspace):
    network = Network(workspace)
    reloading = "model.save('model.keras')\nkeras.saving.load_model('model.keras')"
    network.laptop.write({"train.py": PRELUDE + SHORT + reloading})
    flags = "--modes sync,async,fedavg --vary workers=1,2,3 --env KERAS_BACKEND=torch --out out"
    network.start(f"compare {flags} -- python -m windlass train.py").finish()
    rows = json.loads((network.home / "out/report.json").read_text())["modes"]
    assert sorted({row["workers"] for row in rows}) == [1, 2, len(VMS)]
    assert [row["runs"][0]["examples_applied"] for row in rows] == [240] * 9


@requires("jax", "torch")
@pytest.mark.fresh_interpreter
def test_a_script_without_pytorch_does_not_import_it(workspace):
    workspace.write("import sys, jax\nprint('imported:', 'torch' in sys.modules)")
    assert (
        "imported: False"
        in workspace.run("windlass", "train", "--workers", 1, "--", *unedited(), code=None).stdout
    )
