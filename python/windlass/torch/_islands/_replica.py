"""Presents the model of an island as one replica, whether its processes replicate it or shard it."""

import contextlib
import functools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from ..._errors import refused
from ..._runtime._island import Island
from ..._state import _random, _tree
from ..._state._devices import is_dtensor
from ..._state._layout import FlatLayout
from ..._state._packer import Packer
from .. import _buckets, _weight_copies
from .._model._replica import TorchReplica, uncompiled
from . import _group
from ._sharded import ShardedPacker
from ._shards import Shards


class IslandReplica(TorchReplica):
    """An island's model, as one of its processes holds it.

    The leader's replica is used within `Island.run_on_leader`, and directs the others. As under DDP, the
    leader's buffers are the ones that count.
    """

    def __init__(self, island: Island, modules: Sequence[nn.Module], *arguments: Any) -> None:
        self._island = island
        self._fsdp_modules = _find(modules, "FSDPModule")
        self._has_fsdp1 = bool(_find(modules, "FullyShardedDataParallel"))
        # FSDP swaps a module's parameters in a forward pass, and `state_dict` swaps them back, which all
        # processes would have to do together. A sharded model is therefore inspected only once.
        self._fixed_saved: dict[str, tuple[str, Tensor]] = {}
        # The buckets of the tensors that have been gathered or scattered, by their names, each on a line.
        self._shards: dict[str, Shards] = {}
        self._reshard()
        super().__init__(modules, *arguments)
        parameters: dict[str, Any] = self.parameters()
        for name, parameter in parameters.items():
            self._check_layout(name, parameter)
        meshes = list(dict.fromkeys(p.device_mesh for p in parameters.values() if is_dtensor(p)))
        self.is_sharded = bool(meshes)
        if self.is_sharded:
            names = self.saved_names()
            self._fixed_saved = {key: (names.get(key, ""), tensor) for key, tensor in self._saved().items()}
            self._fixed_parameters, self.is_on_host = parameters, False
        island.to_shards = functools.partial(_group.to_shards, meshes=meshes)
        island.from_shards = functools.partial(_group.from_shards, meshes=meshes)
        island.expose(self)

    def _check_layout(self, name: str, parameter: Any) -> None:
        is_supported = not self._has_fsdp1
        if is_dtensor(parameter):
            is_data_parallel = all(placement.is_replicate() for placement in parameter.placements[:-1])
            spans_island = parameter.device_mesh.size() == self._island.size
            is_supported = is_data_parallel and spans_island and bool(self._fsdp_modules)
        if not is_supported:
            raise refused(
                f"the processes of a worker can use DDP or FSDP2, but {name} is sharded in another way",
                hint="use fully_shard() over all, or run one worker per GPU, in place of torchrun",
            )

    def _reshard(self) -> None:
        for module in self._fsdp_modules:
            module.reshard()

    def packer(self, layout: FlatLayout, indices: Mapping[str, int]) -> Packer:
        return ShardedPacker(self, layout, indices) if self.is_sharded else super().packer(layout, indices)

    def _shards_of(self, lines: str) -> tuple[Shards, list[Tensor]]:
        tensors = self.tensors_named(lines.splitlines())
        if lines not in self._shards:
            self._shards[lines] = Shards(tensors)
        return self._shards[lines], tensors

    def gathered(self, names: Collection[str]) -> Iterator[tuple[slice, Tensor]]:
        """On the leader, yields each bucket of these tensors with all shards. The caller must take all."""
        self._island.tell(self._follow_gather, lines := "\n".join(names))
        return self._gather(lines)

    def _gather(self, lines: str) -> Iterator[tuple[slice, Tensor]]:
        shards, tensors = self._shards_of(lines)
        return (
            (bucket, shards.gather(index, tensors[bucket])) for index, bucket in enumerate(shards.buckets)
        )

    def _follow_gather(self, lines: str) -> None:
        for _ in self._gather(lines):
            pass

    def scatter(self, names: Collection[str], flat_of: Callable[[slice], Tensor]) -> None:
        """On the leader, gives all processes their shards of the result of `flat_of` for each bucket."""
        if names:
            self._count_write()
            self._island.tell(self._scatter, lines := "\n".join(names))
            self._scatter(lines, flat_of)

    def _scatter(self, lines: str, flat_of: Callable[[slice], Tensor] | None = None) -> None:
        if not self._fixed_parameters.keys().isdisjoint(lines.splitlines()):
            # Otherwise the next forward pass could use parameters that an earlier one has gathered.
            self._reshard()
        shards, tensors = self._shards_of(lines)
        with _weight_copies.moving_along(tensors):
            for index, bucket in enumerate(shards.buckets):
                shards.scatter(index, tensors[bucket], None if flat_of is None else flat_of(bucket))

    def _flat_buckets(self, names: Collection[str]) -> Iterator[tuple[Tensor, list[int]]]:
        if not self.is_sharded:
            return super()._flat_buckets(names)
        lengths = self._shards_of("\n".join(names))[0].lengths
        return ((_buckets.real_flat_of([flat]), lengths[bucket]) for bucket, flat in self.gathered(names))

    @contextlib.contextmanager
    def writing(self, names: Collection[str], tensors: Collection[Tensor]) -> Iterator[None]:
        """For a sharded model, the tensors are whole copies."""
        if self.is_sharded:
            yield
            whole = list(tensors)
            return self.scatter(names, lambda bucket: _buckets.flat_of(whole[bucket]))
        with super().writing(names, tensors):
            yield
        if names:
            self._island.tell(self._follow_write, "\n".join(names))
            _group.broadcast_each(list(tensors))

    def in_order_of_reduction(self, named: dict[str, Tensor]) -> dict[str, Tensor]:
        """Sorts parameters so that FSDP2 reduces the last first. Those of outer modules come last there."""
        inner = (module for module in self._fsdp_modules if len(_find([module], "FSDPModule")) == 1)
        ids = {id(module) for module in inner}
        paths = [name for name, module in self._named("named_modules") if id(module) in ids]
        starts = tuple(f"{uncompiled(path.removesuffix('.'))}." for path in paths)
        return dict(sorted(named.items(), key=lambda item: item[0].startswith(starts)))

    def _follow_write(self, names: str) -> None:
        with _weight_copies.moving_along(tensors := self.tensors_named(names.splitlines())):
            _group.broadcast_each(tensors)

    def _saved(self) -> dict[str, Tensor]:
        if not self._fixed_saved:
            return super()._saved()
        current = self._tensors()
        return {key: current.get(name, tensor) for key, (name, tensor) in self._fixed_saved.items()}

    def copy_from_leader(self) -> None:
        """Makes the tensors that are not sharded equal. All processes call this."""
        for tensor in (self._tensors() if self._averages_buffers else self.parameters()).values():
            if not is_dtensor(tensor):
                tensor.data.copy_(_group.leaders(tensor))

    def _select(self, names: Collection[str]) -> list[Tensor]:
        return self._announce("tensors", names, super()._select(names))

    def _select_saved(self, keys: Collection[str]) -> list[Tensor]:
        return self._announce("saved", keys, super()._select_saved(keys))

    def _contents(self, tensor: Tensor) -> Tensor:
        return _group.whole(tensor)

    def _announce(self, source: str, names: Collection[str], tensors: list[Tensor]) -> list[Tensor]:
        if sharded := [name for name, tensor in zip(names, tensors, strict=True) if is_dtensor(tensor)]:
            self._island.tell(self._send_shards, source, sharded)
        return tensors

    def _send_shards(self, source: str, names: list[str]) -> None:
        tensors = self._saved() if source == "saved" else self._tensors()
        for name in names:
            _group.whole(tensors[name])

    def _store(self, names: list[str], sources: list[Tensor]) -> None:
        if names:
            self._island.tell(self._assign, names, [None] * len(names))
            self._assign(names, sources)

    def _assign(self, names: list[str], sources: Sequence[Tensor | None]) -> None:
        tensors = self._tensors()
        if any(is_dtensor(tensors[name]) for name in names):
            # Otherwise the next forward pass could use parameters that an earlier one has gathered.
            self._reshard()
        with _weight_copies.moving_along([tensors[name] for name in names]):
            for name, source in zip(names, sources, strict=True):
                _group.assign(tensors[name], source)

    def shared_state(self) -> Any:
        if not self.is_sharded:
            return super().shared_state()
        own, *others = self._island.call(self._capture_shards)
        return own | {"followers": others}

    def _capture_shards(self) -> Any:
        state = self._island.to_shards(self.state.capture())
        # If the state cannot be saved, the leader notices that in its own.
        with contextlib.suppress(TypeError):
            return state if self._island.is_leader else _tree.serialize(state)

    def load_shared_state(self, state: Any, missed_steps: int) -> None:
        self._restore_all(state, missed_steps, rewinds=False)

    def rewind_shared_state(self, state: Any, steps: int) -> None:
        self._restore_all(state, steps, rewinds=True)

    def _restore_all(self, state: Any, steps: int, rewinds: bool) -> None:
        others, size = state.get("followers"), self._island.size
        if (others is not None) != self.is_sharded or self.is_sharded and len(others) + 1 != size:
            raise _group.sharded_differently(1 if others is None else len(others) + 1)
        others = [_tree.serialize(state)] * (size - 1) if others is None else others
        self._restore(state, steps, rewinds)
        self._island.tell_each(self._restore, [(other, steps, rewinds) for other in others])

    def _restore(self, state: Any, steps: int, rewinds: bool) -> None:
        state = self._island.from_shards(state if self._island.is_leader else _tree.loads(state))
        (self.state.rewind if rewinds else self.state.restore)(state, steps)

    def load_released_state(self, file: Path, steps: int) -> None:
        self._island.call(self._restore_released, str(file), steps)

    def _restore_released(self, file: str, steps: int) -> None:
        super().load_released_state(Path(file), steps)

    def expect_skipped_steps(self) -> None:
        self._island.call(self._expect_skipped_steps)

    def _expect_skipped_steps(self) -> None:
        super().expect_skipped_steps()

    def own_state(self) -> Any:
        (own, _), *others = self._island.call(self._capture_own)
        return *own, others

    def _capture_own(self) -> tuple[Any, Any]:
        return super().own_state(), _random.capture()

    def load_own_state(self, state: Any) -> None:
        super().load_own_state(state)
        if len(state) > 2 and len(others := state[2]) + 1 == self._island.size:
            self._island.tell_each(self._restore_own, others)

    def _restore_own(self, own: Any, generators: Any) -> None:
        super().load_own_state(own)
        _random.restore(generators)


def _find(roots: Sequence[nn.Module], class_name: str) -> list[Any]:
    """Returns the modules of a class whose import path depends on the version of PyTorch."""
    modules = (module for root in roots for module in root.modules())
    return [module for module in modules if any(base.__name__ == class_name for base in type(module).__mro__)]
