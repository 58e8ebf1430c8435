"""A site of a federated study: trains a Keras classifier on this site's part of MNIST.

docs/guides/deploying-a-federation.md shows how to start the study. At a site, run:

    windlass site oslo.invite -- python examples/study/train.py oslo.npz

The script uses the JAX backend unless you set KERAS_BACKEND.
"""

import os
import sys

os.environ.setdefault("KERAS_BACKEND", "jax")

import keras
import numpy as np

import windlass.keras

data = np.load(sys.argv[1])
x_train, x_test = (data[name].astype(np.float32) / 255 for name in ("x_train", "x_test"))
y_train, y_test = data["y_train"], data["y_test"]

model = keras.Sequential(
    [
        keras.Input((784,)),
        keras.layers.Dense(200, activation="relu"),
        keras.layers.Dense(200, activation="relu"),
        keras.layers.Dense(10, activation="softmax"),
    ]
)
model.compile(keras.optimizers.Adam(), "sparse_categorical_crossentropy", metrics=["accuracy"])

# Each epoch is one round, and fit() returns when the study ends.
# Each global model is evaluated on validation_data.
model.fit(
    x_train,
    y_train,
    batch_size=128,
    epochs=100,
    validation_data=(x_test, y_test),
    verbose=2,
    callbacks=[windlass.keras.Share()],
)

print(f"final accuracy: {model.evaluate(x_test, y_test, verbose=0)[1]:.4f}")
