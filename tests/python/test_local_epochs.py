"""`--local-epochs` makes a federated round several epochs of a script."""

import pytest
from workspace import requires

# Each worker has 4 * (rank + 1) examples, and each of its five epochs adds rank + 1 to the only parameter.
NUMPY = """
import numpy as np, windlass
own = windlass.rank() + 1
run = windlass.join({"w": np.zeros(1)}, examples=2 * 4 * own)
(w,) = run.arrays()
for epoch in EPOCHS(5):
    for step in range(own):
        (w,) = run.share([w + 1], examples=4)
run.finish()
"""
CLIENTS = """
import numpy as np, windlass
windlass.train_clients(lambda parameters, _: (parameters, 1, {}), [np.zeros(1)], clients=3, rounds=1)
"""
JAX = """
import jax.numpy as jnp, windlass.jax
share = windlass.jax.join({"w": jnp.zeros(1)})
params = share.params
for epoch in range(5):
    for batch in share.batches([jnp.ones(4)] * (windlass.rank() + 1)):
        params = share({"w": params["w"] + 1}, examples=4)
share.finish(params)
"""
KERAS = """
import keras, numpy as np, windlass.keras
x = np.ones((4 * (windlass.rank() + 1), 1), "float32")
model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, None, False, "zeros")])
model.compile(keras.optimizers.SGD(1.0), lambda _, output: -output)
model.fit(x, x, batch_size=4, epochs=5, callbacks=[windlass.keras.Share()])
"""


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(NUMPY.replace("EPOCHS", "range"), id="counted"),
        pytest.param(NUMPY.replace("EPOCHS", "windlass.epochs"), id="loop"),
        pytest.param(JAX, id="jax", marks=[requires("jax"), pytest.mark.slow]),
        pytest.param(KERAS, id="keras", marks=[requires("keras", "torch"), pytest.mark.slow]),
    ],
)
def test_an_update_has_several_epochs_and_the_weight_of_one(workspace, source):
    workspace.train(source, "--workers 2 --mode fedavg --local-epochs 2 --weight-max 8")
    assert (workspace.summary()["steps"], workspace.summary()["examples"]) == (3, 5 * 12)
    (weight,) = workspace.model().values()
    assert weight.item() == pytest.approx(5 * (4 * 1 + 8 * 2) / 12)


def test_a_round_cannot_also_be_a_number_of_steps(workspace):
    done = workspace.train(NUMPY, "--workers 1 --mode fedavg --local-epochs 2 --sync-every 3", code=2)
    assert "`--local-epochs` cannot be used with `--sync-every`" in done.stderr


@pytest.mark.parametrize("flag", ["--local-epochs", "--sync-every"])
def test_a_client_function_sets_the_length_of_its_own_round(workspace, flag):
    done = workspace.train(CLIENTS, f"--workers 1 --mode fedavg --rounds 1 {flag} 2", code=2)
    assert f"`{flag}` cannot be used with train_clients()" in done.stderr
