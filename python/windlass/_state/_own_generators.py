"""Finds, seeds and restores the random number generators that a script has created itself."""

import collections
import contextlib
import functools
import hashlib
import itertools
import pickle
import random
import sys
import types
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from .._errors import note

# These limits keep a search from walking through a whole dataset.
_OBJECTS_MAX, _ITEMS_MAX = 20_000, 64
# The search does not follow the code of these packages.
_LIBRARIES = sys.stdlib_module_names | {"builtins", "numpy", "torch", "windlass"}


def generators_in(values: Iterable[Any]) -> list[Any]:
    """Returns the distinct generators among these objects, except for the global ones."""
    kinds = [random.Random, np.random.Generator, np.random.RandomState, np.random.SeedSequence]
    methods: list[Any] = [random.random, np.random.rand]
    global_ids = {id(method.__self__) for method in methods}
    if (torch := sys.modules.get("torch")) is not None:
        kinds.append(torch.Generator)
        on_gpus = [*torch.cuda.default_generators, *torch.xpu.default_generators]
        global_ids.update(map(id, [torch.default_generator, *on_gpus]))
    kind_ids = set(map(id, kinds))
    found = {id(value): value for value in values if id(type(value)) in kind_ids}
    return [generator for key, generator in found.items() if key not in global_ids]


def reachable(root: Any, through_containers: bool) -> list[Any]:
    """Returns the generators that an object or its code can use, in the same order on every worker."""
    seen, queue = {id(root): root}, collections.deque([root])
    while queue and len(seen) < _OBJECTS_MAX:
        for value in _references(queue.popleft(), through_containers):
            if id(value) not in seen and type(value) not in (int, float, str, bytes):
                seen[id(value)] = value
                queue.append(value)
    return generators_in(seen.values())


def _references(value: Any, through_containers: bool) -> Iterable[Any]:
    # `isinstance` would run the code of proxies and lazy modules.
    kind = type(value)
    if issubclass(kind, dict | list | tuple):
        items = dict.values(value) if issubclass(kind, dict) else value
        return list(itertools.islice(items, _ITEMS_MAX)) if through_containers else []
    if kind is types.FunctionType:
        return _used_by(value)
    if kind in (types.MethodType, types.BuiltinMethodType):
        return [value.__self__, getattr(value, "__func__", None)]
    if kind is functools.partial:
        return [value.func, *value.args, *value.keywords.values()]
    if kind is types.GeneratorType and (frame := value.gi_frame) is not None:
        return [*frame.f_locals.values(), *_globals_of(frame.f_code, frame.f_globals)]
    if issubclass(kind, type):
        return [] if _is_library(value.__module__) else [*vars(value).values(), *value.__bases__]
    if not issubclass(kind, types.ModuleType):
        with contextlib.suppress(AttributeError, TypeError):
            return [*object.__getattribute__(value, "__dict__").values(), kind]
    return []


def _is_library(module: object) -> bool:
    """Whether a module belongs to Python, NumPy, PyTorch or Windlass."""
    return str(module).partition(".")[0] in _LIBRARIES


def _used_by(function: types.FunctionType) -> Iterator[Any]:
    yield from function.__defaults__ or ()
    yield from (function.__kwdefaults__ or {}).values()
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            yield cell.cell_contents
    yield from _globals_of(function.__code__, function.__globals__)


def _globals_of(code: types.CodeType, scope: dict[str, Any]) -> Iterator[Any]:
    if _is_library(scope.get("__name__")) or "site-packages" in code.co_filename:
        return
    for value in map(scope.get, code.co_names):
        yield from map(vars(value).get, code.co_names) if type(value) is types.ModuleType else [value]
    for nested in code.co_consts:
        if isinstance(nested, types.CodeType):
            yield from _globals_of(nested, scope)


def is_unseeded_numpy(generator: Any) -> bool:
    """Whether this is a generator of NumPy whose seed has the 128 bits of one from the operating system."""
    entropy = getattr(getattr(_bit_generator(generator), "seed_seq", None), "entropy", None)
    return isinstance(entropy, int) and entropy >= 1 << 64


def _bit_generator(generator: Any) -> Any:
    return getattr(generator, "bit_generator", getattr(generator, "_bit_generator", None))


def state_of(generator: Any) -> Any:
    """Returns a copy of a generator's state."""
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    if isinstance(generator, np.random.SeedSequence):
        return generator.state
    return generator.get_state().numpy()


def set_state(generator: Any, state: Any) -> None:
    """Puts a generator back into a state from `state_of`."""
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(state)
    elif isinstance(generator, np.random.SeedSequence):
        type(generator).__init__(generator, **state)
    else:
        _set_torch_state(generator, np.asarray(state))


def _set_torch_state(generator: Any, state: Any) -> None:
    if len(state) == len(generator.get_state()):
        generator.set_state(sys.modules["torch"].from_numpy(state))
    else:
        note("a torch.Generator was saved on another type of device, so it continues with other numbers")
        generator.manual_seed(digest(state.tobytes()) % (1 << 63))


def seeded_state(generator: Any, seed: int) -> Any:
    """Returns the state that a generator of the same kind would have with this seed."""
    if isinstance(generator, random.Random | np.random.SeedSequence):
        return state_of(type(generator)(seed))
    if (bits := _bit_generator(generator)) is not None:
        return type(bits)(seed).state
    return state_of(type(generator)(generator.device).manual_seed(seed % (1 << 63)))


def digest(state: object) -> int:
    """Returns a hash of 256 bits, which can also serve as a seed."""
    return int.from_bytes(hashlib.sha256(pickle.dumps(state)).digest())


@contextlib.contextmanager
def in_states(generators: Sequence[Any], states: list[Any]) -> Iterator[None]:
    """Within the block, the generators draw from `states`, which is updated, and not from their own."""
    own = list(map(state_of, generators))
    for generator, state in zip(generators, states, strict=True):
        set_state(generator, state)
    try:
        yield
    finally:
        states[:] = map(state_of, generators)
        for generator, state in zip(generators, own, strict=True):
            set_state(generator, state)
