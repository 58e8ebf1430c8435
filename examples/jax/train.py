"""Data-parallel training of a JAX classifier with Optax on generated data (three interleaved spirals).

Run it as a single process or on two workers:

    python examples/jax/train.py
    windlass train --workers 2 --mode ssp -- python examples/jax/train.py
"""

from itertools import pairwise

import jax
import numpy as np
import optax

import windlass.jax

BATCH_SIZE = 64
Params = list[dict[str, jax.Array]]

# Every worker runs this whole script. The seed gives all of them the same dataset and initial parameters.
rng = np.random.default_rng(0)


def spirals(count: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns noisy points on three spirals, and the spiral that each point belongs to."""
    labels, radius = rng.integers(3, size=count), rng.uniform(0.2, 2, count)
    angle = 3 * radius + labels * 2 * np.pi / 3 + rng.normal(0, 0.4, count)
    return np.stack([radius * np.cos(angle), radius * np.sin(angle)], axis=1), labels


x_train, y_train = windlass.shard(*spirals(6400))  # this worker's partition of the data
x_test, y_test = spirals(2000)

params = jax.device_put(
    [{"w": rng.normal(0, m**-0.5, (m, n)), "b": np.zeros(n)} for m, n in pairwise([2, 64, 64, 3])]
)
optimizer = optax.adam(0.003)


@jax.jit
def predict(params: Params, x: jax.Array) -> jax.Array:
    for layer in params[:-1]:
        x = jax.nn.relu(x @ layer["w"] + layer["b"])
    return x @ params[-1]["w"] + params[-1]["b"]


def loss_fn(params: Params, x: jax.Array, y: jax.Array) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(predict(params, x), y).mean()


@jax.jit
def train_step(
    params: Params, state: optax.OptState, x: jax.Array, y: jax.Array
) -> tuple[Params, optax.OptState]:
    # In sync mode, this returns the mean over all workers. Otherwise, it returns this worker's gradients.
    grads = windlass.jax.average(jax.grad(loss_fn)(params, x, y), examples=len(x))
    updates, state = optimizer.update(grads, state)
    return optax.apply_updates(params, updates), state


def evaluate(params: Params) -> dict[str, float]:
    return {"accuracy": float((predict(params, x_test).argmax(axis=1) == y_test).mean())}


# A separate process calls evaluate() during training.
share = windlass.jax.join(params, evaluate=evaluate)
# Checkpoints include this dict, and a restarted script gets it back.
train = {"params": share.params, "state": optimizer.init(share.params)}

for epoch in windlass.epochs(8, state=[train]):
    order = np.random.default_rng(epoch).permutation(len(x_train))
    for batch in share.batches(order[i : i + BATCH_SIZE] for i in range(0, len(order), BATCH_SIZE)):
        params, train["state"] = train_step(train["params"], train["state"], x_train[batch], y_train[batch])
        # In the other modes, this sends the update, and returns parameters that include the other workers'.
        train["params"] = share(params, examples=len(batch))

params = share.finish(train["params"])  # the final parameters, identical on every worker
if windlass.rank() == 0:
    print(f"final accuracy: {evaluate(params)['accuracy']:.3f}")
