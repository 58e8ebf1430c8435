"""Presents PyTorch modules, and the parameters that optimizers update besides, as one replica."""

import contextlib
import functools
import itertools
import operator
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from ..._errors import refused, warn
from ..._state import _own_generators, _tree
from ..._state._conventions import conventions
from ..._state._devices import is_dtensor
from ..._state._layout import FlatLayout
from ..._state._packer import Packer
from ..._state._replica import HostBytes, Kind, Named, Replica
from ..._state._tables import Tables
from ..._state._variables import large_frozen
from .. import _buckets, _registry, _weight_copies
from .._compat import COMPILED_PREFIX, mark_stepped
from .._tables._table_module import TableModule, by_proxy, saving_rows
from .._transfer import download, upload
from . import _extra_state, _measures
from ._packer import TorchPacker
from ._state import TrainingState
from ._structure import ByStructure
from ._suspects import Suspects

# A sample has up to this many elements from each of up to this many parameters.
_SAMPLE_SIZE = 8
# A key among the generators of a worker's own state.
_EXTRA_STATE = "extra state"
_NUMPY_FLOATS = (torch.float16, torch.float32, torch.float64, torch.complex64, torch.complex128)


class TorchReplica(Replica):
    """The tensors of PyTorch modules. With several modules, each name starts with the module's index."""

    # If there are any, these take the place of the modules' current parameters.
    _fixed_parameters: dict[str, torch.Tensor] = {}  # noqa: RUF012, it is only replaced

    def __init__(
        self,
        modules: Sequence[nn.Module],
        optimizers: Sequence[torch.optim.Optimizer],
        buffers: str = "mean",
        schedulers: Sequence[Any] = (),
    ) -> None:
        self.modules, self._averages_buffers = list(modules), buffers == "mean"
        # The parameters that belong to an optimizer, but to none of the modules.
        self.extra_parameters: dict[str, torch.Tensor] = {}
        self._listed = ByStructure(self.modules, self._list)
        known = {id(parameter) for parameter in self.parameters().values()}
        others = {id(p): p for o in optimizers for p in _registry.parameters_of(o) if id(p) not in known}
        self.extra_parameters = {
            f"parameter{index}": parameter for index, parameter in enumerate(others.values())
        }
        self._listed.forget()
        tensors = self._tensors()
        for name, tensor in tensors.items():
            if nn.parameter.is_lazy(tensor):
                raise refused(f"{name} is not initialized yet", hint="call the model once before it joins")
        floats = {name: t for name, t in tensors.items() if t.is_floating_point() or t.is_complex()}
        are_finite = {name: _measures.is_finite(b) for name, b in self._buffers().items() if name in floats}
        results = zip(are_finite, download(list(are_finite.values())), strict=True)
        # Masks with infinite elements cannot be averaged.
        self._masks = {name for name, is_finite in results if not is_finite}
        self.is_on_host = all(tensor.is_cpu for tensor in tensors.values())
        # Within `caching_reads`, the tensors that may stay on the host, and those that have been read.
        self._cacheable: set[str] = set()
        self._cache: dict[str, torch.Tensor] = {}
        self.rounds_parameters = any(tensor.element_size() < 4 for tensor in floats.values())
        if any(p.dtype in (torch.float64, torch.complex128) for p in self.parameters().values()):
            warn(
                "float64",
                "gradients and updates are sent as float32, so float64 parameters lose precision",
                hint="convert the model with model.float()",
            )
        self.table_modules = {
            uncompiled(name.removesuffix(".")): module
            for name, module in self._named("named_modules", remove_duplicate=False)
            if isinstance(module, TableModule)
        }
        # One module for each proxy.
        self.proxy_owners = [sharing[0] for sharing in by_proxy(self.table_modules.values())]
        self.tables = Tables({name: module.table for name, module in self.table_modules.items()})
        self.state = TrainingState(self, optimizers, schedulers)
        # The traits, the buckets and the lengths of the tensors of the last `_flat_buckets`.
        self._bucketed: tuple[list[Any], list[slice], list[int]] = [], [], []
        # How often `write` has been called.
        self.writes = 0
        # Some parameters, each with a copy of its first elements.
        self._sample: list[tuple[torch.Tensor, torch.Tensor]] = []

    def _named(self, method: str, **options: Any) -> Iterator[tuple[str, Any]]:
        stripped = "" if conventions.retains_compiled_prefix else COMPILED_PREFIX
        for index, module in enumerate(self.modules):
            prefix = f"{index}." if len(self.modules) > 1 else ""
            found = getattr(module, method)(**options)
            for name, value in found.items() if isinstance(found, Mapping) else found:
                yield prefix + name.replace(stripped, ""), value

    def _list(self) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
        buffers = {
            name: b for name, b in _unique(list(self._named("named_buffers"))).items() if not b.is_sparse
        }
        return _unique([*self._named("named_parameters"), *self.extra_parameters.items()]), buffers

    def parameters(self) -> dict[str, torch.Tensor]:
        """Returns each parameter once, also if it is tied. The result must not be changed."""
        return self._fixed_parameters or self._listed()[0]

    def _buffers(self) -> dict[str, torch.Tensor]:
        return self._listed()[1]

    def _tensors(self) -> dict[str, torch.Tensor]:
        parameters, buffers = self._listed()
        return (self._fixed_parameters or parameters) | buffers

    def _shared_tensors(self) -> dict[str, torch.Tensor]:
        tensors, local = self._tensors() if self._averages_buffers else self.parameters(), set(self.local)
        return {name: tensor for name, tensor in tensors.items() if name not in local}

    def names_in(self, module: nn.Module, without: Collection[str] = ()) -> list[str]:
        """Returns the replica's names for a module's tensors, except for those with the given keys."""
        named = (
            *module.named_parameters(remove_duplicate=False),
            *module.named_buffers(remove_duplicate=False),
        )
        skipped = set(without)
        found = {id(tensor) for key, tensor in named if key not in skipped}
        return [name for name, tensor in self._shared_tensors().items() if id(tensor) in found]

    def _all_kinds(self) -> dict[str, Kind]:
        def is_float(tensor: torch.Tensor) -> bool:
            return tensor.is_floating_point() or tensor.is_complex()

        kinds = {
            name: Kind.PARAMETER if p.requires_grad else Kind.FROZEN if is_float(p) else Kind.EXACT
            for name, p in self.parameters().items()
        }
        for name, buffer in self._buffers().items() if self._averages_buffers else ():
            kinds[name] = Kind.STATISTIC if is_float(buffer) and name not in self._masks else Kind.EXACT
        return kinds

    def tensors_named(self, names: Collection[str]) -> list[torch.Tensor]:
        """Returns these tensors, as this process has them."""
        try:
            return list(map(self._tensors().__getitem__, names)) if names else []
        except KeyError as missing:
            raise refused(
                f"the model no longer has the tensor {missing.args[0]}",
                hint="change the structure of the model before training begins, or after it has finished",
            ) from None

    def _select(self, names: Collection[str]) -> list[torch.Tensor]:
        """Returns these tensors. The caller must pass each to `_contents` once, in this order."""
        return self.tensors_named(names)

    def _contents(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.detach()

    def read(self, names: Collection[str]) -> Named:
        wanted = [name for name in names if name not in self._cache]
        copies = dict(zip(wanted, download(self._select(wanted), self._contents), strict=True))
        self._cache |= {name: copies[name] for name in self._cacheable.intersection(copies)}
        return {name: to_numpy(copies[name] if name in copies else self._cache[name]) for name in names}

    @contextlib.contextmanager
    def caching_reads(self) -> Iterator[None]:
        self._cacheable = self.kinds().keys() - large_frozen(self)
        try:
            yield
        finally:
            self._cacheable, self._cache = set(), {}

    def write(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        self._count_write()
        self._store(list(arrays), [_from_numpy(array) for array in arrays.values()])

    def _store(self, names: list[str], sources: list[torch.Tensor]) -> None:
        tensors = self._tensors() if names else {}
        # Writing through `data` does not invalidate a graph that the script has retained.
        with _weight_copies.moving_along(targets := [tensors[name] for name in names]):
            upload([target.data for target in targets], sources)

    def _count_write(self) -> None:
        self.writes += 1
        self._cache.clear()

    def writing(
        self, names: Collection[str], tensors: Collection[torch.Tensor]
    ) -> contextlib.AbstractContextManager[None]:
        """Within the block, a packer does what `write` does to the tensors with these names, if any."""
        if not names:
            return contextlib.nullcontext()
        self._count_write()
        return _weight_copies.moving_along(tensors)

    def packer(self, layout: FlatLayout, indices: Mapping[str, int]) -> Packer:
        return TorchPacker(self, layout, indices)

    def suspects(self, names: list[str]) -> Callable[[], Collection[str]]:
        return Suspects(names, self.tensors_named)

    def trained_names(self) -> list[str]:
        parameters = self.parameters()
        trained = itertools.compress(
            parameters, map(operator.attrgetter("requires_grad"), parameters.values())
        )
        return list(itertools.filterfalse(set(self.local).__contains__, trained))

    def has_weight_copies(self) -> bool:
        return _weight_copies.exist()

    def blended_buffers(self) -> list[str]:
        # PyTorch's normalization layers name their statistics like this, and so do those of other libraries.
        return [name for name in super().blended_buffers() if name.rpartition(".")[2].startswith("running_")]

    def as_stored(self, written: Mapping[str, NDArray[Any]]) -> Named:
        if self.is_on_host:
            return self.read(written)
        tensors = self._tensors()
        return {name: to_numpy(_from_numpy(array).to(tensors[name].dtype)) for name, array in written.items()}

    def outline(self) -> Named:
        return {name: _outline(tensor) for name, tensor in self._shared_tensors().items()}

    def dtypes(self) -> dict[str, str]:
        return {name: dtype_name(tensor.dtype) for name, tensor in self._shared_tensors().items()}

    def _measure(self, names: Collection[str], measure: Callable[[torch.Tensor], torch.Tensor]) -> Named:
        results = download([measure(self._contents(tensor)) for tensor in self._select(names)])
        return {name: result.numpy() for name, result in zip(names, results, strict=True)}

    def checksums(self, names: Collection[str]) -> dict[str, str]:
        return {name: _tree.digest([sums]) for name, sums in self._measure(names, _measures.checksum).items()}

    def summaries(self, names: Collection[str]) -> NDArray[np.float64]:
        return _measures.summaries(self._flat_buckets(names))

    def _flat_buckets(self, names: Collection[str]) -> Iterator[tuple[torch.Tensor, list[int]]]:
        """Yields each bucket of these tensors on its device, with their lengths."""
        tensors = self.tensors_named(names)
        if (traits := _buckets.traits(tensors)) != self._bucketed[0]:
            self._bucketed = traits, _buckets.buckets_of(tensors), _buckets.lengths_of(tensors)
        _, buckets, lengths = self._bucketed
        return ((_buckets.real_flat_of(tensors[bucket]), lengths[bucket]) for bucket in buckets)

    def non_finite(self, names: Collection[str]) -> list[str]:
        if self.is_on_host and not self.rounds_parameters:
            return super().non_finite(names)
        return [
            name for name, is_finite in self._measure(names, _measures.is_finite).items() if not is_finite
        ]

    def host_bytes(self, runs_optimizer: bool) -> HostBytes:
        trained = [p for p in self.parameters().values() if p.requires_grad]
        states = [
            (parameter, _state_tensors(optimizer, group) * parameter.nbytes)
            for optimizer in (self.state.optimizers() if runs_optimizer else ())
            for group in optimizer.param_groups
            for parameter in group["params"]
            if parameter.requires_grad
        ]
        return HostBytes(
            now=sum(t.nbytes for t in self._tensors().values() if t.is_cpu),
            added=sum(p.nbytes for p in trained if p.is_cpu) + sum(size for p, size in states if p.is_cpu),
            saved=sum(size for _, size in states),
        )

    def take_sample(self) -> None:
        sampled = [parameter for parameter, _ in self._sample]
        if not sampled:
            trained = [p for p in self.parameters().values() if p.requires_grad and p.is_contiguous()]
            sampled = trained[:: len(trained) // _SAMPLE_SIZE + 1]
        self._sample = [(parameter, _first_elements(parameter).clone()) for parameter in sampled]

    def differs_from_sample(self) -> bool:
        # Moving a model to another device or dtype does not count as a change.
        changes = [_first_elements(parameter) != before.to(parameter) for parameter, before in self._sample]
        return 2 * sum(int(changed.sum()) for changed in changes) > sum(map(len, changes))

    def _saved(self) -> dict[str, torch.Tensor]:
        """Returns the tensors of the model file."""
        with saving_rows("none"):
            saved = [*self._named("state_dict", keep_vars=True), *self.extra_parameters.items()]
        return {key: t for key, t in saved if isinstance(t, torch.Tensor) and not t.is_sparse}

    def _select_saved(self, keys: Collection[str]) -> list[torch.Tensor]:
        """Like `_select`, for the model file."""
        saved = self._saved()
        return [saved[key] for key in keys]

    def saved_outline(self) -> Named:
        return {key: _outline(tensor) for key, tensor in self._saved().items()}

    def read_saved(self, keys: Collection[str]) -> Named:
        return dict(zip(keys, map(to_numpy, download(self._select_saved(keys), self._contents)), strict=True))

    def saved_names(self) -> dict[str, str]:
        names = {id(tensor): name for name, tensor in self._tensors().items()}
        return {key: names[id(tensor)] for key, tensor in self._saved().items() if id(tensor) in names}

    def shared_state(self) -> Any:
        return self.state.capture()

    def load_shared_state(self, state: Any, missed_steps: int) -> None:
        self.state.restore(state, missed_steps)

    def can_rewind(self, state: Any, replays_epochs: bool) -> bool:
        # A scheduler that steps once per epoch can only be advanced by the script.
        return replays_epochs or not state["has_epoch_schedulers"]

    def rewind_shared_state(self, state: Any, steps: int) -> None:
        self.state.rewind(state, steps)

    def expect_skipped_steps(self) -> None:
        # Otherwise a scheduler that steps after a skipped epoch warns that it precedes its optimizer.
        for optimizer in self.state.optimizers():
            mark_stepped(optimizer)

    def own_state(self) -> Any:
        shared = self._shared_tensors()
        buffers = {name: buffer for name, buffer in self._buffers().items() if name not in shared}
        own: dict[Any, Any] = {key: generator.get_state() for key, generator in _loader_generators().items()}
        # It may depend on this worker's data. The copy in `shared_state` serves a new worker.
        return buffers, own | {_EXTRA_STATE: _extra_state.capture(self.modules)}

    def load_own_state(self, state: Any) -> None:
        buffers, own, *_ = state
        _extra_state.restore(self.modules, own.get(_EXTRA_STATE, {}))
        for name, saved in buffers.items():
            self._buffers()[name].data.copy_(saved)
        for key, generator in _loader_generators().items():
            if key in own:
                _own_generators.set_state(generator, own[key])

    def load_released_state(self, file: Path, steps: int) -> None:
        self.state.restore_released(file, steps)


def uncompiled(module_name: str) -> str:
    """Returns the name that a module would have without `torch.compile`."""
    return f"{module_name}.".replace(COMPILED_PREFIX, "").removesuffix(".")


def to_numpy(tensor: torch.Tensor) -> NDArray[Any]:
    """Returns a tensor as an array, without a copy if it is on the CPU and NumPy has its dtype."""
    tensor = tensor.detach().cpu().resolve_conj()
    needs_widening = tensor.is_floating_point() and tensor.dtype not in _NUMPY_FLOATS
    return (tensor.float() if needs_widening else tensor).numpy()


@functools.cache
def dtype_name(dtype: torch.dtype) -> str:
    """Returns a name such as `bfloat16`."""
    return str(dtype).removeprefix("torch.")


def local_part(tensor: Any) -> torch.Tensor:
    """Returns this process's shard of a DTensor, and any other tensor as it is."""
    part: torch.Tensor = tensor.to_local() if is_dtensor(tensor) else tensor
    return part


def _from_numpy(array: NDArray[Any]) -> torch.Tensor:
    return torch.from_numpy(np.require(array, requirements="W"))


def _outline(tensor: torch.Tensor) -> NDArray[Any]:
    """Returns an array like `to_numpy(tensor)` that takes no memory."""
    return np.broadcast_to(to_numpy(torch.zeros((), dtype=tensor.dtype, device="cpu")), tensor.shape)


def _state_tensors(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> int:
    """Returns how many tensors of a parameter's size an optimizer is known to store."""
    if isinstance(optimizer, (torch.optim.Adam, torch.optim.AdamW)):
        return 2
    if isinstance(optimizer, (torch.optim.Adagrad, torch.optim.RMSprop)):
        return 1
    return int(isinstance(optimizer, torch.optim.SGD) and group["momentum"] != 0)


def _first_elements(parameter: torch.Tensor) -> torch.Tensor:
    return local_part(parameter.detach()).reshape(-1)[:_SAMPLE_SIZE]


def _unique(named: list[tuple[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    first = {id(tensor): name for name, tensor in reversed(named)}
    return {name: tensor for name, tensor in named if first[id(tensor)] == name}


def _loader_generators() -> dict[tuple[int, int], torch.Generator]:
    """Returns generators by seed. Equal seeds are counted from the newest, as others may be garbage."""
    loaders = _registry.live(torch.utils.data.DataLoader)
    owners = [owner for loader in loaders for owner in (loader, getattr(loader, "sampler", None))]
    generators = [getattr(owner, "generator", None) for owner in owners]
    own = [g for g in generators if isinstance(g, torch.Generator) and not isinstance(g, PrivateGenerator)]
    newest_first = list({id(generator): generator for generator in reversed(own)}.values())
    seeds = [generator.initial_seed() for generator in newest_first]
    return {(seed, seeds[:i].count(seed)): newest_first[i] for i, seed in enumerate(seeds)}


class PrivateGenerator(torch.Generator):
    """A generator that Windlass seeds for each epoch, so that it need not be saved."""
