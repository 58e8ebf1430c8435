"""Reports when a backward pass has reached the end of a bucket of parameters."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from torch.utils.hooks import RemovableHandle

from .._transfer import Producers


class BucketHooks:
    """The hooks of some parameters. Only those at the indices `ends` run Python code, and call `on_end`."""

    def __init__(self, parameters: Sequence[Any], ends: Collection[int], on_end: Callable[[], None]) -> None:
        # On a GPU, only a gradient's own hook can tell which stream computes it.
        self.producers = producers = Producers()

        def at_end(parameter: Any) -> None:
            producers.add(parameter)
            on_end()

        self._handles: list[RemovableHandle] = []
        for index, parameter in enumerate(parameters):
            hook = at_end if index in ends else producers.recorder(parameter.device)
            if hook is not None and parameter.requires_grad:
                self._handles.append(parameter.register_post_accumulate_grad_hook(hook))

    def __len__(self) -> int:
        return len(self._handles)

    def remove(self) -> None:
        """Removes them."""
        while self._handles:
            self._handles.pop().remove()
