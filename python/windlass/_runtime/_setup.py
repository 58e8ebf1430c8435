"""The calls that all scripts make before they train. cli/src/launcher/script/setup.rs is the other side."""

import contextlib
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._errors import warn
from ._hello import Hello
from ._replace import replaced


class Setup:
    """The phase in which the launcher pools means: before `join`, and at a site until training begins."""

    def __init__(self, hello: Hello, request: Callable[[Any], Any]) -> None:
        self._hello, self._request = hello, request
        self.is_open = hello.pools_setup
        # The examples that the script has declared to `join`, or 0 if they are unknown.
        self.examples = 0
        # The pooled means so far, which all sites know.
        self._results: list[NDArray[np.float64]] = []

    def on_join(self, examples: int) -> None:
        """From now on, workers that are not sites use their strategy."""
        self.examples, self.is_open = examples, self.is_open and self._hello.is_site

    def mean(self, value: NDArray[np.float64], weight: float, counts_rows: bool) -> NDArray[np.float64]:
        """Returns the weighted mean over all scripts. `counts_rows` is false for a default weight."""
        sent = weight if weight and self._may_reveal(weight if counts_rows else None) else 0.0
        call = {"shape": value.shape, "weight": _bits(sent)[0], "elements": _bits(value) if sent else []}
        elements = np.array(self._request({"mean": call}), np.uint64).view(np.float64)
        if elements.size == value.size:
            self._results.append(elements)
            return elements.reshape(value.shape).copy()
        if not self._hello.is_site or weight == 0:
            return np.full(value.shape, np.nan)
        warn(
            "local-mean",
            "windlass.mean() returns this site's own value, because too few sites have contributed one",
            hint="pass the number of rows as weight=, or lower `--min-rows`, and start another run",
        )
        return value

    def is_pooled(self, array: NDArray[Any]) -> bool:
        """Whether an array is a pooled mean, or the square root of one, and so reveals nothing new."""
        known = (form for result in self._results for form in (result, np.sqrt(np.abs(result))))
        return any(form.size == array.size and np.allclose(array.ravel(), form, 1e-6, 0) for form in known)

    def has_more_means(self) -> bool:
        """Waits for the next call of the other sites, and returns whether it is a mean."""
        return self.is_open and self._request("peek") is not None

    def end(self) -> None:
        """Raises `Refused` if the other sites have made further calls."""
        if self.is_open:
            self._request("train")
            self.is_open = False

    def paused(self) -> contextlib.AbstractContextManager[None]:
        """Excludes the calls of `validate=`, which does not run at the same points at all sites."""
        return replaced(self, is_open=False)

    def _may_reveal(self, weight: float | None) -> bool:
        rows, least = min(filter(None, [weight, self.examples]), default=0), self._hello.rows_min
        if least <= 1 or rows >= least:
            return True
        found = f"only {rows:g}" if rows else "an unknown number of"
        warn(
            "too-few-rows",
            f"this site does not contribute to windlass.mean(), because its value covers {found} rows",
            hint=f"pass the number of rows as weight=; `--min-rows` requires {least}",
        )
        return False


def _bits(numbers: NDArray[np.float64] | float) -> list[int]:
    bits: list[int] = np.ravel(np.asarray(numbers, np.float64)).view(np.uint64).tolist()
    return bits
