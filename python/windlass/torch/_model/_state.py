"""Captures and restores a model's optimizers, schedulers and gradient scalers."""

import weakref
from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.optim import Optimizer

from ..._errors import if_script_joins, warn
from ..._runtime._replace import replaced
from ..._state import _devices
from .. import _pace, _registry, _weight_copies
from .._noise_schedule import NoiseSchedule, scheduler_types
from .._privacy import wrappers_of
from .._transfer import download
from . import _extra_state

if TYPE_CHECKING:
    from ._replica import TorchReplica


class TrainingState:
    """A model's optimizers, schedulers and scalers, identified by type and by their parameters' names."""

    def __init__(
        self, replica: "TorchReplica", joined: Sequence[Optimizer], schedulers: Sequence[Any]
    ) -> None:
        self._replica = weakref.proxy(replica)
        _devices.register((parameter.device for parameter in replica.parameters().values()), download)
        self._joined = [weakref.ref(optimizer) for optimizer in joined]
        # The schedulers that the script has declared to step after every optimizer step.
        self._schedulers = list(schedulers)
        self._stepped: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._steps = 0
        # True while this class calls an optimizer, whose hooks can then tell that it is not the script.
        self.is_busy = False
        # False under `--balance`, where the number of steps does not tell how far a scheduler is.
        self.has_fixed_steps = True

    def count_step(self, optimizer: Optimizer) -> None:
        """Records that an optimizer has stepped."""
        self._stepped.add(optimizer)
        self._steps += 1

    def optimizers(self) -> list[Optimizer]:
        """Returns the optimizers that update any of the model's parameters."""
        own = set(map(id, self._replica.parameters().values()))
        return [o for o in _registry.optimizers() if not own.isdisjoint(map(id, _registry.parameters_of(o)))]

    def steps_with_optimizer(self, scheduler: Any) -> bool:
        """Whether a scheduler steps after every optimizer step, rather than once per epoch."""
        is_declared = any(scheduler is declared for declared in self._schedulers)
        has_kept_up = self._steps > 1 and getattr(scheduler, "last_epoch", None) == self._steps
        return self.has_fixed_steps and (is_declared or has_kept_up or scheduler in _pace.paces)

    def _objects(self) -> dict[tuple[Any, ...], Any]:
        names = {id(parameter): name for name, parameter in self._replica.parameters().items()}
        found: list[tuple[tuple[Any, ...], Any]] = []
        for optimizer in self.optimizers():
            key = (type(optimizer).__name__, *_group_names(optimizer, names)[0])
            # Loading a scheduler can set the learning rate, so the optimizer comes after it.
            found += [((type(s).__name__, key), s) for s in _schedulers_of(optimizer)]
            found += [(("DPOptimizer", key), NoiseSchedule.of(w)) for w in wrappers_of([optimizer])]
            found.append((key, optimizer))
        found += [(("GradScaler",), s) for s in _registry.live(torch.amp.GradScaler) if s.is_enabled()]
        known = {id(value) for _, value in found}
        found += [
            ((type(s).__name__,), s)
            for s in self._schedulers
            if id(s) not in known and hasattr(s, "state_dict")
        ]
        # Equal keys are counted from the newest object, because older ones may be garbage.
        keys = [key for key, _ in found]
        return {(*key, keys[index + 1 :].count(key)): value for index, (key, value) in enumerate(found)}

    def capture(self) -> dict[str, Any]:
        """Returns the state of these objects, the model's extra state, and which of its parts are trained."""
        with replaced(self, is_busy=True):
            objects = {
                key: (_state_of(value), self._is_in_use(value), self.steps_with_optimizer(value))
                for key, value in self._objects().items()
            }
        names = {id(parameter): name for name, parameter in self._replica.parameters().items()}
        optimizers = {key: value for key, value in self._objects().items() if isinstance(value, Optimizer)}
        return {
            "objects": objects,
            "groups": {key: _group_names(optimizer, names) for key, optimizer in optimizers.items()},
            "copies": {key: _weight_copies.keys_of(optimizer) for key, optimizer in optimizers.items()},
            "paces": {
                key: _pace.paces[value].as_integer_ratio()
                for key, value in self._objects().items()
                if value in _pace.paces
            },
            "steps": self._steps,
            "extra": _extra_state.capture(self._replica.modules),
            "has_epoch_schedulers": any(
                not self.steps_with_optimizer(scheduler)
                for optimizer in self.optimizers()
                for scheduler in _schedulers_of(optimizer)
            ),
            "requires_grad": {name: p.requires_grad for name, p in self._replica.parameters().items()},
            "training": [module.training for root in self._replica.modules for module in root.modules()],
        }

    def _is_in_use(self, value: Any) -> bool:
        optimizer = value if isinstance(value, Optimizer) else getattr(value, "optimizer", None)
        return optimizer is not None and optimizer in self._stepped

    def restore(self, state: dict[str, Any], missed_steps: int) -> None:
        """Restores the result of `capture`, and advances the schedulers past the steps taken since."""
        objects, parameters = self._objects(), self._replica.parameters()
        for key, (_, is_in_use, _) in state["objects"].items():
            if is_in_use and key not in objects:
                raise TypeError(f"the script has not created the {key[0]} that it used before the restart")
        for key in state["groups"].keys() & objects.keys():
            _add_missing_groups(objects[key], state["groups"][key], parameters)
            _weight_copies.restore_keys(objects[key], state.get("copies", {}).get(key, ()))
        _restore_paces(objects, state)
        restored = [(objects[key], *saved) for key, saved in state["objects"].items() if key in objects]
        with replaced(self, is_busy=True):
            for value, state_dict, is_in_use, _ in restored:
                _devices.load_state_dict(value, state_dict)
                if is_in_use and isinstance(value, Optimizer):
                    self._stepped.add(value)
        _advance(
            [value for value, _, _, steps_with_optimizer in restored if steps_with_optimizer], missed_steps
        )
        self._steps = state["steps"] + missed_steps
        for name in parameters.keys() & state["requires_grad"].keys():
            parameters[name].requires_grad_(state["requires_grad"][name])
        modules = [module for root in self._replica.modules for module in root.modules()]
        for module, is_training in zip(modules, state["training"], strict=False):
            module.training = is_training
        _extra_state.restore(self._replica.modules, state.get("extra", {}))

    def rewind(self, state: dict[str, Any], steps: int) -> None:
        """Restores only the optimizers' moments and the extra state, and advances the schedulers from 0."""
        objects = self._objects()
        _restore_paces(objects, state)
        for key in state["objects"].keys() & objects.keys():
            value, (state_dict, _, steps_with_optimizer) = objects[key], state["objects"][key]
            if steps_with_optimizer:
                _advance([value], steps)
            elif isinstance(value, Optimizer) and state_dict["state"]:
                _devices.load_state_dict(value, value.state_dict() | {"state": state_dict["state"]})
        _extra_state.restore(self._replica.modules, state.get("extra", {}))
        self._steps = steps

    def restore_released(self, file: Path, steps: int) -> None:
        """Resumes after this many steps, with the optimizer file of plan format 3 if there is one."""
        optimizer = self._joined[0]() if self._joined else None
        if optimizer is None:
            return
        if file.exists():
            state: dict[int, dict[str, Any]] = {}
            with np.load(file, allow_pickle=False) as arrays:
                for key, array in arrays.items():
                    index, _, name = key.partition(" ")
                    state.setdefault(int(index), {})[name] = torch.from_numpy(array.copy())
            optimizer.load_state_dict(
                {"state": state, "param_groups": optimizer.state_dict()["param_groups"]}
            )
        _advance(self._schedulers, steps)
        self._steps = steps
        if not self._schedulers and "initial_lr" in optimizer.param_groups[0]:
            warn(
                "outdated-optimizer",
                f"resuming after {steps} steps without advancing the learning rate scheduler",
                hint=if_script_joins(
                    "if the scheduler steps after every batch, pass it to join() as scheduler=",
                    otherwise="this matters only if the scheduler steps after every batch",
                ),
            )


def _schedulers_of(optimizer: Optimizer) -> list[Any]:
    private = [s for wrapper in wrappers_of([optimizer]) for s in NoiseSchedule.of(wrapper).schedulers()]
    return [*_registry.schedulers_of(optimizer), *private]


def _state_of(value: Any) -> Any:
    # The rest of an Opacus scheduler's state is its arguments, which may be functions.
    return {"last_epoch": value.last_epoch} if isinstance(value, scheduler_types()) else value.state_dict()


def _group_names(optimizer: Optimizer, names: dict[int, str]) -> list[list[str | None]]:
    return [[names.get(id(parameter)) for parameter in group["params"]] for group in optimizer.param_groups]


def _add_missing_groups(optimizer: Optimizer, groups: list[list[str]], parameters: dict[str, Any]) -> None:
    """Adds the parameter groups that the script added in the epochs that it has now skipped."""
    own = _group_names(optimizer, {id(parameter): name for name, parameter in parameters.items()})
    if own != groups[: len(own)] or any(name not in parameters for group in groups for name in group):
        raise TypeError(f"{type(optimizer).__name__} has other parameters than before the restart")
    for group in groups[len(own) :]:
        optimizer.add_param_group({"params": [parameters[name] for name in group]})


def _restore_paces(objects: dict[Any, Any], state: dict[str, Any]) -> None:
    paces = state.get("paces", {})
    _pace.paces.update({objects[key]: Fraction(*paces[key]) for key in paces.keys() & objects.keys()})


def _advance(schedulers: list[Any], steps: int) -> None:
    for _ in range(steps):
        for scheduler in schedulers:
            _pace.advance(scheduler)
