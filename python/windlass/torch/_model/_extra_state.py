"""Captures and restores what modules keep outside their tensors, through `get_extra_state`."""

from collections.abc import Sequence
from typing import Any

from torch import nn

from ..._errors import warn
from ..._runtime._launcher import launcher_if_training
from ..._state import _devices, _tree


def capture(roots: Sequence[nn.Module]) -> dict[str, Any]:
    """Returns the extra state of each module that has one. State that cannot be saved is omitted."""
    states = {}
    for name, module in _owners(roots).items():
        try:
            states[name] = _tree.serialize(module.get_extra_state())
        except TypeError as error:
            problem = f"the extra state of {type(module).__name__} cannot be saved ({error})"
            if (link := launcher_if_training()) is not None:
                link.report_obstacle(problem)
            warn(
                "unsaved-state",
                f"{problem}, so a restart resets it",
                hint="return only tensors, numbers and containers from get_extra_state()",
            )
    return states


def restore(roots: Sequence[nn.Module], states: dict[str, Any]) -> None:
    """Restores the result of `capture`."""
    for name, module in _owners(roots).items():
        if name in states:
            module.set_extra_state(_devices.place(_tree.loads(states[name]), None))


def _owners(roots: Sequence[nn.Module]) -> dict[str, nn.Module]:
    """As in `load_state_dict`, the state of a module without `set_extra_state` is not restored."""
    return {
        f"{index}.{name}": module
        for index, root in enumerate(roots)
        for name, module in root.named_modules()
        if type(module).get_extra_state is not nn.Module.get_extra_state
        and type(module).set_extra_state is not nn.Module.set_extra_state
    }
