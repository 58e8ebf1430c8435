"""Keras on JAX. With the argument `own`, it is one of the processes of Keras's `DataParallel`."""

import os
import sys

os.environ["KERAS_BACKEND"] = "jax"

import keras
import numpy as np
from workload import BATCH, LAYERS, STEPS, WIDTH, WORKERS, examples, rank, stamp

if sys.argv[1:] == ["own"]:
    keras.distribution.initialize("127.0.0.1:29500", WORKERS, rank())
    keras.distribution.set_distribution(keras.distribution.DataParallel(auto_shard_dataset=False))
    inputs = examples(STEPS, seed=rank())
else:
    inputs = examples(WORKERS * STEPS)

keras.utils.set_random_seed(0)
first = x = keras.Input((WIDTH,))
for _ in range(LAYERS):
    x = x + 0.1 * keras.layers.Dense(WIDTH, activation="tanh")(x)
model = keras.Model(first, x)
model.compile(keras.optimizers.AdamW(1e-4), "mse")
# Reading the loss waits for the step.
stamps = keras.callbacks.LambdaCallback(on_train_batch_end=lambda _, logs: (float(logs["loss"]), stamp()))
model.fit(inputs, np.zeros_like(inputs), batch_size=BATCH, verbose=0, callbacks=[stamps])
