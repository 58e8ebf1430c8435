"""Tells from its code what a stream may do. Unlike watching it, this is the same on all workers."""

import dis
import itertools
import types
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader

from ..._state import _own_generators
from ._split_draws import CHOICES, NOISE, SHUFFLES

_SORTING_CALLS = {"sort", "sorted", "argsort", "lexsort", "argpartition", "topk", "sort_values", "heappush"}
_CONSUMING_CALLS = {"popleft", "popitem", "recv", "poll", "remove", "unlink", "rename"}


class StreamCode:
    """A summary of the functions and objects that a stream can reach."""

    def __init__(self, stream: Any) -> None:
        root = (stream.dataset, stream.collate_fn) if isinstance(stream, DataLoader) else stream
        objects = _own_generators.reachable_objects(root, through_containers=True)
        pairs = [pair for code in _reading_code(objects) for pair in _instruction_pairs(code)]
        # In `np.random.normal`, only the last name is a function.
        names = {
            first.argval
            for first, second in pairs
            if first.opcode in dis.hasname and second.opname not in ("LOAD_ATTR", "LOAD_METHOD")
        }
        self.is_random = bool(names & (SHUFFLES | CHOICES | NOISE))
        # Noise decides an order too, if the examples are sorted by a noisy length.
        self.sorts = bool(names & _SORTING_CALLS)
        self.is_only_noise = self.is_random and not self.sorts and not names & (SHUFFLES | CHOICES)
        # Whether beginning an epoch twice yields the same examples as beginning it once.
        self.can_restart = not (
            names & _CONSUMING_CALLS
            or any(itertools.starmap(_changes_state, pairs))
            or any(hasattr(type(value), name) for value in objects for name in ("__next__", "get_nowait"))
        )


def _reading_code(objects: list[Any]) -> Iterator[types.CodeType]:
    for value in objects:
        if type(value) is types.GeneratorType:
            yield value.gi_code
        elif type(value) is types.FunctionType and value.__name__ not in ("__init__", "set_epoch"):
            yield from [] if _own_generators.is_library(value.__module__) else [value.__code__]


def _instruction_pairs(code: types.CodeType) -> Iterator[tuple[dis.Instruction, dis.Instruction]]:
    yield from itertools.pairwise(dis.get_instructions(code))
    for nested in code.co_consts:
        if isinstance(nested, types.CodeType):
            yield from _instruction_pairs(nested)


def _changes_state(first: dis.Instruction, second: dis.Instruction) -> bool:
    if second.opcode in dis.hasname and second.argval == "pop":
        return "FAST" not in first.opname  # Anything but a local variable
    return second.opname in ("STORE_ATTR", "STORE_GLOBAL")
