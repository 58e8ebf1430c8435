"""Saves the noise multiplier and the clipping norm of Opacus, which its `state_dict()` omits."""

import sys
import weakref
from typing import Any

from . import _registry

_SETTINGS = ("noise_multiplier", "max_grad_norm")
_SCHEDULERS = {"noise_scheduler": "_NoiseScheduler", "grad_clip_scheduler": "_GradClipScheduler"}


class NoiseSchedule:
    """The settings of one `DPOptimizer`, and the schedulers that change them."""

    def __init__(self, wrapper: Any) -> None:
        self._wrapper = weakref.ref(wrapper)
        self._initial = self._settings()
        self._schedulers: list[Any] | None = None

    @classmethod
    def of(cls, wrapper: Any) -> "NoiseSchedule":
        """The first call for an optimizer takes note of its initial settings."""
        schedule: NoiseSchedule = vars(wrapper).setdefault("_windlass_schedule", cls(wrapper))
        return schedule

    def _settings(self) -> dict[str, float]:
        return {name: float(getattr(self._wrapper(), name)) for name in _SETTINGS}

    def on_step(self) -> None:
        """After the first step, the heap is no longer searched for schedulers."""
        self._schedulers = self.schedulers()

    def schedulers(self) -> list[Any]:
        """Returns the optimizer's noise and clipping schedulers."""
        if self._schedulers is not None:
            return self._schedulers
        return [s for s in _registry.scan(scheduler_types()) if vars(s).get("optimizer") is self._wrapper()]

    def state_dict(self) -> dict[str, Any]:
        """Returns the initial and the current settings."""
        return {"initial": self._initial, "current": self._settings()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores each setting, unless the script now starts with another value for it."""
        for name in _SETTINGS:
            if state["initial"][name] == self._initial[name]:
                setattr(self._wrapper(), name, state["current"][name])


def scheduler_types() -> tuple[type[Any], ...]:
    """Returns the base classes of Opacus's schedulers, if it has been imported."""
    modules = {name: sys.modules.get(f"opacus.schedulers.{module}") for module, name in _SCHEDULERS.items()}
    return tuple(getattr(module, name) for name, module in modules.items() if module is not None)
