"""The callback of the JAX and Keras adapters behaves alike for small arrays, and for large ones in place."""

import time

import numpy as np
import pytest
from workspace import requires

pytestmark = [pytest.mark.ci, requires("jax"), pytest.mark.parametrize("size", [10, 1 << 20])]


@pytest.fixture
def jax():
    import jax

    return jax


@pytest.fixture
def call():
    from windlass._runtime._jax_callback import call_in_order

    return call_in_order


def test_results_have_the_types_of_the_leaves_which_stay_unchanged(jax, call, size):
    shapes = {"bfloat16": (size,), "float32": (2, size // 2), "float16": (), "complex64": (3,)}
    leaves = [jax.numpy.full(shape, 3, dtype) for dtype, shape in shapes.items()]

    def scale(factor, arrays):
        return [(array * int(np.asarray(factor))).astype(array.dtype) for array in arrays]

    def step(leaves):
        return [result + leaf for result, leaf in zip(call(scale, leaves, 2), leaves, strict=True)]

    for results in step(leaves), jax.jit(step)(leaves):
        for result, leaf in zip(results, leaves, strict=True):
            assert (result.dtype, result.shape) == (leaf.dtype, leaf.shape)
            assert (result == 9).all() and (leaf == 3).all()


def test_independent_calls_run_in_order_and_the_barrier_waits_for_them(jax, call, size):
    seen = []

    def record(number, arrays):
        # Without an order, a later call would overtake this one.
        time.sleep(0.05 * (int(np.asarray(number)) == 0))
        seen.append(int(np.asarray(number)))
        return arrays

    @jax.jit
    def step(x):
        slow = x + jax.numpy.linalg.inv(jax.numpy.eye(300) + x[0]).sum()
        for number, leaf in enumerate([slow, x, x]):
            call(record, [leaf], number)

    for _ in range(3):
        step(jax.numpy.ones(size))
    jax.effects_barrier()
    assert seen == [0, 1, 2] * 3


@pytest.mark.parametrize("transform", ["grad", "vmap"])
def test_transformations_raise_the_errors_that_average_explains(jax, call, size, transform):
    transformed = getattr(jax, transform)(lambda x: call(list, [x])[0].sum())
    with pytest.raises((ValueError, NotImplementedError), match="callback"):
        transformed(jax.numpy.ones((1, size)))
