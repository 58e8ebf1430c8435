"""A split stream can save and restore a global generator, although its calls have generators of their own."""

import copy
import itertools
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


def test_undone_noise_varies_if_anything_else_draws(library):
    draw, size, save, restore, _ = library
    noises = set()
    for _ in range(6):
        draw(*size)
        state = save()
        noises.add(float(draw(*size)))
        restore(state)
    assert len(noises) == 6


def test_a_second_mask_can_appear_in_a_later_example(library):
    draw, size, save, restore, _ = library
    for example in range(4):
        state, image = save(), draw(*size)
        restore(state)
        assert draw(*size) == image
        if example > 1:
            restore(state)
            assert draw(*size) == image


@pytest.mark.parametrize("seeds", [range(60), pytest.param(range(60, 3000), marks=pytest.mark.slow)])
def test_workers_agree_before_the_split_whenever_they_would_on_one_global_generator(seeds, monkeypatch):
    import stream_cases as cases
    import torch

    from windlass.torch._data import _split_draws

    def coins_before_the_split(seed, before, after, rank, draws):
        monkeypatch.setattr(cases, "position", lambda: (rank, 3))
        random.seed(seed), np.random.seed(seed), torch.manual_seed(seed)
        coins.clear()
        _split_draws.activate(draws)
        try:
            list(cases.Stream([*before, (cases.split, None), *after]))
        finally:
            _split_draws.activate(None)
        return tuple(coins)

    def recorded(draw):
        return lambda: coins.append(draw()) or coins[-1]

    coins = []
    # All stages call the same function, each from a call site of its own.
    calls = {"python": "random.random()", "numpy": "np.random.rand()", "torch": "torch.rand(()).item()"}
    for (library, call), index in itertools.product(calls.items(), range(6)):
        name, draw = f"{index} {library}", eval(f"lambda: {call}", vars(cases))
        monkeypatch.setitem(cases.NOISES, name, draw)
        draw = recorded(draw) if index < 3 else draw
        monkeypatch.setitem(cases.COINS, name, lambda draw=draw: draw() < 0.5)
        monkeypatch.setitem(
            cases.PERMUTATIONS, name, lambda n, draw=draw: sorted(range(n), key=lambda _: draw())
        )
    monkeypatch.setattr(cases, "ROWS", 16)
    kinds = [cases.shuffle_chunks, *[cases.subsample] * 4, cases.noise, *cases.STATE_STAGES]
    tested = 0
    for seed in seeds:
        rng = random.Random(seed)
        library = rng.choice(list(calls))
        before, after = (
            [(rng.choice(choices), f"{first + index} {library}") for index in range(rng.randint(1, 3))]
            for first, choices in [(0, kinds), (3, [cases.undone_noise] * 6 + kinds)]
        )
        if len({coins_before_the_split(seed, before, after, rank, None) for rank in range(3)}) == 1:
            tested += 1
            found = {
                coins_before_the_split(seed, before, after, rank, _split_draws.SplitDraws(seed))
                for rank in range(3)
            }
            assert len(found) == 1, (seed, before, after)
    assert tested > len(seeds) / 3
