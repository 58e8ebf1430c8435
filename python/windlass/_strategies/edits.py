"""Notices which parameters a script has edited between the end of an epoch and its next step."""

import numpy as np
from numpy.typing import NDArray

from .._state._replica import Replica

# A smaller change, relative to a tensor's norm, may be the rounding of an edit that the script has undone.
_ROUNDING = {"bfloat16": 3e-2, "float16": 4e-3}
_FLOAT32_ROUNDING = 1e-5


class EditWatch:
    """The sum and the norm of each parameter at one point of the script. They are computed on its device."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._names: list[str] = []
        self._marked: NDArray[np.float64] = np.empty((0, 3))

    @property
    def is_marked(self) -> bool:
        """Whether there are parameters to compare with."""
        return bool(self._names)

    def mark(self) -> None:
        """Remembers the parameters. A script that has its own arrays passes edits only along with steps."""
        if not self._replica.is_copy:
            self._names = self._replica.trained_names()
            self._marked = self._replica.summaries(self._names)

    def clear(self) -> None:
        """Forgets them."""
        self._names = []

    def take_edited(self, with_rounding: bool = False) -> list[str]:
        """Returns the parameters that have changed since `mark`, and forgets them."""
        names, self._names = self._names, []
        if not names:
            return []
        changes = np.abs(self._replica.summaries(names) - self._marked).max(axis=1)
        changed = np.flatnonzero(changes > 0)
        if len(changed) and not with_rounding:
            dtypes, (totals, norms, _) = self._replica.dtypes(), self._marked.T
            fractions = [_ROUNDING.get(dtypes[name], _FLOAT32_ROUNDING) for name in names]
            changed = np.flatnonzero(changes > np.multiply(fractions, np.abs(totals) + norms))
        return [names[index] for index in changed]
