"""A split stream can save and restore a global generator, although its calls have generators of their own."""

import copy
import random

import numpy as np
import pytest
from workspace import requires

pytestmark = requires("torch")


@pytest.fixture(params=["python", "numpy", "torch"])
def library(request):
    """A function that draws, its arguments, and those that save, restore and seed, in a split stream."""
    import torch

    from windlass.torch._data import _split_draws

    _split_draws.activate(_split_draws.SplitDraws(0))
    yield {
        "python": (random.random, (), random.getstate, random.setstate, random.seed),
        "numpy": (np.random.rand, (), np.random.get_state, np.random.set_state, np.random.seed),
        "torch": (torch.rand, [1], torch.get_rng_state, torch.set_rng_state, torch.manual_seed),
    }[request.param]
    _split_draws.activate(None)


@pytest.mark.parametrize("has_mask", [lambda _: True, lambda example: example % 3], ids=["all", "some"])
@pytest.mark.parametrize("keep", [lambda state: state, copy.deepcopy], ids=["same", "copy"])
def test_masks_repeat_the_draws_of_their_images(library, has_mask, keep):
    draw, size, save, restore, _ = library
    colors = set()
    for example in range(6):
        state = keep(save())
        crop, flip, color = draw(*size), draw(*size), draw(*size)
        colors.add(float(color))
        for _ in range(has_mask(example)):
            restore(state)
            assert (draw(*size), draw(*size)) == (crop, flip)
    assert len(colors) == 6


def test_one_transform_repeats_its_draws_around_a_temporary_seed(library):
    draw, size, save, restore, seed = library

    def transform(state):
        restore(state)
        first, inner = draw(*size), save()
        seed(7)
        fixed = draw(*size)
        restore(inner)
        return float(first), float(fixed), float(draw(*size))

    results = []
    for _ in range(4):
        state = save()
        results.append(transform(state))
        assert transform(state) == results[-1]
    assert [len(set(column)) for column in zip(*results, strict=True)] == [4, 1, 4]


def test_the_masks_of_a_batch_can_follow_all_of_its_images(library):
    draw, size, save, restore, _ = library
    for _ in range(2):
        for state, image in [(save(), draw(*size)) for _ in range(200)]:
            restore(state)
            assert draw(*size) == image
