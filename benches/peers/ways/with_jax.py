"""JAX with Optax. With the argument `own`, it is one of the processes of `jax.distributed`."""

import sys
from typing import Any

import jax
import numpy as np
import optax
from workload import BATCH, LAYERS, STEPS, WIDTH, WORKERS, examples, rank, stamp

is_own, rng = sys.argv[1:] == ["own"], np.random.default_rng(0)
batches, optimizer = np.split(examples(STEPS, seed=rank()), STEPS), optax.adamw(1e-4)
params = [
    (rng.standard_normal((WIDTH, WIDTH), np.float32) / WIDTH**0.5, np.zeros(WIDTH, np.float32))
    for _ in range(LAYERS)
]


def loss(params: Any, x: jax.Array) -> jax.Array:
    """Returns the loss of a batch."""
    for weight, bias in params:
        x = x + 0.1 * jax.numpy.tanh(x @ weight + bias)
    return (x * x).mean()


@jax.jit
def step(params: Any, state: Any, x: jax.Array) -> tuple[Any, Any]:
    """Trains on a batch."""
    gradients = jax.grad(loss)(params, x)
    if not is_own:
        gradients = windlass.jax.average(gradients, examples=BATCH)
    updates, state = optimizer.update(gradients, state, params)
    return optax.apply_updates(params, updates), state


if is_own:
    jax.distributed.initialize("127.0.0.1:29500", WORKERS, rank())
    mesh = jax.sharding.Mesh(jax.devices(), "data")
    whole, split = jax.NamedSharding(mesh, jax.P()), jax.NamedSharding(mesh, jax.P("data"))
    params, state = jax.device_put((params, optimizer.init(params)), whole)
    for batch in batches:
        params, state = step(params, state, jax.make_array_from_process_local_data(split, batch))
        jax.block_until_ready(params)
        stamp()
else:
    import windlass.jax

    share = windlass.jax.join(jax.device_put(params))
    params, state = share.params, optimizer.init(share.params)
    for batch in share.batches(batches):
        params, state = step(params, state, batch)
        params = jax.block_until_ready(share(params, examples=BATCH))
        stamp()
    share.finish(params)
