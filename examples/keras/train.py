"""Data-parallel training of a Keras classifier on generated data (three interleaved spirals).

Run it as a single process or on two workers:

    python examples/keras/train.py
    windlass train --workers 2 -- python examples/keras/train.py

The script uses the JAX backend unless you set KERAS_BACKEND.
"""

import os

os.environ.setdefault("KERAS_BACKEND", "jax")

import keras
import numpy as np

import windlass.keras

BATCH_SIZE = 64

# Every worker runs this whole script. The seeds give all of them the same dataset and initial weights.
rng = np.random.default_rng(0)
keras.utils.set_random_seed(0)


def spirals(count: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns noisy points on three spirals, and the spiral that each point belongs to."""
    labels, radius = rng.integers(3, size=count, dtype=np.int32), rng.uniform(0.2, 2, count)
    angle = 3 * radius + labels * 2 * np.pi / 3 + rng.normal(0, 0.4, count)
    return np.stack([radius * np.cos(angle), radius * np.sin(angle)], axis=1), labels


x_train, y_train = windlass.shard(*spirals(6400))  # this worker's partition of the data
x_test, y_test = spirals(2000)

model = keras.Sequential(
    [
        keras.Input((2,)),
        keras.layers.Dense(64, activation="relu"),
        keras.layers.Dense(64, activation="relu"),
        keras.layers.Dense(3, activation="softmax"),
    ]
)
model.compile(keras.optimizers.Adam(0.003), "sparse_categorical_crossentropy", metrics=["accuracy"])


def evaluate(model: keras.Model) -> dict[str, float]:
    return model.evaluate(x_test, y_test, batch_size=len(x_test), return_dict=True, verbose=0)


# The callback combines the workers' gradients or updates, depending on the mode. When fit() returns, every
# worker has the final weights. A separate process calls evaluate() during training.
share = windlass.keras.Share(evaluate=evaluate)
model.fit(x_train, y_train, batch_size=BATCH_SIZE, epochs=8, verbose=0, callbacks=[share])

if windlass.rank() == 0:
    print(f"final accuracy: {evaluate(model)['accuracy']:.3f}")
