"""The examples for torchrun end with the same weights under Windlass, and learn in the other modes."""

import re
import shlex
import shutil

import pytest
import ranks
from test_examples import MIN_ACCURACY, final_accuracy
from workspace import ROOT, requires

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.ci

# For each example: the libraries that it needs besides PyTorch, and the file that it saves.
EXAMPLES = {
    "ddp": ([], "model.pt"),
    "trainer": (["transformers", "peft", "accelerate"], "adapter_model.safetensors"),
    "lightning": (["lightning"], "model.pt"),
    "fsdp": ([], "model.pt"),
    "pipeline": ([], "model.pt"),
}


def script(name):
    return ROOT / "examples" / name / "train.py"


def saved_weights(workspace, name):
    file = workspace.path / "out" / name / EXAMPLES[name][1]
    is_safetensors = file.suffix == ".safetensors"
    weights = (pytest.importorskip("safetensors.torch").load_file if is_safetensors else torch.load)(file)
    shutil.rmtree(workspace.path / "out")
    return weights


def documented_flags(name):
    commands = re.findall(r"^    (windlass train .*)$", script(name).read_text(), re.MULTILINE)
    assert f"`{commands[0]}`" in (ROOT / "examples/README.md").read_text()
    words = [shlex.split(command) for command in commands]
    assert all(
        command[-5:] == ["--", "python", "-m", "windlass", f"examples/{name}/train.py"] for command in words
    )
    return [" ".join(command[2:-5]) for command in words]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(
            name, marks=[requires(*modules), *[pytest.mark.slow] * (name not in ("trainer", "pipeline"))]
        )
        for name, (modules, *_) in EXAMPLES.items()
    ],
)
def test_the_weights_are_those_of_torchrun(workspace, name):
    ranks.torchrun(workspace, 2, script(name))
    expected = saved_weights(workspace, name)
    done = ranks.start(workspace, documented_flags(name)[0], script(name)).finish()
    found = saved_weights(workspace, name)
    print(name, "differs by", max((found[key] - expected[key]).abs().max().item() for key in expected))
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=0)
    assert final_accuracy(done) > MIN_ACCURACY
    summary = workspace.summary()
    assert summary["steps"] > 0 and summary["time_shares"]["wait"] > 0
    if name == "ddp":
        torch.testing.assert_close({k: torch.tensor(v) for k, v in workspace.model().items()}, dict(found))


def other_modes():
    """By default, only the Lightning example trains outside sync."""
    for name, (libraries, _) in EXAMPLES.items():
        for index, flags in enumerate(documented_flags(name)[1:]):
            marks = [requires(*libraries), *([pytest.mark.slow] if index or name != "lightning" else [])]
            yield pytest.param(name, flags, marks=marks, id=f"{name}-{flags.split()[3]}")


@pytest.mark.parametrize(("name", "flags"), list(other_modes()))
def test_other_modes(workspace, name, flags):
    assert final_accuracy(ranks.start(workspace, flags, script(name)).finish()) > MIN_ACCURACY


def language_model_commands():
    """CI runs the command in the README."""
    for index, flags in enumerate(documented_flags("language_model")):
        yield pytest.param(flags, marks=[pytest.mark.slow] if index else [])


@pytest.mark.slow
@pytest.mark.parametrize("flags", list(language_model_commands()))
def test_the_language_model_learns(workspace, flags):
    budget = ["--max-bytes", 20_000, "--epochs", 3, "--batch-size", 8]
    done = ranks.start(workspace, flags, script("language_model"), *budget).finish()
    first, _, last = map(float, re.findall(r"val loss (\S+)", done.stdout))
    # The frequencies of the bytes alone give a loss of about 3.15.
    assert last < min(first, 3.1)
    assert "warning:" not in done.stderr
