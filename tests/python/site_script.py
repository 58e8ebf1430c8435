"""A site that trains softmax regression on its own data, and the oracle that trains several sites in turn.

Usage: site_script.py NUMBER [FLAGS]. The flags inject faults.
"""

import argparse
import json
import time
from pathlib import Path

import numpy as np

FEATURES, CLASSES, BATCH_SIZE = 40, 5, 20
CENTERS = np.random.default_rng(0).normal(0, 0.6, (CLASSES, FEATURES))


def examples(seed, count):
    rng = np.random.default_rng(seed)
    labels = rng.integers(CLASSES, size=count)
    return (CENTERS[labels] + rng.normal(size=(count, FEATURES))).astype(np.float32), labels


def training_data(site):
    return examples(100 + site, 60 + 40 * site)


def held_out_data(site):
    return examples(200 + site, 50 + 30 * site)


def initial(features=FEATURES):
    return [np.zeros((features, CLASSES), np.float32), np.zeros(CLASSES, np.float32)]


def epoch(parameters, site):
    (w, b), (x, y) = parameters, training_data(site)
    for start in range(0, len(x), BATCH_SIZE):
        rows = slice(start, start + BATCH_SIZE)
        logits = x[rows] @ w + b
        errors = np.exp(logits - logits.max(axis=1, keepdims=True))
        errors /= errors.sum(axis=1, keepdims=True)
        errors[np.arange(len(errors)), y[rows]] -= 1
        w, b = (
            w - np.float32(0.1 / BATCH_SIZE) * (x[rows].T @ errors),
            b - np.float32(0.1) * errors.mean(axis=0),
        )
    return [w, b]


def accuracy(parameters, sites):
    x, y = map(np.concatenate, zip(*map(held_out_data, sites), strict=True))
    return float(np.mean((x @ parameters[0] + parameters[1]).argmax(axis=1) == y))


def mean_update(parameters, members):
    """The mean update and its weight. A member is a site, or a list of the members below a combiner."""
    if isinstance(members, int):
        trained = epoch(parameters, members)
        return [a - b for a, b in zip(parameters, trained, strict=True)], len(training_data(members)[1])
    updates, counts = zip(*(mean_update(parameters, member) for member in members), strict=True)
    if len(members) == 1:
        return updates[0], counts[0]
    total = np.float32(sum(counts))
    sums = [
        sum(np.float32(n) * u for n, u in zip(counts, tensor, strict=True))
        for tensor in zip(*updates, strict=True)
    ]
    return [tensor / total for tensor in sums], sum(counts)


def oracle(cohorts):
    """The models before and after each round, whose members are given."""
    models = [initial()]
    for cohort in cohorts:
        update = mean_update(models[-1], cohort)[0] if cohort else [0, 0]
        models.append([tensor - change for tensor, change in zip(models[-1], update, strict=True)])
    return models


def main():
    import windlass

    parser = argparse.ArgumentParser()
    parser.add_argument("site", type=int)
    parser.add_argument("--epochs", type=int, default=1000)
    parser.add_argument("--features", type=int, default=FEATURES)
    parser.add_argument(
        "--hold", type=int, action="append", default=[], help="waits in this round for its release"
    )
    parser.add_argument("--fail", type=int, help="raises an exception in this round")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the updates of --scaled rounds")
    parser.add_argument("--scaled", type=int, action="append", help="by default all")
    parser.add_argument("--sleep", type=float, default=0, help="the duration of an epoch")
    parser.add_argument("--ballast", type=int, default=0, help="further parameters")
    parser.add_argument("--accuracy", type=float, help="is reported instead of the true one")
    flags = parser.parse_args()
    site, count = flags.site, len(training_data(flags.site)[1])

    named = dict(zip("wb", initial(flags.features), strict=True))
    named |= {"ballast": np.ones(flags.ballast, np.float32)} if flags.ballast else {}
    run = windlass.join(
        named,
        examples=count,
        validate=lambda parameters: (
            flags.accuracy or accuracy(parameters, [site]),
            len(held_out_data(site)[1]),
        ),
    )
    parameters, trained = run.arrays(), []
    for _ in windlass.epochs(flags.epochs):
        if run.step in flags.hold:
            Path(f"held-{site}-{run.step}").touch()
            while not any(Path(f"go-{who}-{run.step}").exists() for who in (site, "all")):
                time.sleep(0.02)
        if run.step == flags.fail:
            raise ValueError("the record of patient MARKER-4711 is invalid")
        time.sleep(flags.sleep)
        local = epoch(parameters[:2], site) + [
            np.random.rand(*a.shape).astype(a.dtype) for a in parameters[2:]
        ]
        if flags.scale != 1 and run.step in (flags.scaled or [run.step]):
            local = [a + np.float32(flags.scale) * (b - a) for a, b in zip(parameters, local, strict=True)]
        trained.append(run.step)
        parameters = run.end_round(run.share(local, examples=count))
    np.savez(f"final-{site}.npz", *run.finish()[:2])
    Path(f"trained-{site}.json").write_text(json.dumps(trained))


if __name__ == "__main__":
    main()
