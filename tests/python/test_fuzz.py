"""Corrupted copies of the files that scripts save do not break their parsers."""

import random

import pytest

pytest.importorskip("torch")

from fuzz import TARGETS, corrupt


@pytest.mark.parametrize(
    ("name", "inputs"), [("model_file", 1500), ("positions", 300), ("saved_state", 5000)]
)
def test_corrupted_examples(name, inputs):
    make_examples, check = TARGETS[name]
    examples, generator, valid = make_examples(), random.Random(0), 0
    assert all(map(check, examples))
    for _ in range(inputs):
        data = generator.choice(examples)
        for _ in range(generator.randint(1, 3)):
            data = corrupt(data, generator)
        valid += check(data)
    assert 0 < valid < inputs
