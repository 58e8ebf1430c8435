"""Replaces the statistics of the organizer's sample, in a study's initial model, with those of the sites."""

import numpy as np

from .._errors import note, warn
from .._runtime._launcher import Launcher
from .._state._replica import Named, Replica

# How PyTorch, Keras and Flax name the statistics that training itself estimates.
_RUNNING = ("running_", "moving_", "batch_stats", "['mean']", "['var']")
# The variables of a Normalization layer of Keras.
_MEAN, _VARIANCE = "/mean", "/variance"


class SiteScaling:
    """The buffers that a site's script has computed before it joins, such as the means of its features.

    The site keeps them in the first round, so that the server averages them like any other update.
    """

    def __init__(self, replica: Replica, statistics: list[str], launcher: Launcher) -> None:
        self._replica, self._launcher = replica, launcher
        arrays = replica.read([name for name in statistics if not any(part in name for part in _RUNNING)])
        # Zeros and ones are what a buffer holds until it is computed.
        self._own = {name: a.copy() for name, a in arrays.items() if a.any() and not (a == 1).all()}

    @property
    def is_pending(self) -> bool:
        """Whether the site still has statistics to contribute."""
        return bool(self._own)

    def after_pull(self, step: int) -> None:
        """Makes this site's statistics a part of its next update, until two rounds have been applied."""
        if step >= 2:
            self._own = {}
        pulled = self._replica.read(self._own)
        if self._launcher.has_client_privacy:
            return self._discard(pulled)
        if 0 < self._launcher.setup.examples < self._launcher.rows_min:
            self._withhold(pulled)
        if step == 0:
            self._keep_own(
                {name: own for name, own in self._own.items() if not np.array_equal(own, pulled[name])}
            )
        elif step == 1:
            self._replica.write(self._variances_around(pulled))

    def _discard(self, pulled: Named) -> None:
        for name, array in pulled.items():
            if not np.array_equal(self._own.pop(name), array):
                warn(
                    "borrowed-statistics",
                    f"under `--dp-clip`, this site uses the {name} of the study's initial model, not its own",
                    hint="run `windlass describe` with realistic public statistics",
                )

    def _withhold(self, pulled: Named) -> None:
        """Forgets the statistics of this site's own few rows."""
        for name in [name for name, own in self._own.items() if not self._launcher.setup.is_pooled(own)]:
            if not np.array_equal(self._own.pop(name), pulled[name]):
                warn(
                    "too-few-rows",
                    f"this site has fewer rows than `--min-rows`, so it does not send its {name}, and counts "
                    "in the average with that of the study's initial model",
                    hint="for exact statistics, compute them with windlass.mean() before training begins",
                )

    def _keep_own(self, differing: Named) -> None:
        if differing:
            note(
                f"this site has other values for {next(iter(differing))} than the study's initial model, so "
                "the first round averages those of the sites"
            )
            self._replica.write(differing)

    def _variances_around(self, pulled: Named) -> Named:
        """The mean of these over all sites is the variance of their pooled data."""
        variances = {}
        for name in (name for name in self._own if name.endswith(_VARIANCE)):
            if (mean := name.removesuffix(_VARIANCE) + _MEAN) in self._own:
                variances[name] = self._own[name] + (self._own[mean] - pulled[mean]) ** 2
        return variances
