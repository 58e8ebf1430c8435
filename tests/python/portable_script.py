"""One federated regression, written with `join` and with `train_clients`, and its result in plain NumPy.

Usage: portable_script.py KIND LR [SITE]
"""

import os
import signal
import sys

import numpy as np

CLIENTS, EPOCHS, CLIP = 3, 6, 0.3


def load(client):
    """Returns features with the sizes of ages and of timestamps, and their targets."""
    z = np.random.default_rng(client).normal(client / 2, 1, (20 + 15 * client, 2))
    return z * [10, 1e7] + [60, 1.7e9], z @ [1, -2]


def local_training(w, velocity, x, y, lr):
    """Returns a clipped step with momentum, and the next momentum."""
    velocity = 0.5 * velocity + x.T @ (x @ w - y) / len(x)
    return w - velocity * min(lr, CLIP / np.linalg.norm(velocity)), velocity


def loss(w, x, y):
    return np.mean((x @ w - y) ** 2)


def standardized():
    pooled = np.concatenate([load(client)[0] for client in range(CLIENTS)])
    return [((x - pooled.mean(0)) / pooled.std(0), y) for x, y in map(load, range(CLIENTS))]


def pooled_loss(w):
    return loss(w, *map(np.concatenate, zip(*standardized(), strict=True)))


def oracle(rounds, lr):
    """Returns the model after each round, starting with the initial one, and the norms of all updates."""
    data, models, norms, velocities = standardized(), [np.zeros(2)], [], [0] * CLIENTS
    for _ in range(rounds):
        results = [local_training(models[-1], v, *own, lr) for v, own in zip(velocities, data, strict=True)]
        trained, velocities = zip(*results, strict=True)
        norms += [np.linalg.norm(w - models[-1]) for w in trained]
        models.append(np.average(trained, 0, [len(y) for _, y in data]))
    return models, norms


def with_join(windlass, lr, site):
    x, y = load(windlass.rank() if site is None else site)
    x -= windlass.mean(x.mean(0), weight=len(x))
    x /= np.sqrt(windlass.mean((x**2).mean(0), weight=len(x)))
    run = windlass.join(
        {"parameter0": np.zeros(2)},
        examples=len(x),
        validate=lambda arrays: ({"loss": loss(arrays[0], x, y)}, len(x)),
    )
    (w,), velocity = run.arrays(), 0
    for _ in windlass.epochs(EPOCHS):
        w, velocity = local_training(w, velocity, x, y, lr)
        (w,) = run.end_round(run.share([w], examples=len(x)))
    return [w]


def with_train_clients(windlass, lr, _):
    def fit(parameters, config):
        if os.environ.get("KILL") == str(config["round"]) and not os.path.exists("killed"):
            os.mkdir("killed")
            os.kill(os.getpid(), signal.SIGKILL)
        (x, y), state = standardized()[config["client"]], config["state"]
        w, state["velocity"] = local_training(parameters[0], state.get("velocity", 0), x, y, lr)
        return [w], len(x), {}

    return windlass.train_clients(
        fit, [np.zeros(2)], clients=CLIENTS, rounds=EPOCHS, evaluate=lambda p: {"loss": pooled_loss(p[0])}
    )


if __name__ == "__main__":
    import windlass

    train = {"join": with_join, "train_clients": with_train_clients}[sys.argv[1]]
    print("result", *train(windlass, float(sys.argv[2]), int(sys.argv[3]) if sys.argv[3:] else None)[0])
