"""JAX scripts train as they would in one process, run in every mode, and survive restarts."""

import sys
from pathlib import Path

import numpy as np
import pytest
from faults import IMPORT_PATH, Trial, assert_identical
from workspace import Workspace, requires

pytestmark = [pytest.mark.ci, requires("jax", "optax")]

slow = pytest.mark.slow

PRELUDE = """
import sys
from types import SimpleNamespace
import faults, jax, jax.numpy as jnp, numpy as np, windlass.jax
from jax_cases import ADAM, X, Y, initial, loss, make_step

step = jax.jit(make_step(windlass.jax))
rank = windlass.rank()

def batches(rows):
    return [rows[start : start + 8] for start in range(0, len(rows), 8)]
"""


def train(workspace, source, flags, code=0):
    script = workspace.write(PRELUDE + source)
    command = ["windlass", "train", "--run-dir", "run", *flags.split(), "--", *script]
    return workspace.run(*command, env=IMPORT_PATH, code=code)


def load(workspace, name):
    with np.load(workspace.path / f"{name}.npz") as arrays:
        return dict(arrays)


def assert_close(found, expected):
    assert found.keys() == expected.keys()
    for name, array in expected.items():
        tolerance = 1e-5 if array.dtype.kind in "fc" else 0
        np.testing.assert_allclose(found[name], array, tolerance, tolerance, err_msg=name, strict=True)


@pytest.mark.parametrize("workers", [2, pytest.param(3, marks=slow)])
def test_sync_matches_one_process_with_the_joined_batches(workspace, workers, subtests):
    script = Path(__file__).with_name("jax_cases.py")
    workspace.run("windlass", "train", "--run-dir", "run", "--workers", workers, "--", sys.executable, script)
    names = sorted(file.stem.removeprefix("oracle-") for file in workspace.path.glob("oracle-*.npz"))
    assert len(names) >= 7
    for name in names:
        with subtests.test(name):
            results = [load(workspace, f"result-{name}-{rank}") for rank in range(workers)]
            assert_close(results[0], load(workspace, f"oracle-{name}"))
            for result in results[1:]:
                assert_identical(result, results[0])
    assert workspace.log(0).count("the workers average their parameter updates") == 1


FEDAVG = """
rows = windlass.shard(np.arange(len(X)))
for name, epochs in ("range", range), ("epochs", windlass.epochs), ("batches", windlass.epochs):
    share = windlass.jax.join(initial(rank))
    params, state = share.params, ADAM.init(share.params)
    for _ in epochs(3):
        # With `share.batches`, an epoch need not have all examples.
        for batch in share.batches(batches(rows[:20])) if name == "batches" else batches(rows):
            params, state = step(params, state, X[batch], Y[batch])
            params = share(params, examples=len(batch))
    np.savez(f"{name}-{rank}.npz", **share.finish(params))

def fedavg(parts):
    params, states = initial(0), [ADAM.init(initial(0)) for _ in parts]
    for _ in range(3):
        models = [params for _ in parts]
        for n, part in enumerate(parts):
            for batch in batches(part):
                models[n], states[n] = step(models[n], states[n], X[batch], Y[batch])
        params = {name: np.average([m[name] for m in models], 0, list(map(len, parts))) for name in params}
    return {name: array.astype("float32") for name, array in params.items()}

parts = rows, np.setdiff1d(np.arange(len(X)), rows)
np.savez(f"oracle-{rank}.npz", **fedavg([part[:20] for part in parts] if rank else parts))
"""


def test_fedavg_matches_a_plain_implementation(workspace):
    train(workspace, FEDAVG, "--workers 2 --mode fedavg")
    for name, oracle in ("range", 0), ("epochs", 0), ("batches", 1):
        assert_close(load(workspace, f"{name}-1"), load(workspace, f"oracle-{oracle}"))


@slow
@pytest.mark.parametrize("mode", ["sync", pytest.param("async", marks=pytest.mark.slow)])
def test_a_first_step_from_other_parameters_is_discarded(workspace, mode):
    source = """
tree = {"w": jnp.full(3, 100.0 * rank), "z": jnp.array([1 + 2j]), "n": 2**40 + 1, "key": jax.random.key(rank)}
share = windlass.jax.join(tree)
for _ in range(4):
    tree = share(tree | {"w": tree["w"] + 1}, examples=8)
    assert tree["key"] == jax.random.key(rank)
tree = share.finish(tree)
assert (tree["z"], tree["n"]) == (1 + 2j, 2**40 + 1)
np.savez(f"result-{rank}.npz", w=tree["w"])
"""
    train(workspace, source, f"--workers 2 --mode {mode}")
    result = load(workspace, "result-1")["w"]
    assert 3 <= result[0] <= (4 if mode == "sync" else 7)


def test_what_cannot_work_is_an_error(workspace):
    source = """
def error(call):
    try:
        call()
    except windlass.Refused as error:
        assert "\\nhint: " in str(error)
        return str(error)
    return "no error"

average = lambda x: windlass.jax.average(x, 1)
share = windlass.jax.join(initial(rank))
assert rank == 0 or "differ from the run's" in error(lambda: jax.jit(average)(1.0))
params = share.params
assert "jax.vmap or jax.grad" in error(lambda: jax.vmap(average)(jnp.ones(2)))
assert "jax.vmap or jax.grad" in error(lambda: jax.grad(average)(1.0))
assert "has the shape [6, 4]" in error(lambda: share(params | {"v": params["v"].T}, 1))
assert "never shared" in error(lambda: share.finish(initial(5)))
params = share(params, 1)
share(jax.jit(average)(params) if rank else params, 1)
"""
    done = train(workspace, source, "--workers 2", code=5)
    assert "only some workers called windlass.jax.average()" in done.stderr


def test_without_the_launcher_nothing_changes(workspace):
    source = """
params = initial(0)
share = windlass.jax.join(params)
assert share.params is share(params, 1) is windlass.jax.average(params, 1) is share.finish(params) is params
assert list(share.batches("ab")) == ["a", "b"]
"""
    workspace.run(*workspace.write(PRELUDE + source), env=IMPORT_PATH)


# Rank 0 has 4 batches per epoch, and rank 1 has 3.
RESTARTS = """
rows = windlass.shard(np.arange(len(X)))
share = windlass.jax.join(initial(0))
first = {"params": initial(0), "state": ADAM.init(initial(0)), "key": jax.random.key(rank), "step": 0}
saved = jax.tree.map(lambda leaf: leaf, first)
train = first if "ignores" in sys.argv else saved
for epoch in windlass.epochs(10, state=[] if "forgets" in sys.argv else [saved]):
    order = np.random.default_rng() if "reshuffles" in sys.argv else np.random
    for batch in share.batches(batches(order.permutation(rows))):
        train["key"], key = jax.random.split(train["key"])
        x = X[batch] + 0.1 * jax.random.normal(key, X[batch].shape)
        params, train["state"] = step(train["params"], train["state"], x, Y[batch])
        train["params"], train["step"] = share(params, examples=len(batch)), train["step"] + 1
        saved.update(train)
        faults.after_step(train["step"] - 1, epoch=epoch)
faults.save(share.finish(train["params"]))
"""
FLAGS = "--workers 2 --checkpoint-every 13steps"


def restart_trial(workspace, *arguments):
    return Trial(workspace, [*workspace.write(PRELUDE + RESTARTS), *arguments])


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    with Workspace(tmp_path_factory.mktemp("undisturbed")) as workspace:
        trial = restart_trial(workspace)
        trial.run(FLAGS)
        return trial.result()


@slow
@pytest.mark.parametrize("fault", ["worker", *(pytest.param(f, marks=slow) for f in ["server", "sigterm"])])
def test_a_loop_with_its_state_resumes_bitwise(workspace, undisturbed, fault):
    trial = restart_trial(workspace)
    if fault == "sigterm":
        trial.terminate(FLAGS, step=17)
        trial.resume()
    else:
        getattr(trial, f"kill_{fault}")(FLAGS, step=18)
    assert 13 <= trial.restart_step() <= 30
    assert_identical(trial.result(), undisturbed)


@slow
def test_a_loop_without_its_parameters_starts_over(workspace, undisturbed):
    trial = restart_trial(workspace, "forgets")
    done = trial.kill_worker(f"{FLAGS} --restarts 2", step=18)
    assert "starts again from its first step" in done.stderr
    assert trial.restart_step() == 0
    assert_identical(trial.result(), undisturbed)


@slow
@pytest.mark.parametrize(("flags", "code"), [("", 5), ("--restarts 2", 0)])
def test_another_order_after_the_restart_is_reported(workspace, flags, code):
    done = restart_trial(workspace, "reshuffles").kill_worker(f"{FLAGS} {flags}", step=18, code=code)
    assert "the interrupted epoch has other batches" in done.stderr


@slow
def test_ignoring_the_restored_parameters_is_an_error(workspace):
    trial = restart_trial(workspace, "ignores")
    trial.terminate(FLAGS, step=17)
    done = workspace.run("windlass", "train", "--resume", "run", "--", *trial.command, env=trial.env, code=5)
    assert "continued from its initial parameters" in done.stderr


@slow
@pytest.mark.parametrize("mode", ["async", "fedavg", "diloco --sync-every 4 --membership fixed"])
def test_in_other_modes_a_killed_worker_continues_after_its_last_push(workspace, mode):
    trial = restart_trial(workspace)
    trial.kill_worker(f"--workers 2 --mode {mode} --restarts 1", step=16, checkpoints=0)
    epochs = [record["epoch"] for record in trial.starts(rank=1)[-1]]
    assert epochs[0] == 5 and epochs[-1] == 9
    assert_identical(trial.result(0), trial.result(1))


def on_four_devices(workspace, *cases):
    command = [sys.executable, Path(__file__).with_name("jax_device_cases.py"), *cases]
    devices = {"JAX_PLATFORMS": "cpu", "XLA_FLAGS": "--xla_force_host_platform_device_count=4"}
    return Trial(workspace, command, env=devices)


def test_gradients_on_several_devices_are_averaged_once(workspace):
    on_four_devices(workspace, "sharded_gradients", "mapped_gradients").run("--workers 2")


@slow
def test_local_steps_on_several_devices_copy_nothing_to_the_host(workspace):
    on_four_devices(workspace, "local_steps").run("--workers 2 --mode fedavg --sync-every 4")


@pytest.mark.parametrize("mode", ["sync", pytest.param("async", marks=slow)])
def test_state_on_several_devices_is_restored_with_its_sharding(workspace, mode):
    trial = on_four_devices(workspace, "restart")
    trial.kill_worker(f"--workers 2 --mode {mode} --checkpoint-every 3steps", step=8)
    assert trial.restart_step(rank=1) > 0
    if mode == "sync":
        assert all((array == 12).all() for array in trial.result().values())


@slow
def test_gradients_are_averaged_if_jax_platforms_omits_the_cpu(workspace):
    source = """
    import jax, jax.extend, jax.numpy as jnp
    from jax._src import xla_bridge
    # This platform stands for "cuda", which the script has used before it imports Windlass.
    client = xla_bridge.make_cpu_client()
    jax.extend.backend.register_backend_factory("accelerator", lambda: client)
    params = jnp.zeros(4)
    import windlass.jax
    share = windlass.jax.join(params)
    step = jax.jit(lambda w, gradient: w + windlass.jax.average(w * 0 + gradient, examples=1))
    print("result", share.finish(share(step(share.params, 2.0 * windlass.rank()), examples=1)))
    """
    script, env = workspace.write(source), {"JAX_PLATFORMS": "accelerator"}
    done = workspace.run("windlass", "train", "--workers", 2, "--", *script, env=env)
    assert "result [1. 1. 1. 1.]" in done.stdout
