"""A tuning objective: a scikit-learn random forest, trained on 8,000 digits and tested on 2,000."""

import gzip
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy
from sklearn.ensemble import RandomForestClassifier

DIGITS = Path(__file__).parents[2] / "data/mnist"
GRID: dict[str, list[Any]] = {
    "n_estimators": [50, 100, 200],
    "max_depth": [5, 10, 20],
    "ccp_alpha": [0.001, 0.01],
}
DEFAULTS = {name: RandomForestClassifier().get_params()[name] for name in GRID}

# The configurations to try first, and the search space for the remaining trials.
FIRST = [DEFAULTS, *(dict(zip(GRID, values, strict=True)) for values in itertools.product(*GRID.values()))]
SPACE = {name: list(dict.fromkeys([DEFAULTS[name], *values])) for name, values in GRID.items()}


def read(name: str, offset: int) -> numpy.ndarray:
    return numpy.frombuffer(gzip.open(DIGITS / name).read(), numpy.uint8, offset=offset)


def accuracies(config: dict[str, Any]) -> Iterator[float]:
    """Yields the accuracy after each stage of a trial. A forest has only one stage."""
    images = read("train-images-idx3-ubyte.gz", 16).reshape(-1, 28 * 28)
    labels = read("train-labels-idx1-ubyte.gz", 8)
    forest = RandomForestClassifier(**config, random_state=0).fit(images[:8000], labels[:8000])
    yield float(forest.score(images[8000:10000], labels[8000:10000]))
