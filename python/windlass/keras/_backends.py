"""Routes the gradients of a training step through an `Exchange`, on each backend of Keras."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import numpy as np

from .._errors import note
from ._exchange import Exchange
from ._internals import has_default_step, replaced
from ._replica import to_numpy

_BACKEND = keras.backend.backend()
# A compiled step refers to its exchange, and is used again by later calls of `fit`.
exchange = Exchange()


@contextlib.contextmanager
def averaging(model: Any, optimizers: Sequence[Any]) -> Iterator[None]:
    """Within the block, `fit` averages all gradients that are passed to these optimizers."""
    with contextlib.ExitStack() as stack:
        for optimizer in optimizers:
            stack.enter_context(replaced(optimizer, **_hook(optimizer)))
        plain = model.train_function
        if not hasattr(plain, "with_averaging"):
            plain.with_averaging = _make_train_function(model)
        stack.enter_context(replaced(model, train_function=plain.with_averaging))
        yield


def end_step() -> None:
    """Waits for the step's exchanges, and raises their errors."""
    if _BACKEND == "jax":
        import jax

        jax.effects_barrier()  # type: ignore[no-untyped-call]
    exchange.end_step()


def build(model: Any, dataset: Callable[[], Any]) -> None:
    """Creates the variables on TensorFlow, which leaves that to the first step. The others have done so."""
    if _BACKEND != "tensorflow":
        return

    def to_symbolic(spec: Any) -> Any:
        return keras.KerasTensor(spec.shape, spec.dtype.name) if hasattr(spec, "dtype") else None

    # A model with a custom step need not be callable. Weights that appear later are reported then.
    with contextlib.suppress(RuntimeError, TypeError, ValueError):
        model._symbolic_build(data_batch=keras.tree.map_structure(to_symbolic, dataset().element_spec))


def _hook(optimizer: Any) -> dict[str, Callable[..., Any]]:
    if _BACKEND == "jax":
        # LossScaleOptimizer decides here whether to skip a step, and never calls its own `apply`.
        stateless_apply = optimizer.stateless_apply

        def average_and_update(optimizer_variables: Any, grads: Any, trainable_variables: Any) -> Any:
            return stateless_apply(optimizer_variables, _average_on_jax(grads), trainable_variables)

        return {"stateless_apply": average_and_update}
    apply = optimizer.apply

    def average_and_apply(grads: Any, trainable_variables: Any = None) -> Any:
        if _BACKEND == "tensorflow":
            return apply(_average_on_tensorflow(grads), trainable_variables)
        variables = list(trainable_variables or optimizer._trainable_variables)
        return apply(_average_on_torch(grads, variables), variables)

    if _BACKEND == "torch":
        import torch

        return {"apply": torch.compiler.disable(average_and_apply)}  # type: ignore[no-untyped-call]
    return {"apply": average_and_apply}


def _make_train_function(model: Any) -> Any:
    # JAX caches traces by function, so the step must be a new one.
    step, settings = functools.partial(model.train_step), {}
    if _BACKEND == "tensorflow" and model.jit_compile and not model.run_eagerly:
        settings["_jit_compile"] = False
        if has_default_step(model):
            step = functools.partial(_split_step(model))
        else:
            note("the custom train_step runs without XLA, which cannot wait for the other workers")
    with replaced(model, train_function=None, train_step=step, **settings):
        model.make_train_function()
        return model.train_function


def _split_step(model: Any) -> Callable[[Any], Any]:
    """XLA cannot call Python. It compiles the step without its update, which runs as an ordinary graph."""
    import tensorflow as tf

    train_step = model.train_step

    def compute_gradients(data: Any) -> Any:
        gradients: list[Any] = []
        with replaced(model.optimizer, apply=lambda grads, _: gradients.extend(grads)):
            return train_step(data), gradients

    compiled = tf.function(compute_gradients, jit_compile=True, reduce_retracing=True)

    def step(data: Any) -> Any:
        logs, gradients = compiled(data)
        model.optimizer.apply(gradients, model.trainable_weights)
        return logs

    return step


def _average_on_jax(gradients: Any) -> Any:
    import jax

    from .._runtime._jax_callback import call_in_order

    leaves, structure = jax.tree.flatten(gradients)
    return jax.tree.unflatten(structure, call_in_order(_average_arrays, leaves))


def _average_arrays(arrays: list[Any]) -> list[Any]:
    return exchange.average(arrays)[0]


def _average_on_torch(gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
    # A branch of the model may be used by only some workers.
    arrays = [
        np.zeros(variable.shape, np.float32) if gradient is None else to_numpy(gradient)
        for gradient, variable in zip(gradients, variables, strict=True)
    ]
    own = bytes(gradient is not None for gradient in gradients)
    means, notes = exchange.average(arrays, own, [variable.dtype for variable in variables])
    return [
        keras.ops.convert_to_tensor(mean, variable.dtype) if any(is_used) else None
        for mean, variable, *is_used in zip(means, variables, *notes, strict=True)
    ]


def _average_on_tensorflow(gradients: Sequence[Any]) -> list[Any]:
    import tensorflow as tf

    dense = [g for g in gradients if g is not None and not isinstance(g, tf.IndexedSlices)]
    sparse = [part for g in gradients if isinstance(g, tf.IndexedSlices) for part in (g.values, g.indices)]

    def average(*arrays: Any) -> Any:
        # TensorFlow may still read the means during the next exchange.
        means = map(np.copy, _average_arrays([np.asarray(array) for array in arrays[: len(dense)]]))
        pairs = list(zip(arrays[len(dense) :: 2], arrays[len(dense) + 1 :: 2], strict=True))
        return [*means, *(part for pair in exchange.concatenate(pairs) for part in pair)]

    # Stateful operations run in program order, which is the same on all workers.
    results = tf.nest.flatten(tf.numpy_function(average, dense + sparse, [t.dtype for t in dense + sparse]))
    means, parts = iter(results[: len(dense)]), iter(results[len(dense) :])

    def rebuild(gradient: Any) -> Any:
        if not isinstance(gradient, tf.IndexedSlices):
            return tf.ensure_shape(next(means), gradient.shape)
        values = tf.ensure_shape(next(parts), tf.TensorShape([None]).concatenate(gradient.values.shape[1:]))
        return tf.IndexedSlices(values, tf.ensure_shape(next(parts), [None]), gradient.dense_shape)

    return [None if gradient is None else rebuild(gradient) for gradient in gradients]
