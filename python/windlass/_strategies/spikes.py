"""Notices parameters that a script has replaced in a way that looks like one very large update."""

from .._errors import warn

# A spike has this many times the norm of all earlier updates, and of the next few.
_RATIO, _FOLLOWING = 10, 3


class SpikeCheck:
    """A check for one update that is far larger than those before and after it.

    Unfreezing layers or raising the learning rate is no spike, because the next updates are large too.
    """

    def __init__(self, checks_first: bool) -> None:
        self._checks_first, self._largest = checks_first, 0.0
        # The norm of a suspected spike, and how many small updates have followed it.
        self._suspect, self._following = 0.0, 0

    def on_update(self, norm: float) -> None:
        """Called with the norm of each update."""
        if norm > _RATIO * self._largest and (self._largest or self._checks_first):
            self._suspect, self._following = norm, 0
        elif _RATIO * norm >= self._suspect:
            self._suspect = 0
        elif norm:
            self._following += 1
        self._largest = max(self._largest, norm)
        if self._following == _FOLLOWING:
            warn(
                "update-spike",
                f"one update was over {_RATIO} times as large as the others; if the script replaced its "
                "parameters there, the servers have applied that as an update, once for each worker",
                hint="load parameters before training begins, or after it has finished",
            )
