"""Decides which generator each call in a split stream draws from.

Each function has a series of generators with the same seeds on all workers. A new call site takes the first
one that no other site is using. Restoring a state undoes the draws since it was saved: their generators are
rewound, and are free again. A mask therefore repeats the draws of its image, and a worker that has undone
some noise continues like one that has not drawn any.
"""

import collections
import dataclasses
import itertools
import pickle
import random
from collections.abc import Callable, Hashable
from typing import Any

import numpy as np
import torch

from ..._state import _own_generators, _random

Function = Callable[..., Any]
Jump = Callable[[], None]

# A stream may save a state for every example, and never restore any.
_SAVED_STATES_MAX = 1024


class _Generator:
    """A stand-in for the global generator, for one function."""

    def __init__(self, library: str, name: str, original: Function, seed: int) -> None:
        self._source: Any
        if library == "torch":
            self.draw: Function = _TorchDraw(original, seed % (1 << 63))
            self._source = self.draw
        else:
            is_python = library == "python"
            self._source = (
                random.Random(seed) if is_python else np.random.RandomState(np.random.MT19937(seed))
            )
            self.draw = getattr(self._source, name)
        # The call sites whose latest draw has not been undone.
        self.users: set[Hashable] = set()
        # Whether it has had only one call site, all of whose draws have come between a save and a restore.
        self.is_only_temporary = True
        # Returns to the state that it would have if it had never skipped any numbers.
        self.unskip: Jump | None = None

    def checkpoint(self) -> Jump:
        """Returns a function that sets the generator to its current state."""
        if isinstance(self._source, _TorchDraw):
            return self._source.checkpoint()
        state = _own_generators.state_of(self._source)
        return lambda: _own_generators.set_state(self._source, state)


@dataclasses.dataclass
class _SavedState:
    state: Any
    saver: Hashable
    is_seeded: bool
    draws: int
    # The generators and the call sites that have drawn since, in that order.
    rewinds: dict[_Generator, Jump] = dataclasses.field(default_factory=dict)
    sites: set[Hashable] = dataclasses.field(default_factory=set)


class CallSites:
    """The call sites of one library's global generator."""

    def __init__(self, library: str, key: int, is_seeded: bool) -> None:
        self._library, self._key, self._is_seeded = library, key, is_seeded
        self._by_site: dict[Hashable, _Generator] = {}
        self._by_function = collections.defaultdict[str, list[_Generator]](list)
        self._saved = collections.deque[_SavedState](maxlen=_SAVED_STATES_MAX)
        self._rewound: list[_Generator] = []
        # For each call that has saved a state, `_draws` at that time and the jumps past undone draws.
        self._skips = collections.defaultdict[Hashable, dict[_Generator, tuple[int, Jump]]](dict)
        self._is_temporary = False
        # The number of draws that have not been undone.
        self._draws = 0

    @property
    def has_drawn(self) -> bool:
        """Whether any call site has a generator."""
        return bool(self._by_site)

    def function_for(self, site: Hashable, name: str, original: Function) -> Function:
        """Returns what a call site calls in place of a function that draws."""
        if self._is_seeded:
            return original
        if (generator := self._by_site.get(site)) is None:
            generator = self._by_site[site] = self._free_generator(name, original)
        generator.users.add(site)
        generator.is_only_temporary &= self._is_temporary
        self._draws += 1
        if self._saved and site not in self._saved[-1].sites:
            rewind = generator.checkpoint()
            for saved in itertools.takewhile(lambda saved: site not in saved.sites, reversed(self._saved)):
                saved.sites.add(site)
                saved.rewinds.setdefault(generator, rewind)
        return generator.draw

    def _free_generator(self, name: str, original: Function) -> _Generator:
        series = self._by_function[name]
        for generator in [*self._rewound, *series]:
            if generator in series and not generator.users:
                if generator.unskip is not None:
                    generator.unskip()
                generator.unskip, generator.is_only_temporary = None, False
                return generator
        # The seed does not depend on names or positions in the source, which an edit would change.
        seed = _own_generators.digest(repr((self._key, self._library, name, len(series))))
        series.append(_Generator(self._library, name, original, seed))
        return series[-1]

    def on_seed(self) -> None:
        """Called when the stream has seeded the global generator, whose numbers it may then rely on."""
        self._is_seeded = True

    def on_save(self, state: Any, saver: Hashable) -> None:
        """Called when the call site `saver` has read the state of the global generator."""
        # Any draw would have moved the global generator on. Without the skip, a call that only ever comes
        # before a restore would get the same numbers for every example.
        for generator, (draws, skip) in self._skips.pop(saver, {}).items():
            if generator.is_only_temporary and self._draws > draws:
                generator.unskip = generator.unskip or generator.checkpoint()
                skip()
        self._saved.append(_SavedState(state, saver, self._is_seeded, self._draws))
        self._is_temporary = True

    def on_restore(self, state: Any) -> None:
        """Called when the stream has set that state. One that it has not saved before acts as a seed."""
        saved = next((saved for saved in reversed(self._saved) if saved.state is state), None)
        if saved is None and self._saved and _bytes_of(state) == _bytes_of(self._saved[-1].state):
            saved = self._saved[-1]
        self._is_seeded = saved is None or saved.is_seeded
        self._is_temporary = False
        if saved is None:
            return
        skips, self._rewound, self._draws = self._skips[saved.saver], list(saved.rewinds), saved.draws
        for generator, rewind in saved.rewinds.items():
            if generator.is_only_temporary and generator not in skips:
                skips[generator] = saved.draws, generator.checkpoint()
            rewind()
            generator.users -= saved.sites


def _bytes_of(state: Any) -> bytes:
    return pickle.dumps(state.numpy() if isinstance(state, torch.Tensor) else state)


class _TorchDraw:
    """A function of PyTorch, with a stand-in for the global generator of each device."""

    def __init__(self, function: Function, seed: int) -> None:
        self._function, self._seed, self._cpu = function, seed, torch.Generator("cpu").manual_seed(seed)
        self._gpus: dict[str, Any] = {}
        self._takes_generator = True

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("generator") is not None:
            return self._function(*args, **kwargs)
        if self._takes_generator:
            try:
                return self._function(*args, **kwargs | {"generator": self._cpu})
            except (TypeError, RuntimeError):
                # The function has no such argument, or it draws on a GPU. Any other error recurs below.
                self._takes_generator = False
        return self._call_with_swapped_states(*args, **kwargs)

    def checkpoint(self) -> Jump:
        """Returns a function that sets the stand-ins to their current states."""
        cpu, gpus = self._cpu.get_state(), self._gpus

        def rewind() -> None:
            self._cpu.set_state(cpu)
            self._gpus = gpus

        return rewind

    def _call_with_swapped_states(self, /, *args: Any, **kwargs: Any) -> Any:
        cpu, gpus = torch.default_generator.get_state(), _random.capture_gpus()
        torch.default_generator.set_state(self._cpu.get_state())
        if self._gpus:
            _random.restore_gpus(self._gpus)
        elif gpus:
            _random.seed_gpus(self._seed)
        try:
            return self._function(*args, **kwargs)
        finally:
            self._cpu.set_state(torch.default_generator.get_state())
            torch.default_generator.set_state(cpu)
            if gpus:
                self._gpus = _random.capture_gpus()
                _random.restore_gpus(gpus)
