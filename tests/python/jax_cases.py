"""Ordinary JAX scripts, each compared with the same script in one process with the joined batches.

    windlass train --workers 2 -- python jax_cases.py [CASE...]

Each case's final parameters are saved as `result-CASE-RANK.npz`, and those of the single process as
`oracle-CASE.npz`.
"""

import sys
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax

import windlass.jax

rng = np.random.default_rng(0)
X = rng.normal(size=(49, 4)).astype("float32")
Y = X[:, :1] * X[:, 1:2]
ADAM = optax.chain(optax.clip_by_global_norm(0.3), optax.adam(0.05))

CASES = {}


def case(function):
    CASES[function.__name__] = function
    return function


def initial(seed):
    draws = np.random.default_rng(seed)
    return {name: jnp.array(draws.normal(size=shape)) for name, shape in [("v", (4, 6)), ("w", (6, 1))]}


def loss(params, x, y):
    return jnp.mean(jnp.abs(jnp.tanh(x @ params["v"]) @ params["w"] - y) ** 2)


def make_step(script, optimizer=ADAM):
    def step(params, state, x, y):
        updates, state = optimizer.update(script.average(jax.grad(loss)(params, x, y), len(x)), state, params)
        return optax.apply_updates(params, updates), state

    return step


def train(script, step, optimizer=ADAM):
    share = script.join(initial(script.seed))
    params = share.params
    state = optimizer.init(params)
    for _ in windlass.epochs(2):
        for rows in share.batches(script.batches):
            params, state = step(params, state, X[rows], Y[rows])
            params = share(params, examples=len(rows))
    return share.finish(params)


@case
def eager(script):
    return train(script, make_step(script))


@case
def jit_with_donation(script):
    return train(script, jax.jit(make_step(script), donate_argnums=(0, 1)))


@case
def updates_of_plain_sgd(script):
    local = SimpleNamespace(average=lambda grads, _: grads)
    return train(script, jax.jit(make_step(local, optax.sgd(0.1)), donate_argnums=0), optax.sgd(0.1))


@case
def scan_with_a_mean_between_epochs(script):
    step, rows = make_step(script), np.array(script.batches[:2])

    @jax.jit
    def epoch(carry):
        return jax.lax.scan(lambda carry, batch: (step(*carry, *batch), None), carry, (X[rows], Y[rows]))[0]

    share = script.join(initial(script.seed))
    carry = share.params, ADAM.init(share.params)
    for _ in range(3):
        carry = epoch(carry)
        assert script.mean(1) == 1
    return share.finish(carry[0])


@case
def accumulation_with_cond(script):
    @jax.jit
    def step(params, state, total, count, x, y):
        total = jax.tree.map(jnp.add, total, jax.grad(loss)(params, x, y))

        def update():
            updates, new_state = ADAM.update(script.average(total, len(x)), state)
            return optax.apply_updates(params, updates), new_state, jax.tree.map(jnp.zeros_like, total)

        return jax.lax.cond(count % 2, update, lambda: (params, state, total))

    share = script.join(initial(script.seed))
    params = share.params
    state, total = ADAM.init(params), jax.tree.map(jnp.zeros_like, params)
    for count, rows in enumerate(script.batches[:2] * 3):
        params, state, total = step(params, state, total, count, X[rows], Y[rows])
        params = share(params, examples=len(rows))
    return share.finish(params)


@case
def statistics_complex_numbers_integers_and_keys(script):
    @jax.jit
    def step(tree, x, y):
        grads = script.average(jax.grad(loss)(tree["params"], x, y), len(x))
        return {
            "params": jax.tree.map(lambda p, g: p - 0.05 * g.conj(), tree["params"], grads),
            "batch_stats": 0.5 * tree["batch_stats"] + 0.5 * x.mean(axis=0),
            "count": tree["count"] + 1,
            "key": jax.random.split(tree["key"])[0],
        }

    params = initial(script.seed)
    params["w"] = params["w"] * (1 + 0.5j)
    others = {"batch_stats": jnp.zeros(4), "count": jnp.array(2**30 + 1), "key": jax.random.key(script.seed)}
    share = script.join({"params": params, **others})
    tree = share.params
    for rows in share.batches(script.batches):
        tree = share(step(tree, X[rows], Y[rows]), examples=len(rows))
    tree = share.finish(tree)
    return {**tree.pop("params"), **tree, "key": jax.random.key_data(tree["key"])}


@case
def earlier_parameters_as_the_result(script):
    share, step = script.join(initial(script.seed)), jax.jit(make_step(script))
    history, state = [share.params], ADAM.init(share.params)
    for rows in share.batches(script.batches):
        params, state = step(history[-1], state, X[rows], Y[rows])
        history.append(share(params, examples=len(rows)))
    return share.finish(history[2])


class Alone:
    """Stands in for the result of `join` in the single process."""

    batches = iter

    def __init__(self, params):
        self.params = params

    def __call__(self, params, examples):
        return params

    def finish(self, params):
        return params


def batches_of(rank):
    """With 49 examples, rank 0 has one more batch than the others, of a single example."""
    rows = np.arange(len(X))[rank :: windlass.world_size()]
    return [rows[start : start + 8] for start in range(0, len(rows), 8)]


def main(names):
    rank, size = windlass.rank(), windlass.world_size()
    # Only rank 0 has the oracle's initial parameters.
    worker = SimpleNamespace(
        join=windlass.jax.join,
        average=windlass.jax.average,
        mean=windlass.mean,
        seed=rank,
        batches=batches_of(rank),
    )
    for name in names:
        np.savez(f"result-{name}-{rank}.npz", **CASES[name](worker))
    steps = range(len(batches_of(0)))
    joined = [np.concatenate([b for r in range(size) for b in batches_of(r)[n : n + 1]]) for n in steps]
    oracle = SimpleNamespace(join=Alone, average=lambda grads, _: grads, mean=float, seed=0, batches=joined)
    for name in names[rank::size]:
        np.savez(f"oracle-{name}.npz", **CASES[name](oracle))


if __name__ == "__main__":
    main(sys.argv[1:] or list(CASES))
