"""Federated learning with NumPy: ten clients train one classifier, and each has only two of the ten classes.

Run it as a single process, with federated averaging (FedAvg), or with buffered asynchronous aggregation:

    python examples/federated/train.py
    windlass train --workers 2 --mode fedavg -- python examples/federated/train.py
    windlass train --workers 2 --mode fedbuff -- python examples/federated/train.py

docs/guides/federated.md takes this script from a comparison to a study.
"""

import argparse

import numpy as np

import windlass

parser = argparse.ArgumentParser()
parser.add_argument("--clients", type=int, default=10, choices=range(1, 11))
parser.add_argument("--lr", type=float, default=0.1)
args = parser.parse_args()

CLASSES, FEATURES = 10, 32
CENTERS = np.random.default_rng(0).normal(0, 0.75, (CLASSES, FEATURES))


def sample(classes: list[int], count: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns points scattered around the centers of the given classes, and their labels."""
    rng = np.random.default_rng(seed)
    labels = rng.choice(classes, count)
    return CENTERS[labels] + rng.normal(size=(count, FEATURES)), labels


def predict(parameters: list[np.ndarray], x: np.ndarray) -> np.ndarray:
    """Returns the class probabilities of a softmax regression."""
    weight, bias = parameters
    logits = x @ weight + bias
    exp = np.exp(logits - logits.max(axis=1, keepdims=True))
    return exp / exp.sum(axis=1, keepdims=True)


def fit(parameters: list[np.ndarray], config: dict[str, int]) -> tuple[list[np.ndarray], int, dict]:
    """Trains one client for one round, starting from the global parameters."""
    # In a real federation, this is where a client loads its private data.
    client = config["client"]
    classes = [
        c for first in (client, client + 1) for c in range(first % args.clients, CLASSES, args.clients)
    ]
    x, y = sample(classes, count=200, seed=100 + client)
    weight, bias = parameters
    for _ in range(5):
        probabilities = predict([weight, bias], x)
        error = (probabilities - np.eye(CLASSES)[y]) / len(y)
        weight, bias = weight - args.lr * x.T @ error, bias - args.lr * error.sum(axis=0)
    loss = -np.log(probabilities[np.arange(len(y)), y]).mean()
    # The number of examples is the client's weight in the average.
    return [weight, bias], len(y), {"loss": loss}


def evaluate(parameters: list[np.ndarray]) -> dict[str, float]:
    """Evaluates the global model on all classes. In a study, each site would use its own test data."""
    x, y = sample(list(range(CLASSES)), count=2000, seed=1)
    return {"accuracy": (predict(parameters, x).argmax(axis=1) == y).mean()}


# Windlass assigns the clients to the workers, which call fit() once per client and round.
initial = [np.zeros((FEATURES, CLASSES)), np.zeros(CLASSES)]
final = windlass.train_clients(fit, initial, clients=args.clients, rounds=20, evaluate=evaluate)

if windlass.rank() == 0:
    print(f"final accuracy: {evaluate(final)['accuracy']:.3f}")
