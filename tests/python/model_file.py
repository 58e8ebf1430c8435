"""Loads trained models by the lines of the manual, and checks that they answer as `windlass eval` says.

model_file.py RUN LIBRARY...: those for numpy, torch or keras.
"""

import gzip
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

ROOT = Path(__file__).parents[2]
EXAMPLES = 1000


def lines(run: str) -> dict[str, str]:
    """The blocks of Python in the manual, by the library that they are for."""
    section = (ROOT / "docs/python.md").read_text().split("## Loading a built-in model")[1]
    blocks = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    library = {"import json": "numpy", "import torc": "torch", "import kera": "keras"}
    return {library[block[:11]]: block.replace("runs/mine", run) for block in blocks}


def some_of_mnist(folder: Path) -> tuple[np.ndarray, np.ndarray]:
    """Writes the first test images with their labels into this folder, and returns them."""
    parts = []
    for name, header in [("images-idx3", 16), ("labels-idx1", 8)]:
        with gzip.open(ROOT / f"data/mnist/t10k-{name}-ubyte.gz") as file:
            whole = file.read()
        size = 784 if header == 16 else 1
        kept = whole[header : header + EXAMPLES * size]
        start = whole[:4] + EXAMPLES.to_bytes(4) + whole[8:header]
        (folder / f"t10k-{name}-ubyte").write_bytes(start + kept)
        parts.append(np.frombuffer(kept, np.uint8))
    return parts[0].reshape(-1, 784).astype(np.float32) / 255, parts[1]


def main(run: str, *libraries: str) -> None:
    """Compares the accuracy of the manual's lines with that of `windlass eval`."""
    blocks = lines(run)
    with tempfile.TemporaryDirectory() as folder:
        images, labels = some_of_mnist(Path(folder))
        evaluate = ["windlass", "eval", run, "--json", "--data", folder]
        said = subprocess.run(evaluate, stdout=subprocess.PIPE, check=True)
    expected = json.loads(said.stdout)["test_accuracy"]
    for library in libraries:
        scope = {}
        for name in dict.fromkeys(["numpy", library]):
            exec(blocks[name], scope)
        inputs = scope["torch"].from_numpy(images) if library == "torch" else images
        parts = [inputs[start : start + 500] for start in range(0, EXAMPLES, 500)]
        answers = np.concatenate([np.asarray(scope["outputs"](part)) for part in parts])
        found = float((answers.argmax(1) == labels).mean())
        print(f"{library}, {run}: {found:.4f}, and {expected:.4f} by windlass eval")
        # Sums in another order may turn an answer between two classes that are equally likely.
        if abs(found - expected) > 0.002:
            sys.exit("error: the manual's lines give another accuracy")


if __name__ == "__main__":
    os.environ.setdefault("KERAS_BACKEND", "torch")
    main(*sys.argv[1:])
