"""Gives the workers of an unedited script the same random numbers between its epochs.

Nothing tells Windlass that an epoch is the last. The script may go on to split its data for another model.
"""

from ..._runtime import _environment, _unseeded
from ..._state import _random
from ..._strategies import Average, Strategy


class BetweenEpochs:
    """Switches the generators between common numbers and each worker's own."""

    def __init__(self, strategy: Strategy) -> None:
        self._strategy = strategy
        self._may_be_common = False

    @property
    def applies(self) -> bool:
        """Whether the script relies neither on its own seeds for each rank, nor on independent noise."""
        strategy, link = self._strategy, self._strategy.launcher
        has_noise = _random.has_secrets() or strategy.ends_rounds_late or link.has_client_privacy
        return not (has_noise or _environment.knows_rank)

    def after_epoch(self) -> None:
        """Called after the last batch. In sync, rank 0 keeps the numbers that one process would draw."""
        strategy, progress = self._strategy, self._strategy.progress
        if not self.applies or strategy.is_over or strategy.is_finished:
            return
        numbers = strategy.launcher.seed, progress.training, progress.trained_epochs
        if isinstance(strategy, Average):
            _random.restore(strategy.peers.broadcast(_random.capture, "ending an epoch"))
        else:
            _random.reseed(*numbers)
        _unseeded.unite(*numbers)
        self._may_be_common = True

    @property
    def awaits_training(self) -> bool:
        """Whether `before_training` has anything to do."""
        return self._may_be_common

    def on_first_batch(self) -> None:
        """A restarted script has the common numbers from its checkpoint."""
        self._may_be_common |= self.applies and self._strategy.progress.steps > 0

    def before_training(self) -> None:
        """Called before the model draws numbers for a gradient."""
        if self._may_be_common:
            self._may_be_common = False
            _random.diverge(self._strategy.launcher.rank)
            _unseeded.separate()
