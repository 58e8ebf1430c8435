"""Keras scripts train as they would in one process, run in every mode, and survive restarts."""

import csv
import shutil
from pathlib import Path

import numpy as np
import pytest
from faults import Trial, assert_identical
from interpreters import keras_python
from workspace import Workspace, requires

pytestmark = [pytest.mark.ci, requires("keras")]

slow = pytest.mark.slow
JAX = pytest.param("jax", marks=requires("jax"))
TORCH = pytest.param("torch", marks=requires("torch"))
SLOW_JAX = pytest.param("jax", marks=[requires("jax"), slow])
TENSORFLOW = pytest.param("tensorflow", marks=[requires("tensorflow"), slow])

PRELUDE = """
import sys
import keras, numpy as np, windlass.keras
from keras import callbacks, layers, optimizers

keras.utils.set_random_seed(0)
rng = np.random.default_rng(0)
X = rng.normal(size=(81, 4)).astype("float32")
Y = (X[:, :1] * X[:, 1:2] + rng.normal(size=(81, 1))).astype("float32")

def mlp(optimizer, *middle):
    model = keras.Sequential([keras.Input((4,)), layers.Dense(6, "tanh"), *middle, layers.Dense(1)])
    model.compile(optimizer, "mse")
    return model

def save(name, arrays):
    np.savez(f"{name}-{windlass.rank()}.npz", *arrays)
"""


def train(workspace, source, flags, backend="torch", code=0):
    script = workspace.write(PRELUDE + source)
    command = ["windlass", "train", "--run-dir", "run", *flags.split(), "--", *script]
    return workspace.run(*command, env={"KERAS_BACKEND": backend}, code=code)


def load(workspace, name):
    with np.load(workspace.path / f"{name}.npz") as arrays:
        return dict(arrays)


def assert_close(found, expected, tolerance, what=""):
    assert found.keys() == expected.keys(), what
    for name in expected:
        np.testing.assert_allclose(
            found[name], expected[name], tolerance, tolerance, err_msg=f"{what}: {name}"
        )


@pytest.mark.parametrize("workers", [2, pytest.param(3, marks=slow)])
@pytest.mark.parametrize("backend", [SLOW_JAX, TORCH, TENSORFLOW])
def test_sync_matches_one_process_with_the_joined_batches(workspace, backend, workers, subtests):
    script = Path(__file__).with_name("keras_cases.py")
    command = ["windlass", "train", "--run-dir", "run", "--workers", workers, "--", keras_python(), script]
    workspace.run(*command, env={"KERAS_BACKEND": backend})
    names = sorted(file.stem.removeprefix("oracle-") for file in workspace.path.glob("oracle-*.npz"))
    assert len(names) >= 11
    for name in names:
        with subtests.test(name):
            results = [load(workspace, f"result-{name}-{rank}") for rank in range(workers)]
            assert_close(results[0], load(workspace, f"oracle-{name}"), 1e-4, name)
            for result in results[1:]:
                assert_identical(result, results[0])


FEDAVG = """
def build():
    keras.utils.set_random_seed(0)
    return mlp(optimizers.Adam(0.02), layers.BatchNormalization(momentum=0.8))

parts = [(X[:50], Y[:50]), (X[50:], Y[50:])]
options = {"batch_size": 8, "shuffle": False, "verbose": 0}
model = build()
model.fit(*parts[windlass.rank()], epochs=3, callbacks=[windlass.keras.Share()], **options)
save("result", model.get_weights())
if windlass.rank() == 0:
    clients = [build() for _ in parts]
    weights = clients[0].get_weights()
    for _ in range(3):
        for client, part in zip(clients, parts):
            client.set_weights(weights)
            client.fit(*part, **options)
        weights = [(50 * a + 31 * b) / 81 for a, b in zip(*(client.get_weights() for client in clients))]
    save("oracle", weights)
"""


@slow
@pytest.mark.parametrize("backend", [TORCH, SLOW_JAX, TENSORFLOW])
def test_fedavg_matches_a_plain_implementation(workspace, backend):
    train(workspace, FEDAVG, "--workers 2 --mode fedavg", backend)
    assert_close(load(workspace, "result-1"), load(workspace, "oracle-0"), 1e-5)
    assert workspace.summary()["examples"] == 3 * 81


CALLBACKS = """
x, y = windlass.shard(X, Y)
model = mlp(optimizers.Adam(0.1), layers.BatchNormalization())
constant = [np.full_like(weight, 0.25) for weight in model.get_weights()]
stopping = callbacks.EarlyStopping(patience=100, restore_best_weights=True)
writers = [
    callbacks.CSVLogger(f"history-{windlass.rank()}.csv"),
    callbacks.ModelCheckpoint(f"best-{windlass.rank()}.keras", save_best_only=True),
    callbacks.BackupAndRestore(f"backup-{windlass.rank()}", delete_checkpoint=False),
]
options = {"batch_size": 8, "validation_split": 0.2, "verbose": 0}
model.fit(x, y, epochs=6, callbacks=[*writers, windlass.keras.Share(), stopping], **options)
save("best", stopping.best_weights)
save("first", model.get_weights())

# Only the loaded weights can be the result of a training whose learning rate is 0.
model = mlp(optimizers.SGD(0.0), layers.BatchNormalization(momentum=1.0))
loader = callbacks.LambdaCallback(on_epoch_begin=lambda epoch, _: epoch == 1 and model.set_weights(constant))
model.fit(x, y, epochs=3, callbacks=[windlass.keras.Share(), loader], **options)
save("second", model.get_weights())
"""


@requires("torch", "safetensors")
@pytest.mark.parametrize(
    "mode",
    [
        "async",
        *(pytest.param(mode, marks=slow) for mode in ["sync", "fedavg", "diloco --sync-every 2"]),
    ],
)
def test_callbacks_load_weights_and_only_rank_0_writes_files(workspace, mode):
    train(workspace, CALLBACKS, f"--workers 2 --mode {mode}")
    for rank in 0, 1:
        assert_identical(load(workspace, f"first-{rank}"), load(workspace, "best-0"))
    for weight in [*load(workspace, "second-1").values(), *workspace.model().values()]:
        np.testing.assert_allclose(weight, 0.25, rtol=1e-6)
    for name in "history-{}.csv", "best-{}.keras", "backup-{}":
        assert [(workspace.path / name.format(rank)).exists() for rank in (0, 1)] == [True, False]


@slow
@requires("torch")
def test_a_step_that_bypasses_the_optimizer_is_an_error(workspace):
    source = """
class Manual(keras.Sequential):
    def train_step(self, data):
        self.weights[0].assign_add(keras.ops.mean(data[0]))
        return {}

model = Manual([keras.Input((4,)), layers.Dense(1)])
model.compile()
model.fit(X, Y, verbose=0, callbacks=[windlass.keras.Share()])
"""
    assert "its gradients were not averaged" in train(workspace, source, "--workers 1", code=5).stderr


@slow
@requires("torch")
@pytest.mark.parametrize("omitted", [1, 0, None])
def test_a_fit_without_the_callback_warns(workspace, omitted):
    source = f"""
model = mlp("sgd")
for training in range(2):
    shared = [] if training == {omitted} else [windlass.keras.Share()]
    model.fit(*windlass.shard(X, Y), verbose=0, callbacks=shared)
    model.evaluate(X, Y, verbose=0)
"""
    warnings = train(workspace, source, "--workers 2").stderr.count("without windlass.keras.Share")
    assert warnings == (omitted is not None)


@slow
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("backend", [JAX, TENSORFLOW])
def test_divergence_fails_the_run(workspace, backend, mode):
    source = """
share = [callbacks.TerminateOnNaN(), windlass.keras.Share()]
mlp(optimizers.SGD(1e12)).fit(*windlass.shard(X, Y), epochs=20, verbose=0, callbacks=share)
"""
    assert "diverged" in train(workspace, source, f"--workers 2 --mode {mode}", backend, code=5).stderr


@slow
@requires("jax")
@pytest.mark.parametrize("mode", ["sync", "async", "fedavg"])
def test_at_the_target_the_script_runs_to_its_end(workspace, mode):
    source = """
model = mlp("sgd")
for _ in range(2):
    share = windlass.keras.Share(evaluate=lambda model: 1.0)
    model.fit(*windlass.shard(X, Y), epochs=10**6, verbose=0, callbacks=[share])
save("result", model.get_weights())
"""
    train(workspace, source, f"--workers 2 --mode {mode} --target 0.9", "jax")
    assert_identical(load(workspace, "result-0"), load(workspace, "result-1"))


@slow
@requires("tensorflow")
def test_layers_adapted_to_a_partition(workspace):
    source = """
x, y = windlass.shard(X, Y)
lookup, normalization = layers.IntegerLookup(), layers.Normalization()
lookup.adapt(np.arange(10))
normalization.adapt(x)
model = keras.Sequential([keras.Input((4,)), normalization, layers.Dense(1)])
model.compile("sgd", "mse")
model.fit(x, y, verbose=0, callbacks=[windlass.keras.Share()])
save("predictions", [model.predict(X, verbose=0)])
"""
    assert "statistics of worker 0" in train(workspace, source, "--workers 2", "tensorflow").stderr
    assert_identical(load(workspace, "predictions-0"), load(workspace, "predictions-1"))
    shutil.rmtree(workspace.path / "run")
    partitioned = source.replace("np.arange(10)", "windlass.shard(np.arange(10))")
    assert "different vocabularies" in train(workspace, partitioned, "--workers 2", "tensorflow", 5).stderr


@slow
@requires("jax")
def test_an_unsupported_version_is_named(workspace):
    source = """
keras.__version__ = "3.11.3"
mlp("sgd").fit(X, Y, callbacks=[windlass.keras.Share()])
"""
    done = train(workspace, source, "--workers 1", "jax", code=None)
    assert done.returncode and "supports Keras 3.12 to 3.16" in done.stderr


# Two workers take 6 steps per epoch, the last with a filler. The second `fit` begins at step 12.
RESTARTS = """
import faults, os

class Steps(callbacks.Callback):
    def __init__(self, first):
        self.first, self.count = first, 0

    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch

    def on_train_batch_end(self, batch, logs=None):
        self.count += 1
        faults.after_step(self.first + 6 * self.epoch + batch)

def fit(epochs, steps, *others):
    others = [windlass.keras.Share(), steps, *others]
    return model.fit(x, y, 8, epochs, validation_data=(X[:9], Y[9:18]), verbose=0, callbacks=others).history

x, y = windlass.shard(X, Y)
dropouts = layers.Dropout(0.3), layers.BatchNormalization(), layers.Dropout(0.2, seed=1)
model = mlp(optimizers.Adam(optimizers.schedules.CosineDecay(0.02, 12)), *dropouts)
first = fit(2, Steps(0))
between = model.get_weights()[0]
model.compile(optimizers.Adam(0.05), "mse")
steps = Steps(12)
second = fit(
    6,
    steps,
    callbacks.CSVLogger(os.environ["TRIAL_DIRECTORY"] + "/history.csv"),
    callbacks.LearningRateScheduler(lambda epoch, rate: 0.9 * rate),
    callbacks.ReduceLROnPlateau(patience=2, factor=0.5),
    callbacks.EarlyStopping(patience=9, restore_best_weights=True),
)
weights = {str(place): weight for place, weight in enumerate(model.get_weights())}
faults.save(weights | second | {"first": first["loss"], "between": between, "count": steps.count})
"""
FLAGS = "--workers 2 --checkpoint-every 13steps"


def restart_trial(workspace, backend):
    return Trial(workspace, workspace.write(PRELUDE + RESTARTS), env={"KERAS_BACKEND": backend})


def csv_rows(trial):
    with (trial.directory / "history.csv").open() as file:
        return list(csv.reader(file))


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """Returns a function that returns the trial without a fault for a backend."""
    trials = {}

    def run(backend):
        if backend not in trials:
            with Workspace(tmp_path_factory.mktemp(backend)) as workspace:
                trial = restart_trial(workspace, backend)
                trial.run(FLAGS)
                trials[backend] = trial
        return trials[backend]

    return run


def restart_cases():
    for backend in "jax", "torch", "tensorflow":
        for fault in "worker", "server", "sigterm", "worker after an epoch":
            marks = [requires(backend), *([] if (backend, fault) == ("jax", "worker") else [slow])]
            yield pytest.param(backend, fault, marks=marks)


@pytest.mark.parametrize(("backend", "fault"), list(restart_cases()))
def test_fit_resumes_bitwise(workspace, undisturbed, backend, fault):
    trial = restart_trial(workspace, backend)
    if fault == "worker":
        trial.kill_worker(FLAGS, step=31, checkpoints=2)
    elif fault == "server":
        trial.kill_server(FLAGS, step=31, checkpoints=2)
    elif fault == "sigterm":
        trial.terminate(FLAGS, step=25)
        trial.resume()
    else:
        trial.kill_worker("--workers 2 --checkpoint-every 6steps", step=28, checkpoints=4)
    assert 12 < trial.restart_step() <= 40
    for rank in 0, 1:
        assert_identical(trial.result(rank), undisturbed(backend).result(rank))
    assert csv_rows(trial) == csv_rows(undisturbed(backend))


@slow
@requires("jax")
def test_with_other_workers_the_interrupted_epoch_starts_again(workspace):
    trial = restart_trial(workspace, "jax")
    trial.terminate(FLAGS, step=24)
    trial.resume("--workers 3")
    epoch = trial.steps()[0][-1] // 6
    # Three workers take 4 steps per epoch.
    assert trial.steps()[-1] == [6 * later + batch for later in range(epoch, 8) for batch in range(4)]
    assert len(trial.result()["loss"]) == 6


@slow
@requires("jax")
@pytest.mark.parametrize("mode", ["async", "fedavg", "diloco --sync-every 4 --membership fixed"])
def test_in_other_modes_a_killed_worker_continues_after_its_last_push(workspace, mode):
    trial = restart_trial(workspace, "jax")
    trial.kill_worker(f"--workers 2 --mode {mode} --restarts 1", step=32, checkpoints=0)
    assert 27 <= trial.restart_step(rank=1) <= 33
    assert trial.steps(rank=1)[-1][-1] == 46
    assert np.isfinite(trial.result(rank=1)["loss"]).all() and len(trial.result(rank=1)["loss"]) == 6


@requires("jax")
@slow
def test_a_round_records_the_loss_of_its_epoch(workspace):
    source = """
    import json, os
    os.environ["KERAS_BACKEND"] = "jax"
    import keras, numpy as np, windlass.keras
    model = keras.Sequential([keras.Input([200]), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    x, y = np.zeros((8, 200)), np.arange(8.0)
    history = model.fit(x, y, batch_size=2, epochs=2, shuffle=False, callbacks=[windlass.keras.Share()])
    with open("losses.json", "w") as file:
        json.dump(history.history["loss"], file)
    """
    workspace.train(source, "--workers 1 --servers 1 --mode fedavg")
    recorded = [event["loss"] for event in workspace.events("applied")]
    assert recorded == pytest.approx(workspace.json("losses.json"))
