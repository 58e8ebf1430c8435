"""The examples learn their tasks, with the commands in their docstrings, from an empty directory."""

import ast
import re
import shlex
from pathlib import Path

import pytest
from interpreters import python_for
from workspace import ROOT, requires

# For each example: its main file and the libraries that it needs.
EXAMPLES = {
    "pytorch": ("train.py", ["torch"]),
    "dlrm": ("train.py", ["torch"]),
    "keras": ("train.py", ["keras", "jax"]),
    "jax": ("train.py", ["jax", "optax"]),
    "federated": ("train.py", []),
    "diloco": ("train.py", ["torch"]),
    "opacus": ("train.py", ["opacus"]),
    "flower": ("app.py", ["flwr"]),
}
# Guessing gives at most 1/3 on these tasks.
MIN_ACCURACY = 0.9


def commands(name):
    docstring = ast.get_docstring(ast.parse((ROOT / "examples" / name / EXAMPLES[name][0]).read_text()))
    return re.findall(r"^    (\S.*)$", docstring, re.MULTILINE)


def readme_command(name):
    row = re.search(rf"^\| \[{name}\].*`(windlass .*)` \|$", (ROOT / "examples/README.md").read_text(), re.M)
    return row[1]


def documented_commands():
    """Every command in a docstring. CI runs the quicker ones in the README, and one without the launcher."""
    for name, (_, libraries) in EXAMPLES.items():
        for index, command in enumerate(commands(name)):
            is_main = (name, index) == ("pytorch", 0) or command == readme_command(name) or not libraries
            is_main &= name not in ("diloco", "dlrm", "jax", "keras")
            marks = [requires(*libraries), pytest.mark.ci if is_main else pytest.mark.slow]
            yield pytest.param(command, marks=marks, id=f"{name}-{index}")


def run(workspace, command):
    words = [ROOT / word if word.startswith("examples/") else word for word in shlex.split(command)]
    source = "".join(word.read_text() for word in words if isinstance(word, Path) and word.is_file())
    words = [python_for(source) if word == "python" else word for word in words]
    return workspace.run(*words, env={"KERAS_BACKEND": None})


def final_accuracy(done):
    return float(re.search(r"^final accuracy: (\S+)$", done.stdout, re.MULTILINE)[1])


@pytest.mark.parametrize("name", EXAMPLES)
def test_the_readme_lists_a_command_from_the_docstring(name):
    assert readme_command(name) in commands(name)


@pytest.mark.parametrize("command", list(documented_commands()))
def test_documented_command(workspace, command):
    done = run(workspace, command)
    assert not [
        line
        for line in done.stderr.splitlines()
        if line.startswith("warning:") and "synchronized only" not in line
    ]
    if command.startswith("windlass compare"):
        modes = workspace.json("runs/compare-train/report.json")["modes"]
        assert min(mode["runs"][0]["at_end"]["accuracy"] for mode in modes) > MIN_ACCURACY
        return
    if "dlrm" in command:
        # The numeric features alone give an AUC below 0.65.
        assert float(re.search(r"^final AUC: (\S+)$", done.stdout, re.MULTILINE)[1]) > 0.75
        return
    assert final_accuracy(done) > MIN_ACCURACY
    if command.startswith("windlass"):
        (directory,) = (workspace.path / "runs").iterdir()
        evaluated = workspace.summary(f"runs/{directory.name}")["test_accuracy"]
        assert evaluated == pytest.approx(final_accuracy(done), abs=0.002)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "mode"),
    [
        pytest.param(name, mode, marks=requires(*EXAMPLES[name][1]))
        for name, modes in [
            ("pytorch", ["async", "ssp", "softsync"]),
            ("keras", ["async", "ssp"]),
            ("jax", ["sync", "async"]),
            ("federated", ["fedasync"]),
        ]
        for mode in modes
    ],
)
def test_other_modes(workspace, name, mode):
    done = run(workspace, f"windlass train --workers 2 --mode {mode} -- python examples/{name}/train.py")
    assert final_accuracy(done) > MIN_ACCURACY


@pytest.mark.slow
@requires("transformers", "peft")
def test_federated_lora_saves_an_adapter_that_knows_the_facts_of_both_workers(workspace):
    import peft
    import tokenizers
    import torch
    import transformers

    facts = re.findall(r'\("(.+)", " (\w+)"\)', (ROOT / "examples/lora/train.py").read_text())
    words = ["END", *sorted({word for fact in facts for word in " ".join(fact).split()})]
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({w: i for i, w in enumerate(words)}, "END"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    base = workspace.path / "base"
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="END").save_pretrained(base)
    torch.manual_seed(0)
    sizes = {"vocab_size": len(words), "n_embd": 64, "n_layer": 2, "n_head": 2}
    config = transformers.GPT2Config(**sizes, initializer_range=0.1, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(base)

    done = run(workspace, f"{readme_command('lora')} --model {base} --rounds 40 --lr 0.005")
    assert "warning:" not in done.stderr
    model = peft.AutoPeftModelForCausalLM.from_pretrained(workspace.path / "out/lora")
    logits = model(torch.tensor([tokenizer.encode(prompt).ids for prompt, _ in facts])).logits
    assert [words[token] for token in logits[:, -1].argmax(dim=1)] == [answer for _, answer in facts]
