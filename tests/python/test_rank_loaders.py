"""A rank's steps get the examples of the batches that they train on, and its epochs end after the last."""

import collections
import itertools

import pytest

torch = pytest.importorskip("torch")

from torch.utils.data import DataLoader, IterableDataset  # noqa: E402

from windlass.torch import _patches  # noqa: E402
from windlass.torch._distributed._loaders import Loaders  # noqa: E402

SIZES = [3, 1, 4, 2, 5, 6]
BATCHES = [torch.zeros(size) for size in SIZES]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(BATCHES)


class Script:
    """Records the examples of each step, the end of each epoch, and the warnings."""

    def __init__(self):
        self.events, self.warnings = [], []
        self._loaders = Loaders(lambda: self.events.append("end"), lambda: None, self.warnings.append)
        self.backward = self._loaders.after_backward

    def step(self):
        self.backward()
        self._loaders.after_step(self.events.append)


@pytest.fixture
def script():
    yield Script()
    _patches.LOADER_NEXT.undo()
    _patches.LOADER_NEXT_INDICES.undo()


def loader_of(dataset=BATCHES):
    return DataLoader(dataset, batch_size=None)


def prefetched(loader, depth):
    queue = collections.deque()
    for batch in loader:
        queue.append(batch)
        if len(queue) > depth:
            yield queue.popleft()
    yield from queue


VALIDATIONS = {
    "none": lambda loader, _: None,
    "whole": lambda loader, _: list(loader),
    "shortened": lambda loader, _: list(itertools.islice(loader, 2)),
    "prefetched": lambda loader, _: list(prefetched(loader, 1)),
    "adversarial": lambda loader, script: [script.backward() for _ in loader],
}


@pytest.mark.parametrize("validation", VALIDATIONS)
@pytest.mark.parametrize("steps", [1, 2])
@pytest.mark.parametrize("depth", [0, 1, 3])
@pytest.mark.parametrize("dataset", [BATCHES, Stream()], ids=["list", "stream"])
def test_prefetching_and_validation_with_gradients_change_nothing(script, dataset, depth, steps, validation):
    loader, held_out = loader_of(dataset), DataLoader(range(21), batch_size=7)
    for _ in range(2):
        for _ in prefetched(loader, depth):
            for _ in range(steps):
                VALIDATIONS[validation](held_out, script)
                script.step()
    epoch = [examples for size in SIZES for examples in [size, 0][:steps]]
    assert (script.events, script.warnings) == ([*epoch, "end"] * 2, [])


@pytest.mark.parametrize("depth", [0, 1, 3])
def test_a_step_has_the_examples_of_its_accumulated_batches(script, depth):
    for index, _ in enumerate(prefetched(loader_of(), depth)):
        script.step() if index % 2 else script.backward()
    assert (script.events, script.warnings) == ([4, 6, 11, "end"], [])


@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize(("count", "expected"), [(2, [4, 6, 11]), (4, [10, 11]), (6, [21]), (8, [21])])
def test_the_batches_of_a_step_may_be_loaded_together_as_trainer_does(script, depth, count, expected):
    batches = prefetched(loader_of(), depth)
    while group := list(itertools.islice(batches, count)):
        for _ in group[1:]:
            script.backward()
        script.step()
    assert (script.events, script.warnings) == ([*expected, "end"], [])


def test_a_prefetching_gan_may_make_several_backward_passes_per_step(script):
    for _ in prefetched(loader_of(), 1):
        script.backward()
        script.step()
        script.step()
    assert (sum(script.events[:12]), script.events[12:], script.warnings) == (21, ["end"], [])


def test_prefetching_may_continue_into_the_next_epoch(script):
    loader = loader_of()
    for _ in itertools.islice(prefetched(itertools.chain(loader, loader, loader), 1), 14):
        script.step()
    assert [event for event in script.events if event != "end"] == (SIZES * 3)[:14]


@pytest.mark.parametrize("options", [{}, {"num_workers": 1, "persistent_workers": True}])
def test_examples_are_counted_whatever_the_shape_of_a_batch(script, options):
    collate = torch.nn.utils.rnn.pad_sequence
    loader = DataLoader([torch.zeros(9)] * 7, batch_size=3, collate_fn=collate, **options)
    with torch.no_grad():
        next(iter(loader))
    for _ in range(2):
        for _ in loader:
            script.step()
    assert (script.events, script.warnings) == ([3, 3, 1, "end"] * 2, [])


def test_a_backward_pass_may_use_several_batches(script):
    batches = iter(loader_of())
    for _ in zip(batches, batches, strict=True):
        script.step()
    assert (sum(script.events[:3]), script.events[3:], script.warnings) == (21, ["end"], [])


def test_an_iterator_that_showed_a_sample_is_ignored(script):
    samples = iter(DataLoader(range(100), batch_size=10))
    next(samples)
    for _ in range(2):
        for _ in prefetched(loader_of(), 1):
            script.step()
    assert (script.events, script.warnings) == ([*SIZES, "end"] * 2, [])


def test_a_loader_that_is_read_in_advance_counts_in_full_and_gets_a_warning(script):
    for _ in range(2):
        list(loader_of())
        script.step()
    assert script.events == [21, "end", 21] and "before it trains" in script.warnings[0]


@pytest.mark.parametrize("is_read_first", [True, False])
def test_a_second_loader_that_supplies_each_step_ends_no_epoch(script, is_read_first):
    other = itertools.chain.from_iterable(itertools.repeat(DataLoader(range(4))))
    for _ in range(3):
        for _ in loader_of():
            if not is_read_first:
                script.step()
            next(other)
            if is_read_first:
                script.step()
    ends = [index for index, event in enumerate(script.events) if event == "end"]
    assert (ends, script.warnings) == ([6, 13, 20], [])


def test_loaders_that_take_turns_in_their_steps_get_a_warning(script):
    other = iter(DataLoader(range(100)))
    for _ in loader_of():
        script.step()
        next(other)
        script.step()
    assert "several DataLoaders" in script.warnings[0]


def test_the_examples_of_zipped_loaders_add_up(script):
    for _ in zip(loader_of(), DataLoader(range(60), batch_size=10), strict=False):
        script.step()
    assert sum(script.events[:6]) == 81
