"""A small classification problem, and an independent evaluation of the models trained on it."""

from pathlib import Path

import numpy as np

TRAIN, TEST, FEATURES, HIDDEN, CLASSES = 3000, 500, 16, 64, 4
MODEL = f"mlp:{FEATURES}-{HIDDEN}-{CLASSES}"
MODEL_BYTES = 4 * ((FEATURES + 1) * HIDDEN + (HIDDEN + 1) * CLASSES)
FLAGS = f"--data blobs --model {MODEL}"


def write(directory: Path, seed: int = 0) -> None:
    """Writes train.csv and test.csv, with one Gaussian blob per class."""
    rng = np.random.default_rng(seed)
    centers = rng.normal(scale=0.6, size=(CLASSES, FEATURES))
    header = ",".join([*(f"x{n}" for n in range(FEATURES)), "label"])
    directory.mkdir()
    for name, count in ("train", TRAIN), ("test", TEST):
        labels = rng.integers(CLASSES, size=count)
        rows = np.column_stack([rng.normal(centers[labels]), labels])
        np.savetxt(
            directory / f"{name}.csv", rows, ["%.3f"] * FEATURES + ["%d"], ",", header=header, comments=""
        )


def accuracy(model: dict, directory: Path) -> float:
    """The accuracy of a saved model on test.csv."""
    rows = np.loadtxt(directory / "test.csv", delimiter=",", skiprows=1)
    hidden = np.maximum(rows[:, :-1] @ model["dense1/weight"] + model["dense1/bias"], 0)
    logits = hidden @ model["dense2/weight"] + model["dense2/bias"]
    return float(np.mean(logits.argmax(axis=1) == rows[:, -1]))
