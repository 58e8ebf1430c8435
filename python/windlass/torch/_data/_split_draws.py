"""Keeps the draws of a stream apart, when the script splits that stream among the workers itself.

The workers must agree on any order that precedes the split. After it, they see other examples, for which they
may draw other amounts of noise. Each call site of a global generator therefore gets a generator of its own,
with the same seed on all workers. A call that runs more often on one worker then has no effect on the others.
"""

import functools
import random
import sys
import threading
from collections.abc import Collection
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from ._call_sites import CallSites, Function

_SEEDING = {"seed", "manual_seed"}
_SAVING = {"getstate", "get_state", "get_rng_state"}
_RESTORING = {"setstate", "set_state", "set_rng_state"}
_STATE_FUNCTIONS = _SEEDING | _SAVING | _RESTORING
_TORCH_DRAWS = {"rand", "randn", "randint", "randperm", "normal", "bernoulli", "multinomial", "poisson"}
_TORCH_DRAWS |= {"binomial", "rand_like", "randn_like", "randint_like", "dropout"}

# Each module whose functions are replaced, with its library and their names.
_MODULES = [
    (
        vars(module),
        library,
        tuple(n for n in names if not n.startswith("_") and callable(vars(module).get(n))),
    )
    for library, modules, names in [
        ("python", [random], dir(random.Random)),
        ("numpy", [np.random], dir(np.random.RandomState)),
        ("torch", [torch, torch.random, functional], _TORCH_DRAWS | _STATE_FUNCTIONS),
    ]
    for module in modules
]
# The generators of each thread that is reading a split stream, and the functions that have been replaced.
_readers: dict[int, "SplitDraws"] = {}
_originals: list[tuple[dict[str, Any], dict[str, Function]]] = []
_lock = threading.Lock()


class SplitDraws:
    """The generators of one epoch, in one process."""

    def __init__(self, key: int, seeded: Collection[str] = ()) -> None:
        self.libraries = {library: CallSites(library, key, library in seeded) for _, library, _ in _MODULES}

    @property
    def has_drawn(self) -> bool:
        """Whether any call site has a generator."""
        return any(sites.has_drawn for sites in self.libraries.values())


def activate(draws: SplitDraws | None) -> SplitDraws | None:
    """Makes this thread draw from these generators, or else from the global ones. Returns the previous ones.

    The functions are replaced only while a stream is read, because torch.compile must find the real ones.
    """
    with _lock:
        previous = _readers.pop(threading.get_ident(), None)
        if draws is not None:
            _readers[threading.get_ident()] = draws
        if _readers and not _originals:
            for scope, library, names in _MODULES:
                originals, replacements = _replacements(library, names, tuple(map(scope.__getitem__, names)))
                _originals.append((scope, originals))
                scope.update(replacements)
        while _originals and not _readers:
            scope, originals = _originals.pop()
            scope.update(originals)
    return previous


@functools.cache
def _replacements(
    library: str, names: tuple[str, ...], functions: tuple[Function, ...]
) -> tuple[dict[str, Function], dict[str, Function]]:
    originals = dict(zip(names, functions, strict=True))
    return originals, {name: _replacement(library, name, original) for name, original in originals.items()}


def _replacement(library: str, name: str, original: Function) -> Function:
    def draw(*args: Any, **kwargs: Any) -> Any:
        if (draws := _readers.get(threading.get_ident())) is None:
            return original(*args, **kwargs)
        caller = sys._getframe(1)
        site = id(caller.f_code), caller.f_lasti, name
        return draws.libraries[library].function_for(site, name, original)(*args, **kwargs)

    def use_state(*args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        if (draws := _readers.get(threading.get_ident())) is not None:
            sites, caller = draws.libraries[library], sys._getframe(1)
            if name in _SAVING:
                sites.on_save(result, (id(caller.f_code), caller.f_lasti))
            elif name in _RESTORING:
                sites.on_restore(next(iter([*args, *kwargs.values()]), None))
            else:
                sites.on_seed()
        return result

    return functools.wraps(original)(use_state if name in _STATE_FUNCTIONS else draw)
