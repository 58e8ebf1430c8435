"""Ordinary PyTorch, Keras and JAX scripts with BatchNorm or tied weights, as sites and as their own oracle.

Usage: framework_site.py FRAMEWORK SITE [EPOCHS]. With the site `oracle`, it trains sites 0 to 2 in turn,
without Windlass, and averages their tensors.
"""

import sys
import time
from pathlib import Path

import numpy as np
from site_script import CLASSES, FEATURES, held_out_data, training_data

ROUNDS = 3


def wait_if_asked(site, epoch):
    Path(f"held-{site}-{epoch}").touch()
    while Path(f"hold-{site}-{epoch}").exists():
        time.sleep(0.02)


class Torch:
    def __init__(self):
        import torch

        torch.manual_seed(0)
        layers = [
            torch.nn.Linear(FEATURES, 8),
            torch.nn.BatchNorm1d(8),
            torch.nn.Linear(8, 8),
            torch.nn.Tanh(),
        ]
        self.model = torch.nn.Sequential(*layers, torch.nn.Linear(8, 8), torch.nn.Linear(8, CLASSES))
        self.model[4].weight = self.model[2].weight

    def tensors(self):
        return [
            tensor.numpy().copy() for tensor in self.model.state_dict().values() if tensor.is_floating_point()
        ]

    def load(self, arrays):
        tensors = (tensor for tensor in self.model.state_dict().values() if tensor.is_floating_point())
        for tensor, array in zip(tensors, arrays, strict=True):
            tensor.numpy()[...] = array

    def accuracy(self, site):
        import torch

        (x, y), was_training = map(torch.from_numpy, held_out_data(site)), self.model.training
        with torch.no_grad():
            accuracy = (self.model.eval()(x).argmax(1) == y).double().mean().item()
        self.model.train(was_training)
        return accuracy

    def train(self, site, epochs, is_site):
        import torch

        dataset = torch.utils.data.TensorDataset(*map(torch.from_numpy, training_data(site)))
        loader, optimizer = (
            torch.utils.data.DataLoader(dataset, 20),
            torch.optim.SGD(self.model.parameters(), 0.1),
        )
        if is_site:
            import windlass.torch

            def validate(model):
                return {"accuracy": self.accuracy(site)}, len(held_out_data(site)[1])

            loader = windlass.torch.join(self.model, optimizer, loader, validate=validate)
        for epoch in windlass.epochs(epochs) if is_site else range(epochs):
            wait_if_asked(site, epoch)
            losses = []
            for x, y in loader:
                optimizer.zero_grad()
                loss = torch.nn.functional.cross_entropy(self.model(x), y)
                loss.backward()
                optimizer.step()
                losses.append(loss.item())
            print(f"loss {sum(losses) / len(losses)}")
        if is_site:
            windlass.torch.finish(self.model)


class Keras:
    def __init__(self):
        import keras

        keras.utils.set_random_seed(0)
        layers = [
            keras.layers.Dense(8),
            keras.layers.BatchNormalization(),
            keras.layers.Dense(CLASSES, "softmax"),
        ]
        self.model = keras.Sequential([keras.Input((FEATURES,)), *layers])
        self.model.compile(keras.optimizers.SGD(0.1), "sparse_categorical_crossentropy", metrics=["accuracy"])
        self.tensors, self.load = self.model.get_weights, self.model.set_weights

    def accuracy(self, site):
        return self.model.evaluate(*held_out_data(site), verbose=0)[1]

    def train(self, site, epochs, is_site):
        import keras

        callbacks = [
            keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, _: wait_if_asked(site, epoch + 1))
        ]
        if is_site:
            import windlass.keras

            callbacks.insert(0, windlass.keras.Share())
        settings = {"batch_size": 20, "epochs": epochs, "shuffle": False, "verbose": 0}
        self.model.fit(
            *training_data(site), validation_data=held_out_data(site), callbacks=callbacks, **settings
        )


class Jax:
    def __init__(self):
        rng = np.random.default_rng(0)
        self.load([rng.normal(0, 0.1, shape).astype(np.float32) for shape in [(FEATURES, 8), (8, CLASSES)]])

    def tensors(self):
        return [np.asarray(array) for array in self.params]

    def load(self, arrays):
        self.params = arrays

    def accuracy(self, site, params=None):
        (x, y), (w, v) = held_out_data(site), params or self.params
        return float(np.mean((np.tanh(x @ w) @ v).argmax(1) == y))

    def train(self, site, epochs, is_site):
        import jax

        @jax.jit
        def step(params, x, y):
            def loss(params):
                return -jax.nn.log_softmax(jax.nn.tanh(x @ params[0]) @ params[1])[
                    np.arange(len(x)), y
                ].mean()

            return jax.tree.map(lambda p, g: p - 0.1 * g, params, jax.grad(loss)(params))

        x, y = training_data(site)
        batches = [slice(start, start + 20) for start in range(0, len(x), 20)]
        if not is_site:
            for rows in batches:
                self.params = step(self.params, x[rows], y[rows])
            return
        import windlass.jax

        def validate(params):
            return self.accuracy(site, params), len(held_out_data(site)[1])

        x, y = windlass.shard(x, y)
        share = windlass.jax.join(self.params, validate=validate)
        params = share.params
        for epoch in windlass.epochs(epochs):
            wait_if_asked(site, epoch)
            for rows in batches:
                params = share(step(params, x[rows], y[rows]), examples=20)
            params = share.end_round(params)
        self.params = share.finish(params)


def oracle(framework):
    """Prints the pooled accuracy of each global model, and leaves the last one in `framework`."""
    counts = [np.float32(len(training_data(site)[1])) for site in range(3)]
    for round in range(ROUNDS + 1):
        start, updates = framework.tensors(), []
        held_out = [len(held_out_data(site)[1]) for site in range(3)]
        print("pooled", np.average([framework.accuracy(site) for site in range(3)], weights=held_out))
        for site in range(3 * (round < ROUNDS)):
            framework.train(site, 1, is_site=False)
            updates.append([a - b for a, b in zip(start, framework.tensors(), strict=True)])
            framework.load(start)
        if updates:
            sums = [sum(map(np.multiply, counts, tensor)) for tensor in zip(*updates, strict=True)]
            framework.load([a - total / sum(counts) for a, total in zip(start, sums, strict=True)])


if __name__ == "__main__":
    name, site, *epochs = sys.argv[1:]
    framework = {"torch": Torch, "keras": Keras, "jax": Jax}[name]()
    if site == "oracle":
        oracle(framework)
    else:
        framework.train(int(site), int(*epochs or [ROUNDS]), is_site=True)
    np.savez(f"final-{site}.npz", *framework.tensors())
