"""Ordinary Keras scripts, each compared with one process that replays the workers' joined batches.

    windlass train --workers 2 -- python keras_cases.py [CASE...]

A case gets a `fit` function and returns its model. Its weights and history are saved as
`result-CASE-RANK.npz`, and those of the single process as `oracle-CASE.npz`.
"""

import json
import sys
from pathlib import Path

import keras
import numpy as np
from keras import callbacks, layers, ops, optimizers

import windlass.keras

BACKEND = keras.backend.backend()
BATCH_SIZE = 8

# With two workers, 49 examples give a partial batch on rank 0 and a filler on rank 1. So they do with three.
rng = np.random.default_rng(0)
X = rng.normal(size=(49, 4)).astype("float32")
Y = (X[:, :1] * X[:, 1:2] + rng.normal(size=(49, 1))).astype("float32")
TOKENS = rng.integers(0, 6, (49, 3)).astype("int32")
HELD_OUT = X[:15] + 0.5, Y[15:30]
# Targets are unique, so they identify the examples of a batch.
ROW_OF = {target: row for row, target in enumerate(Y[:, 0].tolist())}

CASES = {}


def case(function):
    CASES[function.__name__] = function
    return function


def mlp(optimizer, **options):
    model = keras.Sequential([keras.Input((4,)), layers.Dense(6, "tanh"), layers.Dense(1)])
    model.compile(optimizer, "mse", **options)
    return model


@case
def adam_with_clipping_and_a_schedule(fit):
    schedule = optimizers.schedules.CosineDecay(0.05, 12)
    return fit(mlp(optimizers.AdamW(schedule, global_clipnorm=0.3), metrics=["mae"]), X, Y)


@case
def accumulation_and_moving_average(fit):
    return fit(mlp(optimizers.RMSprop(0.02, gradient_accumulation_steps=3, use_ema=True, ema_momentum=0.7)))


@case
def loss_scaling(fit):
    inner = optimizers.SGD(0.05, momentum=0.9)
    return fit(mlp(optimizers.LossScaleOptimizer(inner, initial_scale=2.0**20, dynamic_growth_steps=3)))


@case
def unbuilt_model_with_embedding(fit):
    model = keras.Sequential([layers.Embedding(6, 3), layers.Flatten(), layers.Dense(1)])
    model.compile(optimizers.Adam(0.05), "mse")
    return fit(model, TOKENS, Y)


@case
def named_inputs_with_weights_and_equal_layer_names(fit):
    inputs = {"a": keras.Input((4,), name="a"), "b": keras.Input((4,), name="b")}
    # On PyTorch, Keras itself fails to clear the gradients of variables that have the same path.
    names = "de" if BACKEND == "torch" else "dd"
    towers = [keras.Sequential([keras.Input((4,)), layers.Dense(1, name=name)], name="t") for name in names]
    towers[1].name = "u"
    model = keras.Model(inputs, towers[0](inputs["a"]) * towers[1](inputs["b"]))
    model.compile(optimizers.Adam(0.05), "mse")
    return fit(model, {"a": X, "b": X[::-1]}, Y, np.linspace(0.1, 2, len(X), dtype="float32"))


@case
def plateau_and_best_weights_on_partitioned_validation(fit):
    plateau = callbacks.ReduceLROnPlateau(patience=1, factor=0.5)
    stopping = callbacks.EarlyStopping(patience=3, restore_best_weights=True)
    model = fit(mlp(optimizers.Adam(0.1)), epochs=40, validation_data=HELD_OUT, callbacks=[plateau, stopping])
    assert stopping.best_epoch < stopping.stopped_epoch < 39
    return model


@case
def clamping_and_stopping_on_one_worker(fit):
    model = mlp(optimizers.Adam(0.1), steps_per_execution=fit.steps_per_execution)

    class Clamp(callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            self.model.set_weights([weight.clip(-0.4, 0.4) for weight in self.model.get_weights()])
            if int(self.model.optimizer.iterations.numpy()) == 7 and fit.is_last_worker:
                self.model.stop_training = True

    fit(model, callbacks=[Clamp()])
    assert int(model.optimizer.iterations.numpy()) == 7
    return model


@case
def head_first_and_then_everything(fit):
    model = mlp("sgd")
    for is_trainable, rate in (False, 0.1), (True, 0.01):
        model.layers[0].trainable = is_trainable
        model.compile(optimizers.Adam(rate), "mse")
        fit(model, epochs=2)
    return fit(model, epochs=3, initial_epoch=2)


@case
def generator_of_unknown_length(fit):
    def generate(x, y):
        for start in range(0, len(x), BATCH_SIZE):
            yield x[start : start + BATCH_SIZE], y[start : start + BATCH_SIZE]

    return fit(mlp(optimizers.Adam(0.05)), epochs=1, feed=lambda *arrays: generate(*windlass.shard(*arrays)))


@case
def py_dataset_that_reshuffles(fit):
    class Batches(keras.utils.PyDataset):
        def __init__(self, x, y):
            super().__init__()
            self.x, self.y, self.order = x, y, np.arange(len(x))

        def __len__(self):
            return -(-len(self.x) // BATCH_SIZE)

        def __getitem__(self, index):
            rows = self.order[index * BATCH_SIZE : (index + 1) * BATCH_SIZE]
            return self.x[rows], self.y[rows]

        def on_epoch_end(self):
            np.random.shuffle(self.order)

    return fit(mlp(optimizers.Adam(0.05)), feed=lambda x, y: windlass.shard(Batches(x, y)))


@case
def running_mean(fit):
    # The layer's output is not used, since its batch statistics are those of one worker.
    inputs = keras.Input((4,))
    normalization = layers.BatchNormalization(momentum=0.5, center=False, scale=False)
    model = keras.Model(inputs, layers.Dense(1)(inputs + 0 * normalization(inputs)))
    model.compile(optimizers.Adam(0.05), "mse")
    fit(model)
    normalization.moving_variance.assign(np.ones(4))
    return model


if BACKEND != "jax":

    @case
    def custom_step_with_two_optimizers(fit):
        class Model(keras.Sequential):
            def train_step(self, data):
                for optimizer, layer in zip(self.optimizers, self.layers, strict=True):
                    loss, gradients = differentiate(lambda: ops.mean((self(data[0]) - data[1]) ** 2), layer)
                    optimizer.apply(gradients, layer.trainable_weights)
                return {"error": loss}

        model = Model([keras.Input((4,)), layers.Dense(6, "tanh"), layers.Dense(1)])
        model.optimizers = [optimizers.Adam(0.05), optimizers.RMSprop(0.01)]
        model.compile(jit_compile=BACKEND == "tensorflow")
        return fit(model)


if BACKEND == "tensorflow":
    import tensorflow as tf

    @case
    def xla_with_sparse_gradients(fit):
        model = keras.Sequential([layers.Embedding(6, 3), layers.Flatten(), layers.Dense(1)])
        model.compile(optimizers.Adam(0.05), "mse", jit_compile=True)
        return fit(model, TOKENS, Y)

    @case
    def tf_data(fit):
        def feed(*arrays):
            return windlass.shard(tf.data.Dataset.from_tensor_slices(arrays)).shuffle(64).batch(BATCH_SIZE)

        return fit(mlp(optimizers.Adam(0.05)), feed=feed)


def differentiate(compute_loss, layer):
    if BACKEND == "torch":
        loss = compute_loss()
        gradients = sys.modules["torch"].autograd.grad(loss, [v.value for v in layer.trainable_weights])
        return loss.detach(), gradients
    with tf.GradientTape() as tape:
        loss = compute_loss()
    return loss, tape.gradient(loss, layer.trainable_weights)


class Recorder(callbacks.Callback):
    """Writes the rows of each batch of each epoch to a file. A filler repeats rows, and is left out."""

    def __init__(self, file):
        super().__init__()
        self.file, self.epochs = file, []

    def on_epoch_begin(self, epoch, logs=None):
        self.epochs.append([])

    def on_train_batch_begin(self, batch, logs=None):
        self.train = self.model.train_function

        def record_and_train(*arguments):
            (batch,) = arguments[-1]
            rows = [ROW_OF[target] for target in ops.convert_to_numpy(batch[1])[:, 0].tolist()]
            self.epochs[-1].append([] if rows in self.epochs[-1] else rows)
            return self.train(*arguments[:-1], iter([batch]))

        self.model.train_function = record_and_train

    def on_train_batch_end(self, batch, logs=None):
        self.model.train_function = self.train

    def on_train_end(self, logs=None):
        self.file.write_text(json.dumps(self.epochs))


class Distributed:
    """Trains on this worker's partition."""

    steps_per_execution = 3

    def __init__(self, name):
        self.name, self.calls = name, 0
        self.is_last_worker = windlass.rank() == windlass.world_size() - 1

    def __call__(self, model, x=X, y=Y, weights=None, *, feed=None, epochs=3, callbacks=(), **options):
        self.calls += 1
        recorder = Recorder(Path(f"batches-{self.name}-{self.calls}-{windlass.rank()}.json"))
        if feed is None:
            x, y, weights = windlass.shard(x, y, weights)
            options |= {"x": x, "y": y, "sample_weight": weights, "batch_size": BATCH_SIZE}
        else:
            options["x"] = feed(x, y)
        if "validation_data" in options:
            options["validation_data"] = windlass.shard(*options["validation_data"])
        callbacks = [recorder, *callbacks]
        # Cases differ in where `Share` stands.
        callbacks.insert(len(callbacks) * (len(self.name) % 2), windlass.keras.Share())
        model.fit(epochs=epochs, verbose=0, callbacks=callbacks, **options)
        return model


class Replay(keras.utils.PyDataset):
    """Yields given batches of rows. Every epoch has the same length."""

    def __init__(self, arrays, epochs):
        super().__init__()
        self.arrays, self.epochs, self.epoch = arrays, epochs, 0

    def __len__(self):
        return len(self.epochs[0])

    def __getitem__(self, index):
        batches = self.epochs[self.epoch]
        return keras.tree.map_structure(lambda array: array[batches[index % len(batches)]], self.arrays)


class Joined:
    """Trains without Windlass, on the batches that the workers have recorded."""

    steps_per_execution = 1
    is_last_worker = True

    def __init__(self, name):
        self.name, self.calls = name, 0

    def __call__(self, model, x=X, y=Y, weights=None, *, feed=None, epochs=3, callbacks=(), **options):
        self.calls += 1
        files = Path().glob(f"batches-{self.name}-{self.calls}-*.json")
        workers = [json.loads(file.read_text()) for file in files]
        joined = [
            [sum(step, []) for step in zip(*epoch, strict=True)] for epoch in zip(*workers, strict=True)
        ]
        for batches in joined[: -1 if len(joined) > 1 else None]:
            assert sorted(sum(batches, [])) == list(range(len(y))), "an epoch must have every example once"
        data, first = (
            Replay((x, y) if weights is None else (x, y, weights), joined),
            options.get("initial_epoch", 0),
        )
        advance = keras.callbacks.LambdaCallback(
            on_epoch_begin=lambda n, _: setattr(data, "epoch", n - first)
        )
        model.fit(data, epochs=epochs, shuffle=False, verbose=0, callbacks=[advance, *callbacks], **options)
        return model


def train(name, fit, seed):
    keras.utils.set_random_seed(seed)
    model = CASES[name](fit)
    # The logs of a custom step are those of its last batch, and others cover the whole epoch.
    logs = {key: values for key, values in model.history.history.items() if key != "error"}
    return {f"weight {i}": weight for i, weight in enumerate(model.get_weights())} | logs


def main(names):
    # Only rank 0 has the oracle's initial weights.
    found = {name: train(name, Distributed(name), seed=windlass.rank()) for name in names}
    for name in names:
        np.savez(f"result-{name}-{windlass.rank()}.npz", **found[name])
    for name in names[windlass.rank() :: windlass.world_size()]:
        np.savez(f"oracle-{name}.npz", **train(name, Joined(name), seed=0))


if __name__ == "__main__":
    main(sys.argv[1:] or list(CASES))
