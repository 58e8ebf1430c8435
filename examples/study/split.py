"""Splits the bundled MNIST dataset at random into one file per site, to stand in for the sites' own data.

python examples/study/split.py oslo lund    # writes oslo.npz and lund.npz
"""

import gzip
import sys
from pathlib import Path

import numpy as np

MNIST = Path(__file__).resolve().parents[2] / "data/mnist"


def load(prefix: str) -> tuple[np.ndarray, np.ndarray]:
    """Returns the shuffled images and labels of the training or test set."""
    images = np.frombuffer(
        gzip.decompress((MNIST / f"{prefix}-images-idx3-ubyte.gz").read_bytes())[16:], np.uint8
    )
    labels = np.frombuffer(
        gzip.decompress((MNIST / f"{prefix}-labels-idx1-ubyte.gz").read_bytes())[8:], np.uint8
    )
    order = np.random.default_rng(0).permutation(len(labels))
    return images.reshape(-1, 784)[order], labels[order]


names = sys.argv[1:] or sys.exit(__doc__)
arrays = dict(zip(["x_train", "y_train", "x_test", "y_test"], [*load("train"), *load("t10k")], strict=True))
for index, name in enumerate(names):
    np.savez(
        f"{name}.npz",
        allow_pickle=False,
        **{key: array[index :: len(names)] for key, array in arrays.items()},
    )
