"""Notices which parameters a script has edited between the end of an epoch and its next step."""

import numpy as np
from numpy.typing import NDArray

from .._state._replica import Kind, Replica

# A smaller change, relative to a tensor's norm, may be the rounding of an edit that the script has undone.
_ROUNDING = {"bfloat16": 3e-2, "float16": 4e-3}
_FLOAT32_ROUNDING = 1e-5


class EditWatch:
    """The sum and the norm of each parameter at one point of the script. They are computed on its device."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._marked: dict[str, NDArray[np.float64]] = {}

    @property
    def is_marked(self) -> bool:
        """Whether there are parameters to compare with."""
        return bool(self._marked)

    def mark(self) -> None:
        """Remembers the parameters. A script that has its own arrays passes edits only along with steps."""
        if not self._replica.is_copy:
            self._marked = self._replica.summaries(self._replica.names_of(Kind.PARAMETER))

    def clear(self) -> None:
        """Forgets them."""
        self._marked = {}

    def take_edited(self, with_rounding: bool = False) -> list[str]:
        """Returns the parameters that have changed since `mark`, and forgets them."""
        marked, self._marked = self._marked, {}
        if not marked:
            return []
        dtypes, now = self._replica.dtypes(), self._replica.summaries(marked)

        def has_changed(name: str) -> bool:
            fraction = 0 if with_rounding else _ROUNDING.get(dtypes[name], _FLOAT32_ROUNDING)
            total, norm, _ = marked[name]
            return bool(np.abs(now[name] - marked[name]).max() > fraction * (abs(total) + norm))

        return list(filter(has_changed, marked))
