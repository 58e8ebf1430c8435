"""Decides which generator each call in a split stream draws from.

Each call site has a generator of its own, unless the stream has seeded the global one. Saving a state has no
effect, because the workers do so at different points of the stream. Restoring it rewinds the sites that have
drawn since, so that a mask can repeat the draws of its image. From the next example on, those sites use the
global generator, whose state the script manages.
"""

import collections
import dataclasses
import pickle
import random
from collections.abc import Callable, Hashable
from typing import Any

import numpy as np
import torch

from ..._state import _own_generators, _random

Function = Callable[..., Any]

# A stream may save a state for every example, and never restore any.
_SAVED_STATES_MAX = 1024


class Site:
    """A call of a function that draws, with a generator of its own."""

    def __init__(self, library: str, name: str, original: Function, seed: int) -> None:
        self.original = original
        self._generator: Any
        if library == "torch":
            self.draw: Function = _TorchDraw(original, seed % (1 << 63))
            self._generator = self.draw
        else:
            is_python = library == "python"
            self._generator = (
                random.Random(seed) if is_python else np.random.RandomState(np.random.MT19937(seed))
            )
            self.draw = getattr(self._generator, name)

    def checkpoint(self) -> Callable[[], None]:
        """Returns a function that rewinds the site's generator to its current state."""
        if self.draw is self.original:
            return lambda: None
        if isinstance(self._generator, _TorchDraw):
            return self._generator.checkpoint()
        state = _own_generators.state_of(self._generator)
        return lambda: _own_generators.set_state(self._generator, state)


@dataclasses.dataclass
class _SavedState:
    state: Any
    saver: Hashable
    is_seeded: bool
    # The sites that have drawn since, in that order.
    rewinds: dict[Site, Callable[[], None]] = dataclasses.field(default_factory=dict)


class CallSites:
    """The call sites of one library's global generator."""

    def __init__(self, is_seeded: bool) -> None:
        self.is_seeded = is_seeded
        self.by_position: dict[Hashable, Site] = {}
        self._saved = collections.deque[_SavedState](maxlen=_SAVED_STATES_MAX)
        # The sites that have been rewound, by the call that had saved the state.
        self._rewound = collections.defaultdict[Hashable, set[Site]](set)
        # Those of them that have not drawn again.
        self._unrepeated: list[Site] = []

    def site_to_repeat(self, original: Function) -> Site | None:
        """Returns the site whose draws a new site of this function repeats, if a state has been restored."""
        return next((site for site in self._unrepeated if site.original is original), None)

    def on_draw(self, site: Site) -> None:
        """Called before a site draws."""
        if site in self._unrepeated:
            self._unrepeated.remove(site)
        if self._saved and site not in self._saved[-1].rewinds:
            rewind = site.checkpoint()
            for saved in reversed(self._saved):
                if saved.rewinds.setdefault(site, rewind) is not rewind:
                    break

    def on_save(self, state: Any, saver: Hashable) -> None:
        """Called when the call at the position `saver` has read the state of the global generator."""
        for site in self._rewound.pop(saver, ()):
            site.draw = site.original
            self._unrepeated = []
        self._saved.append(_SavedState(state, saver, self.is_seeded))

    def on_restore(self, state: Any) -> None:
        """Called when the stream has set that state. One that it has not saved before acts as a seed."""
        saved = next((saved for saved in reversed(self._saved) if saved.state is state), None)
        if saved is None and self._saved and _bytes_of(state) == _bytes_of(self._saved[-1].state):
            saved = self._saved[-1]
        self.is_seeded = saved is None or saved.is_seeded
        if saved is not None and saved.rewinds:
            for rewind in saved.rewinds.values():
                rewind()
            self._rewound[saved.saver].update(saved.rewinds)
            self._unrepeated = list(saved.rewinds)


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

    def checkpoint(self) -> Callable[[], None]:
        """Returns a function that rewinds the stand-ins to their current states."""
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
