"""The manual's code for loading a built-in model gives the same accuracy as `windlass eval`."""

import gzip
import json
import re

import numpy as np
import pytest
from workspace import ROOT, Workspace, requires

pytestmark = [pytest.mark.ci, requires("safetensors")]

EXAMPLES = 1000
LIBRARIES = ["numpy", "torch", "keras"]


def documented_code():
    """Returns the manual's code blocks by library. The others build on the one for NumPy."""
    page = (ROOT / "docs/reference/formats.md").read_text()
    blocks = re.findall(r"```python\n(.*?)```", page.split("## Loading a built-in model")[1], re.DOTALL)
    return dict(zip(LIBRARIES, blocks, strict=True))


def write_mnist_sample(directory):
    """Writes the first test images and their labels as IDX files, and returns them."""
    arrays = []
    for name, header, size in [("images-idx3", 16, 784), ("labels-idx1", 8, 1)]:
        with gzip.open(ROOT / f"data/mnist/t10k-{name}-ubyte.gz") as file:
            start, data = file.read(header), file.read(EXAMPLES * size)
        (directory / f"t10k-{name}-ubyte").write_bytes(start[:4] + EXAMPLES.to_bytes(4) + start[8:] + data)
        arrays.append(np.frombuffer(data, np.uint8))
    return arrays[0].reshape(-1, 784).astype(np.float32) / 255, arrays[1]


@pytest.fixture(scope="module", params=["2nn", pytest.param("cnn", marks=pytest.mark.slow)])
def trained(request, tmp_path_factory):
    """A directory with the run `runs/mine`, some test data, and the accuracy from `windlass eval`."""
    with Workspace(tmp_path_factory.mktemp(request.param)) as workspace:
        images, labels = write_mnist_sample(workspace.path)
        for file in list(workspace.path.glob("t10k-*")):
            file.with_name(file.name.replace("t10k", "train")).symlink_to(file)
        flags = f"--model {request.param} --data . --epochs 2 --run-dir runs/mine"
        workspace.run("windlass", "train", *flags.split())
        report = json.loads(workspace.run(*"windlass eval runs/mine --json --data .".split()).stdout)
    return workspace.path, images, labels, report["test_accuracy"]


@pytest.mark.parametrize("library", [pytest.param(name, marks=requires(name)) for name in LIBRARIES])
def test_the_documented_code_matches_windlass_eval(trained, library, monkeypatch):
    directory, images, labels, expected = trained
    monkeypatch.chdir(directory)
    scope = {}
    for name in dict.fromkeys(["numpy", library]):
        exec(documented_code()[name], scope)
    inputs = scope["torch"].from_numpy(images) if library == "torch" else images
    outputs = np.concatenate([scope["outputs"](inputs[start : start + 500]) for start in (0, 500)])
    # A different order of summation can flip a prediction between two almost equally likely classes.
    assert (outputs.argmax(1) == labels).mean() == pytest.approx(expected, abs=0.002)
